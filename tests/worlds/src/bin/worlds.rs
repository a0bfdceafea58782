//! Runs random worlds; `just worlds --help` says how.

use clap::Parser;
use isthmus_worlds::command::Command;

fn main() {
    Command::parse().run();
}
