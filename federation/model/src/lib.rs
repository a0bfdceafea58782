//! The pure core of Isthmus: what a federation *is*, without any I/O, clock or randomness.
//!
//! Read it in this order: [`name`] and [`spiffe`] (what things are called), [`catalog`] (what a
//! cluster has), [`command`] and [`registry`] (what the federation agrees on), [`health`] (what
//! gateways tell each other outside Raft), [`view`] (what a data plane sees), and the
//! decisions taken on it: [`locality::plan`] and [`rules`] for outgoing requests, [`membership`],
//! [`authentication`] and [`authorization`] for incoming ones.
//!
//! Time and chance come in as arguments: a [`command::Entry`] carries its own time, a route takes its
//! random number. So every decision here can be replayed.

pub mod authentication;
pub mod authorization;
pub mod blob;
pub mod catalog;
pub mod command;
pub mod drain;
pub mod external;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
pub mod headless;
pub mod health;
pub mod import;
pub mod locality;
pub mod membership;
pub mod name;
pub mod path;
pub mod plugin;
pub mod quota;
pub mod registry;
pub mod rules;
pub mod selection;
pub mod server_tls;
pub mod shared;
pub mod speaker;
pub mod spiffe;
pub mod telemetry;
pub mod tenancy;
pub mod time;
pub mod traffic;
pub mod view;
pub mod vip;
pub mod voters;
