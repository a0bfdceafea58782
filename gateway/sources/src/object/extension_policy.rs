//! EnvoyExtensionPolicy (`gateway.envoyproxy.io`): external processors that change the requests and responses of
//! routes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::{PROCESSORS_MAX, Processed, Processor};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::route_targets::{RouteTargetRef, RouteTargets};
use super::{FieldError, ReadOptions, istio};

/// The manifest.
pub(crate) type Manifest = super::Manifest<Spec>;

/// The default timeout per message, as in Envoy.
const TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Spec {
    target_ref: Option<RouteTargetRef>,
    #[serde(default)]
    target_refs: Vec<RouteTargetRef>,
    #[serde(default)]
    ext_proc: Vec<ProcessorSpec>,
    /// Unsupported fields, which make the policy invalid.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ProcessorSpec {
    backend_refs: Vec<BackendSpec>,
    message_timeout: Option<String>,
    #[serde(default)]
    fail_open: bool,
    #[serde(default)]
    processing_mode: ModeSpec,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct BackendSpec {
    #[serde(default)]
    group: String,
    kind: Option<String>,
    namespace: Option<String>,
    name: String,
    port: Option<u16>,
    /// Ignored, because there is only one backend.
    weight: Option<u32>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct ModeSpec {
    request: Option<PartSpec>,
    response: Option<PartSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct PartSpec {
    body: Option<String>,
}

/// An EnvoyExtensionPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProcessorRecord {
    pub(crate) targets: RouteTargets,
    /// The processors, or `None` if the policy is invalid and no request may pass.
    pub(crate) processors: Option<Arc<[Processor]>>,
}

impl ProcessorRecord {
    /// Returns the fallback for an invalid policy, or `None` if it has only processors that fail open.
    pub(crate) fn closed(manifest: &Value, namespace: &Label, options: &ReadOptions) -> Option<Self> {
        let mut processors = manifest["spec"]["extProc"].as_array().into_iter().flatten();
        let mut fields = manifest["spec"].as_object().into_iter().flatten();
        let is_needed = processors.any(|processor| processor["failOpen"] != true)
            || fields.any(|(name, _)| !["extProc", "targetRef", "targetRefs"].contains(&name.as_str()));
        let targets = || RouteTargets::of_unreadable(manifest, namespace, options);
        is_needed.then(|| Self { targets: targets(), processors: None })
    }
}

/// Reads an EnvoyExtensionPolicy.
///
/// # Errors
/// If a setting is invalid or unsupported. Ignoring it would let requests pass unprocessed.
pub(crate) fn convert(manifest: Manifest, own: &Label, options: &ReadOptions) -> Result<ProcessorRecord, FieldError> {
    let created = manifest.created();
    let Spec { target_ref, target_refs, ext_proc, others } = manifest.spec;
    if let Some(field) = others.into_keys().next() {
        let instead = if field == "wasm" { "write a WasmPlugin" } else { "only extProc is followed" };
        return Err(FieldError::about(&field, format!("{field} is not supported: {instead}")));
    }
    let targets = RouteTargets::read(target_ref.into_iter().chain(target_refs), own, created, options)?;
    if ext_proc.len() > PROCESSORS_MAX {
        return Err(FieldError::about("extProc", format!("extProc: {PROCESSORS_MAX} at most are possible")));
    }
    let processors = ext_proc.into_iter().map(|spec| processor(spec, own)).collect::<Result<_, _>>()?;
    Ok(ProcessorRecord { targets, processors: Some(processors) })
}

fn processor(spec: ProcessorSpec, own: &Label) -> Result<Processor, FieldError> {
    let mut backends = spec.backend_refs.into_iter();
    let (Some(backend), None) = (backends.next(), backends.next()) else {
        return Err(FieldError::about("backendRefs", "extProc.backendRefs: name one Service"));
    };
    let BackendSpec { group, kind, namespace, name, port, weight: _ } = backend;
    let wrong = |reason: &str| FieldError::about(&name, format!("extProc.backendRefs: {name}: {reason}"));
    if !group.is_empty() || kind.is_some_and(|kind| kind != "Service") {
        return Err(wrong("only Services are supported"));
    }
    if namespace.is_some_and(|namespace| namespace != own.as_str()) {
        return Err(wrong("it has to be in the namespace of the policy"));
    }
    let service =
        ServiceName { namespace: own.clone(), name: name.parse().map_err(|error| wrong(&format!("{error}")))? };
    let timeout = spec.message_timeout.as_deref().map(|text| istio::duration("messageTimeout", text));
    Ok(Processor {
        service,
        port: port.ok_or_else(|| wrong("port is missing"))?,
        timeout: timeout.transpose()?.unwrap_or(TIMEOUT),
        fail_open: spec.fail_open,
        request: processed(spec.processing_mode.request)?,
        response: processed(spec.processing_mode.response)?,
    })
}

/// Reads a processing mode. As in Envoy Gateway, only the parts that it names are sent.
fn processed(spec: Option<PartSpec>) -> Result<Processed, FieldError> {
    match spec.map(|spec| spec.body) {
        None => Ok(Processed::Nothing),
        Some(None) => Ok(Processed::Headers),
        Some(Some(body)) if body == "Buffered" => Ok(Processed::Whole),
        Some(Some(body)) => {
            Err(FieldError::about(&body, format!("processingMode: body {body:?} is not supported: use Buffered")))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(spec: Value) -> Result<ProcessorRecord, String> {
        let manifest = json!({"apiVersion": "", "kind": "", "metadata": {}, "spec": spec});
        let manifest = super::super::typed(&manifest, &mut Vec::new()).map_err(|error| error.reason)?;
        let own = "shop".parse().expect("valid");
        convert(manifest, &own, &ReadOptions::default()).map_err(|error| error.reason)
    }

    #[test]
    fn ext_proc_settings_are_converted_and_unsupported_ones_rejected() {
        let backend = json!([{"name": "labels", "port": 9000}]);
        let target = json!([{"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "name": "reviews"}]);
        let record = read(json!({"targetRefs": target, "extProc": [
            {"backendRefs": backend, "messageTimeout": "1s", "processingMode": {"request": {}, "response": {"body": "Buffered"}}},
            {"backendRefs": backend, "failOpen": true},
        ]}))
        .expect("valid");
        let Some([first, second]) = record.processors.as_deref() else { unreachable!("there are two") };
        assert_eq!((first.request, first.response, first.timeout.as_secs()), (Processed::Headers, Processed::Whole, 1));
        assert_eq!((second.request, second.timeout, second.fail_open), (Processed::Nothing, TIMEOUT, true));
        for (spec, reason) in [
            (json!({"wasm": []}), "WasmPlugin"),
            (json!({"lua": []}), "only extProc"),
            (json!({"extProc": [{"backendRefs": []}]}), "one Service"),
            (json!({"extProc": [{"backendRefs": [{"name": "labels"}]}]}), "port is missing"),
            (json!({"extProc": [{"backendRefs": [{"name": "a", "port": 1, "namespace": "b"}]}]}), "namespace"),
            (
                json!({"extProc": [{"backendRefs": backend, "processingMode": {"request": {"body": "Streamed"}}}]}),
                "use Buffered",
            ),
        ] {
            let refused = read(spec.clone());
            assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{spec}: {refused:?}");
        }
    }

    #[test]
    fn invalid_policy_fails_closed_unless_fail_open_is_set() {
        let target =
            json!({"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "name": "reviews", "sectionName": "a"});
        let closed = |processor: Value| {
            let manifest = json!({"spec": {"targetRefs": [target, {"kind": "Pod"}], "extProc": [processor]}});
            ProcessorRecord::closed(&manifest, &"shop".parse().expect("valid"), &ReadOptions::default())
        };
        let record = closed(json!({"processingMode": {"request": {"body": "Streamed"}}})).expect("it is needed");
        assert_eq!((record.targets.routes.len(), record.processors), (1, None));
        assert_eq!(closed(json!({"failOpen": true})), None);
    }
}
