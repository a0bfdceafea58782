//! Decides when the connections to a withdrawn virtual address are closed.
//!
//! A rule that forbids a service also withdraws its address. The connections therefore get the same
//! [`FORBIDDEN_GRACE`] as at the called side, and stay if the address returns within it.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;

use isthmus_model::access::reauthorization::FORBIDDEN_GRACE;
use tokio::sync::watch;
use tokio::time::timeout;

use super::VipTarget;

/// Tells the present and former listeners of each address whether it is still served for their target.
#[derive(Default)]
pub(super) struct Withdrawals {
    served: BTreeMap<SocketAddr, (VipTarget, watch::Sender<bool>)>,
    withdrawn: BTreeMap<SocketAddr, (VipTarget, watch::Sender<bool>)>,
}

impl Withdrawals {
    /// Records a new listener. Returns a future that completes when its connections have to be closed.
    pub(super) fn record_listener(
        &mut self,
        address: SocketAddr,
        target: VipTarget,
    ) -> impl Future<Output = ()> + use<> {
        let returning = self.withdrawn.remove(&address).filter(|(former, _)| *former == target);
        let is_served = returning.map(|(_, is_served)| is_served).unwrap_or_default();
        is_served.send_replace(true);
        let withdrawal = wait_for_lasting_withdrawal(is_served.subscribe());
        self.served.insert(address, (target, is_served));
        withdrawal
    }

    pub(super) fn record_withdrawal(&mut self, address: SocketAddr) {
        if let Some((target, is_served)) = self.served.remove(&address) {
            is_served.send_replace(false);
            self.withdrawn.insert(address, (target, is_served));
        }
    }

    /// Forgets the withdrawn addresses that have no connections left.
    pub(super) fn prune(&mut self) {
        self.withdrawn.retain(|_, (_, is_served)| !is_served.is_closed());
    }
}

async fn wait_for_lasting_withdrawal(mut is_served: watch::Receiver<bool>) {
    while is_served.wait_for(|is_served| !is_served).await.is_ok() {
        let returned = async {
            // The channel closes if another target has taken the address.
            if is_served.wait_for(|is_served| *is_served).await.is_err() {
                pending::<()>().await;
            }
        };
        if timeout(FORBIDDEN_GRACE, returned).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::view::Extent;
    use tokio::time::{Instant, sleep};

    use super::*;

    fn target(name: &str) -> VipTarget {
        (name.parse().expect("a name"), 80, Extent::Clusterset)
    }

    #[tokio::test(start_paused = true)]
    async fn connections_stay_if_their_address_returns_for_the_same_service() {
        let address = ([10, 11, 0, 1], 80).into();
        let mut withdrawals = Withdrawals::default();
        let first = tokio::spawn(withdrawals.record_listener(address, target("shop/db")));
        withdrawals.record_withdrawal(address);
        sleep(FORBIDDEN_GRACE / 2).await;
        withdrawals.prune();
        let second = tokio::spawn(withdrawals.record_listener(address, target("shop/db")));
        sleep(FORBIDDEN_GRACE * 10).await;
        assert!(!first.is_finished() && !second.is_finished());

        let withdrawn_at = Instant::now();
        withdrawals.record_withdrawal(address);
        drop(withdrawals.record_listener(address, target("shop/other")));
        for closed in [first, second] {
            closed.await.expect("no panic");
            assert_eq!(withdrawn_at.elapsed(), FORBIDDEN_GRACE);
        }

        withdrawals.record_withdrawal(address);
        withdrawals.prune();
        assert!(withdrawals.served.is_empty() && withdrawals.withdrawn.is_empty());
    }
}
