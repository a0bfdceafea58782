//! Converts a file's YAML tree to a [`GatewayConfig`]: defaults, bounds, and constraints between fields.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use isthmus_model::name::host::HostPort;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::rules::ingress::read_health_path;
use isthmus_model::service::OPAQUE_PORTS;
use isthmus_settings::istio;
use isthmus_settings::limits::{
    ClientLimits, DRAIN_TIMEOUT_DEFAULT, DRAIN_TIMEOUT_MAX, IDLE_TIMEOUT_DEFAULT, PUBLIC_CONNECTIONS_MAX,
    SOCKET_PATH_BYTES_MAX, private_networks, uid_identifies_one_user,
};
use isthmus_settings::section::{self, ConfigSection, Dialect, add_missing_fields};
use isthmus_settings::tree::{ConfigProblem, ConfigValue, Located};

use super::{
    Advertise, ApiServer, CatalogSource, ControlSocketConfig, Dns, GatewayConfig, Ingress, Listen, ProxyProtocol,
    backup, declare, duration, east_west, is_loopback, objects, providers, residency, telemetry, timing,
};
use crate::{GatewayPod, Users};

/// The most upstream resolvers; more than a handful only delay a failing lookup.
const UPSTREAMS_MAX: usize = 8;
/// The most networks in one list: each connection or query is compared with them one by one.
const NETWORKS_MAX: usize = 64;
/// The default life of a workload's certificate, as in Istio and Consul.
const CERTIFICATE_TTL_DEFAULT: Duration = Duration::from_secs(24 * 3600);
/// Below a minute, renewal would race with the five minutes that clocks are allowed to differ.
const CERTIFICATE_TTL_MIN: Duration = Duration::from_secs(60);
/// An intermediate lives 90 days; a certificate must not outlive the one that signed it.
const CERTIFICATE_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The most users of the control socket, which are the workloads of one machine.
const USERS_MAX: usize = 1_024;
/// The shortest idle timeout for external streams: a slow application must not look like a silent one.
const STREAM_IDLE_MIN: Duration = Duration::from_secs(1);
/// The longest idle timeout: a stream that is idle for longer has been abandoned.
const STREAM_IDLE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Reads the text of a file in the directory `base`. `pod` supplies values that the file omits.
pub(super) fn parse_config(
    text: &str,
    base: &Path,
    pod: Option<&GatewayPod>,
) -> Result<GatewayConfig, Vec<ConfigProblem>> {
    let of_pod = |pod: &GatewayPod| [("gateway", pod.name.to_string()), ("address", pod.ip.to_string())];
    let add = |root: &mut ConfigValue| add_missing_fields(root, pod.into_iter().flat_map(of_pod));
    section::read(Dialect::Gateway, text, add, |top| read_gateway(top, base))
}

fn read_gateway(top: &mut ConfigSection<'_>, base: &Path) -> Option<GatewayConfig> {
    let federation = top.required("federation", str::parse);
    let cluster = top.required("cluster", str::parse);
    let gateway = top.scalar("gateway", str::parse).map(|name| name.value).or_else(|| "gw-1".parse().ok());
    let locality = top.required("locality", str::parse);
    let found = top.scalar("found", boolean).is_some_and(|found| found.value);
    let path = |text: &str| if text.is_empty() { Err("the path is empty") } else { Ok(base.join(text)) };
    let data_dir = top.required("data_dir", path);
    let source = read_catalog_source(top, path);
    let objects = objects::read(top, base, source.as_ref());
    let listen = read_listen(top);
    // In Kubernetes, the listeners of Gateways are an ingress too.
    let takes_requests = top.has("ingress") || matches!(source, Some(CatalogSource::Api(_)));
    let proxy_protocol = top.section("proxy_protocol", |section| read_proxy_protocol(section, takes_requests));
    let control_socket = top.optional_section("control_socket", |section| read_control_socket(section, base));
    let advertise = east_west::read_advertise(top, listen.as_ref());
    let east_west = top.section("east_west", |section| east_west::read(section, base, advertise.as_ref()));
    let vip_range = read_vip_range(top, source.as_ref(), &own_addresses(listen.as_ref(), advertise.as_ref()));
    let vip_port = read_vip_port(top, vip_range, listen.as_ref());
    let opaque_ports = read_opaque_ports(top);
    let ingress = top.optional_section("ingress", |section| read_ingress(section, base, listen.as_ref()));
    let client_limits = top.section("client_limits", read_client_limits);
    let trusted = top.list("trusted_proxies", NETWORKS_MAX, proxy).unwrap_or_default();
    let egress_sources = read_client_networks(top, "egress_sources");
    let pod_networks = top.section("pod_networks", |section| section.entries(NODES_MAX, network, str::parse));
    let flat_network = top.scalar("flat_network", boolean).map(|flat| flat.value);
    let brownout_failover = top.scalar("brownout_failover", boolean).is_none_or(|found| found.value);
    let overload_protection = top.value("overload_protection", boolean).unwrap_or(true);
    let data_residency = residency::read(top);
    let istio = top.optional_section("istio", |section| istio::read(section, base));
    let dns = top.section("dns", |section| read_dns(section, listen.as_ref()));
    let providers = providers::read(top);
    let dashboard = top.scalar("dashboard", boolean);
    let access_log = top.section("access_log", telemetry::read);
    let tracing = telemetry::read_tracing(top);
    let prometheus = telemetry::read_prometheus(top);
    let backup = top.optional_section("backup", |section| backup::read(section, base, data_dir.as_ref()));
    let ttl = top.value("workload_certificate_ttl", within(CERTIFICATE_TTL_MIN, CERTIFICATE_TTL_MAX));
    let raft = top.section("raft", timing::read_raft);
    let join = top.section("join", timing::read_join);
    let declare = top.optional_section("declare", declare::read);
    let drain = top.value("drain", within(Duration::ZERO, DRAIN_TIMEOUT_MAX));
    Some(GatewayConfig {
        federation: federation?,
        cluster: cluster?,
        gateway: gateway?,
        locality: locality?,
        found,
        data_dir: data_dir?,
        source: source?,
        objects,
        listen: listen?,
        proxy_protocol,
        control_socket,
        advertise,
        east_west,
        vip_range,
        vip_port,
        opaque_ports,
        ingress,
        client_limits,
        trusted_proxies: trusted.into_iter().map(|network| network.value).collect(),
        egress_sources,
        pod_networks: pod_networks.into_iter().collect(),
        flat_network,
        brownout_failover,
        overload_protection,
        data_residency,
        istio,
        dns,
        providers,
        dashboard: dashboard.is_none_or(|dashboard| dashboard.value),
        access_log,
        tracing,
        prometheus,
        backup,
        workload_certificate_ttl: ttl.unwrap_or(CERTIFICATE_TTL_DEFAULT),
        raft,
        join,
        declare,
        drain: drain.unwrap_or(DRAIN_TIMEOUT_DEFAULT),
    })
}

/// Reads `manifests` or `source`, of which exactly one must be set.
fn read_catalog_source(
    top: &mut ConfigSection<'_>,
    path: impl Fn(&str) -> Result<PathBuf, &'static str>,
) -> Option<CatalogSource> {
    if !top.has("source") {
        let manifests = top.required("manifests", path).map(CatalogSource::Manifests);
        // Reading `source` adds it to the known fields that error messages list.
        let _: Option<Located<String>> = top.scalar("source", str::parse);
        return manifests;
    }
    let manifests = top.scalar("manifests", path);
    let source = top.scalar("source", |text| match text {
        "kubernetes" => Ok(ApiServer::Kubernetes),
        _ => Err("write kubernetes, or `manifests: DIRECTORY` in place of this line"),
    });
    if let Some(manifests) = manifests {
        top.report(manifests.line, "`manifests` and `source` exclude each other: keep one".to_owned());
    }
    source.map(|source| CatalogSource::Api(source.value))
}

pub(super) fn boolean(text: &str) -> Result<bool, &'static str> {
    text.parse().map_err(|_| "write true or false")
}

pub(super) fn within(min: Duration, max: Duration) -> impl Fn(&str) -> Result<Duration, String> {
    move |text| {
        let found = duration::parse(text).map_err(|error| error.to_string())?;
        if (min..=max).contains(&found) {
            return Ok(found);
        }
        Err(format!("{text} is out of bounds: from {} to {} is allowed", duration::format(min), duration::format(max)))
    }
}

/// An address with or without its port.
fn address(port: u16) -> impl Fn(&str) -> Result<SocketAddr, String> {
    move |text| {
        let bare = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port));
        let message = || format!("{text:?} is not an address: write IP or IP:port, for example 10.0.0.5:{port}");
        bare.or_else(|_| text.parse()).map_err(|_| message())
    }
}

/// One listener's name, its fixed port, and how it defaults.
struct ListenerDefaults {
    name: &'static str,
    port: u16,
    loopback_only: bool,
}

const fn listener_defaults(name: &'static str, port: u16) -> ListenerDefaults {
    ListenerDefaults { name, port, loopback_only: false }
}

fn read_listen(top: &mut ConfigSection<'_>) -> Option<Listen> {
    let base = top.scalar("address", str::parse::<IpAddr>);
    let base = base.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |address| address.value);
    top.section("listen", |section| {
        let mut taken: Vec<(&'static str, SocketAddr)> = Vec::new();
        let mut bind = |listener: ListenerDefaults| bind(section, &listener, base, &mut taken);
        let east_west = bind(listener_defaults("east_west", east_west::EAST_WEST_PORT));
        let dns = bind(listener_defaults("dns", 15053));
        let control = bind(listener_defaults("control", 15012));
        let egress = bind(listener_defaults("egress", 15001));
        let admin = bind(ListenerDefaults { name: "admin", port: 15000, loopback_only: true });
        let metrics = bind(listener_defaults("metrics", 15020));
        let readiness = bind(listener_defaults("readiness", 15021));
        Some(Listen {
            east_west: east_west?,
            dns: dns?,
            control: control?,
            egress: egress?,
            admin: admin?,
            metrics: metrics?,
            readiness: readiness?,
        })
    })
}

fn bind(
    section: &mut ConfigSection<'_>,
    listener: &ListenerDefaults,
    base: IpAddr,
    taken: &mut Vec<(&'static str, SocketAddr)>,
) -> Option<SocketAddr> {
    let &ListenerDefaults { name, port, loopback_only } = listener;
    let ip = if loopback_only && !is_loopback(base) { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { base };
    let present = section.has(name);
    let found = section.scalar(name, address(port));
    if present && found.is_none() {
        return None;
    }
    let Located { line, value } = found.unwrap_or(Located { line: section.line(), value: SocketAddr::new(ip, port) });
    if loopback_only && !is_loopback(value.ip()) {
        let message = "it answers without asking who asks, so it must be a loopback address (127.0.0.0/8 or ::1)";
        section.report(line, format!("`listen.{name}`: {message}"));
        return None;
    }
    if let Some((other, _)) = taken.iter().find(|(_, other)| collide(*other, value)) {
        section.report(line, format!("`listen.{name}`: {value} is already taken by `listen.{other}`"));
        return None;
    }
    taken.push((name, value));
    Some(value)
}

/// Whether two sockets cannot both be bound.
fn collide(one: SocketAddr, other: SocketAddr) -> bool {
    let overlap = one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && overlap
}

fn read_control_socket(section: &mut ConfigSection<'_>, base: &Path) -> Option<ControlSocketConfig> {
    let path = section.required("path", |text| {
        let path = base.join(text);
        if text.is_empty() {
            return Err("the path is empty".to_owned());
        }
        if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return Err(format!(
                "a socket's path must be at most {SOCKET_PATH_BYTES_MAX} bytes, but {} is longer",
                path.display()
            ));
        }
        Ok(path)
    });
    let user = |text: &str| match text.parse() {
        Ok(uid) if uid_identifies_one_user(uid) => Ok(uid),
        Ok(_) => Err("stands for users that the system cannot name: give the workload a user of its own"),
        Err(_) => Err("not a numeric user id; `id -u NAME` tells it"),
    };
    let line = section.line();
    let workloads: Vec<(u32, WorkloadName)> =
        section.section("workloads", |section| section.entries(USERS_MAX, user, str::parse));
    if workloads.is_empty() {
        section
            .report(line, "`control_socket.workloads` names nobody: write `UID: namespace/service-account`".to_owned());
    }
    let mut users = Users::new();
    for (uid, workload) in workloads {
        if users.insert(uid, workload).is_some() {
            section.report(line, format!("`control_socket.workloads`: user {uid} is there twice: keep one"));
        }
    }
    Some(ControlSocketConfig { path: path?, workloads: users })
}

/// Returns the gateway's own addresses.
fn own_addresses(listen: Option<&Listen>, advertise: Option<&Advertise>) -> Vec<IpAddr> {
    let listeners = listen.into_iter().flat_map(|listen| listen.all().map(|(_, address)| address));
    let advertised = advertise.into_iter().flat_map(|advertise| &advertise.0).filter_map(HostPort::address);
    listeners.chain(advertised).map(|address| address.ip()).filter(|ip| !ip.is_unspecified()).collect()
}

/// Parses a CIDR range, which must have no host bits set.
fn range(text: &str) -> Result<IpNet, String> {
    let range = text.parse::<IpNet>().map_err(|_| format!("{text:?} is not a range: write it as 10.11.0.0/16"))?;
    if range.trunc() == range {
        Ok(range)
    } else {
        Err(format!("{range} has bits behind its prefix: write {}", range.trunc()))
    }
}

/// Parses an address or a CIDR range.
fn network(text: &str) -> Result<IpNet, String> {
    let network = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| range(text))?;
    match network.addr().to_canonical() {
        IpAddr::V4(address) if network.addr().is_ipv6() => Err(format!("{network} is of IPv4: write {address}")),
        _ => Ok(network),
    }
}

/// Parses the address or range of a proxy that is trusted to report clients' addresses.
fn proxy(text: &str) -> Result<IpNet, String> {
    match network(text)? {
        everyone if everyone.prefix_len() == 0 => {
            Err(format!("{everyone} is everyone, who could then claim to be anyone: list the load balancers"))
        }
        network => Ok(network),
    }
}

/// Reads the per-client limits, which may be as high as a listener's total.
fn read_client_limits(section: &mut ConfigSection<'_>) -> ClientLimits {
    let most = PUBLIC_CONNECTIONS_MAX;
    let mut number = |name, default| {
        let found = section.scalar(name, |text| match text.parse() {
            Ok(number) if (1..=most).contains(&number) => Ok(number),
            _ => Err(format!("{text:?} is out of bounds: from 1 to {most} is allowed")),
        });
        found.map_or(default, |found| found.value)
    };
    let ClientLimits { connections, requests } = ClientLimits::DEFAULT;
    ClientLimits { connections: number("connections", connections), requests: number("requests", requests) }
}

fn read_proxy_protocol(section: &mut ConfigSection<'_>, has_ingress: bool) -> ProxyProtocol {
    let mut listed = |listener| section.list(listener, NETWORKS_MAX, proxy).unwrap_or_default();
    let east_west = listed("east_west");
    let ingress = listed("ingress");
    if let Some(first) = ingress.first().filter(|_| !has_ingress) {
        let problem = "`proxy_protocol.ingress`: there is no `ingress` that they could stand before";
        section.report(first.line, problem.to_owned());
    }
    let networks = |listed: Vec<Located<IpNet>>| listed.into_iter().map(|network| network.value).collect();
    ProxyProtocol { east_west: networks(east_west), ingress: networks(ingress) }
}

fn read_vip_range(top: &mut ConfigSection<'_>, source: Option<&CatalogSource>, own: &[IpAddr]) -> Option<IpNet> {
    if top.has("vip_range") && matches!(source, Some(CatalogSource::Api(_))) {
        top.report(top.line(), "`vip_range` cannot be used with `source: kubernetes`: remove it".to_owned());
    }
    let found = top.scalar("vip_range", |text| {
        let range = range(text)?;
        // The registry numbers virtual addresses from 1, and the last address of a range stays unused.
        if range.max_prefix_len() - range.prefix_len() < 2 {
            return Err(format!("{range} has no room for a service; use a /16 to have room for all"));
        }
        if let Some(own) = own.iter().find(|own| range.contains(*own)) {
            return Err(format!("{range} has the gateway's own address {own} in it: a service would get it too"));
        }
        Ok(range)
    });
    found.map(|found| found.value)
}

fn read_vip_port(top: &mut ConfigSection<'_>, range: Option<IpNet>, listen: Option<&Listen>) -> Option<u16> {
    top.value("vip_port", |text| {
        let port = text.parse::<NonZeroU16>().map_err(|_| "write a port, such as 15003")?.get();
        range.ok_or("this setting needs a `vip_range`")?;
        let taken = listen.into_iter().flat_map(Listen::all).find(|(_, other)| other.port() == port);
        taken.map_or(Ok(port), |(other, _)| Err(format!("{port} is already taken by `listen.{other}`")))
    })
}

/// Reads `ingress`. It needs addresses of its own, because the gateway's other listeners are not public.
fn read_ingress(section: &mut ConfigSection<'_>, base: &Path, listen: Option<&Listen>) -> Option<Ingress> {
    let taken: Vec<(&'static str, SocketAddr)> = listen.into_iter().flat_map(Listen::all).collect();
    let free = |port: u16| {
        let taken = taken.clone();
        move |text: &str| {
            let found = address(port)(text)?;
            match taken.iter().find(|(_, other)| collide(*other, found)) {
                Some((other, _)) => Err(format!("{found} is already taken by `listen.{other}`")),
                None => Ok(found),
            }
        }
    };
    let gateway = section
        .required("gateway", |text| if text.is_empty() { Err("the name is empty") } else { Ok(text.to_owned()) });
    let https = section.required("https", free(443));
    let http = section.scalar("http", free(80));
    let certificates = section
        .required("certificates", |text| if text.is_empty() { Err("the path is empty") } else { Ok(base.join(text)) });
    if let (Some(https), Some(http)) = (https, &http)
        && collide(https, http.value)
    {
        section.report(http.line, format!("`ingress.http`: {} is already taken by `ingress.https`", http.value));
    }
    let stream_idle_timeout = section
        .scalar("stream_idle_timeout", within(STREAM_IDLE_MIN, STREAM_IDLE_MAX))
        .map_or(IDLE_TIMEOUT_DEFAULT, |found| found.value);
    let tls13_only = section.scalar("tls13_only", str::parse::<bool>).is_some_and(|found| found.value);
    let health_path = section.scalar("health_path", read_health_path).map(|found| found.value);
    let gateway = gateway?;
    let https = https?;
    let http = http.map(|http| http.value);
    Some(Ingress { gateway, https, http, certificates: certificates?, stream_idle_timeout, tls13_only, health_path })
}

fn read_opaque_ports(top: &mut ConfigSection<'_>) -> BTreeSet<u16> {
    let port = |text: &str| match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(format!("{text:?} is not a port: write a number from 1 to 65535")),
    };
    let given = top.list("opaque_ports", usize::from(u16::MAX), port);
    given.map_or(OPAQUE_PORTS.into(), |given| given.into_iter().map(|port| port.value).collect())
}

fn read_dns(section: &mut ConfigSection<'_>, listen: Option<&Listen>) -> Dns {
    let upstream = |text: &str| {
        let upstream = address(53)(text)?;
        if listen.is_some_and(|listen| is_own_dns(upstream, listen)) {
            return Err(format!("{upstream} is this gateway's own DNS listener: questions would go in circles"));
        }
        let dialable = !upstream.ip().is_unspecified() && upstream.port() != 0;
        if dialable { Ok(upstream) } else { Err(format!("{text} is not the address of a resolver")) }
    };
    let upstreams = section.list("upstreams", UPSTREAMS_MAX, upstream).unwrap_or_default();
    let forward_for = read_client_networks(section, "forward_for");
    let configure = section.scalar("configure", boolean).is_none_or(|configure| configure.value);
    Dns { upstreams: upstreams.into_iter().map(|upstream| upstream.value).collect(), forward_for, configure }
}

/// Reads a list of client networks. The default is the private networks.
fn read_client_networks(section: &mut ConfigSection<'_>, field: &'static str) -> Vec<IpNet> {
    let listed = section.list(field, NETWORKS_MAX, network);
    listed.map_or_else(private_networks, |listed| listed.into_iter().map(|client| client.value).collect())
}

/// Whether a query to `upstream` would loop back to this gateway, as far as the configuration shows.
fn is_own_dns(upstream: SocketAddr, listen: &Listen) -> bool {
    let everywhere = listen.dns.ip().is_unspecified();
    let is_own = || listen.all().iter().any(|(_, address)| address.ip() == upstream.ip());
    let arrives = upstream.ip() == listen.dns.ip() || everywhere && (is_loopback(upstream.ip()) || is_own());
    upstream.port() == listen.dns.port() && arrives
}
