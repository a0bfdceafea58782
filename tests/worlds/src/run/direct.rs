//! Calls without a mesh. A caller knows at once which instances are live, and uses those of one region in turn.

use super::{Call, Id, Run, Way};

/// A division of the calls among the regions.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Split {
    /// For each service, the parts of each region's calls that go to each region, as weights.
    pub(crate) parts: Vec<Vec<Vec<u8>>>,
}

impl Split {
    /// The sum of a region's parts in the search.
    pub(crate) const WHOLE: u8 = 32;

    /// Returns the split in which all calls stay in their region.
    pub(crate) fn none(services: usize, regions: usize) -> Self {
        let row = |from| (0..regions).map(|to| if to == from { Self::WHOLE } else { 0 }).collect();
        Self { parts: vec![(0..regions).map(row).collect(); services] }
    }
}

impl Run<'_> {
    /// Returns the region of a call; `None` if a proxy chooses it.
    pub(super) fn region_for(&self, id: Id<Call>) -> Option<usize> {
        let call = &self.calls[id];
        let client = &self.clients[call.client];
        match self.way {
            Way::Isthmus => None,
            Way::Split(split) if self.now >= self.world.measured.start => {
                let parts = &split.parts[client.service][client.region];
                Some(call.dice.branch(u64::MAX).weighted(parts.iter().copied().map(u32::from)))
            }
            Way::NoMesh | Way::Split(_) => Some(client.region),
        }
    }

    pub(super) fn call_directly(&mut self, id: Id<Call>, region: usize) {
        let client = &mut self.clients[self.calls[id].client];
        let all = self.deployments[client.service][region].clone();
        let live = || all.clone().filter(|instance| self.instances[*instance].is_live());
        client.turn += 1;
        let instance = live().nth(client.turn % live().count().max(1)).unwrap_or(all.start);

        self.send(id, self.route_without_proxy(id, instance));
    }
}
