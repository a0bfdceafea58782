//! Examples of the calls that a data plane has made lately. `isthmus cluster test-failover` repeats them as dry runs.
//!
//! One example is kept per client, service, port, method and path prefix. Queries, headers and bodies are not kept.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use http::HeaderValue;
use isthmus_model::rules::http::Scheme;
use isthmus_model::view::{Extent, Service};
use isthmus_wire::observe::DryRun;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long an example is kept after the last matching call.
const EXAMPLE_TTL: Duration = Duration::from_secs(3_600);
/// The interval at which a frequent call renews its example.
const RENEWAL_INTERVAL_SECS: u64 = 60;
/// The maximum number of combinations of client, service and port. At the limit, the least recently used is evicted.
const DESTINATIONS_MAX: usize = 512;
/// The maximum number of examples per combination of client, service and port.
const EXAMPLES_PER_DESTINATION_MAX: usize = 8;
/// The minimum interval between evictions. It bounds the eviction work when every call produces a new example.
const EVICTION_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum combined length of an example's method and path, in bytes.
pub const TEXT_LEN_MAX: usize = 256;
/// The most examples in a list, which has to fit into a control message of 1 MiB.
const LISTED_EXAMPLES_MAX: usize = 1_536;
/// The number of leading path segments that distinguish examples. Later segments mostly name single objects.
const PREFIX_SEGMENTS: usize = 2;
/// The number of slots in the cache that lets frequent calls skip the table's lock.
const CACHE_SLOTS: usize = 256;

/// A call as its client makes it.
#[derive(Clone, Copy)]
pub(crate) struct ClientCall<'a> {
    pub(crate) service: &'a Service,
    pub(crate) port: u16,
    pub(crate) extent: Extent,
    /// The address of a client without a sidecar.
    pub(crate) client: Option<IpAddr>,
    /// The Gateway objects, for a call of the ingress.
    pub(crate) ingress: Option<&'a HeaderValue>,
    pub(crate) method: &'a str,
    pub(crate) path: &'a str,
    /// The request as it arrived, for a call of the ingress.
    pub(crate) arrival: Option<IngressArrival<&'a str>>,
}

/// An external request before a route of the ingress has changed it.
#[derive(Clone, Copy)]
pub struct IngressArrival<Text> {
    /// The scheme of the listener.
    pub scheme: Scheme,
    /// The called host, in lower case.
    pub host: Text,
    /// The port of a Gateway's listener, or else the scheme's default port.
    pub port: u16,
    /// The path, without the query.
    pub path: Text,
    /// The address of the client, also behind trusted proxies.
    pub client: Option<IpAddr>,
}

/// An example of a call.
#[derive(Clone)]
pub struct ExampleCall {
    /// The call within the mesh.
    pub call: DryRun,
    /// The external request behind it, for a call of the ingress.
    pub arrival: Option<Box<IngressArrival<String>>>,
}

/// The examples of one data plane.
pub(crate) struct Examples {
    began: Instant,
    /// Hashes of the calls that were recorded in this interval.
    recorded: [AtomicU32; CACHE_SLOTS],
    table: Mutex<ExampleTable>,
}

#[derive(Default)]
struct ExampleTable {
    /// The examples by the hash of their client and destination, the least recent first.
    examples: HashMap<u64, Vec<Example>>,
    evicted_at: Option<Instant>,
}

impl ExampleTable {
    /// Makes room for the example with this `hash`, and returns the destination's examples. `None` if an eviction is
    /// needed too soon after the last one.
    fn make_room(&mut self, destination: u64, hash: u64, now: Instant) -> Option<&mut Vec<Example>> {
        let is_full = self.examples.len() >= DESTINATIONS_MAX;
        let mut known = self.examples.get_mut(&destination);
        known.iter_mut().for_each(|examples| examples.retain(|example| example.hash != hash));
        if known.as_ref().map_or(is_full, |examples| examples.len() >= EXAMPLES_PER_DESTINATION_MAX) {
            if self.evicted_at.is_some_and(|at| now < at + EVICTION_INTERVAL) {
                return None;
            }
            self.evicted_at = Some(now);
            if let Some(examples) = known {
                examples.remove(0);
            } else {
                let oldest = *self.examples.iter().min_by_key(|(_, examples)| examples.last().map(|one| one.at))?.0;
                self.examples.remove(&oldest);
            }
        }
        Some(self.examples.entry(destination).or_insert_with(|| Vec::with_capacity(1)))
    }
}

struct Example {
    hash: u64,
    at: Instant,
    call: ExampleCall,
}

impl Default for Examples {
    fn default() -> Self {
        Self { began: Instant::now(), recorded: [const { AtomicU32::new(0) }; CACHE_SLOTS], table: Mutex::default() }
    }
}

impl Examples {
    /// Records a call as an example, unless it addresses a specific instance or cluster: such calls never fail over.
    pub(crate) fn record(&self, call: ClientCall<'_>, now: Instant) {
        let ClientCall { service, port, extent, client, ingress, method, path, arrival } = call;
        if matches!(extent, Extent::Instance(_) | Extent::Exporter(_)) || method.len() + path.len() > TEXT_LEN_MAX {
            return;
        }
        let mut hasher = DefaultHasher::new();
        let is_local = extent != Extent::Clusterset;
        (&service.name, &service.subset, port, is_local, client, ingress).hash(&mut hasher);
        let destination = hasher.clone();
        (method, path_prefix(path)).hash(&mut hasher);
        let arrival = arrival.filter(|one| one.host.len().max(one.path.len()) <= TEXT_LEN_MAX);
        if let Some(IngressArrival { scheme, host, port, path, .. }) = arrival {
            (scheme, host, port, path_prefix(path)).hash(&mut hasher);
        }
        let hash = hasher.finish();
        let mark = ((hash >> 32) + now.saturating_duration_since(self.began).as_secs() / RENEWAL_INTERVAL_SECS) as u32;
        let cached = &self.recorded[hash as usize % CACHE_SLOTS];
        if cached.load(Ordering::Relaxed) == mark {
            return;
        }
        // Never block a call on the lock. If it is held, the next similar call is recorded instead.
        let Some(mut table) = self.table.try_lock() else { return };
        let Some(examples) = table.make_room(destination.finish(), hash, now) else { return };
        cached.store(mark, Ordering::Relaxed);
        let call = DryRun {
            service: service.name.to_string(),
            subset: service.subset.as_ref().map(ToString::to_string).unwrap_or_default(),
            port: port.into(),
            is_local,
            client: client.map(|client| client.to_string()).unwrap_or_default(),
            ingress: ingress.and_then(|objects| objects.to_str().ok()).map(str::to_owned),
            method: method.to_owned(),
            path: path.to_owned(),
            ..DryRun::default()
        };
        let arrival = arrival.map(|IngressArrival { scheme, host, port, path, client }| {
            Box::new(IngressArrival { scheme, host: host.to_owned(), port, path: path.to_owned(), client })
        });
        examples.push(Example { hash, at: now, call: ExampleCall { call, arrival } });
    }

    pub(crate) fn remove_expired(&self, now: Instant) {
        let mut table = self.table.lock();
        table.examples.retain(|_, examples| {
            examples.retain(|example| now < example.at + EXAMPLE_TTL);
            !examples.is_empty()
        });
        table.examples.shrink_to_fit();
    }

    pub(crate) fn list(&self, now: Instant) -> Vec<ExampleCall> {
        let table = self.table.lock();
        // Go round-robin over the destinations, so that a truncated list includes each of them.
        let all = (0..EXAMPLES_PER_DESTINATION_MAX)
            .flat_map(|turn| table.examples.values().filter_map(move |examples| examples.iter().nth_back(turn)));
        all.filter(|example| now < example.at + EXAMPLE_TTL)
            .take(LISTED_EXAMPLES_MAX)
            .map(|example| example.call.clone())
            .collect()
    }
}

/// Returns the leading segments of a URL path, stopping at one that looks like an ID. Versions such as `v1` do not
/// count towards the segment limit.
#[must_use]
pub fn path_prefix(path: &str) -> &str {
    let mut end = 0;
    let mut counted = 0;
    for segment in path.split('/').skip(1) {
        let digits = segment.bytes().filter(u8::is_ascii_digit).count();
        if counted == PREFIX_SEGMENTS || digits > 2 || digits == segment.len() {
            break;
        }
        counted += usize::from(digits == 0 || !segment.starts_with('v'));
        end += 1 + segment.len();
    }
    path.get(..end).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_calls_share_an_example_and_the_table_is_bounded() {
        let examples = Examples::default();
        let service = Service::new("shop/a".parse().expect("valid"));
        let now = Instant::now();
        let call = ClientCall {
            service: &service,
            port: 80,
            extent: Extent::Clusterset,
            client: None,
            ingress: None,
            method: "GET",
            path: "/",
            arrival: None,
        };
        for path in ["/books/1", "/books/2", "/books/7f3a9c", "/api/v1/books/a", "/api/v1/books/b", "/api/v1/admin"] {
            examples.record(ClientCall { path, ..call }, now);
        }
        let paths = |at| Vec::from_iter(examples.list(at).into_iter().map(|example| example.call.path));
        assert_eq!(paths(now), ["/api/v1/admin", "/api/v1/books/a", "/books/1"]);
        examples.record(ClientCall { path: "/books/3", ..call }, now + EXAMPLE_TTL / 2);
        assert_eq!(paths(now + EXAMPLE_TTL), ["/books/3"]);
        for (port, letter) in (1..600).flat_map(|port| ('a'..='k').map(move |letter| (port, letter))) {
            examples.record(ClientCall { port, path: &format!("/{letter}"), ..call }, now);
        }
        let kept = examples.table.lock().examples.values().flatten().count();
        assert_eq!((kept, paths(now).len()), (DESTINATIONS_MAX * EXAMPLES_PER_DESTINATION_MAX, LISTED_EXAMPLES_MAX));

        examples.remove_expired(now + EXAMPLE_TTL);
        assert_eq!(paths(now), ["/books/3"]);
    }
}
