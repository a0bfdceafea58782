//! Conversion of a service's steering (shares, priorities and evacuations), and of its cluster-specific host names.

use std::sync::Arc;

use isthmus_model::decision::plan::WHOLE;
use isthmus_model::name::ServiceName;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::service::Claim;
use isthmus_model::view::{NamedCluster, Standing, Steering};

use super::decode::optional;
use crate::control::{self, standing};
use crate::error::WireError;
use crate::field;

pub(super) fn encode(steering: &Steering) -> control::Steering {
    let standing = |Standing { claim, evacuated }: Standing| {
        let claim = claim.map(|claim| match claim {
            Claim::Share(permille) => standing::Claim::Share(permille.into()),
            Claim::Priority(priority) => standing::Claim::Priority(priority.into()),
        });
        control::Standing { claim, evacuated }
    };
    let others = steering.others.iter().map(|(cluster, other)| (cluster.to_string(), standing(*other)));
    control::Steering { own: steering.own.map(standing), others: others.collect(), keeps_own: steering.keeps_own }
}

pub(super) fn decode(record: &control::Steering) -> Result<Arc<Steering>, WireError> {
    const OTHERS: &str = "services.steering.others";
    field::count(OTHERS, record.others.len(), NODES_MAX)?;
    let others = record.others.iter().map(|(cluster, other)| Ok((field::name(OTHERS, cluster)?, standing(other)?)));
    Ok(Arc::new(Steering {
        own: record.own.as_ref().map(standing).transpose()?,
        others: others.collect::<Result<_, WireError>>()?,
        keeps_own: record.keeps_own,
        ..Steering::default()
    }))
}

fn standing(record: &control::Standing) -> Result<Standing, WireError> {
    let claim = record.claim.map(|claim| match claim {
        standing::Claim::Share(permille) => {
            at_most("services.steering.share", permille, Claim::SHARE_MAX).map(Claim::Share)
        }
        standing::Claim::Priority(rank) => at_most("services.steering.priority", rank, u8::MAX).map(Claim::Priority),
    });
    Ok(Standing {
        claim: claim.transpose()?,
        evacuated: at_most("services.steering.evacuated", record.evacuated, WHOLE)?,
    })
}

fn at_most<T: TryFrom<u32> + Into<i64> + Copy + Ord>(
    field: &'static str,
    value: u32,
    limit: T,
) -> Result<T, WireError> {
    let within = T::try_from(value).ok().filter(|value| *value <= limit);
    within.ok_or(WireError::OutOfRange { field, value: value.into(), limit: limit.into() })
}

pub(super) fn encode_named(named: &NamedCluster) -> control::NamedCluster {
    let vip = named.vip.map(|vip| vip.to_string()).unwrap_or_default();
    control::NamedCluster { cluster: named.cluster.to_string(), is_own: named.is_own, vip }
}

pub(super) fn decode_named(
    service: &ServiceName,
    all: &[control::NamedCluster],
) -> Result<Vec<NamedCluster>, WireError> {
    const FIELD: &str = "services.named_clusters";
    field::count(FIELD, all.len(), NODES_MAX)?;
    let named = |record: &control::NamedCluster| {
        let vip = optional(&record.vip, |vip| field::address(FIELD, vip))?;
        Ok(NamedCluster::new(service, field::name(FIELD, &record.cluster)?, record.is_own, vip))
    };
    all.iter().map(named).collect()
}
