//! Builds the catalog from manifests. Pure.
//!
//! After a change, only the services whose objects changed are joined again. Routes and policies, if there are any, are
//! resolved again.

use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::rules::tenancy::TrustedNamespaces;

use crate::catalog::{self, JoinedServices, PodRecords, ReferenceError};
use crate::document::ParsedFile;
use crate::index::{FileIndex, FileStability};
use crate::problem::{PROBLEMS_MAX, Problem, ProblemSeverity, Problems, printable};

/// The manifests by file, and the catalog built from them.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    trusted: TrustedNamespaces,
    index: FileIndex,
    services: JoinedServices,
    rule_errors: Vec<ReferenceError>,
    catalog: Arc<LocalCatalog>,
}

impl Manifests {
    pub(crate) fn new(trusted: TrustedNamespaces) -> Self {
        Self { trusted, ..Self::default() }
    }

    /// Applies the newly parsed content of a file. Returns whether part of the update was deferred
    /// ([`FileIndex::update`]).
    pub(crate) fn update(&mut self, file: &str, reading: ParsedFile, patience: FileStability) -> bool {
        self.index.update(file, reading, patience)
    }

    /// Removes a deleted file.
    pub(crate) fn remove(&mut self, file: &str) {
        self.index.remove(file);
    }

    /// Returns the current catalog, as the same `Arc` while nothing changes, and the problems of the manifests.
    pub(crate) fn build_catalog(&mut self) -> (Arc<LocalCatalog>, Problems) {
        let mut rules_changed = false;
        for (key, versions) in self.index.merge_changed() {
            self.services.mark_changed(&key, versions.each_ref().map(Option::as_deref));
            rules_changed |= !key.kind.is_of_service();
        }
        let mut next = LocalCatalog::clone(&self.catalog);
        let index = &self.index;
        let pods = PodRecords::new();
        // One team writes the directory, so all addresses in it are trusted.
        self.services.rebuild_changed_services(&mut next.services, &pods, &TrustedNamespaces::All, |key| {
            index.get(key).map(|(key, placed)| (key, &*placed.object))
        });
        let objects = index.objects().map(|(key, placed)| (key, &*placed.object));
        let has_rules = index.objects().next_back().is_some_and(|(last, _)| !last.kind.is_of_service());
        if has_rules || rules_changed {
            self.rule_errors.clear();
            catalog::add_rules(&mut next, objects.clone(), &pods, None, &[], &self.trusted, &mut self.rule_errors);
            catalog::resolve_routes(&mut next, objects, &self.trusted, &mut self.rule_errors);
        }
        if *self.catalog != next {
            self.catalog = Arc::new(next);
        }
        (self.catalog.clone(), self.problems())
    }

    fn problems(&self) -> Problems {
        let mut problems = self.index.problems();
        for ReferenceError { key, reason, cause } in
            self.services.errors().map(|(_, error)| error).chain(&self.rule_errors)
        {
            let placed = self.index.get(key).map(|(_, placed)| placed);
            let problem = Problem {
                file: placed.map(|placed| placed.file.to_string()),
                line: placed.map(|placed| placed.line),
                object: Some(key.clone()),
                severity: ProblemSeverity::Warning,
                reason: printable(reason),
                cause: *cause,
            };
            problems.push(PROBLEMS_MAX, problem);
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::document::read;
    use crate::object::ReadOptions;

    const DOCUMENTS: [&str; 9] = [
        "apiVersion: v1\nkind: Service\nmetadata: {name: a, namespace: shop}\nspec: {ports: [{name: http, port: 80}]}\n",
        "apiVersion: v1\nkind: Service\nmetadata: {name: a, namespace: shop}\nspec: {ports: [{name: http, port: 81}]}\n",
        "apiVersion: v1\nkind: Service\nmetadata: {name: b, namespace: shop}\nspec: {ports: [{name: http, port: 80}]}\n",
        "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {name: x, namespace: shop, labels: {kubernetes.io/service-name: a}}\naddressType: IPv4\nports: [{name: http, port: 8080}]\nendpoints: [{addresses: [10.0.0.1]}]\n",
        "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {name: x, namespace: shop, labels: {kubernetes.io/service-name: b}}\naddressType: IPv4\nports: [{name: http, port: 8080}]\nendpoints: [{addresses: [10.0.0.1]}]\n",
        "apiVersion: v1\nkind: Endpoints\nmetadata: {name: b, namespace: shop}\nsubsets: [{addresses: [{ip: 10.0.0.2}], ports: [{name: http, port: 8080}]}]\n",
        "apiVersion: multicluster.x-k8s.io/v1beta1\nkind: ServiceExport\nmetadata: {name: a, namespace: shop}\n",
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: r, namespace: shop}\nspec: {parentRefs: [{group: '', kind: Service, name: a, port: 80}], rules: [{backendRefs: [{name: b, port: 80}]}]}\n",
        "kind: [\n",
    ];

    proptest! {
        #[test]
        fn an_incremental_catalog_equals_a_fresh_one(
            edits in prop::collection::vec((select(vec!["f", "g"]), prop::collection::vec(select(DOCUMENTS.to_vec()), 0..5)), 1..8),
        ) {
            let mut manifests = Manifests::new(TrustedNamespaces::All);
            for (file, documents) in edits {
                let text = documents.join("---\n");
                if documents.is_empty() {
                    manifests.remove(file);
                } else {
                    let reading = read(file, text.as_bytes(), &ReadOptions::default());
                    manifests.update(file, reading, FileStability::Final);
                }
                let (catalog, _) = manifests.build_catalog();
                let objects = manifests.index.objects().map(|(key, placed)| (key, &*placed.object));
                let (built, errors) = catalog::build(objects);
                prop_assert_eq!(&*catalog, &built);
                let followed = manifests.services.errors().map(|(_, error)| error).chain(&manifests.rule_errors);
                prop_assert!(followed.eq(&errors));
            }
        }
    }
}
