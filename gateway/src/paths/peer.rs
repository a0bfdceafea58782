//! The finder's state for one other gateway: the hops that it probes, and the path that its channel takes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::dial::Dialer;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::decision::paths::{Hop, Path, Paths, Probe, Verdict};
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::{Contact, NO_ADDRESS, NodeId};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Connector;
use super::probe::{self, NO_ANSWER};
use super::resolver::Resolver;
use super::task::Task;

/// How long paths stay in use when none works any more. A full link fails them all for a moment.
const KEPT_FOR: Duration = Duration::from_secs(10);
/// How long a gateway is down although its relay hears it, before that relay is avoided, and for how long it is then. Probes
/// only show that a relay answers, not that it passes connections on.
const STUCK_AFTER: Duration = Duration::from_secs(3);
const AVOIDED_FOR: Duration = Duration::from_secs(60);

/// The means to probe.
pub(super) struct Prober {
    pub(super) cluster: ClusterName,
    pub(super) dialer: Dialer,
    pub(super) connector: Connector,
    pub(super) resolver: Resolver,
    pub(super) news: Arc<Notify>,
}

pub(super) struct Peer {
    pub(super) contact: Arc<Contact>,
    /// The addresses that an operator has named.
    pub(super) hints: Vec<HostPort>,
    /// The address that the channel dials without a route.
    usual: SocketAddr,
    probes: BTreeMap<Hop, Task<Verdict>>,
    pub(super) failures: Vec<String>,
    pub(super) paths: Paths,
    /// The last time that one of `paths` worked.
    worked_at: Instant,
    has_path: bool,
    current: Option<Way>,
    /// The last time that the channel worked, moved, or had no path.
    unstuck_at: Instant,
    /// The relays on which it was stuck, and when.
    avoided: BTreeMap<NodeId, Instant>,
}

/// The path of a channel.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Way {
    pub(super) path: Path,
    /// Whether the channel takes it without a route.
    pub(super) is_usual: bool,
    /// Whether its relay watches the gateway in place of frequent heartbeats.
    pub(super) is_quiet: bool,
}

/// Hops with their ranks, which are probed together.
type Tier = Vec<(usize, Hop)>;

impl Peer {
    pub(super) fn new(contact: Arc<Contact>) -> Self {
        let (hints, probes, failures, paths, has_path, current, avoided) = Default::default();
        let (usual, worked_at, unstuck_at) = (contact.east_west, Instant::now(), Instant::now());
        Self { contact, hints, usual, probes, failures, paths, worked_at, has_path, current, unstuck_at, avoided }
    }

    pub(super) fn address(&self) -> PeerAddress {
        PeerAddress::from(&*self.contact)
    }

    /// The names and addresses to try. A sibling's internal address replaces the others, and an announced one precedes them.
    fn hosts(&self, own: &ClusterName) -> Vec<HostPort> {
        let Contact { cluster, east_west, hosts, .. } = &*self.contact;
        let newer = (self.usual != *east_west).then(|| HostPort::from(self.usual));
        let is_replaced = newer.is_some() && (cluster == own || *hosts == [HostPort::from(*east_west)]);
        let hosts = newer.into_iter().chain(hosts.iter().filter(|_| !is_replaced).cloned()).chain(self.hints.clone());
        hosts.filter(|host| host.address() != Some(NO_ADDRESS)).collect()
    }

    /// Returns the hops to try first, and those to try once all of them have failed. Notes the names that do not resolve.
    fn tiers(&mut self, prober: &mut Prober) -> [Tier; 2] {
        let hosts = self.hosts(&prober.cluster);
        let (mut direct, mut proxied, prefers_proxy) = (Tier::new(), Tier::new(), prober.connector.prefers_proxy());
        let (direct_from, proxied_from) = if prefers_proxy { (hosts.len(), 0) } else { (0, hosts.len()) };
        self.failures = Vec::from_iter(hosts.is_empty().then(|| "it advertises no address".to_owned()));
        for (rank, host) in hosts.into_iter().enumerate() {
            let resolved = prober.resolver.addresses(&host, !self.has_path);
            self.failures.extend(resolved.error.map(|error| format!("{host} ({error})")));
            direct.extend(resolved.addresses.into_iter().map(|address| (direct_from + rank, Hop::Direct(address))));
            if self.contact.cluster != prober.cluster && !resolved.is_refused && prober.connector.has_proxy_for(&host) {
                proxied.push((proxied_from + rank, Hop::Proxy(host)));
            }
        }
        if prefers_proxy && !proxied.is_empty() { [proxied, direct] } else { [direct, proxied] }
    }

    /// Starts and ends probes, and returns their results. A gateway with one address needs none while its health stream
    /// runs there. With `is_doubted`, that address does not count as working before the stream does.
    pub(super) fn probe(&mut self, prober: &mut Prober, reach: Reach, is_doubted: bool) -> Vec<Probe> {
        self.usual = prober.dialer.usual_address(&self.address());
        let [first, second] = self.tiers(prober);
        if let [(rank, hop)] = first.as_slice() {
            let is_current = self.current.as_ref().is_none_or(|way| way.path == Path::Dial(hop.clone()));
            if is_current && (reach == Reach::Up || (reach == Reach::Unknown && !is_doubted)) {
                self.probes.clear();
                return vec![Probe { hop: hop.clone(), rank: *rank, verdict: Verdict::Answers }];
            }
        }
        let mut probes = self.run(first, prober, reach);
        if probes.iter().all(|probe| matches!(probe.verdict, Verdict::Failed(_))) {
            probes.extend(self.run(second, prober, reach));
        }
        self.probes.retain(|hop, _| probes.iter().any(|probe| probe.hop == *hop));
        for Probe { hop, verdict, .. } in &probes {
            if let Verdict::Failed(why) = verdict {
                self.failures.push(format!("{hop} ({why})"));
            }
        }
        probes
    }

    fn run(&mut self, tier: Tier, prober: &Prober, reach: Reach) -> Vec<Probe> {
        let (address, has_failed) = (self.address(), reach == Reach::Down);
        let run = |(rank, hop): (usize, Hop)| {
            let task = self.probes.entry(hop.clone()).or_insert_with(|| {
                let channel = prober.dialer.channel_by(&address, prober.connector.for_probe(&hop));
                let first = if has_failed { Verdict::Failed(NO_ANSWER.to_owned()) } else { Verdict::Pending };
                Task::start(first, &prober.news, |outlet| probe::run(channel, has_failed, outlet))
            });
            task.set_urgent(!self.has_path);
            Probe { hop, rank, verdict: task.latest() }
        };
        tier.into_iter().map(run).collect()
    }

    /// Returns the relays to avoid, with that of the channel if it is stuck. `own` is the id of this gateway.
    pub(super) fn avoided_relays(&mut self, own: NodeId, reach: Reach) -> impl Iterator<Item = NodeId> + use<'_> {
        self.avoided.retain(|_, since| since.elapsed() < AVOIDED_FOR);
        match self.current().relay(own).filter(|_| self.has_path && reach != Reach::Up) {
            Some(_) if self.unstuck_at.elapsed() < STUCK_AFTER => {}
            stuck => {
                self.unstuck_at = Instant::now();
                // An avoided relay is in use only if all are avoided. The others then get another turn.
                if stuck.is_some_and(|relay| self.avoided.contains_key(&relay)) {
                    self.avoided.clear();
                }
                self.avoided.extend(stuck.map(|relay| (relay, Instant::now())));
            }
        }
        self.avoided.keys().copied()
    }

    /// Takes the chosen paths. Returns the channel's path if it has to change. `is_large` describes the federation.
    pub(super) fn adopt(&mut self, paths: Paths, is_large: bool) -> Option<Way> {
        self.has_path = !paths.preferred.is_empty();
        if self.has_path {
            self.worked_at = Instant::now();
        }
        if self.has_path || self.worked_at.elapsed() >= KEPT_FOR {
            self.paths = paths;
        }
        let (preferred, usual) = (&self.paths.preferred, Path::Dial(Hop::Direct(self.usual)));
        let kept = self.current.as_ref().map(|way| &way.path).filter(|path| preferred.contains(path));
        let path = kept.or(preferred.first()).unwrap_or(&usual);
        let is_quiet = is_large && matches!(path, Path::Relay(..));
        let next = Some(Way { path: path.clone(), is_usual: *path == usual, is_quiet });
        if self.current == next {
            return None;
        }
        (self.current, self.unstuck_at) = (next.clone(), Instant::now());
        next
    }

    /// The paths, or else the usual address if there is one.
    pub(super) fn paths_or_current(&self) -> Paths {
        let usual = (self.paths.preferred.is_empty() && self.usual != NO_ADDRESS).then(|| self.current());
        usual.map_or_else(|| self.paths.clone(), |usual| Paths { preferred: vec![usual], standby: Vec::new() })
    }

    pub(super) fn is_dialed(&self) -> bool {
        self.has_path && self.paths.hop().is_some()
    }

    pub(super) fn current(&self) -> Path {
        self.current.as_ref().map_or(Path::Dial(Hop::Direct(self.usual)), |way| way.path.clone())
    }
}
