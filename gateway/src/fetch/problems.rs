//! Objects that refer to something which cannot be fetched.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use isthmus_model::name::NamespacedName;
use isthmus_sources::{Kind, ObjectKey};

/// These objects, with the reasons. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct FetchProblems(Arc<Mutex<BTreeMap<ObjectKey, String>>>);

impl FetchProblems {
    /// Replaces those of a kind.
    pub(crate) fn replace(&self, kind: Kind, problems: impl IntoIterator<Item = (NamespacedName, String)>) {
        let of_kind = problems.into_iter().map(|(NamespacedName { namespace, name }, reason)| {
            let key = ObjectKey { kind, namespace, name };
            (key, reason)
        });
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|key, _| key.kind != kind);
        all.extend(of_kind);
    }

    pub(crate) fn all(&self) -> BTreeMap<ObjectKey, String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
