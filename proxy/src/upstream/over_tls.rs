//! Requests to applications that speak TLS themselves: instances without a sidecar, and hosts outside the federation.

use std::collections::HashMap;
use std::hash::Hash;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::tls::{ServerTlsError, server_name, server_tls_config, unverified_web_config};
use isthmus_model::rules::server_tls::ServerTls;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::application::{ApplicationPool, PoolTls};
use crate::idle_time::IdleTime;
use crate::net::socket::BoxedStream;
use crate::net::system_roots::{Roots, system_roots};
use crate::net::tcp::TcpStream;

/// The maximum number of TLS configurations whose connections are pooled.
const APPLICATIONS_MAX: usize = 1_024;
/// The maximum number of server names with a pool, per TLS configuration. A gateway's clients choose these names.
const NAMES_MAX: usize = 256;
/// How long an unused TLS configuration is kept: the longest idle timeout of a connection.
const UNUSED_TTL: Duration = Duration::from_secs(3600);
/// The TLS handshake timeout: Istio's `connectTimeout`.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);

/// One process's connection pools for applications that speak TLS, by TLS configuration.
#[derive(Default)]
pub(crate) struct TlsApplications {
    known: Mutex<HashMap<Arc<ServerTls>, Arc<Application>>>,
}

struct Application {
    /// The system's authorities that the connectors trust, unless the configuration has its own.
    system: Option<Roots>,
    connectors: Connectors,
    /// Connections, by the server name in the TLS handshake.
    pools: Mutex<HashMap<String, ApplicationPool>>,
    idle: IdleTime,
}

#[derive(Clone)]
struct Connectors {
    http1: TlsConnector,
    http2: TlsConnector,
}

impl TlsApplications {
    /// Returns the connection pool for requests to `host`.
    ///
    /// # Errors
    /// If there is no trusted CA, or the server name is neither a DNS name nor an IP address.
    pub(crate) fn pool_for_host(&self, tls: &Arc<ServerTls>, host: &str) -> Result<ApplicationPool, ServerTlsError> {
        let known = self.known.lock().get(tls).cloned();
        let system = tls.roots.is_none().then(system_roots);
        let address = |roots: &Option<Roots>| roots.as_deref().map(<[_]>::as_ptr);
        let application = match known.filter(|known| address(&known.system) == address(&system)) {
            Some(known) => known,
            None => {
                let new = Arc::new(Application::new(tls, system)?);
                let mut known = self.known.lock();
                let others = make_room(&mut known, APPLICATIONS_MAX);
                others.into_iter().chain(known.insert(tls.clone(), new.clone())).for_each(|other| other.close());
                new
            }
        };
        application.idle.mark_used();
        application.get_or_create(tls.server_name.as_deref().unwrap_or(host))
    }

    /// Closes the pools of the configurations that had no request for [`UNUSED_TTL`]. Their open requests finish.
    pub(crate) fn remove_unused(&self, now: Instant) {
        let mut known = self.known.lock();
        let unused = known.extract_if(|_, application| application.idle.measure(false, now) >= UNUSED_TTL);
        unused.for_each(|(_, application)| application.close());
    }
}

/// Returns a pool for one health check of `host`, which offers the protocols `alpn`. The certificate is verified only
/// with `policy`.
///
/// # Errors
/// As [`TlsApplications::pool_for_host`].
pub(crate) fn health_check_pool(
    host: &str,
    policy: Option<&ServerTls>,
    alpn: &[&[u8]],
) -> Result<ApplicationPool, ServerTlsError> {
    let config = match policy {
        Some(policy) => server_tls_config(policy, &system_roots(), alpn)?,
        None => unverified_web_config(alpn),
    };
    let connector = TlsConnector::from(Arc::new(config));
    let connectors = Connectors { http1: connector.clone(), http2: connector };
    let name = server_name(policy.and_then(|policy| policy.server_name.as_deref()).unwrap_or(host))?;
    Ok(ApplicationPool::with_security(PoolTls::Tls(TlsClient { connectors, name })))
}

/// Evicts an arbitrary entry if the map is full.
pub(super) fn make_room<K: Clone + Eq + Hash, V>(known: &mut HashMap<K, V>, max: usize) -> Option<V> {
    let one = known.keys().next().filter(|_| known.len() >= max).cloned();
    one.and_then(|one| known.remove(&one))
}

impl Application {
    fn new(tls: &Arc<ServerTls>, system: Option<Roots>) -> Result<Self, ServerTlsError> {
        let roots = system.as_deref().unwrap_or_default();
        let connector = |alpn: &[u8]| Ok(TlsConnector::from(Arc::new(server_tls_config(tls, roots, &[alpn])?)));
        let connectors = Connectors { http1: connector(b"http/1.1")?, http2: connector(b"h2")? };
        Ok(Self { system, connectors, pools: Mutex::default(), idle: IdleTime::default() })
    }

    fn get_or_create(&self, asked: &str) -> Result<ApplicationPool, ServerTlsError> {
        let mut pools = self.pools.lock();
        if let Some(pool) = pools.get(asked) {
            return Ok(pool.clone());
        }
        let client = TlsClient { connectors: self.connectors.clone(), name: server_name(asked)? };
        let pool = ApplicationPool::with_security(PoolTls::Tls(client));
        if let Some(other) = make_room(&mut pools, NAMES_MAX) {
            other.close();
        }
        pools.insert(asked.to_owned(), pool.clone());
        Ok(pool)
    }

    fn close(&self) {
        self.pools.lock().values().for_each(ApplicationPool::close);
    }
}

/// Opens TLS to one server.
pub(super) struct TlsClient {
    connectors: Connectors,
    name: ServerName<'static>,
}

impl TlsClient {
    pub(super) async fn start_tls(&self, stream: TcpStream, is_http2: bool) -> io::Result<BoxedStream> {
        let connector = if is_http2 { &self.connectors.http2 } else { &self.connectors.http1 };
        let stream = timeout(HANDSHAKE_WITHIN, connector.connect(self.name.clone(), stream)).await??;
        if is_http2 && stream.get_ref().1.alpn_protocol() != Some(b"h2") {
            return Err(io::Error::other("it does not speak HTTP/2 over TLS"));
        }
        Ok(Box::new(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_unused_configurations_are_removed() {
        let applications = TlsApplications::default();
        let [used, unused] = ["used.example", "unused.example"]
            .map(|name| Arc::new(ServerTls { server_name: Some(name.to_owned()), ..ServerTls::default() }));
        let start = Instant::now();
        for tls in [&used, &unused] {
            applications.pool_for_host(tls, "").expect("the system has roots");
        }
        applications.remove_unused(start);
        applications.pool_for_host(&used, "").expect("known");
        applications.remove_unused(start + UNUSED_TTL);
        assert_eq!(applications.known.lock().keys().collect::<Vec<_>>(), [&used]);
    }
}
