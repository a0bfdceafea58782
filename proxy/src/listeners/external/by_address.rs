//! Finds the external host of a connection that names none.
//!
//! The application has resolved the name itself, and may have got another answer than this proxy: an earlier one, a
//! later one, or another part of a rotation.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_model::rules::external::ExternalHosts;
use isthmus_resolver::Resolver;
use tokio::time::timeout;

use crate::data_plane::DataPlane;
use crate::pipeline::context::Error;
use crate::pipeline::external::ExternalCall;

/// The most names that are resolved for one connection, of the hosts with TLS and of the others each.
const NAMES_MAX: usize = 64;
/// The longest wait for DNS of a connection that may also pass as it is.
const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Finds the entry at `original`, also among the hosts for which DNS gives that address. The names are resolved
/// concurrently, so that a slow one does not delay the others.
///
/// # Errors
/// If the connection may be for a host that gets TLS, whose name cannot be resolved.
pub(super) async fn find_external_host(
    plane: &DataPlane,
    original: SocketAddr,
    is_restricted: bool,
) -> Result<Option<ExternalCall>, Error> {
    let hosts = plane.view().outside.clone();
    if let Some(call) = ExternalCall::by_original_address(&hosts, original) {
        return Ok(Some(call));
    }
    let resolver = plane.dns_resolver();
    let address = original.ip();
    let with_tls = candidates(&hosts, original, true);
    let others = candidates(&hosts, original, false);

    let secured = among_known_addresses(resolver, &with_tls, address).await;
    if let Ok(Some(call)) = secured {
        return Ok(Some(call.clone()));
    }
    let looking = among_known_addresses(resolver, &others, address);
    let plain = if is_restricted { Ok(looking.await) } else { timeout(OPTIONAL_LOOKUP_TIMEOUT, looking).await };
    if let Ok(Ok(Some(call))) = plain {
        return Ok(Some(call.clone()));
    }

    // A miss would send plaintext to a host that gets TLS, or refuse the connection, so DNS is asked again.
    let mut found = among_new_answers(resolver, &with_tls, address).await;
    if found.is_none() && is_restricted {
        found = among_new_answers(resolver, &others, address).await;
    }
    Ok(found.map_or(secured, |call| Ok(Some(call)))?.cloned())
}

/// Returns a call for each host name at the port of `original`, of the entries with or without TLS origination.
fn candidates(hosts: &ExternalHosts, original: SocketAddr, has_tls: bool) -> Vec<ExternalCall> {
    let entries = hosts.entries().filter_map(|(_, entry)| Some((entry, entry.port(original.port())?)));
    let calls = entries.filter(|(_, port)| port.tls.is_some() == has_tls).flat_map(|(entry, port)| {
        let call = ExternalCall::by_address(entry, port, original.ip());
        let names = entry.hosts.iter().filter_map(|host| host.exact_name());
        names.map(move |name| ExternalCall { host: name.to_owned(), ..call.clone() })
    });
    calls.take(NAMES_MAX).collect()
}

async fn among_known_addresses<'a>(
    resolver: &Resolver,
    calls: &'a [ExternalCall],
    address: IpAddr,
) -> Result<Option<&'a ExternalCall>, Error> {
    let look_up = |call: &'a ExternalCall| async move { (call, resolver.has_address(&call.host, address).await) };
    let mut lookups: FuturesUnordered<_> = calls.iter().map(look_up).collect();
    let mut unresolved = None;
    while let Some((call, has_address)) = lookups.next().await {
        match has_address {
            Ok(true) => return Ok(Some(call)),
            Err(why) if call.port.tls.is_some() && call.entry.endpoints.is_empty() && !call.port.protocol.is_http() => {
                let original = SocketAddr::new(address, call.port.number);
                unresolved = Some(Error::denied(format!("{original} may be {}, which gets TLS: {why}", call.host)));
            }
            Ok(false) | Err(_) => {}
        }
    }
    unresolved.map_or(Ok(None), Err)
}

async fn among_new_answers<'a>(
    resolver: &Resolver,
    calls: &'a [ExternalCall],
    address: IpAddr,
) -> Option<&'a ExternalCall> {
    let search =
        |call: &'a ExternalCall| async move { resolver.search_address(&call.host, address).await.then_some(call) };
    let mut searches: FuturesUnordered<_> = calls.iter().map(search).collect();
    while let Some(result) = searches.next().await {
        if result.is_some() {
            return result;
        }
    }
    None
}
