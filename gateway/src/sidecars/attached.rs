//! The attached sidecars, with the roots that each trusts and the authority that certified it. A root rotation waits
//! for them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::caller::CallerState;
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::{SpiffeId, WorkloadName};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::View;
use isthmus_wire::observe::{DryRun, DryRunResult, PluginState};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::is_instance_of;

/// The most sidecars of one workload per gateway. Each takes 25 KB, and a workload token could otherwise attach any
/// number. A workload with more instances needs more gateways.
pub(crate) const PER_WORKLOAD_MAX: usize = 1_024;

/// A sidecar counts as silent after this long without a report, which is two report intervals.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The most sidecars that stay listed after they stopped answering, and for how long.
const LOST_MAX: usize = 1_024;
const LOST_FOR: Duration = Duration::from_secs(15 * 60);
/// The most characters that are kept of a sidecar's version string.
const SOFTWARE_LEN_MAX: usize = 32;

/// The attached sidecars. Clones share them. The stream limit of a connection bounds how many it can attach.
#[derive(Clone, Default)]
pub struct SidecarTracker {
    table: Arc<Mutex<SidecarTable>>,
    /// The key of the authority that must certify every sidecar; `None` while any authority is accepted.
    issuer: watch::Sender<Option<Digest>>,
}

#[derive(Default)]
struct SidecarTable {
    next: u64,
    by_number: BTreeMap<u64, SidecarEntry>,
    /// The number of entries in `by_number` per identity. Counts of zero are removed.
    by_identity: HashMap<SpiffeId, usize>,
    /// Sidecars whose stream has ended because they stopped answering, with the start of their silence.
    lost: BTreeMap<(SpiffeId, IpAddr), (AttachedSidecar, Instant, CallerState)>,
}

impl SidecarTable {
    /// Adds a sidecar and returns its number, or `None` if its workload is at the limit.
    fn try_insert(&mut self, sidecar: SidecarEntry) -> Option<u64> {
        let of_workload = self.by_identity.entry(sidecar.identity.clone()).or_default();
        if *of_workload >= PER_WORKLOAD_MAX {
            return None;
        }
        *of_workload += 1;
        self.lost.remove(&(sidecar.identity.clone(), sidecar.address));
        self.next += 1;
        self.by_number.insert(self.next, sidecar);
        Some(self.next)
    }

    /// Removes the sidecars that have answered after all, or were lost more than [`LOST_FOR`] ago.
    fn prune_lost(&mut self) {
        self.lost.retain(|_, (_, since, proof)| proof.silent_since() == Some(*since) && since.elapsed() < LOST_FOR);
    }

    fn remove(&mut self, number: u64, proof: &CallerState) {
        let Some(sidecar) = self.by_number.remove(&number) else { return };
        self.prune_lost();
        if let Some(since) = proof.silent_since().filter(|_| self.lost.len() < LOST_MAX) {
            let known = (sidecar.describe(), since, proof.clone());
            self.lost.insert((sidecar.identity.clone(), sidecar.address), known);
        }
        let identity = sidecar.identity;
        if let Some(of_workload) = self.by_identity.get_mut(&identity) {
            *of_workload -= 1;
            if *of_workload == 0 {
                self.by_identity.remove(&identity);
            }
        }
    }
}

/// The state of a sidecar that is attached, or was until it stopped answering.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedSidecar {
    /// The workload's identity.
    pub identity: SpiffeId,
    /// The workload's address.
    pub address: IpAddr,
    /// How long the sidecar has been attached.
    pub attached_for: Duration,
    /// How long the sidecar has lagged: since its last acknowledgement, or since the first view that it did not
    /// acknowledge. `None` if it has the latest view.
    pub behind_for: Option<Duration>,
    /// The expiry of the sidecar's certificate, if it has one.
    pub certificate_ends: Option<SystemTime>,
    /// Its software version, if reported.
    pub software: Option<Box<str>>,
    /// The length of its silence, if it sends reports and they are overdue.
    pub silent_for: Option<Duration>,
    /// The milliseconds that its machine's clock is ahead, if reported.
    pub clock_ahead: Option<i64>,
    /// Its plug-ins.
    pub plugins: Vec<PluginState>,
}

/// One attached sidecar.
struct SidecarEntry {
    identity: SpiffeId,
    address: IpAddr,
    since: Instant,
    /// The generation of the last view that it was sent.
    sent: u64,
    /// The time since which it has lagged behind that view.
    behind_since: Option<Instant>,
    certificate_ends: Option<SystemTime>,
    /// The roots of the last view that it acknowledged.
    roots: Arc<[Vec<u8>]>,
    /// The key of the authority that signed its last certificate on this stream.
    issuer: Option<Digest>,
    /// The secret that identifies the sidecar in its `Observe` stream and in requests for programs.
    ticket: Digest,
    software: Option<Box<str>>,
    /// The time of the last report on its `Observe` stream.
    heard: Option<Instant>,
    clock_ahead: Option<i64>,
    plugins: Vec<PluginState>,
    redirection_lost: bool,
    ports_exhausted: bool,
    /// The services that it calls, and whose policies it is too old to apply.
    unguarded: Vec<ServiceName>,
    /// The channel for dry runs, once the sidecar has an `Observe` stream.
    dry_runs: Option<mpsc::Sender<PendingDryRun>>,
    detach: CancellationToken,
}

/// A dry run, and the channel for its result.
pub(crate) type PendingDryRun = (DryRun, oneshot::Sender<DryRunResult>);

impl SidecarEntry {
    fn describe(&self) -> AttachedSidecar {
        AttachedSidecar {
            identity: self.identity.clone(),
            address: self.address,
            attached_for: self.since.elapsed(),
            behind_for: self.behind_since.map(|since| since.elapsed()),
            certificate_ends: self.certificate_ends,
            software: self.software.clone(),
            silent_for: self.heard.map(|heard| heard.elapsed()).filter(|silence| *silence > SILENCE_MAX),
            clock_ahead: self.clock_ahead,
            plugins: self.plugins.clone(),
        }
    }
}

/// A requirement that every sidecar has to meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// The sidecar trusts this root (DER).
    Trust(Vec<u8>),
    /// The sidecar has a certificate from the authority with this key.
    CertifiedBy(Digest),
}

impl Requirement {
    fn is_had_by(&self, sidecar: &SidecarEntry) -> bool {
        match self {
            Self::Trust(root) => sidecar.roots.contains(root),
            Self::CertifiedBy(key) => sidecar.issuer == Some(*key),
        }
    }
}

impl SidecarTracker {
    /// Registers a sidecar that just attached. Returns `None` if its workload already has [`PER_WORKLOAD_MAX`]
    /// sidecars.
    pub(crate) fn register(
        &self,
        identity: SpiffeId,
        address: IpAddr,
        certificate_ends: Option<SystemTime>,
        ticket: Digest,
        proof: CallerState,
    ) -> Option<Registration> {
        let detach = CancellationToken::new();
        let sidecar = SidecarEntry {
            identity,
            address,
            since: Instant::now(),
            sent: 0,
            behind_since: None,
            certificate_ends,
            roots: Arc::from([]),
            issuer: None,
            ticket,
            software: None,
            heard: None,
            clock_ahead: None,
            plugins: Vec::new(),
            redirection_lost: false,
            ports_exhausted: false,
            unguarded: Vec::new(),
            dry_runs: None,
            detach: detach.clone(),
        };
        let number = self.table.lock().try_insert(sidecar)?;
        Some(Registration { number, proof, detach, issuer: self.issuer.subscribe(), attached: self.clone() })
    }

    /// Lists the sidecars by identity and address, including recently lost ones.
    #[must_use]
    pub fn list(&self) -> Vec<AttachedSidecar> {
        let mut table = self.table.lock();
        table.prune_lost();
        let lost = table.lost.values().map(|(sidecar, since, _)| {
            let silent_for = Some(since.elapsed());
            AttachedSidecar { silent_for, ..sidecar.clone() }
        });
        let mut list: Vec<_> = table.by_number.values().map(SidecarEntry::describe).chain(lost).collect();
        drop(table);
        list.sort_by(|one, other| (&one.identity, one.address).cmp(&(&other.identity, other.address)));
        list
    }

    /// Counts the sidecars that run plug-ins on a kernel without Landlock.
    #[must_use]
    pub fn without_landlock(&self) -> usize {
        let lacks = |sidecar: &&SidecarEntry| sidecar.plugins.iter().any(|plugin| plugin.lacks_landlock);
        self.table.lock().by_number.values().filter(lacks).count()
    }

    /// Returns the workloads whose sidecars are too old to apply the policies of a service that they call, by service.
    pub(crate) fn without_direct_policies(&self) -> BTreeMap<ServiceName, BTreeSet<WorkloadName>> {
        let mut callers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for sidecar in self.table.lock().by_number.values() {
            for service in &sidecar.unguarded {
                callers.entry(service.clone()).or_default().extend(sidecar.identity.as_workload().cloned());
            }
        }
        callers
    }

    /// Returns the addresses of the sidecars whose machines have lost their traffic redirection rules.
    pub(crate) fn with_lost_redirection(&self) -> Vec<IpAddr> {
        self.table
            .lock()
            .by_number
            .values()
            .filter(|sidecar| sidecar.redirection_lost)
            .map(|sidecar| sidecar.address)
            .collect()
    }

    /// Returns the addresses of the sidecars that have recently run out of local ports.
    pub(crate) fn with_exhausted_ports(&self) -> Vec<IpAddr> {
        let table = self.table.lock();
        table.by_number.values().filter(|sidecar| sidecar.ports_exhausted).map(|sidecar| sidecar.address).collect()
    }

    /// Whether a sidecar has this ticket.
    pub(crate) fn has_ticket(&self, ticket: &[u8]) -> bool {
        self.table.lock().by_number.values().any(|sidecar| sidecar.ticket.0 == *ticket)
    }

    /// Returns the sidecar whose `Observe` stream begins with this ticket, and the receiver of its dry runs.
    pub(crate) fn by_ticket(&self, ticket: &[u8]) -> Option<(ObservedSidecar, mpsc::Receiver<PendingDryRun>)> {
        let mut table = self.table.lock();
        let (number, sidecar) = table.by_number.iter_mut().find(|(_, sidecar)| sidecar.ticket.0 == *ticket)?;
        let (dry_runs, asked) = mpsc::channel(1);
        sidecar.dry_runs = Some(dry_runs);
        let watched = ObservedSidecar {
            number: *number,
            identity: sidecar.identity.clone(),
            address: sidecar.address,
            detach: sidecar.detach.clone(),
            attached: self.clone(),
        };
        Some((watched, asked))
    }

    /// Requests a dry run from the sidecar of `workload` at `address`. `None` if no such sidecar answers.
    pub async fn dry_run(&self, workload: &WorkloadName, address: IpAddr, dry_run: DryRun) -> Option<DryRunResult> {
        let is_meant =
            |sidecar: &&SidecarEntry| sidecar.address == address && sidecar.identity.as_workload() == Some(workload);
        let dry_runs =
            self.table.lock().by_number.values().filter(is_meant).find_map(|sidecar| sidecar.dry_runs.clone())?;
        let (answer, answered) = oneshot::channel();
        dry_runs.send((dry_run, answer)).await.ok()?;
        answered.await.ok()
    }

    /// Counts the sidecars of a service that send reports.
    #[must_use]
    pub fn count_reporting_sidecars(&self, view: &View, service: &ServiceName) -> u32 {
        let is_there = |sidecar: &&SidecarEntry| is_instance_of(view, service, &sidecar.identity, sidecar.address);
        let watchable =
            self.table.lock().by_number.values().filter(|sidecar| sidecar.heard.is_some()).filter(is_there).count();
        u32::try_from(watchable).unwrap_or(u32::MAX)
    }

    /// Asks every sidecar, including future ones, to get a certificate from the authority with the key `issuer`. `None`
    /// ends the requirement.
    pub fn ask_for(&self, issuer: Option<Digest>) {
        self.issuer.send_if_modified(|known| {
            let news = *known != issuer;
            *known = issuer;
            news
        });
    }

    /// Counts the sidecars that do not meet `wanted`.
    #[must_use]
    pub fn count_noncompliant(&self, wanted: &Requirement) -> usize {
        self.table.lock().by_number.values().filter(|sidecar| !wanted.is_had_by(sidecar)).count()
    }

    /// Detaches the sidecars that do not meet `wanted` and have been attached for `patience`. They reattach and start
    /// over.
    pub fn detach_lacking(&self, wanted: &Requirement, patience: Duration) {
        let is_stuck = |sidecar: &&SidecarEntry| {
            !wanted.is_had_by(sidecar) && sidecar.since.elapsed() >= patience && !sidecar.detach.is_cancelled()
        };
        let stuck = |sidecar: &SidecarEntry| (sidecar.identity.clone(), sidecar.detach.clone());
        let stuck: Vec<_> = self.table.lock().by_number.values().filter(is_stuck).map(stuck).collect();
        for (identity, detach) in stuck {
            tracing::warn!(%identity, "a sidecar does not follow the new root; it is detached");
            detach.cancel();
        }
    }
}

/// An attached sidecar's registration, which is removed on drop.
pub(crate) struct Registration {
    number: u64,
    /// Shows whether the sidecar still answers.
    proof: CallerState,
    detach: CancellationToken,
    issuer: watch::Receiver<Option<Digest>>,
    attached: SidecarTracker,
}

impl Registration {
    fn update(&self, note: impl FnOnce(&mut SidecarEntry)) {
        self.attached.table.lock().by_number.get_mut(&self.number).map(note);
    }

    /// Records that the sidecar acknowledged a view with these roots.
    pub(crate) fn record_roots(&self, roots: Arc<[Vec<u8>]>) {
        self.update(|sidecar| sidecar.roots = roots);
    }

    /// Records that the sidecar was sent the view of this generation.
    pub(crate) fn record_sent(&self, generation: u64) {
        self.update(|sidecar| {
            sidecar.sent = generation;
            sidecar.behind_since.get_or_insert_with(Instant::now);
        });
    }

    /// Records the services that the sidecar calls, and whose policies it is too old to apply.
    pub(crate) fn record_unguarded(&self, services: Vec<ServiceName>) {
        self.update(|sidecar| sidecar.unguarded = services);
    }

    /// Records that the sidecar acknowledged the view of this generation.
    pub(crate) fn record_acknowledged(&self, generation: u64) {
        self.update(|sidecar| sidecar.behind_since = (generation < sidecar.sent).then(Instant::now));
    }

    /// Records that the sidecar got a certificate from the authority with the key `issuer`.
    pub(crate) fn record_certificate(&self, issuer: Digest, ends: SystemTime) {
        self.update(|sidecar| {
            sidecar.issuer = Some(issuer);
            sidecar.certificate_ends = Some(ends);
        });
    }

    /// Whether the sidecar must be asked to renew its certificate.
    pub(crate) fn has_to_renew(&mut self) -> bool {
        let wanted = self.issuer.borrow_and_update().map(Requirement::CertifiedBy);
        let lacks = |wanted: Requirement| {
            let table = self.attached.table.lock();
            table.by_number.get(&self.number).is_some_and(|sidecar| !wanted.is_had_by(sidecar))
        };
        wanted.is_some_and(lacks)
    }

    /// Returns when the required issuer changes.
    pub(crate) async fn wait_for_issuer_change(&mut self) {
        if self.issuer.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns a token that is cancelled when the sidecar is to be detached.
    pub(crate) fn detach_token(&self) -> CancellationToken {
        self.detach.clone()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Cancelling also ends the sidecar's `Observe` stream.
        self.detach.cancel();
        self.attached.table.lock().remove(self.number, &self.proof);
    }
}

/// The `Observe` stream's handle to an attached sidecar.
pub(crate) struct ObservedSidecar {
    number: u64,
    pub(crate) identity: SpiffeId,
    pub(crate) address: IpAddr,
    detach: CancellationToken,
    attached: SidecarTracker,
}

impl ObservedSidecar {
    /// Records a report: the sidecar's clock and, in the first one, its version.
    pub(crate) fn record_report(&self, clock: UnixMillis, software: Option<String>) {
        if let Some(sidecar) = self.attached.table.lock().by_number.get_mut(&self.number) {
            sidecar.heard = Some(Instant::now());
            let now = UnixMillis::from(SystemTime::now());
            let clocks = i64::try_from(clock.0).ok().zip(i64::try_from(now.0).ok());
            // 0 means not reported.
            sidecar.clock_ahead = clocks.filter(|(its, _)| *its > 0).map(|(its, own)| its - own);
            if let Some(software) = software {
                sidecar.software = Some(software.chars().take(SOFTWARE_LEN_MAX).collect());
            }
        }
    }

    /// Records the reported state of the sidecar's plug-ins, redirection and local ports.
    pub(crate) fn record_state(&self, plugins: Vec<PluginState>, redirection_lost: bool, ports_exhausted: bool) {
        if let Some(sidecar) = self.attached.table.lock().by_number.get_mut(&self.number) {
            sidecar.plugins = plugins;
            sidecar.redirection_lost = redirection_lost;
            sidecar.ports_exhausted = ports_exhausted;
        }
    }

    /// Returns when the sidecar is not attached any more.
    pub(crate) async fn wait_until_detached(&self) {
        self.detach.cancelled().await;
    }
}

#[cfg(test)]
mod tests;
