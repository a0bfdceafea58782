//! The sidecar proxy as a binary of its own; `isthmus proxy` is the same library.

use std::process::ExitCode;

use clap::Parser;
use isthmus_proxy::app::{Args, run};

fn main() -> ExitCode {
    match run(Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isthmus-proxy: {error:#}");
            ExitCode::FAILURE
        }
    }
}
