//! No field of the published schemas is lost in silence.

use isthmus_model::rules::tenancy::TrustedNamespaces;
use serde::Deserialize;

use super::*;

const SCHEMAS: &str = include_str!("fields/schemas.txt");

/// The data from which valid objects are built. The tables are by the end of a path; the longest match applies.
#[derive(Deserialize)]
struct Examples {
    /// The other objects of the cluster.
    cluster: Vec<Value>,
    /// The smallest `spec` of each kind.
    kinds: BTreeMap<String, Value>,
    /// The changes that a field needs in the object that has it; `null` removes a field.
    beside: BTreeMap<String, Value>,
    /// Values for a field, unless those for its type do.
    values: BTreeMap<String, Vec<Value>>,
    /// The key for a value of a map.
    keys: BTreeMap<String, String>,
    /// The reason why a field has no effect.
    inert: BTreeMap<String, String>,
}

fn by_end<'a, T>(table: &'a BTreeMap<String, T>, path: &str) -> Option<&'a T> {
    let ends = path.match_indices(['.', '/']).map(|(at, _)| &path[at + 1..]);
    [path].into_iter().chain(ends).find_map(|end| table.get(end))
}

impl Examples {
    /// Returns a `spec` in which `field` has `value`; without one, only what the field needs beside it.
    fn spec(&self, kind: &str, field: &str, value: Option<&Value>) -> Value {
        let mut spec = self.kinds[kind].clone();
        let mut path = kind.to_owned();
        let mut at = &mut spec;
        let steps: Vec<&str> = field.split('.').collect();
        for (index, step) in steps.iter().enumerate() {
            path = format!("{path}.{step}");
            for (name, wanted) in by_end(&self.beside, &path).and_then(Value::as_object).into_iter().flatten() {
                at[name] = wanted.clone();
            }
            if value.is_none() && index + 1 == steps.len() {
                break;
            }
            at = &mut at[step.trim_end_matches(['[', ']', '{', '}'])];
            if step.ends_with("[]") {
                if at.is_null() {
                    *at = json!([null]);
                }
                at = &mut at[0];
            } else if step.ends_with("{}") {
                at = &mut at[by_end(&self.keys, &path).map_or("version", String::as_str)];
            }
        }
        value.inspect(|value| *at = (*value).clone());
        crate::object::drop_nulls(&mut spec);
        spec
    }

    /// Returns the catalog of the cluster with one more object, and the problems.
    fn outcome(&self, kind: &str, spec: &Value) -> (Arc<LocalCatalog>, Vec<String>) {
        let trust_domain = "us.acme.mesh".parse().ok();
        let options = ReadOptions {
            has_gateways: true,
            trusted: TrustedNamespaces::All,
            trust_domain,
            locality: "us/a".parse().ok(),
            ..ReadOptions::default()
        };
        let (group, kind) = kind.split_once('/').expect("a group");
        let object =
            json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {"name": "tried"}, "spec": spec});
        let mut index = KubeIndex::new(TrustedNamespaces::All);
        let labels = ["a", "version"].map(|key| (key.to_owned(), "a".to_owned()));
        index.apply(IndexUpdate::Namespace("shop".parse().expect("valid"), labels.into()));
        index.apply(IndexUpdate::Namespace("books".parse().expect("valid"), BTreeMap::new()));
        for object in self.cluster.iter().chain([&object]) {
            index.apply(created(object, object["metadata"]["namespace"].as_str().unwrap_or("shop"), 1, &options));
        }
        let catalog = index.catalog();
        let of_gateway = crate::kube::gateways::check(&object).into_iter().flatten().map(|error| error.reason);
        let problems = index
            .problems()
            .list
            .into_iter()
            .filter(|problem| problem.object.as_ref().is_some_and(|key| key.name == "tried"));
        (catalog, problems.map(|problem| problem.reason).chain(of_gateway).collect())
    }

    /// Returns what happens to a field, and the problems that its values cause.
    fn verdict(&self, kind: &str, field: &str, written: &str) -> (&'static str, Vec<String>) {
        let path = format!("{kind}.{field}");
        let values = by_end(&self.values, &path).or_else(|| self.values.get(written)).cloned();
        let values = values.unwrap_or_else(|| written.split('|').map(Value::from).collect());
        let tried =
            values.iter().map(Some).chain([None]).map(|value| self.outcome(kind, &self.spec(kind, field, value)));
        let tried: Vec<_> = tried.collect();
        let valid: Vec<_> = tried.iter().filter(|(_, problems)| problems.is_empty()).collect();
        let problems: Vec<String> = tried[..values.len()].iter().flat_map(|(_, problems)| problems.clone()).collect();
        let verdict = if valid.iter().any(|outcome| outcome.0 != valid[0].0) {
            "followed"
        } else if !problems.is_empty() {
            "reported"
        } else {
            by_end(&self.inert, &path).map_or("lost", |_| "inert")
        };
        (verdict, problems)
    }
}

#[test]
fn every_schema_field_is_supported_reported_or_known_to_have_no_effect() {
    let examples: Examples = serde_saphyr::from_str(include_str!("fields/examples.yaml")).expect("valid");
    let mut kind = "";
    let mut wrong = Vec::new();
    for line in SCHEMAS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let [expected, field, written] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            kind = line;
            continue;
        };
        let (verdict, problems) = examples.verdict(kind, field, written);
        if verdict != expected || verdict == "lost" {
            wrong.push(format!("{kind} {field}: {verdict}, not {expected}: {:?}", problems.first()));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
