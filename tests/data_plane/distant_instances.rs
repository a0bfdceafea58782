//! Instances in another cluster, whose sidecars its gateway names: each is a destination of its own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::rules::traffic::{Affinity, TrafficPolicy};
use isthmus_model::service::Capacity;
use isthmus_model::service::selection::{SidecarGroup, SidecarId};
use isthmus_model::view::{RemoteBackend, Service, View};
use isthmus_proxy::net::accept::raise_file_limit;
use isthmus_proxy::net::preface::Preface;
use isthmus_proxy::net::splice::relay;
use isthmus_tests::harness::http::connect_via_proxy;
use isthmus_tests::harness::{HANG_GUARD, pace_clock};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::federation::{
    ANY_PORT, Federation, HOST, Outbound, TCP, Workload, app, distant_gateway, echo, metrics, naming_gateway, remote,
    request, reviews, status,
};

const NAMES: [&str; 4] = ["one", "two", "three", "four"];
/// Enough to tell equal shares from others.
const REQUESTS: usize = 600;

struct Clusters {
    east: Outbound,
    west: Vec<Workload>,
    gateway: SocketAddr,
    federation: Federation,
}

/// An offer of the first workloads.
fn offer(gateway: SocketAddr, west: &[Workload]) -> RemoteBackend {
    let backend = remote("us-west", OtherRegion, gateway);
    let mut ids: Vec<SidecarId> = west.iter().map(|workload| SidecarId::of(workload.address)).collect();
    ids.sort();
    let count = u32::try_from(west.len()).expect("few");
    RemoteBackend {
        capacity: Capacity { ready: count, total: count },
        sidecars: Arc::new([SidecarGroup { variant: None, ids }]),
        ..backend
    }
}

impl Clusters {
    /// Three of the workloads take part.
    async fn with(traffic: TrafficPolicy) -> Self {
        let federation = Federation::found(&["us-east", "us-west"]);
        let mut west = Vec::new();
        for name in NAMES {
            west.push(federation.workload("us-west", app(name).await, echo().await).await);
        }
        let gateway = naming_gateway(west.iter().map(|workload| workload.address).collect()).await;
        let service = reviews(vec![], vec![offer(gateway, &west[..3])]);
        let east = federation.outbound("us-east", Service { traffic: Arc::new(traffic), ..service }).await;
        Self { east, west, gateway, federation }
    }

    /// How many requests each instance gets. A few are under way at a time.
    async fn shares(&self, requests: usize) -> BTreeMap<String, usize> {
        let mut shares = BTreeMap::new();
        let mut calls = JoinSet::new();
        for number in 0..requests {
            let address = self.east.address;
            calls.spawn(async move { request(address, "GET", "/", &format!("User: {number}\r\n"), "").await });
            if calls.len() == 10 || number + 1 == requests {
                while let Some(answer) = calls.join_next().await {
                    *shares.entry(instance(&answer.expect("joined"))).or_default() += 1;
                }
            }
        }
        shares
    }

    fn sessions(&self) -> i64 {
        self.east.plane.metrics().tunnels.get()
    }
}

/// The name of the application that answers.
fn instance(answer: &str) -> String {
    assert_eq!(status(answer), "200", "{answer}");
    answer.split("\r\n\r\n").nth(1).and_then(|body| body.split('|').next()).expect("its name").to_owned()
}

fn assert_equal(shares: &BTreeMap<String, usize>, names: &[&str]) {
    let mut expected = names.to_vec();
    expected.sort_unstable();
    assert_eq!(shares.keys().map(String::as_str).collect::<Vec<_>>(), expected);
    let part = shares.values().sum::<usize>() / names.len();
    assert!(shares.values().all(|share| (part * 2 / 3..part * 3 / 2).contains(share)), "{shares:?}");
}

#[tokio::test(start_paused = true)]
async fn instances_get_equal_shares_while_they_come_and_go() {
    pace_clock();
    let clusters = Clusters::with(TrafficPolicy::default()).await;
    clusters.shares(REQUESTS).await;
    let before = clusters.sessions();
    assert_equal(&clusters.shares(REQUESTS).await, &NAMES[..3]);
    assert_eq!(clusters.sessions(), before, "nothing has changed that needs a new session");
    let offers = [&clusters.west[1..3], &clusters.west[1..]];
    for (west, names) in offers.into_iter().zip([&NAMES[1..3], &NAMES[1..]]) {
        clusters.east.view.send_modify(|view| {
            let changed = reviews(vec![], vec![offer(clusters.gateway, west)]);
            *view = Arc::new(View { generation: view.generation + 1, ..View::clone(view) }.with_services([changed]));
        });
        // An instance that has just come gets more with time.
        let shares = clusters.shares(REQUESTS).await;
        assert!(shares.keys().all(|name| names.contains(&name.as_str())), "{shares:?}");
        if names.len() == 2 {
            assert_equal(&shares, names);
        }
    }
    drop(clusters.federation);
}

/// Each caller has sessions of its own, and calls only a few times.
#[tokio::test(start_paused = true)]
#[ignore = "needs 12000 open files"]
async fn remote_instances_get_equal_load_from_many_callers() {
    pace_clock();
    raise_file_limit();
    let mut clusters = Clusters::with(TrafficPolicy::default()).await;
    let mut all = BTreeMap::new();
    for _ in 0..100 {
        let service = reviews(vec![], vec![offer(clusters.gateway, &clusters.west[..3])]);
        clusters.east = clusters.federation.outbound("us-east", service).await;
        for (name, share) in clusters.shares(6).await {
            *all.entry(name).or_default() += share;
        }
    }
    assert_equal(&all, &NAMES[..3]);
}

#[tokio::test(start_paused = true)]
async fn each_client_stays_with_one_remote_instance() {
    pace_clock();
    let affinity = Some(Affinity::Header("user".to_owned()));
    let clusters = Clusters::with(TrafficPolicy { affinity, ..TrafficPolicy::default() }).await;
    let mut clients = BTreeMap::new();
    for _ in 0..3 {
        for user in 0..80 {
            let answer = request(clusters.east.address, "GET", "/", &format!("User: {user}\r\n"), "").await;
            let name = instance(&answer);
            assert_eq!(*clients.entry(user).or_insert_with(|| name.clone()), name, "user {user}");
        }
    }
    // The hash depends on the instances' ports. An eighth of 80 is missed by chance in 15 of a million runs.
    for name in &NAMES[..3] {
        assert!(clients.values().filter(|client| client == name).count() >= 10, "{clients:?}");
    }
}

/// A gateway that passes each session to the workload that it names, unless `turn` has another address for its server
/// name.
async fn turning_gateway(west: &[Workload], turn: impl Fn(&str) -> Option<SocketAddr> + Send + 'static) -> SocketAddr {
    let usual = naming_gateway(west.iter().map(|workload| workload.address).collect()).await;
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let hello = Preface::new(&mut client, HANG_GUARD).client_hello().await.expect("TLS");
            let upstream = TcpStream::connect(turn(&hello.sni).unwrap_or(usual)).await.expect("connected");
            // Use the gateways' relay function, which delivers a refusal even if a write to the refusing side has
            // failed.
            tokio::spawn(async move { relay(client.into(), hello.bytes, upstream.into(), &metrics()).await });
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn caller_with_one_session_fails_over_from_a_frozen_sidecar() {
    pace_clock();
    let Clusters { west, federation, .. } = Clusters::with(TrafficPolicy::default()).await;
    for is_tunnel in [false, true] {
        // The first session leads to an instance that can be frozen, whichever it names.
        let (frozen, freeze) = distant_gateway(west[0].address, Duration::ZERO).await;
        let is_first = AtomicBool::new(true);
        let gateway = turning_gateway(&west, move |_| is_first.swap(false, Ordering::Relaxed).then_some(frozen)).await;
        let east = federation.outbound("us-east", reviews(vec![], vec![offer(gateway, &west)])).await;
        instance(&request(east.address, "GET", "/", "", "").await);
        freeze.send_replace(true);
        let call = async {
            match is_tunnel {
                true => drop(connect_via_proxy(east.address, &format!("{HOST}:{TCP}")).await.expect("a tunnel")),
                false => drop(instance(&request(east.address, "GET", "/", "", "").await)),
            }
        };
        // This timeout is far shorter than the ping timeout that fails a session.
        timeout(Duration::from_secs(5), call)
            .await
            .unwrap_or_else(|_| panic!("it waits for the frozen one; tunnel: {is_tunnel}"));
    }
}
