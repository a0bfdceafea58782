//! Summaries: the health reports that hubs forward. The originating gateway signs each summary, so a hub can withhold
//! but not alter it.

use isthmus_decision::plan::OVERPROVISIONING_PERMILLE;
use isthmus_model::health::{PeerHealth, SignedSummary};
use isthmus_model::service::Capacity;
use isthmus_model::service::selection::{Variant, Variants};
use isthmus_model::value::map::DiffItem;
use isthmus_model::value::time::UnixMillis;
use prost::Message;

use super::{ExportedHealth, apply_peer_update, stream};
use crate::peer::{self, HealthUpdate};

/// The maximum size of a summary, in bytes: enough for a few hundred services. Every change resends the whole summary,
/// so a larger report is cheaper on a health stream.
pub const SUMMARY_BYTES_MAX: usize = 16 << 10;

/// The domain separation prefix of summary signatures. No other message that a gateway's key signs begins with it.
const SIGNATURE_CONTEXT: &[u8] = b"isthmus health summary\0";

/// The number of steps to which a cluster's share of calls is quantized. The summary is renewed at once when the share
/// reaches another step.
const SHARE_STEPS: u64 = 4;

/// A summary whose signature is valid.
#[derive(Debug, PartialEq, Eq)]
pub struct VerifiedSummary {
    /// The gateway's state. `heard_at` is the time of the signature.
    pub health: PeerHealth,
    /// The time at which the summary expires.
    pub expires_at: UnixMillis,
}

fn signed_bytes(update: &[u8], expires_at: u64) -> Vec<u8> {
    [SIGNATURE_CONTEXT, &expires_at.to_be_bytes(), update].concat()
}

/// Encodes a summary, unless it is too large. `sign` signs with the private part of `key`.
pub fn encode_signed(
    update: &HealthUpdate,
    UnixMillis(expires_at): UnixMillis,
    key: Vec<u8>,
    sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
) -> Option<SignedSummary> {
    let update = update.encode_to_vec();
    let signature = sign(&signed_bytes(&update, expires_at))?;
    let signed = peer::SignedSummary { update, expires_at, key, signature }.encode_to_vec();
    (signed.len() <= SUMMARY_BYTES_MAX).then(|| signed.into())
}

/// Decodes a summary. Returns `None` unless `verify` accepts its public key, signed bytes and signature.
pub fn decode_verified(
    signed: &SignedSummary,
    verify: impl FnOnce(&[u8], &[u8], &[u8]) -> bool,
) -> Option<VerifiedSummary> {
    let peer::SignedSummary { update, expires_at, key, signature } = Message::decode(&**signed).ok()?;
    verify(&key, &signed_bytes(&update, expires_at), &signature).then_some(())?;
    let update = stream::decode(&update).ok()?;
    let empty = PeerHealth { summary: Some(signed.clone()), ..PeerHealth::default() };
    Some(VerifiedSummary {
        health: apply_peer_update(empty, &update, UnixMillis(update.clock)).ok()?,
        expires_at: UnixMillis(expires_at),
    })
}

/// Applies an update's summary `field` to the `known` summary. An absent field keeps the summary; an empty or oversized
/// field clears it.
#[must_use]
pub fn apply_field(known: Option<&SignedSummary>, field: Option<&[u8]>) -> Option<SignedSummary> {
    field.map_or_else(|| known.cloned(), |bytes| (1..=SUMMARY_BYTES_MAX).contains(&bytes.len()).then(|| bytes.into()))
}

/// Returns the update field that replaces the summary `from` with `to`: `None` if they are equal, and empty if `to` is
/// `None`.
#[must_use]
pub fn diff_field(from: Option<&SignedSummary>, to: Option<&SignedSummary>) -> Option<Vec<u8>> {
    (from != to).then(|| to.map(|bytes| bytes.to_vec()).unwrap_or_default())
}

/// Whether a caller that still uses `old` would choose the wrong cluster, refuse its servers, or get a wrong DNS
/// answer. A stale choice of instance is not urgent, because the destination cluster's gateway corrects it.
#[must_use]
pub fn is_urgent_change(old: &ExportedHealth, new: &ExportedHealth) -> bool {
    let share = |of: &Capacity| {
        let steps =
            SHARE_STEPS * OVERPROVISIONING_PERMILLE * u64::from(of.ready) / (1_000 * u64::from(of.total.max(1)));
        (of.ready > 0).then_some(steps.min(SHARE_STEPS))
    };
    let shares = |all: &Variants| {
        all.iter().map(|Variant { labels, capacity }| (labels.clone(), share(capacity))).collect::<Vec<_>>()
    };
    old.instances != new.instances
        || old.servers != new.servers
        || old
            .services
            .diff(&new.services)
            .any(|item| !matches!(item, DiffItem::Update { old, new } if share(old.1) == share(new.1)))
        || old
            .variants
            .diff(&new.variants)
            .any(|item| !matches!(item, DiffItem::Update { old, new } if shares(old.1) == shares(new.1)))
}

#[cfg(test)]
mod tests {
    use isthmus_model::service::ReportedServer;
    use isthmus_model::value::map::OrdMap;

    use super::*;
    use crate::health::full_update;

    fn offered((ready, total): (u32, u32)) -> ExportedHealth {
        ExportedHealth {
            services: OrdMap::unit("shop/till".parse().expect("valid"), Capacity { ready, total }),
            ..ExportedHealth::default()
        }
    }

    #[test]
    fn capacity_change_is_urgent_only_if_it_changes_the_clusters_traffic_share() {
        for (old, new, is_urgent) in
            [((2, 2), (9, 10), false), ((0, 1), (0, 2), false), ((1, 99), (0, 99), true), ((7, 10), (8, 10), true)]
        {
            assert_eq!(is_urgent_change(&offered(old), &offered(new)), is_urgent, "{old:?} to {new:?}");
        }
        assert!(is_urgent_change(&ExportedHealth::default(), &offered((1, 1))));
    }

    #[test]
    fn a_new_identity_is_urgent_and_part_of_the_summary() {
        let mut new = offered((1, 1));
        new.servers.insert("shop/till".parse().expect("valid"), [ReportedServer::Gateway].into());
        assert!(is_urgent_change(&offered((1, 1)), &new));

        let signed = encode_signed(&full_update(&new), UnixMillis(7), Vec::new(), |_| Some(Vec::new())).expect("small");
        assert_eq!(decode_verified(&signed, |_, _, _| true).expect("valid").health.servers, new.servers);
    }

    #[test]
    fn the_signature_covers_the_report_and_its_expiry() {
        let sealed =
            encode_signed(&full_update(&offered((1, 2))), UnixMillis(7), Vec::new(), |text| Some(text.to_vec()))
                .expect("small");
        let read = |signed: &peer::SignedSummary| {
            decode_verified(&signed.encode_to_vec().into(), |_, text, signature| text == signature)
        };
        let genuine = peer::SignedSummary::decode(&*sealed).expect("valid");
        assert_eq!(read(&genuine).map(|summary| summary.health.services), Some(offered((1, 2)).services));
        assert_eq!(read(&peer::SignedSummary { expires_at: 8, ..genuine.clone() }), None);
        assert_eq!(
            read(&peer::SignedSummary { update: full_update(&offered((2, 2))).encode_to_vec(), ..genuine }),
            None
        );
    }
}
