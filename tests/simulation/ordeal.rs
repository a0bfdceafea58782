//! One run: a federation with clients under faults, whose history is checked afterwards.

use std::time::Duration;

use isthmus_model::registry::command::Command;
use isthmus_tests::history::{Verdict, check_partitioned, monotonic_reads};
use rand::Rng;

use crate::clients::Clients;
use crate::faults::Fault;
use crate::models::{Op, OpResult, Sequential};
use crate::world::World;

/// Clusters: five vote, and one does not.
const CLUSTERS: usize = 6;
/// The number of consecutive faults.
const FAULTS: usize = 8;

/// The kind of faults in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trial {
    /// All faults that a correct registry must survive.
    Right,
    /// Power failures with disks that lose synced data, as if writes were acknowledged before their sync.
    LyingDisks,
    /// The same faults as `Right`, with tokens that admit two gateways where the checker expects one.
    ReusableTokens,
}

/// The result of a run.
pub(crate) struct Judgement {
    pub(crate) verdict: Verdict<Op, OpResult>,
    /// How long the gateways took to write again after each fault.
    pub(crate) recoveries: Vec<(Fault, Duration)>,
    /// A gateway at which the registry's revision decreased, if there is one.
    pub(crate) went_back: Option<String>,
    pub(crate) operations: usize,
}

/// Runs a federation through the faults that the world's seed determines.
pub(crate) async fn ordeal(world: &mut World, trial: Trial) -> Judgement {
    world.found(CLUSTERS).await;
    if world.chance.gen_bool(0.5) {
        world.handle(0).propose(Command::RequireSignatures).await.expect("all gateways can sign");
    }
    let uses = if trial == Trial::ReusableTokens { 2 } else { 1 };
    let mut clients = Clients::start(world, FAULTS, uses).await;
    let mut recoveries = Vec::new();
    for number in 0..FAULTS {
        clients.send_newcomers(world, number);
        tokio::time::sleep(Duration::from_millis(world.chance.gen_range(0..3_000))).await;
        let fault = match trial {
            Trial::Right | Trial::ReusableTokens => world.draw_fault(),
            Trial::LyingDisks => {
                world.hosts.iter_mut().for_each(|host| host.lies = true);
                Fault::Blackout
            }
        };
        world.suffer(&fault).await;
        let recovery = world.write_everywhere(&format!("after-{number}")).await;
        world.setting.events.record(format!("all write again after {} ms", recovery.as_millis()));
        recoveries.push((fault, recovery));
    }
    let history = clients.stop(world, 0).await;
    let seen = world.hosts.iter().flat_map(|host| {
        let seen = host.seen.lock().clone();
        seen.into_iter().map(|revision| (host.machine, revision))
    });
    let went_back = monotonic_reads(seen).err().map(|back| back.to_string());
    let verdict = check_partitioned(&Sequential, &history, |op: &Op| op.key);
    Judgement { verdict, recoveries, went_back, operations: history.operations().len() }
}
