//! The instances and callers of one scenario. An instance has a pool of workers and an unbounded queue, and does not
//! notice that a caller has gone. Calls are POSTs, gRPC or TCP, and begin at random times whatever the answers do.

mod instance;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use instance::Instance;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::rules::http::{HttpRoute, Match, Parent, RouteAction, RouteBackend, RouteRule};
use isthmus_model::service::{ConcurrencyLimit, ExportedOptions};
use isthmus_model::view::Extent;
use isthmus_proxy::listeners::{BoundListener, ListenerRole};
use isthmus_proxy::metrics::ServiceLabels;
use isthmus_proxy::net::tcp::{TcpStream, VirtualNetwork as _};
use isthmus_settings::sidecar::{INBOUND_PORT, OUTBOUND_PORT};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::simulation::applications::read_head;
use crate::simulation::federation::{FIRST_CLIENT, Federation, GATEWAYS, Host};
use crate::simulation::network::Network;

const SERVICE: &str = "shop/app";
const AUTHORITY: &str = "app.shop.svc.clusterset.local:80";
const PORT: u16 = 80;
/// The time for the processes to discover each other.
const STARTUP_TIME: Duration = Duration::from_secs(2);
/// The interval at which the data planes' reports are read.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The cluster whose instances never deadlock.
const STANDBY: u8 = 2;
/// The time at which a deadlock ends.
pub(super) const DEADLOCK_SECS: f64 = 30.0;

/// The processes that have a sidecar. Callers without one use their gateways' forward proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sidecars {
    All,
    OnlyCallers,
    None,
}

/// The way in which an instance handles a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// A worker is busy for the call's time.
    Compute,
    /// The call waits for that time without a worker.
    Poll,
    /// The response begins at once, and never ends.
    Stream,
    /// The call waits for a `Compute` call to the same service.
    Recurse,
    /// Likewise, but through the first caller's sidecar, as if another service called back.
    Cycle,
    /// Like `Compute`, but during the deadlock the call waits for its end.
    Deadlock,
    /// Like `Compute`, but during the deadlock the call fails late.
    FailLate,
    /// The call is answered at once, and its path is that of a health check.
    Health,
}

#[derive(Clone)]
pub(super) struct Load {
    pub(super) cluster: u8,
    pub(super) callers: u8,
    /// The calls per second of all callers together.
    pub(super) rate: f64,
    /// In seconds after the fault, like all times of a scenario.
    pub(super) during: Range<f64>,
    pub(super) patience_secs: f64,
    pub(super) tries: u32,
    pub(super) work: Work,
    /// Whether the calls are GETs.
    pub(super) is_read: bool,
    /// The median time of a call that begins at a given time, and the deviation of its logarithm.
    pub(super) median_secs: fn(f64) -> f64,
    pub(super) sigma: f64,
}

#[derive(Clone)]
pub(super) struct Scenario {
    pub(super) instances: [u8; 3],
    pub(super) workers: usize,
    /// The cluster whose instances are killed at time 0.
    pub(super) dying: Option<u8>,
    pub(super) loads: Vec<Load>,
    pub(super) warm_up_secs: f64,
    pub(super) measured: Range<f64>,
    /// The factor by which all of these times are stretched, and the rates shrunk.
    pub(super) time_scale: f64,
    pub(super) sidecars: Sidecars,
    pub(super) is_grpc: bool,
    /// Whether the port is declared as TCP. Each call has a connection of its own.
    pub(super) is_tcp: bool,
    pub(super) route_timeout: Option<Duration>,
    pub(super) limit: ConcurrencyLimit,
    pub(super) settings: [ExportedOptions; 3],
}

#[derive(Debug)]
pub(super) struct Results {
    /// The percentage of the calls that got their answer in time: of those that ended before the fault, of all
    /// measured ones, and of each load's.
    pub(super) before: f64,
    pub(super) all: f64,
    pub(super) good: Vec<f64>,
    /// The percentage of the measured time for which the living instances' workers were busy.
    pub(super) busy: f64,
    /// The number of calls that each cluster's instances got.
    pub(super) arrived: [usize; 3],
    /// For each load, the times at which the first and the last call began that reached [`STANDBY`].
    pub(super) at_standby: Vec<Option<Range<f64>>>,
    /// The most instances that the calls of one caller reached.
    pub(super) instances_per_caller: usize,
    /// The number of calls that instances got more often than their callers sent them.
    pub(super) duplicates: usize,
    pub(super) ejections: u64,
    /// The last time that a data plane reported an overload.
    pub(super) reported_until: Option<f64>,
}

struct Call {
    load: usize,
    caller: Host,
    began_at: f64,
    work_secs: f64,
    sent: usize,
    reached: Vec<Host>,
    is_good: bool,
}

struct Run {
    scenario: Scenario,
    network: Network,
    federation: Arc<Federation>,
    began: Instant,
    calls: Mutex<Vec<Call>>,
    busy_secs: Mutex<f64>,
}

impl Scenario {
    fn machines(&self, cluster: u8) -> impl Iterator<Item = Host> + use<> {
        (0..self.instances[usize::from(cluster)]).map(move |number| Host(cluster, 21 + number))
    }

    fn catalog(&self, cluster: u8) -> LocalCatalog {
        let sidecar = (self.sidecars == Sidecars::All).then_some(INBOUND_PORT);
        let endpoint = |host: Host| json!({"address": host.ip(), "ports": {"80": PORT}, "sidecar_port": sidecar, "workload": SERVICE, "ready": true});
        let service = json!({
            "endpoints": self.machines(cluster).map(endpoint).collect::<Vec<_>>(),
            "exported": true,
            "ports": [{"port": PORT, "protocol": if self.is_tcp { "tcp" } else { "http" }}],
            "settings": self.settings[usize::from(cluster)],
            "concurrency_limit": self.limit,
        });

        let mut catalog = LocalCatalog::default();
        if self.machines(cluster).next().is_some() {
            let service = serde_json::from_value(service).expect("a service");
            catalog.services.insert(SERVICE.parse().expect("valid"), service);
        }
        if let Some(timeout) = self.route_timeout {
            let backend = RouteBackend::new(SERVICE.parse().expect("valid"), PORT, 1);
            let parents = vec![Parent::Service { service: backend.service.clone(), port: Some(PORT) }];
            let rule = RouteRule::new(vec![Match::default()], RouteAction::Forward(vec![backend]));
            let rules = Arc::new([RouteRule { timeout: Some(timeout), ..rule }]);
            let route = Arc::new(HttpRoute { parents, rules, ..HttpRoute::default() });
            catalog.routes.insert(format!("HTTPRoute {SERVICE}").try_into().expect("valid"), route);
        }
        catalog
    }

    /// Returns the calls of `seed`, which do not depend on what the mesh does.
    fn draw_calls(&self, seed: u64) -> Vec<Call> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut calls = Vec::new();
        for (index, load) in self.loads.iter().enumerate() {
            let callers: Vec<Host> = match self.sidecars {
                Sidecars::None => GATEWAYS.into_iter().filter(|gateway| gateway.0 == load.cluster).collect(),
                _ => (0..load.callers).map(|number| Host(load.cluster, FIRST_CLIENT + number)).collect(),
            };
            let mut began_at = load.during.start.max(-self.warm_up_secs);
            loop {
                began_at -= rng.gen_range(f64::EPSILON..1.0).ln() / load.rate;
                if began_at >= load.during.end.min(self.measured.end) {
                    break;
                }
                let radius = (-2.0 * rng.gen_range(f64::EPSILON..1.0).ln()).sqrt();
                let normal = radius * rng.gen_range(0.0..std::f64::consts::TAU).cos();
                let work_secs = (load.median_secs)(began_at) * (load.sigma * normal).exp();
                let caller = callers[rng.gen_range(0..callers.len())];
                calls.push(Call {
                    load: index,
                    caller,
                    began_at,
                    work_secs,
                    sent: 0,
                    reached: Vec::new(),
                    is_good: false,
                });
            }
        }
        calls.sort_by(|one, other| one.began_at.total_cmp(&other.began_at));
        calls
    }

    pub(super) async fn run(self, network: Network, seed: u64) -> Results {
        let federation = Federation::new(network.clone());
        let calls = self.draw_calls(seed);
        let callers: BTreeSet<Host> = calls.iter().map(|call| call.caller).collect();
        let run = Arc::new(Run {
            scenario: self.clone(),
            network: network.clone(),
            federation: federation.clone(),
            began: Instant::now() + STARTUP_TIME,
            calls: Mutex::new(calls),
            busy_secs: Mutex::default(),
        });

        let mut doomed = Vec::new();
        for cluster in 0..3 {
            federation.catalogs[usize::from(cluster)].send_replace(Arc::new(self.catalog(cluster)));
            for host in self.machines(cluster) {
                let pid = network.start(host.ip(), |_| run.clone().serve(host));
                doomed.extend((self.dying == Some(cluster)).then_some(pid));
                if self.sidecars == Sidecars::All {
                    federation.launch_sidecar(host);
                }
            }
        }
        federation.start([]);
        for host in callers {
            if self.sidecars != Sidecars::None {
                federation.launch_sidecar(host);
            }
            network.start(host.ip(), |_| run.clone().keep_calling(host));
        }

        let kill = async {
            sleep_until(run.instant(0.0)).await;
            doomed.into_iter().for_each(|pid| network.kill(pid));
        };
        let (reported_until, ()) = tokio::join!(run.watch_reports(), kill);
        run.results(reported_until)
    }
}

impl Run {
    fn duration(&self, secs: f64) -> Duration {
        Duration::from_secs_f64(secs * self.scenario.time_scale)
    }

    fn instant(&self, at: f64) -> Instant {
        self.began + self.duration(self.scenario.warm_up_secs + at)
    }

    fn now(&self) -> f64 {
        self.began.elapsed().as_secs_f64() / self.scenario.time_scale - self.scenario.warm_up_secs
    }

    /// Waits until all calls have ended, and returns the last time that an overload was reported.
    async fn watch_reports(&self) -> Option<f64> {
        let longest = self.scenario.loads.iter().map(|load| load.patience_secs * f64::from(load.tries));
        let end = self.instant(self.scenario.measured.end + longest.fold(0.0, f64::max));
        let mut reported_until = None;
        while Instant::now() < end {
            sleep(WATCH_INTERVAL).await;
            let running = self.federation.running();
            if running.planes.values().any(|plane| !plane.metrics().overloads.reports().is_empty()) {
                reported_until = Some(self.now());
            }
        }
        reported_until
    }

    fn results(&self, reported_until: Option<f64>) -> Results {
        let Scenario { loads, measured, instances, dying, workers, .. } = &self.scenario;
        let calls = self.calls.lock();
        let percent_good = |is_meant: &dyn Fn(&Call) -> bool| {
            let meant = || calls.iter().filter(|call| is_meant(call));
            100.0 * meant().filter(|call| call.is_good).count() as f64 / meant().count().max(1) as f64
        };
        let of_load = |load| percent_good(&|call| call.load == load && measured.contains(&call.began_at));

        let living: u8 = (0..).zip(instances).filter(|(cluster, _)| Some(*cluster) != *dying).map(|(_, n)| n).sum();
        let worker_secs = f64::from(living) * *workers as f64 * (measured.end - measured.start);

        let reached_by = |caller: Host| {
            let own = calls.iter().filter(|call| call.caller == caller);
            own.flat_map(|call| &call.reached).collect::<BTreeSet<_>>().len()
        };
        let callers: BTreeSet<Host> = calls.iter().map(|call| call.caller).collect();

        let at_standby = |load| {
            let own = calls.iter().filter(|call| call.load == load);
            let mut times = own.filter(|call| call.reached.iter().any(|at| at.0 == STANDBY)).map(|call| call.began_at);
            let first = times.next()?;
            Some(first..times.next_back().unwrap_or(first))
        };

        let labels = ServiceLabels { service: SERVICE.into() };
        let running = self.federation.running();
        Results {
            before: percent_good(&|call| call.began_at + loads[call.load].patience_secs < 0.0),
            all: percent_good(&|call| measured.contains(&call.began_at)),
            good: (0..loads.len()).map(of_load).collect(),
            busy: 100.0 * *self.busy_secs.lock() / worker_secs,
            arrived: [0, 1, 2]
                .map(|cluster| calls.iter().flat_map(|call| &call.reached).filter(|at| at.0 == cluster).count()),
            at_standby: (0..loads.len()).map(at_standby).collect(),
            instances_per_caller: callers.into_iter().map(reached_by).max().unwrap_or(0),
            duplicates: calls.iter().filter(|call| call.reached.len() > call.sent).count(),
            ejections: running
                .planes
                .values()
                .map(|plane| plane.metrics().ejections.get_or_create(&labels).get())
                .sum(),
            reported_until,
        }
    }

    async fn serve(self: Arc<Self>, host: Host) {
        let mut accepted = self.network.listen(host.at(PORT));
        if self.scenario.loads.iter().any(|load| load.work == Work::Recurse) {
            tokio::spawn(self.clone().serve_outbound(host));
        }

        let workers = Arc::new(Semaphore::new(self.scenario.workers));
        while let Some(stream) = accepted.recv().await {
            let instance = Instance { run: self.clone(), host, workers: workers.clone() };
            if self.scenario.is_grpc {
                tokio::spawn(instance.answer_grpc(stream));
            } else {
                tokio::spawn(instance.answer_http(stream));
            }
        }
    }

    /// Gives an instance's sidecar a port for the instance's own calls.
    async fn serve_outbound(self: Arc<Self>, host: Host) {
        sleep_until(self.began).await;
        let plane = self.federation.running().planes[&host].clone();
        let role = ListenerRole::Service { name: SERVICE.parse().expect("valid"), port: PORT, extent: Extent::Cluster };
        BoundListener::bind(host.at(OUTBOUND_PORT), plane, role).expect("bound").serve(Default::default()).await;
    }

    async fn keep_calling(self: Arc<Self>, host: Host) {
        let own: Vec<(usize, f64)> = {
            let calls = self.calls.lock();
            calls
                .iter()
                .enumerate()
                .filter(|(_, call)| call.caller == host)
                .map(|(n, call)| (n, call.began_at))
                .collect()
        };
        for (number, began_at) in own {
            sleep_until(self.instant(began_at)).await;
            tokio::spawn(self.clone().call_with_retries(host, number));
        }
    }

    async fn call_with_retries(self: Arc<Self>, host: Host, number: usize) {
        let load = &self.scenario.loads[self.calls.lock()[number].load];
        for _ in 0..load.tries {
            let answered = timeout(self.duration(load.patience_secs), self.call(host, number, load.work)).await;
            if matches!(answered, Ok(Ok(true))) {
                self.calls.lock()[number].is_good = true;
                return;
            }
        }
    }

    /// Returns whether a call has succeeded.
    fn call(&self, host: Host, number: usize, work: Work) -> BoxFuture<'_, io::Result<bool>> {
        Box::pin(async move {
            self.calls.lock()[number].sent += 1;
            let path = format!("/{work:?}/{number}{}", if work == Work::Health { "/healthz" } else { "" });
            let stream = TcpStream::connect(host.at(OUTBOUND_PORT)).await?;
            if self.scenario.is_grpc {
                return call_grpc(stream, &path).await.map_err(io::Error::other);
            }

            let mut stream = BufReader::with_capacity(1_024, stream);
            if self.scenario.is_tcp {
                stream
                    .write_all(format!("CONNECT {AUTHORITY} HTTP/1.1\r\nhost: {AUTHORITY}\r\n\r\n").as_bytes())
                    .await?;
                read_head(&mut stream).await?;
            }
            let load = self.calls.lock()[number].load;
            let method = if self.scenario.loads[load].is_read { "GET" } else { "POST" };
            let request = format!("{method} {path} HTTP/1.1\r\nhost: {AUTHORITY}\r\ncontent-length: 4\r\n\r\n\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let status = read_head(&mut stream).await?;
            if work == Work::Stream && status == "200" {
                self.calls.lock()[number].is_good = true;
                std::future::pending::<()>().await;
            }
            Ok(status == "200")
        })
    }
}

async fn call_grpc(stream: TcpStream, path: &str) -> Result<bool, h2::Error> {
    let (mut sender, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);

    let request = Request::post(format!("http://{AUTHORITY}{path}")).header("content-type", "application/grpc");
    let (response, mut body) = sender.send_request(request.body(()).expect("valid"), false)?;
    body.send_data(Bytes::from_static(&[0; 5]), true)?;

    let trailers = response.await?.into_body().trailers().await?;
    Ok(trailers.is_some_and(|trailers| trailers["grpc-status"] == "0"))
}
