use http::Method;
use isthmus_decision::mechanisms::Mechanism;
use isthmus_decision::switches::{Switch, without};

use super::*;
use crate::score::Score;
use crate::shapes::sketch::{Sketch, queueing};
use crate::world::{Deployment, Effect, Failure, Form, Pool, Service};

fn percent_good(world: &World, way: Way<'_>) -> f64 {
    let arrivals = draw_arrivals(world);
    Score::of(world, &arrivals, &run(world, &arrivals, way)).0[0].percent_good()
}

fn mean_seconds(world: &World) -> f64 {
    let pages = run(world, &draw_arrivals(world), Way::NoMesh).pages;
    pages.iter().map(|page| f64::from(page.seconds)).sum::<f64>() / pages.len() as f64
}

/// One worker is half busy with calls of 0.1 s. Their mean time is that of M/D/1 with a queue, and that of processor
/// sharing without one.
#[test]
fn servers_agree_with_queueing_theory() {
    for (shares_speed, expected) in [(false, 0.15), (true, 0.2)] {
        let mut sketch = Sketch::new(&[0.01], 0.1, 0.0);
        sketch.serve(0, Deployment { shares_speed, ..queueing(1, 1) });
        sketch.load(0, 5.0, 60.0);
        let mean = mean_seconds(&sketch.measured(0.0..8_000.0));
        assert!((mean / expected - 1.0).abs() < 0.04, "{mean} for {expected}");
    }
}

#[test]
fn overloaded_server_collapses_only_if_it_works_for_departed_callers() {
    let good = |notices_departure| {
        let mut sketch = Sketch::new(&[0.01], 0.1, 0.5);
        sketch.serve(0, Deployment { notices_departure, ..queueing(1, 1) });
        sketch.load(0, 11.0, 1.0);
        percent_good(&sketch.measured(100.0..200.0), Way::NoMesh)
    };
    assert_eq!(good(false), 0.0);
    assert!(good(true) > 30.0, "{}", good(true));
}

#[test]
fn caller_that_leaves_a_long_poll_has_lost_nothing_unless_the_server_hangs() {
    for form in [Form::LongPoll, Form::Subscription] {
        let good = |hangs_at| {
            let mut sketch = Sketch::new(&[0.01], 20.0, 0.0);
            sketch.0.kinds[0].form = form;
            sketch.load(0, 5.0, 2.0);
            sketch.fault(0, Effect::Hang, hangs_at);
            percent_good(&sketch.measured(5.0..30.0), Way::NoMesh)
        };
        assert_eq!([good(100.0), good(5.0)], [100.0, 0.0], "{form:?}");
    }
}

#[test]
fn stream_that_breaks_is_not_good() {
    let mut sketch = Sketch::new(&[0.01], 2.0, 0.0);
    sketch.0.kinds[0].form = Form::Stream;
    sketch.load(0, 5.0, 10.0);
    sketch.fault(0, Effect::Fail(1.0, Failure::Reset), 0.0).region = None;
    let world = sketch.measured(1.0..20.0);
    assert_eq!([Way::NoMesh, Way::Isthmus].map(|way| percent_good(&world, way)), [0.0; 2]);
}

#[test]
fn isthmus_fails_over_at_the_service_of_a_chain_that_has_died() {
    let mut sketch = Sketch::new(&[0.01], 0.01, 0.0);
    let backend = Service::clone(&sketch.0.services[0]);
    sketch.0.services.push(backend);
    sketch.load(0, 20.0, 1.0);
    sketch.fault(0, Effect::Die, 5.0).service = 1;
    let world = sketch.measured(6.0..20.0);
    assert_eq!([Way::NoMesh, Way::Isthmus].map(|way| percent_good(&world, way)), [0.0, 100.0]);
}

#[test]
fn new_connections_leave_a_database_that_has_lost_power() {
    let mut sketch = Sketch::new(&[0.01], 0.01, 0.0);
    sketch.0.services[0].pool = Some(Pool { idle_max: 2, lifetime: f64::INFINITY });
    sketch.0.regions[0].servers_have_sidecars = false;
    sketch.load(0, 5.0, 10.0);
    sketch.fault(0, Effect::LosePower, 5.0);
    let world = sketch.measured(15.0..60.0);

    let mut abroad = Split::none(1, 2);
    abroad.parts[0][0].reverse();
    assert_eq!(
        [Way::NoMesh, Way::Isthmus, Way::Split(&abroad)].map(|way| percent_good(&world, way)),
        [0.0, 100.0, 100.0]
    );
}

#[test]
fn switch_ends_its_mechanism_only_while_it_is_off() {
    for (mechanism, effect, measured) in [
        (Mechanism::Comparison, Effect::Fail(1.0, Failure::AtOnce(503)), 10.0..20.0),
        (Mechanism::Hedge, Effect::LosePower, 5.0..7.0),
    ] {
        let mut sketch = Sketch::new(&[0.01], 0.01, 0.0);
        sketch.0.kinds[0].method = Method::GET;
        sketch.serve(0, queueing(1, 10));
        sketch.load(0, 50.0, 2.0);
        sketch.fault(0, effect, 5.0);
        let world = sketch.measured(measured);

        assert_eq!(
            without(&[Switch::Mechanism(mechanism)], || percent_good(&world, Way::Isthmus)),
            0.0,
            "{mechanism:?}"
        );
        assert!(percent_good(&world, Way::Isthmus) > 95.0, "{mechanism:?}");
    }
}

/// Also a smoke test of the shell, in the worlds that are small enough.
#[test]
fn seed_replays_its_world_exactly() {
    let calls = |world: &World| -> f64 {
        world.loads.iter().map(|load| load.rate * load.steps as f64 * (load.during.end - load.during.start)).sum()
    };
    for world in (0..).map(World::draw).filter(|world| calls(world) < 5_000.0).take(20) {
        let arrivals = draw_arrivals(&world);
        for way in [Way::Isthmus, Way::NoMesh] {
            let first = run(&world, &arrivals, way);
            assert!(first.pages.iter().all(|page| page.seconds > 0.0), "seed {}: a page has not ended", world.seed);
            assert!(first.pages == run(&world, &arrivals, way).pages, "seed {}", world.seed);
        }
    }
}
