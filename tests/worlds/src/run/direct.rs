//! Calls without a mesh. A caller knows at once which instances are live, and uses those of one region in turn.

use super::{Call, Id, Run, Way};

/// A division of the calls to one service among the regions.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Split {
    pub(crate) service: usize,
    /// The parts of each region's calls that go to each region, out of [`Split::WHOLE`].
    pub(crate) parts: Vec<Vec<u8>>,
}

impl Split {
    pub(crate) const WHOLE: u8 = 32;

    /// Returns the split in which all calls stay in their region.
    pub(crate) fn none(service: usize, regions: usize) -> Self {
        let row = |from| (0..regions).map(|to| if to == from { Self::WHOLE } else { 0 }).collect();
        Self { service, parts: (0..regions).map(row).collect() }
    }

    fn region_for(&self, from: usize, draw: usize) -> usize {
        let mut end = 0;
        let is_hit = |part: &u8| {
            end += usize::from(*part);
            draw < end
        };
        self.parts[from].iter().position(is_hit).unwrap_or(from)
    }
}

impl Run<'_> {
    pub(super) fn call_directly(&mut self, id: Id<Call>) {
        let call = &self.calls[id];
        let client = &mut self.clients[call.client];
        let region = match self.way {
            Way::Split(split) if split.service == client.service && self.now >= self.world.measured.start => {
                split.region_for(client.region, call.dice.branch(u64::MAX).below(Split::WHOLE.into()))
            }
            _ => client.region,
        };

        let all = self.deployments[client.service][region].clone();
        let live = || all.clone().filter(|instance| self.instances[*instance].is_live());
        client.turn += 1;
        let instance = live().nth(client.turn % live().count().max(1)).unwrap_or(all.start);

        self.send(id, self.route_without_proxy(id, instance));
    }
}
