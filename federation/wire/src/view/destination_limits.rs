//! Conversion of the rules that forbid destinations. A sidecar that ignores them only keeps its open calls.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;

use isthmus_model::name::NameError;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::command::ExportScope;
use isthmus_model::registry::exporters::ExportRules;
use isthmus_model::rules::residency::{RESIDENCY_ENTRIES_MAX, RESIDENCY_RULES_MAX};
use isthmus_model::view::{DestinationLimits, ResidencyBorder};

use super::SERVICES_PER_VIEW_MAX;
use crate::control;
use crate::error::WireError;
use crate::field;

pub(super) fn encode(
    DestinationLimits { export_rules, witnesses, borders }: &DestinationLimits,
) -> control::DestinationLimits {
    let rules = export_rules.iter();
    control::DestinationLimits {
        export_rules: rules
            .map(|(scope, clusters)| control::ExportRule { scope: scope.to_string(), clusters: encode_names(clusters) })
            .collect(),
        witnesses: encode_names(witnesses),
        borders: borders.iter().map(encode_border).collect(),
    }
}

fn encode_border(
    ResidencyBorder { rule, namespaces, services, allowed }: &ResidencyBorder,
) -> control::ResidencyBorder {
    control::ResidencyBorder {
        rule: rule.to_string(),
        namespaces: encode_names(namespaces),
        services: encode_names(services),
        allowed: encode_names(allowed),
    }
}

fn encode_names(names: &BTreeSet<impl ToString>) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

pub(super) fn decode(record: &control::DestinationLimits) -> Result<Arc<DestinationLimits>, WireError> {
    const RULES: &str = "destination_limits.export_rules";
    // A view has at most one rule for each of its present and absent services.
    field::count(RULES, record.export_rules.len(), 2 * SERVICES_PER_VIEW_MAX)?;
    field::count("destination_limits.borders", record.borders.len(), RESIDENCY_RULES_MAX)?;

    let mut export_rules = ExportRules::new();
    for rule in &record.export_rules {
        let scope: ExportScope = field::name(RULES, &rule.scope)?;
        export_rules.insert(scope, decode_names(RULES, &rule.clusters, NODES_MAX)?);
    }
    Ok(Arc::new(DestinationLimits {
        export_rules,
        witnesses: decode_names("destination_limits.witnesses", &record.witnesses, NODES_MAX)?,
        borders: record.borders.iter().map(decode_border).collect::<Result<_, _>>()?,
    }))
}

fn decode_border(record: &control::ResidencyBorder) -> Result<ResidencyBorder, WireError> {
    Ok(ResidencyBorder {
        rule: field::name("destination_limits.borders.rule", &record.rule)?,
        namespaces: decode_names("destination_limits.borders.namespaces", &record.namespaces, RESIDENCY_ENTRIES_MAX)?,
        services: decode_names("destination_limits.borders.services", &record.services, RESIDENCY_ENTRIES_MAX)?,
        allowed: decode_names("destination_limits.borders.allowed", &record.allowed, NODES_MAX)?,
    })
}

fn decode_names<T: FromStr<Err = NameError> + Ord>(
    path: &'static str,
    names: &[String],
    count_max: usize,
) -> Result<BTreeSet<T>, WireError> {
    field::count(path, names.len(), count_max)?;
    names.iter().map(|name| field::name(path, name)).collect()
}

#[cfg(test)]
mod tests {
    use isthmus_model::name::ClusterName;
    use isthmus_model::view::{Coverage, View};

    use super::*;
    use crate::view::tests::{asking, service_name, site, start};
    use crate::view::{apply, difference};

    #[test]
    fn sidecar_gets_the_export_rules_of_its_services_even_if_these_are_absent() {
        let west = BTreeSet::<ClusterName>::from(["us-west".parse().expect("valid")]);
        let border = ResidencyBorder {
            rule: "home".parse().expect("valid"),
            namespaces: BTreeSet::from([service_name(3).namespace]),
            services: BTreeSet::from([service_name(4)]),
            allowed: west.clone(),
        };
        let limits = |services: &[_]| DestinationLimits {
            export_rules: services.iter().map(|one| (ExportScope::Service(service_name(*one)), west.clone())).collect(),
            witnesses: west.clone(),
            borders: Arc::new([border.clone()]),
        };
        let full = View { destination_limits: Arc::new(limits(&[1, 2])), ..View::empty(site(), Coverage::Complete) };

        let (sent, update) = difference(&start(), &full, &asking(&[1]));
        let received = apply(&start(), update.expect("a change")).expect("own message");

        assert_eq!(*received.destination_limits, limits(&[1]));
        assert_eq!(difference(&sent, &full, &asking(&[1])).1, None);
    }
}
