//! The data plane from outside: clients, sidecars, gateways and applications in one process, on real sockets.
//!
//! One program for all, because most of these tests wait: they run beside each other.

#![allow(missing_docs)]

mod allocations;
mod authorization;
mod bystanders;
mod client_rules;
mod connect;
mod connection_logins;
mod connection_routes;
mod detached;
mod detection;
mod distant_instances;
mod early_answers;
mod endings;
mod federation;
mod first_word;
mod framing;
mod hostile;
mod hostile_rows;
mod interim;
mod local_ports;
mod long_streams;
mod many_streams;
mod mesh_routes;
mod moved_transfers;
mod open_calls;
mod other_ways;
mod quiet;
mod request_policies;
mod requests;
mod resting_sessions;
mod right_instance;
mod route_policies;
mod routes;
mod shared_sessions;
mod sources;
mod stopping;
mod stuck;
mod surfaces;
mod traffic_policies;
mod transparency;
mod turned_away;
mod websocket;
