//! Conversion of the selectors that a policy has in a sidecar's view.

use isthmus_model::rules::selector::Selector;

use crate::control::Scope;
use crate::error::WireError;
use crate::field;

pub(super) fn encode(selectors: &[Selector]) -> Vec<Scope> {
    let scope = |selector: &Selector| {
        let (waypoint, inner) = selector.split_waypoint();
        let ports = if let Selector::Ports(ports) = inner {
            ports.iter().copied().map(u32::from).collect()
        } else {
            Vec::new()
        };
        Scope { ports, waypoint: waypoint.map(ToString::to_string).unwrap_or_default() }
    };
    if selectors == [Selector::All] { Vec::new() } else { selectors.iter().map(scope).collect() }
}

pub(super) fn decode(scopes: &[Scope]) -> Result<Vec<Selector>, WireError> {
    let selector = |Scope { ports, waypoint }: &Scope| {
        let listed = ports.iter().map(|port| field::port("scopes.ports", *port)).collect::<Result<_, _>>()?;
        let waypoint = (!waypoint.is_empty()).then(|| field::name("scopes.waypoint", waypoint)).transpose()?;
        Ok(if ports.is_empty() { Selector::All } else { Selector::Ports(listed) }.with_waypoint(waypoint))
    };
    if scopes.is_empty() { Ok(vec![Selector::All]) } else { scopes.iter().map(selector).collect() }
}
