//! Rules that administrators set for other clusters: the keepers of the root's key, and the exporters of services.

use super::*;

#[test]
fn administrators_name_the_keepers_of_the_roots_key() {
    let mut fed = Federated::of_two();
    let voters = |ids: [NodeId; 2]| ids.into_iter().collect();
    let named = |names: &[&str]| Command::SetKeepers { clusters: names.iter().map(|name| cluster(name)).collect() };
    let sealed =
        |to: &[NodeId]| Command::Reseal { root: Digest([ROOT; 32]), envelopes: fixture::envelopes(to.iter().copied()) };
    assert_eq!(fed.registry.keepers(&voters([1, 2])), voters([1, 2]), "by default, the voters");
    fed.refuses("us-west", named(&["us-west"]), Refusal::NotAdministrator { origin: cluster("us-west") });
    fed.refuses("us-east", named(&["eu-north"]), Refusal::ClusterUnknown { cluster: cluster("eu-north") });
    fed.leaves_as_is("us-east", named(&[]));
    fed.changes("us-east", named(&["us-east"]));
    fed.leaves_as_is("us-east", named(&["us-east"]));
    assert_eq!(fed.registry.keepers(&voters([1, 2])), [1].into());
    fed.refuses("us-east", sealed(&[1, 2]), Refusal::NotKeeper { origin: cluster("us-west") });
    fed.changes("us-east", named(&["us-east", "us-west"]));
    fed.changes("us-east", sealed(&[1, 2]));
    assert_eq!(fed.registry.keepers(&voters([1, 1])), [1, 2].into(), "also if one does not vote");
    let fence = || Command::Fence { cluster: cluster("us-west"), why: "because".to_owned() };
    fed.changes("us-east", named(&["us-west"]));
    fed.refuses("us-east", fence(), Refusal::LastKeeper { cluster: cluster("us-west") });
    fed.changes("us-east", named(&["us-east", "us-west"]));
    // A cluster that rejoins under the same name must be named as a keeper again.
    fed.changes("us-east", fence());
    let keepers = fed.registry.trust().and_then(|trust| trust.keepers());
    assert_eq!(keepers, Some(&[cluster("us-east")].into()));
    fed.changes("us-east", named(&[]));
}

#[test]
fn a_rule_limits_the_exporters_of_a_namespace_or_a_service() {
    let mut fed = Federated::of_two();
    let rule = |scope: &str, names: &[&str]| Command::SetExporters {
        scope: scope.parse().expect("a scope"),
        clusters: names.iter().map(|name| cluster(name)).collect(),
    };
    let refusal = |name| Refusal::NotExporter { origin: cluster("us-west"), service: service(name) };
    for name in ["shop/reviews", "shop/ratings", "data/ledger"] {
        fed.changes("us-west", set(name, export([80])));
    }
    fed.refuses("us-west", rule("shop", &["us-west"]), Refusal::NotAdministrator { origin: cluster("us-west") });
    fed.changes("us-east", rule("shop/reviews", &["us-west"]));
    fed.changes("us-east", rule("shop", &["us-east"]));
    let offered: Vec<String> = fed.registry.exports_of(&cluster("us-west")).keys().map(ToString::to_string).collect();
    assert_eq!(offered, ["data/ledger", "shop/reviews"], "a service's own rule has priority");
    fed.refuses("us-west", set("shop/ratings", export([80])), refusal("shop/ratings"));
    fed.changes("us-east", set("shop/ratings", export([80])));
    fed.leaves_as_is("us-east", rule("shop", &["us-east"]));
    fed.changes("us-east", rule("shop", &[]));
    fed.leaves_as_is("us-east", rule("shop", &[]));
    fed.changes("us-west", set("shop/ratings", export([80])));
}

#[test]
fn entry_signature_must_be_unused_and_from_the_origin_cluster() {
    let mut fed = Federated::of_two();
    fed.changes("us-west", Command::RequireSignatures);
    fed.leaves_as_is("us-east", Command::RequireSignatures);
    let signed = |node, number| {
        let signature = Signature { node, number, key: Blob::default(), bytes: Blob::default() };
        RegistryEntry { signature: Some(signature), ..entry("us-west", 1, set("shop/reviews", export([9080]))) }
    };
    let refused = Err(Refusal::NotSigned { origin: cluster("us-west") });
    assert_eq!(fed.registry.apply(&signed(1, 1)), refused, "of another cluster's gateway");
    assert_eq!(fed.registry.apply(&signed(3, 1)), refused, "of no member");
    assert_eq!(fed.registry.apply(&signed(2, 2)), Ok(Outcome::Changed));
    assert_eq!(fed.registry.apply(&signed(2, 2)), refused, "a second time");
    assert_eq!(fed.registry.apply(&signed(2, 1)), Ok(Outcome::Unchanged), "one that was overtaken");
    // A cluster that left retries if the response was lost.
    let leave = || Command::Leave { cluster: cluster("us-west") };
    fed.changes("us-west", leave());
    fed.leaves_as_is("us-west", leave());
}
