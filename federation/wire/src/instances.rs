//! Instances of headless services.

use isthmus_model::service::PORTS_PER_SERVICE_MAX;
use isthmus_model::service::headless::{INSTANCES_PER_SERVICE_MAX, NamedInstance, NamedInstances};

use crate::error::WireError;
use crate::field;
use crate::peer::Instance;

pub(crate) fn encode(instances: &[NamedInstance]) -> Vec<Instance> {
    let instance = |instance: &NamedInstance| Instance {
        hostname: instance.hostname.to_string(),
        address: instance.address.to_string(),
        ports: instance.ports.iter().map(|(service, own)| (u32::from(*service), u32::from(*own))).collect(),
        addressable: instance.addressable,
    };
    instances.iter().map(instance).collect()
}

pub(crate) fn decode(records: &[Instance]) -> Result<NamedInstances, WireError> {
    field::count("instances", records.len(), INSTANCES_PER_SERVICE_MAX)?;
    let port = |number: &u32| field::port("instances.ports", *number);
    let ports = |(service, own): (&u32, &u32)| Ok((port(service)?, port(own)?));
    let instance = |record: &Instance| {
        field::count("instances.ports", record.ports.len(), PORTS_PER_SERVICE_MAX)?;
        Ok(NamedInstance {
            hostname: field::name("instances.hostname", &record.hostname)?,
            address: field::address("instances.address", &record.address)?,
            ports: record.ports.iter().map(ports).collect::<Result<_, WireError>>()?,
            addressable: record.addressable,
        })
    };
    records.iter().map(instance).collect()
}
