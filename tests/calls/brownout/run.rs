//! The applications and callers of one scenario. All calls are POSTs, so that retries cannot mask a bad load-balancing
//! decision.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::registry::command::Command;
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::service::ExportedOptions;
use isthmus_model::view::Extent;
use isthmus_proxy::listeners::{BoundListener, ListenerRole};
use isthmus_proxy::metrics::ServiceLabels;
use isthmus_proxy::net::tcp::{TcpStream, VirtualNetwork as _};
use isthmus_settings::sidecar::{INBOUND_PORT, OUTBOUND_PORT};
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::HEALTHY;
use crate::simulation::applications::{Stream, read_head, set_incomplete};
use crate::simulation::federation::{FIRST_CLIENT, Federation, GATEWAYS, Host};
use crate::simulation::network::Network;

const SERVICE: &str = "shop/app";
const PORT: u16 = 80;
/// The time for the processes to discover each other, and the duration of traffic before the fault, for one caller and
/// for many.
const STARTUP_TIME: Duration = Duration::from_secs(2);
const WARM_UP: [Duration; 2] = [Duration::from_secs(6), Duration::from_secs(15)];
const GOOD_LATENCY_MAX: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Half of an upload's body. The client pauses between the two halves.
static UPLOAD_PART: [u8; 70_000] = [0; 70_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Status(u16),
    Reset,
    /// Each connection is closed as soon as it is accepted.
    Close,
    /// A call that would wait long for a slot gets 503.
    Shed,
    /// The applications are killed.
    Dead,
}

/// The instances of one cluster during the fault. Before the fault, they are [`HEALTHY`].
#[derive(Clone, Copy)]
pub(super) struct Side {
    pub(super) instances: u8,
    /// The number of faulty instances. Each fails `percent` percent of its calls immediately with `fault`.
    pub(super) faulty: u8,
    pub(super) percent: usize,
    pub(super) fault: Fault,
    pub(super) latency_ms: u64,
    /// The number of calls that one instance serves concurrently. Further calls queue.
    pub(super) slots: usize,
}

/// A kind of call that is always slow or always fails, in every cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AtypicalCall {
    LongPoll,
    SlowPath,
    FailingPath,
    Invalid,
    Upload,
}

#[derive(Clone)]
pub(super) struct Scenario {
    pub(super) sides: [Side; 3],
    /// The fault's duration in seconds. `measured` is the measurement window, in seconds after the fault begins.
    pub(super) fault_secs: u64,
    pub(super) measured: Range<u64>,
    pub(super) callers: u8,
    /// The total calls per second of the near callers. `far_rate` is the rate of a caller in `c1` whose calls stay in
    /// `c1`.
    pub(super) rate: u32,
    pub(super) far_rate: u32,
    /// The kind of atypical call to mix in, and its percentage of all calls.
    pub(super) atypical: Option<(AtypicalCall, usize)>,
    pub(super) is_tcp: bool,
    /// Whether the near callers use the ClusterIP.
    pub(super) is_local: bool,
    pub(super) fails_over: bool,
    pub(super) settings: [ExportedOptions; 3],
    pub(super) policy: TrafficPolicy,
    pub(super) evacuated: Option<&'static str>,
}

#[derive(Debug)]
pub(super) struct Results {
    /// The percentage of all clusters' calls, excluding atypical calls, that succeeded in time.
    pub(super) good: f64,
    /// The upper bound on `good` if the same calls had stayed in their clusters. Assumes a lasting fault of all
    /// instances.
    pub(super) good_without_failover: f64,
    /// The percentage of the calls that an application has read.
    pub(super) arrived: f64,
    /// The percentage of the near callers' calls that went to another cluster. `swing` is its range over two-second
    /// windows.
    pub(super) far: f64,
    pub(super) swing: f64,
    pub(super) ejections: u64,
}

struct Call {
    began: Instant,
    from: u8,
    atypical: Option<AtypicalCall>,
    /// A random number below 100 for each cluster. The call hits the fault there if the number is below
    /// [`Side::percent`].
    draws: [usize; 3],
    arrived_in: Option<u8>,
    is_good: bool,
}

struct Run {
    scenario: Scenario,
    network: Network,
    fault_at: Instant,
    calls: Mutex<Vec<Call>>,
}

impl Scenario {
    pub(super) fn new(sides: [Side; 3]) -> Self {
        Self {
            sides,
            fault_secs: 1_000,
            measured: 10..30,
            callers: 1,
            rate: 40,
            far_rate: Default::default(),
            atypical: Default::default(),
            is_tcp: Default::default(),
            is_local: false,
            fails_over: Default::default(),
            settings: Default::default(),
            policy: Default::default(),
            evacuated: Default::default(),
        }
    }

    /// Measures from the start of the fault, so that trial calls to other clusters are included.
    pub(super) fn measured_from_start(self) -> Self {
        Self { measured: 0..10, ..self }
    }

    fn catalog(&self, cluster: u8, machines: &[Host], is_meshed: bool) -> LocalCatalog {
        let endpoint = |host: &Host| {
            let sidecar = is_meshed.then_some(INBOUND_PORT);
            json!({"address": host.ip(), "ports": {"80": PORT}, "sidecar_port": sidecar, "workload": SERVICE, "ready": true})
        };
        let service = json!({
            "endpoints": machines.iter().map(endpoint).collect::<Vec<_>>(), "exported": true, "fails_over": self.fails_over,
            "ports": [{"port": PORT, "protocol": if self.is_tcp { "tcp" } else { "http" }}],
            "settings": self.settings[usize::from(cluster)],
        });
        let mut catalog = LocalCatalog::default();
        let name = || SERVICE.parse().expect("valid");
        if !machines.is_empty() {
            catalog.services.insert(name(), serde_json::from_value(service).expect("a service"));
        }
        catalog.traffic.insert(name(), Arc::new(self.policy.clone()));
        catalog
    }

    pub(super) async fn run(self, network: Network) -> Results {
        let federation = Federation::new(network.clone());
        let fault_at = Instant::now() + STARTUP_TIME + WARM_UP[usize::from(self.callers > 1)];
        let run = Arc::new(Run { scenario: self.clone(), network: network.clone(), fault_at, calls: Mutex::default() });
        let mut doomed = Vec::new();
        for (cluster, side) in (0..).zip(self.sides) {
            let machines: Vec<_> = (0..side.instances).map(|n| Host(cluster, 21 + n)).collect();
            let is_meshed = network.random_below(2) == 0;
            federation.catalogs[usize::from(cluster)]
                .send_replace(Arc::new(self.catalog(cluster, &machines, is_meshed)));
            for (number, host) in (0..).zip(machines) {
                let pid = network
                    .start(host.ip(), |_| run.clone().serve(host, if number < side.faulty { side } else { HEALTHY }));
                doomed.extend((side.fault == Fault::Dead).then_some(pid));
                if is_meshed {
                    federation.launch_sidecar(host);
                }
            }
        }
        federation.start(
            self.evacuated.map(|name| Command::Evacuate { cluster: name.parse().expect("valid"), percent: 100 }),
        );
        let has_sidecars = self.callers > 1 || network.random_below(3) > 0;
        let near = (0..self.callers).map(|n| if has_sidecars { Host(0, FIRST_CLIENT + n) } else { GATEWAYS[0] });
        let near = near.map(|host| (host, self.rate / u32::from(self.callers)));
        for (host, rate) in near.chain([(Host(1, FIRST_CLIENT), self.far_rate)]).filter(|(_, rate)| *rate > 0) {
            if host != GATEWAYS[0] {
                federation.launch_sidecar(host);
            }
            network.start(host.ip(), |_| run.clone().keep_calling(federation.clone(), host, rate));
        }
        sleep_until(fault_at).await;
        doomed.into_iter().for_each(|pid| network.kill(pid));
        sleep_until(run.after(self.measured.end) + CALL_TIMEOUT).await;
        let labels = ServiceLabels { service: SERVICE.into() };
        run.results(
            federation.running().planes.values().map(|one| one.metrics().ejections.get_or_create(&labels).get()).sum(),
        )
    }
}

impl Run {
    fn after(&self, seconds: u64) -> Instant {
        self.fault_at + Duration::from_secs(seconds)
    }

    fn results(&self, ejections: u64) -> Results {
        let calls = self.calls.lock();
        let measured = &self.scenario.measured;
        let percent = |seconds: &Range<u64>, holds: &dyn Fn(&Call) -> Option<bool>| {
            let within =
                calls.iter().filter(|call| (self.after(seconds.start)..self.after(seconds.end)).contains(&call.began));
            let all: Vec<bool> = within.filter_map(holds).collect();
            100.0 * all.iter().filter(|holds| **holds).count() as f64 / all.len().max(1) as f64
        };
        let far =
            |seconds: &Range<u64>| percent(seconds, &|call| (call.from == 0).then_some(call.arrived_in > Some(0)));
        let is_good_at_home = |call: &Call| {
            let side = self.scenario.sides[usize::from(call.from)];
            let draw = call.draws[usize::from(call.from)];
            Some(draw >= side.percent && Duration::from_millis(side.latency_ms) < GOOD_LATENCY_MAX)
        };
        let periods = measured.clone().step_by(2).map(|from| far(&(from..from + 2)));
        let swing = periods.clone().fold(0.0, f64::max) - periods.fold(100.0, f64::min);
        Results {
            good: percent(measured, &|call| call.atypical.is_none().then_some(call.is_good)),
            good_without_failover: percent(measured, &is_good_at_home),
            arrived: percent(measured, &|call| Some(call.arrived_in.is_some())),
            far: far(measured),
            swing,
            ejections,
        }
    }

    async fn serve(self: Arc<Self>, host: Host, side: Side) {
        let mut accepted = self.network.listen(host.at(PORT));
        let slots = Arc::new(Semaphore::new(side.slots));
        while let Some(stream) = accepted.recv().await {
            if side.fault == Fault::Close && Instant::now() >= self.fault_at {
                continue;
            }
            tokio::spawn(self.clone().answer(host, side, slots.clone(), BufReader::with_capacity(1_024, stream)));
        }
    }

    async fn answer(
        self: Arc<Self>,
        host: Host,
        faulty: Side,
        slots: Arc<Semaphore>,
        mut stream: Stream,
    ) -> io::Result<()> {
        loop {
            let number = read_head(&mut stream).await?.rsplit('/').next().and_then(|last| last.parse::<usize>().ok());
            let (atypical, draw) = {
                let call = &mut self.calls.lock()[number.expect("a number")];
                call.arrived_in = Some(host.0);
                (call.atypical, call.draws[usize::from(host.0)])
            };
            let side = if (self.fault_at..self.after(self.scenario.fault_secs)).contains(&Instant::now()) {
                faulty
            } else {
                HEALTHY
            };
            let work = async |latency_ms| {
                let wait = Duration::from_millis(if side.fault == Fault::Shed { 100 } else { 1_000_000 });
                let Ok(_slot) = timeout(wait, slots.acquire()).await else { return 503 };
                sleep(Duration::from_millis(latency_ms)).await;
                200
            };
            let status = match atypical {
                Some(AtypicalCall::LongPoll) => work(self.network.random_below(4_000) as u64).await,
                Some(AtypicalCall::SlowPath) => work(2_000).await,
                Some(AtypicalCall::FailingPath) => 500,
                Some(AtypicalCall::Invalid) => 400,
                Some(AtypicalCall::Upload) => {
                    stream.read_exact(&mut vec![0; 2 * UPLOAD_PART.len()]).await.map(|_| 200)?
                }
                None if draw >= side.percent => work(side.latency_ms).await,
                None => {
                    set_incomplete(&stream, side.fault == Fault::Reset);
                    let Fault::Status(status) = side.fault else { return Ok(()) };
                    status
                }
            };
            stream.write_all(format!("HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n").as_bytes()).await?;
        }
    }

    /// Begins calls at a fixed rate, whether or not earlier ones have ended.
    async fn keep_calling(self: Arc<Self>, federation: Arc<Federation>, host: Host, rate: u32) {
        sleep(STARTUP_TIME).await;
        // This listener simulates the ClusterIP, to which a kernel would redirect.
        let role = ListenerRole::Service { name: SERVICE.parse().expect("valid"), port: PORT, extent: Extent::Cluster };
        let local = BoundListener::bind(host.at(PORT), federation.running().planes[&host].clone(), role);
        tokio::spawn(local.expect("bound").serve(Default::default()));
        let mut began = Instant::now() + Duration::from_millis(self.network.random_below(1_000) as u64) / rate;
        while began < self.after(self.scenario.measured.end) {
            sleep_until(began).await;
            let atypical = self
                .scenario
                .atypical
                .filter(|(_, percent)| self.network.random_below(100) < *percent)
                .map(|(atypical, _)| atypical);
            let run = self.clone();
            let number = self.calls.lock().len();
            let draws = [100; 3].map(|bound| self.network.random_below(bound));
            self.calls.lock().push(Call { began, from: host.0, atypical, draws, arrived_in: None, is_good: false });
            tokio::spawn(async move {
                let status = timeout(CALL_TIMEOUT, run.call(host, number, atypical)).await;
                run.calls.lock()[number].is_good =
                    matches!(status, Ok(Ok(status)) if status == "200") && began.elapsed() < GOOD_LATENCY_MAX;
            });
            began += Duration::from_secs(1) / rate;
        }
    }

    async fn call(&self, host: Host, number: usize, atypical: Option<AtypicalCall>) -> io::Result<String> {
        let name = format!("app.shop.svc.clusterset.local:{PORT}");
        let port = if self.scenario.is_local || host.0 > 0 { PORT } else { OUTBOUND_PORT };
        let mut stream = BufReader::with_capacity(1_024, TcpStream::connect(host.at(port)).await?);
        if self.scenario.is_tcp {
            stream.write_all(format!("CONNECT {name} HTTP/1.1\r\nhost: {name}\r\n\r\n").as_bytes()).await?;
            read_head(&mut stream).await?;
            // Let a server that closes immediately do so before sending: unread bytes would turn its close into a
            // reset.
            if timeout(Duration::from_millis(10), stream.read_u8()).await.is_ok() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        // Uploads use the path of ordinary calls, so that only their size distinguishes them.
        let (path, parts) = if atypical == Some(AtypicalCall::Upload) { (None, 2) } else { (atypical, 0) };
        let length = parts * UPLOAD_PART.len();
        stream
            .write_all(
                format!("POST /{path:?}/{number} HTTP/1.1\r\nhost: {name}\r\ncontent-length: {length}\r\n\r\n")
                    .as_bytes(),
            )
            .await?;
        for _ in 0..parts {
            stream.write_all(&UPLOAD_PART).await?;
            sleep(if Instant::now() < self.fault_at { Duration::ZERO } else { CALL_TIMEOUT / 3 }).await;
        }
        read_head(&mut stream).await
    }
}
