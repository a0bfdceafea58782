//! What goes over the wire between gateways and to sidecars, and its fallible conversion to the model.
//!
//! [`peer`] and [`control`] are generated from `proto/`; everything that a peer sends passes through a
//! conversion of this crate before any other code sees it: [`view`] for what a sidecar is told, [`health`]
//! for what gateways tell each other, [`quota`] for the limits that all share,
//! and [`telemetry`] for what data planes see. [`error`] says which field of a message was bad. [`workload`], [`probe`],
//! [`otlp`], [`ext_authz`] and [`ext_proc`] are others' protocols.

pub mod error;
mod field;
pub mod health;
mod instances;
pub mod quota;
mod sidecars;
pub mod telemetry;
pub mod view;

pub use error::WireError;

/// Messages and services between gateways.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod peer {
    tonic::include_proto!("isthmus.peer.v1");
}

/// Messages and services between a sidecar and its gateway.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod control {
    tonic::include_proto!("isthmus.control.v1");
}

/// What data planes see of their traffic.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod observe {
    tonic::include_proto!("isthmus.observe.v1");
}

/// Questions to services that decide about requests, and their answers: Envoy's protocol.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod ext_authz {
    tonic::include_proto!("envoy.service.auth.v3");
}

/// Messages to services that change requests and responses, and their answers: Envoy's protocol.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod ext_proc {
    tonic::include_proto!("envoy.service.ext_proc.v3");
}

/// What collectors of spans get: OpenTelemetry's protocol.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod otlp {
    tonic::include_proto!("opentelemetry.proto.trace.v1");
}

/// Between a data plane and the process that runs a plug-in for it.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod plugin {
    tonic::include_proto!("isthmus.plugin.v1");

    /// The most memory that the process can be given, in bytes. Compiling takes 30 times a program's length, or more.
    pub const MEMORY_MAX: u64 = 2 << 30;
}

/// Health checks of gRPC applications.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod probe {
    tonic::include_proto!("grpc.health.v1");
}

/// The SPIFFE Workload API, X.509 profile: messages and service between a sidecar and its application.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod workload {
    // The standard's service is in no package; prost calls the file of that `_`.
    tonic::include_proto!("_");
}
