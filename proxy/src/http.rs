//! HTTP messages as a proxy sees them: a request's target, the fields that it may carry, its body, and the servers that
//! read them.

pub(crate) mod absolute_form;
pub mod body;
pub(crate) mod body_guard;
mod date;
pub(crate) mod deadline;
pub mod detached;
pub mod fields;
pub(crate) mod grpc;
pub(crate) mod grpc_web;
pub mod h1;
pub mod h2;
pub mod head;
pub mod idle;
mod interim;
pub mod replay;
pub mod reply;
pub mod server;
pub(crate) mod spelling;
pub mod unsent;
pub mod upgrade;

pub use body::{Body, RequestBody};
pub(crate) use interim::Interims;
