//! Decides who calls, and whether the call may begin and go on.

pub mod caller;
pub mod membership;
pub mod reauthorization;
