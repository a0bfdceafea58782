//! Collects warnings about labels and annotations that have no effect, for the objects of one watch. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};

use crate::annotations;

/// Bounds both the objects with findings that are kept per namespace, and the findings that a watch reports.
const OBJECTS_MAX: usize = 100;

/// The findings about ineffective labels and annotations on the objects of one kind.
pub(super) struct MetadataFindings {
    kind: String,
    /// The findings by namespace and name.
    findings: BTreeMap<Option<String>, BTreeMap<String, Vec<String>>>,
}

impl MetadataFindings {
    pub(super) fn new(kind: String) -> Self {
        Self { kind, findings: BTreeMap::new() }
    }

    /// Checks the labels and annotations of the object in a watch event. Returns all findings if they may have changed.
    pub(super) fn apply<K: Resource>(&mut self, event: &Event<K>) -> Option<BTreeSet<String>> {
        match event {
            Event::Init => self.findings.clear(),
            Event::InitApply(object) => drop(self.set_findings(object, self.findings_for(object))),
            Event::InitDone => return Some(self.list_findings()),
            Event::Apply(object) => {
                return self.set_findings(object, self.findings_for(object)).then(|| self.list_findings());
            }
            Event::Delete(object) => return self.set_findings(object, Vec::new()).then(|| self.list_findings()),
        }
        None
    }

    fn findings_for(&self, object: &impl Resource) -> Vec<String> {
        let named = |reason| {
            let namespace = object.namespace().map(|namespace| namespace + "/").unwrap_or_default();
            // Prefer `generateName`, so that all pods of a workload produce the same finding.
            let name =
                object.meta().generate_name.as_ref().map_or_else(|| object.name_any(), |start| format!("{start}*"));
            format!("{} {namespace}{name}: {reason}", self.kind)
        };
        annotations::check_object(&self.kind, object.meta()).into_iter().map(named).collect()
    }

    /// Returns whether the object's findings have changed.
    fn set_findings(&mut self, object: &impl Resource, findings: Vec<String>) -> bool {
        let objects = self.findings.entry(object.namespace()).or_default();
        let name = object.name_any();
        let has_changed = objects.remove(&name).unwrap_or_default() != findings;
        if !findings.is_empty() && objects.len() < OBJECTS_MAX {
            objects.insert(name, findings);
        } else if objects.is_empty() {
            self.findings.remove(&object.namespace());
        }
        has_changed
    }

    /// Returns up to `OBJECTS_MAX` findings, taken round-robin from the namespaces so that no namespace crowds out
    /// another.
    fn list_findings(&self) -> BTreeSet<String> {
        let turns = self
            .findings
            .values()
            .flat_map(|objects| BTreeSet::from_iter(objects.values().flatten()).into_iter().enumerate());
        BTreeSet::from_iter(turns).into_iter().take(OBJECTS_MAX).map(|(_, finding)| finding.clone()).collect()
    }
}
