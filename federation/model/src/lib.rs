//! The pure core of Isthmus: the model of a federation, without any I/O, clock or randomness.
//!
//! Each module depends only on the modules in earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | [`value`] | bytes, digests, points in time, persistent maps |
//! | [`name`] | names of clusters and services, identities, localities |
//! | [`service`] | a service's ports, endpoints and export |
//! | [`registry`], [`rules`] | the state that Raft replicates; the routes and policies that stay in a cluster |
//! | [`catalog`], [`health`] | a cluster's services and rules; the reports that gateways exchange outside Raft |
//! | [`view`] | the state that a data plane reads |
//! | [`access`], [`links`] | who may call; the peers that a gateway watches, and the paths to them |
//!
//! Time and randomness are arguments: a [`registry::command::RegistryEntry`] carries its own timestamp, and a route is
//! given its random number. Every decision can therefore be replayed.

pub mod access;
pub mod catalog;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
pub mod health;
pub mod links;
pub mod name;
pub mod registry;
pub mod rules;
pub mod service;
pub mod value;
pub mod view;

/// The only earlier release whose gateways and sidecars work beside this one. Older ones are upgraded to it first.
pub const LAST_RELEASE: &str = "0.5.0";
