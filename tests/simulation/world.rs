//! The simulated gateways, the network between them, and the event log, in virtual time.

use std::time::Duration;

use isthmus_federation::Handle;
use isthmus_federation::simulation::seed_this_thread;
use isthmus_identity::{BearerToken, clock};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::outcome::Outcome;
use isthmus_model::registry::token::{ClusterRole, Grant, Invitation};
use isthmus_model::service::Export;
use isthmus_tests::wan::{Shape, VirtualWan};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::host::{Host, PATIENCE, address};
use crate::setting::Setting;

/// The timeout for a condition, which either holds within seconds of virtual time or never.
const SOON: Duration = Duration::from_secs(120);
const TOKEN_LIFE: Duration = Duration::from_secs(20 * 3600);

/// The simulated world.
pub(crate) struct World {
    pub(crate) setting: Setting,
    pub(crate) hosts: Vec<Host>,
    pub(crate) chance: StdRng,
}

/// Runs `life` in a new world, in which all randomness derives from `seed`.
pub(crate) fn simulate<T>(seed: u64, life: impl AsyncFnOnce(&mut World) -> T) -> T {
    runtime(seed).block_on(async { life(&mut World::new(seed)).await })
}

/// Returns a runtime with a paused clock, and seeds this thread.
pub(crate) fn runtime(seed: u64) -> Runtime {
    seed_this_thread(seed);
    clock::SIMULATED_OFFSET.set(Duration::ZERO);
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()))
        .build()
        .expect("a runtime")
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self { setting: Setting::new(VirtualWan::new(seed)), hosts: Vec::new(), chance: StdRng::seed_from_u64(seed) }
    }

    /// Founds a federation whose changes are signed, and whose gateways export their catalogs and publish views.
    pub(crate) async fn found_with_catalogs(&mut self, count: usize) {
        self.found(count).await;
        self.handle(0).propose(Command::RequireSignatures).await.expect("all gateways can sign");
        for host in &mut self.hosts {
            // The host publishes a view after its next start.
            host.catalog = Some(watch::Sender::default());
            host.crash(usize::MAX).await;
            host.start().await;
        }
    }

    /// Founds a federation of `count` clusters with one gateway each, in three regions.
    pub(crate) async fn found(&mut self, count: usize) {
        for machine in 0..count {
            let locality = format!("r{}/z{machine}", machine % 3);
            self.hosts.push(Host::new(machine, &format!("c{machine}"), "gw-1", &locality, &self.setting));
            self.shape(machine);
            if machine == 0 {
                self.hosts[0].found().await;
                self.see(0, "the founding", |registry| registry.federation().is_some()).await;
                let roles = Command::SetRole { cluster: self.hosts[0].name.cluster.clone(), role: ClusterRole::Keeper };
                self.handle(0).propose(roles).await.expect("it is the administrator");
            } else {
                let token = self.mint(0, &format!("c{machine}"), 1).await;
                if let Err(error) = self.hosts[machine].join(&token, PATIENCE).await {
                    panic!("{machine} does not join: {error}");
                }
                self.hosts[machine].start().await;
            }
        }
        let everyone = move |registry: &Registry| registry.members().count() == count;
        for machine in 0..count {
            self.see(machine, "all members", everyone).await;
        }
        self.setting.events.record(format!("{count} clusters are joined"));
    }

    /// Sets link delays: 1 ms within a region, and 10 to 70 ms between regions.
    fn shape(&mut self, machine: usize) {
        for other in 0..machine {
            let near = machine % 3 == other % 3;
            let delay = Duration::from_millis(if near { 1 } else { self.chance.gen_range(10..70) });
            let shape = Shape { delay, jitter: delay / 10, bandwidth: None };
            self.setting.wan.shape(machine, other, shape);
            self.setting.wan.shape(other, machine, shape);
        }
    }

    /// The registry handle of a host.
    pub(crate) fn handle(&self, host: usize) -> Handle {
        self.hosts[host].handle().expect("it runs")
    }

    /// Waits until a host's registry satisfies `condition`.
    pub(crate) async fn see(&self, host: usize, what: &str, mut condition: impl FnMut(&Registry) -> bool) {
        let mut registry = self.handle(host).registry();
        let seen = tokio::time::timeout(SOON, registry.wait_for(|registry| condition(registry))).await;
        let seen = seen.map(|seen| drop(seen.expect("the replica runs")));
        if seen.is_err() {
            panic!("{what}: not seen at {host} in time, but {:?}", *self.handle(host).status().borrow());
        }
    }

    /// Writes through every gateway, each in its cluster's own name, and returns how long the last one waited.
    pub(crate) async fn write_everywhere(&self, what: &str) -> Duration {
        let began = Instant::now();
        let writes = self.hosts.iter().map(|host| {
            let handle = host.handle().expect("it runs");
            let cluster = host.name.cluster.clone();
            let export = Export::default();
            let command = Command::SetExport { service: format!("ops/{what}").parse().expect("valid"), export };
            async move {
                let written =
                    tokio::time::timeout(SOON, async { while handle.propose(command.clone()).await.is_err() {} });
                assert!(written.await.is_ok(), "{cluster} cannot write, and is {:?}", *handle.status().borrow());
            }
        });
        futures_util::future::join_all(writes).await;
        began.elapsed()
    }

    /// Waits until every gateway has all committed entries, and checks that their registries are equal.
    pub(crate) async fn settle(&self, host: usize) {
        self.write_everywhere("end").await;
        let marker = "ops/end".parse().expect("valid");
        let count = self.hosts.len();
        let ended = |registry: &Registry| registry.exports().get(&marker).is_some_and(|offers| offers.len() == count);
        for other in 0..count {
            self.see(other, "the end", ended).await;
        }
        let own = self.handle(host).registry().borrow().clone();
        for other in 0..count {
            self.see(other, "the same registry", |registry| *registry == *own).await;
        }
    }

    /// Mints a token at a host for `uses` gateways.
    pub(crate) async fn mint(&mut self, host: usize, cluster: &str, uses: u32) -> BearerToken {
        let handle = self.handle(host);
        let root = handle.registry().borrow().trust().expect("founded").issuer().key;
        let cluster_name = cluster.parse().expect("valid");
        let token = BearerToken::mint(crate::host::federation(), Some(cluster_name), vec![address(host).into()], root);
        let mint = Command::MintToken {
            id: token.id.clone(),
            secret_hash: token.secret.hash(),
            grant: Grant::Join(Invitation {
                cluster: token.cluster.clone(),
                role: Some(ClusterRole::Keeper),
                uses,
                ..Invitation::default()
            }),
            expires_at: self.hosts[host].time().saturating_add(TOKEN_LIFE),
            gateway: "gw-1".parse().expect("valid"),
            root,
        };
        assert_eq!(handle.propose(mint).await.expect("takes it"), Outcome::Changed);
        token
    }
}
