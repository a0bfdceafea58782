//! Settings that limit the objects of the catalog: their use of other namespaces, servers, files and memory.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;
use isthmus_model::catalog::host_access::{HostGrant, HostPermissions};
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::rules::http::HostPattern;
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::rules::tenancy::{TRUSTED_NAMES_MAX, TrustedForwarders, TrustedNamespaces, TrustedSet};
use isthmus_settings::section::ConfigSection;
use isthmus_sources::{Aliases, IngressSharing};
use isthmus_wire::plugin::MEMORY_MAX;
use serde::{Serialize, Serializer};

use super::display::{listed, quoted};
use super::read::boolean;
use super::{CatalogSource, size};

/// The most entries in each list of [`Aliases`]. Each alias of the trust domain multiplies the principals of policies.
const ALIASES_MAX: usize = 64;
/// The least memory with which a small plug-in compiles and runs.
const PLUGIN_MEMORY_MIN: u64 = 64 << 20;
/// The default in a pod: two plug-ins that compile fit the chart's limit of 1 GiB, beside the gateway and the cluster's
/// plug-in programs.
const PLUGIN_MEMORY_IN_POD: u64 = 256 << 20;
/// The most entries in `ingress_team_fields`.
const TEAM_FIELDS_MAX: usize = 256;
/// The most entries in `fetch_hosts`.
const FETCH_HOSTS_MAX: usize = 256;
/// The most entries in `instance_hosts`.
const INSTANCE_HOSTS_MAX: usize = 1_024;

/// The limits for objects of the catalog. They are top-level fields of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ObjectSettings {
    /// The directory of the programs that WasmPlugins name by `file`.
    pub plugins: PathBuf,
    /// The memory limit of each plug-in's process, also while it compiles.
    #[serde(with = "size::text")]
    pub plugin_memory: NonZeroU64,
    /// The namespaces whose objects may affect clients in other namespaces.
    pub trusted_namespaces: TrustedNamespaces,
    /// The other clusters whose gateways are trusted to forward the identity of the original client.
    pub trusted_clusters: TrustedSet<ClusterName>,
    /// Further names of the trust domain and of the ingress.
    #[serde(flatten)]
    pub aliases: Aliases,
    /// The addresses at which Gateways are served; `None` keeps those that the cluster has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_services: Option<IngressSharing>,
    /// The fields that a Gateway in an untrusted namespace may set on its generated Service, such as
    /// `annotations/NAME`.
    #[serde(serialize_with = "serialize_patterns")]
    pub ingress_team_fields: Vec<Pattern>,
    /// The servers from which keys of token issuers and plug-ins may be fetched; `None` for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fetch_hosts: Option<Arc<[FetchHost]>>,
    /// The host names that the Services of untrusted namespaces may have as instances.
    pub instance_hosts: Vec<HostGrant>,
    /// Whether a Service that can be diverted to the gateways lists them as terminating (standby) endpoints before it
    /// needs them.
    pub standby_endpoints: bool,
}

impl ObjectSettings {
    /// Returns the permissions for instances with host names.
    #[must_use]
    pub fn host_permissions(&self) -> HostPermissions {
        HostPermissions { trusted: self.trusted_namespaces.clone(), grants: self.instance_hosts.clone() }
    }

    /// Returns the callers that are trusted to forward the identity of the original client.
    #[must_use]
    pub fn trusted_forwarders(&self) -> TrustedForwarders {
        TrustedForwarders { namespaces: self.trusted_namespaces.clone(), clusters: self.trusted_clusters.clone() }
    }
}

pub(super) fn read(top: &mut ConfigSection<'_>, base: &Path, source: Option<&CatalogSource>) -> ObjectSettings {
    let path = |text: &str| if text.is_empty() { Err("the path is empty") } else { Ok(base.join(text)) };
    ObjectSettings {
        plugins: top.scalar("plugins", path).map_or_else(|| base.join("plugins"), |plugins| plugins.value),
        plugin_memory: read_plugin_memory(top, source),
        trusted_namespaces: read_trusted_namespaces(top, source),
        trusted_clusters: read_trusted_list(top, "trusted_clusters").unwrap_or_default(),
        aliases: read_aliases(top),
        ingress_services: top.scalar("ingress_services", sharing).map(|sharing| sharing.value),
        ingress_team_fields: read_team_fields(top),
        fetch_hosts: top
            .list("fetch_hosts", FETCH_HOSTS_MAX, str::parse)
            .map(|hosts| hosts.into_iter().map(|host| host.value).collect()),
        instance_hosts: read_instance_hosts(top),
        standby_endpoints: top.value("standby_endpoints", boolean).unwrap_or(true),
    }
}

fn read_instance_hosts(top: &mut ConfigSection<'_>) -> Vec<HostGrant> {
    let grants = top.list("instance_hosts", INSTANCE_HOSTS_MAX, str::parse).unwrap_or_default();
    grants.into_iter().map(|grant| grant.value).collect()
}

fn read_team_fields(top: &mut ConfigSection<'_>) -> Vec<Pattern> {
    let field = |text: &str| {
        let is_known = text == "*" || ["annotations/", "labels/", "spec/"].iter().any(|part| text.starts_with(part));
        let pattern = Pattern::of_texts(text).ok().filter(|_| is_known);
        pattern.ok_or("write annotations/NAME, labels/NAME or spec/FIELD, which can end with *, or * for all")
    };
    let fields = top.list("ingress_team_fields", TEAM_FIELDS_MAX, field).unwrap_or_default();
    fields.into_iter().map(|field| field.value).collect()
}

fn serialize_patterns<S: Serializer>(patterns: &[Pattern], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(patterns.iter().map(ToString::to_string))
}

fn sharing(text: &str) -> Result<IngressSharing, &'static str> {
    match text {
        "separate" => Ok(IngressSharing::Separate),
        "shared" => Ok(IngressSharing::Shared),
        "both" => Ok(IngressSharing::Both),
        _ => Err("write separate, shared or both"),
    }
}

fn read_aliases(top: &mut ConfigSection<'_>) -> Aliases {
    let domain = |text: &str| match text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-')) {
        true if !text.is_empty() => Ok(text.to_owned()),
        _ => Err("write a trust domain, such as corp.example.com"),
    };
    let label = |text: &str| text.split_once('=').map(|_| text.to_owned()).ok_or("write a label as name=value");
    let trust_domains = top.list("trustDomainAliases", ALIASES_MAX, domain).unwrap_or_default();
    let labels = top.list("ingress_labels", ALIASES_MAX, label).unwrap_or_default();
    let namespaces = top.list("ingress_namespaces", ALIASES_MAX, str::parse::<Label>).unwrap_or_default();
    Aliases {
        trust_domains: trust_domains.into_iter().map(|domain| domain.value).collect(),
        ingress_labels: labels.into_iter().map(|label| label.value).collect(),
        ingress_namespaces: namespaces.into_iter().map(|namespace| namespace.value).collect(),
    }
}

fn read_plugin_memory(top: &mut ConfigSection<'_>, source: Option<&CatalogSource>) -> NonZeroU64 {
    let amount = |text: &str| match size::parse(text) {
        Ok(bytes) if (PLUGIN_MEMORY_MIN..=MEMORY_MAX).contains(&bytes.get()) => Ok(bytes),
        Ok(_) => Err(format!(
            "{text} is out of bounds: from {}MiB to {}GiB is allowed",
            PLUGIN_MEMORY_MIN >> 20,
            MEMORY_MAX >> 30
        )),
        Err(error) => Err(error.to_string()),
    };
    let default = if matches!(source, Some(CatalogSource::Api(_))) { PLUGIN_MEMORY_IN_POD } else { MEMORY_MAX };
    top.scalar("plugin_memory", amount).map_or(NonZeroU64::new(default).expect("not zero"), |bytes| bytes.value)
}

/// The default depends on the source: one team writes a directory of manifests, but in a Kubernetes cluster each team
/// writes its own objects.
fn read_trusted_namespaces(top: &mut ConfigSection<'_>, source: Option<&CatalogSource>) -> TrustedNamespaces {
    let is_shared = matches!(source, Some(CatalogSource::Api(_)));
    read_trusted_list(top, "trusted_namespaces").unwrap_or(if is_shared {
        TrustedSet::default()
    } else {
        TrustedSet::All
    })
}

fn read_trusted_list<T: Ord + FromStr<Err: fmt::Display>>(
    top: &mut ConfigSection<'_>,
    field: &'static str,
) -> Option<TrustedSet<T>> {
    Some(
        top.list(field, TRUSTED_NAMES_MAX, TrustedSet::<T>::read_entry)?.into_iter().map(|entry| entry.value).collect(),
    )
}

impl fmt::Display for ObjectSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "plugins: {}", quoted(&self.plugins.to_string_lossy()))?;
        writeln!(f, "plugin_memory: {}", size::format(self.plugin_memory))?;
        writeln!(f, "trusted_namespaces: {}", listed(Vec::<String>::from(self.trusted_namespaces.clone())))?;
        writeln!(f, "trusted_clusters: {}", listed(Vec::<String>::from(self.trusted_clusters.clone())))?;
        writeln!(f, "trustDomainAliases: {}", listed(self.aliases.trust_domains.iter()))?;
        writeln!(f, "ingress_labels: {}", listed(self.aliases.ingress_labels.iter()))?;
        writeln!(f, "ingress_namespaces: {}", listed(self.aliases.ingress_namespaces.iter()))?;
        if let Some(sharing) = self.ingress_services {
            writeln!(f, "ingress_services: {}", format!("{sharing:?}").to_lowercase())?;
        }
        writeln!(f, "standby_endpoints: {}", self.standby_endpoints)?;
        writeln!(f, "ingress_team_fields: {}", listed(self.ingress_team_fields.iter()))?;
        writeln!(f, "instance_hosts: {}", listed(self.instance_hosts.iter()))?;
        if let Some(hosts) = &self.fetch_hosts {
            writeln!(f, "fetch_hosts: {}", listed(hosts.iter()))?;
        }
        Ok(())
    }
}

/// An entry of `fetch_hosts`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchHost {
    /// Servers with this name, at any address.
    Name(HostPattern),
    /// Servers in this network, with any name.
    Network(IpNet),
}

impl FetchHost {
    /// Whether the entry matches the server `host` at `address`.
    #[must_use]
    pub fn admits(&self, host: &str, address: IpAddr) -> bool {
        match self {
            Self::Name(name) => name.matches(&host.trim_end_matches('.').to_ascii_lowercase()),
            Self::Network(network) => network.contains(&address.to_canonical()),
        }
    }
}

impl FromStr for FetchHost {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let network = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        let host = network.map(Self::Network).or_else(|| text.to_ascii_lowercase().parse().ok().map(Self::Name));
        host.ok_or("write a host (idp.example.com), all below one (*.example.com), an address or a network")
    }
}

impl fmt::Display for FetchHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Network(network) => network.fmt(f),
        }
    }
}

impl Serialize for FetchHost {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
