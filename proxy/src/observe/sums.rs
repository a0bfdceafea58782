//! Call totals, which data planes report to their gateway.

use std::time::Duration;

use isthmus_model::rules::telemetry::{CallCounts, Denial, Edge, GRPC_SERVER_ERRORS};
use tokio::time::Instant;

use super::flow::{CLIENT_LEFT, DENIED, GRPC_UNAUTHENTICATED, RATE_LIMITED};
use super::pairs::{CallProtocol, Pair, PairEnd, PairKey, PairOutcome, Pairs, ReporterSide};
use super::peer::GATEWAY_NAMESPACE;

impl Pairs {
    /// Returns the time since the last report, and the calls in that time.
    pub(crate) fn take_calls(&self) -> (Duration, Vec<(Edge, CallCounts)>) {
        let before = std::mem::replace(&mut *self.last_report.lock(), Instant::now());
        let pairs = self.current();
        let calls = pairs.iter().filter(|pair| pair.key.is_reported()).filter_map(|pair| {
            let tally = pair.take_new_counts()?;
            Some((pair.edge(), tally))
        });
        (before.elapsed(), calls.collect())
    }
}

impl Pair {
    pub(super) fn edge(&self) -> Edge {
        let PairEnd { cluster, names, .. } = &self.key.destination;
        Edge {
            source: self.key.source.app().into(),
            source_cluster: self.key.source.cluster.as_ref().map_or("", |cluster| cluster.as_str()).into(),
            service: self.key.service.name().into(),
            cluster: cluster.as_ref().map_or("", |cluster| cluster.as_str()).into(),
            version: names.as_ref().and_then(|names| names.parts().nth(2)).unwrap_or_default().into(),
            is_tcp: self.key.protocol == CallProtocol::Tcp,
            is_mutual_tls: self.key.is_mutual_tls(),
            ..Edge::default()
        }
    }

    /// Returns the counts since the last call, or `None` if there are none.
    fn take_new_counts(&self) -> Option<CallCounts> {
        Some(std::mem::take(&mut self.lock_counts().unreported)).filter(|counts| counts.count > 0)
    }
}

impl PairKey {
    /// Whether this side reports the calls to its gateway. The caller's data plane does; the destination's does only if
    /// the caller has no sidecar. Calls that did not fit in the table of pairs are left out.
    pub(super) fn is_reported(&self) -> bool {
        (self.reporter == ReporterSide::Source || self.source.id.is_none()) && !self.is_unlisted()
    }
}

impl PairOutcome {
    /// Counts a request with this outcome, whose duration is in `bucket`.
    pub(super) fn add_request_to(&self, counts: &mut CallCounts, bucket: usize) {
        counts.count = counts.count.saturating_add(1);
        counts.durations[bucket] = counts.durations[bucket].saturating_add(1);
        self.add_fault_to(counts);
    }

    /// Counts the denial or the failure, if this is one.
    pub(super) fn add_fault_to(&self, counts: &mut CallCounts) {
        let count = match self.denial() {
            Some(denial) => &mut counts.denied[denial as usize],
            None if self.is_failure() => &mut counts.failed,
            None => return,
        };
        *count = count.saturating_add(1);
    }

    /// Returns the reason if the mesh denied the call. An application's own refusal has no flag.
    fn denial(&self) -> Option<Denial> {
        // An authorizer that does not answer may be set to cause a 5xx, which is a failure.
        let is_server_error = self.code >= 500 || (self.code == 200 && self.has_grpc_server_error());
        match self.flag {
            _ if is_server_error => None,
            RATE_LIMITED => Some(Denial::RateLimit),
            DENIED if self.code == 401 || self.grpc_status == Some(GRPC_UNAUTHENTICATED) => Some(Denial::Token),
            DENIED => Some(Denial::Policy),
            _ => None,
        }
    }

    /// Whether the server's side failed. A client's disconnect is not a failure.
    fn is_failure(&self) -> bool {
        match self.grpc_status {
            Some(_) => self.has_grpc_server_error(),
            None => self.code >= 500 || (self.code == 0 && self.flag != CLIENT_LEFT),
        }
    }

    pub(super) fn has_grpc_server_error(&self) -> bool {
        self.grpc_status.is_some_and(|status| GRPC_SERVER_ERRORS.contains(&status))
    }
}

impl PairEnd {
    /// Returns the app, namespace, version and cluster.
    pub(super) fn resource(&self) -> [String; 4] {
        let app = self.app();
        let (namespace, app) = app.split_once('/').unwrap_or_default();
        let version = self.names.as_ref().and_then(|names| names.parts().nth(2)).unwrap_or_default();
        let cluster = self.cluster.as_ref().map_or("", |cluster| cluster.as_str());
        [app, namespace, version, cluster].map(str::to_owned)
    }

    /// `namespace/app`, or empty for an end without an identity.
    fn app(&self) -> String {
        let Some(id) = &self.id else { return String::new() };
        let namespace = id.as_workload().map_or(GATEWAY_NAMESPACE, |workload| workload.namespace.as_str());
        let app = self.names.as_ref().and_then(|names| names.parts().nth(1));
        let app = app.or_else(|| Some(id.as_workload()?.service_account.as_str()));
        format!("{namespace}/{}", app.unwrap_or("unknown"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::flow::NONE;
    use super::super::pairs::CalledDestination;
    use super::*;

    #[test]
    fn denials_of_the_mesh_are_no_failures_and_those_of_an_application_are_neither() {
        let policy = Some(Denial::Policy);
        for (code, grpc_status, flag, failed, denial) in [
            (403, None, DENIED, 0, policy),
            (302, None, DENIED, 0, policy),
            (0, None, DENIED, 0, policy),
            (200, Some(7), DENIED, 0, policy),
            (429, Some(14), DENIED, 0, policy),
            (401, None, DENIED, 0, Some(Denial::Token)),
            (200, Some(16), DENIED, 0, Some(Denial::Token)),
            (429, None, RATE_LIMITED, 0, Some(Denial::RateLimit)),
            (403, None, NONE, 0, None),
            (200, Some(7), NONE, 0, None),
            (200, Some(13), NONE, 1, None),
            (503, None, DENIED, 1, None),
            (200, Some(14), DENIED, 1, None),
        ] {
            let outcome = PairOutcome { code, grpc_status, flag };
            let mut counts = CallCounts::default();
            outcome.add_request_to(&mut counts, 0);
            assert_eq!((counts.failed, counts.denials().next()), (failed, denial), "{outcome:?}");
        }
    }

    #[test]
    fn calls_are_reported_once_and_by_one_side() {
        let pairs = Pairs::new(10);
        let id = "spiffe://us-east.acme.mesh/ns/shop/sa/web".parse().expect("valid");
        let web = PairEnd { id: Some(id), names: "web-1/web/v1".parse().ok(), cluster: "us-east".parse().ok() };
        let service = CalledDestination::Service("shop/reviews".parse().expect("valid"));
        let key = |reporter, source: &PairEnd| PairKey {
            reporter,
            protocol: CallProtocol::Http,
            source: source.clone(),
            destination: PairEnd {
                cluster: "us-west".parse().ok(),
                names: "r/r/v2".parse().ok(),
                ..PairEnd::default()
            },
            service: service.clone(),
        };
        let count = |key: PairKey, code| {
            let outcome = PairOutcome { code, grpc_status: None, flag: NONE };
            pairs.get(key).count_request(Instant::now(), Duration::from_millis(3), outcome, [0, 0]);
        };
        for code in [200, 404, 503] {
            count(key(ReporterSide::Source, &web), code);
        }
        count(key(ReporterSide::Destination, &web), 200);
        let (_, calls) = pairs.take_calls();
        let [(edge, tally)] = &calls[..] else { unreachable!("one edge: {calls:?}") };
        assert_eq!(
            [&*edge.source, &edge.service, &edge.cluster, &edge.version],
            ["shop/web", "shop/reviews", "us-west", "v2"]
        );
        assert_eq!((tally.count, tally.failed, tally.durations[3]), (3, 1, 3));
        assert!(pairs.take_calls().1.is_empty());
        count(key(ReporterSide::Destination, &PairEnd::default()), 200);
        let (_, calls) = pairs.take_calls();
        assert!(
            calls.len() == 1 && calls[0].0.source.is_empty() && calls[0].1.count == 1,
            "a client without a sidecar"
        );
    }
}
