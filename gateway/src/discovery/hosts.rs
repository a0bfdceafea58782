//! Resolves the host names that services have as instances.
//!
//! Each gateway resolves the names itself, and adds their addresses to its catalog as instances without a sidecar. The
//! registry has no part in that, so a database's failover needs no quorum. The last answers are saved, for a gateway that
//! starts while DNS is down. `instances` builds the catalog.
//!
//! Only gateways resolve these names, and data planes dial only the addresses that `AddressGuard` has passed.

mod instances;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use instances::{InstanceBuilder, followed_names};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::catalog::host_access::{ClusterInfrastructure, HostPermissions};
use isthmus_model::name::host::HostName;
use isthmus_resolver::{KnownHost, Resolver};
use isthmus_sources::ObjectKind;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::io::fetch::problems::FetchProblems;
use crate::io::state_file::StateFile;

/// How long a starting gateway waits for the first answers. It serves nothing meanwhile, and a long wait would open the
/// standbys of all services.
const FIRST_ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// The least time between two writes of the file. Some names have another address in every answer.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// The file in the data directory with the last answers.
const FILE: &str = "resolved-hosts.json";
/// The most results of lookups that wait to be applied.
const QUEUED_RESULTS_MAX: usize = 64;

type KnownHosts = BTreeMap<HostName, KnownHost>;

/// The inputs beside the catalog.
pub(crate) struct HostInputs {
    pub(crate) resolver: Resolver,
    pub(crate) permissions: HostPermissions,
    pub(crate) infrastructure: watch::Receiver<Arc<ClusterInfrastructure>>,
    pub(crate) problems: FetchProblems,
}

/// Starts resolving, and waits for the first answers. Returns the catalog with the instances of all host names.
pub(crate) async fn resolved(
    mut catalog: watch::Receiver<Arc<LocalCatalog>>,
    inputs: HostInputs,
    data_dir: &Path,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> watch::Receiver<Arc<LocalCatalog>> {
    let file = StateFile::new(data_dir, FILE);
    let known: KnownHosts = file.load();
    let (answers, unsaved) = watch::channel(known.clone());
    tasks.spawn(save_answers(file, unsaved, shutdown.clone()));

    let (results, mut lookups) = mpsc::channel(QUEUED_RESULTS_MAX);
    let mut follower = HostFollower { inputs, known, tasks: BTreeMap::new(), results, answers };
    let first = catalog.borrow_and_update().clone();
    follower.follow_names_of(&first);
    let first_answers = async {
        while !follower.known.values().all(KnownHost::was_looked_up)
            && let Some((name, host)) = lookups.recv().await
        {
            follower.record(name, host);
        }
    };
    // After the timeout, the saved answers count.
    let _ = timeout(FIRST_ANSWERS_WITHIN, first_answers).await;

    let (publish, resolved) = watch::channel(follower.resolve(&first, &LocalCatalog::default()));
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(follower.run(catalog, lookups, publish)));
    resolved
}

/// Saves the answers until their sender ends. A shutdown does not lose the last one.
async fn save_answers(file: StateFile, mut answers: watch::Receiver<KnownHosts>, shutdown: CancellationToken) {
    while answers.changed().await.is_ok() {
        let latest = answers.borrow_and_update().clone();
        file.save(latest).await;
        shutdown.run_until_cancelled(sleep(SAVE_INTERVAL)).await;
    }
}

/// The state of the names that are followed.
struct HostFollower {
    inputs: HostInputs,
    known: KnownHosts,
    /// The task of each name, which sends its state after each lookup to `results`.
    tasks: BTreeMap<HostName, AbortOnDropHandle<()>>,
    results: mpsc::Sender<(HostName, KnownHost)>,
    /// The answers to save.
    answers: watch::Sender<KnownHosts>,
}

impl HostFollower {
    async fn run(
        mut self,
        mut catalog: watch::Receiver<Arc<LocalCatalog>>,
        mut lookups: mpsc::Receiver<(HostName, KnownHost)>,
        publish: watch::Sender<Arc<LocalCatalog>>,
    ) {
        loop {
            tokio::select! {
                changed = catalog.changed() => if changed.is_err() { return },
                Ok(()) = self.inputs.infrastructure.changed() => {}
                Some((name, host)) = lookups.recv() => if !self.record(name, host) { continue },
            }
            while let Ok((name, host)) = lookups.try_recv() {
                self.record(name, host);
            }

            let current = catalog.borrow_and_update().clone();
            self.follow_names_of(&current);
            let last = publish.borrow().clone();
            let next = self.resolve(&current, &last);
            if !Arc::ptr_eq(&last, &next) && (Arc::ptr_eq(&next, &current) || last != next) {
                publish.send_replace(next);
            }
        }
    }

    /// Starts and stops the lookups, so that they match `catalog`.
    fn follow_names_of(&mut self, catalog: &LocalCatalog) {
        let wanted: BTreeSet<&HostName> = followed_names(catalog, &self.inputs.permissions);
        self.tasks.retain(|name, _| wanted.contains(name));
        self.known.retain(|name, _| wanted.contains(name));
        self.answers.send_if_modified(|answers| answers.extract_if(.., |name, _| !wanted.contains(name)).count() > 0);

        for name in wanted {
            if self.tasks.contains_key(name) {
                continue;
            }
            let saved = self.known.entry(name.clone()).or_default().clone();
            let task = forward_results(self.inputs.resolver.clone(), name.clone(), saved, self.results.clone());
            self.tasks.insert(name.clone(), AbortOnDropHandle::new(tokio::spawn(task)));
        }
    }

    /// Records the state of a name after a lookup. Returns whether that changes its instances or its problem.
    fn record(&mut self, name: HostName, host: KnownHost) -> bool {
        let Some(known) = self.known.get_mut(&name) else { return false };
        let before = std::mem::replace(known, host);
        let is_new_answer = known.last_answer() != before.last_answer();
        if is_new_answer {
            // The addresses of a rotating name change with every answer.
            if known.draining_addresses().next().is_none() || before.draining_addresses().next().is_none() {
                let target = known.canonical_name();
                tracing::info!(host = %name, target, addresses = ?known.addresses(), "a host name has a new answer");
            }
            self.answers.send_modify(|answers| drop(answers.insert(name.clone(), known.last_answer())));
        }
        if let Some(error) = known.problem().filter(|_| before.problem().is_none()) {
            tracing::warn!(host = %name, %error, keeps = known.addresses().len(), "cannot resolve a host name");
        }

        is_new_answer
            || !before.was_looked_up()
            || known.problem() != before.problem()
            || !known.draining_addresses().eq(before.draining_addresses())
    }

    /// Returns `catalog` with the instances of its host names, and publishes the problems. `last` is the previous result.
    fn resolve(&mut self, catalog: &Arc<LocalCatalog>, last: &LocalCatalog) -> Arc<LocalCatalog> {
        let infrastructure = self.inputs.infrastructure.borrow_and_update().clone();
        let builder = InstanceBuilder {
            known: &self.known,
            permissions: &self.inputs.permissions,
            infrastructure: &infrastructure,
        };
        let (resolved, problems) = builder.apply(catalog, last);
        self.inputs.problems.replace(ObjectKind::Service, problems);
        resolved
    }
}

async fn forward_results(
    resolver: Resolver,
    name: HostName,
    saved: KnownHost,
    results: mpsc::Sender<(HostName, KnownHost)>,
) {
    let mut states = pin!(resolver.follow(name.as_str(), saved));
    while let Some(host) = states.next().await
        && results.send((name.clone(), host)).await.is_ok()
    {}
}

#[cfg(test)]
mod tests;
