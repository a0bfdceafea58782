//! The time at which each problem was first seen.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_api::Problem;
use isthmus_model::value::time::UnixMillis;
use parking_lot::Mutex;

/// When each of the present problems was first seen. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FirstSeen(Arc<Mutex<BTreeMap<Problem, UnixMillis>>>);

impl FirstSeen {
    /// Sets `since` in each of the current problems, and forgets resolved ones.
    pub(crate) fn date(&self, now: UnixMillis, problems: &mut [Problem]) {
        let mut known = self.0.lock();
        let dated = |problem: &Problem| (problem.clone(), known.get(problem).copied().unwrap_or(now));
        *known = problems.iter().map(dated).collect();
        for problem in problems {
            problem.since = known.get(problem).copied();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_keeps_its_first_seen_time_until_it_is_resolved() {
        let seen = FirstSeen::default();
        let since = |now, reasons: &[&str]| -> Vec<u64> {
            let mut problems: Vec<Problem> =
                reasons.iter().map(|reason| Problem::about("registry".to_owned(), "error", reason)).collect();
            seen.date(UnixMillis(now), &mut problems);
            problems.iter().map(|problem| problem.since.expect("dated").0).collect()
        };
        assert_eq!(since(1, &["a"]), [1]);
        assert_eq!(since(2, &["b", "a"]), [2, 1]);
        assert_eq!(since(3, &["b"]), [2]);
        assert_eq!(since(4, &["a"]), [4]);
    }
}
