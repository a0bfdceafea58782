//! The namespace label that exports Services without requiring a ServiceExport for each.
//!
//! A label on a Service has effect only if its Namespace is labeled too, which the RBAC roles `edit` and `admin` cannot
//! do.

use isthmus_model::service::selection::Labels;

use super::FieldError;

pub(super) const EXPORT_LABEL: &str = "isthmus.dev/export";

/// The Services that a namespace exports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExportMode {
    /// Every Service, unless its label is `false`.
    All,
    /// Only the Services whose label is `true`.
    Labeled,
}

impl ExportMode {
    /// Reads the export mode from a namespace's labels. Returns `None` if the label is absent.
    pub(crate) fn from_labels(labels: &Labels) -> Result<Option<Self>, FieldError> {
        match labels.get(EXPORT_LABEL).map(String::as_str) {
            None => Ok(None),
            Some("all") => Ok(Some(Self::All)),
            Some("labeled") => Ok(Some(Self::Labeled)),
            Some(other) => {
                let reason = format!("label {EXPORT_LABEL}: {other:?} exports nothing: write `all` or `labeled`");
                Err(FieldError::about(EXPORT_LABEL, reason))
            }
        }
    }

    /// Whether a Service with these labels is exported.
    pub(crate) fn exports_service(self, labels: &Labels) -> bool {
        let own = labels.get(EXPORT_LABEL).map(String::as_str);
        match self {
            Self::All => own != Some("false"),
            Self::Labeled => own == Some("true"),
        }
    }
}
