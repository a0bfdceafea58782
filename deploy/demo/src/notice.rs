//! The demo's output. Unlike `println!`, it does not panic when the reader is gone: a closed terminal must not keep the
//! demo from stopping its processes.

use std::fmt::Display;
use std::io::Write;

use anyhow::Context;

/// Reports progress on standard error.
pub(super) fn notice(text: impl Display) {
    // The error is ignored: there is no reader to report it to.
    let _ = writeln!(std::io::stderr(), "isthmus demo: {text}");
}

/// Prints a result on standard output.
///
/// # Errors
/// When standard output is closed.
pub(super) fn print(text: impl Display) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).context("cannot write to standard output")
}
