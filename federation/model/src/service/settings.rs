//! The settings of a Service other than its TCP ports. Its ServiceImports in other clusters carry them too (KEP-1645).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Not, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::headless::EXPORTED_INSTANCES_MAX;
use super::{EXPORT_TO_MAX, ExportTo, PORTS_PER_SERVICE_MAX};
use crate::name::{LABEL_LEN_MAX, Label};

/// Maximum number of exported labels and annotations of one service, together.
pub const EXPORTED_LABELS_MAX: usize = 64;
/// Maximum total size of these labels and annotations, in bytes. Every gateway stores them.
pub const EXPORTED_LABELS_LEN_MAX: usize = 16 << 10;

/// The options of a Service that its export carries to other clusters. Most Services have the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExportedOptions {
    /// `clusterIP: None`: the service's name resolves to its instances, not to a virtual address.
    #[serde(skip_serializing_if = "Not::not")]
    pub headless: bool,
    /// `sessionAffinity: ClientIP`: the seconds for which a client stays with an instance after its last call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_secs: Option<u32>,
    /// `internalTrafficPolicy: Local`.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_node_local: bool,
    /// `trafficDistribution`. A string, because Kubernetes adds new values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<String>,
    /// The UDP and SCTP ports, which are not proxied.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_ports: Vec<OtherPort>,
    /// The ServiceExport's `exportedLabels`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Its `exportedAnnotations`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The traffic share or priority that the export requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<TrafficClaim>,
    /// Whether the export has a per-cluster name and virtual address.
    #[serde(skip_serializing_if = "Not::not")]
    pub has_cluster_name: bool,
    /// The host names of a headless service's instances, ready or not, which get a virtual address in clusters without
    /// Kubernetes. Set only in exports.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub instances: BTreeSet<Label>,
    /// The clusters that may call the instances.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub export_to: Option<Arc<ExportTo>>,
}

/// The share or priority that an export requests for the service's traffic from all clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TrafficClaim {
    /// A share in per mille, up to [`TrafficClaim::SHARE_MAX`].
    Share(u16),
    /// A failover priority: the export gets all calls while no export with a lower number has an instance. Exports
    /// without a priority rank between 1 and 2.
    Priority(u8),
}

impl TrafficClaim {
    /// A share of 100 %, in per mille.
    pub const SHARE_MAX: u16 = 1_000;

    /// Returns the export's rank in the failover order, lowest first. An export with a share of 0 ranks last.
    #[must_use]
    pub fn rank(claim: Option<Self>) -> u16 {
        match claim {
            Some(Self::Priority(priority)) => 2 * u16::from(priority),
            Some(Self::Share(0)) => u16::MAX,
            Some(Self::Share(_)) | None => 3,
        }
    }
}

impl fmt::Display for TrafficClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Share(permille) => write!(f, "share {} %", f64::from(*permille) / 10.0),
            Self::Priority(priority) => write!(f, "priority {priority}"),
        }
    }
}

/// The instances of the local cluster that a client prefers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Preference {
    /// No preference.
    #[default]
    None,
    /// Instances in the client's zone.
    Zone,
    /// Instances on the client's node.
    Node,
    /// Instances on the client's node, and never others.
    OnlyNode,
}

/// The zone and node of a workload, as far as they are known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Its zone.
    pub zone: Option<Box<str>>,
    /// Its node.
    pub node: Option<Box<str>>,
}

impl Topology {
    /// The zone or the node, depending on `preference`.
    #[must_use]
    pub fn by(&self, preference: Preference) -> Option<&str> {
        match preference {
            Preference::None => None,
            Preference::Zone => self.zone.as_deref(),
            Preference::Node | Preference::OnlyNode => self.node.as_deref(),
        }
    }
}

/// A port with a protocol other than TCP.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OtherPort {
    /// Its name.
    pub name: Option<Label>,
    /// Its number.
    pub port: u16,
    /// Its protocol.
    pub transport: TransportProtocol,
}

/// A transport protocol other than TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TransportProtocol {
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl ExportedOptions {
    /// The Service annotation that disables brownout failover when set to `false`. It reaches other clusters as an
    /// exported annotation, which the registry of every release stores.
    pub const BROWNOUT_FAILOVER: &str = "isthmus.dev/brownout-failover";

    /// The ServiceExport annotation for the time until a standby opens. It is exported in the same way, in
    /// milliseconds.
    pub const STANDBY_AFTER: &str = "isthmus.dev/standby-after";
    /// Its valid values. One lost SYN takes a second, and a session fails after a minute.
    pub const STANDBY_AFTER_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);

    /// The ServiceExport annotation that keeps the connections at a standby when the active site is back. It is
    /// exported in the same way, as `true` or `false`.
    pub const KEEP_STANDBY_CONNECTIONS: &str = "isthmus.dev/keep-standby-connections";

    /// Whether the annotation [`Self::KEEP_STANDBY_CONNECTIONS`] is `true`.
    #[must_use]
    pub fn keeps_standby_connections(&self) -> bool {
        self.annotations.get(Self::KEEP_STANDBY_CONNECTIONS).is_some_and(|value| value == "true")
    }

    /// The value of the annotation [`Self::STANDBY_AFTER`].
    #[must_use]
    pub fn standby_after(&self) -> Option<Duration> {
        let millis = self.annotations.get(Self::STANDBY_AFTER)?.strip_suffix("ms")?.parse().ok()?;
        Some(Duration::from_millis(millis)).filter(|after| Self::STANDBY_AFTER_RANGE.contains(after))
    }

    /// Whether the annotation [`Self::BROWNOUT_FAILOVER`] is `false`.
    #[must_use]
    pub fn disables_brownout_failover(&self) -> bool {
        self.annotations.get(Self::BROWNOUT_FAILOVER).is_some_and(|value| value == "false")
    }

    /// The approximate serialized size, in bytes.
    pub(super) fn size(&self) -> usize {
        let texts = self.labels.iter().chain(&self.annotations).map(|(key, value)| key.len() + value.len() + 6);
        let names = self.instances.iter().map(|name| name.as_str().len() + 3);
        100 + 80 * self.other_ports.len()
            + texts.chain(names).chain(self.export_to.as_deref().map(ExportTo::estimated_size)).sum::<usize>()
    }

    /// Whether it has a share, a priority, or names of its cluster or instances.
    #[must_use]
    pub fn steers(&self) -> bool {
        self.claim.is_some() || self.has_cluster_name || !self.instances.is_empty()
    }

    /// The instances that clients prefer. Values of `trafficDistribution` that this release does not know are ignored.
    #[must_use]
    pub fn preference(&self) -> Preference {
        match self.traffic_distribution.as_deref() {
            _ if self.is_node_local => Preference::OnlyNode,
            Some("PreferClose" | "PreferSameZone") => Preference::Zone,
            Some("PreferSameNode") => Preference::Node,
            _ => Preference::None,
        }
    }

    /// Checks the settings against their limits.
    ///
    /// # Errors
    /// The name and the value of the exceeded limit.
    pub fn check_limits(&self) -> Result<(), (&'static str, usize)> {
        let exported = || self.labels.iter().chain(&self.annotations);
        let distribution = self.traffic_distribution.as_ref().map_or(0, String::len);
        let share = if let Some(TrafficClaim::Share(permille)) = self.claim { permille } else { 0 };
        for (count, limit, what) in [
            (share.into(), TrafficClaim::SHARE_MAX.into(), "per mille in a share"),
            (exported().count(), EXPORTED_LABELS_MAX, "exported labels and annotations of one service"),
            (
                exported().map(|(key, value)| key.len() + value.len()).sum(),
                EXPORTED_LABELS_LEN_MAX,
                "bytes of exported labels and annotations of one service",
            ),
            (self.other_ports.len(), PORTS_PER_SERVICE_MAX, "ports of one service"),
            (self.instances.len(), EXPORTED_INSTANCES_MAX, "named instances of one export"),
            (self.export_to.as_ref().map_or(0, |list| list.0.len()), EXPORT_TO_MAX, "entries of export-to"),
            (distribution, LABEL_LEN_MAX, "bytes of trafficDistribution"),
        ] {
            if count > limit {
                return Err((what, limit));
            }
        }
        Ok(())
    }
}
