//! Translates Istio's MeshConfig into settings of `isthmus install`. Pure.

use std::path::Path;

use isthmus_config::GatewayConfig;
use isthmus_sources::{ReadOptions, Remark};
use serde_json::{Value, json};

use super::inventory::ISTIO_NAMESPACE;
use crate::CliError;

/// Fields that only connect Istio's own parts.
const INTERNAL: [&str; 3] = ["configSources", "defaultConfig.discoveryAddress", "defaultProviders.metrics"];
/// The trust domain that policies can always use.
const USUAL_DOMAIN: &str = "cluster.local";
const ALIASES: &str =
    "trustDomainAliases count in policies only: moved pods refuse Istio's peers whose certificates have such a domain";

/// A MeshConfig in the terms of Isthmus.
#[derive(Debug)]
pub(super) struct MeshConfigTranslation {
    /// The settings that the installation lacks, as arguments of `--set`.
    pub(super) settings: Vec<String>,
    /// The fields that no setting stands for.
    pub(super) remarks: Vec<Remark>,
    /// How gateways with these settings read objects.
    pub(super) options: ReadOptions,
}

impl MeshConfigTranslation {
    /// `installed` is the configuration of the cluster's gateways. Its values have precedence.
    pub(super) fn new(mesh: &Value, installed: Option<&Value>) -> Result<Self, CliError> {
        // The names are arbitrary: policies refer to the own cluster as `cluster.local`.
        let new = json!({ "federation": "example.mesh", "cluster": "own", "locality": "own", "source": "kubernetes", "data_dir": "/data" });
        let mut config = installed.unwrap_or(&new).clone();
        let invalid = |reason| CliError::Failed(format!("the configuration of the gateways is invalid: {reason}"));
        parse(&config).map_err(invalid)?;
        let mut settings = Vec::new();
        let mut remarks = Vec::new();
        let mut domains = Vec::new();
        let mut providers = Vec::new();
        let mut log = Value::Null;
        for (field, value) in fields(mesh) {
            match field.as_str() {
                "trustDomain" => domains.push(value),
                "trustDomainAliases" => {
                    domains.extend(value.as_array().into_iter().flatten());
                    remarks.extend(value.get(0).map(|_| Remark::warning(ALIASES)));
                }
                "accessLogFile" if value != "" => log["requests"] = json!("all"),
                "accessLogFile" | "accessLogEncoding" => {}
                "outboundTrafficPolicy.mode" if value == "REGISTRY_ONLY" && installed.is_none() => {
                    settings.push("inject.outboundPolicy=registryOnly".to_owned());
                }
                "outboundTrafficPolicy.mode" if value == "REGISTRY_ONLY" => {
                    remarks.push(Remark::warning("REGISTRY_ONLY needs the setting inject.outboundPolicy=registryOnly"));
                }
                "outboundTrafficPolicy.mode" if value == "ALLOW_ANY" => {}
                "rootNamespace" if value == ISTIO_NAMESPACE => {}
                "rootNamespace" => remarks.push(Remark::error(format!(
                    "objects in {value} apply to that namespace only: copy those for the whole mesh to isthmus-system"
                ))),
                "enablePrometheusMerge" if *value == true => remarks.push(Remark::warning(
                    "metrics are not merged: a pod with prometheus.io annotations needs a second scrape job for its sidecar",
                )),
                "enablePrometheusMerge" => {}
                "extensionProviders" => {
                    for provider in value.as_array().into_iter().flatten() {
                        match check_provider(&new, provider) {
                            Ok(()) => providers.push(provider),
                            Err(remark) => remarks.push(remark),
                        }
                    }
                }
                "discoverySelectors" => remarks.push(Remark::warning(
                    "discoverySelectors must select isthmus-system, or the gateways cannot call Istio's sidecars",
                )),
                field if INTERNAL.contains(&field) => {}
                field => remarks.push(Remark::warning(format!("{field} is not carried over"))),
            }
        }
        domains.retain(|domain| *domain != USUAL_DOMAIN);
        if !log.is_null() && mesh["accessLogEncoding"] != "JSON" {
            log["format"] = json!("text");
        }
        let wanted =
            [("trustDomainAliases", json!(domains)), ("extensionProviders", json!(providers)), ("access_log", log)];
        for (name, value) in wanted {
            if config[name].is_null() && !value.is_null() && value != json!([]) {
                settings.push(format!("config.{name}={value}"));
                config[name] = value;
            }
        }
        let config = parse(&config).map_err(invalid)?;
        let options =
            ReadOptions { has_gateways: config.ingress.is_none(), has_istio: true, ..config.manifest_rules() };
        Ok(Self { settings, remarks, options })
    }
}

/// The fields of a MeshConfig, and those of its sections as `section.field`.
fn fields(mesh: &Value) -> Vec<(String, &Value)> {
    let of_field = |(name, value): (&String, _)| match Value::as_object(value) {
        Some(section) => section.iter().map(|(field, value)| (format!("{name}.{field}"), value)).collect(),
        None => vec![(name.clone(), value)],
    };
    mesh.as_object().into_iter().flatten().flat_map(of_field).collect()
}

/// Checks whether gateways with `config` would accept an extension provider.
fn check_provider(config: &Value, provider: &Value) -> Result<(), Remark> {
    let name = &provider["name"];
    if provider["envoyExtAuthzHttp"].is_null() && provider["envoyExtAuthzGrpc"].is_null() {
        let instead = "`tracing` and `access_log` of the gateways' configuration set up traces and logs";
        return Err(Remark::warning(format!("the provider {name} is not carried over: {instead}")));
    }
    let mut config = config.clone();
    config["extensionProviders"] = json!([provider]);
    parse(&config).map(drop).map_err(|reason| Remark::error(format!("the provider {name} is refused: {reason}")))
}

fn parse(config: &Value) -> Result<GatewayConfig, String> {
    let parsed = GatewayConfig::parse(&config.to_string(), Path::new("/"));
    parsed.map_err(|problems| problems.into_iter().map(|problem| problem.message).collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use isthmus_sources::ProblemSeverity;

    use super::*;

    fn mesh() -> Value {
        let login = json!({ "name": "login", "envoyExtAuthzGrpc": { "service": "login.auth.svc.cluster.local", "port": 9000 } });
        let outside =
            json!({ "name": "outside", "envoyExtAuthzGrpc": { "service": "login.example.com", "port": 9000 } });
        json!({
            "accessLogFile": "/dev/stdout",
            "defaultConfig": { "discoveryAddress": "istiod:15012", "concurrency": 2 },
            "extensionProviders": [login, outside, { "name": "otel", "opentelemetry": {} }],
            "outboundTrafficPolicy": { "mode": "REGISTRY_ONLY" },
            "rootNamespace": "istio-system",
            "trustDomain": "corp.example.com",
            "trustDomainAliases": ["cluster.local"],
        })
    }

    #[test]
    fn every_field_becomes_a_setting_or_a_remark() {
        let MeshConfigTranslation { settings, remarks, options } =
            MeshConfigTranslation::new(&mesh(), None).expect("valid");
        let names: Vec<&str> = settings.iter().filter_map(|setting| setting.split('=').next()).collect();
        assert_eq!(
            names,
            ["inject.outboundPolicy", "config.trustDomainAliases", "config.extensionProviders", "config.access_log"]
        );
        assert_eq!(options.aliases.trust_domains, ["corp.example.com"]);
        assert_eq!(options.providers.keys().collect::<Vec<_>>(), ["login"]);
        let expected = [
            (ProblemSeverity::Warning, "concurrency"),
            (ProblemSeverity::Error, "outside"),
            (ProblemSeverity::Warning, "otel"),
            (ProblemSeverity::Warning, "in policies only"),
        ];
        assert_eq!(remarks.len(), expected.len(), "{remarks:?}");
        for (remark, (severity, word)) in remarks.iter().zip(expected) {
            assert!(remark.severity == severity && remark.reason.contains(word), "{remark:?}");
        }
    }

    #[test]
    fn the_settings_of_an_installation_are_not_replaced() {
        let installed = json!({
            "federation": "acme.mesh", "cluster": "a", "locality": "a", "source": "kubernetes", "data_dir": "/data",
            "trustDomainAliases": ["old.example.com"], "extensionProviders": [], "access_log": { "requests": "off" },
        });
        let MeshConfigTranslation { settings, options, .. } =
            MeshConfigTranslation::new(&mesh(), Some(&installed)).expect("valid");
        assert_eq!(settings, [""; 0]);
        assert_eq!(options.aliases.trust_domains, ["old.example.com"]);
    }
}
