//! The ingress of `gateway.yaml`: its listeners, and the reloading of their certificates.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use ipnet::IpNet;
use isthmus_config::{GatewayConfig, Ingress};
use isthmus_identity::{IngressTls, IngressTlsOptions, LoadedCertificates, PublicCertificates};
use isthmus_proxy::DataPlane;
use isthmus_proxy::listeners::{BoundListener, IngressSecurity, ListenerRole};
use isthmus_proxy::net::accept::{BindError, retry_while_in_use};
use isthmus_proxy::net::preface::LoadBalancers;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::listeners::expiry::{CertificateKind, HeldCertificates};

/// The proxies in front of the ingress.
#[derive(Clone)]
pub struct FrontProxies {
    /// Load balancers that send a PROXY header.
    load_balancers: Arc<LoadBalancers>,
    /// Proxies whose `X-Forwarded-*` fields are kept.
    trusted: Vec<IpNet>,
}

impl FrontProxies {
    pub(crate) fn from_config(config: &GatewayConfig) -> Self {
        let load_balancers = Arc::new(LoadBalancers::new(&config.proxy_protocol.ingress, "proxy_protocol.ingress"));
        Self { load_balancers, trusted: config.trusted_proxies.clone() }
    }

    /// Binds a listener behind them.
    pub(crate) fn bind(
        &self,
        address: SocketAddr,
        plane: &DataPlane,
        security: IngressSecurity,
        idle_timeout: Duration,
    ) -> Result<BoundListener, BindError> {
        let role = ListenerRole::Ingress { security, load_balancers: self.load_balancers.clone(), idle_timeout };
        Ok(BoundListener::bind(address, plane.clone(), role)?.with_trusted_proxies(self.trusted.clone()))
    }
}

/// How often the certificate files are polled. A renewed certificate arrives weeks before the old one expires.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// The modification time and length of each file.
type Stamps = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;

/// Starts the ingress. When this returns, the listeners are bound and served.
///
/// # Errors
/// Certificates that cannot be used, or an address that cannot be listened on.
pub async fn start(
    config: &Ingress,
    proxies: FrontProxies,
    held: HeldCertificates,
    plane: &DataPlane,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> anyhow::Result<()> {
    let certificates = PublicCertificates::default();
    let stamps = file_stamps(&config.certificates);
    let reading = certificates.load_directory(&config.certificates).context("ingress.certificates")?;
    if let Some(error) = reading.failed.into_iter().next() {
        // At startup there is no earlier certificate to keep, and the operator sees the error.
        return Err(error).context("ingress.certificates");
    }
    record_terms(&certificates, &held);
    let tls = |has_default| {
        let options = IngressTlsOptions { is_tls13_only: config.tls13_only, is_http: true, has_default };
        IngressTls::new(certificates.clone(), options, None)
    };
    let secure = (config.https, IngressSecurity::Tls { tls: tls(false), for_proxies: tls(true) });
    for (address, security) in [secure].into_iter().chain(config.http.map(|address| (address, IngressSecurity::None))) {
        let bind = async || proxies.bind(address, plane, security.clone(), config.stream_idle_timeout);
        tasks.spawn(retry_while_in_use(bind).await.context("ingress")?.serve(shutdown.clone()));
    }
    let directory = config.certificates.clone();
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(reload_on_change(directory, certificates, held, stamps)));
    Ok(())
}

fn record_terms(certificates: &PublicCertificates, held: &HeldCertificates) {
    let terms = certificates.terms().into_iter().map(|(file, term)| (file.display().to_string(), term));
    held.replace(CertificateKind::Ingress, terms);
}

/// Reloads the certificates when their files change. An unusable one is logged once, and its predecessor stays in use.
async fn reload_on_change(
    directory: PathBuf,
    certificates: PublicCertificates,
    held: HeldCertificates,
    mut known: Stamps,
) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let now = file_stamps(&directory);
        if now == known {
            continue;
        }
        known = now;
        match certificates.load_directory(&directory) {
            Ok(LoadedCertificates { in_use: shown, failed }) => {
                tracing::info!(shown, "the certificates for requests from outside were read again");
                record_terms(&certificates, &held);
                for error in failed {
                    tracing::warn!(%error, "a certificate for requests from outside stays as it was");
                }
            }
            Err(error) => tracing::warn!(%error, "the certificates for requests from outside stay as they were"),
        }
    }
}

/// Returns the stamps of a directory's readable files. Follows symlinks, because mounted Secrets consist of them.
fn file_stamps(directory: &Path) -> Stamps {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let stamp = |path: PathBuf| {
        let metadata = std::fs::metadata(&path).ok()?;
        Some((path, (metadata.modified().ok(), metadata.len())))
    };
    entries.filter_map(|entry| stamp(entry.path())).collect()
}
