//! The services that gateways offer each other outside Raft: health reports, copies for siblings, and call statistics.
//!
//! None of this needs the registry's quorum. A gateway watches a few peers over one health stream each, and takes the
//! state of the rest from summaries that its hubs forward. `links` has that receiving side.
//!
//! `demand` derives the clusters in use from the reported calls. `report` builds this gateway's report once and signs
//! its summary, and `serve` sends the differences.
//!
//! Hubs forward all summaries, not only those of services in use, so that DNS, ServiceImports and a first call need no
//! request of their own. In return, a summary is renewed at once only if routing depends on it.
//! docs/explanation/hubs.md has the rules.

mod demand;
mod link_test;
mod offer;
mod report;
mod serve;
mod sibling;
mod successor;
mod traffic;

pub(crate) use demand::publish_demand;
pub use link_test::LinkService;
pub(crate) use link_test::test_link;
pub(crate) use report::HealthReporter;
pub(crate) use serve::HealthService;
pub(crate) use sibling::{SiblingService, copy_catalog, copy_token_keys};
pub(crate) use successor::wait_for_successor;
pub use traffic::{OtherGateways, PeerResponses, TrafficService};
