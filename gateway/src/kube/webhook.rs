//! The server of the admission webhooks, its certificate, and the webhook that injects sidecars.
//!
//! Every gateway serves the webhook, with the certificate in a Secret. The leading gateway creates the certificate and
//! puts it in the webhook's `caBundle`. Before a new certificate is used, the bundle has both the old and the new one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use isthmus_api::WithSidecar;
use isthmus_config::kube::{NAMESPACE, WEBHOOK, cause};
use isthmus_federation::RegistryStatus;
use isthmus_identity::{CLOCK_SKEW, CertificateTerm, SelfSigned, certificate_pem, certificate_summary, clock};
use isthmus_model::name::{Label, TrustDomain};
use isthmus_model::registry::Registry;
use isthmus_proxy::net::accept::accept_each;
use isthmus_proxy::net::limits::{ConnectionLimit, ListenerLimits};
use isthmus_settings::istio::IstioConfig;
use json_patch::Patch;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::{LimitRange, Namespace, ResourceQuota, Secret};
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, Client};
use prometheus_client::metrics::gauge::Gauge;
use serde_json::{Map, Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::admission::{AdmissionRequest, AdmissionResponse};
use super::inject::resources::Constraints;
use super::inject::user::UID_RANGE_ANNOTATION;
use super::inject::{Injection, InjectionSettings};
use super::{InPod, queries};
use crate::io::http_server::serve_connection;
use crate::listeners::expiry::{CertificateKind, HeldCertificates};

const HOST: &str = "isthmus-webhook.isthmus-system.svc";
/// The Secret with its certificate.
const SECRET: &str = "isthmus-webhook";
/// The Secret's keys. The former certificate stays trusted, because a gateway may still present it.
const CERTIFICATE: &str = "certificate";
const FORMER: &str = "former-certificate";
const KEY: &str = "key";

const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);
/// The age at which the certificate is renewed.
const RENEW_AFTER: Duration = Duration::from_secs(60 * 24 * 3600);
/// The polling intervals: while a certificate is missing or due, and otherwise.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const NEXT_INTERVAL: Duration = Duration::from_secs(60);
/// The most concurrent connections. Above that, the client with the most loses one: only the API server should connect.
const CONNECTIONS_MAX: usize = 64;
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);
/// Why a gateway adds no sidecars yet.
pub(crate) const NOT_JOINED: &str = "this gateway has not joined its federation yet";
/// How long a new pod waits for the quotas of its namespace.
const CONSTRAINTS_WITHIN: Duration = Duration::from_secs(2);

/// Adds sidecars to pods, as the webhook and for `isthmus inject`.
#[derive(Clone)]
pub struct Injector {
    /// The gateway's own pod.
    pub pod: InPod,
    /// The cluster's trust domain.
    pub domain: TrustDomain,
    /// The way to istiod, if the cluster also runs Istio.
    pub istio: Option<IstioConfig>,
    /// The record of the webhook's certificate, among others.
    pub certificates: HeldCertificates,
    /// The registry, which has the root of this gateway's certificate.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The status of this gateway's replica.
    pub status: watch::Receiver<RegistryStatus>,
}

impl Injector {
    /// Serves until `shutdown`, if there is an image for sidecars. `reader_api` answers the queries of readers.
    ///
    /// # Errors
    /// When the port is taken.
    pub async fn serve(self, reader_api: Router, shutdown: CancellationToken) -> anyhow::Result<()> {
        if self.pod.pod.sidecar_image.is_none() {
            return Ok(());
        }
        let address = SocketAddr::new(self.pod.pod.ip, self.pod.pod.webhook_port);
        let mut listener =
            TcpListener::bind(address).await.with_context(|| format!("webhook: cannot listen on {address}"))?;
        let routes = Router::new().route("/inject", post(inject));
        let routes = routes.with_state(self.clone()).merge(queries::routes(self.pod.client.clone(), reader_api));
        let gate = ConnectionLimit::new(ListenerLimits::evicting_oldest(CONNECTIONS_MAX), Gauge::default());
        let (publish, shown) = watch::channel(None);
        let following = follow_certificate(self.pod.client, self.certificates, publish);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(following));
        tokio::spawn(async move {
            accept_each(&mut listener, &shutdown, async |stream, peer: SocketAddr| {
                let entry = gate.wait_for_permit(peer.ip()).await;
                let Some(tls) = shown.borrow().clone() else { return };
                let routes = routes.clone();
                let shutdown = shutdown.clone();
                tokio::spawn(async move {
                    let pending = entry.mark_pending();
                    let serving = async {
                        if let Ok(Ok(stream)) = timeout(HANDSHAKE_WITHIN, TlsAcceptor::accept(&tls, stream)).await {
                            let _ = serve_connection(stream, routes, shutdown).await;
                        }
                    };
                    tokio::select! {
                        () = serving => {}
                        () = pending.evicted() => {}
                    }
                    drop(entry);
                });
            })
            .await;
        });
        Ok(())
    }

    /// Adds a sidecar to a pod, or to a workload's pod template, unless it cannot have one.
    ///
    /// # Errors
    /// When the gateway is not ready to inject, or the pod is invalid.
    pub fn add_sidecar(&self, mut pod: Map<String, Value>) -> Result<WithSidecar, String> {
        pod.entry("metadata").or_insert_with(|| json!({}));
        let mut pod = Value::Object(pod);
        let mut warning = None;
        // Add no pull secrets: a pod with its own does not inherit those of its service account.
        let sidecars = InjectionSettings { pull_secrets: Value::Null, ..self.injection_settings().ok_or(NOT_JOINED)? };
        match sidecars.inject(&pod, &Constraints::default()) {
            Injection::Done => {}
            Injection::Left(reason) => warning = Some(reason),
            Injection::Refused(reason) => return Err(reason),
            Injection::Patch(patch) => {
                let patch: Patch = serde_json::from_value(patch).map_err(|error| error.to_string())?;
                json_patch::patch(&mut pod, &patch).map_err(|error| error.to_string())?;
            }
        }
        Ok(WithSidecar { pod, warning })
    }

    /// Returns the settings for the sidecars of new pods. `None` before the gateway has joined its federation.
    fn injection_settings(&self) -> Option<InjectionSettings> {
        let InPod { pod, networks, .. } = &self.pod;
        let node = self.registry.borrow().nodes().get(&self.status.borrow().node).cloned()?;
        Some(InjectionSettings {
            image: pod.sidecar_image.clone()?,
            pull_secrets: pod.sidecar_pull_secrets.clone(),
            outbound_policy: pod.sidecar_outbound_policy,
            domain: self.domain.clone(),
            root: node.latest()?.certificates.root,
            ipv6: pod.ip.is_ipv6(),
            networks: networks.borrow().clone(),
            kiali_mark: pod.sidecar_kiali_mark,
            redirect_by: pod.sidecar_redirect_by,
            merges_metrics: pod.sidecar_merges_metrics,
            istio: self.istio.clone(),
        })
    }
}

impl InPod {
    /// Keeps a valid certificate, and the API server's trust in it, for as long as this gateway leads.
    pub(super) async fn keep_certificate(&self) {
        loop {
            if let Err(reason) = self.renew_certificate().await {
                tracing::warn!(reason, "new pods may get no sidecar: cannot prepare the webhook's certificate");
                sleep(FIRST_INTERVAL).await;
                continue;
            }
            clock::pause(NEXT_INTERVAL).await;
        }
    }

    async fn renew_certificate(&self) -> Result<(), String> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), NAMESPACE);
        let secret = secrets.get_opt(SECRET).await.map_err(cause)?;
        let entry = |name: &str| secret.as_ref().and_then(|secret| Some(secret.data.as_ref()?.get(name)?.0.clone()));
        let current = entry(CERTIFICATE);
        let former = entry(FORMER);
        let metadata = ObjectMeta { name: Some(SECRET.to_owned()), ..ObjectMeta::default() };
        let mut next = secret.clone().unwrap_or(Secret { metadata, ..Secret::default() });
        if current.as_deref().is_none_or(|current| is_due(current, SystemTime::now())) {
            let made = SelfSigned::create(HOST, LIFETIME, SystemTime::now()).map_err(|error| error.to_string())?;
            self.trust([Some(made.certificate.clone()), current.clone()]).await?;
            let entries = [(CERTIFICATE, Some(made.certificate)), (KEY, Some(made.key)), (FORMER, current)];
            let entries = entries.into_iter().filter_map(|(name, value)| Some((name.to_owned(), ByteString(value?))));
            next.data = Some(entries.collect());
        } else {
            self.trust([current, former]).await?;
        }
        if next.metadata.owner_references.is_none() {
            next.metadata.owner_references = Some(self.owners().await.map_err(cause)?);
        }
        let written = match secret {
            Some(secret) if secret == next => return Ok(()),
            Some(_) => secrets.replace(SECRET, &PostParams::default(), &next).await,
            None => secrets.create(&PostParams::default(), &next).await,
        };
        written.map(drop).map_err(cause)
    }

    /// Sets the webhook's `caBundle` to these certificates.
    async fn trust(&self, certificates: [Option<Vec<u8>>; 2]) -> Result<(), String> {
        let bundle: String = certificates.iter().flatten().map(|certificate| certificate_pem(certificate)).collect();
        let bundle = Some(ByteString(bundle.into_bytes()));
        let configurations: Api<MutatingWebhookConfiguration> = Api::all(self.client.clone());
        let Some(mut configuration) = configurations.get_opt(WEBHOOK).await.map_err(cause)? else {
            return Ok(());
        };
        let webhooks = configuration.webhooks.get_or_insert_default();
        if webhooks.iter().all(|webhook| webhook.client_config.ca_bundle == bundle) {
            return Ok(());
        }
        webhooks.iter_mut().for_each(|webhook| webhook.client_config.ca_bundle.clone_from(&bundle));
        configurations.replace(WEBHOOK, &PostParams::default(), &configuration).await.map(drop).map_err(cause)
    }
}

/// Whether a certificate has to be replaced: it is old or unreadable, or the clock was set back to before its
/// beginning.
fn is_due(certificate: &[u8], now: SystemTime) -> bool {
    let begins = certificate_summary(certificate).map(|(_, ends)| ends - LIFETIME);
    !begins.is_ok_and(|begins| (begins - CLOCK_SKEW..begins + RENEW_AFTER).contains(&now))
}

/// Publishes a TLS acceptor with the certificate in the Secret.
async fn follow_certificate(client: Client, held: HeldCertificates, publish: watch::Sender<Option<TlsAcceptor>>) {
    let secrets: Api<Secret> = Api::namespaced(client, NAMESPACE);
    let mut known = Vec::new();
    loop {
        let data = secrets.get_opt(SECRET).await.ok().flatten().and_then(|secret| secret.data).unwrap_or_default();
        if let (Some(certificate), Some(key)) = (data.get(CERTIFICATE), data.get(KEY))
            && certificate.0 != known
        {
            let shown = SelfSigned { certificate: certificate.0.clone(), key: key.0.clone() };
            match shown.server_config() {
                Ok(config) => drop(publish.send_replace(Some(TlsAcceptor::from(config)))),
                Err(error) => tracing::warn!(%error, "Secret {SECRET} has no usable certificate"),
            }
            known = shown.certificate;
            let term = CertificateTerm::read(&known);
            held.replace(CertificateKind::Webhook, term.map(|term| ("of the webhook".to_owned(), term)));
        }
        clock::pause(if is_due(&known, SystemTime::now()) { FIRST_INTERVAL } else { NEXT_INTERVAL }).await;
    }
}

async fn inject(State(injector): State<Injector>, AdmissionRequest(request): AdmissionRequest) -> Json<Value> {
    let reading = constraints(&injector.pod.client, request["namespace"].as_str().unwrap_or_default());
    let constraints = timeout(CONSTRAINTS_WITHIN, reading).await.ok().flatten().unwrap_or_default();
    let admission =
        match injector.injection_settings().map(|sidecars| sidecars.inject(&request["object"], &constraints)) {
            Some(Injection::Patch(patch)) => AdmissionResponse::Patch(patch),
            Some(Injection::Done) => AdmissionResponse::Allow,
            Some(Injection::Left(reason)) => AdmissionResponse::Warn(reason),
            // A warning would not do: the events of a ReplicaSet show only why a pod was refused.
            Some(Injection::Refused(reason)) => AdmissionResponse::Refuse(StatusCode::FORBIDDEN, reason),
            None => AdmissionResponse::Refuse(StatusCode::SERVICE_UNAVAILABLE, NOT_JOINED.to_owned()),
        };
    admission.answer(&request)
}

/// Reads a namespace's ResourceQuotas, LimitRanges and UID range from the API server's cache.
async fn constraints(client: &Client, namespace: &str) -> Option<Constraints> {
    let namespace = namespace.parse::<Label>().ok()?;
    let cached = ListParams::default().match_any();
    let quotas: Api<ResourceQuota> = Api::namespaced(client.clone(), namespace.as_str());
    let ranges: Api<LimitRange> = Api::namespaced(client.clone(), namespace.as_str());
    let namespaces = Api::<Namespace>::all(client.clone());
    let own = cached.clone().fields(&format!("metadata.name={namespace}"));
    let (quotas, ranges, own) =
        tokio::try_join!(quotas.list(&cached), ranges.list(&cached), namespaces.list(&own)).ok()?;
    let mut quotas = quotas.into_iter().filter_map(|quota| quota.spec?.hard);
    let ranges = ranges.into_iter().filter_map(|range| range.spec).flat_map(|spec| spec.limits);
    Some(Constraints {
        is_cpu_unlimited: !quotas.any(|hard| hard.contains_key("limits.cpu")),
        ranges: ranges.collect(),
        uid_range: own.into_iter().find_map(|own| own.metadata.annotations?.remove(UID_RANGE_ANNOTATION)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_renewal_is_due_based_on_its_validity_period() {
        let now = SystemTime::now();
        let day = Duration::from_secs(24 * 3600);
        let certificate = SelfSigned::create(HOST, LIFETIME, now).expect("made").certificate;
        let due = [now - day, now, now + RENEW_AFTER - day, now + RENEW_AFTER + day].map(|at| is_due(&certificate, at));
        assert_eq!(due, [true, false, false, true]);
        assert!(is_due(b"", now));
    }
}
