//! Decisions of data planes and gateways, as functions of a view or of the registry.
//!
//! | decision | modules |
//! | --- | --- |
//! | the destinations of an outgoing request | [`plan`], [`failback`], [`comparison`], [`affinity`] |
//! | the admission of an incoming request | [`membership`], [`quota`], [`overload`] |
//! | whether an instance hangs, or is only late | [`progress`] |
//! | the end of a call that is open | [`reauthorization`] |
//! | the host names and addresses that may be instances | [`host_access`] |
//! | the roles of gateways | [`voters`], [`export_writer`] |
//! | the peers that a gateway watches, and the paths to them | [`watches`], [`paths`] |
//! | the capacity that a draining cluster reports | [`drain`] |

pub mod affinity;
pub mod caller;
pub mod comparison;
pub mod drain;
pub mod export_writer;
pub mod failback;
pub mod host_access;
pub mod membership;
pub mod overload;
pub mod paths;
pub mod plan;
pub mod progress;
pub mod quota;
pub mod reauthorization;
pub mod survival;
pub mod voters;
pub mod watches;
