//! Ingress in Kubernetes: serves the listeners of all Gateways, with certificates from Secrets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_config::kube::{NAMESPACE, cause};
use isthmus_identity::{Certificate, IdentityError, PublicCertificates};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::http::HostPattern;
use isthmus_model::tenancy::SharedLimit;
use isthmus_proxy::DataPlane;
use isthmus_proxy::http::idle::IDLE_TIMEOUT_DEFAULT;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Error};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::InPod;
use crate::ingress::{Addresses, Proxies, listen};

/// The target ports of the ingress Service's ports 80 and 443.
pub(super) const HTTP: u16 = 8080;
pub(super) const HTTPS: u16 = 8443;
/// How often to look for renewed certificates.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);

const CERTIFICATES: SharedLimit = SharedLimit { limit: PublicCertificates::MAX, unit: "certificates" };

/// The reason each unusable Secret provides no certificate.
pub type UnusableSecrets = BTreeMap<NamespacedName, String>;

/// A chain of certificates and its key, PEM.
type Pair = (Vec<u8>, Vec<u8>);

/// The reason there is no certificate.
enum Lacking {
    /// The request to the API server failed, so the Secret may exist.
    Answer(String),
    Certificate(String),
}

impl InPod {
    /// Serves external requests until `shutdown`. Returns a watch of the problems with certificates.
    ///
    /// # Errors
    /// When a port is taken.
    pub async fn serve_ingress(
        &self,
        plane: &DataPlane,
        proxies: Proxies<'_>,
        catalog: watch::Receiver<Arc<LocalCatalog>>,
        tasks: &TaskTracker,
        shutdown: &CancellationToken,
    ) -> anyhow::Result<watch::Receiver<Arc<UnusableSecrets>>> {
        let certificates = PublicCertificates::default();
        let at = |port| SocketAddr::new(self.pod.ip, port);
        let addresses = Addresses {
            https: at(HTTPS),
            http: Some(at(HTTP)),
            has_usual_ports: true,
            idle_timeout: IDLE_TIMEOUT_DEFAULT,
        };
        listen(addresses, &certificates, proxies, plane, tasks, shutdown).await?;
        let (publish, unusable) = watch::channel(Arc::default());
        let following = self.clone().follow_certificates(certificates, catalog, publish);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(following));
        Ok(unusable)
    }

    async fn follow_certificates(
        self,
        certificates: PublicCertificates,
        mut catalog: watch::Receiver<Arc<LocalCatalog>>,
        publish: watch::Sender<Arc<UnusableSecrets>>,
    ) {
        // While the API server does not answer, the last known certificates are served.
        let mut known: BTreeMap<NamespacedName, Pair> = BTreeMap::new();
        loop {
            let current = catalog.borrow_and_update().clone();
            let wanted = secrets(&current);
            let admitted = CERTIFICATES.admit(wanted.keys().map(|secret| (&secret.namespace, secret, 1)));
            let left_out = wanted.keys().filter(|secret| !admitted.contains(secret));
            let mut unusable: UnusableSecrets =
                left_out.map(|secret| (secret.clone(), CERTIFICATES.left_out(&secret.namespace))).collect();
            known.retain(|secret, _| admitted.contains(secret));
            for secret in admitted {
                match self.certificate(secret).await {
                    Ok(pair) => drop(known.insert(secret.clone(), pair)),
                    Err(Lacking::Answer(_)) if known.contains_key(secret) => {}
                    Err(Lacking::Answer(reason) | Lacking::Certificate(reason)) => {
                        known.remove(secret);
                        unusable.insert(secret.clone(), reason);
                    }
                }
            }
            let shown = known.iter().map(|(secret, (chain, key))| Certificate {
                name: secret.to_string().into(),
                chain,
                key,
                hosts: wanted.get(secret).cloned().unwrap_or_default(),
            });
            for error in certificates.show(shown).failed {
                let IdentityError::FileContent { path, .. } = &error else { continue };
                let of = known.keys().find(|secret| path.to_str() == Some(&*secret.to_string()));
                unusable.extend(of.map(|secret| (secret.clone(), error.to_string())));
            }
            publish.send_if_modified(|known| {
                let is_new = **known != unusable;
                *known = Arc::new(unusable);
                is_new
            });
            tokio::select! {
                () = sleep(LOOK_INTERVAL) => {}
                // Most changes of the catalog concern endpoints, so wake only when the set of Secrets or their hosts
                // changes.
                changed = catalog.wait_for(|catalog| secrets(catalog) != wanted) => if changed.is_err() { return },
            }
        }
    }

    /// The certificates and the key in a Secret.
    async fn certificate(&self, secret: &NamespacedName) -> Result<Pair, Lacking> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), secret.namespace.as_str());
        let found = match secrets.get_opt(&secret.name).await {
            Err(Error::Api(answer)) if answer.is_forbidden() => {
                let namespace = &secret.namespace;
                return Err(Lacking::Certificate(format!(
                    "the gateways may not read Secret {}. Allow it: kubectl -n {namespace} create role isthmus-certificates --verb=get \
                     --resource=secrets --resource-name={} && kubectl -n {namespace} create rolebinding isthmus-certificates \
                     --role=isthmus-certificates --serviceaccount={NAMESPACE}:isthmus",
                    secret.name, secret.name
                )));
            }
            found => found.map_err(|error| Lacking::Answer(cause(error)))?,
        };
        let found = found.ok_or_else(|| Lacking::Certificate(format!("there is no Secret {}", secret.name)))?;
        let mut data = found.data.unwrap_or_default();
        let mut entry = |name: &str| {
            let missing = || Lacking::Certificate(format!("Secret {} has no entry {name}", secret.name));
            data.remove(name).map(|text| text.0).ok_or_else(missing)
        };
        Ok((entry("tls.crt")?, entry("tls.key")?))
    }
}

/// Returns the Secrets of all served listeners, each with its listeners' hosts. An empty list means any host.
fn secrets(catalog: &LocalCatalog) -> BTreeMap<NamespacedName, Vec<HostPattern>> {
    let mut secrets: BTreeMap<NamespacedName, Option<Vec<HostPattern>>> = BTreeMap::new();
    let listeners = catalog.gateways.values().flat_map(|gateway| &gateway.listeners);
    for listener in listeners.filter(|listener| listener.scheme.is_ok()) {
        for secret in &listener.secrets {
            let hosts = secrets.entry(secret.clone()).or_insert_with(|| Some(Vec::new()));
            *hosts = hosts.take().zip(listener.host.clone()).map(|(mut hosts, host)| {
                hosts.push(host);
                hosts
            });
        }
    }
    secrets.into_iter().map(|(secret, hosts)| (secret, hosts.unwrap_or_default())).collect()
}
