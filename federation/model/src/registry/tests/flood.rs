//! A member that floods the registry cannot harm the others.

use super::*;

/// A request of `us-west` for new keys, which has those of its previous request denied.
fn ask(number: usize) -> Command {
    let key = |role: u8| {
        let mut digest = Digest([role; 32]);
        digest.0[..8].copy_from_slice(&number.to_be_bytes());
        digest
    };
    let requests = node::Requests { gateway_key: key(0xf0), authority_key: key(0xf1), ..requests(9) };
    Command::RequestCertificates { node: 2, requests }
}

#[test]
fn audit_flood_from_one_cluster_evicts_no_records_of_others() {
    let mut fed = Federated::of_two();
    let of_east = |record: &&audit::AuditRecord| {
        record.origin == cluster("us-east")
            && !matches!(record.event, AuditEvent::TokenRedeemed { .. } | AuditEvent::Certified { .. })
    };
    let others: Vec<_> = fed.registry.audit().iter().filter(of_east).cloned().collect();
    for number in 0..2 * audit::RECORDS_MAX {
        let drain = Command::Drain { cluster: cluster("us-west"), draining: number % 2 == 0 };
        fed.changes("us-west", drain);
    }
    let audit = fed.registry.audit();
    assert_eq!(audit.len(), audit::RECORDS_MAX);
    assert_eq!(audit.iter().filter(of_east).cloned().collect::<Vec<_>>(), others);
    // The cluster also causes records whose origin is the cluster that certifies it.
    for number in 0..audit::RECORDS_MAX {
        let requests = requests(u8::try_from(20 + number % 2 * 50).expect("small"));
        fed.changes("us-west", Command::RequestCertificates { node: 2, requests: requests.clone() });
        let certificates = node::NodeCertificates { not_after: UnixMillis(fed.now), ..fixture::certificates(ROOT) };
        let authority_key = requests.authority_key;
        fed.changes("us-east", Command::Issue { node: 2, authority_key, certificates });
        fed.now += 1;
    }
    assert_eq!(fed.registry.audit().iter().filter(of_east).cloned().collect::<Vec<_>>(), others);
}

#[test]
fn repeated_certificate_requests_cannot_evict_other_clusters_denied_keys() {
    let mut fed = Federated::of_two();
    let stolen = fed.joins(2, "eu-central", 3);
    fed.changes("us-east", Command::Fence { cluster: cluster("eu-central"), why: String::new() });
    assert!(fed.registry.nodes().get(&stolen).is_none());
    let of_stolen = requests(3);
    let refused = (0..).map(ask).map(|ask| fed.apply("us-west", ask)).find_map(Result::err);
    assert_eq!(refused, Some(limit_reached("denied keys per cluster", departure::DENIED_BY_ITSELF_MAX)));
    for key in [of_stolen.gateway_key, of_stolen.authority_key] {
        assert!(fed.registry.denied().contains_key(&key));
    }
    // Even if many clusters fill the list, the one with the most entries loses one.
    let flood = (0..departure::DENIED_MAX).map(|number| {
        let mut key = Digest([0xee; 32]);
        key.0[..8].copy_from_slice(&number.to_be_bytes());
        (key, departure::Denied { cluster: cluster("us-west"), until: UnixMillis(u64::MAX) })
    });
    fed.registry.denied.extend(flood.take(departure::DENIED_MAX - fed.registry.denied.len()).collect::<Vec<_>>());
    let late = Digest([0xdd; 32]);
    fed.registry.deny_key(late, &cluster("us-east"), UnixMillis(u64::MAX), UnixMillis(fed.now));
    assert_eq!(fed.registry.denied().len(), departure::DENIED_MAX);
    for key in [of_stolen.gateway_key, of_stolen.authority_key, late] {
        assert!(fed.registry.denied().contains_key(&key));
    }
}

#[test]
fn a_cluster_at_its_limit_of_denied_keys_recovers_when_they_expire() {
    let mut fed = Federated::of_two();
    let lifetime = u64::try_from((admission::PENDING_DENIED + departure::DENIED_MARGIN).as_millis()).expect("small");
    (0..100).for_each(|number| fed.changes("us-west", ask(number)));
    let expiry = fed.now + lifetime;
    assert!(!fed.registry.is_limited_by_expired_keys(UnixMillis(expiry)), "the cluster has room");

    fed.now += MINUTE;
    let refused = (100..1_000).find(|number| fed.apply("us-west", ask(*number)).is_err()).expect("a limit");
    assert!(!fed.registry.is_limited_by_expired_keys(UnixMillis(fed.now)), "all keys may have certificates");

    fed.now = expiry;
    fed.refuses("us-west", ask(refused), limit_reached("denied keys per cluster", departure::DENIED_BY_ITSELF_MAX));
    assert!(fed.registry.is_limited_by_expired_keys(UnixMillis(fed.now)) && !fed.registry.has_forgotten_keys);
    fed.changes("us-east", Command::ForgetExpiredKeys);
    fed.leaves_as_is("us-east", Command::ForgetExpiredKeys);
    assert_eq!(fed.registry.denied().len(), departure::DENIED_BY_ITSELF_MAX - 2 * 99, "later keys stay denied");
    assert!(fed.registry.has_forgotten_keys);
    fed.changes("us-west", ask(refused));
}
