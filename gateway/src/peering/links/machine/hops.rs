//! The addresses at which a peer may answer: their DNS lookups, their probes, and whether the peer can be dialed at all.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use isthmus_model::health::Reach;
use isthmus_model::links::paths::{GatewayPath, Hop, Probe, ProbeStatus};
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::{Contact, NO_ADDRESS};
use tokio::time::Instant;

use super::route::PeerRoute;
use super::{LocalGateway, ProbeEvent, ProbeKey, replace_if_changed};

pub(super) const NO_ANSWER: &str = "no answer";

/// The addresses of a name.
#[derive(Clone, Default, PartialEq, Eq)]
struct ResolvedAddresses {
    /// The addresses from the last successful lookup. They are kept while DNS fails.
    addresses: Vec<SocketAddr>,
    /// The error of the last lookup. `PermissionDenied` means that all addresses are forbidden for gateways.
    error: Option<(ErrorKind, String)>,
}

/// The DNS names in use. Gateways behind the same load balancer share an entry.
#[derive(Default)]
pub(super) struct Lookups {
    results: BTreeMap<HostPort, ResolvedAddresses>,
    /// The shortest interval that a peer has requested for each name.
    intervals: BTreeMap<HostPort, Duration>,
}

impl Lookups {
    /// Returns the last resolved addresses of `host`, and keeps it in use. Empty until the first lookup completes.
    fn request(&mut self, host: &HostPort, interval: Duration) -> ResolvedAddresses {
        if let HostPort::Address(address) = host {
            return ResolvedAddresses { addresses: vec![*address], error: None };
        }
        let shortest = self.intervals.entry(host.clone()).or_insert(interval);
        *shortest = interval.min(*shortest);
        self.results.entry(host.clone()).or_default().clone()
    }

    /// Returns whether the result differs from the last one.
    pub(super) fn record(&mut self, host: &HostPort, result: Result<Vec<SocketAddr>, (ErrorKind, String)>) -> bool {
        let Some(known) = self.results.get_mut(host) else { return false };
        let next = match result {
            Ok(addresses) => ResolvedAddresses { addresses, error: None },
            Err(error) => ResolvedAddresses { addresses: known.addresses.clone(), error: Some(error) },
        };
        replace_if_changed(known, next)
    }

    /// Returns the names that were requested since the last call, with their intervals, and forgets the others.
    pub(super) fn take_requests(&mut self) -> BTreeMap<HostPort, Duration> {
        self.results.retain(|host, _| self.intervals.contains_key(host));
        std::mem::take(&mut self.intervals)
    }
}

/// The evidence about a watched peer from which its probes start.
pub(super) struct ProbeContext<'a> {
    pub(super) own: &'a LocalGateway,
    pub(super) contact: &'a Contact,
    pub(super) route: &'a PeerRoute,
    /// The verdict of the peer's stream on its present path.
    pub(super) reach: Reach,
    /// Whether an address needs proof before it counts as working.
    pub(super) may_be_behind_nat: bool,
    pub(super) lookup_interval: Duration,
    pub(super) now: Instant,
}

pub(super) struct RunningProbe {
    pub(super) since: Instant,
    status: ProbeStatus,
}

/// Hops with their ranks, which are probed together.
type HopTier = Vec<(usize, Hop)>;

#[derive(Default)]
pub(super) struct Hops {
    /// The addresses that an operator has named.
    pub(super) hints: Vec<HostPort>,
    pub(super) probes: BTreeMap<Hop, RunningProbe>,
    /// The names and addresses that fail, each with its error.
    pub(super) failures: Vec<String>,
}

impl Hops {
    /// Returns whether the event changes the probe's status.
    pub(super) fn record_probe(&mut self, key: &ProbeKey, event: ProbeEvent) -> bool {
        let Some(probe) = self.probes.get_mut(&key.hop).filter(|probe| probe.since == key.since) else { return false };
        let status = match event {
            ProbeEvent::Answered => ProbeStatus::Answers,
            ProbeEvent::Failed(why) => ProbeStatus::Failed(why),
            // Keep the last error, which says more.
            ProbeEvent::Stalled if matches!(probe.status, ProbeStatus::Failed(_)) => return false,
            ProbeEvent::Stalled => ProbeStatus::Failed(NO_ANSWER.to_owned()),
        };
        replace_if_changed(&mut probe.status, status)
    }

    /// Starts and stops probes, and returns their results. A peer with one address needs no probe while its health
    /// stream uses that address.
    pub(super) fn probe(&mut self, context: &ProbeContext<'_>, lookups: &mut Lookups) -> Vec<Probe> {
        let [preferred, fallbacks] = self.tiers(context, lookups);
        let is_trusted = context.reach == Reach::Up || (context.reach == Reach::Unknown && !context.may_be_behind_nat);
        if let [(rank, hop)] = preferred.as_slice()
            && is_trusted
            && context.route.current().is_none_or(|path| *path == GatewayPath::Dial(hop.clone()))
        {
            self.probes.clear();
            return vec![Probe { hop: hop.clone(), rank: *rank, verdict: ProbeStatus::Answers }];
        }

        let mut results = self.probe_tier(preferred, context);
        if results.iter().all(|probe| matches!(probe.verdict, ProbeStatus::Failed(_))) {
            results.extend(self.probe_tier(fallbacks, context));
        }
        self.probes.retain(|hop, _| results.iter().any(|probe| probe.hop == *hop));
        for Probe { hop, verdict, .. } in &results {
            if let ProbeStatus::Failed(why) = verdict {
                self.failures.push(format!("{hop} ({why})"));
            }
        }
        results
    }

    fn probe_tier(&mut self, tier: HopTier, context: &ProbeContext<'_>) -> Vec<Probe> {
        let first_status = match context.reach {
            Reach::Down => ProbeStatus::Failed(NO_ANSWER.to_owned()),
            Reach::Up | Reach::Unknown => ProbeStatus::Pending,
        };
        let mut results = Vec::new();
        for (rank, hop) in tier {
            let start = || RunningProbe { since: context.now, status: first_status.clone() };
            let verdict = self.probes.entry(hop.clone()).or_insert_with(start).status.clone();
            results.push(Probe { hop, rank, verdict });
        }
        results
    }

    /// Returns the preferred hops, and the fallbacks for when all of them fail. Starts `failures` with the DNS errors.
    fn tiers(&mut self, context: &ProbeContext<'_>, lookups: &mut Lookups) -> [HopTier; 2] {
        let hosts = self.candidate_hosts(context);
        self.failures = Vec::from_iter(hosts.is_empty().then(|| "the gateway advertises no address".to_owned()));
        let connector = &context.own.connector;
        let is_remote = context.contact.cluster != context.own.cluster;
        let first_direct_rank = if connector.prefers_proxy() { hosts.len() } else { 0 };
        let first_proxied_rank = hosts.len() - first_direct_rank;

        let mut direct = HopTier::new();
        let mut proxied = HopTier::new();
        for (index, host) in hosts.into_iter().enumerate() {
            let ResolvedAddresses { addresses, error } = lookups.request(&host, context.lookup_interval);
            let is_forbidden = matches!(error, Some((ErrorKind::PermissionDenied, _)));
            self.failures.extend(error.map(|(_, why)| format!("{host} ({why})")));
            direct.extend(addresses.into_iter().map(|address| (first_direct_rank + index, Hop::Direct(address))));
            if is_remote && !is_forbidden && connector.has_proxy_for(&host) {
                proxied.push((first_proxied_rank + index, Hop::Proxy(host)));
            }
        }
        if connector.prefers_proxy() && !proxied.is_empty() { [proxied, direct] } else { [direct, proxied] }
    }

    /// Returns the names and addresses to try. A gateway of the same cluster is tried at its internal address instead
    /// of its registered hosts. An address that a peer has announced precedes its registered hosts.
    fn candidate_hosts(&self, context: &ProbeContext<'_>) -> Vec<HostPort> {
        let Contact { cluster, east_west, hosts, .. } = context.contact;
        let default_address = context.route.default_address();
        let newer = (default_address != *east_west).then(|| HostPort::from(default_address));
        let is_replaced =
            newer.is_some() && (*cluster == context.own.cluster || *hosts == [HostPort::from(*east_west)]);
        let registered = hosts.iter().filter(|_| !is_replaced);
        let all = newer.iter().chain(registered).chain(&self.hints);
        all.filter(|host| host.address() != Some(NO_ADDRESS)).cloned().collect()
    }
}

/// Whether a peer can be dialed, from this gateway's probes and dials and from the hubs' reports.
#[derive(Default)]
pub(super) struct Dialability {
    /// Whether any gateway could dial the peer when it last reported.
    pub(super) by_anyone: Option<bool>,
    /// Whether this gateway has failed to dial the peer although the peer was up.
    is_blocked: bool,
    /// Whether any reporting hub can dial the peer. `None` without reports.
    by_hubs: Option<bool>,
}

impl Dialability {
    pub(super) fn forget_own_failures(&mut self) {
        self.is_blocked = false;
    }

    /// Returns whether the peer newly counts as blocked. A peer that no hub hears may just be off.
    pub(super) fn record_failed_dial(&mut self) -> bool {
        self.by_hubs.is_some() && replace_if_changed(&mut self.is_blocked, true)
    }

    pub(super) fn record_hub_reports(&mut self, is_dialed: Option<bool>) {
        self.by_hubs = is_dialed;
        self.is_blocked &= is_dialed.is_some();
        self.by_anyone = is_dialed.or(self.by_anyone);
    }

    /// Records the probes of a peer whose stream delivers. While they are pending, it is neither blocked nor dialed.
    pub(super) fn record_probes(&mut self, have_all_failed: bool, is_dialed: bool) {
        self.is_blocked = have_all_failed;
        self.by_anyone = Some(is_dialed).max(self.by_hubs);
    }

    /// Whether the peer has a single IP address that is likely to work. DNS names and address lists need probes.
    pub(super) fn is_likely(&self, contact: &Contact) -> bool {
        !self.is_blocked && self.by_hubs == Some(true) && matches!(contact.hosts[..], [HostPort::Address(_)])
    }
}
