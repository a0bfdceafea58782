//! A declaration replaces only the declaration that its gateway has seen.

use std::collections::BTreeSet;
use std::time::Duration;

use isthmus_federation::ProposeError;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::declaration::Declaration;
use isthmus_model::registry::outcome::{Outcome, Refusal};

use super::{Gateway, founder, joined};

fn rule_for(cluster: &str) -> Declaration {
    let clusters = BTreeSet::from([cluster.parse().expect("valid")]);
    Declaration { export_rules: Some([("shop".parse().expect("valid"), clusters)].into()), ..Declaration::default() }
}

async fn replace(gateway: &Gateway, declaration: Declaration) {
    let seen = gateway.handle.registry().borrow().clone();
    assert_eq!(gateway.handle.replace_declaration(&seen, declaration).await.expect("agreed"), Outcome::Changed);
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_write_does_not_undo_a_later_declaration() {
    let (_east_place, east) = founder().await;
    let (west_place, west) = joined("us-west", &east).await;
    let promotion = Command::SetAdministrator { cluster: west_place.name.cluster.clone(), administrator: true };
    east.handle.propose(promotion).await.expect("agreed");
    replace(&east, rule_for("first")).await;
    west.sees("the declaration", |registry| registry.declaration().is_some()).await;
    let outdated = west.handle.registry().borrow().clone();

    // The leader refuses its own write and a forwarded one, also when an equal declaration is in force again.
    for later in ["second", "first"] {
        replace(&east, rule_for(later)).await;
        for gateway in [&east, &west] {
            let refused = gateway.handle.replace_declaration(&outdated, rule_for("wide")).await;
            assert!(matches!(refused, Err(ProposeError::Refused(Refusal::DeclarationChanged))), "{refused:?}");
        }
    }

    // Other changes of the registry do not matter.
    let seen = east.handle.registry().borrow().clone();
    east.mint(&west_place, Duration::from_secs(60)).await;
    west.handle.replace_declaration(&seen, rule_for("third")).await.expect("agreed");
    west.stop().await;
    east.stop().await;
}
