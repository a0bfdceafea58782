//! Call totals, which data planes report to their gateway.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::rules::telemetry::{CallCounts, Edge, PASSTHROUGH};
use tokio::time::Instant;

use super::flow::{CLIENT_LEFT, NONE};
use super::pairs::{CallProtocol, CalledDestination, Pair, PairCounts, PairEnd, PairOutcome, Pairs, ReporterSide};
use super::peer::GATEWAY_NAMESPACE;

/// The gRPC statuses that are the server's fault: UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and
/// DATA_LOSS.
pub(super) const GRPC_SERVER_ERRORS: [u8; 6] = [2, 4, 12, 13, 14, 15];

impl Pairs {
    /// Returns the time since the last report, and the calls in that time. The caller's data plane reports a call; the
    /// destination's does only if the caller has no sidecar. Calls that did not fit in the table of pairs are left out.
    pub(crate) fn take_calls(&self) -> (Duration, Vec<(Edge, CallCounts)>) {
        let before = std::mem::replace(&mut *self.last_report.lock(), Instant::now());
        let pairs = self.current();
        let is_reported = |pair: &&Arc<Pair>| {
            (pair.key.reporter == ReporterSide::Source || pair.key.source.id.is_none()) && !pair.key.is_unlisted()
        };
        let calls = pairs.iter().filter(is_reported).filter_map(|pair| {
            let tally = pair.take_new_counts()?;
            Some((pair.edge(), tally))
        });
        (before.elapsed(), calls.collect())
    }
}

impl Pair {
    fn edge(&self) -> Edge {
        let PairEnd { cluster, names, .. } = &self.key.destination;
        Edge {
            source: self.key.source.app().into(),
            source_cluster: self.key.source.cluster.as_ref().map_or("", |cluster| cluster.as_str()).into(),
            service: match &self.key.service {
                CalledDestination::Service(service) => service.to_string().into(),
                CalledDestination::External(host) => host.as_ref().into(),
                CalledDestination::Passthrough => PASSTHROUGH.into(),
                CalledDestination::Unknown => "".into(),
            },
            cluster: cluster.as_ref().map_or("", |cluster| cluster.as_str()).into(),
            version: names.as_ref().and_then(|names| names.parts().nth(2)).unwrap_or_default().into(),
            is_tcp: self.key.protocol == CallProtocol::Tcp,
            is_mutual_tls: self.key.is_mutual_tls(),
        }
    }

    /// Returns the counts since the last call, or `None` if there are none.
    fn take_new_counts(&self) -> Option<CallCounts> {
        let mut counts = self.lock_counts();
        let now = counts.total_counts(self.key.protocol);
        let before = std::mem::replace(&mut counts.reported, now);
        let mut since = CallCounts {
            count: now.count.wrapping_sub(before.count),
            failed: now.failed.wrapping_sub(before.failed),
            durations: now.durations,
        };
        since.durations.iter_mut().zip(before.durations).for_each(|(now, before)| *now = now.wrapping_sub(before));
        (since.count > 0).then_some(since)
    }
}

impl PairCounts {
    /// Returns the total counts. They may wrap, as only their differences are reported.
    #[expect(clippy::cast_possible_truncation, reason = "the numbers wrap")]
    fn total_counts(&self, protocol: CallProtocol) -> CallCounts {
        let ended = |wanted: fn(&PairOutcome) -> bool| {
            self.outcomes.iter().filter(|(outcome, _)| wanted(outcome)).map(|(_, count)| count).sum::<u64>()
        };
        if protocol == CallProtocol::Tcp {
            let failed = ended(|outcome| ![NONE, CLIENT_LEFT].contains(&outcome.flag));
            return CallCounts { count: self.opened as u32, failed: failed as u32, ..CallCounts::default() };
        }
        let buckets = self.milliseconds.within.iter().chain([&self.milliseconds.above]);
        let mut tally = CallCounts {
            count: ended(|_| true) as u32,
            failed: ended(PairOutcome::is_failure) as u32,
            ..CallCounts::default()
        };
        tally.durations.iter_mut().zip(buckets).for_each(|(slot, count)| *slot = *count as u32);
        tally
    }
}

impl PairOutcome {
    /// Whether the server's side failed. A client's disconnect is not a failure.
    fn is_failure(&self) -> bool {
        match self.grpc_status {
            Some(status) => GRPC_SERVER_ERRORS.contains(&status),
            None => self.code >= 500 || (self.code == 0 && self.flag != CLIENT_LEFT),
        }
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
    use super::super::pairs::PairKey;
    use super::*;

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
