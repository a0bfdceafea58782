//! One lookup of a name: in `/etc/hosts`, and then at the machine's DNS servers.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::exchange::{exchange, recursive_request};
use crate::system::{SystemSettings, ask_libc};

/// The timeout of one question, as in libc.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait for an answer before the question goes to the next server as well, or to the only one again.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The TTL of addresses from `/etc/hosts` or from libc.
const LOCAL_TTL: Duration = Duration::from_secs(2);
/// The most addresses of one name.
const ADDRESSES_MAX: usize = 64;

/// A question for the addresses of a host.
///
/// The answer has one family, because a host with both would count as two instances, and the machine may reach only
/// one. That is IPv4, unless the host or the machine lacks it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostQuery {
    /// The name, in lower case and without a trailing dot.
    pub name: String,
    /// Whether IPv6 comes first, because a client has used it.
    pub prefers_ipv6: bool,
}

/// The result of a successful lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAnswer {
    /// The name at the end of the CNAME chain. Only DNS servers report it.
    pub canonical_name: Option<String>,
    /// The addresses, at least one.
    pub addresses: BTreeSet<IpAddr>,
    /// The lowest TTL of the records.
    pub ttl: Duration,
}

/// Why a lookup found no address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// DNS says that the name does not exist, or has no address.
    #[error("DNS has no address for this name (NXDOMAIN)")]
    NoSuchName,
    /// No server has answered in time.
    #[error("no DNS server answered within {} s", QUERY_TIMEOUT.as_secs())]
    TimedOut,
    /// All servers have failed, the last one for this reason.
    #[error("{0}")]
    Failed(String),
}

/// Looks up a name as the machine is configured to.
pub(crate) async fn look_up(query: HostQuery) -> Result<HostAnswer, LookupError> {
    let name = query.name.clone();
    let settings = spawn_blocking(move || SystemSettings::read(&name)).await;
    look_up_with(&query, &settings.map_err(|error| LookupError::Failed(error.to_string()))?).await
}

async fn look_up_with(query: &HostQuery, settings: &SystemSettings) -> Result<HostAnswer, LookupError> {
    let prefers_ipv6 = query.prefers_ipv6 || settings.is_ipv6_only;
    if let Some(listed) = local_answer(&settings.listed, prefers_ipv6) {
        return Ok(listed);
    }

    let answer = ask_dns(&query.name, &settings.servers, prefers_ipv6).await;
    let is_unknown_to_dns = answer == Err(LookupError::NoSuchName) || settings.servers.is_empty();
    if is_unknown_to_dns && settings.has_other_sources {
        return local_answer(&ask_libc(&query.name).await, prefers_ipv6).map_or(answer, Ok);
    }
    answer
}

fn local_answer(found: &BTreeSet<IpAddr>, prefers_ipv6: bool) -> Option<HostAnswer> {
    let preferred = found.iter().find(|address| address.is_ipv6() == prefers_ipv6).or(found.first())?;
    let addresses = found.iter().copied().filter(|address| address.is_ipv6() == preferred.is_ipv6());
    Some(HostAnswer { canonical_name: None, addresses: within_limit(addresses), ttl: LOCAL_TTL })
}

/// Keeps the lowest addresses, so that the order of the records makes no difference.
fn within_limit(addresses: impl Iterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
    let sorted: BTreeSet<IpAddr> = addresses.map(|address| address.to_canonical()).collect();
    sorted.into_iter().take(ADDRESSES_MAX).collect()
}

async fn ask_dns(name: &str, servers: &[SocketAddr], prefers_ipv6: bool) -> Result<HostAnswer, LookupError> {
    let name = Name::from_ascii(format!("{name}.")).map_err(|_| LookupError::NoSuchName)?;
    let kinds = if prefers_ipv6 { [RecordType::AAAA, RecordType::A] } else { [RecordType::A, RecordType::AAAA] };
    for kind in kinds {
        let query = Query::query(name.clone(), kind);
        let response = timeout(QUERY_TIMEOUT, ask_servers(&query, servers)).await;
        let response = response.map_err(|_| LookupError::TimedOut)??;
        if response.metadata.response_code == ResponseCode::NXDomain {
            break;
        }
        if let Some(answer) = read_answer(&query, &response) {
            return Ok(answer);
        }
    }
    Err(LookupError::NoSuchName)
}

/// Returns the first conclusive response. Silent servers are asked in turn, and their late responses count too.
async fn ask_servers(query: &Query, servers: &[SocketAddr]) -> Result<Message, LookupError> {
    let mut turns: VecDeque<SocketAddr> = servers.iter().copied().collect();
    let mut pending = FuturesUnordered::new();
    let mut failure = "/etc/resolv.conf lists no DNS server".to_owned();
    while let Some(server) = turns.pop_front() {
        turns.push_back(server);
        pending.push(async move { (server, ask_server(query, server).await) });
        tokio::select! {
            Some((server, result)) = pending.next() => match result {
                Ok(response) => return Ok(response),
                Err(reason) => {
                    failure = format!("the DNS server {} failed: {reason}", server.ip());
                    turns.retain(|other| *other != server);
                }
            },
            () = sleep(HEDGE_DELAY) => {}
        }
    }
    Err(LookupError::Failed(failure))
}

/// Asks without EDNS, as libc does by default, so that every server that applications use works here too.
async fn ask_server(query: &Query, server: SocketAddr) -> Result<Message, String> {
    let response = exchange(server, &recursive_request(query.clone())).await.map_err(|error| error.to_string())?;
    let metadata = &response.metadata;
    let is_referral = response.answers.is_empty() && !metadata.authoritative && !metadata.recursion_available;
    match metadata.response_code {
        ResponseCode::NoError if is_referral => Err("it does not resolve names for this client".to_owned()),
        ResponseCode::NoError | ResponseCode::NXDomain => Ok(response),
        other => Err(other.to_string()),
    }
}

/// Follows the CNAME chain from the name of `query`, and returns the addresses at its end.
fn read_answer(query: &Query, response: &Message) -> Option<HostAnswer> {
    let records = &response.answers;
    let mut owner = query.name();
    let mut ttl = u32::MAX;
    // The bound ends a loop of CNAMEs.
    for _ in 0..records.len() {
        let alias = records.iter().find_map(|record| match &record.data {
            RData::CNAME(target) if record.name == *owner => Some((&target.0, record.ttl)),
            _ => None,
        });
        let Some((target, alias_ttl)) = alias else { break };
        owner = target;
        ttl = ttl.min(alias_ttl);
    }

    let own = records.iter().filter(|record| record.name == *owner && record.record_type() == query.query_type());
    ttl = ttl.min(own.clone().map(|record| record.ttl).min()?);
    Some(HostAnswer {
        canonical_name: Some(owner.to_lowercase().to_ascii()),
        addresses: within_limit(own.filter_map(|record| record.data.ip_addr())),
        ttl: Duration::from_secs(ttl.into()),
    })
}

#[cfg(test)]
mod tests;
