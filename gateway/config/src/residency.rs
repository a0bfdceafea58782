//! `data_residency`: the rules that confine this cluster's calls to some regions and clusters.
//!
//! They are a setting and no manifest, so that no team can change them, and a gateway never runs without them while
//! its source of manifests is unavailable.

use std::collections::BTreeSet;
use std::sync::Arc;

use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::residency::{
    DataResidency, RESIDENCY_ENTRIES_MAX, RESIDENCY_NAME_LEN_MAX, RESIDENCY_RULES_MAX, ResidencyRule,
};
use isthmus_model::service::ClusterPattern;
use isthmus_settings::section::ConfigSection;

pub(super) fn read(top: &mut ConfigSection<'_>) -> Arc<DataResidency> {
    let found =
        top.sections("data_residency", RESIDENCY_RULES_MAX, |section| Some((section.line(), read_rule(section)?)));

    let mut rules: Vec<ResidencyRule> = Vec::new();
    for (line, rule) in found.into_iter().flatten() {
        if rules.iter().any(|earlier| earlier.name == rule.name) {
            top.report(line, format!("`data_residency` has two rules named {}: rename one", rule.name));
        }
        rules.push(rule);
    }
    Arc::new(DataResidency::new(rules).expect("the number of rules and their names were checked"))
}

fn read_rule(section: &mut ConfigSection<'_>) -> Option<ResidencyRule> {
    let line = section.line();
    let name = section.required("name", parse_name);
    let namespaces = read_set(section, "namespaces", parse_namespace);
    let services = read_set(section, "services", parse_service);
    let regions = read_set(section, "regions", |text| parse_pattern(text, "a region, without its zone"));
    let clusters = read_set(section, "clusters", |text| parse_pattern(text, "a cluster's name"));

    if namespaces.is_empty() && services.is_empty() {
        let message = "a rule of `data_residency` covers nothing: list `namespaces` or `services`";
        section.report(line, message.to_owned());
    }
    Some(ResidencyRule { name: name?, namespaces, services, regions, clusters })
}

fn read_set<T: Ord>(
    section: &mut ConfigSection<'_>,
    name: &'static str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> BTreeSet<T> {
    section.list(name, RESIDENCY_ENTRIES_MAX, parse).into_iter().flatten().map(|entry| entry.value).collect()
}

fn parse_name(text: &str) -> Result<Label, String> {
    let name = text.parse().ok().filter(|_| text.len() <= RESIDENCY_NAME_LEN_MAX);
    name.ok_or_else(|| {
        format!(
            "{text:?} is not a rule's name: use up to {RESIDENCY_NAME_LEN_MAX} of a-z, 0-9 and '-', such as eu-only"
        )
    })
}

fn parse_namespace(text: &str) -> Result<Label, String> {
    text.parse()
        .map_err(|_| format!("{text:?} is not a namespace: write its whole name, and single services in `services`"))
}

fn parse_service(text: &str) -> Result<ServiceName, String> {
    text.parse()
        .map_err(|_| format!("{text:?} is not a service: write namespace/name, and whole namespaces in `namespaces`"))
}

fn parse_pattern(text: &str, expected: &str) -> Result<ClusterPattern, String> {
    text.parse().map_err(|_| format!("{text:?} is not valid: write {expected}, or a prefix such as eu-*"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::GatewayConfig;

    fn parse(rules: &str) -> Result<GatewayConfig, String> {
        let text = format!(
            "federation: acme.mesh\ncluster: eu-1\nlocality: eu-west-1\ndata_dir: /d\nmanifests: /m\ndata_residency: {rules}\n"
        );
        GatewayConfig::parse(&text, Path::new("")).map_err(|problems| format!("{problems:?}"))
    }

    #[test]
    fn rules_survive_printing() {
        let rules =
            "[{name: eu, namespaces: [pay], regions: [eu-*], clusters: [ch-1]}, {name: here, services: [shop/db]}]";
        let config = parse(rules).expect("valid");
        assert_eq!(config.data_residency.rules().len(), 2);
        assert_eq!(GatewayConfig::parse(&config.to_string(), Path::new("")), Ok(config));
    }

    #[test]
    fn invalid_rule_is_refused_with_a_remedy() {
        let many = Vec::from_iter((0..33).map(|number| format!("{{name: r{number}, namespaces: [pay]}}"))).join(", ");
        for (rules, expected) in [
            ("{namespaces: [pay]}", "`data_residency.name` is missing"),
            ("{name: a-name-that-is-much-too-long-for-it, namespaces: [pay]}", "use up to 30"),
            ("{name: eu, regions: [eu-1]}", "list `namespaces` or `services`"),
            ("{name: eu, namespaces: [pay/api]}", "single services in `services`"),
            ("{name: eu, services: [pay]}", "whole namespaces in `namespaces`"),
            ("{name: eu, namespaces: [pay], regions: [eu-1/a]}", "without its zone"),
            ("{name: eu, namespaces: [pay], clusters: ['*-eu']}", "a prefix such as eu-*"),
            ("{name: eu, namespaces: [pay], region: [eu-1]}", "did you mean `regions`"),
            ("{name: eu, namespaces: [pay]}, {name: eu, namespaces: [shop]}", "rename one"),
            (&many, "32 entries at most"),
        ] {
            let problems = parse(&format!("[{rules}]")).expect_err(rules);
            assert!(problems.contains(expected), "{problems}");
        }
    }
}
