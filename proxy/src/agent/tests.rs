//! The agent against gateways that speak the protocol over real TLS but have no federation behind them.

pub(crate) mod gateway;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use gateway::{FakeGateway, Federation, LIFETIME, Seen};
use isthmus_model::name::{NamespacedName, ServiceName};
use isthmus_model::rules::authorization::{AccessRules, AuthorizationPolicy, AuthzAction};
use isthmus_model::rules::selector::Selector;
use isthmus_model::service::{AppProtocol, ServicePort};
use isthmus_model::view::Lookup;
use isthmus_model::view::Service;
use isthmus_tests::harness::HANG_GUARD;
use tokio::sync::watch;

use super::*;

async fn eventually<T: Clone>(watched: &watch::Receiver<T>, condition: impl FnMut(&T) -> bool) -> T {
    let mut watched = watched.clone();
    let waiting = tokio::time::timeout(HANG_GUARD, watched.wait_for(condition));
    waiting.await.expect("in time").expect("the sender lives").clone()
}

fn name(text: &str) -> ServiceName {
    text.parse().expect("valid")
}

/// A service that is exported, without endpoints.
fn service(text: &str) -> Arc<Service> {
    let port = ServicePort { name: None, port: 80, protocol: AppProtocol::Http };
    let endpoints = Arc::from([]);
    Arc::new(Service {
        vip: None,
        ports: vec![port],
        federated: true,
        exported_here: false,
        endpoints,
        ..Service::new(name(text))
    })
}

/// Returns a gateway's view with the roots and these services.
fn full(federation: &Federation, services: &[&str]) -> View {
    let services = services.iter().map(|text| (name(text), service(text))).collect();
    View { services, ..federation.view() }
}

pub(crate) fn metrics() -> Arc<Metrics> {
    Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()))
}

struct Sidecar {
    handle: AgentHandle,
    shutdown: CancellationToken,
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

fn sidecar(token: BearerToken, gateways: Vec<SocketAddr>) -> Sidecar {
    let shutdown = CancellationToken::new();
    let cluster = token.cluster.clone().expect("a workload token names its cluster");
    let trust_domain = token.federation.trust_domain(&cluster);
    let introduction = BootstrapAuth::Token { token, gateways };
    let config = AgentConfig {
        trust_domain,
        introduction,
        workload_address: [127, 0, 0, 9].into(),
        second_address: None,
        identity_file: None,
        external_hosts: false,
    };
    Sidecar { handle: Agent::start(config, metrics(), shutdown.clone()), shutdown }
}

async fn find(handle: &AgentHandle, service: &str) -> Lookup {
    let service = name(service);
    let look = |view: &Arc<View>| view.find_service(&service, 80);
    let current = handle.view.borrow().clone();
    if let Lookup::NotRequested(question) = look(&current) {
        handle.demand.send(question).await.expect("the agent lives");
    }
    look(&eventually(&handle.view, |view| !matches!(look(view), Lookup::NotRequested(_))).await)
}

#[tokio::test]
async fn plaintext_clients_are_reported() {
    let federation = Federation::new("us-east");
    let (_facts, known) = watch::channel(full(&federation, &[]));
    let gateway = FakeGateway::start(&federation, known, LIFETIME).await;
    let sidecar = sidecar(federation.token(), vec![gateway.address]);
    sidecar.handle.plaintext.report_client([10, 0, 0, 9].into());
    let seen = eventually(&gateway.seen, |seen| !seen.plaintext.is_empty()).await;
    assert_eq!(seen.plaintext, ["10.0.0.9"]);
}

#[tokio::test]
async fn first_attach_delivers_identity_view_and_lookup_results() {
    let federation = Federation::new("us-east");
    let (_facts, known) = watch::channel(full(&federation, &["shop/reviews"]));
    let gateway = FakeGateway::start(&federation, known, LIFETIME).await;
    let token = federation.token();
    let sidecar = sidecar(token.clone(), vec![gateway.address]);
    let handle = &sidecar.handle;

    assert_eq!(handle.view.borrow().generation, 0, "nothing is known at first");
    handle.ready().await;
    assert_eq!(handle.identity.id(), Some(federation.workload()));
    assert_eq!(handle.view.borrow().site.locality, federation.site().locality);
    assert!(handle.identity.trust().is_some());

    assert!(matches!(find(handle, "shop/reviews").await, Lookup::Service(..)));
    assert_eq!(find(handle, "shop/nothing").await, Lookup::NotFound);

    let seen = eventually(&gateway.seen, |seen| seen.acknowledged == Some(40)).await;
    assert_eq!(seen.hellos.len(), 1, "one stream");
    let hello = &seen.hellos[0];
    assert_eq!((&hello.token_id, hello.token_secret.as_slice()), (&token.id.to_string(), &token.secret.as_bytes()[..]));
    assert_eq!(hello.workload_address, "127.0.0.9");
}

#[tokio::test]
async fn a_lost_gateway_is_replaced_without_the_data_plane_noticing() {
    let federation = Federation::new("us-east");
    let (facts, known) = watch::channel(full(&federation, &["shop/reviews"]));
    let mut first = FakeGateway::start(&federation, known.clone(), LIFETIME).await;
    let mut second = FakeGateway::start(&federation, known, LIFETIME).await;
    let sidecar = sidecar(federation.token(), vec![first.address, second.address]);
    let handle = &sidecar.handle;
    handle.ready().await;
    assert!(matches!(find(handle, "shop/reviews").await, Lookup::Service(..)));

    // From here on, every published view must keep the services already known.
    let mut views = handle.view.clone();
    let mut generation = views.borrow_and_update().generation;
    first.stop().await;
    facts.send_modify(|facts| facts.agreement.leader = Some(federation.site().cluster));
    let mut from_second = false;
    while !from_second {
        tokio::time::timeout(HANG_GUARD, views.changed()).await.expect("in time").expect("the agent lives");
        let view = views.borrow_and_update().clone();
        assert!(matches!(view.find_service(&name("shop/reviews"), 80), Lookup::Service(..)));
        assert!(view.generation > generation, "generations grow over gateways");
        generation = view.generation;
        from_second = view.agreement.leader.is_some();
    }
    let seen = eventually(&second.seen, |seen| seen.asked.contains("shop/reviews")).await;
    assert!(seen.hellos.iter().all(|hello| hello.token_secret.is_empty()), "the certificate is proof enough");
    assert_eq!(seen.certificates, 0, "the certificate is not due yet");

    // With no gateway at all, everything known stays.
    second.stop().await;
    let state = eventually(&handle.state, |state| state.gateway.is_none() && state.problem.is_some()).await;
    assert!(state.is_ready(SystemTime::now()) && state.heard_at.is_some());
    assert!(matches!(find(handle, "shop/reviews").await, Lookup::Service(..)));
}

#[tokio::test]
async fn certificates_are_renewed_with_a_new_key() {
    let federation = Federation::new("us-east");
    let (_facts, known) = watch::channel(full(&federation, &[]));
    let gateway = FakeGateway::start(&federation, known, Duration::from_secs(3)).await;
    let sidecar = sidecar(federation.token(), vec![gateway.address]);
    sidecar.handle.ready().await;
    let first = sidecar.handle.identity.lifetime().expect("certified").1;
    let seen = eventually(&gateway.seen, |seen| seen.certificates >= 2).await;
    assert_eq!(seen.keys.len(), seen.certificates, "each certificate has its own key");
    eventually(&sidecar.handle.state, |state| state.certified_until > Some(first)).await;
}

#[tokio::test]
async fn a_gateway_can_ask_for_a_renewal_before_it_is_due() {
    let federation = Federation::new("us-east");
    let (_facts, known) = watch::channel(full(&federation, &[]));
    let gateway = FakeGateway::start(&federation, known, LIFETIME).await;
    let sidecar = sidecar(federation.token(), vec![gateway.address]);
    sidecar.handle.ready().await;
    eventually(&gateway.seen, |seen| seen.certificates == 1).await;
    gateway.renewals.send_modify(|count| *count += 1);
    let seen = eventually(&gateway.seen, |seen| seen.certificates == 2).await;
    assert_eq!((seen.keys.len(), seen.hellos.len()), (2, 1), "a new key, on the same stream");
}

/// Starts a sidecar that must not trust the gateway, and returns its error.
async fn refused(token: BearerToken, federation: &Federation) -> String {
    let (_facts, known) = watch::channel(full(federation, &[]));
    let gateway = FakeGateway::start(federation, known, LIFETIME).await;
    let sidecar = sidecar(token, vec![gateway.address]);
    let state = eventually(&sidecar.handle.state, |state| state.problem.is_some()).await;
    assert_eq!(*gateway.seen.borrow(), Seen::default(), "nothing was sent to it");
    state.problem.expect("a problem")
}

#[tokio::test]
async fn the_secret_is_not_sent_to_a_gateway_of_another_root_or_cluster() {
    let federation = Federation::new("us-east");
    let mut other_root = federation.token();
    other_root.root.0[0] ^= 1;
    let problem = refused(other_root, &federation).await;
    assert!(problem.contains("certificate is refused"), "{problem}");
    let mut other_cluster = federation.token();
    other_cluster.cluster = Some("us-west".parse().expect("valid"));
    let problem = refused(other_cluster, &federation).await;
    assert!(problem.contains("certificate is refused"), "{problem}");
}

#[tokio::test]
async fn a_refused_update_ends_the_stream_and_changes_nothing() {
    let federation = Federation::new("us-east");
    let (facts, known) = watch::channel(full(&federation, &["shop/reviews"]));
    let gateway = FakeGateway::start(&federation, known, LIFETIME).await;
    let sidecar = sidecar(federation.token(), vec![gateway.address]);
    let handle = &sidecar.handle;
    handle.ready().await;
    let before = handle.identity.trust().expect("roots");

    // The update's roots are not certificates.
    facts.send_modify(|facts| facts.roots = Arc::from([vec![0; 16]]));
    let state = eventually(&handle.state, |state| state.problem.is_some()).await;
    assert!(state.problem.expect("a problem").contains("refused"));
    let trust = handle.identity.trust().expect("roots");
    assert!(Arc::ptr_eq(&trust, &before), "the old roots are kept");
    assert!(!handle.view.borrow().roots.is_empty());

    // When the gateway sends valid roots again, the stream recovers.
    facts.send_modify(|facts| facts.roots = Arc::from([federation.root()]));
    assert!(matches!(find(handle, "shop/reviews").await, Lookup::Service(..)));
}

#[tokio::test]
async fn invalid_roots_are_rejected_and_the_old_ones_kept() {
    let federation = Federation::new("us-east");
    let good = full(&federation, &["shop/reviews"]);
    let (facts, known) = watch::channel(good.clone());
    let gateway = FakeGateway::start(&federation, known, LIFETIME).await;
    let sidecar = sidecar(federation.token(), vec![gateway.address]);
    let handle = &sidecar.handle;
    handle.ready().await;
    let roots = || handle.identity.trust().expect("roots").roots().map(<[u8]>::to_vec).collect::<Vec<_>>();
    let kept = [federation.root()];
    assert_eq!(roots(), kept);

    let stranger = Federation::new("us-east").root();
    let leaf_for_root = handle.identity.export_svid().expect("credentials").chain().next().expect("a leaf").to_vec();
    let cases: [Vec<Vec<u8>>; 5] = [
        vec![],
        vec![b"nonsense".to_vec()],
        vec![stranger.clone(), b"nonsense".to_vec()],
        vec![leaf_for_root],
        vec![stranger; 9],
    ];
    for broken in cases {
        // The stream with the invalid update ends, and another starts; no part of the update is trusted.
        let streams = gateway.seen.borrow().hellos.len();
        facts.send_modify(|facts| facts.roots = broken.clone().into());
        eventually(&gateway.seen, |seen| seen.hellos.len() > streams).await;
        assert_eq!(roots(), kept, "{broken:?}");
        assert_eq!(handle.view.borrow().roots.to_vec(), kept);
        facts.send_replace(good.clone());
        eventually(&handle.state, |state| state.is_ready(SystemTime::now()) && state.gateway.is_some()).await;
    }
    assert!(matches!(find(handle, "shop/reviews").await, Lookup::Service(..)));
}

#[tokio::test]
async fn a_sidecar_refuses_a_gateway_before_the_last_release() {
    let federation = Federation::new("us-east");
    let nobody = AccessRules { action: AuthzAction::Allow, rules: Vec::new() };
    let policy = AuthorizationPolicy::new(vec![Selector::All], Arc::new(nobody));
    let named = NamespacedName { namespace: "shop".parse().expect("valid"), name: "nobody".to_owned() };
    let guarded =
        View { authorizations: [(named, policy)].into_iter().collect(), ..full(&federation, &["shop/reviews"]) };
    let (_facts, known) = watch::channel(guarded);
    let mut first = FakeGateway::start(&federation, known.clone(), LIFETIME).await;
    let earlier = FakeGateway::start(&federation, known, LIFETIME).await;
    earlier.form.send_replace(isthmus_model::rules::EARLIEST_FORM - 1);
    let sidecar = sidecar(federation.token(), vec![first.address, earlier.address]);
    eventually(&sidecar.handle.view, |view| !view.authorizations.is_empty()).await;
    first.stop().await;
    eventually(&sidecar.handle.state, |state| {
        state.gateway.is_none()
            && state.problem.as_ref().is_some_and(|problem| problem.contains("upgrade it to 0.5.0 first"))
    })
    .await;
    assert!(!earlier.seen.borrow().hellos.is_empty());
    assert!(!sidecar.handle.view.borrow().authorizations.is_empty(), "and keeps what it knows");
}
