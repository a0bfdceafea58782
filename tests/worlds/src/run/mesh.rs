//! The proxies of a run, which are a second shell around [`isthmus_decision`].
//!
//! The balancers, the limiters, the pool of results and the views are the product's own. This module imitates what lies
//! between them: sessions, pings and probes.

mod calling;
mod receiving;
mod sessions;
mod stalls;
mod views;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use calling::ProxiedCall;
pub(super) use calling::ProxiedConnection;
use isthmus_decision::balancer::{AttemptObservation, BalancerEffect, CallingProxy, LoadBalancer};
use isthmus_decision::comparison::pool::{EXCHANGE_INTERVAL, ReporterId, ResultPool};
use isthmus_model::name::ClusterName;
use receiving::Guard;
pub(super) use receiving::Reception;
use sessions::Sessions;
use views::{Gateway, PORT};

use super::{Call, Event, Id, Incident, Request, Run};
use crate::dice::Dice;
use crate::world::{REGION_NAMES, World};

/// The clusters' names, which outlive every call.
static CLUSTERS: std::sync::LazyLock<[ClusterName; 4]> =
    std::sync::LazyLock::new(|| REGION_NAMES.map(|name| name.parse().expect("a letter is a cluster's name")));

#[derive(Clone, Copy, Debug)]
pub(super) enum MeshEvent {
    /// A call's backoff ends.
    Choose(Id<Call>),
    /// The attempt with this number of a call is stalled.
    Stall(Id<Call>, u32),
    /// The session that a stalled attempt has raced for is open.
    RaceWon(Id<Call>, u32),
    /// A limiter's time advances.
    Tick(usize),
    /// A limiter may have verdicts for the requests that wait.
    Verdicts(usize),
    /// A proxy's connection to a silent machine has not opened in time.
    ConnectTimeout(Id<Request>),
    /// A proxy exchanges the results of its comparison.
    Exchange(usize),
    /// A gateway probes an instance.
    Probe(usize),
    /// The report of the first region reaches the second.
    Report(usize, usize),
}

/// The proxy that balances a client's calls to one service.
struct Proxy {
    region: usize,
    service: usize,
    is_gateway: bool,
    balancer: LoadBalancer,
    sessions: Sessions,
    /// The calls that count against the circuit breaker.
    open_calls: usize,
}

pub(super) struct Mesh<'w> {
    /// The decisions' time at the world's beginning. Only differences from it matter.
    epoch: Instant,
    dice: Dice,
    gateways: Vec<Gateway>,
    pools: Vec<ResultPool>,
    proxies: Vec<Proxy>,
    /// The proxy of each client.
    proxy_of: Vec<usize>,
    /// The proxies' state of each call, by its slot.
    calls: Vec<Option<Box<ProxiedCall<'w>>>>,
    guards: Vec<Guard>,
    /// The guard for each pair of a receiving proxy and an instance.
    guard_of: BTreeMap<(receiving::Receiver, usize), usize>,
}

impl Mesh<'_> {
    pub(super) fn new(world: &World) -> Self {
        Self {
            epoch: Instant::now(),
            dice: Dice::new(world.seed, "proxies"),
            gateways: Vec::new(),
            pools: world.regions.iter().map(|_| ResultPool::default()).collect(),
            proxies: Vec::new(),
            proxy_of: Vec::new(),
            calls: Vec::new(),
            guards: Vec::new(),
            guard_of: BTreeMap::new(),
        }
    }

    fn instant(&self, seconds: f64) -> Instant {
        self.epoch + Duration::from_nanos((seconds * 1e9) as u64)
    }

    fn seconds(&self, instant: Instant) -> f64 {
        (instant - self.epoch).as_secs_f64()
    }
}

impl Run<'_> {
    pub(super) fn start_mesh(&mut self) {
        self.start_gateways();

        let mut gateway_proxies = BTreeMap::new();
        for client in 0..self.clients.len() {
            let region = self.clients[client].region;
            let service = self.clients[client].service;
            let shape = &self.world.regions[region];
            let has_sidecar = if service == 0 { shape.callers_have_sidecars } else { shape.servers_have_sidecars };
            let proxy = if has_sidecar {
                self.add_proxy(region, service, false)
            } else {
                *gateway_proxies.entry((region, service)).or_insert_with(|| self.add_proxy(region, service, true))
            };
            self.mesh.proxy_of.push(proxy);
        }
    }

    fn add_proxy(&mut self, region: usize, service: usize, is_gateway: bool) -> usize {
        let mesh = &mut self.mesh;
        let identity = CallingProxy { seed: mesh.dice.bits(), ..CallingProxy::default() };
        let balancer = LoadBalancer::new(&mesh.gateways[region].services[service], PORT, identity, mesh.epoch);
        mesh.proxies.push(Proxy {
            region,
            service,
            is_gateway,
            balancer,
            sessions: Sessions::default(),
            open_calls: 0,
        });
        mesh.proxies.len() - 1
    }

    fn mesh_event(&mut self, delay: f64, event: MeshEvent) {
        self.after(delay, Event::Mesh(event));
    }

    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Choose(call) => self.choose_attempt(call),
            MeshEvent::Stall(call, attempt) => self.handle_stall(call, attempt),
            MeshEvent::RaceWon(call, attempt) => self.end_race(call, attempt),
            MeshEvent::Tick(guard) => self.tick(guard),
            MeshEvent::Verdicts(guard) => self.deliver_verdicts(guard),
            MeshEvent::ConnectTimeout(request) => self.give_up_connecting(request),
            MeshEvent::Exchange(proxy) => self.exchange_results(proxy),
            MeshEvent::Probe(instance) => self.probe(instance),
            MeshEvent::Report(from, to) => self.receive_report(from, to),
        }
    }

    fn carry_out_effects(&mut self, proxy: usize) {
        let now = self.mesh.instant(self.now);
        for effect in self.mesh.proxies[proxy].balancer.take_effects().into_iter().flatten() {
            match effect {
                BalancerEffect::Ejected(..) => self.note(self.mesh.proxies[proxy].region, Incident::Ejection),
                BalancerEffect::ReportDue(_) => {
                    let delay = self.mesh.dice.unit() * EXCHANGE_INTERVAL.as_secs_f64();
                    self.mesh_event(delay, MeshEvent::Exchange(proxy));
                }
                BalancerEffect::Displaced(mut choice) => {
                    self.mesh.proxies[proxy].balancer.record(&mut choice, AttemptObservation::SessionUnused, now);
                }
                // No world has a standby, and nothing reads a log.
                BalancerEffect::Readmitted { .. }
                | BalancerEffect::ClusterSkipped(..)
                | BalancerEffect::Notice(_)
                | BalancerEffect::ProbeOutage(_)
                | BalancerEffect::Inquire(_) => {}
            }
        }
    }

    fn exchange_results(&mut self, number: usize) {
        let now = self.mesh.instant(self.now);
        let proxy = &mut self.mesh.proxies[number];
        let Some((report, has_more)) = proxy.balancer.take_report(PORT, now) else { return };

        let reporter =
            ReporterId { address: Some(std::net::Ipv4Addr::from(number as u32).into()), ..ReporterId::default() };
        if let Some(pooled) = self.mesh.pools[proxy.region].exchange(&reporter, report, now).filter(|_| has_more) {
            proxy.balancer.add_pooled_results(&pooled, now);
        }
        if has_more {
            self.mesh_event(EXCHANGE_INTERVAL.as_secs_f64(), MeshEvent::Exchange(number));
        }
    }
}
