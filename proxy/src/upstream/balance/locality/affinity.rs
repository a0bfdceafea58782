//! The choice of a destination by portable affinity, on which the data planes of all clusters agree.

use std::sync::Arc;

use isthmus_decision::plan::AffinityTable;
use isthmus_model::service::affinity::portable_group;
use isthmus_model::view::Service;
use tokio::time::Instant;

use super::{Pick, PortBalancer};
use crate::upstream::balance::attempts::TriedDestinations;

impl PortBalancer {
    /// Chooses the destination for the portable hash of a key. `None` if the service does not use that hash, or the
    /// destination was tried or is not admitted by outlier detection.
    pub(in crate::upstream::balance) fn pick_portable(
        self: &Arc<Self>,
        service: &Arc<Service>,
        port: u16,
        key: u64,
        tried: &TriedDestinations,
        now: Instant,
    ) -> Option<Pick> {
        let own_cluster = service.portable_affinity.as_ref()?;
        let planned = self.current_plan(service, port, now);
        let table = planned.affinity.get_or_init(|| {
            AffinityTable::new(&planned.plan, own_cluster, port, |level, destination| {
                (level.proximity, self.new_candidate(destination, port, now))
            })
        });

        let (proximity, selected) = table.select(key)?;
        let grouped = selected.upstream.for_clients(portable_group(key));
        let grouped = grouped.map(|upstream| self.new_candidate(&upstream, port, now));
        let chosen = grouped.as_ref().unwrap_or(selected);

        let is_untried = !tried.contains(&chosen.target.key) && !tried.is_level_exhausted(*proximity);
        let is_admitted = is_untried && chosen.target.is_usable(now) && chosen.admits(now);
        is_admitted.then(|| planned.new_pick(self, *proximity, chosen, now))
    }
}
