//! Path discovery state for one peer gateway: the candidate hops being probed, and the path that the gRPC channel uses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::dial::Dialer;
use isthmus_federation::link::PeerLink;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::decision::paths::{GatewayPath, Hop, Paths, Probe, ProbeStatus};
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::{Contact, NO_ADDRESS, NodeId};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::GatewayConnector;
use super::hub_reports::HubReports;
use super::probe::{self, NO_ANSWER};
use super::resolver::GatewayResolver;
use super::task::{BackgroundTask, NORMAL_RETRY_DELAY, URGENT_RETRY_DELAY};

/// How long the last paths stay in use after all have failed. A saturated link makes all paths fail briefly.
const FAILED_PATHS_RETENTION: Duration = Duration::from_secs(10);
/// A relay is avoided for [`RELAY_AVOID_DURATION`] if a gateway that it claims to reach stays down for this long.
/// Probes only show that a relay answers, not that it forwards connections.
const RELAY_STALL_TIMEOUT: Duration = Duration::from_secs(3);
const RELAY_AVOID_DURATION: Duration = Duration::from_secs(60);

/// The round trips added to [`RELAY_STALL_TIMEOUT`]: for a dial-back, the handshake and the first report, and one to
/// spare.
const RELAY_STALL_ROUND_TRIPS: u32 = 6;

/// How long a new health watch tries an unprobed direct path before it falls back to a relay.
const DIRECT_TRIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum interval between DNS lookups of a name that no call depends on.
const IDLE_LOOKUP_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The dependencies that the probes of all peers share.
pub(super) struct Prober {
    pub(super) cluster: ClusterName,
    pub(super) dialer: Dialer,
    pub(super) connector: GatewayConnector,
    pub(super) resolver: GatewayResolver,
    pub(super) wake_finder: Arc<Notify>,
}

pub(super) struct ProbedPeer {
    pub(super) contact: Arc<Contact>,
    /// The addresses that an operator has named.
    pub(super) hints: Vec<HostPort>,
    /// The address that the channel dials unless a route overrides it.
    default_address: SocketAddr,
    probes: BTreeMap<Hop, BackgroundTask<ProbeStatus>>,
    pub(super) failures: Vec<String>,
    pub(super) paths: Paths,
    /// The last time that one of `paths` worked.
    worked_at: Instant,
    /// The last time that the peer was not watched.
    last_unwatched_at: Instant,
    has_path: bool,
    current: Option<ChannelPath>,
    /// The last time that the channel worked, changed its path, or had no path.
    stall_timer_start: Instant,
    /// The relays through which the channel stalled, each with the time of the stall.
    stalled_relays: BTreeMap<NodeId, Instant>,
    pub(super) link: PeerLink,
    pub(super) hub_reports: HubReports,
    /// Whether any gateway could dial the peer when it last reported.
    pub(super) is_dialable: Option<bool>,
    /// Whether this gateway has failed to dial the peer although the peer was up.
    is_blocked: bool,
    /// Whether a path is likely to work without probes.
    pub(super) needs_no_probe: bool,
}

/// The path of a channel.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ChannelPath {
    pub(super) path: GatewayPath,
    /// Whether this is the channel's default path, which needs no route override.
    pub(super) is_default: bool,
}

/// Hops with their ranks, which are probed together.
type Tier = Vec<(usize, Hop)>;

impl ProbedPeer {
    pub(super) fn new(contact: Arc<Contact>, dialer: &Dialer) -> Self {
        let link = dialer.link(&PeerAddress::from(&*contact));
        let (hub_reports, is_dialable, is_blocked, needs_no_probe) = Default::default();
        let (hints, probes, failures, paths, has_path, current, stalled_relays) = Default::default();
        let (default_address, worked_at, stall_timer_start) = (contact.east_west, Instant::now(), Instant::now());
        Self {
            contact,
            hints,
            default_address,
            probes,
            failures,
            paths,
            worked_at,
            last_unwatched_at: worked_at,
            has_path,
            current,
            stall_timer_start,
            stalled_relays,
            link,
            hub_reports,
            is_dialable,
            is_blocked,
            needs_no_probe,
        }
    }

    /// Applies the peer's changed registry record, and resets its hints and probes.
    pub(super) fn update_contact(&mut self, contact: Contact, dialer: &Dialer) {
        (self.link, self.is_blocked) = (dialer.link(&PeerAddress::from(&contact)), false);
        (self.contact, self.hints, self.probes) = (Arc::new(contact), Vec::new(), BTreeMap::new());
    }

    pub(super) fn address(&self) -> PeerAddress {
        PeerAddress::from(&*self.contact)
    }

    /// Returns the names and addresses to try. A gateway of the same cluster is tried at its internal address instead
    /// of its registered hosts. An address that a peer has announced precedes its registered hosts.
    fn candidate_hosts(&self, own: &ClusterName) -> Vec<HostPort> {
        let Contact { cluster, east_west, hosts, .. } = &*self.contact;
        let newer = (self.default_address != *east_west).then(|| HostPort::from(self.default_address));
        let is_replaced = newer.is_some() && (cluster == own || *hosts == [HostPort::from(*east_west)]);
        let hosts = newer.into_iter().chain(hosts.iter().filter(|_| !is_replaced).cloned()).chain(self.hints.clone());
        hosts.filter(|host| host.address() != Some(NO_ADDRESS)).collect()
    }

    /// Returns the preferred hops, and the fallback hops for when all of them fail. Records DNS errors in `failures`.
    fn hop_tiers(&mut self, prober: &mut Prober) -> [Tier; 2] {
        let hosts = self.candidate_hosts(&prober.cluster);
        let (mut direct, mut proxied, prefers_proxy) = (Tier::new(), Tier::new(), prober.connector.prefers_proxy());
        let (direct_from, proxied_from) = if prefers_proxy { (hosts.len(), 0) } else { (0, hosts.len()) };
        self.failures = Vec::from_iter(hosts.is_empty().then(|| "the gateway advertises no address".to_owned()));
        for (rank, host) in hosts.into_iter().enumerate() {
            let resolved = prober.resolver.addresses(&host, self.lookup_interval());
            self.failures.extend(resolved.error.map(|error| format!("{host} ({error})")));
            direct.extend(resolved.addresses.into_iter().map(|address| (direct_from + rank, Hop::Direct(address))));
            if self.contact.cluster != prober.cluster && !resolved.is_refused && prober.connector.has_proxy_for(&host) {
                proxied.push((proxied_from + rank, Hop::Proxy(host)));
            }
        }
        if prefers_proxy && !proxied.is_empty() { [proxied, direct] } else { [direct, proxied] }
    }

    fn lookup_interval(&self) -> Duration {
        let most = if self.link.is_urgent() { NORMAL_RETRY_DELAY } else { IDLE_LOOKUP_INTERVAL_MAX };
        if self.has_path { most } else { (self.worked_at.elapsed() / 8).clamp(URGENT_RETRY_DELAY, most) }
    }

    /// Ends the probes of a gateway that is not watched.
    pub(super) fn stop_probes(&mut self, dialer: &Dialer) {
        self.default_address = dialer.default_address(&self.address());
        self.last_unwatched_at = Instant::now();
        self.probes.clear();
    }

    /// Returns the time left for an unprobed direct path to succeed before it falls back to relays. `None` for all
    /// other paths.
    pub(super) fn trial_time_left(&self) -> Option<Duration> {
        let is_assumed = self.paths.first_dial_hop().is_some() && !self.paths.standby.is_empty();
        is_assumed
            .then(|| self.link.call_timeout(DIRECT_TRIAL_TIMEOUT).saturating_sub(self.last_unwatched_at.elapsed()))
    }

    /// Records whether the peer can be dialed. `is_undialed` is whether all its probes fail, or `None` unless the peer
    /// is probed and reports its health.
    pub(super) fn record_dialability(&mut self, is_undialed: Option<bool>) {
        let (has_failed, by_others) = (self.link.take_failure(), self.hub_reports.is_dialed);
        self.is_blocked = is_undialed.unwrap_or(by_others.is_some() && (self.is_blocked || has_failed));
        let by_this = is_undialed.map(|_| self.is_dialed());
        self.is_dialable =
            if self.contact.hosts.is_empty() { Some(false) } else { by_this.max(by_others).or(self.is_dialable) };
    }

    /// Whether the peer has a single IP address that is likely to work. DNS names and address lists need probes.
    pub(super) fn is_likely_dialable(&self) -> bool {
        !self.is_blocked
            && self.hub_reports.is_dialed == Some(true)
            && matches!(self.contact.hosts[..], [HostPort::Address(_)])
    }

    /// Returns the paths to an unprobed peer: the `relayed` paths, plus its default address if a hub can dial the peer.
    pub(super) fn unprobed_paths(&self, relayed: Paths, is_direct: bool) -> Paths {
        let may_answer = self.default_address != NO_ADDRESS && self.hub_reports.is_dialed == Some(true);
        if may_answer { relayed.with_unprobed_address(self.default_address, is_direct) } else { relayed }
    }

    /// Starts and stops probes, and returns their results. A peer with one address needs no probe while its health
    /// stream uses that address. With `may_be_behind_nat`, the address is not assumed to work until the stream is up.
    pub(super) fn probe(&mut self, prober: &mut Prober, reach: Reach, may_be_behind_nat: bool) -> Vec<Probe> {
        self.default_address = prober.dialer.default_address(&self.address());
        let [first, second] = self.hop_tiers(prober);
        if let [(rank, hop)] = first.as_slice() {
            let is_current = self.current.as_ref().is_none_or(|way| way.path == GatewayPath::Dial(hop.clone()));
            if is_current && (reach == Reach::Up || (reach == Reach::Unknown && !may_be_behind_nat)) {
                self.probes.clear();
                return vec![Probe { hop: hop.clone(), rank: *rank, verdict: ProbeStatus::Answers }];
            }
        }
        let mut probes = self.probe_tier(first, prober, reach);
        if probes.iter().all(|probe| matches!(probe.verdict, ProbeStatus::Failed(_))) {
            probes.extend(self.probe_tier(second, prober, reach));
        }
        self.probes.retain(|hop, _| probes.iter().any(|probe| probe.hop == *hop));
        for Probe { hop, verdict, .. } in &probes {
            if let ProbeStatus::Failed(why) = verdict {
                self.failures.push(format!("{hop} ({why})"));
            }
        }
        probes
    }

    fn probe_tier(&mut self, tier: Tier, prober: &Prober, reach: Reach) -> Vec<Probe> {
        let (address, has_failed) = (self.address(), reach == Reach::Down);
        let run = |(rank, hop): (usize, Hop)| {
            let task = self.probes.entry(hop.clone()).or_insert_with(|| {
                let probed = prober.dialer.link_with_route(&address, prober.connector.probe_route(&hop));
                let first = if has_failed { ProbeStatus::Failed(NO_ANSWER.to_owned()) } else { ProbeStatus::Pending };
                BackgroundTask::start(first, &prober.wake_finder, |outlet| {
                    probe::run(probed, self.link.clone(), has_failed, outlet)
                })
            });
            task.set_interval(if self.has_path { NORMAL_RETRY_DELAY } else { URGENT_RETRY_DELAY });
            Probe { hop, rank, verdict: task.latest() }
        };
        tier.into_iter().map(run).collect()
    }

    /// Returns the relays to avoid, including the current relay if the channel has stalled. `own` is the id of this
    /// gateway, and `rtt_through` returns the round-trip time through a relay.
    pub(super) fn avoided_relays(
        &mut self,
        own: NodeId,
        awaits_health_report: bool,
        rtt_through: &dyn Fn(NodeId) -> Duration,
    ) -> impl Iterator<Item = NodeId> + use<'_> {
        self.stalled_relays.retain(|_, since| since.elapsed() < RELAY_AVOID_DURATION);
        match self.current_path().relay(own).filter(|_| self.has_path && awaits_health_report) {
            Some(relay)
                if self.stall_timer_start.elapsed()
                    < RELAY_STALL_TIMEOUT + rtt_through(relay) * RELAY_STALL_ROUND_TRIPS => {}
            stuck => {
                self.stall_timer_start = Instant::now();
                // An avoided relay is in use only if all relays are avoided. Clear the list, so that the other relays
                // are retried.
                if stuck.is_some_and(|relay| self.stalled_relays.contains_key(&relay)) {
                    self.stalled_relays.clear();
                }
                self.stalled_relays.extend(stuck.map(|relay| (relay, Instant::now())));
            }
        }
        self.stalled_relays.keys().copied()
    }

    /// Stores the selected paths. Returns the channel's new path if it has to change.
    pub(super) fn set_paths(&mut self, paths: Paths) -> Option<ChannelPath> {
        if !std::mem::replace(&mut self.has_path, !paths.preferred.is_empty()) && self.has_path {
            self.link.wake();
        }
        if self.has_path {
            self.worked_at = Instant::now();
        }
        if self.has_path || self.worked_at.elapsed() >= FAILED_PATHS_RETENTION {
            self.paths = paths;
        }
        let (preferred, usual) = (&self.paths.preferred, GatewayPath::Dial(Hop::Direct(self.default_address)));
        let kept = self.current.as_ref().map(|way| &way.path).filter(|path| preferred.contains(path));
        let path = kept.or(preferred.first()).unwrap_or(&usual);

        let next = Some(ChannelPath { path: path.clone(), is_default: *path == usual });
        if self.current == next {
            return None;
        }
        (self.current, self.stall_timer_start) = (next.clone(), Instant::now());
        next
    }

    /// Returns the selected paths or, if there are none, the path to the peer's default address if it has one.
    pub(super) fn paths_or_current(&self) -> Paths {
        let usual =
            (self.paths.preferred.is_empty() && self.default_address != NO_ADDRESS).then(|| self.current_path());
        usual.map_or_else(|| self.paths.clone(), |usual| Paths { preferred: vec![usual], standby: Vec::new() })
    }

    pub(super) fn is_dialed(&self) -> bool {
        self.has_path && self.paths.first_dial_hop().is_some()
    }

    pub(super) fn current_path(&self) -> GatewayPath {
        self.current.as_ref().map_or(GatewayPath::Dial(Hop::Direct(self.default_address)), |way| way.path.clone())
    }
}
