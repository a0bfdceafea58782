//! Conversion of a data plane's notices about the clusters that its calls skip.

use isthmus_decision::plan::standby::{SkipNotice, SkipReason};
use isthmus_model::name::ClusterName;

use crate::error::WireError;
use crate::field;
use crate::observe::SkippedCluster;
use crate::observe::skipped_cluster::Reason;

/// The maximum number of notices in one report, which covers a second. Later calls repeat a notice that did not fit.
pub const NOTICES_MAX: usize = 256;

/// Encodes a notice.
#[must_use]
pub fn encode(notice: SkipNotice) -> SkippedCluster {
    let text = |cluster: Option<ClusterName>| cluster.map(|name| name.to_string()).unwrap_or_default();
    let (standby, reason) = notice.failover.unzip();
    let reason = match reason {
        None => Reason::Undecided,
        Some(SkipReason::OpenCall) => Reason::OpenCall,
        Some(SkipReason::NoInstance) => Reason::NoInstance,
        Some(SkipReason::Failing) => Reason::Failing,
        Some(SkipReason::Unreachable) => Reason::Unreachable,
        Some(SkipReason::Refusing) => Reason::Refusing,
        Some(SkipReason::HangProbe) => Reason::HangProbe,
    };
    SkippedCluster {
        service: notice.service.to_string(),
        cluster: text(notice.skipped),
        standby: text(standby.flatten()),
        reason: reason.into(),
    }
}

/// Decodes the notices of a report.
///
/// # Errors
/// An invalid name, or too many notices.
pub fn decode(records: &[SkippedCluster]) -> Result<Vec<SkipNotice>, WireError> {
    field::count("skipped", records.len(), NOTICES_MAX)?;
    records.iter().map(decode_one).collect()
}

fn decode_one(record: &SkippedCluster) -> Result<SkipNotice, WireError> {
    let cluster = |field, name: &str| (!name.is_empty()).then(|| field::name(field, name)).transpose();
    let standby = cluster("skipped.standby", &record.standby)?;
    let reason = match record.reason() {
        Reason::Undecided => None,
        Reason::OpenCall => Some(SkipReason::OpenCall),
        Reason::NoInstance => Some(SkipReason::NoInstance),
        Reason::Failing => Some(SkipReason::Failing),
        Reason::Unreachable => Some(SkipReason::Unreachable),
        Reason::Refusing => Some(SkipReason::Refusing),
        Reason::HangProbe => Some(SkipReason::HangProbe),
    };
    Ok(SkipNotice {
        service: field::name("skipped.service", &record.service)?,
        skipped: cluster("skipped.cluster", &record.cluster)?,
        failover: reason.map(|reason| (standby, reason)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_round_trips() {
        let west = "us-west".parse::<ClusterName>().ok();
        for (skipped, failover) in [
            (west.clone(), None),
            (west.clone(), Some((None, SkipReason::Unreachable))),
            (None, Some((west, SkipReason::Failing))),
        ] {
            let notice = SkipNotice { service: "shop/db".parse().expect("valid"), skipped, failover };
            assert_eq!(decode(&[encode(notice.clone())]).expect("valid"), [notice]);
        }
    }
}
