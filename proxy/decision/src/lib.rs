//! Decides where a call goes, and whether it waits. The proxy is this crate's shell, and so is the simulation of random
//! worlds. Time and random numbers are arguments, and state changes only through `&mut`.
//!
//! | verb | side | decides |
//! | --- | --- | --- |
//! | [`LoadBalancer::choose`](balancer::LoadBalancer::choose) | caller | the destination of a call's next attempt, or that it waits or fails |
//! | [`LoadBalancer::record`](balancer::LoadBalancer::record) | caller | the consequences of an attempt's progress and end |
//! | [`Limiter::admit`](overload::Limiter::admit) | called | whether a request reaches its instance, waits, or is refused |
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | [`switches`] | the names of the mechanisms and heuristics |
//! | [`mechanisms`] | the table of which mechanism acts under which rule |
//! | [`plan`], [`progress`] | the clusters' shares of the calls; whether an instance hangs, or is only late |
//! | [`call_kind`], [`comparison`], [`failback`], [`overload`] | similar calls; brownouts; the return of calls; admission |
//! | [`outcome`] | the ways in which an attempt ends |
//! | [`endpoint`], [`failure`] | the state of each endpoint; attempts without a response |
//! | [`retry`] | whether another attempt follows |
//! | [`balancer`] | the state of one service, and the verbs of the calling side |

pub mod balancer;
pub mod call_kind;
pub mod comparison;
pub mod endpoint;
pub mod failback;
pub mod failure;
pub mod mechanisms;
pub mod outcome;
pub mod overload;
pub mod plan;
pub mod progress;
pub mod retry;
pub mod switches;
