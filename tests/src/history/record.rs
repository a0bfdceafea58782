//! Records the invocations and responses of operations, and their order.
//!
//! Linearizability needs only the order, so events are numbered and not timed. Threads that share a history must
//! serialize their calls, for example with a mutex. Record an invocation before the request is sent, and a response
//! after it has arrived. Otherwise operations appear shorter than they were, and a correct system fails the check.

use std::fmt;

/// The origin of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Caller {
    /// The client of this number.
    Client(usize),
    /// An abandoned attempt that no client waits for, see [`History::ghost`].
    Ghost,
}

/// The outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome<Ret> {
    /// The client received a response.
    Returned {
        /// The response.
        answer: Ret,
        /// The index of the response event.
        at: usize,
    },
    /// The client received no response. The operation took effect at some time after its invocation, or never.
    Unknown,
}

/// One operation of a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation<Op, Ret> {
    /// The origin of the operation.
    pub caller: Caller,
    /// The requested operation.
    pub operation: Op,
    /// The index of the event at which the operation could first take effect.
    pub invoked_at: usize,
    /// The response, if there was one.
    pub outcome: Outcome<Ret>,
}

impl<Op, Ret> Operation<Op, Ret> {
    /// Returns the index of the response event, if there was one.
    pub fn answered_at(&self) -> Option<usize> {
        match self.outcome {
            Outcome::Returned { at, .. } => Some(at),
            Outcome::Unknown => None,
        }
    }
}

/// A pending operation of one history. Recording the response consumes it, so there is at most one response. Dropping
/// it leaves the operation [`Outcome::Unknown`].
#[derive(Debug)]
pub struct Invocation {
    position: usize,
    at: usize,
}

impl Invocation {
    /// Returns the index of the invocation event, for use with [`History::ghost`].
    pub fn at(&self) -> usize {
        self.at
    }
}

/// The invocations and responses of clients, in the order in which they were recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History<Op, Ret> {
    operations: Vec<Operation<Op, Ret>>,
    next_event: usize,
}

impl<Op, Ret> Default for History<Op, Ret> {
    fn default() -> Self {
        Self::new()
    }
}

impl<Op, Ret> History<Op, Ret> {
    /// Creates an empty history.
    pub fn new() -> Self {
        Self { operations: Vec::new(), next_event: 0 }
    }

    /// Records that `client` invokes `operation`. The outcome is unknown until [`History::returned`] is called.
    pub fn invoke(&mut self, client: usize, operation: Op) -> Invocation {
        let at = self.tick();
        let position = self.record(Caller::Client(client), operation, at);
        Invocation { position, at }
    }

    /// Records the response to `invocation`.
    ///
    /// # Panics
    ///
    /// If `invocation` belongs to another history and this one has no such operation.
    pub fn returned(&mut self, invocation: Invocation, answer: Ret) {
        let at = self.tick();
        let operation = self.operations.get_mut(invocation.position).expect("an invocation belongs to its history");
        operation.outcome = Outcome::Returned { answer, at };
    }

    /// Records a copy of an operation that may take effect once more, at any time after the event `invoked_at`.
    ///
    /// When a client retries a command after an ambiguous response, the earlier attempt may have been applied, may be
    /// applied later, or never. Record one ghost for each abandoned attempt, with the event at which the operation was
    /// invoked, regardless of the response to the last attempt. A ghost excuses anomalies, so add none for attempts
    /// that were not made or that the system promises to deduplicate.
    pub fn ghost(&mut self, operation: Op, invoked_at: usize) {
        self.record(Caller::Ghost, operation, invoked_at);
    }

    /// All operations, in the order in which they were recorded.
    pub fn operations(&self) -> &[Operation<Op, Ret>] {
        &self.operations
    }

    fn tick(&mut self) -> usize {
        let at = self.next_event;
        self.next_event += 1;
        at
    }

    fn record(&mut self, caller: Caller, operation: Op, invoked_at: usize) -> usize {
        self.operations.push(Operation { caller, operation, invoked_at, outcome: Outcome::Unknown });
        self.operations.len() - 1
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(number) => write!(formatter, "client {number}"),
            Self::Ghost => formatter.write_str("ghost"),
        }
    }
}

impl<Op: fmt::Debug, Ret: fmt::Debug> fmt::Display for Operation<Op, Ret> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { caller, operation, invoked_at, outcome } = self;
        match outcome {
            Outcome::Returned { answer, at } => {
                write!(formatter, "[{invoked_at}..{at}] {caller}: {operation:?} -> {answer:?}")
            }
            Outcome::Unknown => write!(formatter, "[{invoked_at}..?] {caller}: {operation:?} -> unanswered"),
        }
    }
}
