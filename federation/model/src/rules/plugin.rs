//! WebAssembly plug-ins that process the requests of selected workloads.
//!
//! The names and the order are those of Istio's `WasmPlugin` (`extensions.istio.io/v1alpha1`).

use std::cmp::Reverse;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::NamespacedName;
use crate::rules::selector::Selector;
use crate::value::digest::Digest;

/// Maximum number of plug-ins in one data plane. Each uses at most 32 MiB of memory, so 128 MiB in total.
pub const PLUGINS_MAX: usize = 4;
/// Maximum length of one plug-in's configuration, in bytes.
pub const CONFIGURATION_LEN_MAX: usize = 256 * 1024;
/// Maximum number of environment variables of one plug-in.
pub const VARIABLES_MAX: usize = 64;
/// Maximum length of a variable, a name or a URL, in bytes.
pub const TEXT_LEN_MAX: usize = 4 * 1024;
/// Maximum number of a plug-in's traffic selectors, and of ports in each.
pub const TRAFFIC_MAX: usize = 64;

/// A plug-in and the workloads that run it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WasmPlugin {
    /// The plug-in applies to workloads that match any of these selectors.
    pub selects: Vec<Selector>,
    /// The plug-in's settings.
    pub plugin: Arc<Plugin>,
    /// The Secret of its namespace with the login for its image's registry. Set only on gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_secret: Option<String>,
}

/// The text of a Secret's `.dockerconfigjson`. It is never stored or printed.
#[derive(Clone, PartialEq, Eq)]
pub struct PullSecret(pub Arc<str>);

impl std::fmt::Debug for PullSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PullSecret")
    }
}

/// The settings that a data plane needs to run a plug-in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plugin {
    /// The WebAssembly module.
    pub module: Module,
    /// The phase of request processing in which the plug-in runs.
    pub phase: PluginPhase,
    /// The order within a phase: higher priorities run first.
    pub priority: i32,
    /// `pluginConfig` as JSON, which the plug-in reads when it starts.
    pub configuration: String,
    /// The environment variables, as names and values.
    pub environment: Vec<(String, String)>,
    /// Whether requests bypass the plug-in when it fails.
    pub fails_open: bool,
    /// The requests that the plug-in sees. Empty means all.
    pub traffic: Vec<PluginSelector>,
}

/// A WebAssembly module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Module {
    /// The URL from which it is fetched.
    pub url: String,
    /// Its SHA-256 digest, by which data planes request it from their gateway. `None` until the gateway has fetched it.
    pub digest: Option<Digest>,
}

/// The phases of request processing in which plug-ins run, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PluginPhase {
    /// Before tokens are checked.
    Authentication,
    /// Before authorization policies are evaluated.
    Authorization,
    /// After authorization, and before plug-ins of the default phase.
    Stats,
    /// The default phase, after all others.
    #[default]
    Last,
}

/// Selects some of a workload's requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginSelector {
    /// Whether outbound requests are selected.
    pub sent: bool,
    /// Whether inbound requests are selected.
    pub received: bool,
    /// The destination ports. Empty means any port.
    pub ports: Vec<u16>,
}

impl Plugin {
    /// Whether the plug-in sees the workload's outbound (`is_sent`) or inbound requests on `port`.
    #[must_use]
    pub fn sees(&self, is_sent: bool, port: u16) -> bool {
        let is_meant = |traffic: &PluginSelector| {
            (if is_sent { traffic.sent } else { traffic.received })
                && (traffic.ports.is_empty() || traffic.ports.contains(&port))
        };
        self.traffic.is_empty() || self.traffic.iter().any(is_meant)
    }

    /// Returns the sort key that determines the order in which plug-ins run.
    #[must_use]
    pub fn sort_key<'a>(&self, name: &'a NamespacedName) -> (PluginPhase, Reverse<i32>, &'a NamespacedName) {
        (self.phase, Reverse(self.priority), name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_applies_to_traffic_that_matches_any_selector() {
        let traffic = |sent, received, ports: &[u16]| PluginSelector { sent, received, ports: ports.to_vec() };
        let mut plugin = Plugin {
            module: Module { url: String::new(), digest: None },
            phase: PluginPhase::Last,
            priority: 0,
            configuration: String::new(),
            environment: Vec::new(),
            fails_open: false,
            traffic: Vec::new(),
        };
        assert!(plugin.sees(true, 80) && plugin.sees(false, 80));
        plugin.traffic = vec![traffic(true, false, &[80]), traffic(false, true, &[])];
        assert_eq!(
            [(true, 80), (true, 81), (false, 81)].map(|(sent, port)| plugin.sees(sent, port)),
            [true, false, true]
        );
    }
}
