//! The effective configuration as a file.

use std::fmt;

use isthmus_settings::limits::ClientLimits;

use super::{ApiServer, CatalogSource, GatewayConfig, Ingress, ProxyProtocol, duration, size};

impl fmt::Display for GatewayConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "federation: {}", quoted(self.federation.as_str()))?;
        writeln!(f, "cluster: {}", quoted(self.cluster.as_str()))?;
        writeln!(f, "gateway: {}", quoted(self.gateway.as_str()))?;
        writeln!(f, "locality: {}", quoted(&self.locality.to_string()))?;
        writeln!(f, "found: {}", self.found)?;
        writeln!(f, "data_dir: {}", quoted(&self.data_dir.to_string_lossy()))?;
        match &self.source {
            CatalogSource::Manifests(directory) => {
                writeln!(f, "manifests: {}", quoted(&directory.to_string_lossy()))?;
            }
            CatalogSource::Api(ApiServer::Kubernetes) => writeln!(f, "source: kubernetes")?,
        }
        writeln!(f, "{}listen:", self.objects)?;
        for (name, address) in self.listen.all() {
            writeln!(f, "  {name}: {}", quoted(&address.to_string()))?;
        }
        writeln!(f, "proxy_protocol:")?;
        let ProxyProtocol { east_west, ingress } = &self.proxy_protocol;
        for (listener, balancers) in [("east_west", east_west), ("ingress", ingress)] {
            writeln!(f, "  {listener}: {}", listed(balancers))?;
        }
        if let Some(socket) = &self.control_socket {
            writeln!(f, "control_socket:\n  path: {}\n  workloads:", quoted(&socket.path.to_string_lossy()))?;
            for (uid, workload) in &socket.workloads {
                writeln!(f, "    {uid}: {}", quoted(&workload.to_string()))?;
            }
        }
        self.advertise.iter().try_for_each(|advertise| advertise.fmt(f))?;
        self.east_west.fmt(f)?;
        if let Some(range) = self.vip_range {
            writeln!(f, "vip_range: {}", quoted(&range.to_string()))?;
        }
        self.vip_port.iter().try_for_each(|port| writeln!(f, "vip_port: {port}"))?;
        let opaque: Vec<String> = self.opaque_ports.iter().map(u16::to_string).collect();
        writeln!(f, "opaque_ports: [{}]", opaque.join(", "))?;
        if let Some(ingress) = &self.ingress {
            write!(f, "{ingress}")?;
        }
        let ClientLimits { connections, requests } = self.client_limits;
        writeln!(f, "client_limits:\n  connections: {connections}\n  requests: {requests}")?;
        writeln!(f, "trusted_proxies: {}", listed(&self.trusted_proxies))?;
        writeln!(f, "egress_sources: {}", listed(&self.egress_sources))?;
        if !self.pod_networks.is_empty() {
            writeln!(f, "pod_networks:")?;
        }
        for (network, cluster) in &self.pod_networks {
            writeln!(f, "  {}: {cluster}", quoted(&network.to_string()))?;
        }
        self.flat_network.iter().try_for_each(|flat| writeln!(f, "flat_network: {flat}"))?;
        writeln!(f, "brownout_failover: {}", self.brownout_failover)?;
        writeln!(f, "overload_protection: {}", self.overload_protection)?;
        if !self.data_residency.is_empty() {
            writeln!(f, "data_residency: {}", serde_json::to_string(&self.data_residency).map_err(|_| fmt::Error)?)?;
        }
        self.istio.iter().try_for_each(|istio| istio.fmt(f))?;
        writeln!(f, "dns:\n  upstreams: {}", listed(&self.dns.upstreams))?;
        writeln!(f, "  forward_for: {}", listed(&self.dns.forward_for))?;
        writeln!(f, "  configure: {}", self.dns.configure)?;
        if !self.providers.0.is_empty() {
            let providers = serde_json::to_string(&self.providers).map_err(|_| fmt::Error)?;
            writeln!(f, "extensionProviders: {providers}")?;
        }
        self.write_telemetry(f)?;
        if let Some(backup) = &self.backup {
            write!(f, "{backup}")?;
        }
        self.write_membership(f)?;
        writeln!(f, "drain: {}", duration::format(self.drain))
    }
}

impl GatewayConfig {
    fn write_membership(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let span = duration::format;
        writeln!(f, "workload_certificate_ttl: {}", span(self.workload_certificate_ttl))?;
        let raft = &self.raft;
        writeln!(f, "raft:\n  heartbeat: {}", span(raft.heartbeat))?;
        writeln!(f, "  election_min: {}\n  election_max: {}", span(raft.election_min), span(raft.election_max))?;
        writeln!(f, "  voters: {}\n  voter_replace_after: {}", raft.voters, span(raft.voter_replace_after))?;
        writeln!(f, "  snapshot_rate: {}", size::format(raft.snapshot_rate))?;
        writeln!(f, "join:\n  attempt: {}\n  deadline: {}", span(self.join.attempt), span(self.join.deadline))?;
        writeln!(f, "  return_within: {}", span(self.join.return_within))?;
        if !self.join.peers.is_empty() {
            writeln!(f, "  peers: {}", listed(&self.join.peers))?;
        }
        if let Some(declare) = &self.declare {
            writeln!(f, "declare: {}", serde_json::to_string(declare).map_err(|_| fmt::Error)?)?;
        }
        Ok(())
    }
}

pub(super) fn listed(all: impl IntoIterator<Item = impl ToString>) -> String {
    let all: Vec<String> = all.into_iter().map(|one| quoted(&one.to_string())).collect();
    format!("[{}]", all.join(", "))
}

impl fmt::Display for Ingress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "ingress:\n  gateway: {}", quoted(&self.gateway))?;
        writeln!(f, "  https: {}", quoted(&self.https.to_string()))?;
        if let Some(http) = self.http {
            writeln!(f, "  http: {}", quoted(&http.to_string()))?;
        }
        writeln!(f, "  certificates: {}", quoted(&self.certificates.to_string_lossy()))?;
        writeln!(f, "  tls13_only: {}", self.tls13_only)?;
        self.health_path.iter().try_for_each(|path| writeln!(f, "  health_path: {}", quoted(path)))?;
        writeln!(f, "  stream_idle_timeout: {}", duration::format(self.stream_idle_timeout))
    }
}

/// Formats a YAML double-quoted scalar, with JSON's escapes. Unquoted, a label such as `1e3` or `no` could be read as a
/// number or a boolean.
pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
