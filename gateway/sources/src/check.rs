//! Checks manifests before they are applied: finds their problems and the other objects that they need.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::Path;

use serde_json::Value;

use crate::document::{self, ParsedFile};
use crate::object::{DEFAULT_NAMESPACE, ReadOptions};
use crate::problem::{PROBLEMS_MAX, Problem, Problems};
use crate::{scan, walk};

/// The most references that a check collects. Larger trees must be checked one directory at a time.
const REFERENCES_MAX: usize = 10_000;
/// The fields that list references in Gateway API and Istio objects, each with the default group and kind of its
/// entries.
const FIELDS: [(&str, &str, &str); 4] = [
    ("backendRefs", "", "Service"),
    ("certificateRefs", "", "Secret"),
    ("parentRefs", "gateway.networking.k8s.io", "Gateway"),
    ("targetRefs", "", ""),
];

/// The identity of an object, as used in references.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectIdentity {
    /// The API group; empty for the core group.
    pub group: String,
    /// The object's kind.
    pub kind: String,
    /// The object's namespace.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl fmt::Display for ObjectIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}

/// A reference from an object in a file to another object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrossReference {
    /// The location of the referring object: file and line.
    pub place: String,
    /// The referring object.
    pub from: ObjectIdentity,
    /// The referenced object.
    pub to: ObjectIdentity,
    /// The referenced port, if the target is a Service.
    pub port: Option<u64>,
}

/// A kind of objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKind {
    /// The API group; empty for the core group.
    pub group: String,
    /// The kind's name.
    pub kind: String,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Checked {
    /// The problems found.
    pub problems: Vec<Problem>,
    /// References to objects that are in none of the files.
    pub references: Vec<CrossReference>,
    /// The kinds of the objects in the files.
    pub kinds: BTreeSet<GroupKind>,
    /// The objects in the files.
    pub objects: BTreeSet<ObjectIdentity>,
    /// The number of objects of other software, by kind.
    pub foreign: BTreeMap<String, usize>,
}

/// Reads a manifest file, or all manifests under a directory, as a gateway would.
///
/// # Errors
/// When the directory cannot be read.
pub fn check(path: &Path, rules: &ReadOptions) -> io::Result<Checked> {
    let mut present = BTreeSet::new();
    let mut references = Vec::new();
    let mut foreign: BTreeMap<String, usize> = BTreeMap::new();
    let mut read = |name: &str, path: &Path| match scan::read_file(path) {
        Ok((_, bytes)) => {
            let mut see = |line: u32, manifest: &Value| {
                let Some(object) = target(manifest) else { return };
                if references.len() < REFERENCES_MAX {
                    references.extend(find_references(&format!("{name}:{line}"), &object, manifest));
                }
                present.insert(object);
            };
            let reading = match tool_file(path) {
                Some(kind) => ParsedFile { foreign: vec![kind.to_owned()], ..ParsedFile::default() },
                None => document::read_with_visitor(name, &bytes, rules, Some(&mut see)),
            };
            reading.foreign.into_iter().for_each(|kind| *foreign.entry(kind).or_default() += 1);
            reading.problems
        }
        Err(reason) => ParsedFile::unreadable(name, &reason).problems,
    };
    let mut problems = Problems::default();
    if path.is_dir() {
        let listing = walk::list(path, &mut |_| {})?;
        problems = listing.problems;
        listing.files.iter().for_each(|file| problems.extend(PROBLEMS_MAX, &read(&file.name, &file.path)));
    } else {
        problems.extend(PROBLEMS_MAX, &read(&path.display().to_string(), path));
    }
    references.retain(|reference| !present.contains(&reference.to));
    let kinds = present.iter().cloned().map(|ObjectIdentity { group, kind, .. }| GroupKind { group, kind }).collect();
    Ok(Checked { problems: problems.list, references, kinds, objects: present, foreign })
}

/// Returns the kind of a file that Kustomize or Helm read, which needs no `kind` in it.
fn tool_file(path: &Path) -> Option<&'static str> {
    match path.file_stem()?.to_str()? {
        "kustomization" => Some("Kustomization"),
        "Chart" => Some("Helm chart"),
        name if name.starts_with("values") && path.with_file_name("Chart.yaml").exists() => Some("Helm values"),
        _ => None,
    }
}

fn target(manifest: &Value) -> Option<ObjectIdentity> {
    let version = manifest["apiVersion"].as_str()?;
    let metadata = &manifest["metadata"];
    Some(ObjectIdentity {
        group: version.split_once('/').map(|(group, _)| group).unwrap_or_default().to_owned(),
        kind: manifest["kind"].as_str()?.to_owned(),
        namespace: metadata["namespace"].as_str().unwrap_or(DEFAULT_NAMESPACE).to_owned(),
        name: metadata["name"].as_str()?.to_owned(),
    })
}

/// Returns the references of `from` to other objects.
fn find_references(place: &str, from: &ObjectIdentity, manifest: &Value) -> Vec<CrossReference> {
    let reference = |to, port| CrossReference { place: place.to_owned(), from: from.clone(), to, port };
    if from.kind == "ServiceExport" {
        return vec![reference(
            ObjectIdentity { group: String::new(), kind: "Service".to_owned(), ..from.clone() },
            None,
        )];
    }
    let mut found = Vec::new();
    collect(&manifest["spec"], &mut |(group, kind), entry| {
        let text = |field: &str, default: &str| entry[field].as_str().unwrap_or(default).to_owned();
        let group = text("group", group);
        let kind = text("kind", kind);
        let name = text("name", "");
        let group = if group == "core" { String::new() } else { group };
        if !kind.is_empty() && !name.is_empty() {
            let to = ObjectIdentity { group, kind, namespace: text("namespace", &from.namespace), name };
            // The port in a reference to a Gateway is a listener's port, not a Service's.
            let port = entry["port"].as_u64().filter(|_| to.kind.starts_with("Service"));
            found.push(reference(to, port));
        }
    });
    found
}

/// Calls `see` for every entry of the lists in [`FIELDS`], at any depth. The depth of a document is limited.
fn collect(value: &Value, see: &mut dyn FnMut((&str, &str), &Value)) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect(item, see)),
        Value::Object(fields) => {
            for (name, value) in fields {
                match FIELDS.iter().find(|(field, ..)| field == name) {
                    Some((_, group, kind)) => {
                        value.as_array().into_iter().flatten().for_each(|entry| see((group, kind), entry));
                    }
                    None => collect(value, see),
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Checks the manual's claims about the examples that Istio, the Gateway API and the MCS API publish. The examples
    /// are not part of this repository.
    #[test]
    #[ignore = "needs sample manifests"]
    fn third_party_sample_manifests_give_the_documented_results() {
        let bookinfo = std::env::var_os("ISTHMUS_TEST_BOOKINFO").expect("ISTHMUS_TEST_BOOKINFO is set");
        let examples = Path::new(&bookinfo).ancestors().nth(4).expect("a directory of examples");
        let manual = include_str!("../../../docs/reference/istio.md");
        let (_, table) = manual.split_once("## Examples of other projects").expect("a section");
        let rows = table.lines().filter_map(|line| line.strip_prefix("| `")?.split_once(" | "));
        // The terms between backticks.
        let terms = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
        let documented = rows.flat_map(|(files, fields)| {
            let files = files.trim_start_matches('`').replace('`', "");
            files.split(", ").map(|file| (file.to_owned(), terms(fields))).collect::<Vec<_>>()
        });
        let documented: BTreeMap<String, Vec<String>> = documented.collect();
        let trust_domain = Some("us-east.acme.mesh".parse().expect("valid"));
        let options = ReadOptions { has_gateways: true, trust_domain, ..ReadOptions::default() };
        let mut found = BTreeSet::new();
        for problem in check(examples, &options).expect("read").problems {
            let file = problem.file.unwrap_or_default().rsplit('/').next().expect("a name").to_owned();
            let said =
                documented.get(&file).is_some_and(|terms| terms.iter().any(|term| problem.reason.contains(term)));
            assert!(said, "{file}: {}", problem.reason);
            found.insert(file);
        }
        assert_eq!(found, documented.into_keys().collect());
    }

    #[test]
    fn unknown_metadata_field_is_reported() {
        let file = tempfile::NamedTempFile::with_suffix(".yaml").expect("a file");
        let export = "
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: ratings, uid: a1, share: 10}
";
        std::fs::write(&file, export).expect("written");
        let problems = check(file.path(), &ReadOptions::default()).expect("read").problems;
        let [problem] = &problems[..] else { panic!("{problems:?}") };
        assert!(problem.reason.contains("field metadata.share is not known"), "{problem}");
    }

    #[test]
    fn references_to_objects_outside_the_files_are_found() {
        let directory = tempfile::tempdir().expect("a directory");
        let manifests = "
apiVersion: v1
kind: Service
metadata: {name: reviews, namespace: shop}
spec: {ports: [{port: 80}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: canary, namespace: shop}
spec:
  parentRefs: [{name: public}, {group: '', kind: Service, name: reviews}]
  rules:
    - backendRefs: [{name: reviews, port: 80}, {name: details, port: 9080}]
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: ratings}
";
        std::fs::write(directory.path().join("shop.yaml"), manifests).expect("written");
        let options = ReadOptions { has_gateways: true, ..ReadOptions::default() };
        let Checked { problems, references, .. } = check(directory.path(), &options).expect("read");
        assert_eq!(problems, []);
        let reported: Vec<String> = references
            .iter()
            .map(|reference| {
                format!("{} {} needs {} {:?}", reference.place, reference.from, reference.to, reference.port)
            })
            .collect();
        assert_eq!(
            reported,
            [
                "shop.yaml:9 HTTPRoute shop/canary needs Gateway shop/public None",
                "shop.yaml:9 HTTPRoute shop/canary needs Service shop/details Some(9080)",
                "shop.yaml:17 ServiceExport default/ratings needs Service default/ratings None",
            ]
        );
    }
}
