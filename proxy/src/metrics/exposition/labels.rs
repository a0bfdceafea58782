//! The labels of a pair's series, under Istio's names.

use std::borrow::Cow;

use isthmus_model::rules::telemetry::PASSTHROUGH;

use crate::observe::pairs::{CallProtocol, CalledDestination, PairEnd, PairKey, ReporterSide};
use crate::observe::peer::GATEWAY_NAMESPACE;

/// The label value for unknown data: Prometheus drops empty labels, and Kiali skips series that lack one.
const UNKNOWN: &str = "unknown";

pub(super) type Label<'a> = (&'static str, Cow<'a, str>);

/// Appends a label to a comma-separated list, escaping its value.
pub(super) fn write_label((name, value): &Label<'_>, text: &mut String) {
    if !text.is_empty() {
        text.push(',');
    }
    text.push_str(name);
    text.push_str("=\"");
    for c in value.chars() {
        match c {
            '\\' => text.push_str("\\\\"),
            '"' => text.push_str("\\\""),
            '\n' => text.push_str("\\n"),
            c => text.push(c),
        }
    }
    text.push('"');
}

pub(super) fn pair_labels(key: &PairKey) -> Vec<Label<'_>> {
    const SOURCE: [&str; 8] = [
        "source_workload",
        "source_app",
        "source_version",
        "source_canonical_service",
        "source_canonical_revision",
        "source_workload_namespace",
        "source_principal",
        "source_cluster",
    ];
    const DESTINATION: [&str; 8] = [
        "destination_workload",
        "destination_app",
        "destination_version",
        "destination_canonical_service",
        "destination_canonical_revision",
        "destination_workload_namespace",
        "destination_principal",
        "destination_cluster",
    ];
    let PairKey { reporter, protocol, source, destination, service } = key;
    let (host, name, namespace): (Cow<'_, str>, &str, &str) = match service {
        CalledDestination::Unknown => (UNKNOWN.into(), UNKNOWN, UNKNOWN),
        CalledDestination::Service(service) => {
            let name = service.name.as_str();
            let namespace = service.namespace.as_str();
            (format!("{name}.{namespace}.svc.cluster.local").into(), name, namespace)
        }
        CalledDestination::External(host) => (host.as_ref().into(), host, UNKNOWN),
        CalledDestination::Passthrough => (PASSTHROUGH.into(), PASSTHROUGH, UNKNOWN),
    };
    let mut labels: Vec<Label<'_>> = vec![
        ("reporter", if *reporter == ReporterSide::Source { "source" } else { "destination" }.into()),
        (
            "request_protocol",
            match protocol {
                CallProtocol::Http => "http",
                CallProtocol::Grpc => "grpc",
                CallProtocol::Tcp => "tcp",
            }
            .into(),
        ),
        ("connection_security_policy", if key.is_mutual_tls() { "mutual_tls" } else { "none" }.into()),
        ("destination_service", host),
        ("destination_service_name", name.into()),
        ("destination_service_namespace", namespace.into()),
    ];
    for (names, end) in [(SOURCE, source), (DESTINATION, destination)] {
        labels.extend(names.into_iter().zip(end.values()));
    }
    labels
}

impl PairEnd {
    /// Returns the label values: workload, app, version, canonical service (the app), canonical revision (the version),
    /// namespace, principal and cluster.
    fn values(&self) -> [Cow<'_, str>; 8] {
        let mut parts = self.names.iter().flat_map(|names| names.parts());
        let [workload, app, version] = std::array::from_fn(|_| parts.next().unwrap_or(UNKNOWN));
        let namespace = self.id.as_ref().map_or(UNKNOWN, |id| match id.as_workload() {
            Some(workload) => workload.namespace.as_str(),
            None if self.names.is_some() => GATEWAY_NAMESPACE,
            // The gateway stands in for an instance without a sidecar.
            None => UNKNOWN,
        });
        let principal = self.id.as_ref().map_or(UNKNOWN.into(), |id| Cow::from(id.to_string()));
        let cluster = self.cluster.as_ref().map_or(UNKNOWN, |cluster| cluster.as_str());
        [
            workload.into(),
            app.into(),
            version.into(),
            app.into(),
            version.into(),
            namespace.into(),
            principal,
            cluster.into(),
        ]
    }
}
