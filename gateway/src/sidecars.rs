//! Keeps track of the cluster's sidecars: attached ones, refused ones, their source addresses and plaintext callers, the
//! calls that they report (`live`), their shares of rate limits, and their progress in a root rotation. The control port
//! writes these records.

pub(crate) mod attached;
pub mod live;
mod plaintext;
pub mod quotas;
mod refused;
pub mod rotation;
mod sources;

use std::net::IpAddr;
use std::time::Duration;

pub use attached::{AttachedSidecar, Requirement, SidecarTracker};
use isthmus_api as api;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::View;
use isthmus_wire::observe::PluginState;
pub use plaintext::PlaintextTracker;
pub use refused::RefusedSidecars;
pub use sources::SidecarSources;

/// Whether the sidecar with this `identity` at `address` serves an instance of `service`. A namespace can list any address
/// in an EndpointSlice, which must not let it watch the requests of another namespace.
pub(crate) fn is_instance_of(view: &View, service: &ServiceName, identity: &SpiffeId, address: IpAddr) -> bool {
    let namespace = identity.as_workload().map(|workload| &workload.namespace);
    view.has_instance(service, address)
        && view.services.get(service).is_some_and(|service| service.has_instance_at(address, namespace))
}

/// Lists the sidecars that are attached to this gateway, in the admin API's format.
pub(crate) fn own_proxies(attached: &SidecarTracker, gateway: &Label) -> Vec<api::Proxy> {
    let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let proxy = |sidecar: AttachedSidecar| api::Proxy {
        workload: sidecar.identity.as_workload().map(ToString::to_string).unwrap_or_default(),
        address: sidecar.address,
        attached_for_ms: millis(sidecar.attached_for),
        behind_for_ms: sidecar.behind_for.map(millis),
        certificate_ends: sidecar.certificate_ends.map(UnixMillis::from),
        gateway: Some(gateway.clone()),
        version: sidecar.software.map(String::from),
        silent_for_ms: sidecar.silent_for.map(millis),
        clock_ahead_ms: sidecar.clock_ahead,
        plugins: sidecar.plugins.into_iter().map(plugin).collect(),
    };
    attached.list().into_iter().map(proxy).collect()
}

fn plugin(state: PluginState) -> api::RunningPlugin {
    let PluginState { name, url, digest, problem, .. } = state;
    let digest = digest.try_into().ok().map(Digest);
    api::RunningPlugin { name, url, digest, problem: Some(problem).filter(|problem| !problem.is_empty()) }
}
