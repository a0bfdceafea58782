//! Clients that keep their connections, never retry, and check which cluster answers.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONNECTION, HOST};
use http::{Method, Request};
use http_body_util::BodyExt;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use isthmus_tests::harness::HANG_GUARD;
use isthmus_tests::harness::http::connect_via_proxy;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::journal::Journal;
use super::plan::{ACTIVE, CLUSTERS, Routing, SERVING_SITES, Service};
use crate::federation::host;
use crate::workload::{HTTP, TCP};

/// The longest pause between two calls. All callers together make about 120 calls a second, which two cores can serve
/// with unoptimized programs.
const PAUSE_MAX: Duration = Duration::from_millis(700);
/// The number of keys of a sticky service.
pub(super) const USERS: u32 = 20;

/// The instance that answered, as `CLUSTER ADDRESS`.
type Answer = Result<String, Box<dyn Error + Send + Sync>>;

/// A proxy that takes new connections.
#[derive(Clone, Copy)]
pub(super) struct Proxy {
    pub(super) address: SocketAddr,
    /// Whether its connections may be kept. An earlier release may close them unannounced.
    pub(super) announces_close: bool,
}

/// A client of one service.
pub(super) struct Caller {
    site: u8,
    service: Service,
    /// The caller's sidecar, or the gateways that a load balancer would choose from.
    proxies: watch::Receiver<Vec<Proxy>>,
    kept: Option<(Proxy, SendRequest<String>)>,
    rng: StdRng,
}

impl Caller {
    pub(super) fn new(site: u8, service: Service, proxies: watch::Receiver<Vec<Proxy>>, seed: u64) -> Self {
        Self { site, service, proxies, kept: None, rng: StdRng::seed_from_u64(seed) }
    }

    /// Calls with random `methods` except while `is_idle`, until that channel closes. CONNECT stands for plain TCP.
    pub(super) async fn run(
        mut self,
        methods: &'static [Method],
        mut is_idle: watch::Receiver<bool>,
        journal: Arc<Journal>,
    ) {
        while is_idle.has_changed().is_ok() {
            if *is_idle.borrow_and_update() {
                self.kept = None;
                let _ = is_idle.changed().await;
                continue;
            }
            let method = methods.choose(&mut self.rng).expect("a method").clone();
            timeout(HANG_GUARD, self.call(method, &journal)).await.expect("a call ends");
            let pause = self.rng.gen_range(Duration::ZERO..PAUSE_MAX);
            sleep(pause).await;
        }
    }

    async fn call(&mut self, method: Method, journal: &Journal) {
        let began = Instant::now();
        let user = self.rng.gen_range(0..USERS);
        let proxy = self.kept.as_ref().map(|(proxy, _)| *proxy).unwrap_or_else(|| self.choose_proxy());
        let answer = match method {
            Method::CONNECT => self.connect(proxy).await,
            _ => self.request(proxy, method.clone(), user).await,
        };
        journal.count_call();
        if let Ok(instance) = &answer {
            journal.count_answer(self.site, self.service.name, instance);
        }

        let outcome = match answer {
            Ok(instance) if self.may_answer(&instance) => return,
            Ok(instance) => format!("was answered by {instance:?}"),
            Err(error) => format!("failed with {error:?}"),
        };
        let cluster = CLUSTERS[usize::from(self.site)];
        let call = format!("{method} {} from {cluster} through {}", self.service.name, proxy.address);
        journal.violation(format_args!("{call} {outcome} after {:.1?}", began.elapsed()));
    }

    /// Whether the call belongs in the cluster of `instance`.
    pub(super) fn may_answer(&self, instance: &str) -> bool {
        let is_at = |site: u8| instance.starts_with(CLUSTERS[usize::from(site)]);
        match self.service.routing {
            Routing::ActiveStandby => is_at(ACTIVE),
            _ if SERVING_SITES.contains(&self.site) => is_at(self.site),
            _ => SERVING_SITES.into_iter().any(is_at),
        }
    }

    /// Sends one GET on a connection of its own.
    pub(super) async fn get(&mut self, user: u32) -> Answer {
        let proxy = self.choose_proxy();
        let answer = self.request(proxy, Method::GET, user).await;
        self.kept = None;
        answer
    }

    fn choose_proxy(&mut self) -> Proxy {
        *self.proxies.borrow().choose(&mut self.rng).expect("one gateway always runs")
    }

    /// Sends a request on the kept connection, or else on a new one to `proxy`. A connection that the proxy has closed
    /// without announcing it fails the request: a real client would notice most such closes in time, but not all.
    async fn request(&mut self, proxy: Proxy, method: Method, user: u32) -> Answer {
        let mut sender = match self.kept.take() {
            Some((_, sender)) => sender,
            None => {
                let (sender, connection) = handshake(TokioIo::new(TcpStream::connect(proxy.address).await?)).await?;
                tokio::spawn(connection);
                sender
            }
        };
        let authority = format!("{}:{HTTP}", host(self.service.name));
        let body = if method == Method::POST { "a write" } else { "" };
        let request = Request::builder().method(method).uri(format!("http://{authority}/"));
        let request = request.header(HOST, authority).header("x-user", user).body(body.to_owned())?;
        sender.ready().await?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = String::from_utf8(body.collect().await?.to_bytes().into())?;

        if proxy.announces_close && head.headers.get(CONNECTION).is_none_or(|value| value != "close") {
            self.kept = Some((proxy, sender));
        }
        if head.status.is_success() { Ok(body) } else { Err(format!("{}: {}", head.status, body.trim()).into()) }
    }

    async fn connect(&mut self, proxy: Proxy) -> Answer {
        let mut stream = connect_via_proxy(proxy.address, &format!("{}:{TCP}", host(self.service.name))).await?;
        let mut instance = String::new();
        stream.read_to_string(&mut instance).await?;
        Ok(instance)
    }
}
