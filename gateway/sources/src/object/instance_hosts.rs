//! Instances that are known by a host name: the annotation `isthmus.dev/instance-hosts` of a Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use isthmus_model::name::CLUSTERSET_ZONE;
use isthmus_model::name::host::HostName;
use isthmus_model::service::selection::Labels;
use isthmus_model::service::{HOSTS_PER_SERVICE_MAX, InstanceHosts};
use k8s_openapi::api::core::v1::ServiceSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::FieldError;
use super::endpoint_slice::{SERVICE_ACCOUNT_ANNOTATION, service_account};
use super::service::{is_tcp, port_number};

/// Reads the host names of a Service whose instances have `labels`.
///
/// # Errors
/// If a name is invalid, or the Service cannot have such instances.
pub(super) fn read(
    annotations: &BTreeMap<String, String>,
    spec: &ServiceSpec,
    labels: &Labels,
    warnings: &mut Vec<FieldError>,
) -> Result<Option<InstanceHosts>, FieldError> {
    let key = InstanceHosts::ANNOTATION;
    let Some(text) = annotations.get(key) else {
        if annotations.contains_key(SERVICE_ACCOUNT_ANNOTATION) {
            let reason = format!(
                "annotation {SERVICE_ACCOUNT_ANNOTATION} has no effect without {key}: it belongs in the annotations of the \
                 EndpointSlice"
            );
            warnings.push(FieldError::about(SERVICE_ACCOUNT_ANNOTATION, reason));
        }
        return Ok(None);
    };
    // Only a warning, because the Service's pods must go on getting their calls.
    if spec.selector.as_ref().is_some_and(|selector| !selector.is_empty()) || spec.cluster_ip.as_deref() == Some("None")
    {
        let reason =
            format!("annotation {key} has no effect: it needs a Service without a selector, which is not headless");
        warnings.push(FieldError::about(key, reason));
        return Ok(None);
    }

    let field = format!("annotation {key}");
    let entries = text.split(|separator: char| separator == ',' || separator.is_whitespace());
    let names = host_names(&field, entries.filter(|entry| !entry.is_empty()))?;
    if names.is_empty() {
        return Err(FieldError::about(key, format!("{field} is empty: list host names, such as db.example.com")));
    }
    let service_account = service_account(annotations)?;
    Ok(Some(InstanceHosts { names, ports: target_ports(spec)?, service_account, labels: labels.clone() }))
}

/// Parses the host names in `field`.
///
/// # Errors
/// If one is invalid, or there are too many.
pub(super) fn host_names<'a>(
    field: &str,
    entries: impl Iterator<Item = &'a str>,
) -> Result<BTreeSet<HostName>, FieldError> {
    let parse = |text: &str| host_name(text).map_err(|why| FieldError::about(text, format!("{field}: {why}")));
    let names = entries.map(parse).collect::<Result<BTreeSet<_>, _>>()?;
    if let Some(surplus) = names.iter().nth(HOSTS_PER_SERVICE_MAX) {
        let reason = format!("{field} has {} host names, {HOSTS_PER_SERVICE_MAX} are allowed", names.len());
        return Err(FieldError::about(surplus.as_str(), reason));
    }
    Ok(names)
}

fn host_name(text: &str) -> Result<HostName, String> {
    if text.parse::<IpAddr>().is_ok() {
        return Err(format!("{text} is an address: list it in an EndpointSlice of the Service"));
    }
    let name: HostName = text.parse().map_err(|error| format!("{error}"))?;
    if !name.as_str().contains('.') {
        return Err(format!("{text:?} is not a whole host name: add its domain, because search domains do not apply"));
    }
    if name.as_str().ends_with(&format!(".{CLUSTERSET_ZONE}")) {
        return Err(format!("{text} is a service of the federation: lead calls there with a route"));
    }
    Ok(name)
}

/// Maps each TCP port to its `targetPort`, or else to itself.
fn target_ports(spec: &ServiceSpec) -> Result<BTreeMap<u16, u16>, FieldError> {
    let mut targets = BTreeMap::new();
    for port in spec.ports.iter().flatten().filter(|port| is_tcp(port.protocol.as_deref())) {
        let target = match &port.target_port {
            None => port.port,
            Some(IntOrString::Int(number)) => *number,
            Some(IntOrString::String(name)) => name.parse().map_err(|_| {
                let reason = format!("targetPort {name:?}: with {}, write a number", InstanceHosts::ANNOTATION);
                FieldError::about(name, reason)
            })?,
        };
        targets.insert(port_number("spec.ports.port", port.port)?, port_number("spec.ports.targetPort", target)?);
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use isthmus_model::service::LocalService;

    use crate::object::ReadOptions;
    use crate::{catalog, document};

    /// Returns the only service of a manifest, and the problems.
    fn read(text: &str) -> (Option<LocalService>, String) {
        let reading = document::read("db.yaml", text.as_bytes(), &ReadOptions::default());
        let (catalog, _) = catalog::build(reading.accepted.iter().map(|accepted| (&accepted.key, &*accepted.object)));
        let problems: Vec<String> = reading.problems.list.iter().map(ToString::to_string).collect();
        (catalog.services.values().next().cloned(), problems.join("\n"))
    }

    fn annotated(hosts: &str, spec: &str) -> String {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: db, annotations: {{isthmus.dev/instance-hosts: '{hosts}'}}}}, \
             spec: {{{spec}}}}}"
        )
    }

    #[test]
    fn short_form_takes_host_names_beside_addresses() {
        let (service, problems) =
            read("service: shop/db\nport: 5432\ninstances: [10.0.0.1, DB.example.com., db.example.com]\n");
        let service = service.expect(&problems);
        let hosts = service.hosts.as_deref().expect("host names");
        assert_eq!(problems, "");
        assert_eq!(Vec::from_iter(hosts.names.iter().map(ToString::to_string)), ["db.example.com"]);
        assert_eq!((service.endpoints.len(), hosts.service_account.as_str()), (1, "db"));
    }

    #[test]
    fn annotation_takes_a_list_and_follows_target_ports() {
        let (service, problems) =
            read(&annotated("a.example, b.example c.example,", "ports: [{port: 5432, targetPort: 6432}]"));
        let service = service.expect(&problems);
        let hosts = service.hosts.as_deref().expect("host names");
        assert_eq!((hosts.names.len(), &hosts.ports), (3, &[(5432, 6432)].into()));
        assert!(service.to_export().terminated, "the export does not wait for DNS");
    }

    #[test]
    fn mistakes_are_named_with_their_remedy() {
        let port = "ports: [{port: 5432}]";
        let short = |instances: &str| format!("service: db\nport: 5432\ninstances:\n- 10.0.0.1\n- {instances}\n");
        let many: Vec<String> = (0..17).map(|number| format!("db{number}.example")).collect();
        for (manifest, is_kept, expected) in [
            (short("primary"), false, "db.yaml:5: instances: \"primary\" is not a whole host name"),
            (short("db.example:5432"), false, "without a scheme or a port"),
            (short("'*.example.com'"), false, "is not a host name"),
            (short("0xa9fe.0xa9fe"), false, "is not a host name"),
            (short("db.shop.svc.clusterset.local"), false, "with a route"),
            (short("db.example\nsidecar: true"), false, "have no sidecar"),
            (annotated("10.0.0.1", port), false, "in an EndpointSlice"),
            (annotated(" ", port), false, "is empty"),
            (annotated(&many.join(","), port), false, "16 are allowed"),
            (annotated("db.example", "ports: [{port: 5432, targetPort: sql}]"), false, "write a number"),
            (annotated("db.example", &format!("{port}, selector: {{app: db}}")), true, "without a selector"),
            (annotated("db.example", &format!("{port}, clusterIP: None")), true, "not headless"),
            (annotated("db.example", "type: ExternalName"), false, "isthmus.dev/instance-hosts"),
        ] {
            let (service, problems) = read(&manifest);
            assert!(problems.contains(expected), "{manifest}: {problems}");
            assert_eq!(service.map(|service| service.hosts), is_kept.then_some(None), "{manifest}");
        }
    }
}
