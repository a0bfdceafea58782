//! gRPC between gateways: [`serve`] accepts connections, [`dial`] opens them by a [`route`], [`caller`] identifies the
//! caller, [`link`] monitors a connection, `refusal` and `refused_calls` limit the attempts that peers refuse, and
//! [`peer`] has a gateway's address. [`timers`] is the table of their durations.

pub mod caller;
pub mod dial;
pub(crate) mod greet;
pub mod link;
pub mod peer;
pub(crate) mod refusal;
mod refused_calls;
pub mod route;
pub mod serve;
pub mod timers;
