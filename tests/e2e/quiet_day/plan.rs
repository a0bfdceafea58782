//! The choices that follow from a seed: the network, and the chores with their times.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{SliceRandom, index};
use rand::{Rng, SeedableRng};

use crate::workload::{Mesh, Offer};

/// The clusters, by the number of their site. The first three have two gateways, and callers.
pub(super) const CLUSTERS: [&str; SITES as usize] = ["standby", "active", "shop", "witness", "new-1", "new-2"];
pub(super) const SITES: u8 = 6;
/// The founder, which can always be dialed.
pub(super) const STANDBY: u8 = 0;
pub(super) const ACTIVE: u8 = 1;
/// A cluster without instances.
pub(super) const SHOP: u8 = 2;
/// A further voter, so that the registry has three even if two clusters are guests.
pub(super) const WITNESS: u8 = 3;
pub(super) const CALLING_SITES: [u8; 3] = [STANDBY, ACTIVE, SHOP];
/// The active site comes first, because a standby that is deployed alone is rightly called.
pub(super) const SERVING_SITES: [u8; 2] = [ACTIVE, STANDBY];

/// The time within which the chores of a round begin, and about how long the round then takes.
const ROUND_SPREAD: Duration = Duration::from_secs(45);
const ROUND_LENGTH: Duration = Duration::from_secs(60);
/// The shortest idle time. Gateways stop watching a cluster a minute after the last call to it.
const IDLE_MIN: Duration = Duration::from_secs(90);
/// The day's length is divided by this for its idle time.
const IDLE_DIVISOR: u32 = 3;
/// The most rotations of a day. Each takes one of the eight certificates that a gateway can have.
pub(super) const ROTATIONS_MAX: usize = 6;

/// How a service's calls are routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Routing {
    Nearest,
    /// By a hash of the header `x-user`.
    Sticky,
    ActiveStandby,
}

/// A service that both serving sites export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) routing: Routing,
    pub(super) mesh: Mesh,
}

pub(super) const CART: Service = Service { name: "cart", routing: Routing::Sticky, mesh: Mesh::Sidecar };
pub(super) const SERVICES: [Service; 5] = [
    Service { name: "web", routing: Routing::Nearest, mesh: Mesh::Sidecar },
    Service { name: "web-plain", routing: Routing::Nearest, mesh: Mesh::None },
    Service { name: "db", routing: Routing::ActiveStandby, mesh: Mesh::Sidecar },
    Service { name: "db-plain", routing: Routing::ActiveStandby, mesh: Mesh::None },
    CART,
];

/// The network and the programs with which a day begins.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) seed: u64,
    pub(super) is_active_behind_nat: bool,
    pub(super) is_shop_behind_nat: bool,
    pub(super) is_active_far: bool,
    /// The program that the first gateway of each calling site runs until its upgrade.
    pub(super) earlier_binary: Option<String>,
}

impl Layout {
    /// The seed's lowest bits select the network, so that eight consecutive seeds cover all networks.
    pub(super) fn new(seed: u64, earlier_binary: Option<String>) -> Self {
        Self {
            seed,
            is_active_behind_nat: seed & 1 != 0,
            is_shop_behind_nat: seed & 2 != 0,
            is_active_far: seed & 4 != 0,
            earlier_binary,
        }
    }

    /// The sites whose link has a delay.
    pub(super) fn lines(&self) -> &'static [u8] {
        if self.is_active_far { &[ACTIVE] } else { &[] }
    }
}

/// A piece of routine work.
#[derive(Clone, Copy, Debug)]
pub(super) enum Chore {
    /// Replaces each instance by one that needs `startup` to become ready.
    Rollout {
        site: u8,
        service: &'static str,
        startup: Duration,
    },
    /// Adds three such instances, and then removes the three oldest.
    Scale {
        site: u8,
        service: &'static str,
        startup: Duration,
    },
    /// Restarts both gateways, the second as soon as the first is ready.
    Restart {
        site: u8,
        first: usize,
    },
    /// Restarts the site's first gateway with the program under test.
    Upgrade {
        site: u8,
    },
    Rotate,
    Join {
        site: u8,
    },
    /// Creates, changes and deletes a service that nobody calls, and a policy.
    Edit {
        site: u8,
        offer: Offer,
    },
    /// Drops all packets between the site and the others.
    Loss {
        site: u8,
        length: Duration,
    },
    /// Pauses all callers.
    Idle {
        length: Duration,
    },
}

/// Chores that may overlap, each with its delay from the round's start.
pub(super) type Round = Vec<(Duration, Chore)>;

/// Draws the rounds of a day of about `length`. Even the shortest day has each kind of chore.
pub(super) fn draw(layout: &Layout, length: Duration) -> Vec<Round> {
    let rng = &mut StdRng::seed_from_u64(layout.seed);
    let idle = (length / IDLE_DIVISOR).max(IDLE_MIN);
    let count = (length.saturating_sub(idle).as_secs() / ROUND_LENGTH.as_secs()).max(1);
    let mut rounds: Vec<Round> = (0..count).map(|_| draw_round(rng)).collect();
    for round in index::sample(rng, rounds.len(), ROTATIONS_MAX.min(rounds.len())) {
        rounds[round].push(schedule(Chore::Rotate, rng));
    }
    for site in WITNESS + 1..SITES {
        let join = schedule(Chore::Join { site }, rng);
        rounds.choose_mut(rng).expect("a round").push(join);
    }
    rounds.insert(rng.gen_range(0..=rounds.len()), vec![(Duration::ZERO, Chore::Idle { length: idle })]);

    // Upgrades come first, and overlap only with edits of private services. The day judges this version, and not
    // how the last release withstands the other chores.
    if layout.earlier_binary.is_some() {
        let chores = CALLING_SITES
            .into_iter()
            .flat_map(|site| [Chore::Upgrade { site }, Chore::Edit { site, offer: Offer::Private }]);
        rounds.insert(0, chores.map(|chore| schedule(chore, rng)).collect());
    }
    rounds
}

fn draw_round(rng: &mut StdRng) -> Round {
    let mut chores = Vec::new();
    for site in CALLING_SITES {
        chores.push(Chore::Restart { site, first: rng.gen_range(0..2) });
        chores.push(Chore::Edit { site, offer: Offer::Exported });
        chores.push(Chore::Loss { site, length: Duration::from_millis(rng.gen_range(100..900)) });
    }
    for site in SERVING_SITES {
        let startup = Duration::from_secs(rng.gen_range(2..12));
        let [rolled, scaled] = [(); 2].map(|()| SERVICES.choose(rng).expect("a service").name);
        chores.push(Chore::Rollout { site, service: rolled, startup });
        chores.push(Chore::Scale { site, service: scaled, startup });
    }
    chores.into_iter().map(|chore| schedule(chore, rng)).collect()
}

fn schedule(chore: Chore, rng: &mut StdRng) -> (Duration, Chore) {
    (rng.gen_range(Duration::ZERO..ROUND_SPREAD), chore)
}
