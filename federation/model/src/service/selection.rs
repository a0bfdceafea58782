//! The instances of a service that a cross-cluster session is addressed to.
//!
//! Gateways forward sessions without terminating TLS, so only the server name (SNI) can carry the selection: in the
//! label before the service's name. Sidecars and gateways that do not know the other forms interpret the label as an
//! instance's host name.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::Label;
use crate::service::Capacity;

/// Labels of pods.
pub type Labels = BTreeMap<String, String>;

/// Maximum number of a pod's labels that are advertised to other clusters: `version`, and the labels that its Service
/// names.
pub const LABELS_MAX: usize = 4;
/// The longest name or value of such a label. Kubernetes allows longer names, which nobody is known to use for
/// versions.
pub const LABEL_TEXT_LEN_MAX: usize = 63;
/// Maximum number of variants of one service that are advertised to other clusters.
pub const VARIANTS_PER_SERVICE_MAX: usize = 16;
/// Maximum number of variants that one cluster advertises to other clusters.
pub const VARIANTS_PER_CLUSTER_MAX: usize = 10_000;

/// Maximum number of sidecars of one service that are advertised to other clusters. A larger service advertises none,
/// and gateways balance its sessions.
pub const SIDECARS_PER_SERVICE_MAX: usize = 1_000;
/// Maximum number of sidecars that one cluster advertises to other clusters: one for each service that a cluster may
/// export.
pub const SIDECARS_PER_CLUSTER_MAX: usize = 50_000;

/// The number of client groups. It is small because each group needs its own sessions; with 32, an instance gets at
/// most a few per cent more than its share.
pub(crate) const CLIENT_GROUPS: u8 = 32;

/// The instances of a service that have the same advertised labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variant {
    /// The labels that they have in common.
    pub labels: Labels,
    /// Their capacity.
    pub capacity: Capacity,
}

/// The variants of a service in one cluster.
pub type Variants = Arc<[Variant]>;

/// Identifies a variant by a hash of its labels (FNV-1a). All releases must compute the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VariantId(pub u64);

impl VariantId {
    /// Returns the ID of the variant with these labels.
    #[must_use]
    pub fn of(labels: &Labels) -> Self {
        let bytes = labels.iter().flat_map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes(), b","]).flatten();
        Self(fnv(bytes.copied()))
    }
}

/// Identifies a sidecar within its cluster by a hash of its address (FNV-1a), so other clusters need not know the
/// address. All releases must compute the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SidecarId(pub u64);

impl SidecarId {
    /// Returns the ID of the sidecar that accepts sessions at `address`.
    #[must_use]
    pub fn of(address: SocketAddr) -> Self {
        let port = address.port().to_be_bytes();
        Self(match address.ip() {
            IpAddr::V4(ip) => fnv(ip.octets().into_iter().chain(port)),
            IpAddr::V6(ip) => fnv(ip.octets().into_iter().chain(port)),
        })
    }
}

pub(crate) fn fnv(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// The sidecars of a service's ready instances of one variant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SidecarGroup {
    /// The variant; `None` for instances that belong to no advertised variant.
    pub variant: Option<VariantId>,
    /// Their ids, sorted.
    pub ids: Vec<SidecarId>,
}

/// The sidecars of a service in one cluster, by variant.
pub type SidecarGroups = Arc<[SidecarGroup]>;

/// The instances that a session is addressed to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Selection {
    /// The instance of a headless service with this host name.
    Instance(Label),
    /// Any instance, optionally of one variant.
    Any {
        /// The variant.
        variant: Option<VariantId>,
        /// The group of clients that the session carries. Requests of one group go to one instance.
        clients: Option<u8>,
    },
    /// The instance with a specific sidecar or, if that is not ready, any other instance of the variant.
    Sidecar {
        /// The sidecar.
        id: SidecarId,
        /// The variant.
        variant: Option<VariantId>,
    },
    /// Only the instance with this sidecar, even if it is not ready, so that an open session can continue.
    Exactly(SidecarId),
    /// Like `Any`, but only instances without a sidecar.
    Plain {
        /// The variant.
        variant: Option<VariantId>,
        /// The group of clients.
        clients: Option<u8>,
    },
}

/// No host name has this prefix (RFC 5890 §2.3.1: reserved LDH labels).
const PREFIX: &str = "is--";
/// The wildcard for the variant and for the client group.
const ALL: &str = "all";
/// The label prefix before the id of a preferred sidecar.
const SIDECAR_PREFIX: &str = "one-";
/// The label prefix before the id of a required sidecar, for which there is no fallback.
const EXACT_SIDECAR_PREFIX: &str = "same-";
/// The label suffix that selects only instances without a sidecar.
const PLAIN_SUFFIX: &str = "-plain";

impl Selection {
    /// All instances.
    pub const ALL: Self = Self::Any { variant: None, clients: None };

    /// Returns the group of the client with this `hash`.
    #[must_use]
    pub fn group_of(hash: u64) -> u8 {
        u8::try_from(hash % u64::from(CLIENT_GROUPS)).unwrap_or(0)
    }

    /// The group of clients, if there is one.
    #[must_use]
    pub fn clients(&self) -> Option<u8> {
        match self {
            Self::Any { clients, .. } | Self::Plain { clients, .. } => *clients,
            Self::Instance(_) | Self::Sidecar { .. } | Self::Exactly(_) => None,
        }
    }

    /// Widens the selection to any instance of the same variant. `Instance` and `Exactly` are returned unchanged.
    #[must_use]
    pub fn widened(&self) -> Self {
        match self {
            Self::Instance(_) | Self::Exactly(_) => self.clone(),
            Self::Any { variant, clients } | Self::Plain { variant, clients } => {
                Self::Any { variant: *variant, clients: *clients }
            }
            Self::Sidecar { variant, .. } => Self::Any { variant: *variant, clients: None },
        }
    }

    /// Narrows the selection to one client group. `None` if it is a single instance.
    #[must_use]
    pub fn for_clients(&self, group: u8) -> Option<Self> {
        let clients = Some(group);
        match *self {
            Self::Any { variant, .. } => Some(Self::Any { variant, clients }),
            Self::Plain { variant, .. } => Some(Self::Plain { variant, clients }),
            Self::Instance(_) | Self::Sidecar { .. } | Self::Exactly(_) => None,
        }
    }

    /// Returns the label in the server name: `is--<variant>-<clients>`, the same with `-plain`,
    /// `is--one-<sidecar>-<variant>`, `is--same-<sidecar>`, or a host name. `None` if all instances are selected.
    /// Gateways that do not know a form close the connection.
    #[must_use]
    pub fn label(&self) -> Option<Label> {
        let text = match self {
            Self::Instance(hostname) => return Some(hostname.clone()),
            Self::Any { variant: None, clients: None } => return None,
            Self::Any { variant, clients } => members(*variant, *clients),
            Self::Sidecar { id: SidecarId(id), variant } => {
                format!("{SIDECAR_PREFIX}{id:x}-{}", variant_text(*variant))
            }
            Self::Exactly(SidecarId(id)) => format!("{EXACT_SIDECAR_PREFIX}{id:x}"),
            Self::Plain { variant, clients } => format!("{}{PLAIN_SUFFIX}", members(*variant, *clients)),
        };
        format!("{PREFIX}{text}").parse().ok()
    }

    /// Reads the text of [`label`](Self::label) after its prefix.
    fn read(text: &str) -> Option<Self> {
        if let Some(id) = text.strip_prefix(EXACT_SIDECAR_PREFIX) {
            return Some(Self::Exactly(SidecarId(u64::from_str_radix(id, 16).ok()?)));
        }
        if let Some(text) = text.strip_prefix(SIDECAR_PREFIX) {
            let (id, variant) = text.split_once('-')?;
            let id = SidecarId(u64::from_str_radix(id, 16).ok()?);
            return Some(Self::Sidecar { id, variant: read_variant(variant)? });
        }
        let (members, is_plain) = match text.strip_suffix(PLAIN_SUFFIX) {
            Some(members) => (members, true),
            None => (text, false),
        };
        let (variant, clients) = members.split_once('-')?;
        let variant = read_variant(variant)?;
        let clients = if clients == ALL { None } else { Some(clients.parse().ok()?) };
        Some(if is_plain { Self::Plain { variant, clients } } else { Self::Any { variant, clients } })
    }
}

fn members(variant: Option<VariantId>, clients: Option<u8>) -> String {
    let clients = clients.map_or_else(|| ALL.to_owned(), |clients| clients.to_string());
    format!("{}-{clients}", variant_text(variant))
}

fn variant_text(variant: Option<VariantId>) -> String {
    variant.map_or_else(|| ALL.to_owned(), |VariantId(id)| format!("{id:x}"))
}

fn read_variant(text: &str) -> Option<Option<VariantId>> {
    if text == ALL { Some(None) } else { u64::from_str_radix(text, 16).ok().map(|id| Some(VariantId(id))) }
}

impl From<Label> for Selection {
    fn from(label: Label) -> Self {
        let read = label.as_str().strip_prefix(PREFIX).and_then(Self::read);
        // A form from a later release is treated as a host name, which matches no instance.
        read.unwrap_or(Self::Instance(label))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_round_trips_through_its_label() {
        let variant = Some(VariantId(42));
        let hostname = "db-0".parse().expect("valid");
        for (selection, label) in [
            (Selection::Instance(hostname), "db-0"),
            (Selection::Any { variant, clients: None }, "is--2a-all"),
            (Selection::Any { variant: None, clients: Some(7) }, "is--all-7"),
            (Selection::Any { variant, clients: Some(31) }, "is--2a-31"),
            (Selection::Sidecar { id: SidecarId(0xff), variant: None }, "is--one-ff-all"),
            (Selection::Sidecar { id: SidecarId(0xff), variant }, "is--one-ff-2a"),
            (Selection::Exactly(SidecarId(0xff)), "is--same-ff"),
            (Selection::Plain { variant: None, clients: None }, "is--all-all-plain"),
            (Selection::Plain { variant, clients: Some(7) }, "is--2a-7-plain"),
        ] {
            assert_eq!(selection.label().expect("some").as_str(), label);
            assert_eq!(Selection::from(label.parse::<Label>().expect("valid")), selection);
        }
        assert_eq!(Selection::ALL.label(), None);
        for unknown in ["is--x", "is--2a", "is--all-300", "is--g-1", "is--one-x", "is--one-ff", "is--plain"] {
            let label: Label = unknown.parse().expect("valid");
            assert_eq!(Selection::from(label.clone()), Selection::Instance(label), "{unknown}");
        }
    }

    #[test]
    fn variant_id_is_a_stable_hash_of_label_names_and_values() {
        let id = |name: &str, value: &str| VariantId::of(&Labels::from([(name.to_owned(), value.to_owned())]));
        assert_ne!(id("version", "v1"), id("version", "v2"));
        assert_ne!(id("version", "v1"), id("track", "v1"));
        // Gateways of other versions compute it too.
        assert_eq!(id("version", "v1"), VariantId(3_615_950_344_850_201_957));
    }

    #[test]
    fn sidecar_id_is_a_stable_hash_of_address_and_port() {
        let id = |address: &str| SidecarId::of(address.parse().expect("an address"));
        assert_ne!(id("10.0.0.1:15006"), id("10.0.0.2:15006"));
        assert_ne!(id("10.0.0.1:15006"), id("10.0.0.1:15007"));
        assert_ne!(id("[fd00::1]:15006"), id("[fd00::2]:15006"));
        // Gateways of other versions compute it too.
        assert_eq!(id("10.0.0.1:15006"), SidecarId(7_840_839_482_242_170_356));
    }
}
