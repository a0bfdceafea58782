//! Reports of gateways whose catalogs are not current.

use isthmus_model::value::freshness::CatalogFreshness::{Current, DisconnectedAt, SavedAt};

use super::*;

#[test]
fn only_reports_from_the_freshest_catalog_count() {
    let mut world = World::new();
    let first = world.join(introduction("us-west", "gw-1", "us-west-1/a", 2));
    let second = world.join(introduction("us-west", "gw-2", "us-west-1/a", 3));
    world.export("us-west", "shop/old", http());
    world.export("us-west", "shop/new", http());
    world.hears(first, Reach::Up, "shop/old", 9, 9);
    world.hears(second, Reach::Up, "shop/old", 2, 2);
    world.hears(second, Reach::Up, "shop/new", 3, 3);
    let mut builder = Builder::new(world.sources());

    for (of_first, of_second, reach, expected) in [
        (Current, Current, Reach::Up, [9, 3]),
        (SavedAt(UnixMillis(1)), Current, Reach::Up, [2, 3]),
        (SavedAt(UnixMillis(1)), SavedAt(UnixMillis(2)), Reach::Up, [2, 3]),
        (DisconnectedAt(UnixMillis(1)), Current, Reach::Up, [2, 3]),
        (DisconnectedAt(UnixMillis(1)), DisconnectedAt(UnixMillis(2)), Reach::Up, [2, 3]),
        // A running gateway outranks a file from the same outage, but not a much later one.
        (SavedAt(UnixMillis(70_000)), DisconnectedAt(UnixMillis(1)), Reach::Up, [2, 3]),
        (DisconnectedAt(UnixMillis(1)), SavedAt(UnixMillis(600_000)), Reach::Up, [2, 3]),
        // Alone, the saved catalog counts. A service that it lacks is unknown, not empty.
        (SavedAt(UnixMillis(1)), Current, Reach::Down, [9, 1]),
        (DisconnectedAt(UnixMillis(1)), Current, Reach::Down, [9, 1]),
        (Current, Current, Reach::Down, [9, 0]),
    ] {
        world.peers[&first].catalog = of_first;
        world.peers[&second].catalog = of_second;
        world.peers[&second].reach = reach;
        builder.build_if_changed(world.sources());
        let ready =
            ["shop/old", "shop/new"].map(|name| builder.view().services[&service(name)].remotes[0].capacity.ready);
        assert_eq!(ready, expected, "{of_first:?} beside {of_second:?}, which is {reach:?}");
    }
}
