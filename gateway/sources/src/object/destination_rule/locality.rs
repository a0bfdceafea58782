//! `localityLbSetting`: the localities that receive the local cluster's requests.

use std::collections::BTreeSet;

use isthmus_model::name::Label;
use isthmus_model::name::locality::Locality;
use isthmus_model::rules::traffic::{LocalityShare, PARTS_MAX};

use super::super::{FieldError, label};
use super::manifest::{DistributeSpec, FailoverSpec, LocalitySpec, PolicySpec};

const DISTRIBUTE: &str = "localityLbSetting.distribute";

/// Returns the first failover region and each locality's share, for clients in `own`.
pub(super) fn read(
    spec: LocalitySpec,
    own: Option<&Locality>,
    warnings: &mut Vec<FieldError>,
) -> Result<(Option<Label>, Vec<LocalityShare>), FieldError> {
    let LocalitySpec { enabled, failover, distribute, failover_priority } = spec;
    if enabled == Some(false) {
        let reason = "localityLbSetting.enabled: without locality settings, the nearest instances come first";
        warnings.push(FieldError::about("enabled", reason));
    }
    // The topology labels (region, zone, network and node) match the built-in order of proximity.
    if let Some(other) = failover_priority.iter().find(|name| !name.starts_with("topology.")) {
        let reason = format!("failoverPriority: {other:?} has no effect: the nearest instances come first");
        warnings.push(FieldError::about(other, reason));
    }
    let mut next = None;
    for FailoverSpec { from, to } in failover {
        let to = label("localityLbSetting.failover.to", &to)?;
        if own.is_some_and(|own| own.region.as_str() == from) {
            next = Some(to);
        }
    }
    let shares = shares(&distribute, own)?;
    Ok(if enabled == Some(false) { (None, Vec::new()) } else { (next, shares) })
}

/// Returns the localities that these policies name, each once.
pub(super) fn referenced_localities<'a>(policies: impl Iterator<Item = &'a PolicySpec>) -> Vec<LocalityShare> {
    let balancers = policies.flat_map(|policy| {
        policy.load_balancer.iter().chain(policy.port_level_settings.iter().flat_map(|port| &port.load_balancer))
    });
    let places = balancers.flat_map(|balancer| &balancer.locality_lb_setting).flat_map(|spec| {
        let divided = spec.distribute.iter().flat_map(|one| one.to.keys().chain([&one.from]));
        divided.chain(spec.failover.iter().flat_map(|one| [&one.from, &one.to]))
    });
    let places: BTreeSet<&String> = places.collect();
    places.into_iter().filter_map(|place| share(place, 0).ok()).take(PARTS_MAX).collect()
}

fn shares(spec: &[DistributeSpec], own: Option<&Locality>) -> Result<Vec<LocalityShare>, FieldError> {
    let from = spec.iter().map(|one| share(&one.from, 0)).collect::<Result<Vec<_>, _>>()?;
    let to = spec.iter().map(|one| {
        if one.to.values().map(|percent| u64::from(*percent)).sum::<u64>() != 100 {
            let reason = format!("{DISTRIBUTE}: the shares from {:?} must add up to 100", one.from);
            return Err(FieldError::about(&one.from, reason));
        }
        one.to.iter().map(|(place, percent)| share(place, percent * 10)).collect()
    });
    let mut to = to.collect::<Result<Vec<Vec<LocalityShare>>, _>>()?;
    let Some((own, from)) = own.and_then(|own| Some((own, LocalityShare::of(&from, own)?))) else {
        return Ok(Vec::new());
    };
    let mut shares = to.swap_remove(from);
    if let Some(own) = LocalityShare::of(&shares, own) {
        shares[own].own = true;
    }
    Ok(shares)
}

/// Parses the locality of a share: `region/zone/*`, `region/*` or `*`.
fn share(place: &str, permille: u32) -> Result<LocalityShare, FieldError> {
    let mut parts = place.split('/').map(|part| match part {
        "*" => Ok(None),
        name => label(DISTRIBUTE, name).map(Some),
    });
    let mut next = || parts.next().transpose().map(Option::flatten);
    let region = next()?;
    let zone = next()?;
    let rest = next()?;
    if rest.is_some() || (region.is_none() && zone.is_some()) {
        let reason = format!("{DISTRIBUTE}: {place:?} is not a locality: write region/zone/*, region/* or *");
        return Err(FieldError::about(place, reason));
    }
    Ok(LocalityShare { region, zone, own: false, permille })
}
