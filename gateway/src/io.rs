//! Input and output that several parts of the gateway need: downloads, a small HTTP server, and state files.

pub(crate) mod fetch;
pub(crate) mod http_server;
pub(crate) mod state_file;
