//! The conditions in a ServiceExport's status (KEP-1645). Pure.

use isthmus_model::name::ClusterName;
use isthmus_model::registry::exports::ExportsByCluster;
use isthmus_model::registry::import::describe_conflicts;
use isthmus_sources::EXTERNAL_NAME_ADVICE;
use serde_json::Value;

use crate::kube::status::{StatusCondition, serialize_conditions};

/// The state of a ServiceExport in its own cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ExportState {
    Service,
    /// The Service has no TCP ports and is not headless.
    WithoutTcp,
    /// The cluster is drained.
    Drained,
    /// An annotation cannot be read or is not permitted, for this reason.
    Invalid(String),
    /// No Service has the export's name.
    NoService,
    /// The Service is an alias for a name elsewhere.
    ExternalName,
}

/// Returns the conditions of an export of `cluster`. A condition whose status is the same as in `known` keeps its
/// transition time.
pub(super) fn status(
    exported: &ExportState,
    offers: Option<&ExportsByCluster>,
    cluster: &ClusterName,
    generation: i64,
    known: &[Value],
    now: &str,
) -> Vec<Value> {
    let valid = match exported {
        ExportState::Service | ExportState::WithoutTcp | ExportState::Drained => (true, "Valid", ""),
        ExportState::Invalid(reason) => (false, "InvalidAnnotation", reason.as_str()),
        ExportState::NoService => (false, "NoService", "there is no Service of this name"),
        ExportState::ExternalName => (false, "InvalidServiceType", EXTERNAL_NAME_ADVICE),
    };
    let is_offered = offers.is_some_and(|offers| offers.get(cluster).is_some());
    let drained = format!("only this cluster calls it, until `isthmus cluster drain {cluster} --undo`");
    let ready = match exported {
        ExportState::Service | ExportState::Invalid(_) if is_offered => (true, "Exported", ""),
        ExportState::WithoutTcp => {
            (false, "NoTcpPorts", "the federation carries only TCP, and the Service has no such port")
        }
        ExportState::Drained => (false, "Drained", drained.as_str()),
        _ => (false, "Pending", "the export is not in the federation's registry"),
    };
    let (reason, message) = offers.and_then(describe_conflicts).unwrap_or_default();
    let conflict = if reason.is_empty() { (false, "NoConflicts".into()) } else { (true, reason.into()) };
    let conditions = [
        StatusCondition { kind: "Valid", is_true: valid.0, reason: valid.1.into(), message: valid.2.to_owned() },
        StatusCondition { kind: "Ready", is_true: ready.0, reason: ready.1.into(), message: ready.2.to_owned() },
        StatusCondition { kind: "Conflict", is_true: conflict.0, reason: conflict.1, message },
    ];
    serialize_conditions(&conditions, generation, known, now)
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture;
    use isthmus_model::registry::Registry;
    use isthmus_model::registry::command::{Command, RegistryEntry};
    use isthmus_model::service::{AppProtocol, Export, ServicePort};
    use isthmus_model::value::time::UnixMillis;

    use super::*;

    /// A registry in which `us-east` exports `shop/reviews` with this port.
    fn exported(port: u16) -> Registry {
        let mut registry = Registry::default();
        let founder = fixture::introduction("us-east", "gw-1", "r1", 1);
        let port = ServicePort { name: None, port, protocol: AppProtocol::Http };
        let export = Export { ports: vec![port], ..Export::default() };
        let service = "shop/reviews".parse().expect("valid");
        for command in
            [fixture::found("acme.mesh".parse().expect("valid"), founder), Command::SetExport { service, export }]
        {
            let entry = RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1_000), command);
            registry.apply(&entry).expect("accepted");
        }
        registry
    }

    #[test]
    fn last_transition_time_changes_only_with_the_status() {
        let registry = exported(80);
        let east = "us-east".parse().expect("valid");
        let offers = registry.exports().get(&"shop/reviews".parse().expect("valid"));
        let said = |conditions: &[Value]| -> Vec<String> {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            conditions
                .iter()
                .map(|c| format!("{} {} {}", text(&c["type"]), text(&c["status"]), text(&c["lastTransitionTime"])))
                .collect()
        };
        let first = status(&ExportState::Service, None, &east, 1, &[], "t1");
        assert_eq!(said(&first), ["Valid True t1", "Ready False t1", "Conflict False t1"]);
        let second = status(&ExportState::Service, offers, &east, 1, &first, "t2");
        assert_eq!(said(&second), ["Valid True t1", "Ready True t2", "Conflict False t1"]);
        assert_eq!(status(&ExportState::Service, offers, &east, 1, &second, "t3"), second);
        let gone = status(&ExportState::NoService, offers, &east, 1, &second, "t3");
        assert_eq!(said(&gone), ["Valid False t3", "Ready False t3", "Conflict False t1"]);
    }
}
