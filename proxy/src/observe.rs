//! Metrics of requests and connections, for each pair of workloads, under the names of Istio's standard metrics.
//!
//! The caller's data plane reports each request once, with `reporter="source"`. The data plane in front of the
//! application reports each attempt that reaches it, with `reporter="destination"`. A gateway that passes a TLS session
//! through reports nothing.

mod access_log;
pub mod examples;
pub(crate) mod flow;
pub(crate) mod operations;
pub mod overloads;
pub(crate) mod pairs;
pub mod peer;
pub mod skip_notices;
mod sums;
pub(crate) mod tap;
pub mod telemetry;
pub(crate) mod trace;
pub mod unknown_keys;

use std::sync::{Arc, LazyLock, OnceLock};

use examples::Examples;
use http::HeaderValue;
use isthmus_identity::tls::LiveIdentity;
use isthmus_model::name::spiffe::{SpiffeId, WorkloadName};
use pairs::{CallProtocol, CalledDestination, Pair, PairEnd, PairKey, Pairs, ReporterSide};
use peer::WorkloadNames;
use telemetry::TelemetrySinks;

/// The name of this machine or pod.
pub(crate) static HOSTNAME: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned());

/// Records a data plane's calls.
pub(crate) struct Observer {
    /// The workload's configured names.
    names: Option<WorkloadNames>,
    own: OnceLock<Own>,
    identity: LiveIdentity,
    pairs: Arc<Pairs>,
    telemetry: TelemetrySinks,
    pub(crate) examples: Examples,
}

/// This data plane as an end of calls.
struct Own {
    end: PairEnd,
    /// The value of `x-isthmus-peer`.
    peer_header: Option<HeaderValue>,
}

impl Observer {
    pub(crate) fn new(
        names: Option<WorkloadNames>,
        identity: LiveIdentity,
        pairs: Arc<Pairs>,
        telemetry: TelemetrySinks,
    ) -> Self {
        Self { names, own: OnceLock::new(), identity, pairs, telemetry, examples: Examples::default() }
    }

    pub(crate) fn telemetry(&self) -> &TelemetrySinks {
        &self.telemetry
    }

    /// The app, its namespace and version, and the cluster. `None` before there is an identity.
    pub(crate) fn resource(&self) -> Option<[String; 4]> {
        self.own().map(|own| own.end.resource())
    }

    /// Returns this data plane's end of calls. `None` until the process has an identity, which then never changes.
    fn own(&self) -> Option<&Own> {
        if self.own.get().is_none() {
            let id = self.identity.id()?;
            let names = self.names.clone().or_else(|| WorkloadNames::of(&id));
            let peer_header = names.as_ref().map(WorkloadNames::to_header);
            let _ = self.own.set(Own { end: PairEnd::of(id, names), peer_header });
        }
        self.own.get()
    }

    /// The value of `x-isthmus-peer` in messages to other data planes.
    pub(crate) fn peer_header(&self) -> Option<HeaderValue> {
        self.own().and_then(|own| own.peer_header.clone())
    }

    fn own_end(&self) -> PairEnd {
        self.own().map(|own| own.end.clone()).unwrap_or_default()
    }

    /// The pair of a call that this data plane makes to `destination`.
    pub(crate) fn outbound_pair(
        &self,
        protocol: CallProtocol,
        service: CalledDestination,
        destination: PairEnd,
    ) -> Arc<Pair> {
        let source = self.own_end();
        self.pairs.get(PairKey { reporter: ReporterSide::Source, protocol, source, destination, service })
    }

    /// The pair of a call from `source` to this data plane. `stands_in` is true at a gateway that receives the call for
    /// an instance without a sidecar.
    pub(crate) fn inbound_pair(
        &self,
        protocol: CallProtocol,
        service: CalledDestination,
        source: PairEnd,
        stands_in: bool,
    ) -> Arc<Pair> {
        let mut destination = self.own_end();
        if stands_in {
            destination.names = None;
        }
        self.pairs.get(PairKey { reporter: ReporterSide::Destination, protocol, source, destination, service })
    }

    /// An instance of the own cluster without a sidecar: only its cluster is known.
    pub(crate) fn local_instance_end(&self) -> PairEnd {
        PairEnd { cluster: self.identity.id().map(|id| id.trust_domain.cluster), ..PairEnd::default() }
    }

    /// An instance with a sidecar of Istio, which is in the own cluster.
    pub(crate) fn istio_instance_end(&self, workload: &WorkloadName) -> PairEnd {
        let id = self.identity.id().map(|own| SpiffeId::workload(own.trust_domain, workload.clone()));
        id.map(|id| PairEnd::of(id, None)).unwrap_or_default()
    }
}

impl PairEnd {
    fn of(id: SpiffeId, names: Option<WorkloadNames>) -> Self {
        Self { cluster: Some(id.trust_domain.cluster.clone()), id: Some(id), names }
    }

    /// The other data plane of a session, from its certificate and its `x-isthmus-peer` header.
    pub(crate) fn of_peer(id: &SpiffeId, header: Option<&HeaderValue>) -> Self {
        Self::of(id.clone(), header.and_then(|header| header.to_str().ok()?.parse().ok()))
    }
}
