//! Runs one plug-in for a data plane, which communicates with this process over a socket on standard input. The
//! `sandbox` contains a plug-in that fails or escapes the engine. Read `plugin` first.

mod calls;
mod headers;
mod host;
mod link;
mod plugin;
mod sandbox;
mod serve;
mod stream;

use std::process::ExitCode;

fn main() -> ExitCode {
    match serve::serve() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isthmus-wasm: {error}; it is started by isthmus-proxy and isthmus, not by hand");
            ExitCode::FAILURE
        }
    }
}
