//! Names the policies of the called instances that do not apply to an explained call.

use isthmus_model::view::DirectPolicyIndex;
use isthmus_wire::observe::DryRunResult;

use super::{Facts, OutboundHop, is_readable, listed};

impl Facts<'_> {
    /// Says why policies pass over a call that stays in this cluster, if any do.
    pub(super) fn unapplied_policies(&self, dry_run_result: &DryRunResult) -> Option<String> {
        let view = &self.now.snapshot;
        let service = self.backend().filter(|_| self.is_here(dry_run_result))?;
        if self.caller.first_hop == OutboundHop::Direct && DirectPolicyIndex::new(view).restricts(service) {
            return Some(
                "the call passes no proxy, so the policies of instances without a sidecar do not apply".to_owned(),
            );
        }
        if self.now.has_caller_without_direct_policies(&service.name, self.caller.sidecars.first().copied()) {
            return Some("the caller's sidecar is too old to apply the policies of instances without one".to_owned());
        }

        let partial = view.authorizations.iter().filter(|(_, policy)| view.binds_only_other_clusters(policy, service));
        let names: Vec<String> = partial.map(|(name, _)| name.to_string()).collect();
        let readable: Vec<_> = names.iter().filter(|name| is_readable(name, self.readable)).collect();
        let named = if readable.is_empty() { String::new() } else { format!(" ({})", listed(readable.into_iter())) };
        let note = format!("ALLOW policies{named} bind only other clusters at instances without a sidecar");
        (!names.is_empty()).then_some(note)
    }
}
