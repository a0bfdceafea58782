//! Connects to a Kubernetes API as kubectl does.
//!
//! The `kube` crate provides the kubeconfig types and the API client. Its connection setup differs from kubectl's in
//! ways that matter in corporate environments, so these modules replace that part:
//!
//! | module | difference of `kube` 5.3 |
//! | --- | --- |
//! | `files` | It fails if a file of `KUBECONFIG` is missing. |
//! | `parse` | It refuses duplicate keys and empty fields, and its errors quote secrets. |
//! | `transport` | It refuses client certificates of X.509 version 1. |
//! | `proxy` | It sends loopback through the proxy, reads `NO_PROXY` by other rules, and sends no password to SOCKS5. |
//! | `login` | It runs a plug-in three times for each client, and never renews a certificate. |
//! | `oidc` | It ignores the proxy and the provider's CA, and does not save a rotated refresh token. |

mod files;
mod login;
mod oidc;
mod parse;
mod proxy;
mod transport;

use std::sync::Arc;
use std::time::Duration;

pub use files::{contexts, current_context, is_configured};
use http::{Request, Response, StatusCode, Uri};
use k8s_openapi::jiff::Timestamp;
use kube::client::Body;
use kube::{Client, Config};
use tokio::sync::Mutex;
use tower::{BoxError, service_fn};

/// A cluster's API server, and the user's login there.
pub struct KubeCluster {
    config: Config,
    /// The user's name in the kubeconfig.
    user: String,
    /// The lock is held during a login, so that concurrent requests share it.
    session: Mutex<Option<Arc<KubeSession>>>,
}

/// The connections that use one credential.
struct KubeSession {
    client: Client,
    expires_at: Option<Timestamp>,
}

impl KubeCluster {
    /// Finds the cluster of `context`. The default is the kubeconfig's current context, and then the cluster of this
    /// pod.
    ///
    /// # Errors
    /// When the kubeconfig is invalid, or has no such context.
    pub fn for_context(context: Option<&str>) -> anyhow::Result<Arc<Self>> {
        files::load_config(context).map(Self::new)
    }

    /// Finds the default cluster, for a controller. Disables the retries of `kube`, which would hide refused requests
    /// for minutes. A controller retries by itself and reports its failures.
    ///
    /// # Errors
    /// As for [`for_context`](Self::for_context).
    pub fn for_controller(read_timeout: Duration) -> anyhow::Result<Arc<Self>> {
        let (mut config, user) = files::load_config(None)?;
        config.read_timeout = Some(read_timeout);
        config.default_retry = false;
        Ok(Self::new((config, user)))
    }

    fn new((config, user): (Config, String)) -> Arc<Self> {
        Arc::new(Self { config, user, session: Mutex::default() })
    }

    /// The API server's URL.
    #[must_use]
    pub fn url(&self) -> &Uri {
        &self.config.cluster_url
    }

    /// The user's client certificate in PEM, if the kubeconfig has one that no plug-in renews.
    #[must_use]
    pub fn client_certificate(&self) -> Option<Vec<u8>> {
        transport::client_chain(&self.config.auth_info).ok()?
    }

    /// Logs in, unless the last credential is still valid, and returns a client that renews it. There is no timeout,
    /// because a person may have to use a browser.
    ///
    /// # Errors
    /// When the login fails.
    pub async fn client(self: Arc<Self>) -> anyhow::Result<Client> {
        self.session().await?;
        let namespace = self.config.default_namespace.clone();
        Ok(Client::new(service_fn(move |request| self.clone().send(request)), namespace))
    }

    async fn session(&self) -> anyhow::Result<Arc<KubeSession>> {
        let mut session = self.session.lock().await;
        if let Some(valid) = session.as_ref().filter(|last| last.expires_at.is_none_or(|end| Timestamp::now() < end)) {
            return Ok(valid.clone());
        }
        let mut config = self.config.clone();
        let expires_at = Box::pin(login::resolve(&self.user, &mut config.auth_info)).await?;
        Ok(session.insert(Arc::new(KubeSession { client: transport::build_client(&config)?, expires_at })).clone())
    }

    /// Sends a request. After a 401, logs in again and retries once, because the credential may have been revoked or
    /// have expired in flight.
    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let (head, body) = request.into_parts();
        let body = body.collect_bytes().await?;
        let used = self.session().await?;
        let request = || Request::from_parts(head.clone(), Body::from(body.clone()));
        let response = used.client.send(request()).await?;
        if response.status() != StatusCode::UNAUTHORIZED || !login::is_renewable(&self.config.auth_info) {
            return Ok(response);
        }
        self.session.lock().await.take_if(|session| Arc::ptr_eq(session, &used));
        Ok(self.session().await?.client.send(request()).await?)
    }
}
