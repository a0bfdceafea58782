//! Runs one plug-in for a data plane, which speaks with this program over its standard input, a socket. In its `sandbox`, a
//! plug-in that fails or breaks out of the engine harms nobody else. Read `plugin` first.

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
