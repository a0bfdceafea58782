//! The dashboard's content, which is computed here and displayed by static files.
//!
//! The dashboard is read-only, and shows no more than the other routes of the admin port. Data is never interpreted as
//! HTML: the script sets only text, and the browser enforces that.

mod graph;
mod overview;
mod period;
mod rules;
mod services;

use std::collections::BTreeMap;

pub(crate) use graph::graph;
use isthmus_api::{Calls, Part, Sum};
pub(crate) use overview::overview;
pub(crate) use period::{over, steadied};
pub(crate) use services::{service, service_rows};

/// The name of callers without an identity.
const OUTSIDE: &str = "outside";
/// The name of a destination that is no service and no external host.
const UNKNOWN: &str = "unknown";

/// Sums calls by `name`, the busiest first. Calls without a name are left out.
fn parts<'a>(calls: impl Iterator<Item = &'a Calls>, name: impl Fn(&Calls) -> Option<String>) -> Vec<Part> {
    let mut sums: BTreeMap<String, Sum> = BTreeMap::new();
    for calls in calls {
        if let Some(name) = name(calls) {
            sums.entry(name).or_default().add(calls);
        }
    }
    let part = |(name, sum): (String, Sum)| Part {
        name,
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
        denied_per_second: sum.denied_per_second,
        history: sum.history,
    };
    let mut parts: Vec<Part> = sums.into_iter().map(part).collect();
    parts.sort_by(|one, other| other.per_second.total_cmp(&one.per_second));
    parts
}
