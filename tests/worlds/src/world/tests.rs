use std::collections::BTreeSet;

use super::generate::{PATIENCE_MAX, RATE_MAX, RATE_MIN, TIME_MAX, TIME_MIN};
use super::*;

/// The name of a part, and whether a world has it.
type Part = (&'static str, fn(&World) -> bool);

fn worlds() -> Vec<World> {
    (0..1_000).map(World::draw).collect()
}

/// A generator that draws a part less often would make later results look better than they are.
#[test]
fn each_part_is_in_at_least_ten_of_a_thousand_worlds() {
    fn server(world: &World) -> Deployment {
        world.services[0].deployments[0]
    }
    fn has_form(world: &World, form: Form) -> bool {
        world.kinds.iter().any(|kind| kind.form == form)
    }
    fn has_fault(world: &World, fits: fn(&Fault) -> bool) -> bool {
        world.faults.iter().any(fits)
    }
    fn rate(world: &World) -> f64 {
        let usual = world.loads.iter().filter(|load| load.region == 0 && !load.is_spike);
        usual.map(|load| load.rate * load.steps as f64).sum()
    }

    let parts: &[Part] = &[
        ("two regions", |world| world.regions.len() == 2),
        ("four regions", |world| world.regions.len() == 4),
        ("near regions", |world| world.round_trips[0][1] < 0.003),
        ("far regions", |world| world.round_trips[0][1] > 0.17),
        ("one instance", |world| server(world).instances == 1),
        ("many instances", |world| server(world).instances >= 19),
        ("no sidecars", |world| !world.regions[0].callers_have_sidecars && !world.regions[0].servers_have_sidecars),
        ("only callers with sidecars", |world| {
            world.regions[0].callers_have_sidecars && !world.regions[0].servers_have_sidecars
        }),
        ("only servers with sidecars", |world| {
            !world.regions[0].callers_have_sidecars && world.regions[0].servers_have_sidecars
        }),
        ("one caller", |world| world.regions[0].callers == 1),
        ("many callers", |world| world.regions[0].callers > 30),
        ("one worker", |world| server(world).workers == 1),
        ("many workers", |world| server(world).workers > 100),
        ("shared speed", |world| server(world).shares_speed),
        ("429", |world| server(world).shedding.is_some_and(|shedding| shedding.status == 429)),
        ("503", |world| server(world).shedding.is_some_and(|shedding| shedding.status == 503)),
        ("cold starts", |world| server(world).cold_start.is_some()),
        ("work for departed callers", |world| !server(world).notices_departure),
        ("idle", |world| (0.1..0.15).contains(&world.busy_share(0))),
        ("busy", |world| world.busy_share(0) > 0.85),
        ("four kinds", |world| world.kinds.len() >= 4),
        ("quick calls", |world| world.kinds.iter().any(|kind| kind.median < 2.0 * TIME_MIN)),
        ("slow calls", |world| world.kinds.iter().any(|kind| kind.median > TIME_MAX / 2.0)),
        ("streams", |world| has_form(world, Form::Stream)),
        ("long polls", |world| has_form(world, Form::LongPoll)),
        ("subscriptions", |world| has_form(world, Form::Subscription)),
        ("pools", |world| world.services[0].pool.is_some()),
        ("reads and writes", |world| {
            BTreeSet::from_iter(world.kinds.iter().map(|kind| kind.method.is_safe())).len() == 2
        }),
        ("rare calls", |world| rate(world) < 1.5 * RATE_MIN),
        ("frequent calls", |world| rate(world) > RATE_MAX / 1.5),
        ("bursts", |world| matches!(world.loads[0].spacing, Spacing::Bursts(_))),
        ("chains", |world| world.services.len() == 3),
        ("little patience", |world| world.loads[0].patience < 2.0 * world.usual_time(0)),
        ("much patience", |world| world.loads[0].patience > 0.8 * PATIENCE_MAX),
        ("retries", |world| world.loads[0].tries == 3),
        ("pages", |world| world.loads[0].steps > 10),
        ("lost power", |world| has_fault(world, |fault| fault.effect == Effect::LosePower)),
        ("some instances", |world| has_fault(world, |fault| fault.effect == Effect::Die && fault.share < 1.0)),
        ("flaps", |world| has_fault(world, |fault| fault.flap.is_some())),
        ("returns", |world| has_fault(world, |fault| fault.during.end.is_finite())),
        ("a path in one region", |world| has_fault(world, |fault| fault.kind.is_some() && fault.region.is_some())),
        ("scaling up", |world| has_fault(world, |fault| matches!(fault.effect, Effect::ScaleUp(_)))),
        ("two events", |world| world.faults.len() == 2),
    ];

    let worlds = worlds();
    let count = |has: &dyn Fn(&World) -> bool| worlds.iter().filter(|world| has(world)).count();
    let rare: Vec<_> = parts.iter().map(|(name, has)| (name, count(has))).filter(|(_, count)| *count < 10).collect();
    assert_eq!(rare, []);

    let events = BTreeSet::from_iter(worlds.iter().map(World::event_name));
    assert_eq!(events.len(), 11, "{events:?}");
    for event in events {
        assert!(count(&|world| world.event_name() == event) >= 10, "{event}");
    }
}

#[test]
fn no_region_is_more_than_nine_tenths_busy_and_few_are_idle() {
    let of_regions =
        |world: &World| (0..world.regions.len()).map(|region| world.busy_share(region)).collect::<Vec<_>>();
    let busy: Vec<f64> = worlds().iter().flat_map(of_regions).collect();
    assert_eq!(busy.iter().find(|share| **share > 0.9), None);

    let idle = busy.iter().filter(|share| **share < 0.1).count();
    assert!(5 * idle < busy.len(), "{idle} of {}", busy.len());
}
