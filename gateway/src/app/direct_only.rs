//! Converts a data directory that is direct only into settings, once, when it is opened.
//!
//! Its cluster has run without relays, proxies and virtual addresses for remote pods. An upgrade must not turn them on:
//! they could bypass a firewall, or change the addresses that clients know.

use std::sync::Arc;

use isthmus_config::GatewayConfig;
use isthmus_federation::data_dir::{DataDir, DataDirError};
use isthmus_model::links::paths::SidecarPath;

use crate::peering::paths::GatewayConnector;

/// Fills in the settings that the operator has left out, if `data` is direct only.
pub(super) fn apply_defaults(
    mut config: Arc<GatewayConfig>,
    connector: GatewayConnector,
    data: &DataDir,
) -> Result<(Arc<GatewayConfig>, GatewayConnector), DataDirError> {
    if !data.is_direct_only()? {
        return Ok((config, connector));
    }

    let settings = Arc::make_mut(&mut config);
    settings.east_west.relayed.get_or_insert(false);
    settings.east_west.sidecars.get_or_insert(SidecarPath::Direct);
    settings.flat_network.get_or_insert(true);
    Ok((config, connector.without_environment_proxy()))
}
