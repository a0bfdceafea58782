//! The federation end to end: the real binary as gateways, sidecars, applications and operator's tool.
//!
//! Each test has its own clusters on loopback, and waits for conditions only. It kills processes as a crash, a freeze
//! or an operator does.

mod absence;
mod advice;
mod affinity;
mod backup;
mod calls;
mod catalog;
mod chart;
mod claims;
mod clock;
mod containment;
mod crashes;
mod credentials;
mod databases;
mod distance;
mod edge;
mod exhaustion;
mod extension;
mod failover;
mod federation;
mod guides;
mod halves;
mod hostile;
mod interop;
mod introduction;
mod istio;
mod join;
mod kubernetes;
mod load;
mod load_balancer;
mod manifests;
mod membership;
mod outages;
mod partition;
mod paths;
mod pod;
mod policies;
mod recovery;
mod redirect;
mod registry;
mod replicas;
mod root;
mod rotation;
mod routes;
mod routine;
mod rows;
mod saved_catalog;
mod sidecars;
mod steering;
mod takeover;
mod untrusted;
mod vault;
mod virtual_services;
mod workload;
