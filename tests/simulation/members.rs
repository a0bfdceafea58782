//! Simulates membership changes alongside other faults: long outages, gateway removals, root rotations, declarations,
//! attempts to found the federation again, and takeovers.
//!
//! Two guests are offline throughout, and one of them is fenced. At the end, every revocation must still be in effect,
//! and every trusted gateway must write to the same registry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::ProposeError;
use isthmus_identity::{RootAuthority, clock};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::declaration::Declaration;
use isthmus_model::registry::terms::TermsChange;
use isthmus_model::registry::token::ClusterRole;
use isthmus_model::registry::trust::{Custody, Envelopes, Root, RotationPhase};
use isthmus_model::value::time::UnixMillis;
use rand::Rng;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use crate::host::{Host, PATIENCE, federation};
use crate::seeds::asked_for;
use crate::world::{World, simulate};

/// The number of hosts that are keepers, voters and administrators. The next two hosts are the guests.
const KEEPERS: usize = 3;
/// The length of one clock jump. A certificate is due for renewal after one jump, and has expired after two.
const CLOCK_JUMP: Duration = Duration::from_secs(65 * 24 * 3600);
/// A wait long enough for an election, and for a gateway to apply its declaration.
const SETTLE_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Episode {
    Months,
    Rotation,
    Removal,
    Fence,
    Declaration,
    SecondFounding,
    Takeover,
}

/// The hosts, roots and declarations that operators have revoked or replaced during a run.
#[derive(Default)]
struct Taken {
    /// The hosts that were fenced or removed.
    hosts: Vec<Host>,
    roots: Vec<Root>,
    /// The latest declaration, which has replaced the others.
    declaration: Option<Declaration>,
}

impl World {
    fn registry(&self, host: usize) -> Arc<Registry> {
        self.handle(host).registry().borrow().clone()
    }

    /// Proposes `command`, and retries while there is no quorum, as an operator would.
    async fn propose_with_retries(&self, host: usize, command: Command) {
        for _ in 0..12 {
            match self.handle(host).propose(command.clone()).await {
                Ok(_) => return,
                Err(ProposeError::Refused(refusal)) => panic!("{command:?}: {refusal}"),
                Err(error) => self.setting.events.record(error),
            }
        }
        panic!("{command:?} is not agreed");
    }

    async fn restart(&mut self, host: usize) {
        self.hosts[host].crash(usize::MAX).await;
        self.hosts[host].start().await;
    }

    /// Advances the clock by [`CLOCK_JUMP`], and waits for the renewals. The keepers restart, because timers and
    /// connections do not notice the jump.
    async fn pass_months(&mut self) {
        clock::SIMULATED_OFFSET.set(clock::SIMULATED_OFFSET.get() + CLOCK_JUMP);
        for host in 0..KEEPERS {
            self.restart(host).await;
        }
        let later = UnixMillis::from(clock::now() + CLOCK_JUMP);
        let renewed = |registry: &Registry| {
            registry
                .nodes()
                .values()
                .filter_map(|node| node.latest())
                .filter(|one| one.certificates.not_after > later)
                .count()
                == KEEPERS
        };
        for host in 0..KEEPERS {
            self.see(host, "the renewals", renewed).await;
        }
    }

    /// Rotates the root CA, and returns the retired root.
    async fn rotate(&self, host: usize) -> Root {
        let registry = self.registry(host);
        let next = RootAuthority::create(&federation(), clock::now()).expect("a root");
        let root = next.digest();
        let keepers = registry.keepers(&BTreeSet::new());
        let sealed = keepers.iter().map(|id| (*id, next.seal(*id, &registry.nodes()[id].sealing_key).expect("sealed")));
        let custody = Custody::Sealed { envelopes: Envelopes(sealed.collect()) };
        self.propose_with_retries(
            host,
            Command::StartRotation {
                root: Root { certificate: next.certificate().to_vec().into(), key: root, custody },
            },
        )
        .await;
        for phase in [RotationPhase::Distribute, RotationPhase::Reissue] {
            for keeper in 0..KEEPERS {
                let node = self.handle(keeper).status().borrow().node;
                let is_certified = |registry: &Registry| {
                    registry.nodes()[&node].latest().is_some_and(|one| one.certificates.root == root)
                };
                self.see(keeper, "its part", |registry| phase == RotationPhase::Distribute || is_certified(registry))
                    .await;
                self.propose_with_retries(keeper, Command::Acknowledge { node, root, phase }).await;
            }
            let absent = registry.nodes().keys().filter(|id| !keepers.contains(id)).copied().collect();
            let skip = self.handle(host).skip_guests_command(root, absent);
            self.handle(host).propose(skip).await.expect("they are guests");
            self.propose_with_retries(host, Command::AdvanceRotation { root, from: phase }).await;
        }
        registry.trust().expect("founded").issuer().clone()
    }

    /// Adds a gateway to the cluster of `host`, and removes it again.
    async fn add_and_remove(&mut self, host: usize) -> Host {
        let cluster = format!("c{host}");
        let mut sibling = Host::new(KEEPERS + 2, &cluster, "gw-2", "r0", &self.setting);
        let token = self.mint(host, &cluster, 1).await;
        let node = sibling.join(&token, PATIENCE).await.expect("it joins").node;
        sibling.start().await;
        sleep(SETTLE_TIME).await;
        sibling.crash(usize::MAX).await;
        self.propose_with_retries(host, Command::RemoveGateways { nodes: [node].into(), grace_secs: 5 }).await;
        sibling
    }

    /// Changes the declaration of one host. The others keep theirs.
    async fn declare(&mut self, host: usize) -> Option<Declaration> {
        let rule = (
            format!("bank{}", self.chance.r#gen::<u32>()).parse().expect("valid"),
            [self.hosts[host].name.cluster.clone()].into(),
        );
        let declaration = Some(Declaration { export_rules: Some([rule].into()), ..Declaration::default() });
        self.hosts[host].declaration.clone_from(&declaration);
        self.restart(host).await;
        self.see(host, "its declaration", |registry| registry.declaration() == declaration.as_ref()).await;
        declaration
    }

    async fn found_again(&mut self) {
        self.hosts[0].crash(0).await;
        let mut rebuilt = Host::new(0, "c0", "gw-1", "r0/z0", &self.setting);
        rebuilt.found_under(&self.hosts[1]).await;
        sleep(2 * SETTLE_TIME).await;
        let reports = |host: &Host| {
            host.handle().expect("it runs").status().borrow().problems.concat().contains("founded the federation again")
        };
        assert!(reports(&rebuilt) && self.hosts[1..].iter().any(reports));
        assert_eq!(rebuilt.handle().expect("it runs").registry().borrow().nodes().len(), 1);
        rebuilt.crash(0).await;
        self.hosts[0].start().await;
    }

    async fn run_episode(&mut self, episode: Episode, taken: &mut Taken) {
        let host = self.chance.gen_range(0..KEEPERS);
        self.setting.events.record(format!("{episode:?} at c{host}"));
        match episode {
            Episode::Months => self.pass_months().await,
            Episode::Rotation => taken.roots.push(self.rotate(host).await),
            Episode::Removal => taken.hosts.push(self.add_and_remove(host).await),
            Episode::Fence => {
                self.propose_with_retries(
                    host,
                    Command::Fence { cluster: taken.hosts[0].name.cluster.clone(), why: "stolen".to_owned() },
                )
                .await
            }
            Episode::Declaration => taken.declaration = self.declare(host).await,
            Episode::SecondFounding => self.found_again().await,
            Episode::Takeover => {
                self.take_over_alone(KEEPERS - 1).await;
                if self.chance.r#gen() {
                    taken.declaration = self.declare(host).await;
                }
                self.setting.wan.heal();
                for other in 0..KEEPERS {
                    self.wait_for_same_lineage(other, KEEPERS - 1).await;
                }
                sleep(SETTLE_TIME).await;
            }
        }
        let fault = self.draw_fault();
        self.suffer(&fault).await;
        self.write_everywhere("on").await;
    }
}

async fn run_membership_scenario(world: &mut World, is_complete: bool) {
    use Episode::{Declaration, Fence, Months, Removal, Rotation, SecondFounding, Takeover};
    world.setting.follows_trust = true;
    world.found(KEEPERS + 2).await;
    world.propose_with_retries(0, Command::RequireSignatures).await;
    for (host, cluster) in world.hosts.iter().map(|host| host.name.cluster.clone()).enumerate() {
        if host < KEEPERS {
            world.propose_with_retries(0, Command::SetAdministrator { cluster, administrator: true }).await;
            continue;
        }
        world.propose_with_retries(0, Command::SetRole { cluster: cluster.clone(), role: ClusterRole::Guest }).await;
        world.propose_with_retries(0, Command::SetTerms { cluster, change: TermsChange::MayBeOff(true) }).await;
    }
    sleep(SETTLE_TIME).await;
    let mut taken = Taken { hosts: world.hosts.split_off(KEEPERS), ..Taken::default() };
    for guest in &mut taken.hosts {
        guest.crash(0).await;
    }
    let mut guest = taken.hosts.remove(0);

    let mut episodes =
        vec![Months, Months, Rotation, Rotation, Removal, Declaration, Declaration, SecondFounding, Takeover];
    episodes.retain(|_| is_complete || world.chance.gen_bool(0.7));
    episodes.push(Fence);
    episodes.shuffle(&mut world.chance);
    for episode in episodes {
        world.run_episode(episode, &mut taken).await;
    }
    if is_complete || world.chance.r#gen() {
        let mut taker = world.hosts.remove(KEEPERS - 1);
        world.propose_with_retries(0, Command::Leave { cluster: taker.name.cluster.clone() }).await;
        taker.crash(0).await;
        taken.hosts.push(taker);
    }

    world.setting.events.record("all return");
    guest.start().await;
    world.hosts.push(guest);
    for host in &mut taken.hosts {
        host.start().await;
        let is_told =
            timeout(12 * SETTLE_TIME, host.standing.wait_for(|standing| standing.refusal.is_some())).await.is_ok();
        assert!(is_told, "{}: {:?}", host.name.cluster, *host.standing.borrow());
    }
    world.restart(0).await;
    sleep(SETTLE_TIME).await;
    world.settle(0).await;
    let registry = world.registry(0);
    assert_eq!(registry.nodes().len(), world.hosts.len());
    assert_eq!(registry.declaration(), taken.declaration.as_ref());
    assert!(!registry.keeper_clusters().iter().any(|cluster| registry.has_retiring_keys(cluster)));
    let signers: Vec<_> = registry.nodes().values().filter_map(|node| Some(node.latest()?.certificates.root)).collect();
    assert!(taken.roots.iter().all(|retired| !signers.contains(&retired.key)));
    for host in &taken.hosts {
        assert!(host.handle().expect("it runs").propose(Command::AbortRotation).await.is_err());
    }
}

#[test]
#[ignore = "needs more time"]
fn no_seed_undoes_a_revocation_or_locks_a_member_out() {
    for seed in asked_for() {
        println!("seed {seed}");
        simulate(seed, async |world| Box::pin(run_membership_scenario(world, seed == 0)).await);
    }
}
