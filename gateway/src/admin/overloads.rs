//! The overloaded instances of services, in all clusters that have them.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api as api;
use isthmus_decision::overload::OverloadReport;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::exports::ExportsByCluster;

use crate::observe::state::AdminState;

/// Lists the clusters in which instances of `services` are overloaded. A cluster speaks only for its own exports.
pub(super) async fn overloads<'a>(
    state: &AdminState,
    registry: &Registry,
    services: impl IntoIterator<Item = &'a ServiceName>,
) -> Vec<api::Overload> {
    let own = &state.config.cluster;
    let mut wanted = BTreeSet::new();
    for service in services {
        // The view lacks the exports that this cluster may not call, and an evacuation moves calls to them too.
        let exports = registry.exports().get(service).into_iter().flat_map(ExportsByCluster::iter);
        let clusters = exports.map(|(cluster, _)| cluster).chain([own]);
        wanted.extend(clusters.map(|cluster| (service, cluster)));
    }

    let clusters = wanted.iter().map(|(_, cluster)| *cluster).collect();
    let mut reports = match &state.others {
        Some(others) => others.overloads(&clusters).await,
        None => Vec::new(),
    };
    reports.extend(state.live.overloads.list().into_iter().map(|report| (own.clone(), report)));
    reports.retain(|(cluster, report)| wanted.contains(&(&report.service, cluster)));
    sum_by_cluster(reports)
}

fn sum_by_cluster(reports: Vec<(ClusterName, OverloadReport)>) -> Vec<api::Overload> {
    let mut groups: BTreeMap<_, Vec<OverloadReport>> = BTreeMap::new();
    for (cluster, report) in reports {
        groups.entry((report.service.clone(), cluster)).or_default().push(report);
    }

    let sum = |((service, cluster), reports): (_, Vec<OverloadReport>)| api::Overload {
        service,
        cluster,
        instances: reports.iter().map(|report| report.instance).collect::<BTreeSet<_>>().len(),
        limit: reports.iter().map(|report| u64::from(report.limit)).sum(),
        admitted_per_second: reports.iter().map(|report| report.admitted_per_sec).sum(),
        shed_per_second: reports.iter().map(|report| report.shed_per_sec).sum(),
    };
    groups.into_iter().map(sum).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_that_two_gateways_report_counts_once() {
        let report = |instance| {
            let service = "shop/reviews".parse().expect("valid");
            let report = OverloadReport { service, instance, limit: 2, admitted_per_sec: 5.0, shed_per_sec: 2.5 };
            ("us-west".parse().expect("valid"), report)
        };
        let sums = sum_by_cluster([1, 1, 2].map(report).into());
        let expected = "2 instances in us-west get 15 calls/s, 6 at once; 33 % of their calls are shed";
        assert_eq!(sums.iter().map(ToString::to_string).collect::<Vec<_>>(), [expected]);
    }
}
