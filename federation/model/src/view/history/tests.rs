//! Each word of a script is a state of a service, or a pause in seconds. Each letter is an instance: `H`ealthy,
//! `u`nhealthy, `t`erminating, or `-` if it is not listed.

use super::*;

fn parse(word: &str) -> ObservedStates {
    let states = word.chars().map(|letter| match letter {
        'H' => Some(ObservedState::Healthy),
        'u' => Some(ObservedState::Unhealthy),
        't' => Some(ObservedState::Terminating),
        _ => None,
    });
    states.zip(1..).filter_map(|(state, host)| Some((SocketAddr::from(([10, 0, 0, host], 80)), state?))).collect()
}

/// Returns the number of lost instances in each state. The history passes through its file format at each step.
fn losses(script: &str) -> Vec<usize> {
    let mut now = UnixMillis(1_000_000_000);
    let mut history: Option<ServiceReadiness> = None;
    let mut losses = Vec::new();
    for word in script.split(' ') {
        if let Ok(seconds) = word.parse() {
            now = now.saturating_add(Duration::from_secs(seconds));
            continue;
        }
        let observed = parse(word);
        let next = history.map_or_else(|| ServiceReadiness::first(&observed), |last| last.next(&observed, now));
        losses.push(next.count(InstancePhase::Lost) + next.count(InstancePhase::Evicted));
        history = serde_json::from_str(&serde_json::to_string(&next).expect("JSON")).expect("it reads back");
    }
    losses
}

#[test]
fn scaling_and_rollouts_do_not_count_as_lost_instances() {
    for (what, script) in [
        ("growth", "H Huuu 25 HHuu HHHH"),
        ("growth that never ends", "H Huuu 9000 Huuu"),
        ("growth that is undone", "H Huuu Httt H Huuu"),
        ("shrinking, and later growth", "HHHH Httt 15 H---uuu"),
        ("shrinking, and a rollout at once", "HHHH Httt Htttu 25 H---H t---H"),
        ("a rollout of one", "H Hu 25 HH tH -H -Hu"),
        ("a rollout of two", "HH HHu 25 HHH tHH tHHu 25 -HHH -tHH"),
        ("a rollout of four", "HHHH tHHHuu 25 -HHHHH -ttHHH -ttHHHuu 25 ---HHHHH ---tHHHH"),
        ("a rollout with a full surge", "HHH HHHuuu 25 HHHHHH tttHHH"),
        ("a StatefulSet", "HH Ht H- H-u 25 H-H t-H --Hu 25 --HH"),
        ("a first sight of terminating pods", "Httt"),
    ] {
        assert!(losses(script).iter().all(|lost| *lost == 0), "{what}: {:?}", losses(script));
    }
}

#[test]
fn lost_instances_count_until_they_are_replaced() {
    for (what, script, expected) in [
        ("failures", "HHHH Huuu 9000 Huuu HHHH", &[0, 3, 3, 0][..]),
        ("a failure during growth", "HH HHuu Huuu", &[0, 0, 1]),
        ("late replacements", "HHHH Huuu H 300 H---uuuuu 9000 H---Huuuu", &[0, 3, 0, 3, 2]),
        ("one of two, replaced", "HH Hu H-u H-H", &[0, 1, 1, 0]),
        ("a dead node", "HHHH Huuu 300 Httt 9000 Httt Htttuuu HtttHHH", &[0, 3, 3, 3, 3, 0]),
        ("deleted pods", "HHHH Httt 5 Htttu Htttuu Htttuuu 60 H---Huu", &[0, 0, 0, 2, 3, 2]),
        ("half replaced at once", "HHHH HH--uu", &[0, 2]),
        ("a replacement that never starts", "HH H-u 599 H-u 1 H-u", &[0, 0, 0, 1]),
        ("a start from nothing", "- uuuu Huuu", &[0, 4, 3]),
        ("an unknown past", "Huuu", &[3]),
        ("growth after the recovery", "HH Hu H-H H-Huu", &[0, 1, 0, 0]),
        ("a rollout that mends a crash", "H u uu uH tH -Huu", &[0, 1, 2, 1, 0, 0]),
        ("replacements that are replaced", "HHHH Httt H---uuu H------uuu", &[0, 0, 3, 3]),
        ("growth long after a loss", "HH Hu H 600 H-uu", &[0, 1, 0, 0]),
    ] {
        assert_eq!(losses(script), expected, "{what}");
    }
}
