//! The person behind a command.

use super::*;
use crate::registry::attribution::{Attribution, SignedAttribution, USER_NAME_LEN_MAX, User, UserKind};
use crate::registry::departure::WHY_LEN_MAX;

fn by(name: &str, reason: &str) -> Attribution {
    let user = User { kind: UserKind::Unix, name: name.to_owned(), proven: true };
    Attribution { user: Some(user), claimed_by: None, reason: Some(reason.to_owned()) }
}

fn drain(fed: &mut Federated, draining: bool, by: Attribution) -> Result<Outcome, Refusal> {
    fed.now += 1;
    let command = Command::Drain { cluster: cluster("us-west"), draining };
    let attribution = Some(Box::new(SignedAttribution { by, signature: Blob::default() }));
    fed.registry.apply(&RegistryEntry { attribution, ..entry("us-east", fed.now, command) })
}

#[test]
fn attribution_goes_only_to_the_records_of_its_command_also_in_a_full_log() {
    let mut fed = Federated::of_two();
    assert_eq!(drain(&mut fed, false, by("root", "no change")), Ok(Outcome::Unchanged));
    assert!(!fed.registry.has_attributions, "nothing was recorded");

    for number in 0..audit::RECORDS_MAX + 2 {
        let attribution = by("root", &number.to_string());
        let earlier = fed.registry.audit().clone();
        assert_eq!(drain(&mut fed, number % 2 == 0, attribution.clone()), Ok(Outcome::Changed));

        let records = fed.registry.audit();
        assert_eq!(audit::count_known(records, &earlier), records.len() - 1);
        assert_eq!(records.last().and_then(|record| record.by.as_ref()), Some(&attribution));
    }
    assert!(fed.registry.has_attributions);
}

#[test]
fn attribution_with_a_long_name_or_reason_is_refused() {
    let mut fed = Federated::of_two();
    let before = fed.registry.clone();
    let long_name = "n".repeat(USER_NAME_LEN_MAX + 1);
    let long_claimant = Attribution { claimed_by: Some(long_name.clone()), ..by("root", "") };
    for attribution in [by(&long_name, ""), long_claimant, by("root", &"r".repeat(WHY_LEN_MAX + 1))] {
        assert!(matches!(drain(&mut fed, true, attribution), Err(Refusal::LimitReached { .. })));
        assert_eq!(fed.registry, before);
    }
}
