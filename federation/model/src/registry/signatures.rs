//! Signed commands: the registry's leader cannot write in the name of other clusters.
//!
//! Only the numbers are checked here. The signatures themselves are verified where the log is applied, before
//! [`Registry::apply`].

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::audit::AuditEvent;
use super::command::RegistryEntry;
use super::node::NodeId;
use super::outcome::{Outcome, Refusal};
use super::{NODES_MAX, Registry};
use crate::name::ClusterName;
use crate::value::time::UnixMillis;

/// The accepted signature numbers of one gateway, as a replay window: concurrent writes may arrive in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReplayWindow {
    highest: u64,
    /// A bitmap of the 64 numbers below `highest`; bit 0 is `highest - 1`. Older numbers are refused.
    earlier: u64,
}

impl ReplayWindow {
    /// Returns the window with `number` added, or `None` if that number was already accepted or is too old.
    fn with_number(self, number: u64) -> Option<Self> {
        let Self { highest, earlier } = self;
        let shift = |bits: u64, by: u64| u32::try_from(by).ok().and_then(|by| bits.checked_shl(by)).unwrap_or(0);
        if let Some(ahead) = number.checked_sub(highest).filter(|ahead| *ahead > 0) {
            return Some(Self { highest: number, earlier: shift(earlier, ahead) | shift(1, ahead - 1) });
        }
        let bit = shift(1, (highest - number).checked_sub(1)?);
        (bit != 0 && earlier & bit == 0).then_some(Self { highest, earlier: earlier | bit })
    }
}

impl Registry {
    /// Whether commands have to be signed.
    #[must_use]
    pub fn requires_signatures(&self) -> bool {
        self.signatures.is_some()
    }

    /// The highest number of a gateway's signatures.
    #[must_use]
    pub fn last_signature(&self, node: NodeId) -> u64 {
        self.signatures.as_ref().and_then(|all| all.get(&node)).map_or(0, |accepted| accepted.highest)
    }

    pub(super) fn require_signatures(&mut self, origin: &ClusterName, at: UnixMillis) -> Outcome {
        if self.signatures.is_some() {
            return Outcome::Unchanged;
        }
        self.signatures = Some(OrdMap::new());
        self.record_audit_event(at, origin, AuditEvent::SignaturesRequired);
        Outcome::Changed
    }

    /// Checks that an entry's signature names a gateway of its origin and was not accepted before.
    ///
    /// # Errors
    /// [`Refusal::NotSigned`].
    pub fn check_signer_and_replay(&self, entry: &RegistryEntry) -> Result<(), Refusal> {
        self.check_signature(entry).map(drop)
    }

    /// Checks an entry's signature number, and returns the replay window to store once the entry is applied.
    pub(super) fn check_signature(&self, entry: &RegistryEntry) -> Result<Option<(NodeId, ReplayWindow)>, Refusal> {
        let Some(accepted) = &self.signatures else { return Ok(None) };
        // A non-member's entry is refused later, unless it repeats the cluster's `Leave`.
        if !self.is_member(&entry.origin) {
            return Ok(None);
        }
        let own = |node| self.nodes.get(&node).is_some_and(|node| node.cluster == entry.origin);
        let signature = entry.signature.as_ref().filter(|signature| own(signature.node));
        let noted = signature.and_then(|signature| {
            let known = accepted.get(&signature.node).copied().unwrap_or_default();
            Some((signature.node, known.with_number(signature.number)?))
        });
        noted.map(Some).ok_or_else(|| Refusal::NotSigned { origin: entry.origin.clone() })
    }

    pub(super) fn record_replay_window(&mut self, node: NodeId, accepted: ReplayWindow) {
        let Some(all) = &mut self.signatures else { return };
        // Prune only when full, so that an unfenced cluster still has its replay windows.
        if all.len() >= NODES_MAX && !all.contains_key(&node) {
            let members = all.iter().filter(|(node, _)| self.nodes.contains_key(*node));
            *all = members.map(|(node, accepted)| (*node, *accepted)).collect();
        }
        all.insert(node, accepted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_window_accepts_each_number_once_in_any_order() {
        let mut accepted = ReplayWindow::default();
        let mut take = |number| accepted.with_number(number).map(|next| accepted = next).is_some();
        for (number, is_accepted) in [
            (1, true),
            (1, false),
            (0, false),
            (4, true),
            (2, true),
            (2, false),
            (3, true),
            (4, false),
            (68, true),
            (3, false),
            (5, true),
            (5, false),
            (200, true),
            (136, true),
            (135, false),
            (u64::MAX, true),
            (u64::MAX - 1, true),
            (200, false),
        ] {
            assert_eq!(take(number), is_accepted, "{number}");
        }
    }
}
