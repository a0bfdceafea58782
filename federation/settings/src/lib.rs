//! The settings that commands, gateways and sidecars share: their types, defaults and bounds, the reader of their
//! files, and the layout of help and logs.
//!
//! The CLI commands depend on this crate instead of the data plane. It makes no Linux-specific calls, so they build for
//! macOS.

pub mod help;
pub mod istio;
pub mod limits;
pub mod log;
pub mod registry;
pub mod section;
pub mod sidecar;
pub mod tree;
