//! Measures each week, and compares the last one with the first.

use allocation_counter::AllocationInfo;
use tokio::runtime::Runtime;

use crate::company::{Company, Pace, SHIFTS_PER_DAY};
use crate::{SEED, world};

const DAYS_PER_WEEK: usize = 7;

/// The figures at the end of a week, each with its name.
type Figures = [(&'static str, u64); 6];

/// A runtime that counts the memory of all its tasks.
struct CountingRuntime {
    runtime: Runtime,
    heap_bytes: i64,
}

impl CountingRuntime {
    fn run<T>(&mut self, work: impl Future<Output = T>) -> (T, AllocationInfo) {
        let mut output = None;
        let allocations = allocation_counter::measure(|| output = Some(self.runtime.block_on(work)));
        self.heap_bytes += allocations.bytes_current;
        (output.expect("it has run"), allocations)
    }

    fn play_week(&mut self, company: &mut Company) -> Figures {
        let mut cost = AllocationInfo::default();
        let mut addresses = 0;
        for _ in 0..DAYS_PER_WEEK * SHIFTS_PER_DAY {
            self.run(company.rest());
            cost += self.run(company.work()).1;
            addresses = addresses.max(company.assigned_addresses());
        }

        let changes = (DAYS_PER_WEEK * SHIFTS_PER_DAY * company.changes_per_shift()) as u64;
        let (series, _) = self.run(async { company.series() });
        let (file_bytes, _) = self.run(async { company.compacted_file_bytes() });
        [
            ("bytes of heap", self.heap_bytes.unsigned_abs()),
            ("series", series),
            ("allocations per change", cost.count_total / changes),
            ("allocated bytes per change", cost.bytes_total / changes),
            ("bytes of the registry's file", file_bytes),
            ("most assigned addresses", addresses),
        ]
    }
}

fn assert_cost_follows_the_present(weeks: usize, pace: Pace) {
    let mut runtime = CountingRuntime { runtime: world::runtime(SEED), heap_bytes: 0 };
    let (mut company, _) = runtime.run(Company::found(SEED, pace));
    let first = runtime.play_week(&mut company);
    println!("week 1: {first:?}");
    let mut last = first;
    for week in 2..=weeks {
        last = runtime.play_week(&mut company);
        println!("week {week}: {last:?}");
    }

    let grown = first.into_iter().zip(last).filter(|((_, first), (_, last))| *last > first + first / 4);
    let grown: Vec<_> = grown.map(|((name, first), (_, last))| format!("{name}: from {first} to {last}")).collect();
    assert!(grown.is_empty(), "{}", grown.join("\n"));
}

#[test]
fn the_second_week_costs_what_the_first_did() {
    assert_cost_follows_the_present(2, Pace { deployments_per_shift: 10, pull_requests_per_shift: 5 });
}

#[test]
#[ignore = "needs five minutes: `just sim-year` runs it"]
fn the_last_week_of_a_year_costs_what_the_first_did() {
    assert_cost_follows_the_present(53, Pace { deployments_per_shift: 100, pull_requests_per_shift: 5 });
}
