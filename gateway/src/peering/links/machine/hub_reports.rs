//! The hubs' reports about a gateway, which this gateway does not necessarily watch directly.

use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::{has_signed, sha256};
use isthmus_model::health::{PeerReachability, SignedSummary};
use isthmus_model::links::watches::HubCoverage;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_wire::health::summary::{self, VerifiedSummary};
use tokio::time::Instant;

use super::deadlines::Deadlines;
use crate::peering::timers::{
    HUB_GRACE_MAX, HUB_GRACE_PER_MEMBER, NEWCOMER_GRACE_MAX, NEWCOMER_GRACE_PER_MEMBER, STARTUP_HUB_GRACE_MAX,
};

/// The member count above which a newcomer gets the longer grace period.
const SMALL_FEDERATION_MAX: u32 = 10;

/// A valid summary, and the hub that supplied it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct HubSummary {
    pub(super) hub: NodeId,
    pub(super) summary: Arc<VerifiedSummary>,
}

#[derive(Default)]
pub(super) struct HubReports {
    /// The signed summaries that hubs offer, each with its verified content, or `None` if it is forged.
    checked_summaries: Vec<(SignedSummary, Option<Arc<VerifiedSummary>>)>,
    pub(super) latest: Option<HubSummary>,
    /// Whether any reporting hub can dial the gateway. `None` without reports.
    pub(super) is_dialed: Option<bool>,
    has_hub: bool,
    /// Whether the gateway has hubs, but none offers a summary, so that waiting is pointless.
    hubs_have_no_summary: bool,
    /// Since when a valid summary or a path has been missing.
    incomplete_since: Option<Instant>,
}

/// Verifies that gateway `id` signed a summary. Returns `None` if the registry does not have the key, which may still
/// arrive. The inner `Option` is `None` if verification fails.
fn verify_summary(
    signed: &SignedSummary,
    id: NodeId,
    registry: &Registry,
) -> Option<(SignedSummary, Option<Arc<VerifiedSummary>>)> {
    let node = registry.nodes().get(&id)?;
    let mut is_known = true;
    let opened = summary::decode_verified(signed, |key, text, signature| {
        let digest = sha256(key);
        is_known = node.issued.iter().any(|issued| issued.gateway_key == digest);
        is_known && !registry.denied().contains_key(&digest) && has_signed(key, text, signature)
    });
    is_known.then(|| (signed.clone(), opened.map(Arc::new)))
}

impl HubReports {
    /// Applies the hubs' `reports` about gateway `id`. Returns whether they show that it has become reachable again.
    pub(super) fn update(
        &mut self,
        id: NodeId,
        reports: &[(NodeId, &PeerReachability)],
        registry: &Registry,
        now: UnixMillis,
    ) -> bool {
        let offered = || reports.iter().filter_map(|(hub, heard)| Some((*hub, heard.summary.as_ref()?)));
        self.checked_summaries.retain(|(known, _)| offered().any(|(_, signed)| signed == known));
        let open = |(hub, signed): (NodeId, &SignedSummary)| {
            if self.checked_summaries.iter().all(|(known, _)| known != signed) {
                self.checked_summaries.extend(verify_summary(signed, id, registry));
            }
            Some((hub, self.checked_summaries.iter().find(|(known, _)| known == signed)?.1.clone()?))
        };
        let valid = offered().rev().filter_map(open).filter(|(_, summary)| now < summary.expires_at);
        let latest = valid.max_by_key(|(_, summary)| summary.health.heard_at);
        self.latest = latest.map(|(hub, summary)| HubSummary { hub, summary });

        self.has_hub = reports.iter().any(|(_, heard)| heard.is_hub_client);
        self.hubs_have_no_summary = self.has_hub && offered().next().is_none();
        let is_dialed = reports.iter().map(|(_, heard)| heard.is_dialed).max();
        let before = std::mem::replace(&mut self.is_dialed, is_dialed);
        before < self.is_dialed
    }

    /// Returns whether the hubs' reports can replace a direct watch. A gateway that `is_watched` gets no grace period,
    /// so it stays watched until they can.
    pub(super) fn evaluate(
        &mut self,
        has_path: bool,
        is_watched: bool,
        grace: impl FnOnce(Instant) -> Duration,
        deadlines: &mut Deadlines,
    ) -> HubCoverage {
        if self.latest.is_some() && has_path {
            self.incomplete_since = None;
            return HubCoverage::Sufficient;
        }
        let since = *self.incomplete_since.get_or_insert(deadlines.now());
        match is_watched || self.hubs_have_no_summary || deadlines.has_passed(since + grace(since)) {
            false => HubCoverage::Sufficient,
            true if self.has_hub => HubCoverage::Insufficient,
            true => HubCoverage::Missing,
        }
    }
}

/// Returns how long to wait for a hub's report among `members` gateways. A short `uptime` shortens the wait, because
/// there is no earlier report to rely on.
pub(super) fn grace_period(members: usize, uptime: Duration, is_newcomer: bool) -> Duration {
    let members = u32::try_from(members).unwrap_or(u32::MAX);
    if is_newcomer && members > SMALL_FEDERATION_MAX {
        return NEWCOMER_GRACE_PER_MEMBER.saturating_mul(members).min(NEWCOMER_GRACE_MAX);
    }
    HUB_GRACE_PER_MEMBER.saturating_mul(members).min(uptime.clamp(STARTUP_HUB_GRACE_MAX, HUB_GRACE_MAX))
}

#[cfg(test)]
mod tests {
    use isthmus_identity::PrivateKey;
    use isthmus_model::fixture::{self, FOUNDER};
    use isthmus_model::registry::command::RegistryEntry;
    use isthmus_wire::peer::HealthUpdate;

    use super::*;

    #[test]
    fn grace_period_is_longer_for_new_gateway_in_large_federation() {
        let cases = [(5, 900, true), (60, 900, false), (60, 0, true), (60, 0, false), (999, 900, true)];
        let graces = cases
            .map(|(members, uptime, is_new)| grace_period(members, Duration::from_secs(uptime), is_new).as_millis());
        assert_eq!(graces, [500, 6_000, 180_000, 1_000, 300_000]);
    }

    #[test]
    fn forged_superseded_and_expired_summaries_from_hubs_are_ignored() {
        let [key, of_hub] = [(); 2].map(|()| PrivateKey::generate().expect("a key"));
        let mut registry = Registry::default();
        let mut founder = fixture::introduction("shop", "gw-1", "r1", 1);
        founder.requests.gateway_key = key.digest();
        let cluster = founder.cluster.clone();
        let found = fixture::found("acme.mesh".parse().expect("valid"), founder);
        registry.apply(&RegistryEntry::new(cluster, UnixMillis(0), found)).expect("founded");
        let reports = [(1, &key, &key), (2, &key, &key), (3, &key, &of_hub), (4, &of_hub, &of_hub)].map(
            |(clock, named, signer)| {
                let update = HealthUpdate { clock, ..HealthUpdate::default() };
                let summary =
                    summary::encode_signed(&update, UnixMillis(100), named.public(), |text| signer.sign(text).ok());
                PeerReachability { is_hub_client: true, summary, ..PeerReachability::default() }
            },
        );
        let reports = Vec::from_iter((11..).zip(&reports));
        let mut hub_reports = HubReports::default();
        let mut deadlines = Deadlines::new(Instant::now(), Duration::ZERO);
        for (now, hub, coverage) in [(99, Some(12), HubCoverage::Sufficient), (100, None, HubCoverage::Insufficient)] {
            hub_reports.update(FOUNDER, &reports, &registry, UnixMillis(now));
            assert_eq!(hub_reports.latest.as_ref().map(|latest| latest.hub), hub);
            assert_eq!(hub_reports.evaluate(true, false, |_| Duration::ZERO, &mut deadlines), coverage);
        }
    }
}
