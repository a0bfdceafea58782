//! A small federation in one process: authorities, views, workloads with their sidecars, and gateways that
//! pass sessions through. Every listener is on a free port of the loopback.

mod gateways;
pub(crate) mod session;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub(crate) use gateways::{distant_gateway, gateway, mortal_gateway, naming_gateway, splicing_gateway};
use ipnet::IpNet;
use isthmus_identity::{
    ClientAuth, ClusterAuthority, INTERMEDIATE_LIFETIME, LiveIdentity, PrivateKey, RootAuthority, TrustBundle,
};
use isthmus_model::health::Reach;
use isthmus_model::name::locality::Proximity;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain, ServiceName};
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{HttpRoute, Match, Parent, RouteAction, RouteBackend, RouteRule, RouteTable};
use isthmus_model::service::selection::SidecarGroups;
use isthmus_model::service::{AppProtocol, Capacity, Endpoint, ServicePort};
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{Coverage, GatewayEndpoint, RemoteBackend, RemoteCluster, Service, Site, View};
use isthmus_proxy::listeners::{self, BoundListener, IngressSecurity, ListenerRole, serve_terminated};
use isthmus_proxy::net::preface::LoadBalancers;
use isthmus_proxy::{DataPlane, LookupSender, Metrics};
use isthmus_settings::limits::IDLE_TIMEOUT_DEFAULT;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

pub(crate) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
pub(crate) const ANY_PORT: SocketAddr = SocketAddr::new(LOOPBACK, 0);
/// The service that everything is about, and its ports for HTTP and TCP.
pub(crate) const SERVICE: &str = "shop/reviews";
pub(crate) const HTTP: u16 = 9080;
pub(crate) const TCP: u16 = 7000;
pub(crate) const HOST: &str = "reviews.shop.svc.clusterset.local";

/// Held by each test that opens more than 100 files. All tests share the limit of their process, which may be 1,024.
pub(crate) static MANY_FILES_LOCK: Mutex<()> = Mutex::const_new(());

pub(crate) struct Federation {
    pub(crate) domain: FederationDomain,
    pub(crate) root: RootAuthority,
    clusters: HashMap<ClusterName, ClusterAuthority>,
    /// Ends every listener when the test does.
    pub(crate) shutdown: CancellationToken,
}

impl Drop for Federation {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

pub(crate) fn service() -> ServiceName {
    SERVICE.parse().expect("valid")
}

pub(crate) fn metrics() -> Arc<Metrics> {
    Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()))
}

impl Federation {
    pub(crate) fn found(clusters: &[&str]) -> Self {
        let domain: FederationDomain = "acme.mesh".parse().expect("valid");
        let now = SystemTime::now();
        let root = RootAuthority::create(&domain, now).expect("a root");
        let authority = |name: &&str| {
            let cluster: ClusterName = name.parse().expect("valid");
            let key = PrivateKey::generate().expect("a key");
            let csr = key.csr().expect("a request");
            let certificate =
                root.sign_cluster(&csr, &domain.trust_domain(&cluster), INTERMEDIATE_LIFETIME, now).expect("signed");
            (cluster, ClusterAuthority::new(key, certificate).expect("an authority"))
        };
        let clusters = clusters.iter().map(authority).collect();
        Self { domain, root, clusters, shutdown: CancellationToken::new() }
    }

    /// An identity like `us-east`, `shop/reviews`.
    pub(crate) fn identity(&self, cluster: &str, workload: &str) -> LiveIdentity {
        let identity = LiveIdentity::new();
        identity.set_trust(self.bundle());
        self.certify(&identity, cluster, workload);
        identity
    }

    /// Gives `identity` a certificate of this federation.
    pub(crate) fn certify(&self, identity: &LiveIdentity, cluster: &str, workload: &str) {
        let authority = &self.clusters[cluster];
        let id = SpiffeId::workload(authority.trust_domain().clone(), workload.parse().expect("valid"));
        let key = PrivateKey::generate().expect("a key");
        let csr = key.csr().expect("a request");
        let chain = authority.sign(&csr, &id, None, Duration::from_secs(3600), SystemTime::now()).expect("signed");
        identity.set_credentials(chain, key).expect("credentials");
    }

    /// Returns the federation's trust bundle.
    pub(crate) fn bundle(&self) -> TrustBundle {
        TrustBundle::new(self.domain.clone(), vec![self.root.certificate().to_vec()]).expect("a bundle")
    }

    /// The view of a cluster that knows every other one as a member.
    pub(crate) fn view(&self, cluster: &str, service: Service) -> View {
        let site = Site {
            federation: self.domain.clone(),
            cluster: cluster.parse().expect("valid"),
            locality: "r1".parse().expect("valid"),
        };
        let members = self.clusters.keys().filter(|name| name.as_str() != cluster);
        let known = View {
            generation: 1,
            roots: Arc::from([self.root.certificate().to_vec()]),
            clusters: members
                .map(|name| (name.clone(), remote_cluster(name.as_str(), Proximity::OtherRegion, &[])))
                .collect(),
            ..View::empty(site, Coverage::Complete)
        };
        let offering = service.remotes.iter().map(|remote| (remote.cluster.name.clone(), remote.cluster.clone()));
        let clusters = offering.collect::<OrdMap<_, _>>().union(known.clusters.clone());
        View { clusters, ..known }.with_services([service])
    }

    /// The sidecar of a workload in `cluster`, listening for clients; what it sees can be changed.
    pub(crate) async fn outbound(&self, cluster: &str, service: Service) -> Outbound {
        let (view, watched) = watch::channel(Arc::new(self.view(cluster, service)));
        let plane = DataPlane::new(watched, None, self.identity(cluster, "shop/productpage"), metrics());
        self.listen(plane, view)
    }

    pub(crate) fn outbound_asking(&self, view: View, demand: LookupSender) -> Outbound {
        let cluster = view.site.cluster.to_string();
        let (view, watched) = watch::channel(Arc::new(view));
        let plane = DataPlane::new(watched, Some(demand), self.identity(&cluster, "shop/productpage"), metrics());
        self.listen(plane, view)
    }

    /// A listener of `outbound`'s data plane in another mode.
    pub(crate) fn listen_as(&self, outbound: &Outbound, role: ListenerRole) -> SocketAddr {
        let listener = BoundListener::bind(ANY_PORT, outbound.plane.clone(), role).expect("bound");
        let address = listener.local_addr();
        tokio::spawn(listener.serve(self.shutdown.clone()));
        address
    }

    /// A listener of `outbound`'s data plane for clients from outside, whose every request is for the service.
    pub(crate) fn ingress(&self, outbound: &Outbound) -> SocketAddr {
        self.ingress_quiet(outbound, IDLE_TIMEOUT_DEFAULT)
    }

    /// Like `ingress`, with `quiet` as the idle timeout.
    pub(crate) fn ingress_quiet(&self, outbound: &Outbound, quiet: Duration) -> SocketAddr {
        self.edge(outbound, &[], quiet)
    }

    /// The same behind load balancers.
    pub(crate) fn ingress_behind(&self, outbound: &Outbound, load_balancers: &[IpNet]) -> SocketAddr {
        self.edge(outbound, load_balancers, IDLE_TIMEOUT_DEFAULT)
    }

    fn edge(&self, outbound: &Outbound, load_balancers: &[IpNet], quiet: Duration) -> SocketAddr {
        let rule =
            RouteRule::new(vec![Match::default()], RouteAction::Forward(vec![RouteBackend::new(service(), HTTP, 1)]));
        outbound.route_ingress(rule);
        let load_balancers = Arc::new(LoadBalancers::new(load_balancers, "here"));
        let role = ListenerRole::Ingress { security: IngressSecurity::None, load_balancers, idle_timeout: quiet };
        let listener = BoundListener::bind(ANY_PORT, outbound.plane.clone(), role).expect("bound");
        let address = listener.local_addr();
        tokio::spawn(listener.serve(self.shutdown.clone()));
        address
    }

    fn listen(&self, plane: DataPlane, view: watch::Sender<Arc<View>>) -> Outbound {
        let listener = BoundListener::bind(
            ANY_PORT,
            plane.clone(),
            ListenerRole::Outbound {
                sources: Arc::default(),
                service_cidrs: Arc::default(),
                policy: listeners::OutboundPolicy::AllowAny,
            },
        )
        .expect("bound");
        let address = listener.local_addr();
        tokio::spawn(listener.serve(self.shutdown.clone()));
        Outbound { address, view, plane }
    }

    /// A workload of the service with a sidecar in `cluster`: `app` answers HTTP, `tcp` echoes.
    pub(crate) async fn workload(&self, cluster: &str, app: SocketAddr, tcp: SocketAddr) -> Workload {
        self.workload_as(cluster, SERVICE, app, tcp, true).await
    }

    pub(crate) async fn workload_as(
        &self,
        cluster: &str,
        workload: &str,
        app: SocketAddr,
        tcp: SocketAddr,
        exported: bool,
    ) -> Workload {
        let endpoint = |sidecar| endpoint(workload, app, tcp, Some(sidecar));
        let service = Service { exported_here: exported, ..reviews(vec![endpoint(1)], vec![]) };
        let (view, watched) = watch::channel(Arc::new(self.view(cluster, service)));
        let plane = DataPlane::new(watched, None, self.identity(cluster, workload), metrics());
        let listener = BoundListener::bind(
            ANY_PORT,
            plane.clone(),
            ListenerRole::Inbound(listeners::Workload::at_address(LOOPBACK)),
        )
        .expect("bound");
        let address = listener.local_addr();
        let shutdown = self.shutdown.child_token();
        let ended = tokio::spawn(listener.serve(shutdown.clone()));
        Workload { address, endpoint: endpoint(address.port()), view, plane, shutdown, ended }
    }

    /// A gateway of `cluster` that opens sessions for `service`, whose instances have no sidecar.
    pub(crate) async fn terminating_gateway(&self, cluster: &str, service: Service) -> SocketAddr {
        self.terminating(cluster, service).await.address
    }

    /// Like `terminating_gateway`, with a view that can be changed.
    pub(crate) async fn terminating(&self, cluster: &str, service: Service) -> Outbound {
        let (view, watched) = watch::channel(Arc::new(self.view(cluster, service)));
        let plane = DataPlane::new(watched, None, self.identity(cluster, SERVICE), metrics());
        let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
        let address = listener.local_addr().expect("bound");
        let shutdown = self.shutdown.clone();
        let serving = plane.clone();
        let held = view.clone();
        tokio::spawn(async move {
            let config = serving.identity().server_config(ClientAuth::Required, &[b"h2"]);
            let acceptor = tokio_rustls::TlsAcceptor::from(config);
            while let Ok((stream, peer)) = listener.accept().await {
                // As in a real gateway. Otherwise a frame waits for a delayed ACK, which follows no paused clock.
                stream.set_nodelay(true).expect("set");
                let acceptor = acceptor.clone();
                let plane = serving.clone();
                let shutdown = shutdown.clone();
                tokio::spawn(async move {
                    // A failed handshake affects no other connection.
                    if let Ok(tls) = acceptor.accept(stream).await {
                        serve_terminated(tls, plane, peer, shutdown).await;
                    }
                });
            }
            drop(held);
        });
        Outbound { address, view, plane }
    }
}

/// A listener and its data plane's view.
pub(crate) struct Outbound {
    pub(crate) address: SocketAddr,
    pub(crate) view: watch::Sender<Arc<View>>,
    pub(crate) plane: DataPlane,
}

impl Outbound {
    /// Replaces all ingress rules with `rule`.
    pub(crate) fn route_ingress(&self, rule: RouteRule) {
        let parents = vec![Parent::Gateway { gateway: "public".to_owned(), section: None }];
        let route = HttpRoute { parents, rules: Arc::from([rule]), ..HttpRoute::default() };
        let name = RouteName::try_from("HTTPRoute shop/all".to_owned()).expect("valid");
        let routes = RouteTable::for_gateway(&OrdMap::unit(name, Arc::new(route)), "public", None);
        self.view.send_modify(|view| *view = Arc::new(View { routes, ..View::clone(view) }));
    }
}

pub(crate) struct Workload {
    pub(crate) address: SocketAddr,
    pub(crate) endpoint: Endpoint,
    pub(crate) view: watch::Sender<Arc<View>>,
    pub(crate) plane: DataPlane,
    /// Ends its sidecar's inbound listener, gracefully.
    pub(crate) shutdown: CancellationToken,
    pub(crate) ended: tokio::task::JoinHandle<()>,
}

impl Workload {
    /// Removes the declared protocols of its ports.
    pub(crate) fn unsay(&self) {
        self.view.send_modify(|view| {
            let services = view.services.values().map(|known| unsaid(Service::clone(known)));
            *view = Arc::new(View::clone(view).with_services(services));
        });
    }
}

pub(crate) fn endpoint(workload: &str, app: SocketAddr, tcp: SocketAddr, sidecar_port: Option<u16>) -> Endpoint {
    Endpoint {
        address: app.ip(),
        ports: BTreeMap::from([(HTTP, app.port()), (TCP, tcp.port())]),
        sidecar_port,
        workload: workload.parse().expect("valid"),
        ready: true,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    }
}

pub(crate) fn reviews(endpoints: Vec<Endpoint>, remotes: Vec<RemoteBackend>) -> Service {
    Service {
        ports: vec![
            ServicePort { name: None, port: TCP, protocol: AppProtocol::Tcp },
            ServicePort { name: None, port: HTTP, protocol: AppProtocol::Http },
        ],
        federated: true,
        exported_here: true,
        endpoints: endpoints.into(),
        remotes,
        ..Service::new(service())
    }
}

/// Returns `service` without declared protocols.
pub(crate) fn unsaid(mut service: Service) -> Service {
    service.ports.iter_mut().for_each(|port| port.protocol = AppProtocol::Detect);
    service
}

fn remote_cluster(name: &str, proximity: Proximity, gateways: &[SocketAddr]) -> Arc<RemoteCluster> {
    let gateway = |address: &SocketAddr| GatewayEndpoint {
        name: "gw-1".parse().expect("valid"),
        east_west: *address,
        reach: Reach::Up,
        has_health_stream: true,
        fallbacks: Vec::new(),
        is_indirect: false,
        is_refusing: false,
    };
    Arc::new(RemoteCluster {
        trust: Default::default(),
        name: name.parse().expect("valid"),
        locality: "r2".parse().expect("valid"),
        proximity,
        gateways: (1..).zip(gateways.iter().map(gateway)).collect(),
    })
}

/// Another cluster's offer through a gateway.
pub(crate) fn remote(cluster: &str, proximity: Proximity, gateway: SocketAddr) -> RemoteBackend {
    RemoteBackend {
        cluster: remote_cluster(cluster, proximity, &[gateway]),
        ports: vec![TCP, HTTP],
        identities: BTreeSet::from([SERVICE.parse().expect("valid")]),
        gateway_terminates_tls: false,
        capacity: Capacity { ready: 1, total: 1 },
        variant: None,
        sidecars: SidecarGroups::default(),
    }
}

/// The head of a response, and no byte of what follows it.
pub(crate) async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.expect("an answer"));
    }
    String::from_utf8_lossy(&head).into_owned()
}

/// An HTTP/1.1 application that answers with its name, the path, and who its sidecar says the caller is.
pub(crate) async fn app(name: &'static str) -> SocketAddr {
    counting_app(name).await.0
}

/// The same, with how many requests it has begun.
pub(crate) async fn counting_app(name: &'static str) -> (SocketAddr, watch::Receiver<usize>) {
    let (begun, count) = watch::channel(0);
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answer(name, stream, begun.clone()));
        }
    });
    (address, count)
}

async fn answer(name: &str, stream: TcpStream, begun: watch::Sender<usize>) -> Option<()> {
    // `/slow` takes this long: enough for something to happen meanwhile.
    const SLOW: Duration = Duration::from_millis(300);
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = Vec::new();
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).await.ok()? == 0 {
                return None;
            }
            if line.trim().is_empty() {
                break;
            }
            head.push(line.trim().to_owned());
        }
        let field = |name: &str| {
            let found = head.iter().find(|line| line.to_ascii_lowercase().starts_with(name));
            found.map(|line| line[name.len()..].trim().to_owned()).unwrap_or_default()
        };
        let length: usize = field("content-length:").parse().unwrap_or(0);
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.ok()?;
        begun.send_modify(|count| *count += 1);
        if head[0].contains("/slow") {
            tokio::time::sleep(SLOW).await;
        }
        let caller = field("x-forwarded-client-cert:");
        let text = format!("{name}|{}|{}|{caller}|{}", head[0], field("host:"), String::from_utf8_lossy(&body));
        let response =
            format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nx-isthmus-outcome: not-sent\r\n\r\n{text}", text.len());
        stream.write_all(response.as_bytes()).await.ok()?;
    }
}

/// An application that sends back what it gets, and ends when its client does.
pub(crate) async fn echo() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut read, mut write) = stream.split();
                let _ = tokio::io::copy(&mut read, &mut write).await;
                let _ = write.shutdown().await;
            });
        }
    });
    address
}

/// Accepts connections in the kernel and never answers, like a stopped process.
pub(crate) async fn frozen() -> (SocketAddr, TcpListener) {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    (listener.local_addr().expect("bound"), listener)
}

/// An address on which nothing listens. Its port stays bound until the test ends, so that no listener gets it.
pub(crate) fn dead() -> SocketAddr {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(ANY_PORT).expect("bound");
    let address = socket.local_addr().expect("bound");
    tokio::spawn(async move {
        let _held = socket;
        std::future::pending::<()>().await;
    });
    address
}

/// Writes `request` and reads the response to the end of the connection.
pub(crate) async fn exchange(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("connected");
    stream.write_all(request.as_bytes()).await.expect("written");
    let mut response = Vec::new();
    // A reset after a refusal is as good as an end.
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

pub(crate) async fn get(outbound: SocketAddr, path: &str) -> String {
    request(outbound, "GET", path, "", "").await
}

pub(crate) async fn request(outbound: SocketAddr, method: &str, path: &str, fields: &str, body: &str) -> String {
    let length = body.len();
    let text = format!(
        "{method} http://{HOST}:{HTTP}{path} HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: close\r\n\
         Content-Length: {length}\r\n{fields}\r\n{body}"
    );
    exchange(outbound, &text).await
}

pub(crate) fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or("none")
}
