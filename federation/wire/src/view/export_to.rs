//! Conversion of `export-to`, the list of clusters that may call a service.

use std::sync::Arc;

use isthmus_model::service::{EXPORT_TO_MAX, ExportTo};

use crate::error::WireError;
use crate::{control, field};

pub(super) fn encode(list: &ExportTo) -> control::ExportTo {
    control::ExportTo { clusters: list.0.iter().map(ToString::to_string).collect() }
}

pub(super) fn decode(record: &control::ExportTo) -> Result<Arc<ExportTo>, WireError> {
    const FIELD: &str = "services.export_to";
    field::count(FIELD, record.clusters.len(), EXPORT_TO_MAX)?;
    let patterns = record.clusters.iter().map(|text| field::name(FIELD, text));
    Ok(Arc::new(ExportTo(patterns.collect::<Result<_, _>>()?)))
}
