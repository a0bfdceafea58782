//! A linearizability checker: decides whether one order of concurrent clients' operations explains every response.
//!
//! A test records a [`History`] while it runs, and then calls [`check`] with a [`Model`]. The history is linearizable
//! if each operation can be assigned an instant between its invocation and its response such that the model, run in the
//! order of these instants, returns every observed response. [`monotonic_reads`] checks the weaker property that stale
//! reads must satisfy.
//!
//! The method is Wing and Gong's search (*Testing and Verifying Concurrent Objects*, 1993) with Lowe's additions
//! (*Testing for Linearizability*, 2017): operations are placed just in time for the next response that needs them, and
//! each configuration is visited once. [`check_partitioned`] checks independent keys separately, as Horn and Kroening
//! do (*Faster Linearizability Checking via P-Compositionality*, 2015).
//!
//! Unanswered operations make such searches explode, because they can take effect at any later time. The module
//! `search` describes how this is limited. A search that still exceeds its budget ends as [`Verdict::Undecided`], which
//! is neither a pass nor a failure.
//!
//! The code is pure: no clock, randomness or I/O. Two features are deliberately absent. There is no record of
//! operations that certainly did not happen: omit them, or leave them unanswered, which is sound but weaker. There are
//! no models with a choice of responses: record the response in a deterministic form, or give `Ret` a wider equality.

mod check;
mod configuration;
mod explain;
mod monotonic;
mod record;
mod search;
mod shorten;
mod timeline;
mod verdict;

#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::hash::Hash;

pub use check::{CONFIGURATION_BUDGET, check, check_partitioned, check_within};
pub use monotonic::{WentBack, monotonic_reads};
pub use record::{Caller, History, Invocation, Operation, Outcome};
pub use verdict::{Refusal, Verdict, Violation};

/// The specification of the system under test: a sequential, deterministic state machine.
///
/// All types are `Debug` so that a violation can be printed.
pub trait Model {
    /// The machine's state. It is cloned and hashed once per configuration, so keep it small, and use
    /// [`check_partitioned`] to limit it to one key.
    type State: Clone + Eq + Hash + Debug;
    /// A client's operation. Equal operations of unknown outcome are treated as interchangeable.
    type Op: Clone + PartialEq + Debug;
    /// The response to an operation. An observed response must equal the model's.
    type Ret: Clone + PartialEq + Debug;

    /// Returns the state before the first operation.
    fn start(&self) -> Self::State;

    /// Applies `operation` to `state`, and returns the next state and the response. The result must depend on nothing
    /// else.
    fn step(&self, state: &Self::State, operation: &Self::Op) -> (Self::State, Self::Ret);
}
