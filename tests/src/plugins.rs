//! Compiles the plug-ins of `tests/plugins`, which run in WebAssembly.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::skip;

const TARGET: &str = "wasm32-unknown-unknown";
/// The variable that names a `cargo` that can compile to WebAssembly, if the one that runs the tests cannot.
const CARGO: &str = "ISTHMUS_TEST_WASM_CARGO";

/// Returns the directory with the compiled plug-ins. Prints a skip message and returns `None` if no WebAssembly
/// compiler is installed.
///
/// # Panics
/// When a plug-in does not compile.
pub fn compiled() -> Option<&'static Path> {
    static COMPILED: OnceLock<Option<PathBuf>> = OnceLock::new();
    let compiled = COMPILED.get_or_init(compile).as_deref();
    if compiled.is_none() {
        skip(format!("no compiler for WebAssembly: `rustup target add {TARGET}`, or name a cargo in {CARGO}"));
    }
    compiled
}

fn compile() -> Option<PathBuf> {
    let cargo = match env::var_os(CARGO) {
        Some(cargo) => PathBuf::from(cargo),
        None if has_target() => env::var_os("CARGO").unwrap_or_else(|| "cargo".into()).into(),
        None => return None,
    };
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("plugins");
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/plugins");
    let target = env::var_os("CARGO_TARGET_DIR").map_or(target, |target| PathBuf::from(target).join("plugins"));
    let rustc = cargo.with_file_name("rustc");
    let mut command = Command::new(&cargo);
    if rustc.exists() {
        command.env("RUSTC", rustc);
    }
    // These variables apply only to the tests' own build.
    for variable in ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS", "RUSTUP_TOOLCHAIN", "RUSTC_WRAPPER", "RUSTC_BOOTSTRAP"] {
        command.env_remove(variable);
    }
    let built = command
        .args(["build", "--release", "--locked", "--examples", "--target", TARGET, "--target-dir"])
        .arg(&target)
        .current_dir(source)
        .status()
        .expect("cargo runs");
    assert!(built.success(), "the plug-ins do not compile");
    Some(target.join(TARGET).join("release/examples"))
}

fn has_target() -> bool {
    let libdir = Command::new("rustc").args(["--print", "target-libdir", "--target", TARGET]).output();
    libdir.is_ok_and(|libdir| Path::new(String::from_utf8_lossy(&libdir.stdout).trim()).exists())
}
