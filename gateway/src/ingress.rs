//! The ingress: its listeners, and the reloading of their certificates.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use ipnet::IpNet;
use isthmus_config::{GatewayConfig, Ingress};
use isthmus_identity::{PublicCertificates, Reading};
use isthmus_model::rules::http::Scheme;
use isthmus_proxy::DataPlane;
use isthmus_proxy::listeners::{BoundListener, Role, Security};
use isthmus_proxy::net::accept::retry_while_in_use;
use isthmus_proxy::net::preface::LoadBalancers;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The networks of the proxies in front of the ingress.
#[derive(Clone, Copy)]
pub struct Proxies<'a> {
    /// Load balancers that send a PROXY header.
    pub load_balancers: &'a [IpNet],
    /// Proxies whose `X-Forwarded-*` fields are kept.
    pub trusted: &'a [IpNet],
}

impl<'a> Proxies<'a> {
    pub(crate) fn of(config: &'a GatewayConfig) -> Self {
        Self { load_balancers: &config.proxy_protocol.ingress, trusted: &config.trusted_proxies }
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
    proxies: Proxies<'_>,
    plane: &DataPlane,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> anyhow::Result<()> {
    let certificates = PublicCertificates::default();
    let stamps = stamps(&config.certificates);
    let reading = certificates.read(&config.certificates).context("ingress.certificates")?;
    if let Some(error) = reading.failed.into_iter().next() {
        // At startup there is no earlier certificate to keep, and the operator sees the error.
        return Err(error).context("ingress.certificates");
    }
    let addresses = Addresses {
        https: config.https,
        http: config.http,
        has_usual_ports: false,
        idle_timeout: config.stream_idle_timeout,
    };
    listen(addresses, &certificates, proxies, plane, tasks, shutdown).await?;
    let (directory, shutdown) = (config.certificates.clone(), shutdown.clone());
    tasks.spawn(async move { shutdown.run_until_cancelled(follow(directory, certificates, stamps)).await });
    Ok(())
}

/// The addresses that the ingress listens on.
pub(crate) struct Addresses {
    pub(crate) https: SocketAddr,
    pub(crate) http: Option<SocketAddr>,
    /// Whether clients connect to ports 443 and 80, which are forwarded to these addresses.
    pub(crate) has_usual_ports: bool,
    pub(crate) idle_timeout: Duration,
}

/// Binds and serves the listeners.
pub(crate) async fn listen(
    Addresses { https, http, has_usual_ports, idle_timeout }: Addresses,
    certificates: &PublicCertificates,
    proxies: Proxies<'_>,
    plane: &DataPlane,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> anyhow::Result<()> {
    let secure = (https, Scheme::Https, Security::Tls(certificates.clone()));
    let clear = http.map(|address| (address, Scheme::Http, Security::None));
    for (address, scheme, security) in [secure].into_iter().chain(clear) {
        let bind = async || {
            let load_balancers = Arc::new(LoadBalancers::new(proxies.load_balancers, "proxy_protocol.ingress"));
            BoundListener::bind(
                address,
                plane.clone(),
                Role::Ingress { security: security.clone(), load_balancers, idle_timeout },
            )
        };
        let mut listener = retry_while_in_use(bind).await.context("ingress")?.trusting(proxies.trusted.to_vec());
        if has_usual_ports {
            listener = listener.called_at(scheme.default_port());
        }
        tasks.spawn(listener.serve(shutdown.clone()));
    }
    Ok(())
}

/// Reloads the certificates when their files change. An unusable one is logged once, and its predecessor stays in use.
async fn follow(directory: PathBuf, certificates: PublicCertificates, mut known: Stamps) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let now = stamps(&directory);
        if now == known {
            continue;
        }
        known = now;
        match certificates.read(&directory) {
            Ok(Reading { shown, failed }) => {
                tracing::info!(shown, "the certificates for requests from outside were read again");
                for error in failed {
                    tracing::warn!(%error, "a certificate for requests from outside stays as it was");
                }
            }
            Err(error) => tracing::warn!(%error, "the certificates for requests from outside stay as they were"),
        }
    }
}

/// Returns the stamps of a directory's readable files. Follows symlinks, because mounted Secrets consist of them.
fn stamps(directory: &Path) -> Stamps {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let stamp = |path: PathBuf| {
        let metadata = std::fs::metadata(&path).ok()?;
        Some((path, (metadata.modified().ok(), metadata.len())))
    };
    entries.filter_map(|entry| stamp(entry.path())).collect()
}
