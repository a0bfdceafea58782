//! Decides which peers a gateway watches, and by which paths it reaches them.

pub mod paths;
pub mod watches;
