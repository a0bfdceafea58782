//! Conversion of the policies that a sidecar applies to its own calls to instances without a sidecar.

use std::sync::Arc;

use isthmus_model::name::ServiceName;
use isthmus_model::service::{ENDPOINTS_PER_SERVICE_MAX, PORTS_PER_SERVICE_MAX};
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{DirectPolicies, DirectPolicyIndex, GuardedInstances, Service};

use super::{AUTHORIZATIONS_MAX, Asked, SERVICES_PER_VIEW_MAX, authentication, authorization};
use crate::control;
use crate::error::WireError;
use crate::field;

/// The first version of the rule format with these policies.
pub const FORM: u32 = 9;

/// The most addresses of one service, with each port of each instance.
const ADDRESSES_MAX: usize = ENDPOINTS_PER_SERVICE_MAX * PORTS_PER_SERVICE_MAX;

/// Guarded instances by service.
pub(super) type Guarded = OrdMap<ServiceName, Arc<[GuardedInstances]>>;

/// Returns the guarded instances of a sidecar's `services`.
pub(super) fn for_sidecar(
    index: &DirectPolicyIndex<'_>,
    services: &OrdMap<ServiceName, Arc<Service>>,
    asked: &Asked,
) -> Guarded {
    let namespace = asked.workload.as_ref().map(|workload| &workload.namespace);
    let guarded = services.values().filter_map(|service| {
        let groups = index.guarded_instances(service, namespace);
        let groups = Some(groups).filter(|groups| !groups.is_empty())?;
        Some((service.name.clone(), groups.into_iter().map(within_limits).collect::<Arc<[_]>>()))
    });
    guarded.collect()
}

fn within_limits(group: GuardedInstances) -> GuardedInstances {
    let DirectPolicies { authorizations, authentications } = group.policies;
    let policies = DirectPolicies {
        authorizations: authorization::within_limit(authorizations),
        authentications: authentications.into_iter().take(AUTHORIZATIONS_MAX).collect(),
    };
    GuardedInstances { policies, ..group }
}

pub(super) fn encode(guarded: &Guarded) -> control::GuardedServices {
    let instances = |group: &GuardedInstances| control::GuardedInstances {
        addresses: group.addresses.iter().map(ToString::to_string).collect(),
        by_address: group.by_address,
        authorizations: Some(authorization::encode(&group.policies.authorizations)),
        authentications: Some(authentication::encode(&group.policies.authentications)),
    };
    let services = guarded.iter().map(|(name, groups)| control::GuardedService {
        name: name.to_string(),
        instances: groups.iter().map(instances).collect(),
    });
    control::GuardedServices { services: services.collect() }
}

pub(super) fn decode(message: &control::GuardedServices) -> Result<Guarded, WireError> {
    field::count("guarded", message.services.len(), SERVICES_PER_VIEW_MAX)?;
    let mut guarded = Guarded::new();
    for record in &message.services {
        field::count("guarded.instances", record.instances.len(), ADDRESSES_MAX)?;
        let groups = record.instances.iter().map(decode_instances).collect::<Result<_, _>>()?;
        if guarded.insert(field::name("guarded.name", &record.name)?, groups).is_some() {
            return Err(WireError::Duplicate { field: "guarded.name", value: record.name.clone() });
        }
    }
    Ok(guarded)
}

fn decode_instances(record: &control::GuardedInstances) -> Result<GuardedInstances, WireError> {
    const ADDRESSES: &str = "guarded.instances.addresses";
    field::count(ADDRESSES, record.addresses.len(), ADDRESSES_MAX)?;
    let addresses = record.addresses.iter().map(|address| field::socket_address(ADDRESSES, address));
    let policies = DirectPolicies {
        authorizations: record.authorizations.as_ref().map(authorization::decode).transpose()?.unwrap_or_default(),
        authentications: record.authentications.as_ref().map(authentication::decode).transpose()?.unwrap_or_default(),
    };
    Ok(GuardedInstances { addresses: addresses.collect::<Result<_, _>>()?, by_address: record.by_address, policies })
}
