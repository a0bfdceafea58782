//! The TLS of Gateways' listeners, from the Secrets and ConfigMaps that they name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_config::kube::{NAMESPACE, cause};
use isthmus_identity::{
    CertificateTerm, ClientAuthorities, IngressTls, IngressTlsOptions, InlineCertificate, PublicCertificates,
};
use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::ingress::{CaBundleRef, ClientMode, IngressListener};
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::value::digest::Digest;
use isthmus_model::view::{ChainTls, IngressPortName, View};
use isthmus_proxy::listeners::{ChainCertificates, GatewayPorts};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Api, Client, Error};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::listeners::expiry::{CertificateKind, HeldCertificates};

/// How often to look for renewed certificates.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval while a certificate is missing: it may be about to be issued.
const MISSING_INTERVAL: Duration = Duration::from_secs(2);
/// How long a problem is still reported after it was last seen. Only the leader writes the status, and by then the
/// other gateways have looked again too.
const REPORTED_FOR: Duration = Duration::from_secs(2 * MISSING_INTERVAL.as_secs() + 1);
const OBJECTS: SharedLimit = SharedLimit { limit: PublicCertificates::MAX, unit: "certificates" };
/// The entries of an object: the name in Kubernetes, and that in Istio's generic Secrets.
const CHAIN: [&str; 2] = ["tls.crt", "cert"];
const KEY: [&str; 2] = ["tls.key", "key"];
const AUTHORITIES: [&str; 2] = ["ca.crt", "cacert"];

/// The reason why each unusable object provides no certificate.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnusableSecrets {
    /// Secrets with a listener's certificate.
    pub(in crate::kube) secrets: BTreeMap<NamespacedName, String>,
    /// Objects with the authorities of clients.
    pub(in crate::kube) authorities: BTreeMap<CaBundleRef, String>,
}

impl UnusableSecrets {
    /// Returns the reason why no authority of a listener's clients can be used.
    pub(in crate::kube) fn all_authorities(&self, listener: &IngressListener) -> Option<&str> {
        let reasons = listener.clients.as_ref()?.authorities.iter().map(|authority| self.authorities.get(authority));
        Some(reasons.collect::<Option<Vec<_>>>()?.first().map_or("no authority of clients is named", |reason| reason))
    }
}

/// The problems of objects, each with the time at which it was last seen.
struct Recent<K>(BTreeMap<K, (String, Instant)>);

impl<K: Clone + Ord> Recent<K> {
    /// Records the problems `found`, and returns those to report.
    fn report(&mut self, found: BTreeMap<K, String>, now: Instant) -> BTreeMap<K, String> {
        self.0.retain(|_, (_, seen)| now < *seen + REPORTED_FOR);
        self.0.extend(found.into_iter().map(|(object, reason)| (object, (reason, now))));
        self.0.iter().map(|(object, (reason, _))| (object.clone(), reason.clone())).collect()
    }
}

/// The entries of a Secret or ConfigMap, or the reason why it cannot be read.
type ObjectData = Result<BTreeMap<String, Vec<u8>>, String>;
type ChainName = (IngressPortName, Arc<str>);
/// The chains that terminate TLS.
type TlsChains = BTreeMap<ChainName, Arc<ChainTls>>;

/// The objects as last read. While the API server does not answer, they stay in use.
pub(super) struct IngressCertificates {
    client: Client,
    objects: BTreeMap<CaBundleRef, ObjectData>,
    /// The TLS of each chain, with the settings and a digest of the certificates that it was made from. It keeps its
    /// clients' sessions.
    made: BTreeMap<ChainName, (Arc<ChainTls>, Digest, IngressTls)>,
    /// The last usable certificate and key of each Secret.
    usable: BTreeMap<NamespacedName, [Vec<u8>; 2]>,
}

fn terminated_chains(view: &View) -> TlsChains {
    let chains = view.ingress_ports.iter().flat_map(|(name, port)| port.chains().map(move |chain| (name, chain)));
    let chains = chains.filter(|(_, chain)| chain.protocol.is_terminated());
    chains.map(|(name, chain)| ((name.clone(), chain.name.clone()), chain.tls.clone())).collect()
}

fn client_ca_refs(tls: &ChainTls) -> impl Iterator<Item = &CaBundleRef> {
    tls.clients.iter().flat_map(|clients| &clients.authorities)
}

impl IngressCertificates {
    pub(super) fn new(client: Client) -> Self {
        Self { client, objects: BTreeMap::new(), made: BTreeMap::new(), usable: BTreeMap::new() }
    }

    pub(super) async fn follow(
        mut self,
        mut view: watch::Receiver<Arc<View>>,
        ports: Arc<GatewayPorts>,
        held: HeldCertificates,
        publish: watch::Sender<Arc<UnusableSecrets>>,
    ) {
        let mut look_at = Instant::now();
        let mut secrets = Recent(BTreeMap::new());
        let mut authorities = Recent(BTreeMap::new());
        loop {
            let current = view.borrow_and_update().clone();
            let wanted = terminated_chains(&current);
            let mut seen = current.ingress_ports.clone();
            let is_due = look_at <= Instant::now();
            drop(current);
            self.refresh_objects(&wanted, is_due).await;
            let found = self.validate_secrets(&wanted);
            let now = Instant::now();
            let unusable = UnusableSecrets {
                secrets: secrets.report(found.secrets, now),
                authorities: authorities.report(found.authorities, now),
            };
            ports.set_certificates(self.build_tls_configs(&wanted));
            self.record_terms(&wanted, &held);
            look_at = if is_due { Instant::now() + LOOK_INTERVAL } else { look_at };
            let next = if unusable == UnusableSecrets::default() {
                look_at
            } else {
                look_at.min(Instant::now() + MISSING_INTERVAL)
            };
            publish.send_replace(Arc::new(unusable));
            // Most changes concern routes or endpoints.
            let has_changed = |view: &Arc<View>| {
                !Arc::ptr_eq(&std::mem::replace(&mut seen, view.ingress_ports.clone()), &view.ingress_ports)
                    && terminated_chains(view) != wanted
            };
            if timeout_at(next, view.wait_for(has_changed)).await.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }
    }

    /// Records the terms of the certificates in use, and of the authorities of clients.
    fn record_terms(&self, wanted: &TlsChains, held: &HeldCertificates) {
        let presented = self.made.values().flat_map(|(.., tls)| tls.certificates.terms());
        let presented = presented.map(|(secret, term)| (format!("in Secret {}", secret.display()), term));
        held.replace(CertificateKind::Ingress, presented.collect::<BTreeMap<_, _>>());

        let objects: BTreeSet<_> = wanted.values().flat_map(|tls| client_ca_refs(tls)).collect();
        let authorities = objects.into_iter().filter_map(|object| {
            let term = CertificateTerm::first_to_end(self.data_entry(object, AUTHORITIES).ok()?)?;
            Some((format!("of the clients' authority in {}", object.name()), term))
        });
        held.replace(CertificateKind::ClientAuthority, authorities);
    }

    /// Reads the objects that are new or missing, or with `reread_all` all.
    async fn refresh_objects(&mut self, wanted: &TlsChains, reread_all: bool) {
        let named = wanted
            .values()
            .flat_map(|tls| tls.secrets.iter().cloned().map(CaBundleRef::Secret).chain(client_ca_refs(tls).cloned()));
        let named: BTreeSet<CaBundleRef> = named.collect();
        let admitted = OBJECTS.admit(named.iter().map(|object| (&object.name().namespace, object, 1)));
        self.objects.retain(|object, _| named.contains(object));
        for object in &named {
            let is_known = self.objects.get(object).is_some_and(Result::is_ok);
            let entries = match object.name() {
                name if !admitted.contains(object) => Err(OBJECTS.left_out(&name.namespace)),
                _ if is_known && !reread_all => continue,
                _ => match self.get(object).await {
                    Err(_) if is_known => continue,
                    found => found.unwrap_or_else(|error| Err(cause(error))),
                },
            };
            self.objects.insert(object.clone(), entries);
        }
    }

    async fn get(&self, object: &CaBundleRef) -> Result<ObjectData, Error> {
        let NamespacedName { namespace, name } = object.name();
        if let CaBundleRef::BesideSecret(_) = object
            && let Some(beside) = self.fetch_object(true, namespace, &format!("{name}-cacert")).await?
        {
            return Ok(beside);
        }
        let is_secret = !matches!(object, CaBundleRef::ConfigMap(_));
        let missing = || Err(format!("there is no {} {name}", if is_secret { "Secret" } else { "ConfigMap" }));
        Ok(self.fetch_object(is_secret, namespace, name).await?.unwrap_or_else(missing))
    }

    /// Returns `None` only if the object is known not to exist.
    async fn fetch_object(&self, is_secret: bool, namespace: &Label, name: &str) -> Result<Option<ObjectData>, Error> {
        let (kind, found) = if is_secret {
            let found = Api::<Secret>::namespaced(self.client.clone(), namespace.as_str()).get_opt(name).await;
            let entries =
                |secret: Secret| secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect();
            ("Secret", found.map(|found| found.map(entries)))
        } else {
            let found = Api::<ConfigMap>::namespaced(self.client.clone(), namespace.as_str()).get_opt(name).await;
            let entries =
                |map: ConfigMap| map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes())).collect();
            ("ConfigMap", found.map(|found| found.map(entries)))
        };
        match found {
            Err(Error::Api(answer)) if answer.is_forbidden() => Ok(Some(Err(format!(
                "the gateways may not read {kind} {name}. Allow it: kubectl -n {namespace} create role isthmus-{name} --verb=get \
                 --resource={}s --resource-name={name} && kubectl -n {namespace} create rolebinding isthmus-{name} \
                 --role=isthmus-{name} --serviceaccount={NAMESPACE}:isthmus",
                kind.to_lowercase()
            )))),
            found => Ok(found?.map(Ok)),
        }
    }

    fn data_entry(&self, object: &CaBundleRef, names: [&str; 2]) -> Result<&[u8], String> {
        let entries = self.objects.get(object).ok_or_else(String::new)?.as_ref().map_err(Clone::clone)?;
        let entry = names.iter().find_map(|name| entries.get(*name));
        entry.map(Vec::as_slice).ok_or_else(|| format!("{} has no entry {}", object.name(), names[0]))
    }

    /// Notes the usable certificates, and returns the problems. A Secret that is spoiled keeps its last certificate,
    /// but one that is gone does not.
    fn validate_secrets(&mut self, wanted: &TlsChains) -> UnusableSecrets {
        let mut unusable = UnusableSecrets::default();
        let mut usable = BTreeMap::new();
        for name in wanted.values().flat_map(|tls| &tls.secrets).collect::<BTreeSet<_>>() {
            let object = CaBundleRef::Secret(name.clone());
            let known = self.usable.remove(name);
            let read = self
                .data_entry(&object, CHAIN)
                .and_then(|chain| Ok([chain.to_vec(), self.data_entry(&object, KEY)?.to_vec()]));
            let failure = match &read {
                Ok(pair) if known.as_ref() == Some(pair) => None,
                Ok(pair) => PublicCertificates::default()
                    .set_certificates([inline_certificate(name, pair)])
                    .failed
                    .first()
                    .map(ToString::to_string),
                Err(reason) => Some(reason.clone()),
            };
            usable.extend(
                read.ok()
                    .and_then(|pair| if failure.is_none() { Some(pair) } else { known })
                    .map(|pair| (name.clone(), pair)),
            );
            unusable.secrets.extend(failure.map(|reason| (name.clone(), reason)));
        }
        self.usable = usable;
        for object in wanted.values().flat_map(|tls| client_ca_refs(tls)).collect::<BTreeSet<_>>() {
            let invalid = || format!("{} has no certificate of an authority", object.name());
            let read = self
                .data_entry(object, AUTHORITIES)
                .and_then(|pem| ClientAuthorities::new(pem, ClientMode::Valid).ok_or_else(invalid));
            unusable.authorities.extend(read.err().map(|reason| (object.clone(), reason)));
        }
        unusable
    }

    /// Returns the TLS of each chain. One whose clients cannot be checked has none.
    fn build_tls_configs(&mut self, wanted: &TlsChains) -> ChainCertificates {
        let mut before = std::mem::take(&mut self.made);
        let mut all = ChainCertificates::new();
        for (name, settings) in wanted {
            let pem = client_ca_refs(settings)
                .filter_map(|object| self.data_entry(object, AUTHORITIES).ok())
                .collect::<Vec<_>>()
                .join(&b'\n');
            let pairs = || settings.secrets.iter().filter_map(|secret| self.usable.get_key_value(secret));
            let digest = isthmus_identity::sha256(
                &pairs().flat_map(|(_, pair)| pair.concat()).chain(pem.clone()).collect::<Vec<_>>(),
            );
            let known = before.remove(name).filter(|(made_from, bytes, _)| made_from == settings && *bytes == digest);
            let tls = known.map(|(.., tls)| tls).or_else(|| {
                let clients =
                    settings.clients.as_ref().map(|clients| ClientAuthorities::new(&pem, clients.mode).ok_or(()));
                let certificates = PublicCertificates::default();
                certificates.set_certificates(pairs().map(|(secret, pair)| inline_certificate(secret, pair)));
                let options = IngressTlsOptions {
                    is_tls13_only: settings.is_tls13_only,
                    is_http: settings.is_http,
                    has_default: true,
                };
                Some(IngressTls::new(certificates, options, clients.transpose().ok()?))
            });
            let Some(tls) = tls else { continue };
            all.entry(name.0.clone()).or_default().insert(name.1.clone(), (settings.clone(), tls.clone()));
            self.made.insert(name.clone(), (settings.clone(), digest, tls));
        }
        all
    }
}

fn inline_certificate<'a>(secret: &NamespacedName, [chain, key]: &'a [Vec<u8>; 2]) -> InlineCertificate<'a> {
    InlineCertificate { name: secret.to_string().into(), chain, key }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_secret_is_reported_until_every_gateway_has_polled_again() {
        let mut recent = Recent(BTreeMap::new());
        let seen = Instant::now();
        let missing = BTreeMap::from([("wildcard", "there is no Secret".to_owned())]);
        assert_eq!(recent.report(missing.clone(), seen), missing);
        // The Secret may have appeared just before this gateway's next look, and just after that of another one.
        assert_eq!(recent.report(BTreeMap::new(), seen + 2 * MISSING_INTERVAL), missing);
        assert!(recent.report(BTreeMap::new(), seen + 3 * MISSING_INTERVAL).is_empty());
    }
}
