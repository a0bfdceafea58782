//! Decides where a call goes, and whether it waits, without any I/O, clock or randomness.
//!
//! | decision | modules |
//! | --- | --- |
//! | the destinations of an outgoing request | [`plan`], [`failback`], [`comparison`] |
//! | the admission of an incoming request | [`overload`] |
//! | whether an instance hangs, or is only late | [`progress`] |

pub mod comparison;
pub mod failback;
pub mod overload;
pub mod plan;
pub mod progress;
