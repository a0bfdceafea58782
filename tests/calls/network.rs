//! In-memory TCP between simulated processes that can be frozen or killed. A spawned task inherits its parent task's
//! process.

mod socket;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isthmus_proxy::net::tcp::{self, TcpStream};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use socket::Socket;
use tokio::runtime::{Builder, RngSeed};
use tokio::sync::mpsc;
use tokio::task::{self, Id};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::federation::EAST_WEST;

/// The time after which a lost SYN is sent again.
const SYN_RETRANSMIT_DELAY: Duration = Duration::from_secs(1);

pub(super) type Pid = usize;

/// The third byte of an address. Hosts that share it are in one cluster.
pub(super) type Subnet = u8;

fn subnet_of(host: IpAddr) -> Subnet {
    match host {
        IpAddr::V4(host) => host.octets()[2],
        IpAddr::V6(_) => unreachable!("simulated hosts have IPv4 addresses"),
    }
}

struct Process {
    host: IpAddr,
    /// Until this time the process reads and sends nothing. Its kernel still accepts connections, and its timers still
    /// run.
    frozen_until: Instant,
    killed: CancellationToken,
    /// The number of writes that the process has sent and received, and of the SYNs that it has sent.
    messages: usize,
}

/// One direction between two hosts that delivers nothing for a while.
#[derive(Clone, Copy)]
pub(super) struct Outage {
    pub(super) until: Instant,
    /// Whether packets are dropped and must be retransmitted. Otherwise they are only delayed.
    pub(super) drops: bool,
}

/// A NAT that forgets idle flows. It drops the inbound packets of a forgotten flow.
#[derive(Clone, Copy)]
pub(super) struct Nat {
    pub(super) idle_timeout: Duration,
    /// Whether an outbound packet of a forgotten flow is answered with a reset. Otherwise it is dropped too.
    pub(super) resets: bool,
}

/// A NAT's entry for a connection that was opened from behind it.
struct Flow {
    subnet: Subnet,
    active_at: Instant,
    /// Whether the server has sent anything. Until then the flow does not expire, which stands for the TCP keepalive of
    /// unused dial-back connections.
    has_answer: bool,
    is_forgotten: bool,
}

enum Segment {
    Data(Bytes),
    End,
    Reset,
}

/// One end of a connection. The ids of the two ends differ only in the lowest bit.
struct End {
    process: Pid,
    /// The segments in flight to this end, each with its arrival time and whether it still needs a retransmission.
    incoming: VecDeque<(Instant, Segment, bool)>,
    reader: Option<Waker>,
    resets_on_close: bool,
}

struct State {
    rng: StdRng,
    processes: Vec<Process>,
    tasks: HashMap<Id, Pid>,
    /// The process that is being started.
    starting: Option<Pid>,
    listeners: BTreeMap<SocketAddr, (Pid, mpsc::Sender<TcpStream>)>,
    balancers: BTreeMap<SocketAddr, Vec<SocketAddr>>,
    outages: BTreeMap<(IpAddr, IpAddr), Outage>,
    /// The directions in which a firewall drops new connections. Open ones go on working.
    firewalls: BTreeSet<(Subnet, Subnet)>,
    /// The times until which a subnet's new connections to other subnets are refused.
    refusals: BTreeMap<Subnet, Instant>,
    nats: BTreeMap<Subnet, Nat>,
    /// The open connections from behind NATs, by the id of the client's end.
    flows: BTreeMap<u64, Flow>,
    /// The delay between two clusters, in one direction.
    distance: Duration,
    /// The ends that are open.
    ends: BTreeMap<u64, End>,
    connections: u64,
    /// A token per task. Each of the task's sockets to a gateway holds a clone, so the reference count gives their
    /// number.
    sockets: HashMap<Id, Arc<()>>,
    peak_sockets: usize,
}

#[derive(Clone)]
pub(super) struct Network(Arc<Mutex<State>>);

impl Network {
    /// Runs `scenario` on a paused clock, with a new network. All randomness derives from `seed`.
    pub(super) fn run<T>(seed: u64, life: impl AsyncFnOnce(Self) -> T) -> T {
        let mut rng = StdRng::seed_from_u64(seed);
        let distance = Duration::from_millis(rng.gen_range(2..60));
        let state = State {
            rng,
            processes: Vec::new(),
            tasks: HashMap::new(),
            starting: None,
            listeners: BTreeMap::new(),
            balancers: BTreeMap::new(),
            outages: BTreeMap::new(),
            firewalls: BTreeSet::new(),
            refusals: BTreeMap::new(),
            nats: BTreeMap::new(),
            flows: BTreeMap::new(),
            distance,
            ends: BTreeMap::new(),
            connections: 0,
            sockets: HashMap::new(),
            peak_sockets: 0,
        };
        let network = Self(Arc::new(Mutex::new(state)));
        let inheriting = network.clone();
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed.to_be_bytes()))
            .on_task_spawn(move |new| {
                let mut state = inheriting.lock();
                let parent = state.starting.or_else(|| state.tasks.get(&task::try_id()?).copied());
                state.tasks.extend(parent.map(|process| (new.id(), process)));
            })
            .build()
            .expect("a runtime");
        tcp::set_simulated_network(Some(Arc::new(network.clone())));
        let result = runtime.block_on(life(network));
        tcp::set_simulated_network(None);
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// A random number below `bound`.
    pub(super) fn random_below(&self, bound: usize) -> usize {
        self.lock().rng.gen_range(0..bound)
    }

    pub(super) fn one_of<T: Copy>(&self, all: &[T]) -> T {
        all[self.random_below(all.len())]
    }

    /// The round-trip time between two clusters.
    pub(super) fn round_trip(&self) -> Duration {
        2 * self.lock().distance
    }

    /// Starts a process on `host`. `main` gets a token that is cancelled when it is killed.
    pub(super) fn start<F: Future<Output = ()> + Send + 'static>(
        &self,
        host: IpAddr,
        main: impl FnOnce(CancellationToken) -> F,
    ) -> Pid {
        self.start_with(host, |killed| ((), main(killed))).0
    }

    /// Starts a process in two steps: `prepare` may spawn its first tasks, and returns a result and its main task.
    pub(super) fn start_with<T, F: Future<Output = ()> + Send + 'static>(
        &self,
        host: IpAddr,
        prepare: impl FnOnce(CancellationToken) -> (T, F),
    ) -> (Pid, T) {
        let killed = CancellationToken::new();
        let pid = self.lock().processes.len();
        self.lock().processes.push(Process { host, frozen_until: Instant::now(), killed: killed.clone(), messages: 0 });

        self.lock().starting = Some(pid);
        let (result, main) = prepare(killed.clone());
        tokio::spawn(killed.run_until_cancelled_owned(Box::pin(main)));
        self.lock().starting = None;
        (pid, result)
    }

    /// Closes the sockets of a process as the kernel does, before any of its destructors runs.
    pub(super) fn kill(&self, pid: Pid) {
        let mut state = self.lock();
        let own: Vec<u64> = state.ends.iter().filter(|(_, end)| end.process == pid).map(|(id, _)| *id).collect();
        own.into_iter().for_each(|end| state.close(end));
        state.processes[pid].killed.cancel();
    }

    pub(super) fn freeze(&self, pid: Pid, until: Instant) {
        let process = &mut self.lock().processes[pid];
        process.frozen_until = process.frozen_until.max(until);
    }

    pub(super) fn is_running(&self, pid: Pid) -> bool {
        let process = &self.lock().processes[pid];
        !process.killed.is_cancelled() && process.frozen_until <= Instant::now()
    }

    pub(super) fn interrupt(&self, from: IpAddr, to: IpAddr, outage: Outage) {
        self.lock().outages.insert((from, to), outage);
    }

    pub(super) fn remaining_outage(&self, from: IpAddr, to: IpAddr) -> Duration {
        self.lock().outage((from, to)).map_or(Duration::ZERO, |outage| outage.until - Instant::now())
    }

    /// Drops the new connections from one subnet to another. Returns false if they were dropped already.
    pub(super) fn add_firewall(&self, from: Subnet, to: Subnet) -> bool {
        self.lock().firewalls.insert((from, to))
    }

    pub(super) fn remove_firewall(&self, from: Subnet, to: Subnet) {
        self.lock().firewalls.remove(&(from, to));
    }

    /// Refuses the new connections from `subnet` to other subnets for a while, as a proxy without free ports does.
    pub(super) fn refuse_connections_from(&self, subnet: Subnet, until: Instant) {
        self.lock().refusals.insert(subnet, until);
    }

    /// Sends the connections that `subnet` opens from now on through a NAT.
    pub(super) fn add_nat(&self, subnet: Subnet, nat: Nat) {
        self.lock().nats.insert(subnet, nat);
    }

    /// Makes the NAT of `subnet` forget all flows, as a restart or a new public address does.
    pub(super) fn forget_flows(&self, subnet: Subnet) {
        for flow in self.lock().flows.values_mut().filter(|flow| flow.subnet == subnet) {
            flow.is_forgotten = true;
        }
    }

    /// Resets the connections between two hosts as a firewall does. The bytes that have passed it still reach `far`.
    pub(super) fn reset(&self, near: IpAddr, far: IpAddr) {
        let mut state = self.lock();
        let host = |end: u64| state.ends.get(&end).map(|end| state.processes[end.process].host);
        let ends: Vec<u64> =
            state.ends.keys().copied().filter(|end| host(*end) == Some(near) && host(end ^ 1) == Some(far)).collect();
        for end in ends {
            state.send(end, Segment::Reset);
            state.ends.entry(end).and_modify(|end| end.incoming.clear());
            state.deliver(end, (Instant::now(), Segment::Reset, false));
        }
    }

    /// Puts a load balancer at `address`. It skips only backends that are not listening.
    pub(super) fn add_load_balancer(&self, address: SocketAddr, backends: Vec<SocketAddr>) {
        self.lock().balancers.insert(address, backends);
    }

    /// Returns the number of messages that a process has sent or received, and the number of its open connections.
    pub(super) fn traffic_of(&self, pid: Pid) -> (usize, usize) {
        let state = self.lock();
        (state.processes[pid].messages, state.ends.values().filter(|end| end.process == pid).count())
    }

    /// The most sockets to gateways that one task had at once. Each dial has a task of its own.
    pub(super) fn peak_sockets_per_task(&self) -> usize {
        self.lock().peak_sockets
    }

    async fn open(self, to: SocketAddr) -> io::Result<TcpStream> {
        let (own, host, to, token) = self.lock().begin_connect(to);
        while !self.is_running(own) || !self.lock().send_syn(own, to.ip()) {
            sleep(SYN_RETRANSMIT_DELAY).await;
        }
        let subnet = subnet_of(host);
        let leaves_subnet = subnet != subnet_of(to.ip());
        if leaves_subnet && self.lock().refusals.get(&subnet).is_some_and(|until| *until > Instant::now()) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        let delay = self.lock().delay((host, to.ip()));
        sleep(2 * delay).await;
        let mut state = self.lock();
        let listener = state.listener(to).filter(|_| !state.processes[own].killed.is_cancelled());
        let (server, accept) = listener.ok_or(ErrorKind::ConnectionRefused)?;
        state.connections += 1;
        let id = 2 * state.connections;
        let from = SocketAddr::new(host, 40_000);
        if leaves_subnet && state.nats.contains_key(&subnet) {
            state.flows.insert(id, Flow { subnet, active_at: Instant::now(), has_answer: false, is_forgotten: false });
        }
        let mut end = |id, process, addresses, _token| {
            state.ends.insert(id, End { process, incoming: VecDeque::new(), reader: None, resets_on_close: false });
            let timer = Mutex::new(Box::pin(sleep_until(Instant::now())));
            TcpStream::Simulated(Box::new(Socket { network: self.clone(), id, addresses, timer, _token }))
        };
        let near = end(id, own, (from, to), token);
        let far = end(id + 1, server, (to, from), None);
        drop(state);
        accept.try_send(far).map_err(|_| ErrorKind::ConnectionRefused)?;
        Ok(near)
    }
}

impl tcp::VirtualNetwork for Network {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(self.clone().open(to))
    }

    fn listen(&self, address: SocketAddr) -> mpsc::Receiver<TcpStream> {
        let (accept, accepted) = mpsc::channel(1_024);
        let own = self.lock().tasks[&task::id()];
        self.lock().listeners.insert(address, (own, accept));
        accepted
    }

    fn seed(&self) -> u64 {
        self.lock().rng.r#gen()
    }
}

impl State {
    fn listener(&self, address: SocketAddr) -> Option<(Pid, mpsc::Sender<TcpStream>)> {
        let is_open = |(pid, accept): &&(Pid, mpsc::Sender<_>)| {
            !accept.is_closed() && !self.processes[*pid].killed.is_cancelled()
        };
        self.listeners.get(&address).filter(is_open).cloned()
    }

    /// Returns the calling process, its host, the chosen backend, and a guard that counts the task's open sockets to
    /// gateways.
    fn begin_connect(&mut self, to: SocketAddr) -> (Pid, IpAddr, SocketAddr, Option<Arc<()>>) {
        let own = self.tasks[&task::id()];
        let token = (to.port() == EAST_WEST).then(|| self.sockets.entry(task::id()).or_default().clone());
        self.peak_sockets = self.peak_sockets.max(token.as_ref().map_or(0, |token| Arc::strong_count(token) - 1));
        let mut backends = self.balancers.get(&to).cloned().unwrap_or_default();
        backends.retain(|backend| self.listener(*backend).is_some());
        let to = if backends.is_empty() { to } else { backends[self.rng.gen_range(0..backends.len())] };
        (own, self.processes[own].host, to, token)
    }

    /// Returns whether a SYN and its answer arrive.
    fn send_syn(&mut self, from: Pid, to: IpAddr) -> bool {
        self.processes[from].messages += 1;
        let host = self.processes[from].host;
        let is_cut = self.outage((host, to)).is_some() || self.outage((to, host)).is_some();
        !is_cut && !self.firewalls.contains(&(subnet_of(host), subnet_of(to)))
    }

    /// Passes a segment of the end `from` through its connection's NAT, if it has one. Returns whether it gets through.
    fn translate(&mut self, from: u64) -> bool {
        let client = from & !1;
        let Some(flow) = self.flows.get_mut(&client) else { return true };
        let nat = self.nats[&flow.subnet];
        flow.is_forgotten |= flow.has_answer && flow.active_at.elapsed() > nat.idle_timeout;
        if !flow.is_forgotten {
            flow.active_at = Instant::now();
            flow.has_answer |= from != client;
            return true;
        }
        if from == client && nat.resets {
            self.deliver(client, (Instant::now() + 2 * self.distance, Segment::Reset, false));
        }
        false
    }

    fn outage(&self, way: (IpAddr, IpAddr)) -> Option<Outage> {
        self.outages.get(&way).copied().filter(|outage| outage.until > Instant::now())
    }

    /// Returns the one-way delay between two hosts.
    fn delay(&self, way: (IpAddr, IpAddr)) -> Duration {
        match way {
            (from, to) if from == to => Duration::ZERO,
            (from, to) if subnet_of(from) == subnet_of(to) => Duration::from_millis(1),
            _ => self.distance,
        }
    }

    fn send(&mut self, from: u64, segment: Segment) {
        for end in [from, from ^ 1].iter().filter_map(|end| self.ends.get(end)) {
            self.processes[end.process].messages += 1;
        }
        if !self.translate(from) {
            return;
        }
        let process = |end| self.ends.get(&end).map(|end| &self.processes[end.process]);
        let (Some(sender), Some(receiver)) = (process(from), process(from ^ 1)) else {
            return self.deliver(from, (Instant::now(), Segment::Reset, false));
        };
        let way = (sender.host, receiver.host);
        let sent = sender.frozen_until.max(Instant::now());
        // Model slow start after an outage: TCP sends one segment, then doubles the number each round trip (RFC 5681
        // §3.1). A request can thus arrive well before its cancellation.
        let slow_start = 2 * self.delay(way) * (1 + self.ends[&(from ^ 1)].incoming.len()).ilog2();
        let (passes, is_dropped) =
            self.outage(way).map_or((sent, false), |outage| (sent.max(outage.until + slow_start), outage.drops));
        self.deliver(from ^ 1, (passes + self.delay(way), segment, is_dropped));
    }

    fn deliver(&mut self, to: u64, segment: (Instant, Segment, bool)) {
        if let Some(end) = self.ends.get_mut(&to) {
            end.incoming.push_back(segment);
            end.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    fn close(&mut self, id: u64) {
        let (Some(end), now) = (self.ends.get(&id), Instant::now()) else { return };
        let is_reset =
            end.resets_on_close || matches!(end.incoming.front(), Some((at, Segment::Data(_), _)) if *at <= now);
        if let Some(peer) = self.ends.get_mut(&(id ^ 1)).filter(|_| is_reset) {
            let lost = peer.incoming.iter().position(|(at, _, is_dropped)| *is_dropped && *at > now);
            peer.incoming.truncate(lost.unwrap_or(usize::MAX));
        }
        self.send(id, if is_reset { Segment::Reset } else { Segment::End });
        self.ends.remove(&id).and_then(|end| end.reader).into_iter().for_each(Waker::wake);
        if !self.ends.contains_key(&(id ^ 1)) {
            self.flows.remove(&(id & !1));
        }
    }
}
