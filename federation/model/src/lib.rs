//! The pure core of Isthmus: the model of a federation, without any I/O, clock or randomness.
//!
//! Read it in this order: [`name`] and [`spiffe`] (names and identities), [`catalog`] (a cluster's services),
//! [`command`] and [`registry`] (the replicated state), [`health`] (reports that gateways exchange outside Raft),
//! [`view`] (the state that a data plane reads), and the decisions based on a view: [`locality::plan`] and [`rules`]
//! for outgoing requests, [`membership`], [`authentication`] and [`authorization`] for incoming ones.
//!
//! Time and randomness are arguments: a [`command::Entry`] carries its own timestamp, and a route is given its random
//! number. Every decision can therefore be replayed.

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
