//! The certificates that a gateway holds, and when their ends are announced. docs/explanation/certificates.md lists them.
//!
//! The task that reads a kind of certificate records its terms here. Problems, metrics and the log follow from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_api::Problem;
use isthmus_api::time::moment;
use isthmus_identity::CertificateTerm;
use isthmus_kubeconfig::KubeCluster;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::server_tls::ServerTls;
use parking_lot::Mutex;
use tokio::sync::watch;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The notice for the root: a month more than an intermediate lasts. A root has 180 days or more when it is adopted, so
/// a new federation has two quiet months.
const ROOT_NOTICE: Duration = DAY.saturating_mul(120);
/// The time before the root's end from which that is an error, even during a rotation.
const ROOT_URGENT: Duration = DAY.saturating_mul(30);
/// The notice for other authorities, whose replacement takes several teams.
const AUTHORITY_NOTICE: Duration = DAY.saturating_mul(60);
/// The notice for a leaf. Gateways and ACME clients renew 30 days ahead, so this one is overdue.
const LEAF_NOTICE: Duration = DAY.saturating_mul(14);
/// The divisor that limits a notice to a part of the lifetime. Short-lived certificates are renewed when a third is
/// left.
const LIFETIME_PER_NOTICE: u32 = 4;

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CertificateKind {
    Root,
    Gateway,
    Webhook,
    Kubeconfig,
    Ingress,
    ClientAuthority,
    BackendAuthority,
    IstioAuthority,
}

impl CertificateKind {
    /// The value of the label `kind` in metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Gateway => "gateway",
            Self::Webhook => "webhook",
            Self::Kubeconfig => "kubeconfig",
            Self::Ingress => "ingress",
            Self::ClientAuthority => "client_ca",
            Self::BackendAuthority => "backend_ca",
            Self::IstioAuthority => "istio_ca",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Root => {
                "all calls end with it. Run `isthmus ca rotate` at an administrator, also to finish a rotation that has \
                 begun (docs/how-to/rotate-the-root.md)"
            }
            Self::Gateway => "its renewal waits for a quorum or for the root's key. See `isthmus csr list`",
            Self::Webhook => "new pods get no sidecar without it. The leading gateway's log says why it is not renewed",
            Self::Kubeconfig => "renew it, and restart the gateway",
            Self::Ingress => "renew it, or remove it if no client needs it",
            Self::ClientAuthority | Self::BackendAuthority => "add its successor, and remove it once nothing needs it",
            Self::IstioAuthority => "rotate it in Istio",
        }
    }
}

/// A certificate that the gateway presents or trusts.
#[derive(Clone, Debug)]
pub(crate) struct HeldCertificate {
    pub(crate) kind: CertificateKind,
    /// The words that follow "certificate" in a problem.
    pub(crate) name: String,
    pub(crate) term: CertificateTerm,
}

impl HeldCertificate {
    /// Returns the root whose end matters, of `roots` with the oldest first. That is the next one during a rotation,
    /// unless the rotation has little time left.
    pub(crate) fn of_roots(roots: &[CertificateTerm], now: SystemTime) -> Option<Self> {
        let urgent = roots.first().filter(|oldest| oldest.not_after <= now + ROOT_URGENT);
        let term = urgent.or(roots.last())?.clone();
        Some(Self { kind: CertificateKind::Root, name: "of the root".to_owned(), term })
    }

    /// Whether the certificate has ended, or ends so soon that somebody must act.
    pub(crate) fn is_expiring(&self, now: SystemTime) -> bool {
        use CertificateKind::{BackendAuthority, ClientAuthority, IstioAuthority, Root};
        let lifetime = self.term.not_after.duration_since(self.term.not_before).unwrap_or_default();
        let notice = match self.kind {
            Root => ROOT_NOTICE,
            ClientAuthority | BackendAuthority | IstioAuthority => AUTHORITY_NOTICE.min(lifetime / LIFETIME_PER_NOTICE),
            _ => LEAF_NOTICE.min(lifetime / LIFETIME_PER_NOTICE),
        };
        self.term.not_after <= now + notice
    }

    /// Returns the problem of an expiring certificate. It has a date and no duration, because a problem's first-seen
    /// time is keyed by its message.
    pub(crate) fn problem(&self, now: SystemTime) -> Option<Problem> {
        if !self.is_expiring(now) {
            return None;
        }
        let CertificateTerm { subject, not_after, .. } = &self.term;
        let urgent = if self.kind == CertificateKind::Root { ROOT_URGENT } else { Duration::ZERO };
        let severity = if *not_after <= now + urgent { "error" } else { "warning" };
        let verb = if *not_after <= now { "expired" } else { "expires" };
        let subject = if subject.is_empty() { "it".to_owned() } else { format!("{subject:?}") };
        let reason = format!("{subject} {verb} at {}: {}", moment((*not_after).into()), self.kind.remedy());
        Some(Problem::about(format!("certificate {}", self.name), severity, &reason))
    }
}

/// The certificates that tasks have read from files and objects. Clones share them.
#[derive(Clone, Default)]
pub struct HeldCertificates(Arc<Mutex<BTreeMap<CertificateKind, Vec<HeldCertificate>>>>);

impl HeldCertificates {
    /// Replaces all certificates of a kind. Each term comes with the certificate's name.
    pub(crate) fn replace(&self, kind: CertificateKind, terms: impl IntoIterator<Item = (String, CertificateTerm)>) {
        let held = terms.into_iter().map(|(name, term)| HeldCertificate { kind, name, term }).collect();
        self.0.lock().insert(kind, held);
    }

    pub(crate) fn all(&self) -> Vec<HeldCertificate> {
        self.0.lock().values().flatten().cloned().collect()
    }

    /// Records the client certificate of a gateway that logs in to Kubernetes with one. It is read only at the start.
    pub(crate) fn record_kubeconfig(&self) {
        let chain = KubeCluster::for_context(None).ok().and_then(|cluster| cluster.client_certificate());
        let term = chain.and_then(|chain| CertificateTerm::first_to_end(&chain));
        self.replace(CertificateKind::Kubeconfig, term.map(|term| ("in the kubeconfig".to_owned(), term)));
    }

    /// Records the authorities of BackendTLSPolicies, whenever they change.
    pub(crate) async fn follow_backends(self, mut catalog: watch::Receiver<Arc<LocalCatalog>>) {
        let mut known = Vec::new();
        loop {
            let current = catalog.borrow_and_update().clone();
            let backends = backends_with_authorities(&current);
            if backends != known {
                let terms = backends.iter().filter_map(|(service, tls)| {
                    let term = CertificateTerm::first_to_end(tls.roots.as_ref()?.as_bytes())?;
                    Some((format!("in the BackendTLSPolicy for {service}"), term))
                });
                self.replace(CertificateKind::BackendAuthority, terms);
                known = backends;
            }
            drop(current);
            if catalog.changed().await.is_err() {
                return;
            }
        }
    }
}

fn backends_with_authorities(catalog: &LocalCatalog) -> Vec<(ServiceName, Arc<ServerTls>)> {
    let mut backends = Vec::new();
    for (service, policy) in &catalog.traffic {
        let settings = policy.tls.iter().chain(policy.ports.values().flat_map(|port| &port.tls));
        backends.extend(settings.filter(|tls| tls.roots.is_some()).map(|tls| (service.clone(), tls.clone())));
    }
    backends.dedup();
    backends
}

#[cfg(test)]
mod tests {
    use isthmus_identity::ROOT_VALIDITY_LEFT_MIN;

    use super::*;

    fn day(number: u32) -> SystemTime {
        SystemTime::UNIX_EPOCH + DAY * number
    }

    fn until(not_after: SystemTime) -> CertificateTerm {
        CertificateTerm { subject: "CN=a".to_owned(), not_before: day(0), not_after }
    }

    fn severity(certificate: &HeldCertificate, now: SystemTime) -> String {
        certificate.problem(now).map(|problem| problem.severity).unwrap_or_default()
    }

    fn of_roots(roots: &[CertificateTerm], today: u32) -> String {
        severity(&HeldCertificate::of_roots(roots, day(today)).expect("a root"), day(today))
    }

    #[test]
    fn shortest_root_is_quiet_for_two_months_and_then_announced() {
        let roots = [until(day(0) + ROOT_VALIDITY_LEFT_MIN)];
        assert_eq!([0, 59, 60, 149, 150].map(|today| of_roots(&roots, today)), ["", "", "warning", "warning", "error"]);
    }

    #[test]
    fn root_that_is_being_replaced_is_announced_only_in_its_last_month() {
        let roots = [until(day(365)), until(day(4_000))];
        assert_eq!([300, 334, 335].map(|today| of_roots(&roots, today)), ["", "", "error"]);
    }

    #[test]
    fn certificate_that_is_renewed_after_two_thirds_is_never_announced() {
        for kind in [CertificateKind::Ingress, CertificateKind::BackendAuthority] {
            for days in [1, 6, 45, 90, 365] {
                let held = HeldCertificate { kind, name: "a".to_owned(), term: until(day(days)) };
                let times = [day(0) + DAY * days * 2 / 3, day(days) - DAY / 5, day(days)];
                assert_eq!(times.map(|now| severity(&held, now)), ["", "warning", "error"], "{kind:?} of {days} days");
            }
        }
    }
}
