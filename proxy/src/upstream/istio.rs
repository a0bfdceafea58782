//! Connections to instances that have a sidecar of Istio: mutual TLS to the application's port, as Istio's clients open
//! it.

use std::collections::{BTreeSet, HashMap};
use std::io;

use isthmus_identity::VerifyError;
use isthmus_identity::tls::server_name;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::service::Endpoint;
use isthmus_model::view::Service;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::application::{ApplicationPool, CONNECT_WITHIN, PoolTls};
use super::over_tls::make_room;
use crate::http::server::DownstreamProtocol;
use crate::istiod::Istiod;
use crate::net::socket::BoxedStream;
use crate::net::tcp::TcpStream;

/// The most servers whose connections are pooled: a gateway may call every service of a large cluster.
const SERVERS_MAX: usize = 8_192;

/// The names that the handshake with a sidecar of Istio needs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct IstioServer {
    /// The workload that its certificate must name.
    pub(crate) workload: WorkloadName,
    service: ServiceName,
    subset: Option<Label>,
    port: u16,
}

impl IstioServer {
    /// Returns the server at `endpoint`, if it expects Istio's mutual TLS on the service's `port`. As in Istio, a TLS
    /// origination rule takes precedence.
    pub(crate) fn for_endpoint(service: &Service, port: u16, endpoint: &Endpoint) -> Option<Self> {
        (endpoint.istio_ports.contains(&port) && service.traffic_policy(port).tls.is_none()).then(|| Self {
            workload: endpoint.workload.clone(),
            service: service.name.clone(),
            subset: service.subset.clone(),
            port,
        })
    }

    /// The SNI. A sidecar ignores it, and an east-west gateway of Istio routes by it.
    fn name(&self) -> String {
        let subset = self.subset.as_ref().map_or("", Label::as_str);
        format!("outbound_.{}_.{subset}_.{}", self.port, self.service.cluster_host())
    }
}

/// One process's connection pools for the sidecars of Istio.
pub(crate) struct IstioPools {
    istiod: Istiod,
    pools: Mutex<HashMap<IstioServer, ApplicationPool>>,
}

impl IstioPools {
    pub(crate) fn new(istiod: Istiod) -> Self {
        Self { istiod, pools: Mutex::default() }
    }

    pub(crate) fn istiod(&self) -> &Istiod {
        &self.istiod
    }

    /// Closes the pools of `deleted` services. Their open requests finish.
    pub(crate) fn forget_services(&self, deleted: &BTreeSet<ServiceName>) {
        self.pools.lock().extract_if(|server, _| deleted.contains(&server.service)).for_each(|(_, pool)| pool.close());
    }

    pub(crate) fn get(&self, server: &IstioServer) -> ApplicationPool {
        let mut pools = self.pools.lock();
        if let Some(pool) = pools.get(server) {
            return pool.clone();
        }
        if let Some(other) = make_room(&mut pools, SERVERS_MAX) {
            other.close();
        }
        let pool = ApplicationPool::with_security(PoolTls::Istio(IstioClient {
            istiod: self.istiod.clone(),
            server: server.clone(),
        }));
        pools.insert(server.clone(), pool.clone());
        pool
    }
}

/// Opens mutual TLS to one server.
pub(super) struct IstioClient {
    istiod: Istiod,
    server: IstioServer,
}

impl IstioClient {
    pub(super) async fn start_tls(&self, stream: TcpStream, content: DownstreamProtocol) -> io::Result<BoxedStream> {
        // The sidecar selects its filters by these offers. Without `istio-peer-exchange`, it adds no bytes of its own.
        let alpn: &[&[u8]] = match content {
            DownstreamProtocol::Http1 => &[b"istio-http/1.1", b"istio", b"http/1.1"],
            DownstreamProtocol::Http2 => &[b"istio-h2", b"istio", b"h2"],
            DownstreamProtocol::Bytes => &[b"istio"],
        };
        let config = self.istiod.credentials()?.client_config(self.server.workload.clone(), alpn);
        let name = server_name(&self.server.name()).map_err(io::Error::other)?;
        let stream = timeout(CONNECT_WITHIN, TlsConnector::from(config).connect(name, stream)).await?;
        let failed = |error: io::Error| {
            let reason = VerifyError::find_in(&error).map_or_else(|| error.to_string(), ToString::to_string);
            io::Error::other(format!("mutual TLS with its sidecar of Istio failed: {reason}"))
        };
        Ok(Box::new(stream.map_err(failed)?))
    }
}
