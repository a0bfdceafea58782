//! Finds the first response that makes a history non-linearizable.
//!
//! Every prefix of a linearizable history is linearizable. There is therefore one response before which the history is
//! linearizable and with which it is not, and bisection finds it. The few extra searches are worthwhile, because later
//! operations only obscure the contradiction.

use super::search::Search;
use super::timeline::Timeline;
use super::{Model, Operation, Outcome, Verdict, Violation};

/// Returns the violation of the shortest non-linearizable prefix of `operations`. `whole` is the violation of all
/// operations. A prefix whose search is undecided counts as linearizable, so the result is always a violation, though
/// perhaps not the shortest.
pub(super) fn shorten<M: Model>(
    model: &M,
    operations: &[&Operation<M::Op, M::Ret>],
    budget: usize,
    whole: Violation<M::Op, M::Ret>,
) -> Violation<M::Op, M::Ret> {
    let mut answers: Vec<usize> = operations.iter().filter_map(|operation| operation.answered_at()).collect();
    answers.sort_unstable();
    let mut shortest = whole;
    let mut linearizable = 0;
    let mut contradictory = answers.len();
    while contradictory - linearizable > 1 {
        let middle = linearizable.midpoint(contradictory);
        let part = until(operations, answers[middle - 1]);
        match Search::new(model, Timeline::new(&part.iter().collect::<Vec<_>>()), budget).run() {
            Verdict::Violation(violation) => {
                shortest = violation;
                contradictory = middle;
            }
            Verdict::Linearizable | Verdict::Undecided { .. } => linearizable = middle,
        }
    }
    shortest
}

/// Returns the operations as they were known right after the event `last`.
fn until<Op: Clone, Ret: Clone>(operations: &[&Operation<Op, Ret>], last: usize) -> Vec<Operation<Op, Ret>> {
    let invoked = operations.iter().filter(|operation| operation.invoked_at <= last);
    invoked
        .map(|operation| {
            let answered = operation.answered_at().is_some_and(|at| at <= last);
            let outcome = if answered { operation.outcome.clone() } else { Outcome::Unknown };
            Operation { outcome, operation: operation.operation.clone(), ..**operation }
        })
        .collect()
}
