//! The `tls` and `tcp` rules of a VirtualService, which route connections.

use isthmus_model::name::Label;
use isthmus_model::rules::http::{ConnectionRule, HOSTNAMES_MAX, Match, RouteAction, RouteRule};

use super::super::FieldError;
use super::manifest::{ConnectionMatch, ConnectionSpec};
use super::matches::callers;
use super::rule::{Clients, at_most, forward};

/// Reads an entry of `field` (`tls` or `tcp`). Returns one rule for each of its matches, with its clients.
pub(super) fn read(
    field: &str,
    spec: ConnectionSpec,
    outside: &[&String],
    namespace: &Label,
) -> Result<Vec<(ConnectionRule, Clients)>, FieldError> {
    let ConnectionSpec { mut matches, route } = spec;
    let backends = forward(route, namespace)?;
    if backends.iter().any(|backend| backend.headers.is_some()) {
        return Err(FieldError::about("headers", format!("{field}.route.headers: a connection has none")));
    }
    if matches.is_empty() {
        matches.push(ConnectionMatch::default());
    }
    let read = |spec: ConnectionMatch| {
        for (name, value) in
            [("destinationSubnets", spec.destination_subnets.is_some()), ("sourceSubnet", spec.source_subnet.is_some())]
        {
            if value {
                let reason = format!("{field}.match.{name} is not supported: write a VirtualService for these clients");
                return Err(FieldError::about(name, reason));
            }
        }
        if spec.sni_hosts.is_empty() == (field == "tls") {
            return Err(FieldError::about(
                "match",
                format!("{field}.match.sniHosts: only tls has them, and needs some"),
            ));
        }
        at_most("tls.match.sniHosts", spec.sni_hosts.len(), HOSTNAMES_MAX)?;
        let host = |host: &String| {
            host.parse().map_err(|error| FieldError::about(host, format!("tls.match.sniHosts: {host:?}: {error}")))
        };
        let hosts = spec.sni_hosts.iter().map(host).collect::<Result<_, _>>()?;
        let callers = callers(spec.source_namespace, spec.source_labels)?;
        let rule = RouteRule::new(vec![Match { callers, ..Match::default() }], RouteAction::Forward(backends.clone()));
        let clients = Clients::of(spec.gateways.as_deref(), outside)?;
        Ok((ConnectionRule { ports: spec.port.into_iter().collect(), hosts, rules: [rule].into() }, clients))
    };
    matches.into_iter().map(read).collect()
}
