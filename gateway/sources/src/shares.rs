//! Counts objects per namespace, and enforces each namespace's share of the object limit.

use std::collections::BTreeMap;

use isthmus_model::name::Label;
use isthmus_model::rules::tenancy::ElasticLimit;

/// The object limit, per namespace and in total. It allows for the maximum of 65,534 exported services at three objects
/// each; in practice, a cluster that large exports few of its services.
pub(crate) const OBJECT_LIMIT: ElasticLimit = ElasticLimit { per_user_max: 200_000, total_max: 400_000 };
/// The number of policies that a namespace may have even when the object limit is reached: four times the maximum per
/// workload.
pub(crate) const POLICIES_GUARANTEED: usize = 4_096;

/// The number of objects that are held, by namespace.
#[derive(Debug, Default)]
pub(crate) struct ObjectQuotas {
    total: usize,
    by_namespace: BTreeMap<Label, NamespaceUsage>,
}

#[derive(Clone, Copy, Debug, Default)]
struct NamespaceUsage {
    objects: usize,
    policies: usize,
}

impl ObjectQuotas {
    /// Counts one more object if its namespace is within the limit. Returns whether the object was counted.
    pub(crate) fn try_add(&mut self, namespace: &Label, is_policy: bool) -> bool {
        let NamespaceUsage { objects, policies } = self.by_namespace.get(namespace).copied().unwrap_or_default();
        let has_room = OBJECT_LIMIT.has_room(objects, self.total) || (is_policy && policies < POLICIES_GUARANTEED);
        if has_room {
            self.add(namespace, is_policy);
        }
        has_room
    }

    /// Counts one more object, whatever the limit.
    pub(crate) fn add(&mut self, namespace: &Label, is_policy: bool) {
        let share = self.by_namespace.entry(namespace.clone()).or_default();
        *share = NamespaceUsage { objects: share.objects + 1, policies: share.policies + usize::from(is_policy) };
        self.total += 1;
    }

    pub(crate) fn has_objects_in(&self, namespace: &Label) -> bool {
        self.by_namespace.contains_key(namespace)
    }

    pub(crate) fn remove(&mut self, namespace: &Label, is_policy: bool) {
        let Some(share) = self.by_namespace.get_mut(namespace) else { return };
        *share = NamespaceUsage { objects: share.objects - 1, policies: share.policies - usize::from(is_policy) };
        self.total -= 1;
        if share.objects == 0 {
            self.by_namespace.remove(namespace);
        }
    }
}

/// Returns the message for objects that are dropped because their namespace reached the limit.
pub(crate) fn limit_message(namespace: &Label) -> String {
    let ElasticLimit { per_user_max, total_max } = OBJECT_LIMIT;
    format!(
        "{namespace} has used its share of the limit of {per_user_max} objects for one namespace, and {total_max} for all"
    )
}
