//! Tracks the long-lived streams that depend on this process's certificate.
//!
//! A peer closes a connection when the client's certificate expires, or its root is retired. A stream that must not be
//! interrupted therefore moves to a new connection after each renewal, and a root rotation waits for that.

use tokio::sync::watch;

use super::LiveIdentity;

/// Marks the credentials of one moment as in use, until it is dropped.
pub struct CredentialsLease(watch::Receiver<bool>);

impl CredentialsLease {
    /// Completes once the leased credentials have been replaced.
    pub async fn replaced(&mut self) {
        if self.0.wait_for(|is_replaced| *is_replaced).await.is_err() {
            // The identity was dropped, so its credentials cannot change again.
            std::future::pending::<()>().await;
        }
    }
}

/// The leases of the current credentials, and of those before them. Each channel says whether they were replaced.
#[derive(Clone, Default)]
pub(super) struct CredentialsLeases {
    current: watch::Sender<bool>,
    previous: watch::Sender<bool>,
}

impl CredentialsLeases {
    pub(super) fn record_renewal(&mut self) {
        self.previous = std::mem::take(&mut self.current);
        self.previous.send_replace(true);
    }
}

impl LiveIdentity {
    /// Leases the current credentials. Call it before connecting, so that no renewal is missed.
    #[must_use]
    pub fn lease_credentials(&self) -> CredentialsLease {
        CredentialsLease(self.state().leases.current.subscribe())
    }

    /// Whether the credentials from before the last renewal are still leased.
    #[must_use]
    pub fn has_outdated_leases(&self) -> bool {
        !self.state().leases.previous.is_closed()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn is_replaced(lease: &mut CredentialsLease) -> bool {
        pin!(lease.replaced()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn renewal_outdates_only_the_leases_taken_before_it() {
        let identity = LiveIdentity::new();
        let mut before = identity.lease_credentials();
        assert!(!is_replaced(&mut before) && !identity.has_outdated_leases());

        identity.update_state(|state| state.leases.record_renewal());
        let mut after = identity.lease_credentials();
        assert!(is_replaced(&mut before) && identity.has_outdated_leases());

        drop(before);
        assert!(!is_replaced(&mut after) && !identity.has_outdated_leases());
    }
}
