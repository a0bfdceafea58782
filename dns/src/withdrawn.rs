//! Tracks recently withdrawn names. Resolvers may cache NXDOMAIN only for these names.
//!
//! CoreDNS with `serve_stale` answers from an expired entry, and refreshes it afterwards. A cached NXDOMAIN would thus
//! fail the first lookup after an export, however late that lookup is. But CoreDNS replaces a stale address only with a
//! cacheable answer (`plugin/cache/cache.go`, `WriteMsg`), so the NXDOMAIN for a withdrawn name must be cacheable.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::LowerName;
use isthmus_model::value::map::DiffItem;
use isthmus_model::view::{Service, View};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::answer::instance_host;

/// How long a withdrawn name is remembered. It exceeds the `serve_stale` period that gateways configure in CoreDNS.
const RETENTION: Duration = Duration::from_secs(3_600);
/// The maximum number of remembered names. At the limit, every name is treated as recently withdrawn.
const NAMES_MAX: usize = 20_000;

/// The host names that were withdrawn within [`RETENTION`].
#[derive(Debug, Default)]
pub(crate) struct WithdrawnNames(Mutex<WithdrawnHosts>);

#[derive(Debug, Default)]
struct WithdrawnHosts {
    hosts: HashMap<String, Instant>,
    overflowed_at: Option<Instant>,
}

impl WithdrawnNames {
    /// Whether a resolver may still have records of `name`.
    pub(crate) fn contains(&self, name: &LowerName) -> bool {
        // The name of an SRV record has a port and a protocol before the host.
        let labels = name.iter().skip_while(|label| label.starts_with(b"_")).map(String::from_utf8_lossy);
        let host = labels.collect::<Vec<_>>().join(".");
        let table = self.0.lock();
        table.hosts.get(&host).into_iter().chain(&table.overflowed_at).any(|at| at.elapsed() < RETENTION)
    }

    /// Records the names that each view update removes, until the view's sender is dropped.
    pub(crate) async fn track_view_updates(&self, mut views: watch::Receiver<Arc<View>>) {
        let mut before = views.borrow_and_update().clone();
        while views.changed().await.is_ok() {
            let view = views.borrow_and_update().clone();
            let lost = before.services.diff(&view.services).flat_map(|change| match change {
                DiffItem::Add(..) => HashSet::new(),
                DiffItem::Remove(_, old) => federated_hosts(old),
                DiffItem::Update { old: (_, old), new: (_, new) } => &federated_hosts(old) - &federated_hosts(new),
            });
            self.record(lost.collect());
            before = view;
        }
    }

    fn record(&self, removed_hosts: Vec<String>) {
        let mut table = self.0.lock();
        let now = Instant::now();
        if !removed_hosts.is_empty() {
            table.hosts.retain(|_, at| now - *at < RETENTION);
        }
        if table.hosts.len() + removed_hosts.len() > NAMES_MAX {
            *table = WithdrawnHosts { hosts: HashMap::new(), overflowed_at: Some(now) };
        } else {
            table.hosts.extend(removed_hosts.into_iter().map(|host| (host, now)));
        }
    }
}

fn federated_hosts(service: &Service) -> HashSet<String> {
    if !service.federated {
        return HashSet::new();
    }
    let clusters = service.named_clusters.iter().map(|named| service.name.host_in(&named.cluster));
    let instances = service.instances().map(|(cluster, instance)| instance_host(service, cluster, instance));
    clusters.chain(instances).chain([service.name.host()]).collect()
}
