//! Keeps a certificate from istiod, with which a data plane takes part in the Istio mesh of its cluster.
//!
//! It is requested as Istio's agent does, with the pod's token for the audience `istio-ca`
//! (`security/pkg/server/ca/server.go`), and stays in memory.
//!
//! With it, the data plane accepts Istio's clients at the application's port, and calls instances that have Istio's
//! sidecar.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use isthmus_identity::tls::{IstioCredentials, istio_csr, server_name, server_tls_config};
use isthmus_identity::{CertificateTerm, PrivateKey, clock};
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::value::backoff::Backoff;
use isthmus_settings::istio::{IstioConfig, ROOTS_FILE, TOKEN_FILE, TRUST_DOMAIN};
use isthmus_wire::istio_ca::IstioCertificateRequest;
use isthmus_wire::istio_ca::istio_certificate_service_client::IstioCertificateServiceClient;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::Deserialize;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

use crate::net::grpc;
use crate::net::tcp::TcpStream;

/// The timeout of a request, with its connection.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The backoff after a failed request.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(500), LOOK_EVERY);
/// The interval at which [`ROOTS_FILE`] is read. When it changes, Istio rotates its root, and the certificate is
/// renewed.
const LOOK_EVERY: Duration = Duration::from_secs(15);

/// How long istiod must seem absent before a sidecar does without it. DNS fails now and then, and a new namespace gets
/// its ConfigMap a moment late.
const ABSENT_FOR: Duration = Duration::from_secs(10);

/// The certificate from istiod, which a task renews. Clones share it.
#[derive(Clone)]
pub struct Istiod(watch::Receiver<IstiodState>);

#[derive(Default)]
struct IstiodState {
    credentials: Option<Arc<IstioCredentials>>,
    /// The failure of the last request, and when it first occurred.
    failure: Option<(IstiodError, Instant)>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum IstiodError {
    /// Istio was removed, or does not serve this namespace.
    #[error("{0}; if Istio is gone, remove `istio` from the configuration")]
    Absent(String),
    #[error("{0}")]
    Failed(String),
}

impl Istiod {
    /// Requests and renews the certificate until `shutdown`.
    #[must_use]
    pub fn start(config: IstioConfig, registry: &mut Registry, shutdown: &CancellationToken) -> Self {
        let (publish, state) = watch::channel(IstiodState::default());
        let until = Gauge::default();
        let help = "When the certificate from istiod ends; 0 without one";
        registry.register("isthmus_istio_certified_until_timestamp_seconds", help, until.clone());
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(keep_certificate_renewed(config, publish, until)));
        Self(state)
    }

    /// Returns the credentials, or why there are no valid ones.
    pub(crate) fn credentials(&self) -> io::Result<Arc<IstioCredentials>> {
        let credentials = self.0.borrow().credentials.clone();
        credentials.filter(|credentials| SystemTime::now() < credentials.not_after()).ok_or_else(|| {
            let failure = self.failure();
            io::Error::other(format!("no certificate from istiod: {}", failure.as_deref().unwrap_or("waiting for it")))
        })
    }

    /// Returns the term of Istio's authority that ends first, as of the last certificate.
    #[must_use]
    pub fn authority(&self) -> Option<CertificateTerm> {
        self.0.borrow().credentials.as_ref()?.authority().cloned()
    }

    /// Returns why the last request for the certificate failed, if it did.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.0.borrow().failure.as_ref().map(|(failure, _)| failure.to_string())
    }

    /// Why a sidecar is not ready. Without the certificate its pod would fail calls, so a rollout stops as it does in
    /// Istio. Pods must still start after Istio is removed.
    pub(crate) fn lacking(&self) -> Option<String> {
        let is_absent =
            matches!(self.0.borrow().failure, Some((IstiodError::Absent(_), since)) if since.elapsed() >= ABSENT_FOR);
        self.credentials().err().filter(|_| !is_absent).map(|error| error.to_string())
    }
}

async fn keep_certificate_renewed(config: IstioConfig, state: watch::Sender<IstiodState>, expiry_gauge: Gauge) {
    let read_roots = || std::fs::read_to_string(config.directory.join(ROOTS_FILE));
    let mut pause = RETRY_BACKOFF.min;
    loop {
        let roots = read_roots();
        let credentials = match request_certificate(&config, &roots).await {
            Ok(credentials) => Arc::new(credentials),
            Err(failure) => {
                let is_new = state.borrow().failure.as_ref().is_none_or(|(known, _)| *known != failure);
                if is_new {
                    tracing::warn!(%failure, "no certificate from istiod");
                    state.send_modify(|state| state.failure = Some((failure, Instant::now())));
                }
                clock::pause(pause).await;
                pause = RETRY_BACKOFF.delay_after(pause);
                continue;
            }
        };
        let now = SystemTime::now();
        let end = credentials.not_after();
        let left = end.duration_since(now).unwrap_or_default();
        expiry_gauge.set(end.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs().cast_signed()));
        tracing::info!(valid_secs = left.as_secs(), "got a certificate from istiod");
        state.send_replace(IstiodState { credentials: Some(credentials), failure: None });
        pause = RETRY_BACKOFF.min;
        let due = now + RETRY_BACKOFF.min.max(left / 2);
        while let Ok(wait) = due.duration_since(SystemTime::now())
            && read_roots().ok().as_ref() == roots.as_ref().ok()
        {
            clock::pause(wait.min(LOOK_EVERY)).await;
        }
    }
}

async fn request_certificate(
    config: &IstioConfig,
    roots: &io::Result<String>,
) -> Result<IstioCredentials, IstiodError> {
    let file = config.directory.join(ROOTS_FILE);
    let roots =
        roots.as_ref().map_err(|error| IstiodError::Absent(format!("cannot read {}: {error}", file.display())))?;
    let found = lookup_host(&config.address).await;
    let found: Vec<_> = found.map_err(|error| IstiodError::Absent(format!("{}: {error}", config.address)))?.collect();
    let asking = async {
        ask(config, roots, tokio::net::TcpStream::connect(&found[..]).await.context("cannot connect")?.into()).await
    };
    let answered = timeout(ANSWER_WITHIN, Box::pin(asking)).await.context("no answer in time").flatten();
    answered.map_err(|error| IstiodError::Failed(format!("{}: {error:#}", config.address)))
}

async fn ask(config: &IstioConfig, roots: &str, stream: TcpStream) -> anyhow::Result<IstioCredentials> {
    let IstioConfig { address, cluster_id, trust_domain, directory } = config;
    let tls = ServerTls { roots: Some(roots.to_owned()), ..ServerTls::default() };
    let tls =
        server_tls_config(&tls, &[], &[b"h2"]).ok().with_context(|| format!("{ROOTS_FILE} has no certificate"))?;
    let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host.trim_matches(['[', ']']));
    let stream = TlsConnector::from(Arc::new(tls)).connect(server_name(host)?, stream).await;
    let stream = Box::new(stream.context("the TLS handshake failed")?);
    let channel = grpc::channel(Endpoint::from_shared(format!("http://{address}"))?, stream).await?;
    let key = PrivateKey::generate()?;
    let file = directory.join(TOKEN_FILE);
    let token = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let name = spiffe_id(token.trim(), trust_domain.as_deref().unwrap_or(TRUST_DOMAIN));
    let mut request = tonic::Request::new(IstioCertificateRequest { csr: istio_csr(&key, name)? });
    request.metadata_mut().insert("authorization", format!("Bearer {}", token.trim()).parse()?);
    if let Some(cluster_id) = cluster_id {
        request.metadata_mut().insert("clusterid", cluster_id.parse()?);
    }
    let answer = IstioCertificateServiceClient::new(channel).create_certificate(request).await;
    let answer = answer.map_err(|status| anyhow::anyhow!("it answers {:?}; see its log", status.message()))?;
    Ok(IstioCredentials::read(&answer.get_ref().cert_chain, &key)?)
}

/// The name that Istio gives the service account of `token`. The token is only read here; the server verifies it.
fn spiffe_id(token: &str, trust_domain: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Claims {
        sub: String,
    }
    let Claims { sub } = jsonwebtoken::dangerous::insecure_decode_claims(token).ok()?;
    let (namespace, account) = sub.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    Some(format!("spiffe://{trust_domain}/ns/{namespace}/sa/{account}"))
}
