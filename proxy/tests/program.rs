//! Tests the `isthmus-proxy` binary. This also makes `cargo test` build the binary, which the demo's sidecars need.

use std::process::Command;

#[test]
fn error_names_the_missing_config_file() {
    let mut sidecar = Command::new(env!("CARGO_BIN_EXE_isthmus-proxy"));
    let output = sidecar.args(["--config", "missing.yaml"]).output().expect("it runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.starts_with("isthmus-proxy: ") && error.contains("missing.yaml"),
        "{error}"
    );
}
