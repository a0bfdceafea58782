//! Registry clients that make conflicting writes to a few keys, and record the results in a history.

use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::member::EnrollError;
use isthmus_identity::BearerToken;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::service::{AppProtocol, Export, ServicePort};
use isthmus_settings::registry::JoinTimeouts;
use isthmus_tests::history::History;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::host::{GatedListener, Host};
use crate::models::{Action, Key, Op, OpResult};
use crate::setting::{EventLog, Setting};
use crate::world::World;

/// The number of contended services in each cluster.
const SERVICES: u16 = 2;
/// Values that a key may have: few, so that writes repeat values and results are informative.
const VALUES: u16 = 3;
/// Concurrent clients at each gateway.
const CLIENTS_PER_HOST: usize = 2;
/// The longest pause between two operations of a client.
const REST: Duration = Duration::from_millis(1_500);
/// A newcomer's timeouts. Without an answer it retries with the same keys, or gives up.
const NEWCOMER_PATIENCE: JoinTimeouts =
    JoinTimeouts { attempt: Duration::from_secs(5), deadline: Duration::from_secs(5) };
/// Machines of newcomers are numbered from here.
const NEWCOMERS_FROM: usize = 1_000;

/// The history of all clients. Clones share it.
pub(crate) type Seen = Arc<Mutex<History<Op, OpResult>>>;

/// The clients of a world.
pub(crate) struct Clients {
    pub(crate) seen: Seen,
    tasks: JoinSet<()>,
    stop: CancellationToken,
    /// The tokens that newcomers compete for.
    tokens: Vec<BearerToken>,
}

fn service(number: u16) -> isthmus_model::name::ServiceName {
    format!("shop/s{number}").parse().expect("valid")
}

fn cluster(number: usize) -> ClusterName {
    format!("c{number}").parse().expect("valid")
}

fn command(op: Op, last: usize) -> Command {
    match (op.key, op.what) {
        (Key::Export { service: number, .. }, Action::Set(Some(value))) => {
            let port = ServicePort { name: None, port: value, protocol: AppProtocol::Http };
            let export = Export { ports: vec![port], ..Export::default() };
            Command::SetExport { service: service(number), export }
        }
        (Key::Export { service: number, .. }, _) => Command::WithdrawExport { service: service(number) },
        (Key::Draining { cluster: number }, what) => {
            Command::Drain { cluster: cluster(number), draining: what != Action::Set(None) }
        }
        (Key::Administrator | Key::Token { .. }, what) => {
            Command::SetAdministrator { cluster: cluster(last), administrator: what != Action::Set(None) }
        }
    }
}

/// Reads the value of `key` from a registry.
fn look(registry: &Registry, key: Key, last: usize, tokens: &[BearerToken]) -> Option<u16> {
    match key {
        Key::Export { cluster: number, service: name } => {
            let offer = registry.exports().get(&service(name))?.get(&cluster(number))?;
            offer.export.ports.first().map(|port| port.port)
        }
        Key::Draining { cluster: number } => registry.draining_since(&cluster(number)).map(|_| 1),
        Key::Administrator => registry.is_administrator(&cluster(last)).then_some(1),
        Key::Token { number } => {
            let redemptions = &registry.token(&tokens[number].id).ok()?.redemptions;
            let node = registry.nodes().get(&redemptions.first()?.node)?;
            node.gateway.as_str().trim_start_matches("gw-").parse().ok()
        }
    }
}

/// One client, at one gateway.
struct Client {
    number: usize,
    host: usize,
    last: usize,
    door: GatedListener,
    chance: StdRng,
    seen: Seen,
    events: EventLog,
}

impl Client {
    fn next_op(&mut self) -> Op {
        let value = self.chance.gen_range(0..=VALUES);
        let flag = Action::Set((value > 1).then_some(1));
        // The first two clusters administer the federation, so their writes conflict with those of all others.
        let rules = self.host < 2;
        match self.chance.gen_range(0..10) {
            0..2 if rules => Op { key: Key::Administrator, what: flag },
            0..4 => {
                let cluster = if rules { self.chance.gen_range(0..=self.last) } else { self.host };
                Op { key: Key::Draining { cluster }, what: flag }
            }
            _ => {
                let key = Key::Export { cluster: self.host, service: self.chance.gen_range(0..SERVICES) };
                Op { key, what: Action::Set((value > 0).then_some(value)) }
            }
        }
    }

    async fn live(mut self) {
        loop {
            tokio::time::sleep(REST.mul_f64(self.chance.r#gen())).await;
            let Some((handle, life)) = self.door.open() else { continue };
            let op = self.next_op();
            let invocation = self.seen.lock().invoke(self.number, op);
            let command = command(op, self.last);
            let settled = life.run_until_cancelled(handle.try_to_propose(&command)).await.flatten();
            let result = match settled {
                Some(Ok(Outcome::Changed)) => OpResult::Changed,
                Some(Ok(Outcome::Unchanged)) => OpResult::Unchanged,
                // A gateway that restarts with a stale registry reuses a signature's sequence number. `propose` then
                // retries.
                None | Some(Err(Refusal::NotSigned { .. })) => {
                    self.events.record(format!("client {} does not know what became of {op:?}", self.number));
                    continue;
                }
                Some(other) => panic!("{op:?} came to {other:?}"),
            };
            self.events.record(format!("client {}: {op:?}: {result:?}", self.number));
            self.seen.lock().returned(invocation, result);
        }
    }
}

/// Runs a gateway that tries to join with a token that another gateway also has.
async fn try_join(token: BearerToken, number: usize, newcomer: u16, setting: Setting, seen: Seen) {
    let machine = NEWCOMERS_FROM + 10 * number + usize::from(newcomer);
    let host = Host::new(machine, &format!("n{number}"), &format!("gw-{newcomer}"), "r9/z9", &setting);
    let op = Op { key: Key::Token { number }, what: Action::Redeem(newcomer) };
    for _attempt in 0..3 {
        let invocation = seen.lock().invoke(machine, op);
        let result = match host.join(&token, NEWCOMER_PATIENCE).await {
            Ok(_) => OpResult::Admitted,
            Err(EnrollError::Refused(Refusal::TokenUsed)) => OpResult::TokenUsed,
            Err(other) => {
                setting.events.record(format!("newcomer {newcomer} to n{number}: {other}"));
                continue;
            }
        };
        setting.events.record(format!("newcomer {newcomer} to n{number}: {result:?}"));
        seen.lock().returned(invocation, result);
        return;
    }
}

impl Clients {
    /// Starts clients at all gateways of `world`, and mints `tokens` tokens with `uses` uses for newcomers to compete
    /// for.
    pub(crate) async fn start(world: &mut World, tokens: usize, uses: u32) -> Self {
        let last = world.hosts.len() - 1;
        let rules = Command::SetAdministrator { cluster: cluster(1), administrator: true };
        world.handle(0).propose(rules).await.expect("agreed");
        let mut clients = Self {
            seen: Arc::new(Mutex::new(History::new())),
            tasks: JoinSet::new(),
            stop: CancellationToken::new(),
            tokens: Vec::new(),
        };
        for number in 0..tokens {
            let mut token = world.mint(0, &format!("n{number}"), uses).await;
            token.contacts =
                (0..=last).map(|_| crate::host::address(world.chance.gen_range(0..=last)).into()).collect();
            clients.tokens.push(token);
        }
        for number in 0..world.hosts.len() * CLIENTS_PER_HOST {
            let host = number % world.hosts.len();
            let door = world.hosts[host].door.clone();
            let events = world.setting.events.clone();
            let chance = StdRng::seed_from_u64(world.chance.r#gen());
            let client = Client { number, host, last, door, chance, seen: clients.seen.clone(), events };
            let living = clients.stop.clone().run_until_cancelled_owned(Box::pin(client.live()));
            clients.tasks.spawn(async { living.await.unwrap_or_default() });
        }
        clients
    }

    /// Starts two newcomers with the same token.
    pub(crate) fn send_newcomers(&mut self, world: &World, number: usize) {
        let Some(token) = self.tokens.get(number) else { return };
        for newcomer in [1, 2] {
            let setting = world.setting.clone();
            let seen = self.seen.clone();
            self.tasks.spawn(try_join(token.clone(), number, newcomer, setting, seen));
        }
    }

    /// Stops all clients, waits for pending joins, and reads all keys at `host` once it has every committed entry.
    pub(crate) async fn stop(self, world: &World, host: usize) -> History<Op, OpResult> {
        self.stop.cancel();
        // Propagate any client's panic to the test.
        self.tasks.join_all().await;
        world.settle(host).await;
        let mut seen = self.seen.lock();
        let registry = world.handle(host).registry().borrow().clone();
        let last = world.hosts.len() - 1;
        let exports = (0..=last).flat_map(|cluster| (0..SERVICES).map(move |service| Key::Export { cluster, service }));
        let others = (0..=last).map(|cluster| Key::Draining { cluster }).chain([Key::Administrator]);
        let tokens = (0..self.tokens.len()).map(|number| Key::Token { number });
        for key in exports.chain(others).chain(tokens) {
            let invocation = seen.invoke(usize::MAX, Op { key, what: Action::Look });
            let found = look(&registry, key, last, &self.tokens);
            seen.returned(invocation, OpResult::Holds(found));
        }
        std::mem::take(&mut seen)
    }
}
