//! Conversion of a service's steering (shares, priorities and evacuations), and of its cluster-specific host names.

use std::sync::Arc;
use std::time::Duration;

use isthmus_decision::plan::WHOLE;
use isthmus_model::name::ServiceName;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::{ClusterSteering, NamedCluster, Steering};

use super::decode::optional;
use crate::control::{self, cluster_steering::Claim};
use crate::error::WireError;
use crate::field;

pub(super) fn encode(steering: &Steering) -> control::Steering {
    // `gateway_count` and `bypass_permille` serve only calls that Kubernetes has sent to a gateway.
    let Steering { own, others, prefers_local, standby_after, gateway_count: _, bypass_permille: _ } = steering;

    control::Steering {
        own: own.map(encode_cluster),
        others: others.iter().map(|(cluster, other)| (cluster.to_string(), encode_cluster(*other))).collect(),
        prefers_local: *prefers_local,
        standby_after: standby_after.and_then(|after| after.as_millis().try_into().ok()),
    }
}

fn encode_cluster(ClusterSteering { claim, evacuated_permille }: ClusterSteering) -> control::ClusterSteering {
    let claim = claim.map(|claim| match claim {
        TrafficClaim::Share(permille) => Claim::Share(permille.into()),
        TrafficClaim::Priority(priority) => Claim::Priority(priority.into()),
    });
    control::ClusterSteering { claim, evacuated_permille }
}

pub(super) fn decode(record: &control::Steering) -> Result<Arc<Steering>, WireError> {
    const OTHERS: &str = "services.steering.others";
    field::count(OTHERS, record.others.len(), NODES_MAX)?;
    let others =
        record.others.iter().map(|(cluster, other)| Ok((field::name(OTHERS, cluster)?, decode_cluster(other)?)));
    Ok(Arc::new(Steering {
        own: record.own.as_ref().map(decode_cluster).transpose()?,
        others: others.collect::<Result<_, WireError>>()?,
        prefers_local: record.prefers_local,
        standby_after: record.standby_after.map(|millis| Duration::from_millis(millis.into())),
        gateway_count: 0,
        bypass_permille: 0,
    }))
}

fn decode_cluster(record: &control::ClusterSteering) -> Result<ClusterSteering, WireError> {
    let claim = record.claim.map(|claim| match claim {
        Claim::Share(permille) => {
            decode_bounded("services.steering.share", permille, TrafficClaim::SHARE_MAX).map(TrafficClaim::Share)
        }
        Claim::Priority(rank) => {
            decode_bounded("services.steering.priority", rank, u8::MAX).map(TrafficClaim::Priority)
        }
    });
    Ok(ClusterSteering {
        claim: claim.transpose()?,
        evacuated_permille: decode_bounded("services.steering.evacuated", record.evacuated_permille, WHOLE)?,
    })
}

fn decode_bounded<T: TryFrom<u32> + Into<i64> + Copy + Ord>(
    field: &'static str,
    value: u32,
    limit: T,
) -> Result<T, WireError> {
    let within = T::try_from(value).ok().filter(|value| *value <= limit);
    within.ok_or(WireError::OutOfRange { field, value: value.into(), limit: limit.into() })
}

pub(super) fn encode_named_cluster(named: &NamedCluster) -> control::NamedCluster {
    let vip = named.vip.map(|vip| vip.to_string()).unwrap_or_default();
    control::NamedCluster { cluster: named.cluster.to_string(), is_local: named.is_local, vip }
}

pub(super) fn decode_named_clusters(
    service: &ServiceName,
    all: &[control::NamedCluster],
) -> Result<Vec<NamedCluster>, WireError> {
    const FIELD: &str = "services.named_clusters";
    field::count(FIELD, all.len(), NODES_MAX)?;
    let named = |record: &control::NamedCluster| {
        let vip = optional(&record.vip, |vip| field::address(FIELD, vip))?;
        Ok(NamedCluster::new(service, field::name(FIELD, &record.cluster)?, record.is_local, vip))
    };
    all.iter().map(named).collect()
}
