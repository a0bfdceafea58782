//! Tests that lack a program, a privilege or a cluster.

use std::fmt::Display;
use std::io::{self, Write};

/// If this variable is set, as in CI, a skipped test fails.
const NO_SKIPS: &str = "ISTHMUS_TEST_NO_SKIPS";

/// Reports that the calling test does not run, or runs only in part.
///
/// # Panics
/// When `ISTHMUS_TEST_NO_SKIPS` is set.
pub fn skip(reason: impl Display) {
    assert!(
        std::env::var_os(NO_SKIPS).is_none_or(|value| value.is_empty()),
        "the test cannot run, and {NO_SKIPS} is set: {reason}"
    );
    let line = format!("SKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // The test harness hides what a passing test prints with `eprintln!`, but does not capture this.
    let _ = io::stderr().write_all(line.as_bytes());
}
