//! The protobuf messages between gateways and to sidecars, and their fallible conversion to the model.
//!
//! [`peer`] and [`control`] are generated from `proto/`. Everything that a peer sends passes through a conversion of
//! this crate before other code sees it: [`view`] for a sidecar's configuration, [`health`] and [`links`] for the
//! health stream between gateways, [`quota`] for federation-wide rate limits, and [`telemetry`] for the telemetry of
//! data planes. An [`error`] names the invalid field. [`workload`], [`grpc_health`], [`otlp`], [`ext_authz`],
//! [`ext_proc`] and [`istio_ca`] are third-party protocols.

pub mod comparison;
pub mod error;
mod field;
pub mod health;
mod instances;
pub mod links;
pub mod overload;
pub mod quota;
mod sidecars;
pub mod skip_notices;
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

/// Telemetry of data planes, and the gateways' service for querying it.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod observe {
    use isthmus_decision::failure::FailedStep;

    tonic::include_proto!("isthmus.observe.v1");

    impl From<FailedStep> for Cause {
        fn from(step: FailedStep) -> Self {
            match step {
                FailedStep::Connection => Self::Connection,
                FailedStep::Identity => Self::Identity,
                FailedStep::Instance => Self::Instance,
            }
        }
    }
}

/// Envoy's external authorization protocol.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod ext_authz {
    tonic::include_proto!("envoy.service.auth.v3");
}

/// Envoy's external processing protocol.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod ext_proc {
    tonic::include_proto!("envoy.service.ext_proc.v3");
}

/// OpenTelemetry's protocol for exporting spans to a collector.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod otlp {
    tonic::include_proto!("opentelemetry.proto.trace.v1");
}

/// Messages between a data plane and the process that runs a plug-in for it.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod plugin {
    tonic::include_proto!("isthmus.plugin.v1");

    /// The highest memory limit of a plug-in's process, in bytes. Compiling takes 30 times the module's size, or more.
    pub const MEMORY_MAX: u64 = 2 << 30;
}

/// Health checks of gRPC applications.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod grpc_health {
    tonic::include_proto!("grpc.health.v1");
}

/// The certificate service of istiod.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod istio_ca {
    tonic::include_proto!("istio.v1.auth");
}

/// The SPIFFE Workload API, X.509 profile: messages and service between a sidecar and its application.
#[allow(missing_docs, clippy::pedantic, unreachable_pub)]
pub mod workload {
    // The standard's service has no package, and prost names the generated file `_`.
    tonic::include_proto!("_");
}
