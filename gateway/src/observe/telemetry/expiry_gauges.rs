//! Metrics for the ends of certificates. They are by kind, so that users' objects add no series.

use std::collections::BTreeMap;
use std::time::SystemTime;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::listeners::expiry::{CertificateKind, HeldCertificate};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CertificateLabels {
    kind: &'static str,
}

/// `isthmus_certificates_expiring` and `isthmus_certificate_expiry_timestamp_seconds`.
pub(super) struct ExpiryGauges {
    expiring: Family<CertificateLabels, Gauge>,
    first_end: Family<CertificateLabels, Gauge>,
}

impl ExpiryGauges {
    pub(super) fn register(group: &mut Registry) -> Self {
        let expiring = Family::default();
        let first_end = Family::default();
        let help = "Certificates that have ended or end soon; see `isthmus problem list`";
        group.register("certificates_expiring", help, Family::clone(&expiring));
        let help = "When the first certificate of each kind ends, in seconds since the Unix epoch";
        group.register("certificate_expiry_timestamp_seconds", help, Family::clone(&first_end));
        Self { expiring, first_end }
    }

    pub(super) fn update(&self, certificates: &[HeldCertificate], now: SystemTime) {
        let mut by_kind: BTreeMap<CertificateKind, Vec<&HeldCertificate>> = BTreeMap::new();
        for held in certificates {
            by_kind.entry(held.kind).or_default().push(held);
        }

        self.expiring.clear();
        self.first_end.clear();
        for (kind, all) in by_kind {
            let labels = CertificateLabels { kind: kind.label() };
            let expiring = all.iter().filter(|held| held.is_expiring(now)).count();
            self.expiring.get_or_create(&labels).set(i64::try_from(expiring).unwrap_or(i64::MAX));
            let ends = all.iter().filter_map(|held| held.term.not_after.duration_since(SystemTime::UNIX_EPOCH).ok());
            self.first_end.get_or_create(&labels).set(ends.min().unwrap_or_default().as_secs().cast_signed());
        }
    }
}
