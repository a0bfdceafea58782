//! Connections to the east-west ports of other gateways.

use isthmus_federation::dial::{Connect, Wire};
use isthmus_proxy::net::socket::connect_balanced;

/// Connects as data planes do: any gateway's address may be a load balancer's.
pub(crate) fn connector() -> Connect {
    Connect::from_fn(|address, segments| {
        Box::pin(async move { Ok(Box::new(connect_balanced(address, segments).await?) as Box<dyn Wire>) })
    })
}
