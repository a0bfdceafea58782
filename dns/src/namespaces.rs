//! An index of the namespaces that have a federated service. Built on first use and kept until the view changes, so
//! that a flood of questions about namespaces costs one scan of the services per view, and an unqueried view costs
//! nothing.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use isthmus_model::name::Label;
use isthmus_model::view::View;
use parking_lot::Mutex;

/// The namespace index of the most recently queried view.
#[derive(Debug, Default)]
pub(crate) struct Namespaces(Mutex<NamespaceIndex>);

#[derive(Debug, Default)]
struct NamespaceIndex {
    /// The indexed view. The reference is weak so as not to keep an old view alive, and still prevents reuse of its
    /// address.
    of: Weak<View>,
    names: HashSet<Label>,
}

impl Namespaces {
    /// Whether `view` has a federated service in `namespace`.
    pub(crate) fn contains(&self, view: &Arc<View>, namespace: &str) -> bool {
        let mut index = self.0.lock();
        if !std::ptr::eq(index.of.as_ptr(), Arc::as_ptr(view)) {
            let federated = view.services.iter().filter(|(_, service)| service.federated);
            *index = NamespaceIndex {
                of: Arc::downgrade(view),
                names: federated.map(|(name, _)| name.namespace.clone()).collect(),
            };
        }
        index.names.contains(namespace)
    }
}
