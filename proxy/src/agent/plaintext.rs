//! Reports the clients that call the workload in plaintext. Operators want to know them before they require mutual TLS.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The interval between reports of the same client to the gateway.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of clients reported within one interval. Further clients are not reported.
const CLIENTS_MAX: usize = 256;
/// The capacity of the queue of client addresses that wait to be sent to the gateway.
pub(super) const WAITING_MAX: usize = 16;

/// Reports plaintext clients. Clones share the record of reported clients.
#[derive(Clone, Debug)]
pub struct PlaintextClients {
    reported: Arc<Mutex<HashMap<IpAddr, Instant>>>,
    reports: mpsc::Sender<IpAddr>,
}

impl PlaintextClients {
    /// Returns the reporter and the receiver of its reports.
    pub(super) fn new() -> (Self, mpsc::Receiver<IpAddr>) {
        let (reports, waiting) = mpsc::channel(WAITING_MAX);
        (Self { reported: Arc::default(), reports }, waiting)
    }

    /// Reports a client, unless it was reported within [`REPORT_INTERVAL`].
    pub(crate) fn report_client(&self, client: IpAddr) {
        let mut reported = self.reported.lock();
        if reported.get(&client).is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
            return;
        }
        if reported.len() >= CLIENTS_MAX {
            reported.retain(|_, at| at.elapsed() < REPORT_INTERVAL);
        }
        if reported.len() < CLIENTS_MAX && self.reports.try_send(client).is_ok() {
            reported.insert(client, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_client_is_reported_once_when_the_queue_has_room() {
        let (clients, mut waiting) = PlaintextClients::new();
        let client = |number: usize| IpAddr::from([10, 0, 0, u8::try_from(number).expect("small")]);
        for number in 0..=WAITING_MAX {
            clients.report_client(client(number));
            clients.report_client(client(number));
        }
        let mut reported = || std::iter::from_fn(|| waiting.try_recv().ok()).collect::<Vec<_>>();
        assert_eq!(reported(), (0..WAITING_MAX).map(client).collect::<Vec<_>>());
        clients.report_client(client(0));
        clients.report_client(client(WAITING_MAX));
        assert_eq!(reported(), [client(WAITING_MAX)]);
    }
}
