//! The sidecars of a service in one cluster.

use isthmus_model::service::selection::{
    SIDECARS_PER_SERVICE_MAX, SidecarGroup, SidecarGroups, SidecarId, VARIANTS_PER_SERVICE_MAX, VariantId,
};

use crate::error::WireError;
use crate::{field, peer};

pub(crate) fn encode(sidecars: &[SidecarGroup]) -> Vec<peer::SidecarGroup> {
    let group = |group: &SidecarGroup| peer::SidecarGroup {
        variant: group.variant.map(|VariantId(id)| id),
        ids: group.ids.iter().map(|SidecarId(id)| *id).collect(),
    };
    sidecars.iter().map(group).collect()
}

pub(crate) fn decode(records: &[peer::SidecarGroup]) -> Result<SidecarGroups, WireError> {
    // One more for instances of no variant.
    field::count("sidecars", records.len(), VARIANTS_PER_SERVICE_MAX + 1)?;
    field::count("sidecars.ids", records.iter().map(|record| record.ids.len()).sum(), SIDECARS_PER_SERVICE_MAX)?;
    let group = |record: &peer::SidecarGroup| {
        let mut ids: Vec<SidecarId> = record.ids.iter().copied().map(SidecarId).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.shrink_to_fit();
        SidecarGroup { variant: record.variant.map(VariantId), ids }
    };
    // Drop duplicate ids and empty groups: the limits count only distinct sidecars, so nothing else may use memory.
    Ok(records.iter().filter(|record| !record.ids.is_empty()).map(group).collect())
}
