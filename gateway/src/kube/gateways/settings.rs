//! The settings of a Gateway's Service, from the GatewayClass and from the team that owns the Gateway.
//!
//! The Service is in the operator's namespace, and its annotations provision load balancers, addresses and DNS records.
//! A forbidden field is an error rather than ignored, because ignoring it could make an internal Gateway public.

use std::collections::BTreeMap;

use ipnet::IpNet;
use isthmus_model::rules::ingress::Infrastructure;
use isthmus_model::rules::pattern::Pattern;
use k8s_openapi::api::core::v1::ServiceSpec;
use serde::Deserialize;
use serde_json::{Value, json};

/// The fields of a Service's `spec` that parameters may set. Other fields could intercept the whole cluster's traffic
/// (`externalIPs`), or expose more ports of the gateways.
const SPEC_FIELDS: [&str; 6] = [
    "allocateLoadBalancerNodePorts",
    "externalTrafficPolicy",
    "loadBalancerClass",
    "loadBalancerIP",
    "loadBalancerSourceRanges",
    "type",
];
/// The two fields that restrict a load balancer's clients. The first has precedence.
const SOURCE_RANGE_FIELDS: [&str; 2] =
    ["spec/loadBalancerSourceRanges", "annotations/service.beta.kubernetes.io/load-balancer-source-ranges"];

/// The reason why settings cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SettingError {
    #[error("service.spec.{0} or its value is not supported; supported fields: {fields}", fields = SPEC_FIELDS.join(", "))]
    Unsupported(String),
    #[error("service.{0} is not known: check its spelling and place")]
    Unknown(String),
    #[error("{0} has a value of the wrong type: write labels and annotations in quotes")]
    WrongType(String),
    #[error("{0} is not among the fields that teams may set: ask the operator to list it in `ingress_team_fields`")]
    NotListed(String),
    #[error("{0} is set by the GatewayClass, and a team can only narrow it: remove it, or use another class")]
    SetByClass(String),
}

/// Fields of a Service, by names such as `spec/type` and `annotations/NAME`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ServiceFields(BTreeMap<String, Value>);

impl ServiceFields {
    /// Reads the entry `service` of a ConfigMap, which has Istio's form.
    pub(super) fn read(service: &Value) -> Result<Self, SettingError> {
        let is_unknown = |field: &&String| !["apiVersion", "kind", "metadata", "spec"].contains(&field.as_str());
        if let Some(field) = service.as_object().and_then(|fields| fields.keys().find(is_unknown)) {
            return Err(SettingError::Unknown(field.clone()));
        }
        let mut settings = Self::default();
        for (field, value) in service["spec"].as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            if !SPEC_FIELDS.contains(&field.as_str()) || *value == "ExternalName" {
                return Err(SettingError::Unsupported(field.clone()));
            }
            let name = format!("spec/{field}");
            ServiceSpec::deserialize(json!({ field: value })).map_err(|_| SettingError::WrongType(name.clone()))?;
            settings.0.insert(name, value.clone());
        }
        for part in ["labels", "annotations"] {
            for (key, value) in service["metadata"][part].as_object().into_iter().flatten() {
                let text = value.as_str().ok_or_else(|| SettingError::WrongType(format!("{part}/{key}")))?;
                settings.add_text(part, key, text);
            }
        }
        Ok(settings)
    }

    /// Adds the settings that a Gateway has in its own fields.
    pub(super) fn with_infrastructure(
        mut self,
        Infrastructure { addresses, labels, annotations, .. }: &Infrastructure,
    ) -> Self {
        for (part, texts) in [("labels", labels), ("annotations", annotations)] {
            texts.iter().for_each(|(key, text)| self.add_text(part, key, text));
        }
        self.0.extend(addresses.first().map(|address| ("spec/loadBalancerIP".to_owned(), json!(address))));
        self
    }

    fn add_text(&mut self, part: &str, key: &str, text: &str) {
        // Ignore Isthmus labels and annotations, which gateways use to identify their own objects.
        if !key.contains("isthmus.dev") && text != "isthmus.dev" {
            self.0.insert(format!("{part}/{key}"), text.into());
        }
    }

    /// Checks the Service fields set by an untrusted namespace against the GatewayClass's values (`class`) and the
    /// operator's allowlist (`listed`).
    pub(super) fn check_team_overrides(&self, class: &Self, listed: &[Pattern]) -> Result<(), SettingError> {
        let of_class = |name: &str| match SOURCE_RANGE_FIELDS.contains(&name) {
            true => SOURCE_RANGE_FIELDS.iter().find_map(|name| class.0.get(*name)),
            false => class.0.get(name),
        };
        for (name, value) in self.0.iter().filter(|(name, value)| !restricts_access(name, value, of_class(name))) {
            match of_class(name) {
                Some(set) if set == value => {}
                Some(_) => return Err(SettingError::SetByClass(name.clone())),
                None if listed.iter().any(|pattern| pattern.matches(name)) => {}
                None => return Err(SettingError::NotListed(name.clone())),
            }
        }
        Ok(())
    }

    /// Writes the settings into the manifest of a Service.
    pub(super) fn write_to(&self, service: &mut Value) {
        for ((part, key), value) in self.0.iter().filter_map(|(name, value)| Some((name.split_once('/')?, value))) {
            let part = if part == "spec" { &mut service["spec"] } else { &mut service["metadata"][part] };
            part[key] = value.clone();
        }
    }
}

/// Removes the load balancer fields that the API server rejects in a `ClusterIP` Service. The GatewayClass may have set
/// them before a team changed the type.
pub(super) fn remove_external_fields(service: &mut Value) {
    if let Some(spec) = service["spec"].as_object_mut() {
        spec.retain(|field, _| field == "type" || !SPEC_FIELDS.contains(&field.as_str()));
    }
    if let Some(annotations) = service["metadata"]["annotations"].as_object_mut() {
        annotations.retain(|key, _| !SOURCE_RANGE_FIELDS.contains(&format!("annotations/{key}").as_str()));
    }
}

/// Whether `value` restricts access to the Service at least as much as the GatewayClass's value.
fn restricts_access(name: &str, value: &Value, of_class: Option<&Value>) -> bool {
    if !SOURCE_RANGE_FIELDS.contains(&name) {
        return name == "spec/type" && *value == "ClusterIP";
    }
    let own = parse_cidrs(value);
    let wider = of_class.map(parse_cidrs);
    let is_within = |own: &IpNet| wider.as_ref().is_none_or(|all| all.iter().flatten().any(|one| one.contains(own)));
    // An empty list admits all clients.
    own.is_some_and(|own| !own.is_empty() && own.iter().all(is_within))
}

/// Parses CIDRs from a list or a comma-separated string. Returns `None` if any is invalid.
fn parse_cidrs(value: &Value) -> Option<Vec<IpNet>> {
    let texts = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    texts
        .iter()
        .filter_map(Value::as_str)
        .flat_map(|text| text.split(','))
        .map(|text| text.trim().parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(class: &Value, team: &Value, listed: &[&str]) -> Result<(), SettingError> {
        let listed: Vec<_> = listed.iter().map(|text| Pattern::of_texts(text).expect("valid")).collect();
        ServiceFields::read(team)?.check_team_overrides(&ServiceFields::read(class)?, &listed)
    }

    fn annotated(name: &str, value: impl Into<Value>) -> Value {
        json!({ "metadata": { "annotations": { name: value.into() } } })
    }

    #[test]
    fn team_may_set_only_allowlisted_service_fields() {
        let none = Value::Null;
        let team = annotated("lb.example.com/scheme", "public");
        let name = "annotations/lb.example.com/scheme".to_owned();
        assert_eq!(check(&none, &team, &["labels/*", "spec/*"]), Err(SettingError::NotListed(name.clone())));
        assert_eq!(check(&none, &team, &["annotations/lb.example.com/*"]), Ok(()));
        assert_eq!(check(&team, &team, &[]), Ok(()));
        assert_eq!(
            check(&annotated("lb.example.com/scheme", "internal"), &team, &["*"]),
            Err(SettingError::SetByClass(name))
        );
        let addressed = Infrastructure { addresses: vec![[192, 0, 2, 1].into()], ..Infrastructure::default() };
        let refused = ServiceFields::default()
            .with_infrastructure(&addressed)
            .check_team_overrides(&ServiceFields::default(), &[]);
        assert_eq!(refused, Err(SettingError::NotListed("spec/loadBalancerIP".to_owned())));
    }

    #[test]
    fn team_may_restrict_but_not_widen_access_set_by_gateway_class() {
        let ranges = |all: &[&str]| json!({ "spec": { "loadBalancerSourceRanges": all } });
        let of_type = |name: &str| json!({ "spec": { "type": name } });
        for class in [
            ranges(&["10.0.0.0/8"]),
            annotated(&SOURCE_RANGE_FIELDS[1]["annotations/".len()..], "10.0.0.0/8, 192.0.2.0/24"),
        ] {
            assert_eq!(check(&class, &ranges(&["10.1.0.0/16"]), &[]), Ok(()));
            for wider in [&["10.1.0.0/16", "0.0.0.0/0"][..], &[], &["all"]] {
                assert!(check(&class, &ranges(wider), &["*"]).is_err(), "{wider:?}");
            }
        }
        assert_eq!(check(&of_type("LoadBalancer"), &of_type("ClusterIP"), &[]), Ok(()));
        assert!(check(&of_type("ClusterIP"), &of_type("LoadBalancer"), &["*"]).is_err());
    }

    #[test]
    fn unsafe_or_mistyped_fields_are_refused_and_reserved_labels_dropped() {
        for spec in [json!({ "externalIPs": ["10.0.0.10"] }), json!({ "type": "ExternalName" })] {
            assert!(matches!(ServiceFields::read(&json!({ "spec": spec })), Err(SettingError::Unsupported(_))));
        }
        for service in [annotated("a", true), json!({ "spec": { "allocateLoadBalancerNodePorts": "no" } })] {
            assert!(matches!(ServiceFields::read(&service), Err(SettingError::WrongType(_))), "{service}");
        }
        let misplaced = json!({ "type": "ClusterIP" });
        assert_eq!(ServiceFields::read(&misplaced), Err(SettingError::Unknown("type".to_owned())));
        let labels =
            json!({ "isthmus.dev/import-name": "a", "app.kubernetes.io/managed-by": "isthmus.dev", "team": "a" });
        let mut service = Value::Null;
        ServiceFields::read(&json!({ "metadata": { "labels": labels } })).expect("valid").write_to(&mut service);
        assert_eq!(service, json!({ "metadata": { "labels": { "team": "a" } } }));
    }
}
