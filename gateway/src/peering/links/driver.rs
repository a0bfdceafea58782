//! The shell of the [`LinkMachine`]: one task that feeds it, and carries out its plans.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::data_dir::DataDir;
use isthmus_federation::dial::Dialer;
use isthmus_federation::link::PeerLink;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_federation::route::{Connect, DialRoute};
use isthmus_model::health::PeerTable;
use isthmus_model::links::paths::GatewayPath;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::attach::Attacher;
use super::inputs::InputChannels;
use super::lookup;
use super::machine::{
    AttachmentTerms, ChannelPlan, ChannelRoute, LinkChanges, LinkEvent, LinkMachine, LinkPlan, LinkSample,
    LocalGateway, ProbeKey, RelayKey, StreamKey, StreamTerms, TableChange,
};
use super::members::MemberSource;
use super::probe::ProbeTask;
use super::stream::{StreamContext, StreamTask};
use super::task::{EventSender, PlannedTasks};
use crate::io::state_file::StateFile;
use crate::peering::paths::{GatewayConnector, PathReport, PathSettings, PathTable, Relay};
use crate::sidecars::quotas::Quotas;

/// The most events that wait for the driver, and so the most that it handles before it looks at its timers.
const QUEUED_EVENTS_MAX: usize = 256;

/// The file in the data directory with the last plan's [`needs_relays`](LinkPlan::needs_relays).
const NEEDS_RELAYS_FILE: &str = "needs-relays.json";

/// The parts of a gateway that the driver works with.
pub(crate) struct LinkDriverParts {
    pub(crate) own: NodeId,
    pub(crate) cluster: ClusterName,
    pub(crate) settings: PathSettings,
    pub(crate) data: DataDir,
    pub(crate) inputs: InputChannels,
    pub(crate) dialer: Dialer,
    pub(crate) connector: GatewayConnector,
    pub(crate) relay: Relay,
    pub(crate) attacher: Attacher,
    pub(crate) quotas: Quotas,
    pub(crate) paths: PathTable,
    /// The health of all peers. A heartbeat without changes is stored, but does not notify receivers.
    pub(crate) table: watch::Sender<Arc<PeerTable>>,
}

/// The shared channel to one member.
struct MemberChannel {
    address: PeerAddress,
    link: PeerLink,
    /// The route that was last set.
    route: Option<ChannelRoute>,
}

pub(crate) struct LinkDriver {
    machine: LinkMachine,
    inputs: InputChannels,
    events: mpsc::Receiver<LinkEvent>,
    members: MemberSource,
    channels: BTreeMap<NodeId, MemberChannel>,

    streams: PlannedTasks<StreamKey, StreamTerms>,
    probes: PlannedTasks<ProbeKey, Duration>,
    lookups: PlannedTasks<HostPort, Duration>,
    attachments: PlannedTasks<RelayKey, AttachmentTerms>,

    stream_context: Arc<StreamContext>,
    dialer: Dialer,
    connector: GatewayConnector,
    relay: Relay,
    attacher: Attacher,
    /// The control port's address.
    control: SocketAddr,

    table: watch::Sender<Arc<PeerTable>>,
    paths: PathTable,
    needs_relays: watch::Sender<bool>,
}

impl LinkDriver {
    pub(crate) fn new(parts: LinkDriverParts) -> Self {
        let LinkDriverParts { own, cluster, settings, data, inputs, connector, quotas, .. } = parts;
        let file = StateFile::new(data.path(), NEEDS_RELAYS_FILE);
        let needed_relays = file.load();
        let (needs_relays, unsaved) = watch::channel(needed_relays);
        tokio::spawn(file.save_changes(unsaved));

        let (sender, events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let stream_context = StreamContext {
            own,
            cluster: cluster.clone(),
            registry: inputs.registry.clone(),
            protocols: inputs.protocols.clone(),
            quotas,
            events: EventSender(sender),
        };
        let members = MemberSource::new(own, cluster.clone(), settings.join_peers.clone(), data);
        let control = settings.control;
        let local = LocalGateway { id: own, cluster, settings, connector: connector.clone() };
        Self {
            machine: LinkMachine::new(local, needed_relays, Instant::now()),
            inputs,
            events,
            members,
            channels: BTreeMap::new(),
            streams: PlannedTasks::default(),
            probes: PlannedTasks::default(),
            lookups: PlannedTasks::default(),
            attachments: PlannedTasks::default(),
            stream_context: Arc::new(stream_context),
            dialer: parts.dialer,
            connector,
            relay: parts.relay,
            attacher: parts.attacher,
            control,
            table: parts.table,
            paths: parts.paths,
            needs_relays,
        }
    }

    /// Runs until dropped.
    pub(crate) async fn run(mut self) {
        let mut events = Vec::new();
        loop {
            // Events come before the timer, so that a report that has arrived is never overdue.
            tokio::select! {
                biased;
                () = self.inputs.changed(), if !self.machine.is_decision_requested() => {
                    self.machine.request_decision();
                    continue;
                }
                _ = self.events.recv_many(&mut events, QUEUED_EVENTS_MAX) => {}
                () = sleep_until(self.machine.wake_at()) => {}
            }

            let now = Instant::now();
            for event in events.drain(..) {
                self.machine.handle(event, now);
            }
            if self.machine.wake_at() <= now {
                self.tick(now);
            }
            self.apply_changes();
        }
    }

    fn tick(&mut self, now: Instant) {
        let registry = self.inputs.registry.borrow().clone();
        if self.members.refresh(&registry) {
            self.update_channels();
        }
        self.machine.tick(&self.members.contacts, &self.sample_links(), now);

        if self.machine.is_decision_due(now) {
            let inputs = self.inputs.read(registry, self.machine.table(), self.control);
            let plan = self.machine.decide(&inputs, now);
            self.apply_plan(plan);
        }
    }

    fn update_channels(&mut self) {
        let contacts = &self.members.contacts;
        let mut before = std::mem::take(&mut self.channels);
        for (id, contact) in contacts.iter() {
            let address = PeerAddress::from(contact);
            let route = before.remove(id).and_then(|channel| channel.route);
            self.channels.insert(*id, MemberChannel { link: self.dialer.link(&address), address, route });
        }
        drop(before);
        self.dialer.drop_unused_links();
        self.attacher.retain_clusters(|cluster| contacts.values().any(|member| member.cluster == *cluster));
    }

    fn sample_links(&self) -> BTreeMap<NodeId, LinkSample> {
        let refusing = self.dialer.refusing_peers(self.channels.iter().map(|(id, channel)| (*id, &channel.address)));
        let sample = |id, channel: &MemberChannel| LinkSample {
            round_trip: channel.link.round_trip(),
            default_address: self.dialer.default_address(&channel.address),
            has_dial_failed: channel.link.take_failure(),
            refuses_connections: refusing.contains(id),
            refuses_votes: channel.link.refuses_votes(),
        };
        self.channels.iter().map(|(id, channel)| (*id, sample(id, channel))).collect()
    }

    fn apply_changes(&mut self) {
        let LinkChanges { table, wakes, protocols } = self.machine.take_changes();
        for (id, protocol) in protocols {
            self.inputs.protocols.record(id, protocol);
        }
        if table != TableChange::None {
            self.table.send_if_modified(|published| {
                *published = Arc::new(self.machine.table().clone());
                table == TableChange::News
            });
        }
        for channel in wakes.iter().filter_map(|id| self.channels.get(id)) {
            channel.link.wake();
        }
    }

    fn apply_plan(&mut self, plan: LinkPlan) {
        let LinkPlan { streams, probes, lookups, attachments, channels, needs_relays, targets, reachability, report } =
            plan;
        for (id, channel) in channels {
            self.apply_channel_plan(id, channel, &report);
        }
        self.paths.publish(report, reachability, targets);
        self.needs_relays.send_if_modified(|saved| std::mem::replace(saved, needs_relays) != needs_relays);

        for ended in self.streams.stop_unplanned(&streams) {
            self.dialer.link(&ended.address).release_channel();
        }
        self.streams.reconcile(streams, |key, terms| {
            StreamTask { context: self.stream_context.clone(), link: self.dialer.link(&key.address), key }.run(terms)
        });

        let events = &self.stream_context.events;
        self.probes.reconcile(probes, |key, retry_delay| {
            let probed = self.dialer.link_with_route(&key.address, self.connector.probe_route(&key.hop));
            ProbeTask { probed, main: self.dialer.link(&key.address), key, events: events.clone() }.run(retry_delay)
        });
        self.lookups.reconcile(lookups, |host, interval| {
            lookup::run(host, self.connector.allows_loopback, interval, events.clone())
        });
        self.attachments
            .reconcile(attachments, |key, terms| self.attacher.clone().stay_attached(key, terms, events.clone()));
    }

    fn apply_channel_plan(&mut self, id: NodeId, ChannelPlan { route, terms }: ChannelPlan, report: &PathReport) {
        let Some(channel) = self.channels.get_mut(&id) else { return };
        channel.link.set_urgent(terms.is_some_and(|terms| terms.is_fast));
        if channel.route.as_ref() == Some(&route) {
            return;
        }

        let address = channel.address.clone();
        channel.route = Some(route.clone());
        let ChannelRoute::Path(path) = route else { return self.dialer.set_route(&address, None) };
        if terms.is_some() {
            let PeerAddress { cluster, gateway, .. } = &address;
            tracing::info!(%cluster, %gateway, path = report.describe(&path), "the path to a gateway has changed");
        }
        self.dialer.set_route(&address, Some(self.dial_route(id, &path)));
    }

    fn dial_route(&self, id: NodeId, path: &GatewayPath) -> DialRoute {
        match path {
            GatewayPath::Dial(hop) => {
                let (connect, host) = self.connector.for_hop(hop);
                DialRoute::new(connect, host)
            }
            GatewayPath::Relay(_, hop) => {
                let (connect, host) = self.connector.for_hop(hop);
                DialRoute::relayed(connect, host)
            }
            GatewayPath::DialBack => {
                let relay = self.relay.clone();
                let connect = Connect::from_fn(move |_, _| {
                    let relay = relay.clone();
                    async move { relay.connect_to_gateway(id).await }
                });
                DialRoute::relayed(connect, self.control)
            }
        }
    }
}
