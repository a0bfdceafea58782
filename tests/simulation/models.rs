//! The sequential specification of the registry, key by key. It is written independently, so that it does not share the
//! registry's bugs.

use std::fmt;

use isthmus_tests::history::Model;

/// The target of an operation. Keys are independent of each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// A service that a cluster exports with one port, or not at all.
    Export { cluster: usize, service: u16 },
    /// Whether a cluster is draining.
    Draining { cluster: usize },
    /// Whether the last cluster administers the federation.
    Administrator,
    /// A token that admits one gateway.
    Token { number: usize },
}

/// A client's operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Op {
    pub(crate) key: Key,
    pub(crate) what: Action,
}

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {:?}", self.what, self.key)
    }
}

/// The action on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Sets or clears the value.
    Set(Option<u16>),
    /// Redeems the token for this newcomer.
    Redeem(u16),
    /// Reads the value, at the end of the run.
    Look,
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpResult {
    Changed,
    Unchanged,
    Admitted,
    TokenUsed,
    /// The value, or the newcomer that was admitted.
    Holds(Option<u16>),
}

/// A key as a state machine.
pub(crate) struct Sequential;

impl Model for Sequential {
    type State = Option<u16>;
    type Op = Op;
    type Ret = OpResult;

    fn start(&self) -> Option<u16> {
        None
    }

    fn step(&self, state: &Option<u16>, operation: &Op) -> (Option<u16>, OpResult) {
        match operation.what {
            Action::Set(value) if *state == value => (*state, OpResult::Unchanged),
            Action::Set(value) => (value, OpResult::Changed),
            Action::Redeem(newcomer) => match state {
                None => (Some(newcomer), OpResult::Admitted),
                Some(first) if *first == newcomer => (*state, OpResult::Admitted),
                Some(_) => (*state, OpResult::TokenUsed),
            },
            Action::Look => (*state, OpResult::Holds(*state)),
        }
    }
}
