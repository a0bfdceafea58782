//! Merges the exports of several clusters under one name into one service. In a conflict, the oldest export wins
//! (KEP-1645).

use std::collections::BTreeSet;

use super::exports::ExportsByCluster;
use crate::name::{ClusterName, Label};
use crate::service::{
    AppProtocol, Export, ExportedOptions, OtherPort, PORTS_PER_SERVICE_MAX, ServicePort, TransportProtocol,
};

/// The service that other clusters see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportedService {
    /// The union of all clusters' ports.
    pub ports: Vec<ServicePort>,
    /// The union of the ports whose traffic the federation does not carry.
    pub other_ports: Vec<OtherPort>,
    /// The remaining settings, from the oldest export.
    pub settings: ExportedOptions,
}

impl ImportedService {
    /// Merges the exports into one service.
    #[must_use]
    pub fn from_exports(offers: &ExportsByCluster) -> Self {
        let mut imported = Self::default();
        let mut names = BTreeSet::<Label>::new();
        let mut numbers = BTreeSet::<(Option<TransportProtocol>, u16)>::new();
        for (index, (_, offer)) in offers.oldest_first().into_iter().enumerate() {
            let export = &offer.export;
            if index == 0 {
                imported.settings = export.settings.as_deref().cloned().unwrap_or_default();
            }
            let mut is_new = |name: &Option<Label>, transport, port| {
                let is_free = !numbers.contains(&(transport, port))
                    && !name.as_ref().is_some_and(|name| names.contains(name))
                    && numbers.len() < PORTS_PER_SERVICE_MAX;
                if is_free {
                    numbers.insert((transport, port));
                    names.extend(name.clone());
                }
                is_free
            };
            imported.ports.extend(export.ports.iter().filter(|port| is_new(&port.name, None, port.port)).cloned());
            let others = export.settings.iter().flat_map(|settings| &settings.other_ports);
            let others = others.filter(|port| is_new(&port.name, Some(port.transport), port.port));
            imported.other_ports.extend(others.cloned());
        }
        imported
    }
}

/// A property on which the exports of different clusters can conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictKind {
    /// The ports.
    Ports,
    /// Whether the service is headless.
    Headless,
    /// Whether session affinity is enabled.
    Affinity,
    /// The session affinity timeout.
    AffinityTime,
    /// `internalTrafficPolicy`.
    TrafficPolicy,
    /// `trafficDistribution`.
    TrafficDistribution,
    /// `exportedLabels`.
    Labels,
    /// `exportedAnnotations`.
    Annotations,
}

impl ConflictKind {
    const ALL: [Self; 8] = [
        Self::Ports,
        Self::Headless,
        Self::Affinity,
        Self::AffinityTime,
        Self::TrafficPolicy,
        Self::TrafficDistribution,
        Self::Labels,
        Self::Annotations,
    ];

    fn differs_between(self, one: &Export, other: &Export) -> bool {
        let defaults = ExportedOptions::default();
        let [a, b] = [one, other].map(|export| export.settings.as_deref().unwrap_or(&defaults));
        // Only HTTP protocols are compared: one cluster's policy may allow requests on a port that is plain TCP
        // elsewhere.
        let protocol = |port: &ServicePort| Some(port.protocol).filter(|protocol| protocol.is_http());
        let port = |port: &ServicePort| (port.port, port.name.clone(), protocol(port));
        let ports = |export: &Export| export.ports.iter().map(port).collect::<BTreeSet<_>>();
        match self {
            Self::Ports => ports(one) != ports(other) || a.other_ports != b.other_ports,
            Self::Headless => a.headless != b.headless,
            Self::Affinity => a.affinity_secs.is_some() != b.affinity_secs.is_some(),
            Self::AffinityTime => a.affinity_secs.zip(b.affinity_secs).is_some_and(|(a, b)| a != b),
            Self::TrafficPolicy => a.is_node_local != b.is_node_local,
            Self::TrafficDistribution => a.traffic_distribution != b.traffic_distribution,
            Self::Labels => a.labels != b.labels,
            Self::Annotations => {
                // These annotations are never a conflict: one cluster sets them for all exporters.
                let shared = [
                    ExportedOptions::BROWNOUT_FAILOVER,
                    ExportedOptions::STANDBY_AFTER,
                    ExportedOptions::KEEP_STANDBY_CONNECTIONS,
                ];
                let [a, b] =
                    [a, b].map(|one| one.annotations.iter().filter(|(name, _)| !shared.contains(&name.as_str())));
                a.ne(b)
            }
        }
    }
}

/// Returns each conflicting property with the clusters that differ from the oldest export. Empty if all agree.
#[must_use]
pub fn conflicts(offers: &ExportsByCluster) -> Vec<(ConflictKind, Vec<&ClusterName>)> {
    let offers = offers.oldest_first();
    let Some(((_, oldest), others)) = offers.split_first() else { return Vec::new() };
    let differing = |subject: ConflictKind| {
        let others = others.iter().filter(|(_, other)| subject.differs_between(&oldest.export, &other.export));
        let clusters: Vec<&ClusterName> = others.map(|(cluster, _)| *cluster).collect();
        (!clusters.is_empty()).then_some((subject, clusters))
    };
    ConflictKind::ALL.into_iter().filter_map(differing).collect()
}

/// Returns the reason and message of the status condition for conflicting exports. The message names the clusters that
/// differ.
#[must_use]
pub fn describe_conflicts(offers: &ExportsByCluster) -> Option<(String, String)> {
    let conflicts = conflicts(offers);
    let (oldest, _) = *offers.oldest_first().first()?;
    let reasons: Vec<&str> = conflicts.iter().map(|(subject, _)| reason_and_field(*subject).0).collect();
    let messages = conflicts.iter().map(|(subject, clusters)| {
        let names = clusters.iter().take(5).map(ToString::to_string).collect::<Vec<_>>().join(", ");
        format!("{} of {} of {} clusters ({names})", reason_and_field(*subject).1, clusters.len(), offers.len())
    });
    let messages = messages.collect::<Vec<_>>().join("; ");
    (!reasons.is_empty())
        .then(|| (reasons.join(","), format!("conflicts with the oldest export (in {oldest}), which wins: {messages}")))
}

/// Returns a conflict's condition reason, and the name of the conflicting field in Kubernetes.
fn reason_and_field(subject: ConflictKind) -> (&'static str, &'static str) {
    match subject {
        ConflictKind::Ports => ("PortConflict", "ports"),
        ConflictKind::Headless => ("TypeConflict", "type"),
        ConflictKind::Affinity => ("SessionAffinityConflict", "sessionAffinity"),
        ConflictKind::AffinityTime => ("SessionAffinityConfigConflict", "sessionAffinityConfig"),
        ConflictKind::TrafficPolicy => ("InternalTrafficPolicyConflict", "internalTrafficPolicy"),
        ConflictKind::TrafficDistribution => ("TrafficDistributionConflict", "trafficDistribution"),
        ConflictKind::Labels => ("LabelsConflict", "exportedLabels"),
        ConflictKind::Annotations => ("AnnotationsConflict", "exportedAnnotations"),
    }
}

/// Describes the ports that one cluster exports for HTTP and another for TCP, if there are any.
#[must_use]
pub fn describe_protocol_conflict(offers: &ExportsByCluster) -> Option<String> {
    let ports =
        || offers.iter().flat_map(|(cluster, offer)| offer.export.ports.iter().map(move |port| (cluster, port)));
    let (opaque, port, http) =
        ports().filter(|(_, port)| port.protocol == AppProtocol::Tcp).find_map(|(opaque, port)| {
            let (http, _) = ports().find(|(_, other)| other.port == port.port && other.protocol.is_http())?;
            Some((opaque, port.port, http))
        })?;
    Some(format!(
        "port {port} is TCP in {opaque} and HTTP in {http}, so only HTTP fails over between them: declare the same protocol in both"
    ))
}
