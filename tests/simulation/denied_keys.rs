//! A cluster whose own denied keys have reached their limit.

use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_identity::sha256;
use isthmus_model::fixture::{self, FOUNDER};
use isthmus_model::registry::command::Command;
use isthmus_model::registry::departure::DENIED_BY_ITSELF_MAX;
use isthmus_model::registry::node::Requests;
use tokio::time::advance;

use crate::world::simulate;

/// Longer than the keys of a superseded request are denied.
const EXPIRED_AFTER_SECS: i64 = 101 * 24 * 3_600;

/// A request for certificates that no keeper can sign. It supersedes the previous one, whose two keys are denied.
fn request(number: usize) -> Command {
    let gateway_key = sha256(&number.to_be_bytes());
    let requests = Requests { gateway_key, authority_key: sha256(&gateway_key.0), ..fixture::requests(1) };
    Command::RequestCertificates { node: FOUNDER, requests }
}

#[test]
fn the_leader_drops_expired_keys_that_hold_a_cluster_at_its_limit() {
    simulate(1, async |world| {
        world.found(1).await;
        let handle = world.handle(0);
        let accepted = DENIED_BY_ITSELF_MAX / 2 + 1;
        for number in 0..accepted {
            handle.propose(request(number)).await.expect("within the limit");
        }
        advance(Duration::from_secs(3_600)).await;
        assert!(handle.propose(request(accepted)).await.is_err());
        assert!(handle.registry().borrow().denied().len() >= DENIED_BY_ITSELF_MAX, "no key has expired");

        world.hosts[0].skew.store(EXPIRED_AFTER_SECS, Ordering::Relaxed);
        world.see(0, "an empty deny list", |registry| registry.denied().is_empty()).await;
        handle.propose(request(accepted)).await.expect("there is room again");
    });
}
