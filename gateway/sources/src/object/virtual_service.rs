//! VirtualService (`networking.istio.io`): Istio's routing rules. They become the same routes as those of the Gateway
//! API, except that the first matching rule applies.

mod connections;
mod egress;
mod manifest;
mod matches;
pub(crate) mod merge;
mod rule;

use std::sync::Arc;

use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::http::{
    CLAIMS, ConnectionRule, HostPattern, HttpRoute, PARENTS_MAX, Parent, RouteRule, VIRTUAL_RULES_MAX,
};
use isthmus_model::rules::tenancy::is_root;

use super::http_route::rule_name::rule_name;
use super::istio::{self, service_of};
use super::{FieldError, ReadOptions};

pub(crate) use manifest::Manifest;
use manifest::{ConnectionSpec, HttpRule, Spec};
use rule::Clients;

/// The entry of `gateways` that means all sidecars.
pub(crate) const MESH: &str = "mesh";

/// Reads a VirtualService.
///
/// # Errors
/// The first error found.
pub(crate) fn convert(
    manifest: Manifest,
    name: &NamespacedName,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<HttpRoute, FieldError> {
    let namespace = &name.namespace;
    let created = manifest.created();
    let Spec { hosts, gateways, http, tls, tcp, export_to } = manifest.spec;
    let clients = istio::export_to(&export_to.unwrap_or_default(), namespace)?;
    let is_for_mesh = gateways.is_empty() || gateways.iter().any(|gateway| gateway == MESH);
    let mut outside: Vec<&String> = gateways.iter().filter(|gateway| *gateway != MESH).collect();
    let mut parents = Vec::new();
    let mut external_hosts = Vec::new();
    for host in hosts.iter().filter(|_| is_for_mesh) {
        if let Some(service) = service_of(host, namespace) {
            warnings.extend(consumer_only(host, &service, namespace, clients.as_deref()));
            parents.push(Parent::Service { service, port: None });
        } else if let Ok(external) = host.to_ascii_lowercase().parse() {
            external_hosts.push(external);
        } else if outside.is_empty() {
            let reason =
                format!("hosts: {host:?} is not a name of a Service or a host: requests to it go on as they are");
            warnings.push(FieldError::about(host, reason));
        }
    }
    if !tcp.is_empty() && !is_for_mesh && !options.has_gateways {
        warnings.push(FieldError::about(
            "tcp",
            "tcp: the ingress of gateway.yaml has no ports for TCP: use tls, with the client's server name",
        ));
    }
    let has_gateways = !outside.is_empty();
    let mut rules = VirtualServiceRules::read(http, [("tls", tls), ("tcp", tcp)], &outside, name, warnings)?;
    if !outside.is_empty() && !external_hosts.is_empty() && rules.skip_egress_gateway() {
        let reason = "gateways: there is no egress gateway: sidecars follow its rules, and call the hosts from their own address";
        warnings.push(FieldError::about("gateways", reason));
        outside.clear();
    }
    // In a Kubernetes cluster, the Gateway objects determine where the hosts are served.
    for gateway in outside.iter().filter(|_| !options.has_gateways) {
        let name = gateway.rsplit('/').next().unwrap_or_default();
        if options.ingress.as_deref() != Some(name) {
            let reason = format!("gateways: there is no gateway {gateway:?} here; check `ingress.gateway`");
            warnings.push(FieldError::about(*gateway, reason));
        }
        parents.push(Parent::Gateway { gateway: name.to_owned(), section: None });
    }
    if parents.len().max(external_hosts.len()) > PARENTS_MAX {
        return Err(FieldError::about("hosts", format!("hosts: {PARENTS_MAX} at most are possible")));
    }
    let VirtualServiceRules { in_mesh, at_gateway, connections, gateway_connections } = rules;
    if is_for_mesh && !outside.is_empty() && connections != gateway_connections {
        let reason =
            "match.gateways of tls and tcp differ: write one VirtualService for the mesh, and one for the gateway";
        return Err(FieldError::about("gateways", reason));
    }
    if outside.is_empty() && !hosts.is_empty() {
        refuse_claims(&in_mesh)?;
    }
    Ok(HttpRoute {
        parents,
        hostnames: if has_gateways { hostnames(&hosts)? } else { Vec::new() },
        external_hosts,
        ingress_rules: (at_gateway != in_mesh).then_some(at_gateway),
        rules: in_mesh,
        created,
        in_order: true,
        names_gateways: !outside.is_empty(),
        clients,
        connections: if is_for_mesh { connections } else { gateway_connections },
        ..HttpRoute::default()
    })
}

/// The rules of a VirtualService, for sidecars and for gateways.
struct VirtualServiceRules {
    in_mesh: Arc<[RouteRule]>,
    at_gateway: Arc<[RouteRule]>,
    connections: Vec<ConnectionRule>,
    gateway_connections: Vec<ConnectionRule>,
}

impl VirtualServiceRules {
    fn read(
        http: Vec<HttpRule>,
        others: [(&str, Vec<ConnectionSpec>); 2],
        outside: &[&String],
        name: &NamespacedName,
        warnings: &mut Vec<FieldError>,
    ) -> Result<Self, FieldError> {
        let namespace = &name.namespace;
        let count = http.len() + others.iter().map(|(_, specs)| specs.len()).sum::<usize>();
        if count > VIRTUAL_RULES_MAX {
            return Err(FieldError::about(
                "http",
                format!("it has {count} rules, {VIRTUAL_RULES_MAX} at most are possible"),
            ));
        }
        let mut connections = Vec::new();
        for (field, spec) in
            others.into_iter().flat_map(|(field, specs)| specs.into_iter().map(move |spec| (field, spec)))
        {
            connections.extend(connections::read(field, spec, outside, namespace)?);
        }
        let connections_for = |is_selected: fn(&Clients) -> bool| {
            connections.iter().filter(|(_, clients)| is_selected(clients)).map(|(rule, _)| rule.clone()).collect()
        };
        let rules = http.into_iter().enumerate().map(|(position, spec)| {
            let name = Some(rule_name(name, spec.name.as_deref(), position));
            rule::read(spec, outside, namespace, warnings).map(|(rule, clients)| (RouteRule { name, ..rule }, clients))
        });
        let rules: Vec<(RouteRule, Vec<Clients>)> = rules.collect::<Result<_, _>>()?;
        Ok(Self {
            in_mesh: rules_for(&rules, |clients| clients.in_mesh),
            at_gateway: rules_for(&rules, |clients| clients.outside),
            connections: connections_for(|clients| clients.in_mesh),
            gateway_connections: connections_for(|clients| clients.outside),
        })
    }

    /// Gives the sidecars the rules of an egress gateway. Returns whether any rule led to one.
    fn skip_egress_gateway(&mut self) -> bool {
        let of_connections = self.connections.iter().flat_map(|one| one.rules.iter());
        let differ = self.in_mesh != self.at_gateway || self.connections != self.gateway_connections;
        if !differ || !self.in_mesh.iter().chain(of_connections).any(egress::targets_egress_gateway) {
            return false;
        }
        self.in_mesh = egress::inline_gateway_rules(&self.in_mesh, &self.at_gateway);
        self.at_gateway = self.in_mesh.clone();
        let own = std::mem::take(&mut self.connections);
        self.connections = own.into_iter().map(|own| egress::connection(own, &self.gateway_connections)).collect();
        true
    }
}

/// Returns a warning if the VirtualService is for a Service of another namespace, and not only for its own clients.
fn consumer_only(host: &str, service: &ServiceName, own: &Label, clients: Option<&[Label]>) -> Option<FieldError> {
    let home = &service.namespace;
    let reason = format!(
        "hosts: only clients in {own} follow it, so that no team redirects another's calls: for all clients, write it in {home} \
         or isthmus-system"
    );
    (home != own && !is_root(own) && clients != Some(std::slice::from_ref(own)))
        .then(|| FieldError::about(host, reason))
}

/// Refuses conditions on claims, as Istio does for sidecars: the caller's side checks no tokens.
fn refuse_claims(rules: &[RouteRule]) -> Result<(), FieldError> {
    let mut conditions =
        rules.iter().flat_map(|rule| &rule.matches).flat_map(|one| one.headers.iter().chain(&one.without));
    if conditions.any(|header| header.name.starts_with(CLAIMS)) {
        return Err(FieldError::about(
            "headers",
            format!("match: only gateways compare {CLAIMS}: name one in `gateways`"),
        ));
    }
    Ok(())
}

/// Returns the rules with only the matches for the selected clients.
fn rules_for(rules: &[(RouteRule, Vec<Clients>)], is_selected: impl Fn(&Clients) -> bool) -> Arc<[RouteRule]> {
    let rules = rules.iter().map(|(rule, clients)| {
        let matches = rule.matches.iter().zip(clients).filter(|(_, clients)| is_selected(clients));
        RouteRule { matches: matches.map(|(one, _)| one.clone()).collect(), ..rule.clone() }
    });
    rules.filter(|rule| !rule.matches.is_empty()).collect()
}

/// Returns the hosts that external clients call. An empty list means all hosts.
fn hostnames(hosts: &[String]) -> Result<Vec<HostPattern>, FieldError> {
    if hosts.iter().any(|host| host == "*") {
        return Ok(Vec::new());
    }
    if hosts.is_empty() || hosts.len() > PARENTS_MAX {
        return Err(FieldError::about("hosts", format!("hosts: 1 to {PARENTS_MAX} are possible for a gateway")));
    }
    let host =
        |host: &String| host.parse().map_err(|error| FieldError::about(host, format!("hosts: {host:?}: {error}")));
    hosts.iter().map(host).collect()
}

#[cfg(test)]
mod tests;
