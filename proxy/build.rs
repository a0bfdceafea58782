//! Linker options that keep little of an idle sidecar's binary in memory. They do not change its behaviour.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=cold.ld");
    // The script is copied, because Cargo keeps track of its own directories when a checkout is moved with its build
    // output.
    let directory = env::var("OUT_DIR").expect("Cargo tells where to");
    if is("CARGO_CFG_TARGET_OS", "linux")
        && is("CARGO_CFG_TARGET_ENV", "gnu")
        && is("PROFILE", "release")
        && uses_default_linker()
        && !directory.contains(',')
    {
        let script = format!("{directory}/cold.ld");
        fs::copy("cold.ld", &script).expect("the directory can be written to, and Cargo runs this in the package's");
        println!("cargo::rustc-link-arg-bins=-Wl,-T,{script}");
        // Packed relocations are not used: they would save another 400 kB, but need glibc 2.36, which Ubuntu 22.04 and
        // RHEL 9 lack.
        if links_with_lld() {
            // Functions with the same machine code are kept once. Nothing here compares the addresses of functions.
            println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
        }
    }
}

fn is(variable: &str, value: &str) -> bool {
    env::var(variable).is_ok_and(|is| is == value)
}

/// Whether the compiler chooses the linker. The script is written for LLVM's, which is the default, or GNU's.
fn uses_default_linker() -> bool {
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    env::var_os("RUSTC_LINKER").is_none() && !flags.contains("linker") && !flags.contains("fuse-ld")
}

/// Whether the compiler's own LLD links: the default for x86-64 since Rust 1.90, unless a distribution has left it out.
fn links_with_lld() -> bool {
    let target = env::var("TARGET").unwrap_or_default();
    let compiler = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let root =
        Command::new(compiler).args(["--print", "sysroot"]).output().map(|printed| printed.stdout).unwrap_or_default();
    let root = PathBuf::from(String::from_utf8_lossy(&root).trim());
    target == "x86_64-unknown-linux-gnu" && root.join("lib/rustlib").join(&target).join("bin/gcc-ld/ld.lld").exists()
}
