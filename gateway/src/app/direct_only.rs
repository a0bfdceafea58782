//! Converts a data directory that is direct only into settings, once, when it is opened.
//!
//! Its cluster has run without relays, proxies and virtual addresses for remote pods. An upgrade must not turn them on:
//! they could bypass a firewall, or change the addresses that clients know.

use std::sync::Arc;

use isthmus_config::GatewayConfig;
use isthmus_federation::data_dir::{DataDir, DataDirError};
use isthmus_model::links::paths::SidecarPath;

use crate::peering::paths::GatewayConnector;

/// The settings with which a gateway runs.
pub(super) struct EffectiveSettings {
    pub(super) config: Arc<GatewayConfig>,
    pub(super) connector: GatewayConnector,
    /// Not written into `config`, where it would count as the operator's word that the pods' addresses can be reached.
    pub(super) has_flat_network: bool,
}

/// Fills in the settings that the operator has left out.
pub(super) fn apply_defaults(
    mut config: Arc<GatewayConfig>,
    mut connector: GatewayConnector,
    data: &DataDir,
) -> Result<EffectiveSettings, DataDirError> {
    let is_direct_only = data.is_direct_only()?;
    if is_direct_only {
        let east_west = &mut Arc::make_mut(&mut config).east_west;
        east_west.relayed.get_or_insert(false);
        east_west.sidecars.get_or_insert(SidecarPath::Direct);
        connector = connector.without_environment_proxy();
    }
    Ok(EffectiveSettings { has_flat_network: config.flat_network.unwrap_or(is_direct_only), config, connector })
}
