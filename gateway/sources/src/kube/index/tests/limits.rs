//! Tests that a namespace stays within its share of each limit, even if its objects expand to many copies.

use isthmus_model::rules::external::ENTRIES_MAX;

use super::*;
use crate::shares::{OBJECT_LIMIT, POLICIES_GUARANTEED};

fn object(kind: &str, namespace: &str, name: &str, spec: Value) -> IndexUpdate {
    let version = CATALOG_KINDS.iter().find(|(_, known, ..)| *known == kind).expect("a known kind").3;
    let object = json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name }, "spec": spec });
    created(&object, namespace, 1, &ReadOptions::default())
}

fn entry(namespace: &str, name: &str, host: &str) -> IndexUpdate {
    object("ServiceEntry", namespace, name, json!({ "hosts": [host], "ports": [{ "number": 80, "protocol": "HTTP" }] }))
}

#[test]
fn wildcard_service_entry_expansion_is_limited_per_namespace() {
    let entries = (0..200).map(|number| entry("other", &format!("e{number}"), "*.example.com"));
    let rules = (0..75).map(|number| {
        let hosts: Vec<_> = (0..32).map(|host| format!("h{number}-{host}.example.com")).collect();
        let spec = json!({ "hosts": hosts, "http": [{ "directResponse": { "status": 418 } }] });
        object("VirtualService", "other", &format!("v{number}"), spec)
    });
    let mut index = index(entries.chain(rules).chain([entry("shop", "api", "api.example.com")]));
    let catalog = index.catalog();
    assert_eq!(catalog.outside.len(), 1 + (1 + 75 * 32), "shop's, and one entry of the other with all its rules");
    assert_eq!(index.rule_errors.len(), 199);
    assert!(index.rule_errors.iter().all(|error| error.reason.contains(&format!("{ENTRIES_MAX} ServiceEntries"))));
}

#[test]
fn delegate_rule_copies_are_limited_per_namespace() {
    let rules = vec![json!({ "directResponse": { "status": 418 } }); 250];
    let of = |namespace: &'static str, roots| {
        let root = json!({ "hosts": ["a"], "http": [{ "delegate": { "name": "part" } }] });
        let roots =
            (0..roots).map(move |number| object("VirtualService", namespace, &format!("v{number}"), root.clone()));
        roots.chain([object("VirtualService", namespace, "part", json!({ "http": rules }))])
    };
    let catalog = index(of("other", 200).chain(of("shop", 1))).catalog();
    let with_rules = |namespace: &str| {
        let own = catalog.routes.iter().filter(|(name, _)| name.name.namespace.as_str() == namespace);
        own.filter(|(_, route)| !route.parents.is_empty() && route.rules.len() == 250).count()
    };
    assert_eq!(["other", "shop"].map(with_rules), [79, 1]);
}

#[test]
fn wildcard_destination_rule_copies_are_limited_per_namespace() {
    let subsets: Vec<_> = (0..64).map(|number| json!({ "name": format!("s{number}") })).collect();
    let of = |namespace: &'static str, count| {
        let service =
            move |number| object("Service", namespace, &format!("s{number}"), json!({ "ports": [{ "port": 80 }] }));
        let rule = json!({ "host": "*.svc.cluster.local", "subsets": subsets });
        (0..count).flat_map(move |number| {
            [service(number), object("DestinationRule", namespace, &format!("r{number}"), rule.clone())]
        })
    };
    let mut index = index(of("other", 40).chain(of("shop", 1)));
    assert_eq!(index.catalog().subsets.len(), 41);
    assert_eq!(index.rule_errors.iter().filter(|error| error.reason.contains("other has used its share")).count(), 16);
}

#[test]
fn full_index_accepts_guaranteed_policies_and_denies_all_on_policy_overflow() {
    let mut index = KubeIndex::default();
    for number in 0..40 {
        let namespace = format!("flood-{number}").parse().expect("valid");
        let taken =
            std::iter::repeat_with(|| index.shares.try_add(&namespace, false)).take_while(|had_room| *had_room).count();
        assert!(number > 1 || taken == OBJECT_LIMIT.per_user_max >> number);
    }
    let policy = |number: usize| object("AuthorizationPolicy", "shop", &format!("p{number}"), json!({}));
    (0..POLICIES_GUARANTEED).for_each(|number| index.apply(policy(number)));
    assert_eq!((index.catalog().authorizations.len(), index.problems().list.len()), (POLICIES_GUARANTEED, 0));

    index.apply(policy(POLICIES_GUARANTEED));
    let is_closed =
        |index: &mut KubeIndex| index.catalog().authorizations.keys().any(|name| name.name.contains("too-many"));
    assert!(is_closed(&mut index) && index.problems().list[0].reason.contains("200000 objects"));
    // The deny-all policy is removed when a relist completes without dropping a policy.
    let policies = WatchedResource::Objects(ObjectKind::AuthorizationPolicy);
    [IndexUpdate::ListBegins(policies), policy(0)].into_iter().for_each(|change| index.apply(change));
    assert!(is_closed(&mut index));
    index.apply(IndexUpdate::ListEnds(policies));
    assert!(!is_closed(&mut index) && index.problems().list.is_empty());
}

#[test]
fn a_namespace_that_overflowed_is_forgotten_once_it_and_its_objects_are_deleted() {
    let shop: Label = "shop".parse().expect("valid");
    let mut index = index([object("AuthorizationPolicy", "shop", "p", json!({}))]);
    index.overflow.record_dropped(&shop, WatchedResource::Objects(ObjectKind::AuthorizationPolicy));
    index.apply(IndexUpdate::NamespaceGone(shop.clone()));
    assert_eq!((index.catalog().authorizations.len(), index.problems().list.len()), (2, 1), "it may be a new one");

    let policy = ObjectKey { kind: ObjectKind::AuthorizationPolicy, namespace: shop.clone(), name: "p".to_owned() };
    index.apply(IndexUpdate::ObjectGone(policy));
    assert_eq!(index.catalog().authorizations.len(), 1, "the dropped policies may still exist");
    index.apply(IndexUpdate::NamespaceGone(shop));
    assert_eq!((index.catalog().authorizations.len(), index.problems().list.len()), (0, 0));
}
