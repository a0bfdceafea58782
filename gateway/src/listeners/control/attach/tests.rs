//! Tests of the control service over its socket, with a bare gRPC stream as the sidecar.

use std::os::unix::fs::MetadataExt as _;

use hyper_util::rt::TokioIo;
use isthmus_config::ControlSocketConfig;
use isthmus_identity::{ClusterAuthority, INTERMEDIATE_LIFETIME, PrivateKey, RootAuthority};
use isthmus_model::rules::EARLIEST_FORM;
use isthmus_tests::harness::HANG_GUARD;
use isthmus_wire::control::control_client::ControlClient;
use isthmus_wire::control::control_server::ControlServer;
use isthmus_wire::control::{Roots, Update};
use tempfile::TempDir;
use tokio::net::UnixStream;
use tonic::transport::Endpoint;

use super::*;
use crate::listeners::control::bind;

/// The workload address that sidecars claim.
const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 9));

/// A running control service, with handles to its state.
struct TestServer {
    view: watch::Sender<Arc<View>>,
    attached: SidecarTracker,
    refused: RefusedSidecars,
    socket: std::path::PathBuf,
    shutdown: CancellationToken,
    _registry: watch::Sender<Arc<Registry>>,
    _dir: TempDir,
}

fn site() -> Site {
    Site {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: "us-east".parse().expect("valid"),
        locality: "us-east-1/a".parse().expect("valid"),
    }
}

fn authority() -> ClusterAuthority {
    let site = site();
    let now = SystemTime::now();
    let root = RootAuthority::create(&site.federation, now).expect("made");
    let key = PrivateKey::generate().expect("made");
    let csr = key.csr().expect("made");
    let signed = root.sign_cluster(&csr, &site.trust_domain(), INTERMEDIATE_LIFETIME, now).expect("signed");
    ClusterAuthority::new(key, signed).expect("matches")
}

/// Returns a gateway's view with `roots`, at `revision` of the registry.
fn knowing(roots: &[u8], revision: u64) -> Arc<View> {
    let epoch = Epoch { revision, ..Epoch::default() };
    let roots = roots.iter().map(|root| vec![*root]).collect();
    let blank = View::empty(site(), Coverage::Complete);
    Arc::new(View { generation: revision, roots, epoch, ..blank })
}

impl TestServer {
    fn start(known: Arc<View>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        // The owner of the new directory is the user that runs the test.
        let uid = std::fs::metadata(dir.path()).expect("there").uid();
        let users = Users::from([(uid, "shop/reviews".parse().expect("valid"))]);
        let config = ControlSocketConfig { path: dir.path().join("control.sock"), workloads: users.clone() };
        let (view, watched) = watch::channel(known);
        let (registry, agreed) = watch::channel(Arc::default());
        let attached = SidecarTracker::default();
        let refused = RefusedSidecars::default();
        let shutdown = CancellationToken::new();
        let service = ControlService::new(ControlContext {
            site: site(),
            authority: LiveAuthority::new(authority()),
            certificate_ttl: Duration::from_secs(3600),
            users,
            registry: agreed,
            view: watched,
            knowledge: watch::channel(Knowledge::Sufficient).1,
            attached: attached.clone(),
            reviewer: None,
            refused: refused.clone(),
            empty_services: EmptyServices::default(),
            plaintext: PlaintextTracker::default(),
            unknown_keys: Arc::default(),
            sources: SidecarSources::default(),
            quotas: Quotas::new(watch::Sender::default().subscribe()),
            live: Live::default(),
            programs: crate::discovery::plugins::ProgramStore::default(),
            telemetry: Arc::default(),
            shutdown: shutdown.clone(),
        });
        let server = bind(&config).expect("bound");
        tokio::spawn(server.serve(ControlServer::new(service), shutdown.clone()));
        Self { view, attached, refused, socket: config.path, shutdown, _registry: registry, _dir: dir }
    }

    /// Attaches a sidecar that knows the registry up to `revision`.
    async fn attach(&self, revision: u64) -> Sidecar {
        self.greeted(Hello { known_revision: revision, rules_form: FORM, ..Hello::default() }).await
    }

    /// Attaches a sidecar that sends `hello`.
    async fn greeted(&self, hello: Hello) -> Sidecar {
        let mut sidecar = self.connect(hello).await;
        let welcome = sidecar.next().await;
        assert!(matches!(welcome, ToSidecar::Welcome(welcome) if welcome.identity.ends_with("/ns/shop/sa/reviews")));
        sidecar
    }

    async fn connect(&self, hello: Hello) -> Sidecar {
        let path = self.socket.clone();
        let connect = tower::service_fn(move |_| {
            let path = path.clone();
            async { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        let endpoint = Endpoint::from_static("http://gateway");
        let channel = endpoint.connect_with_connector(connect).await.expect("connected");
        let (outbox, messages) = mpsc::channel(4);
        let hello = Hello { workload_address: OWN.to_string(), ..hello };
        let first = FromSidecar { message: Some(FromSidecarMessage::Hello(hello)) };
        outbox.send(first).await.expect("room");
        let incoming = ControlClient::new(channel).attach(ReceiverStream::new(messages)).await.expect("attached");
        Sidecar { outbox, incoming: incoming.into_inner() }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

struct Sidecar {
    outbox: mpsc::Sender<FromSidecar>,
    incoming: Streaming<FromGateway>,
}

impl Sidecar {
    async fn next(&mut self) -> ToSidecar {
        let message = tokio::time::timeout(HANG_GUARD, self.incoming.message()).await.expect("in time");
        message.expect("served").expect("open").message.expect("something")
    }

    /// Acknowledges the next update, and returns its roots and revision.
    async fn roots(&mut self) -> (Vec<Vec<u8>>, u64) {
        let ToSidecar::Update(Update { generation, roots: Some(Roots { der, revision, .. }), .. }) = self.next().await
        else {
            panic!("an update of roots")
        };
        let acknowledged = FromSidecar { message: Some(FromSidecarMessage::Acknowledged(generation)) };
        self.outbox.send(acknowledged).await.expect("attached");
        (der, revision)
    }
}

async fn trusted(attached: &SidecarTracker, root: u8) {
    let wanted = crate::sidecars::Requirement::Trust(vec![root]);
    let trusts = async {
        while attached.count_noncompliant(&wanted) > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(HANG_GUARD, trusts).await.expect("in time");
}

#[tokio::test]
async fn roots_are_resent_to_a_newer_sidecar_once_the_gateway_has_caught_up() {
    // The sidecar knows a second root from revision 9, whose rotation was since aborted. This gateway lags.
    let served = TestServer::start(knowing(&[1], 8));
    let mut sidecar = served.attach(9).await;
    assert_eq!(sidecar.roots().await, (vec![vec![1]], 8));
    // The sidecar kept its own roots, so its acknowledgement does not count for the ones sent.
    let wanted = crate::sidecars::Requirement::Trust(vec![1]);
    assert_eq!(served.attached.count_noncompliant(&wanted), 1);
    // The roots are unchanged, but new to this sidecar.
    served.view.send_replace(knowing(&[1], 10));
    assert_eq!(sidecar.roots().await, (vec![vec![1]], 10));
    trusted(&served.attached, 1).await;
}

#[tokio::test]
async fn roots_are_sent_once_to_a_sidecar_with_an_older_epoch() {
    let served = TestServer::start(knowing(&[1], 8));
    let mut sidecar = served.attach(3).await;
    assert_eq!(sidecar.roots().await, (vec![vec![1]], 8));
    trusted(&served.attached, 1).await;
    served.view.send_replace(knowing(&[1], 9));
    served.view.send_replace(knowing(&[1, 2], 10));
    assert_eq!(sidecar.roots().await, (vec![vec![1], vec![2]], 10), "nothing for what changed nothing");
    trusted(&served.attached, 2).await;
}

#[tokio::test]
async fn only_a_sidecar_before_the_last_release_is_refused() {
    let served = TestServer::start(knowing(&[1], 1));
    served.greeted(Hello { rules_form: EARLIEST_FORM, ..Hello::default() }).await;

    let mut outdated = served.connect(Hello { rules_form: EARLIEST_FORM - 1, ..Hello::default() }).await;
    let refusal = outdated.incoming.message().await.expect_err("refused");
    assert!(refusal.message().contains("upgrade isthmus-proxy to 0.5.0"), "{refusal}");
    // A Unix socket has no source address that could confirm the claimed one.
    assert_eq!(served.refused.reasons().get(&OWN).map(String::as_str), Some(refusal.message()));
}
