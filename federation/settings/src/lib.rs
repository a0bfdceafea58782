//! The settings that commands, gateways and sidecars share: their types, defaults and bounds, the reader of their files,
//! and the layout of help and logs.
//!
//! The commands know the data plane only through this crate, which makes no calls that are special to Linux. That lets
//! them build for macOS.

pub mod help;
pub mod istio;
pub mod limits;
pub mod log;
pub mod registry;
pub mod section;
pub mod sidecar;
pub mod tree;
