//! The receiving side of the health stream.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::dial::Dialer;
use isthmus_federation::protocol::LastSpoken;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::health::{PeerHealth, PeerTable, Reach};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_wire::WireError;
use isthmus_wire::health::{self, Offered, Updates};
use isthmus_wire::links;
use isthmus_wire::peer::{HealthRequest, HealthUpdate};
use isthmus_wire::quota::{self, LIMITS_PER_GATEWAY_MAX};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::link::measure_round_trips;
use super::{QUIET_HEARTBEAT, SILENCE_MIN};
use crate::quotas::Quotas;

/// The silence after which a stream is given up although its connection lives. A large update on a slow link takes long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The pause between attempts to reconnect to a gateway that is down.
const RECONNECT_PAUSE: Duration = Duration::from_millis(250);
/// The further pause after an invalid update. The next stream is likely to begin with the same, of up to 32 MiB.
const INVALID_PAUSE: Duration = Duration::from_secs(2);

/// The retries for reopening a broken stream before the gateway counts as down. A gRPC channel may need one failure to
/// notice that its connection is gone. A gateway that was killed refuses each retry at once.
const REOPENINGS: u32 = 2;
/// The pause between those retries.
const REOPENING_PAUSE: Duration = Duration::from_millis(20);

/// Watches every other gateway of the registry.
pub struct PeerWatcher {
    registry: watch::Receiver<Arc<Registry>>,
    dialer: Dialer,
    cluster: ClusterName,
    last_spoken: LastSpoken,
    own: NodeId,
    table: watch::Sender<Arc<PeerTable>>,
    quotas: Quotas,
}

impl PeerWatcher {
    /// Creates a watcher for the gateway `own` of `cluster`. `quotas` receives the other gateways' usage of limits.
    #[must_use]
    pub fn new(
        registry: watch::Receiver<Arc<Registry>>,
        dialer: Dialer,
        cluster: ClusterName,
        own: NodeId,
        quotas: Quotas,
    ) -> Self {
        Self {
            registry,
            dialer,
            cluster,
            last_spoken: LastSpoken::default(),
            own,
            table: watch::Sender::default(),
            quotas,
        }
    }

    /// Shares the other gateways' protocols with a replica.
    #[must_use]
    pub fn with_protocols(self, last_spoken: LastSpoken) -> Self {
        Self { last_spoken, ..self }
    }

    /// Returns the other gateways' health. A mere heartbeat is stored but not signalled.
    #[must_use]
    pub fn table(&self) -> watch::Receiver<Arc<PeerTable>> {
        self.table.subscribe()
    }

    /// Watches until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut registry = self.registry.clone();
        let mut watched: BTreeMap<NodeId, (PeerAddress, CancellationToken)> = BTreeMap::new();
        let relayed = watch::Sender::default();
        loop {
            let wanted: BTreeMap<NodeId, PeerAddress> = {
                let registry = registry.borrow_and_update().clone();
                let others = registry.members().filter(|(id, _)| **id != self.own);
                others.map(|(id, node)| (*id, PeerAddress::from(node))).collect()
            };
            watched.retain(|id, (address, stop)| {
                let keep = wanted.get(id) == Some(address);
                if !keep {
                    stop.cancel();
                }
                keep
            });
            for (id, address) in &wanted {
                watched.entry(*id).or_insert_with(|| {
                    let stop = shutdown.child_token();
                    let peer = Peer {
                        own: self.own,
                        id: *id,
                        address: address.clone(),
                        is_sibling: address.cluster == self.cluster,
                        registry: registry.clone(),
                        last_spoken: self.last_spoken.clone(),
                        dialer: self.dialer.clone(),
                        table: self.table.clone(),
                        relayed: relayed.clone(),
                        quotas: self.quotas.clone(),
                    };
                    let watching = async move {
                        tokio::join!(peer.watch_peer(), measure_round_trips(&peer.dialer, &peer.address))
                    };
                    tokio::spawn(stop.clone().run_until_cancelled_owned(watching));
                    (address.clone(), stop)
                });
            }
            self.table.send_if_modified(|table| {
                let gone: Vec<NodeId> = table.keys().filter(|id| !wanted.contains_key(id)).copied().collect();
                for id in &gone {
                    Arc::make_mut(table).remove(id);
                }
                !gone.is_empty()
            });
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = registry.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// How a health stream ended.
enum Ended {
    /// The connection broke; `after_update` is whether an update had arrived.
    Broken { why: String, after_update: bool },
    /// The gateway ended the stream, or fell silent.
    Over(String),
    /// The gateway sent an invalid update.
    Invalid(WireError),
}

/// One other gateway.
struct Peer {
    own: NodeId,
    id: NodeId,
    address: PeerAddress,
    /// Whether it is of this gateway's cluster.
    is_sibling: bool,
    last_spoken: LastSpoken,
    registry: watch::Receiver<Arc<Registry>>,
    dialer: Dialer,
    table: watch::Sender<Arc<PeerTable>>,
    /// The gateways that a live relay hears.
    relayed: watch::Sender<BTreeSet<NodeId>>,
    quotas: Quotas,
}

impl Peer {
    /// Waits for `answer`, which takes `round_trips`, and marks the gateway down if it is overdue. `None` if it does not
    /// come.
    async fn wait_for<T>(&self, answer: impl Future<Output = T>, round_trips: u32, why: &str) -> Option<T> {
        let (mut answer, began) = (pin!(answer), Instant::now());
        // The first connect measures the path meanwhile.
        let overdue_at = || {
            let path = self.dialer.path(&self.address).round_trip();
            began + SILENCE_MIN + path.patience() + path.usual().unwrap_or_default() * round_trips
        };
        loop {
            match timeout_at(overdue_at(), &mut answer).await {
                Ok(answer) => return Some(answer),
                Err(_) if Instant::now() >= overdue_at() => break,
                Err(_) => {}
            }
        }
        self.mark_down(why);
        timeout_at(began + SILENCE_MAX, answer).await.ok()
    }

    async fn watch_peer(&self) {
        // The remaining attempts to open the stream that may fail before the gateway counts as down.
        let mut lenient = 0;
        loop {
            let is_quiet = || self.dialer.path(&self.address).is_quiet();
            let founded_at = self.registry.borrow().founded_at().map(|at| at.0);
            let request = HealthRequest { node: self.own, is_quiet: is_quiet(), founded_at };
            let opening = health::watch(self.dialer.channel(&self.address), request);
            match self.wait_for(opening, 3, "it does not answer").await {
                // The path was found while the stream opened.
                Some(Ok(_)) if request.is_quiet != is_quiet() => continue,
                Some(Ok(stream)) => match self.read_stream(stream, request.is_quiet).await {
                    // A gateway closes connections with a certificate of a retired root, but accepts new ones.
                    Ended::Broken { after_update: true, .. } => {
                        lenient = REOPENINGS;
                        continue;
                    }
                    Ended::Broken { why, .. } | Ended::Over(why) => self.mark_down(&why),
                    Ended::Invalid(error) => {
                        self.mark_down(&format!("its health report is invalid: {error}"));
                        tokio::time::sleep(INVALID_PAUSE).await;
                    }
                },
                Some(Err(_)) if lenient > 0 => {
                    lenient -= 1;
                    tokio::time::sleep(REOPENING_PAUSE).await;
                    continue;
                }
                Some(Err(status)) => {
                    self.mark_down_as(status.code() == Code::FailedPrecondition && self.is_believed(), status.message())
                }
                None => {}
            }
            lenient = 0;
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    /// Waits for the next message on a quiet path. Meanwhile the gateway is up while a relay hears it.
    async fn wait_quietly<T>(&self, message: impl Future<Output = T>) -> Option<T> {
        let (mut relayed, mut is_heard) = (self.relayed.subscribe(), true);
        let follow_relays = async {
            while relayed.wait_for(|all| all.contains(&self.id) != is_heard).await.is_ok() {
                is_heard = !is_heard;
                let known = self.table.borrow().get(&self.id).cloned().unwrap_or_default();
                match is_heard {
                    true => self.publish_health(PeerHealth { reach: Reach::Up, ..known }, true),
                    false => self.mark_down("its relays do not hear it"),
                }
            }
        };
        tokio::select! {
            message = timeout(3 * QUIET_HEARTBEAT, message) => message.ok(),
            () = follow_relays => None,
        }
    }

    /// Reads a stream to its end, and returns how it ended.
    async fn read_stream(&self, mut stream: Updates, is_quiet: bool) -> Ended {
        const STOPPED: &str = "its health reports stopped";
        let (mut first, is_believed) = (true, self.is_believed());
        loop {
            let message = match is_quiet && !first {
                true => self.wait_quietly(stream.message()).await,
                false => self.wait_for(stream.message(), 0, STOPPED).await,
            };
            match message {
                // The next stream begins with the whole report.
                Some(Ok(Some(_))) if self.is_believed() != is_believed => {
                    return Ended::Broken { why: "its role has changed".to_owned(), after_update: true };
                }
                Some(Ok(Some(update))) => {
                    if let Err(error) = update.and_then(|update| self.apply_update(update, first, is_believed)) {
                        return Ended::Invalid(error);
                    }
                    first = false;
                }
                Some(Ok(None)) => return Ended::Over("it ended its health stream".to_owned()),
                Some(Err(status)) => {
                    return Ended::Broken { why: status.message().to_owned(), after_update: !first };
                }
                None => return Ended::Over(STOPPED.to_owned()),
            }
        }
    }

    /// Whether the gateway is believed about others.
    fn is_believed(&self) -> bool {
        self.is_sibling || !self.registry.borrow().is_untrusted(&self.address.cluster)
    }

    fn apply_update(&self, update: HealthUpdate, first: bool, is_believed: bool) -> Result<(), WireError> {
        let known = self.table.borrow().get(&self.id).cloned().unwrap_or_default();
        let mut offered = Offered::default();
        if !first {
            let PeerHealth { services, instances, variants, sidecars, .. } = known.clone();
            offered = Offered { services, instances, variants, sidecars };
        }
        health::apply(&mut offered, &update)?;
        let registry = self.registry.borrow().clone();
        // Its usage would come out of the others' shares.
        let limits = if is_believed { &update.limits[..] } else { &[] };
        self.quotas.record_peer_usage(self.id, quota::decode(limits, LIMITS_PER_GATEWAY_MAX)?);
        let Offered { services, instances, variants, sidecars } = offered;
        let links = update.links.as_ref().map(links::decode).transpose()?.map(Arc::new);
        let links = links.or_else(|| known.links.clone().filter(|_| !first));
        let links = links.map(|links| {
            if is_believed { links } else { links.about_itself(registry.nodes().keys().copied().collect()).into() }
        });
        let sources =
            update.sidecar_sources.as_ref().filter(|_| self.is_sibling).map(links::decode_sources).transpose()?;
        let HealthUpdate { stale, protocol, keeps_clients, knows_sidecars, clock, .. } = update;
        let now = UnixMillis::from(SystemTime::now());
        let health = PeerHealth {
            reach: Reach::Up,
            heard_at: Some(now),
            stale,
            is_foreign: false,
            services,
            instances,
            variants,
            sidecars,
            keeps_clients,
            knows_sidecars,
            protocol,
            links,
            sidecar_sources: sources.map_or_else(|| known.sidecar_sources.clone(), Arc::new),
            round_trip: self.dialer.path(&self.address).round_trip().usual(),
            clock_ahead: (clock > 0).then(|| clock.cast_signed().saturating_sub(now.0.cast_signed())),
        };
        if first {
            self.last_spoken.record(self.id, protocol);
        }
        if known.reach != Reach::Up {
            tracing::info!(cluster = %self.address.cluster, gateway = %self.address.gateway, "a gateway is up");
        }
        let PeerHealth { heard_at, clock_ahead, round_trip, .. } = health;
        let news = PeerHealth { heard_at, clock_ahead, round_trip, ..known } != health;
        self.publish_health(health, news);
        Ok(())
    }

    fn mark_down(&self, why: &str) {
        self.mark_down_as(false, why);
    }

    fn mark_down_as(&self, is_foreign: bool, why: &str) {
        let known = self.table.borrow().get(&self.id).cloned().unwrap_or_default();
        if known.reach != Reach::Down || known.is_foreign != is_foreign {
            tracing::warn!(cluster = %self.address.cluster, gateway = %self.address.gateway, why, "a gateway is down");
            let protocol = self.last_spoken.of(self.id);
            self.publish_health(PeerHealth { reach: Reach::Down, is_foreign, protocol, ..known }, true);
        }
    }

    fn publish_health(&self, health: PeerHealth, news: bool) {
        let is_relay = |peer: &PeerHealth| peer.links.as_ref().is_some_and(|links| !links.attached.is_empty());
        self.table.send_if_modified(|table| {
            let is_one = is_relay(&health);
            let was_one = Arc::make_mut(table).insert(self.id, health).as_ref().is_some_and(is_relay);
            if news && (is_one || was_one) {
                let live = table.values().filter(|peer| peer.reach == Reach::Up).filter_map(|peer| peer.links.as_ref());
                let heard = live.flat_map(|links| links.attached.keys().filter(|id| !links.absent.contains(id)));
                self.relayed.send_replace(heard.copied().collect());
            }
            news
        });
    }
}
