//! The effect of `data_residency` on the other clusters, and its problems.

use isthmus_api as api;
use isthmus_model::name::ClusterName;
use isthmus_model::rules::http::RouteRule;
use isthmus_model::rules::residency::ResidencyRule;
use isthmus_model::view::{RemoteCluster, ResidencyVerdict};
use isthmus_sources::PROBLEMS_MAX;

use super::{GatewaySnapshot, route_object};

/// The most clusters that one problem names.
const CLUSTERS_PER_PROBLEM_MAX: usize = 20;

impl GatewaySnapshot {
    pub(super) fn residency_rules(&self) -> Vec<api::ResidencyRule> {
        let describe = |rule: &ResidencyRule| {
            let is_allowed = |cluster: &ClusterName| {
                self.snapshot
                    .clusters
                    .get(cluster)
                    .is_some_and(|one| self.judge(rule, one) == ResidencyVerdict::Allowed)
            };
            let (allowed, excluded) = self.snapshot.clusters.keys().cloned().partition(is_allowed);
            api::ResidencyRule {
                name: rule.name.clone(),
                namespaces: rule.namespaces.iter().cloned().collect(),
                services: rule.services.iter().cloned().collect(),
                allowed,
                excluded,
            }
        };
        self.config.data_residency.rules().iter().map(describe).collect()
    }

    pub(super) fn residency_problems(&self) -> Vec<api::Problem> {
        let mut problems = Vec::new();
        for rule in self.config.data_residency.rules() {
            let about = |severity, why: String| {
                api::Problem::about(format!("data_residency rule {}", rule.name), severity, &why)
            };
            problems.extend(self.unbound_regions(rule).map(|why| about("warning", why)));
            problems.extend(self.self_named_clusters(rule).map(|why| about("warning", why)));
            problems.extend(self.unrecorded_names(rule).map(|why| about("warning", why)));
            problems.extend(self.unknown_clusters(rule).map(|why| about("notice", why)));
        }
        if !self.config.data_residency.is_empty() {
            problems.extend(self.forbidden_backends().take(PROBLEMS_MAX));
        }
        problems
    }

    fn judge(&self, rule: &ResidencyRule, cluster: &RemoteCluster) -> ResidencyVerdict {
        rule.judge(&self.registry, &cluster.name, &cluster.locality.region)
    }

    fn clusters_with(&self, rule: &ResidencyRule, verdict: ResidencyVerdict) -> Vec<&RemoteCluster> {
        self.snapshot
            .clusters
            .values()
            .map(AsRef::as_ref)
            .filter(|cluster| self.judge(rule, cluster) == verdict)
            .collect()
    }

    fn unbound_regions(&self, rule: &ResidencyRule) -> Option<String> {
        let clusters = self.clusters_with(rule, ResidencyVerdict::UnboundRegion);
        let RemoteCluster { name, locality, .. } = clusters.first()?;
        Some(format!(
            "it leaves out {}, whose region is not bound: check where each runs, and bind it as in `{} cluster set-region {name} {}`",
            listed(clusters.iter().map(|cluster| cluster.name.as_str())),
            self.administrator_command(),
            locality.region
        ))
    }

    fn self_named_clusters(&self, rule: &ResidencyRule) -> Option<String> {
        let clusters = self.clusters_with(rule, ResidencyVerdict::SelfNamed);
        let names = listed(clusters.iter().map(|cluster| cluster.name.as_str()));
        (!clusters.is_empty()).then(|| {
            format!(
                "it leaves out {names}, because a prefix matches only a name that an administrator is known to have given: \
                 check where each runs, and add its whole name to `clusters`"
            )
        })
    }

    /// Warns of prefixes that match only as long as a join token is on record.
    fn unrecorded_names(&self, rule: &ResidencyRule) -> Option<String> {
        if self.registry.terms().is_some() {
            return None;
        }
        let depends_on_token = |cluster: &&RemoteCluster| {
            !self.registry.is_administrator(&cluster.name)
                && rule.clusters.iter().all(|pattern| pattern.as_str() != cluster.name.as_str())
        };
        self.clusters_with(rule, ResidencyVerdict::Allowed).into_iter().find(depends_on_token)?;
        Some(format!(
            "its prefixes stop matching when the registry forgets the join tokens, a day after they expire. Binding any region \
             records who named each cluster: run `{} cluster set-region {} {}`",
            self.administrator_command(),
            self.config.cluster,
            self.config.locality.region
        ))
    }

    /// Reports listed names that no member has: a typo, or a name that a holder of an open join token could take.
    fn unknown_clusters(&self, rule: &ResidencyRule) -> Option<String> {
        let names = rule.clusters.iter().filter_map(|pattern| pattern.as_str().parse::<ClusterName>().ok());
        let unknown: Vec<ClusterName> = names.filter(|name| !self.snapshot.is_member(name)).collect();
        let names = listed(unknown.iter().map(ClusterName::as_str));
        (!unknown.is_empty())
            .then(|| format!("it allows {names}, which no member is called: compare it with `isthmus cluster list`"))
    }

    /// Reports the routes that would send covered calls to an external host.
    fn forbidden_backends(&self) -> impl Iterator<Item = api::Problem> {
        self.source.catalog.routes.iter().filter_map(|(name, route)| {
            let confined = self.config.data_residency.confine_route(route)?;
            let rule =
                confined.all_rules().flat_map(RouteRule::backends).find_map(|backend| backend.forbidding_rule())?;
            let why =
                format!("the data_residency rule {rule} keeps its calls from external hosts: remove that backend");
            Some(api::Problem {
                object: Some(route_object(name)),
                ..api::Problem::about("routes".to_owned(), "warning", &why)
            })
        })
    }
}

fn listed<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    let first = Vec::from_iter(names.by_ref().take(CLUSTERS_PER_PROBLEM_MAX)).join(", ");
    match names.count() {
        0 => first,
        further => format!("{first} and {further} more"),
    }
}
