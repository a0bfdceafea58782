//! Keeps the addresses of the names that other gateways advertise up to date.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::host::HostPort;
use tokio::sync::Notify;

use super::connect::resolve;
use super::task::{Outlet, Task};

/// The addresses of a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resolved {
    /// The addresses from the last successful lookup. They are kept while DNS fails.
    pub(super) addresses: Vec<SocketAddr>,
    /// The error of the last lookup.
    pub(super) error: Option<String>,
    /// Whether the name resolves only to addresses that are forbidden for gateways.
    pub(super) is_refused: bool,
}

/// Resolves the DNS names in use. Gateways behind the same load balancer share an entry.
pub(super) struct Resolver {
    /// Each name's lookup task, and the shortest lookup interval requested since the last sweep.
    names: HashMap<HostPort, (Task<Resolved>, Option<Duration>)>,
    allows_loopback: bool,
    news: Arc<Notify>,
}

impl Resolver {
    pub(super) fn new(allows_loopback: bool, news: Arc<Notify>) -> Self {
        Self { names: HashMap::new(), allows_loopback, news }
    }

    /// Returns the latest addresses of `host`, which are none before the first lookup has ended.
    pub(super) fn addresses(&mut self, host: &HostPort, pause: Duration) -> Resolved {
        if let HostPort::Address(address) = host {
            return Resolved { addresses: vec![*address], ..Resolved::default() };
        }
        let look_up = |outlet| look_up(host.clone(), self.allows_loopback, outlet);
        let start = || (Task::start(Resolved::default(), &self.news, look_up), None);
        let (task, asked) = self.names.entry(host.clone()).or_insert_with(start);
        *asked = Some(asked.unwrap_or(pause).min(pause));
        task.latest()
    }

    /// Forgets the names that were not asked for since the last call.
    pub(super) fn sweep(&mut self) {
        self.names.retain(|_, (task, asked)| asked.take().inspect(|pause| task.set_pause(*pause)).is_some());
    }
}

async fn look_up(host: HostPort, allows_loopback: bool, outlet: Outlet<Resolved>) {
    let mut last = Resolved::default();
    loop {
        last = match resolve(&host, allows_loopback).await {
            Ok(addresses) => Resolved { addresses, ..Resolved::default() },
            Err(error) => {
                let is_refused = error.kind() == ErrorKind::PermissionDenied;
                Resolved { error: Some(error.to_string()), is_refused, ..last }
            }
        };
        outlet.report(last.clone());
        outlet.pause().await;
    }
}
