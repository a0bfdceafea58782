//! A fake gateway control port: it greets sidecars, signs their certificates, and serves a watched view.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use isthmus_identity::{
    BearerToken, ClientAuth, ClusterAuthority, INTERMEDIATE_LIFETIME, LiveIdentity, PrivateKey, RootAuthority,
    TrustBundle, csr_key_digest,
};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain, TrustDomain};
use isthmus_model::rules::FORM;
use isthmus_model::view::{Coverage, Site, View};
use isthmus_wire::control::control_server::{Control, ControlServer};
use isthmus_wire::control::{self, FromGateway, FromSidecar, from_gateway, from_sidecar};
use isthmus_wire::observe::{Instruction, Report};
use isthmus_wire::view::{Asked, difference};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};
use tower::Service;

use crate::agent::views::empty_view;

/// A certificate lifetime long enough that no test sees a renewal.
pub(crate) const LIFETIME: Duration = Duration::from_secs(3600);

/// A federation of one cluster: its root and the cluster's authority.
pub(crate) struct Federation {
    root: RootAuthority,
    authority: Arc<ClusterAuthority>,
    domain: TrustDomain,
}

impl Federation {
    pub(crate) fn new(cluster: &str) -> Self {
        let federation: FederationDomain = "acme.mesh".parse().expect("valid");
        let cluster: ClusterName = cluster.parse().expect("valid");
        let domain = federation.trust_domain(&cluster);
        let root = RootAuthority::create(&federation, SystemTime::now()).expect("a root");
        let key = PrivateKey::generate().expect("a key");
        let csr = key.csr().expect("a request");
        let certificate =
            root.sign_cluster(&csr, &domain, INTERMEDIATE_LIFETIME, SystemTime::now()).expect("an intermediate");
        let authority = Arc::new(ClusterAuthority::new(key, certificate).expect("matches"));
        Self { root, authority, domain }
    }

    pub(crate) fn site(&self) -> Site {
        let locality = "us-east-1/a".parse().expect("valid");
        Site { federation: self.domain.federation.clone(), cluster: self.domain.cluster.clone(), locality }
    }

    /// Returns a gateway's view without services.
    pub(crate) fn view(&self) -> View {
        let blank = View::empty(self.site(), Coverage::Complete);
        View { generation: 40, roots: Arc::from([self.root()]), ..blank }
    }

    pub(crate) fn root(&self) -> Vec<u8> {
        self.root.certificate().to_vec()
    }

    pub(crate) fn trust_domain(&self) -> TrustDomain {
        self.domain.clone()
    }

    pub(crate) fn token(&self) -> BearerToken {
        let Site { federation, cluster, .. } = self.site();
        BearerToken::mint(federation, cluster, Vec::new(), self.root.digest())
    }

    pub(crate) fn workload(&self) -> SpiffeId {
        SpiffeId::workload(self.domain.clone(), "shop/reviews".parse().expect("valid"))
    }

    fn gateway_identity(&self) -> LiveIdentity {
        let key = PrivateKey::generate().expect("a key");
        let id = SpiffeId::gateway(self.domain.clone(), "gw".parse().expect("valid"));
        let csr = key.csr().expect("a request");
        let chain = vec![self.root.sign_gateway(&csr, &id, LIFETIME, SystemTime::now()).expect("signed")];
        let identity = LiveIdentity::new();
        let bundle = TrustBundle::new(self.domain.federation.clone(), vec![self.root()]).expect("a root");
        identity.set_trust(bundle);
        identity.set_credentials(chain, key).expect("matches");
        identity
    }
}

/// A record of what sidecars have sent.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Seen {
    pub(crate) plaintext: Vec<String>,
    pub(crate) hellos: Vec<control::Hello>,
    pub(crate) asked: BTreeSet<String>,
    pub(crate) certificates: usize,
    pub(crate) keys: BTreeSet<String>,
    pub(crate) acknowledged: Option<u64>,
}

/// A control port.
pub(crate) struct FakeGateway {
    pub(crate) address: SocketAddr,
    pub(crate) seen: watch::Receiver<Seen>,
    /// Each increment tells every sidecar to renew.
    pub(crate) renewals: watch::Sender<u32>,
    /// The version of the rule format that the gateway announces.
    pub(crate) form: watch::Sender<u32>,
    stop: CancellationToken,
    connections: TaskTracker,
}

#[derive(Clone)]
struct Attending {
    known: watch::Receiver<View>,
    seen: Arc<watch::Sender<Seen>>,
    renewals: watch::Receiver<u32>,
    form: watch::Receiver<u32>,
    authority: Arc<ClusterAuthority>,
    workload: SpiffeId,
    lifetime: Duration,
}

impl FakeGateway {
    pub(crate) async fn start(federation: &Federation, known: watch::Receiver<View>, lifetime: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let tls = federation.gateway_identity().server_config(ClientAuth::Optional, &[b"h2"]);
        let (seen, watched) = watch::channel(Seen::default());
        let authority = federation.authority.clone();
        let workload = federation.workload();
        let renewals = watch::Sender::new(0);
        let form = watch::Sender::new(FORM);
        let renewed = renewals.subscribe();
        let shown = form.subscribe();
        let seen = Arc::new(seen);
        let attending = Attending { known, seen, renewals: renewed, form: shown, authority, workload, lifetime };
        let stop = CancellationToken::new();
        let connections = TaskTracker::new();
        let stopped = stop.clone();
        let tracker = connections.clone();
        let serving = async move {
            while let Ok((stream, _)) = listener.accept().await {
                let tls = TlsAcceptor::from(tls.clone());
                let server = ControlServer::new(attending.clone());
                let connection = async move {
                    let Ok(stream) = tls.accept(stream).await else { return };
                    let call = service_fn(move |request| server.clone().call(request));
                    let builder = http2::Builder::new(TokioExecutor::new());
                    drop(builder.serve_connection(TokioIo::new(stream), call).await);
                };
                tracker.spawn(stopped.clone().run_until_cancelled_owned(connection));
            }
        };
        connections.spawn(stop.clone().run_until_cancelled_owned(serving));
        Self { address, seen: watched, renewals, form, stop, connections }
    }

    /// Closes the port and every connection.
    pub(crate) async fn stop(&mut self) {
        self.stop.cancel();
        self.connections.close();
        self.connections.wait().await;
    }
}

impl Drop for FakeGateway {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[tonic::async_trait]
impl Control for Attending {
    type AttachStream = Pin<Box<dyn Stream<Item = Result<FromGateway, Status>> + Send>>;

    async fn attach(&self, request: Request<Streaming<FromSidecar>>) -> Result<Response<Self::AttachStream>, Status> {
        let (outbox, messages) = mpsc::channel(16);
        tokio::spawn(self.clone().attend(request.into_inner(), outbox));
        Ok(Response::new(Box::pin(ReceiverStream::new(messages))))
    }

    type ModuleStream = tokio_stream::Empty<Result<control::ModulePart, Status>>;

    async fn module(&self, _: Request<control::ModuleRequest>) -> Result<Response<Self::ModuleStream>, Status> {
        Err(Status::unimplemented("no view has a plug-in"))
    }

    type ObserveStream = tokio_stream::Empty<Result<Instruction, Status>>;

    async fn observe(&self, _: Request<Streaming<Report>>) -> Result<Response<Self::ObserveStream>, Status> {
        Err(Status::unimplemented("no welcome has a ticket"))
    }
}

type Outbox = mpsc::Sender<Result<FromGateway, Status>>;

async fn send(outbox: &Outbox, message: from_gateway::Message) {
    drop(outbox.send(Ok(FromGateway { message: Some(message) })).await);
}

impl Attending {
    async fn attend(mut self, mut incoming: Streaming<FromSidecar>, outbox: Outbox) {
        let known = self.known.borrow().clone();
        let site = Site::clone(&known.site);
        let welcome = control::Welcome {
            rules_form: *self.form.borrow(),
            federation: site.federation.to_string(),
            cluster: site.cluster.to_string(),
            locality: site.locality.to_string(),
            identity: self.workload.to_string(),
            takes_plaintext_clients: true,
            takes_limit_usages: false,
            observe_ticket: Vec::new(),
        };
        let mut view = empty_view(site);
        let mut asked = Asked::default();
        let mut greeted = false;
        loop {
            if greeted {
                let known = self.known.borrow_and_update().clone();
                let (next, update) = difference(&view, &known, &asked);
                view = next;
                if let Some(update) = update {
                    send(&outbox, from_gateway::Message::Update(update)).await;
                }
            }
            tokio::select! {
                message = incoming.message() => {
                    let Ok(Some(FromSidecar { message: Some(message) })) = message else { return };
                    if let from_sidecar::Message::Hello(hello) = &message {
                        greeted = true;
                        asked.own_address = hello.workload_address.parse().ok();
                        asked.workload = self.workload.as_workload().cloned();
                        asked.rules_form = hello.rules_form;
                        asked.external_hosts = hello.external_hosts;
                        send(&outbox, from_gateway::Message::Welcome(welcome.clone())).await;
                    }
                    self.heard(message, &mut asked, &outbox).await;
                }
                changed = self.known.changed(), if greeted => {
                    if changed.is_err() {
                        return;
                    }
                }
                Ok(()) = self.renewals.changed(), if greeted => {
                    send(&outbox, from_gateway::Message::Renew(control::Renew {})).await;
                }
            }
        }
    }

    async fn heard(&self, message: from_sidecar::Message, asked: &mut Asked, outbox: &Outbox) {
        match message {
            from_sidecar::Message::Hello(hello) => self.seen.send_modify(|seen| seen.hellos.push(hello)),
            from_sidecar::Message::Acknowledged(generation) => {
                self.seen.send_modify(|seen| seen.acknowledged = Some(generation));
            }
            from_sidecar::Message::PlaintextClients(clients) => {
                self.seen.send_modify(|seen| seen.plaintext.extend(clients.addresses));
            }
            from_sidecar::Message::LimitUsages(_) => unreachable!("it takes none"),
            from_sidecar::Message::Ask(ask) => {
                asked.add(&ask).expect("valid questions");
                self.seen.send_modify(|seen| seen.asked.extend(ask.services));
            }
            from_sidecar::Message::CertificateRequest(csr) => {
                let key = csr_key_digest(&csr).expect("a valid request").to_string();
                let signed = self.authority.sign(&csr, &self.workload, None, self.lifetime, SystemTime::now());
                let certificate = control::Certificate { chain: signed.expect("signed") };
                send(outbox, from_gateway::Message::Certificate(certificate)).await;
                self.seen.send_modify(|seen| {
                    seen.certificates += 1;
                    seen.keys.insert(key);
                });
            }
        }
    }
}
