//! The identities that clusters report outside the registry.

use isthmus_model::service::{IDENTITIES_PER_EXPORT_MAX, ReportedServer};

use super::*;

const WORKLOAD: &str = "spiffe://us-west.acme.mesh/ns/shop/sa/reviews";
const GATEWAY: &str = "spiffe://us-west.acme.mesh/gateway/gw-1";

fn account(name: &str) -> ReportedServer {
    ReportedServer::Account(name.parse().expect("a label"))
}

fn report(world: &mut World, node: NodeId, servers: &[ReportedServer]) {
    world.hears(node, Reach::Up, "shop/reviews", 1, 1);
    world.peers.entry(node).or_default().servers.insert(service("shop/reviews"), servers.into());
}

#[test]
fn only_a_clusters_own_report_adds_identities_and_only_to_a_committed_export() {
    let mut world = World::new();
    let west = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    let other = world.join(introduction("eu-central", "gw-1", "eu-central-1", 3));
    world.export("us-west", "shop/reviews", Export { identities: BTreeSet::new(), ..http() });
    report(&mut world, other, &[ReportedServer::Gateway, account("reviews")]);
    let mut builder = Builder::new(world.sources());

    for (servers, expected) in [
        (vec![], [false, false]),
        (vec![account("reviews")], [true, false]),
        (vec![ReportedServer::Gateway], [false, true]),
        (vec![account("ratings")], [false, false]),
    ] {
        report(&mut world, west, &servers);
        builder.build_if_changed(world.sources());
        let remotes = &service_of(builder.view(), "shop/reviews").remotes;
        assert_eq!(remotes.len(), 1, "a report is no export");
        let accepts = |id: &str| remotes[0].accepts_server_identity(&id.parse().expect("an identity"));
        assert_eq!([WORKLOAD, GATEWAY].map(accepts), expected, "{servers:?}");
    }
}

#[test]
fn reported_and_committed_identities_stay_within_the_limit_of_sidecars() {
    let mut world = World::new();
    let west = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/reviews", http());
    for (reported, expected) in [(1, 2), (IDENTITIES_PER_EXPORT_MAX, IDENTITIES_PER_EXPORT_MAX)] {
        report(&mut world, west, &Vec::from_iter((0..reported).map(|number| account(&format!("a{number}")))));
        assert_eq!(service_of(&world.build(), "shop/reviews").remotes[0].identities.len(), expected);
    }
}
