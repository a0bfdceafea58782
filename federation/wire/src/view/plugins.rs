//! The plug-ins of a sidecar's workload.

use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::plugin::{
    CONFIGURATION_LEN_MAX, Module, PLUGINS_MAX, Plugin, PluginPhase, PluginSelector, TEXT_LEN_MAX, TRAFFIC_MAX,
    VARIABLES_MAX, WasmPlugin,
};
use isthmus_model::rules::selector::Selector;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::View;

use super::Asked;
use super::authorization::{bounded, name};
use crate::control;
use crate::error::WireError;
use crate::field;

/// Plug-ins by name.
pub(super) type PluginsByName = OrdMap<NamespacedName, WasmPlugin>;

fn about<'a>(full: &'a View, asked: &'a Asked) -> Vec<(&'a NamespacedName, &'a Arc<Plugin>)> {
    let mut plugins: Vec<_> = asked.policy_targets().flat_map(|own| full.plugins_for(own)).collect();
    plugins.sort_by_key(|(name, plugin)| plugin.sort_key(name));
    plugins.dedup_by_key(|(name, _)| *name);
    plugins
}

/// The plug-ins that a sidecar runs. Those past the limit are left out, which the gateway reports.
pub(super) fn for_sidecar(full_view: &View, subscription: &Asked) -> PluginsByName {
    let object =
        |plugin: &Arc<Plugin>| WasmPlugin { selects: vec![Selector::All], plugin: plugin.clone(), pull_secret: None };
    about(full_view, subscription)
        .into_iter()
        .take(PLUGINS_MAX)
        .map(|(name, plugin)| (name.clone(), object(plugin)))
        .collect()
}

pub(super) fn encode(plugins: &PluginsByName) -> control::Plugins {
    control::Plugins { plugins: plugins.iter().map(|(name, object)| plugin_of(name, &object.plugin)).collect() }
}

fn plugin_of(name: &NamespacedName, plugin: &Plugin) -> control::Plugin {
    let phase = match plugin.phase {
        PluginPhase::Authentication => control::Phase::Authentication,
        PluginPhase::Authorization => control::Phase::Authorization,
        PluginPhase::Stats => control::Phase::Stats,
        PluginPhase::Last => control::Phase::Last,
    };
    let traffic = |traffic: &PluginSelector| control::PluginTraffic {
        sent: traffic.sent,
        received: traffic.received,
        ports: traffic.ports.iter().copied().map(u32::from).collect(),
    };
    let variable = |(name, value): &(String, String)| control::HttpField { name: name.clone(), value: value.clone() };
    control::Plugin {
        namespace: name.namespace.to_string(),
        name: name.name.clone(),
        url: plugin.module.url.clone(),
        digest: plugin.module.digest.map(|digest| digest.0.to_vec()).unwrap_or_default(),
        phase: phase.into(),
        priority: plugin.priority,
        configuration: plugin.configuration.clone(),
        environment: plugin.environment.iter().map(variable).collect(),
        fails_open: plugin.fails_open,
        traffic: plugin.traffic.iter().map(traffic).collect(),
    }
}

pub(super) fn decode(message: &control::Plugins) -> Result<PluginsByName, WireError> {
    field::count("plugins", message.plugins.len(), PLUGINS_MAX)?;
    let mut plugins = PluginsByName::new();
    for record in &message.plugins {
        let object = WasmPlugin { selects: vec![Selector::All], plugin: Arc::new(plugin(record)?), pull_secret: None };
        if plugins.insert(name("plugins.name", &record.namespace, &record.name)?, object).is_some() {
            return Err(WireError::Duplicate { field: "plugins.name", value: record.name.clone() });
        }
    }
    Ok(plugins)
}

fn plugin(record: &control::Plugin) -> Result<Plugin, WireError> {
    const ENVIRONMENT: &str = "plugins.environment";
    field::count(ENVIRONMENT, record.environment.len(), VARIABLES_MAX)?;
    field::count("plugins.traffic", record.traffic.len(), TRAFFIC_MAX)?;
    let variable = |variable: &control::HttpField| {
        Ok::<_, WireError>((text(ENVIRONMENT, &variable.name)?, text(ENVIRONMENT, &variable.value)?))
    };
    let digest = match record.digest.as_slice() {
        [] => None,
        digest => {
            let missing = |_| WireError::Missing { field: "plugins.digest" };
            Some(Digest(digest.try_into().map_err(missing)?))
        }
    };
    let phase = match control::Phase::try_from(record.phase) {
        Ok(control::Phase::Authentication) => PluginPhase::Authentication,
        Ok(control::Phase::Authorization) => PluginPhase::Authorization,
        Ok(control::Phase::Stats) => PluginPhase::Stats,
        Ok(control::Phase::Last) => PluginPhase::Last,
        Err(_) => {
            let value = record.phase.into();
            let limit = i32::from(control::Phase::Stats).into();
            return Err(WireError::OutOfRange { field: "plugins.phase", value, limit });
        }
    };
    let configuration = bounded("plugins.configuration", &record.configuration, CONFIGURATION_LEN_MAX)?.to_owned();
    Ok(Plugin {
        module: Module { url: text("plugins.url", &record.url)?, digest },
        phase,
        priority: record.priority,
        configuration,
        environment: record.environment.iter().map(variable).collect::<Result<_, _>>()?,
        fails_open: record.fails_open,
        traffic: record.traffic.iter().map(decode_traffic_selector).collect::<Result<_, _>>()?,
    })
}

fn text(field: &'static str, text: &str) -> Result<String, WireError> {
    bounded(field, text, TEXT_LEN_MAX).map(str::to_owned)
}

fn decode_traffic_selector(record: &control::PluginTraffic) -> Result<PluginSelector, WireError> {
    const PORTS: &str = "plugins.traffic.ports";
    field::count(PORTS, record.ports.len(), TRAFFIC_MAX)?;
    let ports = record.ports.iter().map(|port| field::port(PORTS, *port)).collect::<Result<_, _>>()?;
    Ok(PluginSelector { sent: record.sent, received: record.received, ports })
}
