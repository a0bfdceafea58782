//! A whole cluster is cut off, with both of its gateways at once.

use std::time::Duration;

use tokio::time::sleep;

use super::federation::GATEWAYS;
use super::ledger::{Call, Kind};
use super::network::Network;
use super::world::World;
use super::{check_seeds, clients, seeds};

/// The time within which a read must have its answer from another cluster.
const READ_DURATION_MAX: Duration = Duration::from_secs(2);

/// A read is hedged only once, so that hedge must not go to the cluster's other gateway.
#[test]
fn read_under_way_is_hedged_to_another_cluster() {
    check_seeds(&seeds(4), "sim-partition", |seed| {
        let calls = Network::run(seed, async |network| {
            let world = World::start(network).await;
            let cutting = async {
                sleep(Duration::from_secs(5)).await;
                tokio::join!(world.cut_off(GATEWAYS[1], 20_000), world.cut_off(GATEWAYS[2], 20_000));
            };
            tokio::join!(cutting, clients::run(&world, &[Kind::Get]));
            std::mem::take(&mut world.ledger().calls)
        });

        let is_lost = |call: &&Call| call.result != "200" || call.ended - call.began > READ_DURATION_MAX;
        calls.iter().find(is_lost).map_or(Ok(()), |call| Err(call.describe()))
    });
}
