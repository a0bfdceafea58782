//! The resolver with scripted answers and a paused clock.

use std::pin::pin;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;
use crate::known::tests::{address, answer};

const SECOND: Duration = Duration::from_secs(1);
const ROUND_TRIP: Duration = Duration::from_millis(10);
const NAME: &str = "db.example";

/// A DNS server for [`NAME`], which is silent about all other names.
#[derive(Default)]
struct ScriptedDns {
    /// The addresses that it answers in turn, one at a time. It is silent without any.
    hosts: Vec<u8>,
    ttl_secs: u64,
    lookups: usize,
}

fn start(hosts: &[u8], ttl_secs: u64) -> (Resolver, Arc<Mutex<ScriptedDns>>) {
    let dns = Arc::new(Mutex::new(ScriptedDns { hosts: hosts.to_vec(), ttl_secs, lookups: 0 }));
    let served = dns.clone();
    let resolver = Resolver::with_lookup(move |query| {
        let mut dns = served.lock();
        let host = dns.hosts.iter().cycle().nth(dns.lookups).filter(|_| query.name == NAME);
        let answer = host.map(|host| answer("a", &[*host], dns.ttl_secs));
        dns.lookups += 1;
        async move {
            sleep(if answer.is_some() { ROUND_TRIP } else { 5 * SECOND }).await;
            answer.ok_or(LookupError::TimedOut)
        }
    });
    (resolver, dns)
}

/// Returns the first address of [`NAME`], and the time that it took.
async fn call(resolver: &Resolver) -> (Option<IpAddr>, Duration) {
    let began = Instant::now();
    let found = resolver.resolve(&[NAME], false).await.remove(0);
    (found.ok().and_then(|addresses| addresses.first().copied()), began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_share_one_lookup() {
    let (resolver, dns) = start(&[1], 60);
    let calls = join_all((0..100).map(|_| call(&resolver))).await;
    assert!(calls.iter().all(|call| *call == (Some(address(1)), ROUND_TRIP)));
    assert_eq!(dns.lock().lookups, 1);
}

#[tokio::test(start_paused = true)]
async fn silent_dns_delays_no_call_to_a_busy_name() {
    let (resolver, dns) = start(&[1], 60);
    call(&resolver).await;
    dns.lock().hosts.clear();
    for _ in 0..200 {
        sleep(SECOND / 10).await;
        assert_eq!(call(&resolver).await, (Some(address(1)), Duration::ZERO));
    }
    assert_eq!(dns.lock().lookups, 4);

    dns.lock().hosts = vec![2];
    for _ in 0..70 {
        sleep(SECOND / 10).await;
        call(&resolver).await;
    }
    assert_eq!(call(&resolver).await.0, Some(address(2)));
}

#[tokio::test(start_paused = true)]
async fn old_answer_is_used_only_if_the_new_one_is_late() {
    let (resolver, dns) = start(&[1], 60);
    call(&resolver).await;
    dns.lock().hosts = vec![2];
    sleep(60 * SECOND).await;
    assert_eq!(call(&resolver).await, (Some(address(2)), ROUND_TRIP));

    dns.lock().hosts.clear();
    sleep(60 * SECOND).await;
    assert_eq!(call(&resolver).await, (Some(address(2)), REFRESH_PATIENCE));
    sleep(10 * SECOND).await;
    assert_eq!(call(&resolver).await, (Some(address(2)), Duration::ZERO), "DNS is known to fail");
}

#[tokio::test(start_paused = true)]
async fn failed_lookup_fails_no_call_after_dns_has_recovered() {
    let (resolver, dns) = start(&[], 60);
    assert_eq!(call(&resolver).await.0, None);
    dns.lock().hosts = vec![1];
    sleep(SECOND).await;
    assert_eq!(call(&resolver).await.0, Some(address(1)));
}

#[tokio::test(start_paused = true)]
async fn silent_name_does_not_hold_up_the_other_hosts() {
    for other in [NAME, "192.0.2.1"] {
        let (resolver, _) = start(&[1], 60);
        let began = Instant::now();
        for _ in 0..20 {
            let found = resolver.resolve(&["silent.example", other], false).await;
            assert_eq!(found, [Err(LookupError::TimedOut), Ok([address(1)].into())]);
            sleep(SECOND).await;
        }
        assert_eq!(began.elapsed(), 20 * SECOND + REFRESH_PATIENCE);
    }
}

#[tokio::test(start_paused = true)]
async fn address_of_an_earlier_or_later_answer_is_recognized() {
    let (resolver, dns) = start(&[1], 60);
    call(&resolver).await;
    dns.lock().hosts = vec![2];
    assert_eq!(resolver.has_address(NAME, address(2)).await, Ok(false));
    let searches = join_all((0..10).map(|_| resolver.search_address(NAME, address(2)))).await;
    assert_eq!((searches, dns.lock().lookups), (vec![true; 10], 2));
    assert_eq!(resolver.has_address(NAME, address(1)).await, Ok(true));

    dns.lock().hosts = (11..=18).collect();
    for host in [12, 18, 11, 15] {
        assert!(resolver.search_address(NAME, address(host)).await, "{host} of a rotation");
    }
}

#[tokio::test(start_paused = true)]
async fn searches_for_foreign_addresses_cause_few_lookups() {
    let (resolver, dns) = start(&[1], 60);
    for host in (2..=200).flat_map(|host| [host; 5]) {
        assert!(!resolver.search_address(NAME, address(host)).await);
    }
    assert_eq!(dns.lock().lookups, 2 * MISSES_MAX);
}

#[tokio::test(start_paused = true)]
async fn made_up_names_evict_no_resolved_one_and_unused_names_expire() {
    let (resolver, _) = start(&[1], 60);
    call(&resolver).await;
    sleep(SECOND).await;
    for number in 0..2 * NAMES_MAX {
        resolver.cached(&format!("{number}.example"), false);
    }
    assert_eq!(resolver.cache.lock().len(), NAMES_MAX);
    assert_eq!(call(&resolver).await, (Some(address(1)), Duration::ZERO));

    resolver.remove_unused(Instant::now() + UNUSED_NAME_TTL);
    assert!(resolver.cache.lock().is_empty());
}

/// An earlier lookup could reach a cache that still has the answer before this one.
#[tokio::test(start_paused = true)]
async fn followed_name_is_looked_up_when_its_ttl_ends() {
    let (resolver, _) = start(&[1, 2], 30);
    let mut states = pin!(resolver.follow(NAME, KnownHost::default()));
    states.next().await;
    let began = Instant::now();
    let second = states.next().await.expect("endless");
    assert_eq!((second.addresses(), began.elapsed()), (&[address(2)].into(), 30 * SECOND + ROUND_TRIP));
}
