//! The problems of the objects in the index.

use std::collections::BTreeMap;

use isthmus_model::name::ServiceName;
use isthmus_model::rules::tenancy::SharedLimit;

use super::{IndexedObject, KubeIndex};
use crate::annotations;
use crate::catalog::service_of;
use crate::kube::attachment::is_foreign;
use crate::kube::definitions;
use crate::object::service::EXTERNAL_NAME_ADVICE;
use crate::object::{ExportMode, Object, ObjectKey, ObjectKind};
use crate::problem::{PROBLEMS_MAX, Problem, ProblemCause, ProblemSeverity, Problems, printable};

impl KubeIndex {
    /// Returns the current problems. A cluster has many unexported Services, so a problem of a Service or EndpointSlice
    /// is included only if the service is exported or the problem concerns an Isthmus annotation.
    pub(in crate::kube) fn problems(&self) -> Problems {
        self.problems_up_to(PROBLEMS_MAX)
    }

    /// Like [`problems`](Self::problems), but returns up to `limit` problems. `limit` must be at least `PROBLEMS_MAX`.
    pub(in crate::kube) fn problems_up_to(&self, limit: usize) -> Problems {
        let mut problems = Problems::default();
        let mut failures: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (watched, reason) in &self.failures {
            failures.entry(reason).or_default().push(watched.to_string());
        }
        for (reason, watched) in failures {
            let watched = watched.join(", ");
            let reason = format!("the Kubernetes API does not list {watched}: {reason}; the last known state stays");
            problems.push(limit, Problem::of_source(&reason));
        }
        self.missing_definitions.iter().for_each(|kind| problems.push(limit, definitions::missing(kind)));
        self.overflow.reasons().for_each(|reason| problems.push(limit, Problem::of_source(&reason)));
        for (namespace, error) in
            self.namespaces.iter().filter_map(|(name, labels)| Some((name, ExportMode::from_labels(labels).err()?)))
        {
            let problem = Problem::of_source(&format!("namespace {namespace}: {}", error.reason));
            problems.push(limit, Problem { severity: ProblemSeverity::Warning, ..problem });
        }
        let about = |key: &ObjectKey, severity, reason: &str, cause| Problem {
            cause,
            object: Some(key.clone()),
            severity,
            ..Problem::of_source(&printable(reason))
        };
        let mut of_objects = Vec::new();
        for (key, known) in self.objects.iter().filter(|(_, known)| !known.diagnostics.is_empty()) {
            let is_of_service = matches!(key.kind, ObjectKind::Service | ObjectKind::EndpointSlice);
            let route = match known.object.as_deref() {
                Some(Object::HttpRoute(route)) => Some(route),
                _ => None,
            };
            if is_foreign(&known.parents, route, |gateway| self.catalog.gateways.contains_key(gateway)) {
                continue;
            }
            let is_used = !is_of_service || self.is_exported(key, known);
            let is_of_annotation =
                |reason: &str| reason.contains(annotations::PREFIX) && reason != EXTERNAL_NAME_ADVICE;
            let remarks = known.diagnostics.iter().filter(|(_, error)| is_used || is_of_annotation(&error.reason));
            of_objects.extend(remarks.map(|(severity, error)| (key, *severity, &error.reason, error.cause)));
        }
        let exported = self.services.errors().filter(|(name, _)| self.has_export(name));
        let errors = exported.map(|(_, error)| error).chain(&self.rule_errors);
        of_objects.extend(errors.map(|error| (&error.key, ProblemSeverity::Warning, &error.reason, error.cause)));
        // Share the limit fairly among namespaces, because object statuses are derived from the listed problems.
        let room = SharedLimit { limit: limit - problems.list.len(), unit: "problems" };
        let shown = room.admit(of_objects.iter().zip(0..).map(|((key, ..), number)| (&key.namespace, number, 1)));
        problems.suppressed += of_objects.len() - shown.len();
        let shown = shown.into_iter().map(|number: usize| of_objects[number]);
        problems.list.extend(shown.map(|(key, severity, reason, cause)| about(key, severity, reason, cause)));
        self.add_gateway_problems(&mut problems, limit);
        for reason in self.metadata_warnings.values().flatten() {
            problems
                .push(limit, Problem { severity: ProblemSeverity::Warning, ..Problem::of_source(&printable(reason)) });
        }
        problems.list.sort();
        problems
    }

    /// Adds the problems of Gateways, ListenerSets and GatewayClasses, with a fair share for each namespace.
    fn add_gateway_problems(&self, problems: &mut Problems, limit: usize) {
        let remarks: Vec<_> = self.ingress.remarks().collect();
        let room = SharedLimit { limit: limit - problems.list.len(), unit: "problems" };
        let shown = room.admit(remarks.iter().zip(0..).map(|((_, name, _), number)| (&name.namespace, number, 1)));
        problems.suppressed += remarks.len() - shown.len();
        for (kind, key, remark) in shown.into_iter().map(|number: usize| remarks[number]) {
            let problem = Problem::of_source(&format!("{}: {}", kind.describe(key), remark.reason));
            problems.list.push(Problem {
                severity: remark.severity(),
                cause: Some(ProblemCause::GatewayField),
                ..problem
            });
        }
    }

    /// Whether an object belongs to an exported service.
    fn is_exported(&self, key: &ObjectKey, known: &IndexedObject) -> bool {
        let service = known.object.as_ref().and_then(|object| service_of(key, object));
        // If the object was never valid, derive the service from the object's name: a ServiceExport is named after its
        // Service.
        let service =
            service.or_else(|| Some(ServiceName { namespace: key.namespace.clone(), name: key.name.parse().ok()? }));
        service.is_some_and(|service| self.has_export(&service))
    }

    fn has_export(&self, service: &ServiceName) -> bool {
        let namespace = service.namespace.clone();
        let name = service.name.to_string();
        self.objects.contains_key(&ObjectKey { kind: ObjectKind::ServiceExport, namespace, name })
            || self.catalog.services.get(service).is_some_and(|known| known.exported)
    }
}
