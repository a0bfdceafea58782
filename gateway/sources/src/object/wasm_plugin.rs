//! WasmPlugin (`extensions.istio.io`): WebAssembly plug-ins that process the requests of workloads.

use std::sync::Arc;

use data_encoding::BASE64;
use isthmus_model::name::Label;
use isthmus_model::rules::plugin::{
    self, CONFIGURATION_LEN_MAX, Module, Plugin, PluginPhase, PullSecret, TEXT_LEN_MAX, TRAFFIC_MAX, VARIABLES_MAX,
};
use isthmus_model::value::digest::Digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::target::{LabelSelector, PolicySelector, TargetRef};
use super::{FieldError, ObjectKind, ReadOptions, check_name};

/// The manifest.
pub(crate) type Manifest = super::Manifest<Option<Spec>>;

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    selector: Option<LabelSelector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    target_refs: Vec<TargetRef>,
    target_ref: Option<TargetRef>,
    url: Option<String>,
    #[serde(default)]
    sha256: String,
    image_pull_policy: Option<String>,
    #[serde(default)]
    image_pull_secret: String,
    #[serde(default)]
    verification_key: String,
    plugin_config: Option<Value>,
    /// Ignored. In Istio, it selects one of several plug-ins in a module.
    #[serde(default)]
    plugin_name: String,
    #[serde(default)]
    fail_strategy: FailStrategy,
    #[serde(default)]
    phase: PhaseSpec,
    priority: Option<i32>,
    vm_config: Option<VmConfig>,
    #[serde(default, rename = "match")]
    matches: Vec<TrafficSelector>,
    #[serde(default)]
    r#type: PluginType,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
enum FailStrategy {
    #[default]
    #[serde(rename = "FAIL_CLOSE")]
    Close,
    #[serde(rename = "FAIL_OPEN")]
    Open,
    /// A plug-in that has failed is always restarted.
    #[serde(rename = "FAIL_RELOAD")]
    Reload,
}

#[derive(Clone, Copy, Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum PhaseSpec {
    #[default]
    UnspecifiedPhase,
    Authn,
    Authz,
    Stats,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum PluginType {
    #[default]
    #[serde(rename = "UNSPECIFIED_PLUGIN_TYPE")]
    Unspecified,
    Http,
    Network,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct VmConfig {
    #[serde(default)]
    env: Vec<Variable>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Variable {
    name: String,
    value_from: Option<String>,
    #[serde(default)]
    value: String,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct TrafficSelector {
    #[serde(default)]
    mode: PluginMode,
    #[serde(default)]
    ports: Vec<PluginPortSpec>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum PluginMode {
    #[default]
    Undefined,
    Client,
    Server,
    ClientAndServer,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct PluginPortSpec {
    number: u16,
}

/// A WasmPlugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PluginRecord {
    pub(crate) target: PolicySelector,
    pub(crate) plugin: Arc<Plugin>,
    pub(crate) pull_secret: Option<String>,
}

impl PluginRecord {
    /// Returns the fallback for an invalid WasmPlugin: a fail-closed plug-in that never runs, so no request passes.
    pub(crate) fn fail_closed(target: PolicySelector) -> Self {
        let module = Module { url: String::new(), digest: None };
        let plugin = Plugin {
            module,
            phase: PluginPhase::Last,
            priority: 0,
            configuration: Default::default(),
            environment: Default::default(),
            fails_open: false,
            traffic: Default::default(),
        };
        Self { target, plugin: Arc::new(plugin), pull_secret: None }
    }
}

/// Reads a WasmPlugin.
///
/// # Errors
/// If a value is invalid.
pub(crate) fn convert(
    manifest: Manifest,
    namespace: &Label,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<PluginRecord, FieldError> {
    let mut spec = manifest.spec.unwrap_or_default();
    let target_refs = std::mem::take(&mut spec.target_refs).into_iter().chain(spec.target_ref.take());
    let target = PolicySelector::read(spec.selector.take(), target_refs, namespace, options, warnings)?;
    if spec.r#type == PluginType::Network {
        return Err(FieldError::about("NETWORK", "type: NETWORK is not supported; plug-ins see HTTP requests only"));
    }
    if !spec.verification_key.is_empty() {
        return Err(FieldError::about("verificationKey", "verificationKey is not supported: use sha256"));
    }
    let pull_secret = Some(spec.image_pull_secret.clone()).filter(|name| !name.is_empty());
    if let Some(name) = pull_secret.as_ref().filter(|name| check_name(ObjectKind::Secret, name).is_err()) {
        return Err(FieldError::about(
            name,
            format!("imagePullSecret: {name:?} is not a name of a Secret in the same namespace"),
        ));
    }
    if spec.image_pull_policy.as_deref() == Some("Always") {
        let reason = "imagePullPolicy: Always has no effect: a program is fetched once; change the url for another one";
        warnings.push(FieldError::about("imagePullPolicy", reason));
    }
    let configuration = match &spec.plugin_config {
        None | Some(Value::Null) => String::new(),
        Some(configuration) => configuration.to_string(),
    };
    if configuration.len() > CONFIGURATION_LEN_MAX {
        let reason =
            format!("pluginConfig has {} bytes, {CONFIGURATION_LEN_MAX} at most are possible", configuration.len());
        return Err(FieldError::about("pluginConfig", reason));
    }
    let plugin = Plugin {
        module: Module { url: url(spec.url.as_deref().unwrap_or_default())?, digest: digest(&spec.sha256)? },
        phase: match spec.phase {
            PhaseSpec::UnspecifiedPhase => PluginPhase::Last,
            PhaseSpec::Authn => PluginPhase::Authentication,
            PhaseSpec::Authz => PluginPhase::Authorization,
            PhaseSpec::Stats => PluginPhase::Stats,
        },
        priority: spec.priority.unwrap_or_default(),
        configuration,
        environment: environment(spec.vm_config)?,
        fails_open: spec.fail_strategy == FailStrategy::Open,
        traffic: read_traffic_selectors(&spec.matches)?,
    };
    Ok(PluginRecord { target, plugin: Arc::new(plugin), pull_secret })
}

/// Returns the logins in a Secret, if it is one for image registries.
pub(crate) fn logins(secret: &Value) -> Option<PullSecret> {
    const ENTRY: &str = ".dockerconfigjson";
    let encoded = || String::from_utf8(BASE64.decode(secret["data"][ENTRY].as_str()?.trim().as_bytes()).ok()?).ok();
    secret["stringData"][ENTRY].as_str().map(str::to_owned).or_else(encoded).map(|text| PullSecret(text.into()))
}

/// Validates the module's URL. As in Istio, a URL without a scheme is an OCI image.
fn url(url: &str) -> Result<String, FieldError> {
    let bad = |reason: &str| Err(FieldError::about(url, format!("url: {url:?} {reason}")));
    match url.split_once("://") {
        _ if url.is_empty() => Err(FieldError::about("spec", "url is missing: where the program is")),
        _ if url.len() > TEXT_LEN_MAX => bad("is too long"),
        Some(("https" | "oci" | "file", rest)) if !rest.is_empty() => Ok(url.to_owned()),
        // An attacker who replaces the module in transit could run code in the mesh.
        Some(("http", _)) => bad("is not supported: use https, oci or file"),
        Some(_) => bad("must use the scheme https, oci or file"),
        None => Ok(format!("oci://{url}")),
    }
}

fn digest(text: &str) -> Result<Option<Digest>, FieldError> {
    if text.is_empty() {
        return Ok(None);
    }
    let digest = Digest::try_from(text.to_lowercase());
    digest.map(Some).map_err(|error| FieldError::about(text, format!("sha256: {text:?}: {error}")))
}

fn environment(config: Option<VmConfig>) -> Result<Vec<(String, String)>, FieldError> {
    let variables = config.map(|config| config.env).unwrap_or_default();
    if variables.len() > VARIABLES_MAX {
        return Err(FieldError::about("env", format!("vmConfig.env has more than {VARIABLES_MAX} variables")));
    }
    let variable = |Variable { name, value_from, value }| {
        if value_from.as_deref().is_some_and(|from| from != "INLINE") {
            let reason = format!("vmConfig.env: {name} is not INLINE, and other sources are not supported");
            return Err(FieldError::about(name, reason));
        }
        if name.len().max(value.len()) > TEXT_LEN_MAX {
            let reason = format!("vmConfig.env: {TEXT_LEN_MAX} bytes at most are possible in a variable");
            return Err(FieldError::about("env", reason));
        }
        Ok((name, value))
    };
    variables.into_iter().map(variable).collect()
}

fn read_traffic_selectors(selectors: &[TrafficSelector]) -> Result<Vec<plugin::PluginSelector>, FieldError> {
    if selectors.len() > TRAFFIC_MAX || selectors.iter().any(|selector| selector.ports.len() > TRAFFIC_MAX) {
        return Err(FieldError::about(
            "match",
            format!("match: {TRAFFIC_MAX} selectors and ports at most are possible"),
        ));
    }
    let selector = |TrafficSelector { mode, ports }: &TrafficSelector| plugin::PluginSelector {
        sent: *mode != PluginMode::Server,
        received: *mode != PluginMode::Client,
        ports: ports.iter().map(|port| port.number).collect(),
    };
    Ok(selectors.iter().map(selector).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(spec: Value) -> Result<(Plugin, Vec<String>), String> {
        let manifest = json!({"apiVersion": "extensions.istio.io/v1alpha1", "kind": "", "metadata": {}, "spec": spec});
        let mut warnings = Vec::new();
        let manifest = super::super::typed(&manifest, &mut warnings).map_err(|error| error.reason)?;
        let namespace = "shop".parse().expect("valid");
        let record = convert(manifest, &namespace, &ReadOptions::default(), &mut warnings);
        let warnings = warnings.into_iter().map(|warning| warning.reason).collect();
        record.map(|record| (Plugin::clone(&record.plugin), warnings)).map_err(|error| error.reason)
    }

    #[test]
    fn istio_wasm_plugin_fields_are_converted() {
        let (plugin, warnings) = read(json!({
            "selector": {"matchLabels": {"app": "reviews"}},
            "url": "ghcr.io/acme/basic-auth:1.0", "imagePullPolicy": "Always", "sha256": "AB".repeat(32),
            "phase": "AUTHN", "priority": 10, "failStrategy": "FAIL_OPEN", "pluginConfig": {"b": 1, "a": [true]},
            "vmConfig": {"env": [{"name": "LEVEL", "value": "2"}]},
            "match": [{"mode": "SERVER", "ports": [{"number": 8080}]}, {"mode": "CLIENT"}],
        }))
        .expect("valid");
        assert_eq!(plugin.module.url, "oci://ghcr.io/acme/basic-auth:1.0");
        assert_eq!(plugin.module.digest, Some(Digest([0xab; 32])));
        assert_eq!((plugin.phase, plugin.priority, plugin.fails_open), (PluginPhase::Authentication, 10, true));
        assert_eq!(plugin.configuration.parse::<Value>().expect("JSON"), json!({"b": 1, "a": [true]}));
        assert_eq!(plugin.environment, [("LEVEL".to_owned(), "2".to_owned())]);
        assert!(plugin.sees(true, 80) && plugin.sees(false, 8080) && !plugin.sees(false, 80));
        assert!(warnings.iter().any(|warning| warning.contains("Always")), "{warnings:?}");
    }

    #[test]
    fn invalid_plugin_is_rejected_with_a_reason() {
        let url = "https://plugins.example/a.wasm";
        for (spec, reason) in [
            (json!({}), "url is missing"),
            (json!({"url": "http://plugins.example/a.wasm"}), "use https"),
            (json!({"url": "s3://a"}), "must use the scheme"),
            (json!({"url": url, "type": "NETWORK"}), "not supported"),
            (json!({"url": url, "imagePullSecret": "other/login"}), "imagePullSecret"),
            (json!({"url": url, "sha256": "abc"}), "hexadecimal"),
            (json!({"url": url, "vmConfig": {"env": [{"name": "A", "valueFrom": "HOST"}]}}), "INLINE"),
            (json!({"url": url, "phase": "LATER"}), "LATER"),
            (json!({"url": url, "pluginConfiguration": {}}), "unknown field"),
        ] {
            let refused = read(spec.clone());
            assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{spec}: {refused:?}");
        }
    }
}
