//! The sidecar proxy as a binary of its own; `isthmus proxy` is the same library.

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use isthmus_proxy::app::{Args, run};
use isthmus_proxy::memory::Allocator;
use isthmus_settings::help::with_unwrapped_examples;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    let matches = with_unwrapped_examples(Args::command()).get_matches();
    match run(Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isthmus-proxy: {error:#}");
            ExitCode::FAILURE
        }
    }
}
