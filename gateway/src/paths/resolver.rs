//! Periodically resolves the host names that other gateways advertise.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::host::HostPort;
use tokio::sync::Notify;

use super::connect::resolve;
use super::task::{BackgroundTask, TaskReporter};

/// The addresses of a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResolvedAddresses {
    /// The addresses from the last successful lookup. They are kept while DNS fails.
    pub(super) addresses: Vec<SocketAddr>,
    /// The error of the last lookup.
    pub(super) error: Option<String>,
    /// Whether the name resolves only to addresses that are forbidden for gateways.
    pub(super) is_refused: bool,
}

/// Resolves the DNS names in use. Gateways behind the same load balancer share an entry.
pub(super) struct GatewayResolver {
    /// Each name's lookup task, and the shortest lookup interval requested since the last sweep.
    names: HashMap<HostPort, (BackgroundTask<ResolvedAddresses>, Option<Duration>)>,
    allows_loopback: bool,
    wake_finder: Arc<Notify>,
}

impl GatewayResolver {
    pub(super) fn new(allows_loopback: bool, wake_finder: Arc<Notify>) -> Self {
        Self { names: HashMap::new(), allows_loopback, wake_finder }
    }

    /// Returns the last resolved addresses of `host`. Empty until the first lookup completes.
    pub(super) fn addresses(&mut self, host: &HostPort, interval: Duration) -> ResolvedAddresses {
        if let HostPort::Address(address) = host {
            return ResolvedAddresses { addresses: vec![*address], ..ResolvedAddresses::default() };
        }
        let look_up = |outlet| resolve_periodically(host.clone(), self.allows_loopback, outlet);
        let start = || (BackgroundTask::start(ResolvedAddresses::default(), &self.wake_finder, look_up), None);
        let (task, asked) = self.names.entry(host.clone()).or_insert_with(start);
        *asked = Some(asked.unwrap_or(interval).min(interval));
        task.latest()
    }

    /// Forgets the names that were not asked for since the last call.
    pub(super) fn evict_unused(&mut self) {
        self.names.retain(|_, (task, asked)| asked.take().inspect(|pause| task.set_interval(*pause)).is_some());
    }
}

async fn resolve_periodically(host: HostPort, allows_loopback: bool, outlet: TaskReporter<ResolvedAddresses>) {
    let mut last = ResolvedAddresses::default();
    loop {
        last = match resolve(&host, allows_loopback).await {
            Ok(addresses) => ResolvedAddresses { addresses, ..ResolvedAddresses::default() },
            Err(error) => {
                let is_refused = error.kind() == ErrorKind::PermissionDenied;
                ResolvedAddresses { error: Some(error.to_string()), is_refused, ..last }
            }
        };
        outlet.report(last.clone());
        outlet.wait_interval().await;
    }
}
