//! Compiles the plug-ins of `tests/plugins`, which run in WebAssembly.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, io};

const TARGET: &str = "wasm32-unknown-unknown";
/// The variable that names a `cargo` that can compile to WebAssembly, if the one that runs the tests cannot.
const CARGO: &str = "ISTHMUS_TEST_WASM_CARGO";

/// Returns the directory with the compiled plug-ins.
///
/// # Panics
/// When a plug-in does not compile.
pub fn compiled() -> &'static Path {
    static COMPILED: LazyLock<PathBuf> = LazyLock::new(|| compile().expect("plug-ins"));
    &COMPILED
}

/// Compiles the plug-ins, and returns their directory.
///
/// # Errors
/// When they do not compile, as without a compiler for WebAssembly.
pub fn compile() -> io::Result<PathBuf> {
    let cargo = PathBuf::from(env::var_os(CARGO).or_else(|| env::var_os("CARGO")).unwrap_or_else(|| "cargo".into()));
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
        .status()?;
    if !built.success() {
        let remedy = format!("the plug-ins do not compile: `rustup target add {TARGET}`, or name a cargo in {CARGO}");
        return Err(io::Error::other(remedy));
    }
    Ok(target.join(TARGET).join("release/examples"))
}
