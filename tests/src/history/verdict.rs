//! The result of a check, and its human-readable form.

use std::fmt;

use super::Operation;

/// The number of operations printed from the end of the prefix, where the contradiction is near. [`Violation::prefix`]
/// has all of them.
const PREFIX_SHOWN: usize = 20;

/// The outcome of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<Op, Ret> {
    /// Some order explains every response.
    Linearizable,
    /// No order explains every response.
    Violation(Violation<Op, Ret>),
    /// The budget was used up first: partition the history, or record a shorter one.
    Undecided {
        /// Configurations visited.
        explored: usize,
    },
}

/// The best order that was found, and the operations that cannot follow it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation<Op, Ret> {
    /// The operation whose response first makes the history non-linearizable. Operations that were answered later count
    /// as unanswered, and appear so in the other fields.
    pub contradiction: Operation<Op, Ret>,
    /// Operations in the order that explains the most responses.
    pub prefix: Vec<Operation<Op, Ret>>,
    /// The model's state after the prefix, as `Debug` prints it.
    pub state: String,
    /// The candidates for the next operation, in the order of their responses.
    pub refused: Vec<Refusal<Op, Ret>>,
    /// The number of operations of unknown outcome that could have taken effect by then and are not in the prefix. No
    /// order was found with them either.
    pub unknown_left: usize,
}

/// An operation that cannot be next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal<Op, Ret> {
    /// The recorded operation.
    pub operation: Operation<Op, Ret>,
    /// The response that the model would have given.
    pub expected: Ret,
}

impl<Op, Ret> Verdict<Op, Ret> {
    /// Whether an order was found. For `assert!(verdict.is_linearizable(), "{verdict}")`.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable)
    }
}

impl<Op: fmt::Debug, Ret: fmt::Debug> fmt::Display for Verdict<Op, Ret> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable => formatter.write_str("linearizable"),
            Self::Violation(violation) => violation.fmt(formatter),
            Self::Undecided { explored } => write!(formatter, "undecided after {explored} configurations"),
        }
    }
}

impl<Op: fmt::Debug, Ret: fmt::Debug> fmt::Display for Violation<Op, Ret> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { contradiction, prefix, state, refused, unknown_left } = self;
        writeln!(formatter, "not linearizable ([invoked..answered]) from this answer on:\n  {contradiction}")?;
        writeln!(formatter, "the best order with it is:")?;
        let hidden = prefix.len().saturating_sub(PREFIX_SHOWN);
        if hidden > 0 {
            writeln!(formatter, "  ({hidden} earlier operations)")?;
        }
        for operation in &prefix[hidden..] {
            writeln!(formatter, "  {operation}")?;
        }
        write!(formatter, "then the state is {state}, and none of these can be next:")?;
        for Refusal { operation, expected } in refused {
            write!(formatter, "\n  {operation}, but the model answers {expected:?}")?;
        }
        if *unknown_left > 0 {
            write!(formatter, "\nnor does it help to apply any of {unknown_left} more whose outcome is unknown")?;
        }
        Ok(())
    }
}
