//! The ends of the root, of this gateway's certificates, and of those that it holds for others.

use std::time::{Duration, SystemTime};

use isthmus_api::Problem;
use isthmus_identity::CertificateTerm;
use isthmus_model::registry::trust::{Root, Trust};

use super::GatewaySnapshot;
use crate::listeners::expiry::{CertificateKind, HeldCertificate};

/// The most expiring certificates that are listed as problems, the most urgent first. The metric counts all.
const LISTED_MAX: usize = 100;

fn term_of(root: &Root) -> Option<CertificateTerm> {
    CertificateTerm::read(&root.certificate.0)
}

impl GatewaySnapshot {
    pub(crate) fn system_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.now.0)
    }

    /// Whether the root that signs has expired.
    pub(crate) fn has_root_expired(&self) -> bool {
        self.issuer_term().is_some_and(|root| root.not_after <= self.system_time())
    }

    fn issuer_term(&self) -> Option<CertificateTerm> {
        term_of(self.registry.trust()?.issuer())
    }

    /// Returns all certificates whose ends are watched: the root, and then the others in the order of their ends.
    pub(crate) fn held_certificates(&self) -> Vec<HeldCertificate> {
        let roots = self.registry.trust().map(Trust::roots).unwrap_or_default();
        let roots: Vec<_> = roots.iter().filter_map(term_of).collect();
        let istio = self.istio_authority.clone().map(|term| HeldCertificate {
            kind: CertificateKind::IstioAuthority,
            name: "of Istio's authority".to_owned(),
            term,
        });

        let mut all = self.certificates.all();
        all.extend(HeldCertificate::of_roots(&roots, self.system_time()));
        all.extend(self.own_certificate());
        all.extend(istio);
        all.sort_by_key(|held| (held.kind != CertificateKind::Root, held.term.not_after));
        all
    }

    /// Returns this gateway's certificate, unless it ends with the root, so that no renewal could help.
    fn own_certificate(&self) -> Option<HeldCertificate> {
        let issued = self.registry.nodes().get(&self.status.node)?.latest()?;
        let term = CertificateTerm::read(&issued.certificates.gateway.0)?;
        let is_renewable = term.not_after < self.issuer_term()?.not_after;
        is_renewable.then(|| HeldCertificate {
            kind: CertificateKind::Gateway,
            name: "of this gateway".to_owned(),
            term,
        })
    }

    pub(crate) fn expiry_problems(&self) -> Vec<Problem> {
        let mut held = self.held_certificates();
        // Once these have expired, the registry's problem has the remedy, which is another one.
        if self.standing.is_expired(self.now) {
            held.retain(|held| !matches!(held.kind, CertificateKind::Root | CertificateKind::Gateway));
        }
        held.iter().filter_map(|held| held.problem(self.system_time())).take(LISTED_MAX).collect()
    }
}
