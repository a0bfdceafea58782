//! Links the unoptimized `isthmus` at a fixed address, so that it starts quickly.
//!
//! It has over half a million relocations, and the tests start it thousands of times. Optimized builds stay
//! position-independent.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name: &str, value: &str| env::var(name).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("CARGO_CFG_TARGET_OS", "linux") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
