//! Reads a Gateway or a ListenerSet, whose schema the API server has checked.
//!
//! That schema may be newer than this reader, and a new field may restrict access. So an unknown field closes the
//! listeners that it may concern, and is only reported where it concerns none.

use std::collections::BTreeMap;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::RouteKind;
use isthmus_model::rules::http::HostPattern;
use isthmus_model::rules::ingress::{
    CaBundleRef, ClientMode, ClientValidation, Infrastructure, IngressGateway, IngressListener, ListenerProtocol,
    StatusReason,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::Selector;
use serde::Deserialize;
use serde_json::Value;

use super::{GROUP, schema};
use crate::annotations;
use crate::object::FieldError;
use crate::problem::ProblemCause;

/// The status reason for parameters that cannot be used.
pub const INVALID_PARAMETERS: &str = "InvalidParameters";
pub(super) const UNSUPPORTED_VALUE: &str = "UnsupportedValue";
const UNSUPPORTED_ADDRESS: &str = "UnsupportedAddress";
/// The most listeners per object, as in the Gateway API.
const LISTENERS_MAX: usize = 64;
/// The option of a listener's TLS for the lowest version.
const MIN_VERSION: &str = "isthmus.dev/min-version";

/// A Gateway or ListenerSet as written, before other objects are considered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::kube) struct GatewayRecord {
    pub(super) gateway: IngressGateway,
    /// The class of a Gateway.
    pub(super) class: String,
    /// The namespaces whose routes each listener accepts.
    pub(super) routes_from: Vec<Allowed>,
    /// The namespaces whose ListenerSets a Gateway accepts.
    pub(super) sets_from: Allowed,
    /// The checks of clients by port, also for the listeners of ListenerSets. `None` stands for all other ports.
    pub(super) frontend: BTreeMap<Option<u16>, Option<Frontend>>,
    /// The reason why each listener is [closed](super::close_listener), if it is.
    pub(super) closed: Vec<Option<String>>,
    /// The reason why all listeners that terminate TLS are closed, also those of ListenerSets.
    pub(super) closed_tls: Option<String>,
    /// The fields that are not followed, and their consequences.
    pub(super) remarks: Vec<FieldError>,
}

/// A choice of namespaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Allowed {
    None,
    Same,
    All,
    Selected(Selector),
}

/// A check of clients, and the reason why one of its references is left out.
pub(super) type Frontend = (ClientValidation, Option<StatusReason>);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GatewayListenerSpec {
    name: String,
    #[serde(default)]
    hostname: String,
    port: u16,
    protocol: String,
    #[serde(default)]
    tls: ListenerTlsSpec,
    #[serde(default)]
    allowed_routes: AllowedRoutes,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListenerTlsSpec {
    mode: Option<String>,
    certificate_refs: Vec<Value>,
    /// The place of `tls.frontend` before version 1.4 of the Gateway API.
    frontend_validation: Value,
    options: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AllowedRoutes {
    namespaces: Value,
    kinds: Vec<Value>,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the object that a reference names, if it is of this core kind.
fn referred(reference: &Value, kind: &str, default_kind: &str, own: Option<Label>) -> Option<NamespacedName> {
    let is_core = ["", "core"].contains(&reference["group"].as_str().unwrap_or_default());
    let namespace = reference["namespace"].as_str().map_or(own, |namespace| namespace.parse().ok())?;
    let name = reference["name"]
        .as_str()
        .filter(|name| crate::object::check_name(crate::ObjectKind::Secret, name).is_ok())?
        .to_owned();
    (is_core && reference["kind"].as_str().unwrap_or(default_kind) == kind)
        .then_some(NamespacedName { namespace, name })
}

/// Reads a `parametersRef`, which may be absent.
pub(super) fn parameters(reference: &Value, own: Option<Label>) -> Result<Option<NamespacedName>, StatusReason> {
    let refusal = || StatusReason::new(INVALID_PARAMETERS, "parametersRef: name a ConfigMap".to_owned());
    (!reference.is_null()).then(|| referred(reference, "ConfigMap", "", own).ok_or_else(refusal)).transpose()
}

/// Reads an object of the namespace `own`.
pub(super) fn read(own: &Label, since: i64, manifest: &Value) -> GatewayRecord {
    let spec = &manifest["spec"];
    let mut remarks = Vec::new();
    let mut listeners = Vec::new();
    let mut routes_from = Vec::new();
    let mut closed = Vec::new();
    for written in items(&spec["listeners"]).take(LISTENERS_MAX) {
        let Ok(parsed) = GatewayListenerSpec::deserialize(written) else { continue };
        let reason = parsed.reason_to_close(written);
        let name = &parsed.name;
        remarks.extend(reason.iter().map(|reason| closing(name, format!("listener {name} serves nothing: {reason}"))));
        let (listener, from) = parsed.read(own);
        listeners.push(listener);
        routes_from.push(from);
        closed.push(reason);
    }

    let parent = spec["parentRef"]["name"].as_str().map(|name| {
        let namespace = spec["parentRef"]["namespace"].as_str().and_then(|namespace| namespace.parse().ok());
        let is_gateway = spec["parentRef"]["kind"].as_str().is_none_or(|kind| kind == "Gateway");
        NamespacedName {
            namespace: namespace.unwrap_or_else(|| own.clone()),
            name: if is_gateway { name } else { "" }.to_owned(),
        }
    });
    let (infrastructure, refused) = match read_infrastructure(own, spec) {
        Ok(infrastructure) => (infrastructure, None),
        Err(refusal) => (Infrastructure::default(), Some(refusal)),
    };
    remarks.extend(refused.iter().map(|refusal| closing("", format!("no listener is served: {refusal}"))));
    // A refused Gateway keeps its Service, unless it asks for no address that such a Service gives.
    let is_internal = items(&spec["addresses"]).next().is_some() && items(&spec["addresses"]).all(has_routability);
    let infrastructure = (parent.is_none() && !is_internal).then_some(infrastructure);

    let mut sets_from = allowed(&spec["allowedListeners"]["namespaces"], Allowed::None).unwrap_or(Allowed::None);
    if let Some(reason) = schema::ALLOWED_LISTENERS.find_unknown("allowedListeners.", &spec["allowedListeners"]) {
        remarks.push(closing("allowedListeners", format!("no ListenerSet is served: {reason}")));
        sets_from = Allowed::None;
    }
    let closed_tls = schema::GATEWAY_TLS.find_unknown("tls.", &spec["tls"]);
    remarks.extend(closed_tls.iter().map(|why| closing("tls", format!("listeners that end TLS serve nothing: {why}"))));
    remarks.extend(unknown_fields(manifest, if parent.is_some() { &schema::LISTENER_SET } else { &schema::GATEWAY }));
    remarks
        .extend(without_effect(spec).into_iter().map(|field| FieldError::new(format!("{field} has no effect here"))));

    let frontend = &spec["tls"]["frontend"];
    let per_port = items(&frontend["perPort"])
        .filter_map(|one| Some((Some(u16::try_from(one["port"].as_u64()?).ok()?), &one["tls"])));
    let frontend =
        per_port.chain([(None, &frontend["default"])]).map(|(port, tls)| (port, validation(&tls["validation"], own)));
    GatewayRecord {
        gateway: IngressGateway { since, listeners, parent, refused, infrastructure, health_path: None },
        class: spec["gatewayClassName"].as_str().unwrap_or_default().to_owned(),
        routes_from,
        sets_from,
        frontend: frontend.collect(),
        closed,
        closed_tls,
        remarks,
    }
}

/// Returns a remark about a field that keeps listeners from serving.
fn closing(about: &str, reason: String) -> FieldError {
    FieldError::about(about, reason).with_cause(ProblemCause::Closed)
}

/// Returns the warnings about unknown fields beside and in a manifest's `spec`, which has this `shape`.
pub(super) fn unknown_fields(manifest: &Value, shape: &schema::Schema) -> Vec<FieldError> {
    let unknown = [schema::MANIFEST.find_unknown("", manifest), shape.find_unknown("spec.", &manifest["spec"])];
    let warning = |reason| FieldError::new(format!("{reason} and has no effect; check its spelling and place"));
    unknown.into_iter().flatten().map(warning).collect()
}

/// Whether an entry of `addresses` asks for another reach than the default.
fn has_routability(address: &Value) -> bool {
    !address["routability"].is_null() && address["routability"] != ""
}

/// Returns the fields of a `spec` that change nothing here.
fn without_effect(spec: &Value) -> Vec<String> {
    let fields =
        ["/backendTLS", "/defaultScope", "/tls/backend"].into_iter().filter(|field| spec.pointer(field).is_some());
    let options = items(&spec["listeners"]).filter_map(|listener| listener["tls"]["options"].as_object()).flatten();
    let options = options
        .filter(|(name, _)| !name.starts_with(annotations::PREFIX))
        .map(|(name, _)| format!("tls.options: {name}"));
    fields.map(|field| field[1..].replace('/', ".")).chain(options).collect()
}

fn read_infrastructure(gateway_namespace: &Label, spec: &Value) -> Result<Infrastructure, StatusReason> {
    if items(&spec["addresses"]).any(has_routability) {
        let message = "addresses.routability is not supported: for an address within the cluster, set \
                       `type: ClusterIP` through infrastructure.parametersRef";
        return Err(StatusReason::new(UNSUPPORTED_ADDRESS, message.to_owned()));
    }
    if let Some(message) = schema::ADDRESS.find_unknown("addresses.", &spec["addresses"]) {
        return Err(StatusReason::new(UNSUPPORTED_ADDRESS, message));
    }
    if let Some(message) = schema::INFRASTRUCTURE.find_unknown("infrastructure.", &spec["infrastructure"]) {
        return Err(StatusReason::new(INVALID_PARAMETERS, message));
    }

    let address = |address: &Value| {
        let ip = address["value"].as_str().filter(|value| !value.is_empty()).map(str::parse).transpose().ok();
        let unsupported = || {
            StatusReason::new(
                UNSUPPORTED_ADDRESS,
                "addresses: only those of the type IPAddress are supported".to_owned(),
            )
        };
        ip.filter(|_| address["type"].as_str().is_none_or(|kind| kind == "IPAddress"))
            .ok_or_else(unsupported)
            .transpose()
    };
    let given = &spec["infrastructure"];
    let texts = |map: &Value| BTreeMap::deserialize(map).unwrap_or_default();
    Ok(Infrastructure {
        addresses: items(&spec["addresses"]).filter_map(address).collect::<Result<_, _>>()?,
        labels: texts(&given["labels"]),
        annotations: texts(&given["annotations"]),
        class_parameters: None,
        parameters: parameters(&given["parametersRef"], Some(gateway_namespace.clone()))?
            .filter(|map| map.namespace == *gateway_namespace)
            .into_iter()
            .collect(),
    })
}

fn allowed(namespaces: &Value, default: Allowed) -> Result<Allowed, String> {
    Ok(match namespaces["from"].as_str() {
        None => default,
        Some("Same") => Allowed::Same,
        Some("All") => Allowed::All,
        Some("Selector") if !namespaces["selector"].is_null() => {
            let selector = LabelSelector::deserialize(&namespaces["selector"]).map_err(|error| error.to_string())?;
            Allowed::Selected(Selector::try_from(selector).map_err(|error| error.to_string())?)
        }
        Some(_) => Allowed::None,
    })
}

fn validation(spec: &Value, own: &Label) -> Option<Frontend> {
    let authority = |reference: &Value| {
        let of = |kind| referred(reference, kind, "", Some(own.clone()));
        of("ConfigMap").map(CaBundleRef::ConfigMap).or_else(|| of("Secret").map(CaBundleRef::Secret))
    };
    let references = || items(&spec["caCertificateRefs"]);
    let other = references().find(|reference| authority(reference).is_none()).map(|reference| {
        let name = reference["name"].as_str().unwrap_or_default();
        StatusReason::new("InvalidCACertificateKind", format!("caCertificateRefs: {name} is not a ConfigMap or Secret"))
    });
    let mode = if spec["mode"] == "AllowInsecureFallback" { ClientMode::Any } else { ClientMode::Valid };
    (!spec.is_null())
        .then(|| (ClientValidation { authorities: references().filter_map(authority).collect(), mode }, other))
}

impl GatewayListenerSpec {
    /// Returns the listener's protocol, and the route kinds that it allows.
    fn protocol(&self) -> Result<(ListenerProtocol, &'static [RouteKind]), StatusReason> {
        const REQUESTS: &[RouteKind] = &[RouteKind::Http, RouteKind::Grpc];
        match (self.protocol.as_str(), self.tls.mode.as_deref().unwrap_or("Terminate")) {
            ("HTTP", _) => Ok((ListenerProtocol::Http, REQUESTS)),
            ("HTTPS", "Terminate") => Ok((ListenerProtocol::Https, REQUESTS)),
            ("TLS", "Terminate") => Ok((ListenerProtocol::Tls, &[RouteKind::Tls, RouteKind::Tcp])),
            ("TLS", "Passthrough") => Ok((ListenerProtocol::Passthrough, &[RouteKind::Tls])),
            ("TCP", _) => Ok((ListenerProtocol::Tcp, &[RouteKind::Tcp])),
            ("HTTPS" | "TLS", mode) => Err(StatusReason::new(
                UNSUPPORTED_VALUE,
                format!("tls.mode: {mode} is not served with {}", self.protocol),
            )),
            (other, _) => Err(StatusReason::new(
                "UnsupportedProtocol",
                format!("{other} is not served: use HTTP, HTTPS, TLS or TCP"),
            )),
        }
    }

    /// Returns the reason why the listener cannot restrict its clients as `written`.
    fn reason_to_close(&self, written: &Value) -> Option<String> {
        let filters = &written["filters"];
        if items(filters).chain(items(&filters["requests"])).next().is_some() {
            return Some("filters are not supported: move them to the rules of its routes".to_owned());
        }
        let is_valid = |(name, value): &(&String, &String)| match name.as_str() {
            MIN_VERSION => ["1.2", "1.3"].contains(&value.as_str()),
            _ => !name.starts_with(annotations::PREFIX),
        };
        if let Some((name, value)) = self.tls.options.iter().find(|option| !is_valid(option)) {
            return Some(format!("tls.options: {name}: {value:?} is not supported: {MIN_VERSION} is 1.2 or 1.3"));
        }
        if let Err(error) = allowed(&self.allowed_routes.namespaces, Allowed::Same) {
            return Some(format!("allowedRoutes.namespaces.selector: {error}"));
        }
        schema::LISTENER.find_unknown("", written)
    }

    fn read(self, own: &Label) -> (IngressListener, Allowed) {
        let protocol = self.protocol();
        let AllowedRoutes { namespaces, kinds } = &self.allowed_routes;
        let known = protocol.as_ref().map_or(&[][..], |(_, kinds)| kinds);
        let host =
            Some(&self.hostname).filter(|host| !host.is_empty()).map(|host| host.parse::<HostPattern>()).transpose();
        let from = allowed(namespaces, Allowed::Same);
        let version = self.tls.options.get(MIN_VERSION).map_or("1.2", String::as_str);
        let wrong = host.as_ref().err().map(|error| format!("hostname: {error}"));
        let kind = |asked: &Value| {
            let is_ours = asked["group"].as_str().is_none_or(|group| group == GROUP);
            known.iter().find(|kind| is_ours && asked["kind"] == kind.text()).copied()
        };
        let unknown = kinds.iter().find(|asked| kind(asked).is_none()).map(|asked| {
            let name = asked["kind"].as_str().unwrap_or_default();
            StatusReason::new(
                "InvalidRouteKinds",
                format!("allowedRoutes.kinds: a listener with this protocol takes no {name}"),
            )
        });
        let is_terminated = protocol.as_ref().is_ok_and(|(protocol, _)| protocol.is_terminated());
        let references = if is_terminated { &self.tls.certificate_refs[..] } else { &[] };
        let secret = |reference: &Value| referred(reference, "Secret", "Secret", Some(own.clone()));
        let other = references.iter().find(|reference| secret(reference).is_none()).map(|reference| {
            let name = reference["name"].as_str().unwrap_or_default();
            StatusReason::new("InvalidCertificateRef", format!("certificateRefs: {name} is not a Secret"))
        });
        let (clients, other_authority) =
            validation(&self.tls.frontend_validation, own).filter(|_| is_terminated).unzip();
        let kinds = if kinds.is_empty() { known.to_vec() } else { kinds.iter().filter_map(kind).collect() };
        let protocol = protocol.and_then(|(protocol, _)| {
            wrong.map_or(Ok(protocol), |wrong| Err(StatusReason::new(UNSUPPORTED_VALUE, wrong)))
        });
        let listener = IngressListener {
            unresolved: unknown.or(other).or(other_authority.flatten()),
            host: host.ok().flatten(),
            kinds,
            secrets: references.iter().filter_map(secret).collect(),
            clients,
            is_tls13_only: version == "1.3",
            ..IngressListener::new(self.name.clone(), self.port, protocol)
        };
        (listener, from.unwrap_or(Allowed::None))
    }
}
