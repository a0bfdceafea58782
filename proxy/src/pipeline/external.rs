//! External hosts that clients may call: those of the ServiceEntries that apply to them. Clients of a gateway's forward
//! proxy may call no others, and neither may workloads whose sidecar has the outbound policy `registry_only`.
//!
//! Requests are forwarded without the mesh's caller headers; other protocols use CONNECT, whose bytes pass unparsed.
//! The system's resolver resolves names. Loopback, link-local and reserved addresses are left out, whether they come
//! from DNS or from a ServiceEntry.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::StatusCode;
use isthmus_model::catalog::AppProtocol;
use isthmus_model::external::{ExternalHost, ExternalPort, Permission, is_external};
use isthmus_model::server_tls::ServerTls;
use isthmus_model::view::View;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};

use super::resolve::not_ours;
use super::respond::Error;
use crate::http::head::Authority;

/// The timeout of a DNS lookup, meant to cover two attempts of the system's resolver.
const RESOLVE_WITHIN: Duration = Duration::from_secs(5);
/// The maximum of concurrent lookups. Each takes a thread from the blocking pool, which also writes the registry's
/// file.
const RESOLVING_MAX: usize = 64;
/// How long an answer is cached. Short, because the resolver does not report the TTL.
const KEPT_FOR: Duration = Duration::from_secs(5);
/// The maximum number of cached names.
const KEPT_MAX: usize = 1_024;
/// The maximum number of a name's addresses to try.
const ADDRESSES_TRIED_MAX: usize = 4;

/// The maximum number of distinct refusals to log. Each is logged once, because refused applications usually retry.
const REFUSALS_LOGGED_MAX: usize = 256;

/// An external host that may be called.
pub(crate) struct ExternalDestination {
    pub(super) host: String,
    /// The host as its ServiceEntry names it.
    pub(crate) name: Arc<str>,
    /// The addresses to connect to, best first. Not empty.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(super) protocol: AppProtocol,
    /// The TLS settings, if its requests are sent over TLS.
    pub(super) tls: Option<Arc<ServerTls>>,
}

/// The entries whose hosts may be called on `port`, each with the port to connect to.
fn entries_on(view: &View, port: u16) -> impl Iterator<Item = (&ExternalHost, u16)> {
    view.outside.entries().filter_map(move |(_, entry)| {
        // Traffic for which TLS is originated must be parsed as requests.
        let known = entry.ports.iter().find(|known| known.number == port && known.tls.is_none())?;
        Some((&**entry, known.target))
    })
}

/// Resolves the external hosts of one listener. Clones share it.
#[derive(Clone)]
pub(crate) struct ExternalResolver(Arc<State>);

struct State {
    allow_loopback: bool,
    /// Whether this is a sidecar's resolver. Its workload calls hosts directly, so non-HTTP ports need no CONNECT.
    is_sidecar: bool,
    /// The refusals already logged.
    logged: Mutex<HashSet<String>>,
    resolving: Arc<Semaphore>,
    kept: Mutex<HashMap<String, Resolved>>,
}

/// A cached lookup: its expiry time and its addresses.
type Resolved = (Instant, Arc<[IpAddr]>);

impl ExternalResolver {
    /// Creates a resolver that returns loopback addresses only if `allow_loopback`.
    pub(crate) fn new(allow_loopback: bool, is_sidecar: bool) -> Self {
        let (resolving, kept, logged) = (Arc::new(Semaphore::new(RESOLVING_MAX)), Mutex::default(), Mutex::default());
        Self(Arc::new(State { allow_loopback, is_sidecar, logged, resolving, kept }))
    }

    /// Resolves `authority`, if it may be called.
    pub(crate) async fn resolve(
        &self,
        view: &View,
        authority: Authority,
        is_connect: bool,
    ) -> Result<ExternalDestination, Error> {
        let Authority { host, port } = authority;
        let (known, hosts) = match view.outside.permits(&host, port) {
            Permission::Granted(known, hosts) => (known, hosts),
            Permission::OtherPorts(ports) => {
                let allowed: Vec<String> = ports.iter().map(u16::to_string).collect();
                let allowed = allowed.join(", ");
                let reason = format!(
                    "{host:?} may be called from here, but not on port {port}; a ServiceEntry allows {allowed}"
                );
                return Err(Error::denied(reason));
            }
            Permission::Refused => return Err(not_ours(&host)),
        };
        let is_opaque = !is_connect && !known.protocol.is_http();
        if is_opaque && !self.0.is_sidecar {
            return Err(Error::denied(format!("port {port} of {host:?} takes no plaintext requests: use CONNECT")));
        }
        let addresses = self.addresses(&host, &known, &hosts).await.map_err(|reason| {
            Error::new(StatusCode::BAD_GATEWAY, format!("{host:?} has no address that may be called: {reason}"))
        })?;
        let named =
            hosts.hosts.iter().filter(|pattern| pattern.matches(&host)).min_by_key(|pattern| pattern.exact().is_none());
        Ok(ExternalDestination {
            name: named.map(ToString::to_string).unwrap_or_default().into(),
            host,
            addresses,
            protocol: if is_opaque { AppProtocol::Detect } else { known.protocol },
            tls: known.tls,
        })
    }

    /// Returns the destination of a connection to `original`, if that is a static address of a ServiceEntry.
    pub(crate) fn fixed_address(&self, view: &View, original: SocketAddr) -> Option<SocketAddr> {
        let there = view.outside.entries().filter(|(_, entry)| entry.addresses.contains(&original.ip()));
        let ports = there.flat_map(|(_, entry)| &entry.ports).filter(|known| known.number == original.port());
        // If TLS is originated for a host at this address, the requests must be parsed to find their host.
        let first = ports.reduce(|one, other| if other.tls.is_some() { other } else { one })?;
        let passes = first.tls.is_none();
        self.permitted(SocketAddr::new(original.ip(), first.target)).filter(|_| passes)
    }

    /// Returns the destination of a connection to `original`, if DNS gives that address for a listed host. The names
    /// are resolved concurrently, so that a slow one does not delay the others.
    pub(crate) async fn resolved_address(&self, view: &View, original: SocketAddr) -> Option<SocketAddr> {
        let mut searches = JoinSet::new();
        let entries = entries_on(view, original.port()).filter(|(entry, _)| entry.addresses.is_empty());
        let names = entries.flat_map(|(entry, target)| entry.hosts.iter().map(move |host| (host, target)));
        for (name, target) in
            names.filter_map(|(host, target)| Some((host.exact()?.to_owned(), target))).take(RESOLVING_MAX)
        {
            let resolver = self.clone();
            searches.spawn(async move {
                let found = resolver.look_up(&name).await;
                found.is_ok_and(|addresses| addresses.contains(&original.ip())).then_some(target)
            });
        }
        while let Some(searched) = searches.join_next().await {
            if let Ok(Some(target)) = searched {
                return self.permitted(SocketAddr::new(original.ip(), target));
            }
        }
        None
    }

    fn permitted(&self, address: SocketAddr) -> Option<SocketAddr> {
        is_external(address.ip(), self.0.allow_loopback).then_some(address)
    }

    /// Logs why a connection was closed, once for each reason.
    pub(crate) fn log_refusal(&self, error: &Error) {
        let reason = error.to_string();
        let mut logged = self.0.logged.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.len() < REFUSALS_LOGGED_MAX && !logged.contains(&reason) {
            tracing::warn!(reason, "closed a connection of the workload to an external host");
            logged.insert(reason);
        }
    }

    async fn addresses(
        &self,
        host: &str,
        port: &ExternalPort,
        hosts: &ExternalHost,
    ) -> Result<Vec<SocketAddr>, String> {
        let found: Arc<[IpAddr]> = match hosts.addresses.as_slice() {
            [] => self.look_up(host).await?,
            given => given.into(),
        };
        let external = found.iter().filter(|address| is_external(**address, self.0.allow_loopback));
        let addresses = external.take(ADDRESSES_TRIED_MAX).map(|address| SocketAddr::new(*address, port.target));
        let addresses: Vec<SocketAddr> = addresses.collect();
        if addresses.is_empty() {
            return Err("every address that it has is of this machine, of its link, or of nobody".to_owned());
        }
        Ok(addresses)
    }

    async fn look_up(&self, host: &str) -> Result<Arc<[IpAddr]>, String> {
        let kept = || self.0.kept.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((until, addresses)) = kept().get(host)
            && *until > Instant::now()
        {
            return Ok(addresses.clone());
        }
        let turn = self.0.resolving.clone().try_acquire_owned();
        let turn = turn.map_err(|_| "too many names are being resolved: try again".to_owned())?;
        // The trailing dot keeps the resolver from trying its search domains first.
        let name = format!("{host}.");
        let looking = spawn_blocking(move || {
            let found = (name.as_str(), 0).to_socket_addrs();
            // The permit is held until the thread finishes, even if the caller has stopped waiting.
            drop(turn);
            found
        });
        let found = timeout(RESOLVE_WITHIN, looking).await;
        let found = found.map_err(|_| format!("no answer within {} s", RESOLVE_WITHIN.as_secs()))?;
        let found = found.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let addresses: Arc<[IpAddr]> = found.map(|address| address.ip()).collect();
        let mut kept = kept();
        if kept.len() >= KEPT_MAX {
            kept.retain(|_, (until, _)| *until > Instant::now());
        }
        if kept.len() < KEPT_MAX {
            kept.insert(host.to_owned(), (Instant::now() + KEPT_FOR, addresses.clone()));
        }
        Ok(addresses)
    }
}
