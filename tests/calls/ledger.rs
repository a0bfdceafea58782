//! The record of a run, and the invariants that it has to meet.

use std::ops::Range;
use std::time::Duration;

use isthmus_decision::retry::ATTEMPTS_MAX;
use isthmus_identity::tls::dial::SOCKETS_MAX;

use super::applications::{ApplicationFault, port};
use super::faults::FAULTS_UNTIL;
use super::federation::{GATEWAYS, Host};
use super::residency;
use super::world::MACHINES;

/// How long an instance may still get calls after losing a role such as primary: the duration of two timed-out health
/// checks.
const STALE_ROLE_DURATION_MAX: Duration = Duration::from_secs(5);
/// The time within which a safe call must succeed if it has a fault-free path to an instance.
const SAFE_CALL_DURATION_MAX: Duration = Duration::from_secs(4);
/// How long after its last fault a host is considered healthy again.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// The time that pings need to detect a fault.
const FAULT_DETECTION_TIME: Duration = Duration::from_millis(1_100);
/// The time for which all paths to an active site must fail before its standby opens.
const STANDBY_DELAY: Duration = Duration::from_secs(3);
/// How long a path may go on failing after its fault, until a SYN is sent again and a session opens.
const RECONNECT_TIME: Duration = Duration::from_millis(1_500);
/// The longest ejection that a fault of a run causes.
const EJECTION_TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Get,
    Put,
    Post,
    Download,
    Upload,
    ToPrimary,
    ToReplica,
    ToPrivate,
    ToInstance,
    ImpatientOrder,
    OrderOverTcp,
    Stock,
}

impl Kind {
    pub(super) const ALL: [Self; 12] = [
        Self::Get,
        Self::Put,
        Self::Post,
        Self::Download,
        Self::Upload,
        Self::ToPrimary,
        Self::ToReplica,
        Self::ToPrivate,
        Self::ToInstance,
        Self::ImpatientOrder,
        Self::OrderOverTcp,
        Self::Stock,
    ];

    /// Returns the active cluster, if the called service has a standby.
    pub(super) fn active_site(self) -> Option<u8> {
        match self {
            Self::ImpatientOrder | Self::OrderOverTcp => Some(2),
            Self::Stock => Some(1),
            _ => None,
        }
    }

    /// Returns the method, host and port for this kind of call.
    pub(super) fn request(self) -> (&'static str, &'static str, u16) {
        const KV: &str = "kv.shop.svc.clusterset.local";
        match self {
            Self::Get => ("GET", KV, port::KV),
            Self::Put => ("PUT", KV, port::KV),
            Self::Post => ("POST", KV, port::KV),
            Self::Download | Self::Upload => ("POST", KV, port::FILES),
            Self::ToPrimary => ("POST", "db.shop.svc.clusterset.local", port::DB),
            Self::ToReplica => ("POST", "db-read.shop.svc.clusterset.local", port::DB_READ),
            Self::ToPrivate => ("POST", "pay.shop.svc.cluster.local", port::PAY),
            Self::ToInstance => ("POST", "set-0.c1.set.shop.svc.clusterset.local", port::SET),
            Self::ImpatientOrder => ("POST", "orders.shop.svc.clusterset.local", port::ORDERS),
            Self::OrderOverTcp => ("POST", "orders.shop.svc.clusterset.local", port::ORDERS_TCP),
            Self::Stock => ("POST", "stock.shop.svc.clusterset.local", port::STOCK),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Roles {
    /// The instances of `kv`.
    pub(super) members: Vec<Host>,
    pub(super) primary: Option<Host>,
    pub(super) first_of_set: Host,
}

impl Roles {
    fn allow(&self, kind: Kind, host: Host) -> bool {
        match kind {
            Kind::Get | Kind::Put | Kind::Post | Kind::Download | Kind::Upload => self.members.contains(&host),
            Kind::ToPrimary => self.primary == Some(host),
            Kind::ToReplica => self.primary != Some(host) && host != MACHINES[0],
            Kind::ToPrivate => host == MACHINES[0],
            Kind::ToInstance => self.first_of_set == host,
            Kind::ImpatientOrder | Kind::OrderOverTcp | Kind::Stock => host != MACHINES[0],
        }
    }
}

#[derive(Debug)]
pub(super) struct Execution {
    pub(super) host: Host,
    pub(super) port: u16,
    pub(super) at: Duration,
}

pub(super) struct Call {
    pub(super) kind: Kind,
    pub(super) began: Duration,
    pub(super) ended: Duration,
    /// The status or the error that the client saw.
    pub(super) result: String,
    pub(super) attempts: Option<u64>,
    pub(super) executions: Vec<Execution>,
    /// The active faults of the applications that received this call.
    pub(super) application_faults: Vec<ApplicationFault>,
    /// Whether a stream ended with a clean EOF although the received bytes differ from the sent bytes.
    pub(super) is_damaged: bool,
}

impl Call {
    pub(super) fn new(kind: Kind, began: Duration) -> Self {
        Self {
            kind,
            began,
            ended: began,
            result: Default::default(),
            attempts: Default::default(),
            executions: Default::default(),
            application_faults: Default::default(),
            is_damaged: Default::default(),
        }
    }

    fn is_confirmed(&self) -> bool {
        self.result == "200"
    }

    pub(super) fn describe(&self) -> String {
        format!("{:?} {:?}: {}; {:?}", self.began..self.ended, self.kind, self.result, self.executions)
    }
}

pub(super) struct Fault {
    pub(super) host: Host,
    pub(super) during: Range<Duration>,
    pub(super) what: String,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) calls: Vec<Call>,
    pub(super) faults: Vec<Fault>,
    /// The roles, each with the time from which it holds.
    pub(super) roles: Vec<(Duration, Roles)>,
    pub(super) peak_sockets_per_dial: usize,
    /// Whether the callers' cluster has the rule for data residency.
    pub(super) is_confined: bool,
}

impl Ledger {
    pub(super) fn present_roles(&self) -> &Roles {
        &self.roles.last().expect("set at the start").1
    }

    /// Returns the first violation of an invariant.
    pub(super) fn check(&self) -> Result<(), String> {
        for (number, call) in self.calls.iter().enumerate() {
            let (method, _, port) = call.kind.request();
            let count = call.executions.len();
            let next = self.calls[number + 1..].iter().find(|next| next.kind == call.kind && next.is_confirmed());
            let is_late = call.executions.last().zip(next).is_some_and(|(last, next)| last.at > next.ended);
            let is_slow = !call.is_confirmed() || call.ended - call.began > SAFE_CALL_DURATION_MAX;
            let violations = [
                (call.executions.iter().any(|one| self.is_excluded(call.kind, one.host)), "crossed the border"),
                (method == "POST" && count > 1, "executed twice"),
                (method != "GET" && call.is_confirmed() && is_late, "took effect after a later write was confirmed"),
                (call.is_damaged, "an incomplete stream ended with a clean EOF"),
                (call.is_confirmed() && count == 0, "confirmed, and not executed"),
                (
                    method != "GET" && call.result.starts_with("503") && count > 0,
                    "reported as undelivered, and executed",
                ),
                (
                    call.executions.iter().any(|one| one.port != port || !self.was_allowed(call, one)),
                    "reached a wrong instance",
                ),
                (
                    call.executions.iter().any(|one| self.is_needless_failover(call, one)),
                    "reached a standby without a reason",
                ),
                (call.attempts > Some(ATTEMPTS_MAX.into()), "had too many attempts"),
                (is_slow && self.must_succeed(call), "failed or was slow, although it had an intact way"),
            ];
            if let Some((_, violation)) = violations.iter().find(|(is_violated, _)| *is_violated) {
                return Err(format!("{violation}: {}", call.describe()));
            }
        }
        if self.peak_sockets_per_dial > SOCKETS_MAX {
            return Err(format!("a dial had {} sockets", self.peak_sockets_per_dial));
        }
        Ok(())
    }

    /// Whether data residency keeps this kind of call from `host`.
    fn is_excluded(&self, kind: Kind, host: Host) -> bool {
        self.is_confined && residency::covers(kind) && host.0 == residency::EXCLUDED
    }

    fn was_allowed(&self, call: &Call, execution: &Execution) -> bool {
        let first =
            self.roles.iter().rposition(|(since, _)| *since + STALE_ROLE_DURATION_MAX <= call.began).unwrap_or(0);
        self.roles[first..]
            .iter()
            .any(|(since, roles)| *since <= execution.at && roles.allow(call.kind, execution.host))
    }

    /// Whether a standby has executed `call`, although the active site had neither lost all of its instances lately,
    /// nor all paths to them for [`STANDBY_DELAY`].
    fn is_needless_failover(&self, call: &Call, execution: &Execution) -> bool {
        const STEP: Duration = Duration::from_millis(100);
        let Some(active) = call.kind.active_site().filter(|active| *active != execution.host.0) else { return false };
        let are_down = |hosts: &[Host], at: Duration| {
            let is_felt = |fault: &&Fault| (fault.during.start..fault.during.end + RECONNECT_TIME).contains(&at);
            let mut there = hosts.iter().filter(|host| host.0 == active);
            there.all(|host| self.faults.iter().filter(is_felt).any(|fault| fault.host == *host))
        };
        let instants = |from: Duration, to| (0..).map(move |step| from + STEP * step).take_while(move |at| *at <= to);

        let had_no_instance =
            instants(call.began.saturating_sub(EJECTION_TIME_MAX), execution.at).any(|at| are_down(&MACHINES, at));
        let had_no_path = instants(call.began.saturating_sub(RECOVERY_TIME), execution.at)
            .any(|end| instants((end + 2 * STEP).saturating_sub(STANDBY_DELAY), end).all(|at| are_down(&GATEWAYS, at)));
        !had_no_instance && !had_no_path
    }

    /// Whether `call` is required to succeed. After the recovery, every call is, unless data residency excludes its
    /// active site or primary. Before it, a GET is if a gateway and an allowed instance are healthy, with the manual's
    /// exceptions: a call is retried only once, and waits for a hung application.
    fn must_succeed(&self, call: &Call) -> bool {
        if call.kind != Kind::Get {
            let primary = self.present_roles().primary.filter(|_| call.kind == Kind::ToPrimary);
            let only_site = primary.or(call.kind.active_site().map(|cluster| Host(cluster, 0)));
            let is_excluded = only_site.is_some_and(|site| self.is_excluded(call.kind, site));
            return call.began > FAULTS_UNTIL + RECOVERY_TIME && !is_excluded;
        }
        let faults = || {
            self.faults.iter().filter(|fault| fault.during.start <= call.ended.min(call.began + SAFE_CALL_DURATION_MAX))
        };
        let is_intact =
            |host: &Host| !faults().any(|fault| fault.host == *host && fault.during.end + RECOVERY_TIME > call.began);
        let has_gateway = |cluster| GATEWAYS.iter().any(|gateway| gateway.0 == cluster && is_intact(gateway));
        // The caller's own gateway must be healthy too, because it reports which clusters are reachable.
        let mut allowed = self.roles[0].1.members.iter().filter(|host| !self.is_excluded(call.kind, **host));
        let has_way = has_gateway(0) && allowed.any(|host| is_intact(host) && has_gateway(host.0));
        let surprises = faults().filter(|fault| fault.during.start + FAULT_DETECTION_TIME > call.began).count()
            + call.application_faults.len();
        has_way
            && surprises < 2
            && !call.application_faults.iter().any(|mood| matches!(mood, ApplicationFault::Hangs(_)))
    }

    pub(super) fn summary(&self) -> String {
        let calls = self.calls.len();
        let faults = self.faults.len();
        let sockets = self.peak_sockets_per_dial;
        let failed = self.calls.iter().filter(|call| !call.is_confirmed()).count();
        let timed: Vec<Duration> = self
            .calls
            .iter()
            .filter(|call| call.kind == Kind::Get && self.must_succeed(call))
            .map(|call| call.ended - call.began)
            .collect();
        let count = timed.len();
        let slowest = timed.iter().max().map_or(0, Duration::as_millis);
        format!(
            "{faults} faults, {calls} calls, {failed} failed; {count} reads with an intact way, in up to {slowest} ms; up to {sockets} sockets in a dial"
        )
    }

    /// All faults, roles and calls, in the order in which they began.
    pub(super) fn events(&self) -> String {
        let faults = self
            .faults
            .iter()
            .map(|Fault { host, during, what }| (during.start, format!("{during:?} FAULT {host:?}: {what}")));
        let roles = self.roles.iter().map(|(since, roles)| (*since, format!("{since:?} {roles:?}")));
        let mut events: Vec<_> =
            faults.chain(roles).chain(self.calls.iter().map(|call| (call.began, call.describe()))).collect();
        events.sort();
        events.into_iter().fold(self.summary(), |text, (_, line)| text + "\n" + &line)
    }
}
