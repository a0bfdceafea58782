//! Takeovers, double takeovers and returns among the other faults.
//!
//! A takeover may lose writes, so these runs are not checked for linearizability. At the end, all gateways must have
//! the same registry, the revocations of both sides must hold, and no VIP may have passed to another service.

use std::collections::BTreeSet;
use std::time::Duration;

use isthmus_federation::node::TakeoverError;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeRecord;
use isthmus_model::registry::token::{ClusterRole, TokenId};
use isthmus_model::registry::vip::VipNumber;
use isthmus_model::service::Export;
use isthmus_model::value::digest::Digest;
use isthmus_tests::wan::Fault as Lane;
use rand::Rng;
use tokio::time::sleep;

use crate::seeds::asked_for;
use crate::world::{World, simulate};

/// The number of clusters. Three are voters; the last exists only to be demoted or fenced.
const CLUSTERS: usize = 4;
/// The host whose cluster is a second administrator at first.
const SECOND_ADMINISTRATOR: usize = 2;
/// A wait long enough for an election, and for a gateway to examine a takeover.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// An outcome that one side of a partition has confirmed, and that must still hold after the sides merge.
#[derive(Debug)]
enum Promise {
    Revoked(ClusterName, TokenId),
    NoKeeper(ClusterName),
    NoAdministrator(ClusterName),
    Fenced(ClusterName, Vec<Digest>),
    OnlyExporter(ServiceName, ClusterName),
    Address(ServiceName, VipNumber),
}

impl Promise {
    fn is_kept(&self, registry: &Registry) -> bool {
        match self {
            Self::Revoked(cluster, token) => registry.is_withdrawn(cluster, token),
            Self::NoKeeper(cluster) => registry.role_of(cluster) != ClusterRole::Keeper,
            Self::NoAdministrator(cluster) => !registry.is_administrator(cluster),
            Self::Fenced(cluster, keys) => {
                !registry.clusters().contains(cluster) && keys.iter().all(|key| registry.denied().contains_key(key))
            }
            Self::OnlyExporter(service, only) => {
                registry.clusters().into_iter().all(|cluster| cluster == only || !registry.may_export(cluster, service))
            }
            Self::Address(service, number) => registry
                .exports()
                .iter()
                .all(|(other, _)| other == service || registry.vips().get(other) != Some(*number)),
        }
    }
}

impl World {
    /// Makes random writes at an administrator's host, and returns the outcomes that must survive a takeover.
    async fn make_random_writes(&mut self, host: usize) -> Vec<Promise> {
        let handle = self.handle(host);
        let own = self.hosts[host].name.cluster.clone();
        let write = async |command| handle.propose(command).await.expect("this side has a quorum");
        let mut promises = Vec::new();
        for _ in 0..8 {
            let number = self.chance.gen_range(0..6);
            let last = self.hosts[CLUSTERS - 1].name.cluster.clone();
            let service = |namespace| format!("{namespace}/s{number}").parse::<ServiceName>().expect("valid");
            promises.push(match self.chance.gen_range(0..7) {
                0 => {
                    let id = TokenId::from_random(self.chance.r#gen());
                    write(Command::RevokeToken { id: id.clone() }).await;
                    Promise::Revoked(own.clone(), id)
                }
                1 => {
                    write(Command::SetRole { cluster: last.clone(), role: ClusterRole::Guest }).await;
                    Promise::NoKeeper(last)
                }
                2 => {
                    let scope = service("bank").to_string().parse().expect("valid");
                    write(Command::SetExporters { scope, clusters: BTreeSet::from([own.clone()]) }).await;
                    Promise::OnlyExporter(service("bank"), own.clone())
                }
                3 => {
                    let cluster = self.hosts[SECOND_ADMINISTRATOR].name.cluster.clone();
                    write(Command::SetAdministrator { cluster: cluster.clone(), administrator: false }).await;
                    Promise::NoAdministrator(cluster)
                }
                _ => {
                    write(Command::SetExport { service: service("shop"), export: Export::default() }).await;
                    let number = handle.registry().borrow().vips().get(&service("shop")).expect("an address");
                    Promise::Address(service("shop"), number)
                }
            });
        }
        promises
    }

    /// Fences the last cluster at a host whose cluster is an administrator.
    async fn fence(&self, host: usize) -> Promise {
        let handle = self.handle(host);
        let cluster = self.hosts[CLUSTERS - 1].name.cluster.clone();
        let registry = handle.registry().borrow().clone();
        let keys =
            registry.nodes().values().filter(|node| node.cluster == cluster).flat_map(NodeRecord::keys).collect();
        let fence = Command::Fence { cluster: cluster.clone(), why: "stolen".to_owned() };
        handle.propose(fence).await.expect("this side has a quorum");
        Promise::Fenced(cluster, keys)
    }

    pub(crate) async fn take_over_alone(&self, host: usize) {
        self.block(&[host], Lane::Blackhole, true);
        sleep(SETTLE_TIME).await;
        self.handle(host).take_over(None, false, None).await.expect("no majority answers");
        self.setting.events.record(format!("c{host} took over"));
    }

    pub(crate) async fn wait_for_same_lineage(&self, host: usize, taker: usize) {
        let lineage = self.handle(taker).registry().borrow().lineage().copied();
        self.see(host, "the taker's registry", |registry| registry.lineage().copied() == lineage).await;
    }
}

async fn run_takeover_scenario(world: &mut World, is_double: bool, has_fence: bool) {
    world.found(CLUSTERS).await;
    let promote = Command::SetAdministrator {
        cluster: world.hosts[SECOND_ADMINISTRATOR].name.cluster.clone(),
        administrator: true,
    };
    world.handle(0).propose(promote).await.expect("it is the administrator");
    world.handle(0).propose(Command::RequireSignatures).await.expect("all gateways can sign");
    sleep(SETTLE_TIME).await;
    assert!(matches!(world.handle(1).take_over(None, false, None).await, Err(TakeoverError::MajorityAnswers)));
    world.take_over_alone(1).await;
    let mut promises = world.make_random_writes(1).await;
    if is_double {
        world.take_over_alone(0).await;
    }
    promises.extend(world.make_random_writes(0).await);
    if has_fence {
        let side = world.chance.gen_range(0..2);
        promises.push(world.fence(side).await);
    }
    // A fenced gateway keeps running, and tries to return like the others.
    let _fenced = world.hosts.pop_if(|_| has_fence);

    // Inject the next fault while the gateways are rejoining.
    world.setting.wan.heal();
    sleep(Duration::from_millis(world.chance.gen_range(0..4_000))).await;
    let fault = world.draw_fault();
    world.suffer(&fault).await;
    if is_double {
        sleep(3 * SETTLE_TIME).await;
        let lineage = |host| world.handle(host).registry().borrow().lineage().copied();
        let problems = world.handle(0).status().borrow().problems.clone();
        assert!(
            lineage(0) != lineage(1) && problems.iter().any(|problem| problem.contains("registry follow c1")),
            "{problems:?}"
        );
        for host in (0..world.hosts.len()).filter(|host| lineage(*host) != lineage(1)) {
            world
                .handle(host)
                .follow_registry_of(world.hosts[1].name.cluster.clone())
                .await
                .expect("the operator has chosen");
        }
    }
    for host in 0..world.hosts.len() {
        world.wait_for_same_lineage(host, 1).await;
    }
    sleep(SETTLE_TIME).await;
    world.settle(1).await;
    let registry = world.handle(0).registry().borrow().clone();
    promises.retain(|promise| !promise.is_kept(&registry));
    assert!(promises.is_empty(), "{promises:?}");
}

#[test]
fn no_seed_diverges_undoes_a_revocation_or_reassigns_a_vip_after_a_takeover() {
    for seed in asked_for() {
        println!("seed {seed}");
        simulate(seed, async |world| run_takeover_scenario(world, seed % 2 == 1, seed % 4 >= 2).await);
    }
}
