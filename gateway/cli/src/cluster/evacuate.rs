//! `isthmus cluster evacuate`: moves a cluster's calls away in steps, and compares error rates with the rates before
//! the evacuation.
//!
//! The registry stores only the current percentage, so an interrupted command leaves the evacuation at its last step.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_api::{Calls, EvacuatedService, EvacuationPlan, MembershipChange, Overload, Sum, TrafficReport};
use isthmus_config::duration;
use isthmus_model::name::ClusterName;
use tokio::time::{Instant, sleep};

use super::{ask, change};
use crate::client::unreadable;
use crate::table::Table;
use crate::{Asker, CliError, notify};

pub(super) const EXAMPLES: &str = "\
It first lists the services that no other cluster has, which stay, and those that would have too few instances.
If more calls fail or are denied than before, or another cluster is overloaded and refuses them, it
takes all steps back and exits with 1. Run it in a cluster that administers the federation: other
clusters see only the calls that begin or end in them.

Examples:
  isthmus cluster evacuate us-west --dry-run
  isthmus cluster evacuate us-west
  isthmus cluster evacuate us-west --percent 50 --step 10 --interval 1m
  isthmus cluster evacuate us-west --undo";

/// The interval at which errors are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The seconds over which a report's rates are averaged.
const REPORT_WINDOW_SECS: f64 = 10.0;
/// The time after a step until traffic reports contain no earlier calls: the 10 s window plus the reporting delays of
/// sidecars and gateways.
const REPORT_SETTLE_TIME: Duration = Duration::from_secs(18);
/// The minimum number of failed calls for a rollback. It is below the five failures after which an instance is ejected.
const ROLLBACK_FAILURES_MIN: f64 = 2.5;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The cluster
    cluster: ClusterName,
    /// The part of its calls that is to go elsewhere
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=100))]
    percent: u8,
    /// The percentage that one step moves
    #[arg(long, value_name = "PERCENT", default_value_t = 25, value_parser = clap::value_parser!(u8).range(1..=100))]
    step: u8,
    /// How long errors are watched after each step
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration::parse)]
    interval: Duration,
    /// By how many percentage points the errors of a service's moved calls, or its shed calls, may rise
    #[arg(long, value_name = "POINTS", default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=100))]
    max_error_rise: u8,
    /// Only list the services
    #[arg(long)]
    dry_run: bool,
    /// Let all calls come back at once
    #[arg(long, conflicts_with_all = ["percent", "step", "interval", "max_error_rise", "dry_run"])]
    undo: bool,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let cluster = &args.cluster;
    if args.undo {
        return change(asker, cluster, &MembershipChange::Evacuate { percent: 0 }).await;
    }
    let answer = asker.client.get(&plan_path(cluster)).await?;
    let plan: EvacuationPlan = serde_json::from_value(answer.clone()).map_err(|error| unreadable(&error))?;
    asker.print(answer, |plan| describe_plan(plan, args.percent))?;
    if args.dry_run {
        return Ok(());
    }
    let before = ErrorRates::read(asker, &plan).await?;
    notify(format_args!("before: {}", before.summary(cluster)));
    let mut percent = plan.evacuated_percent;
    let mut changed_at = Instant::now();
    while percent != args.percent {
        percent = args.percent.clamp(percent.saturating_sub(args.step), percent + args.step);
        ask(asker, cluster, &MembershipChange::Evacuate { percent }).await?;
        changed_at = Instant::now();
        if let Err(reason) = watch_errors(asker, args, &plan, &before, percent).await {
            let percent = plan.evacuated_percent;
            let returned = match ask(asker, cluster, &MembershipChange::Evacuate { percent }).await {
                Ok(_) => format!("{cluster} is back at {percent} % evacuated"),
                Err(error) => {
                    format!("run `isthmus cluster evacuate {cluster} --undo`, because the rollback failed: {error}")
                }
            };
            return Err(CliError::Failed(format!("{reason}; {returned}")));
        }
    }
    let state = match percent {
        100 => describe_remaining_calls(asker, &plan, changed_at).await,
        _ => format!("is {percent} % evacuated."),
    };
    notify(format_args!("{cluster} {state}\nTo undo: isthmus cluster evacuate {cluster} --undo"));
    Ok(())
}

/// Returns a message on whether a fully evacuated cluster still gets calls. First waits until traffic reports cover
/// only the time since the last step: the 10 s window of an earlier report can end before that step, so even an empty
/// report proves nothing.
async fn describe_remaining_calls(asker: &Asker, plan: &EvacuationPlan, changed_at: Instant) -> String {
    if let Some(wait) = REPORT_SETTLE_TIME.checked_sub(changed_at.elapsed()) {
        notify(format_args!("waiting {:.0} s for reports of the remaining calls ...", wait.as_secs_f64().ceil()));
        sleep(wait).await;
    }
    match fetch_traffic(asker)
        .await
        .map(|report| (remaining_calls_table(&report, plan), report.silent_gateways.join(", ")))
    {
        Err(error) => format!("is set to 100 % evacuated, but its traffic report cannot be read: {error}"),
        Ok((Some(arrivals), _)) => format!("is set to 100 % evacuated, but {arrivals}"),
        Ok((None, silent)) if silent.is_empty() => {
            "is 100 % evacuated: no calls to its exports were reported in the last 10 s.".to_owned()
        }
        Ok((None, silent)) => format!("is 100 % evacuated, unless it gets calls that only {silent} could report."),
    }
}

/// Returns a table of the calls that the cluster's exports still serve, by caller, or `None` if there are no such
/// calls.
fn remaining_calls_table(report: &TrafficReport, plan: &EvacuationPlan) -> Option<String> {
    let exports: BTreeMap<_, _> =
        plan.services.iter().map(|one| (one.service.to_string(), one.ready_elsewhere > 0)).collect();
    let mut all = Sum::default();
    let mut rows = BTreeMap::<_, Sum>::new();
    for calls in report
        .calls
        .iter()
        .filter(|calls| calls.per_second > 0.0 && calls.cluster.as_deref() == Some(plan.cluster.as_str()))
    {
        let Some(service) = calls.service.as_ref().and_then(|name| exports.get_key_value(name)) else { continue };
        rows.entry((&calls.source, &calls.source_cluster, service)).or_default().add(calls);
        all.add(calls);
    }
    let mut table = Table::new(&["CALLER", "IN", "SERVICE", "CALLS/S", "LIKELY CAUSE"]);
    for ((source, cluster, (service, can_move)), sum) in &rows {
        let cause = match source {
            _ if !**can_move => "no other cluster has the service",
            None => "a client without a sidecar calls the instance directly",
            Some(_) if cluster.as_deref() == Some(plan.cluster.as_str()) => "a local name",
            Some(_) => "the name of this cluster or of an instance",
        };
        let [source, cluster] = [source, cluster].map(|name| (*name).clone().unwrap_or_default());
        table.row([source, cluster, (*service).clone(), sum.rate(), cause.to_owned()]);
    }
    (!rows.is_empty()).then(|| format!("{} calls/s still arrive:\n\n{table}", all.rate()))
}

async fn fetch_traffic(asker: &Asker) -> Result<TrafficReport, CliError> {
    serde_json::from_value(asker.client.get("/v1/traffic").await?).map_err(|error| unreadable(&error))
}

fn plan_path(cluster: &ClusterName) -> String {
    format!("/v1/clusters/{cluster}/evacuation")
}

async fn fetch_overloads(asker: &Asker, cluster: &ClusterName) -> Result<Vec<Overload>, CliError> {
    let answer = asker.client.get(&plan_path(cluster)).await?;
    let plan: EvacuationPlan = serde_json::from_value(answer).map_err(|error| unreadable(&error))?;
    Ok(plan.overloads)
}

/// Describes another cluster whose share of shed calls exceeds that at the time of `plan` by more than `allowed`. Error
/// rates do not show these calls, because the evacuated cluster answers them.
fn describe_new_overload(overloads: &[Overload], plan: &EvacuationPlan, allowed: f64) -> Option<String> {
    let share_before = |now: &Overload| {
        let before = plan.overloads.iter().find(|old| old.service == now.service && old.cluster == now.cluster);
        before.map_or(0.0, Overload::shed_share)
    };
    let mut elsewhere = overloads.iter().filter(|overload| overload.cluster != plan.cluster);
    let risen = elsewhere.find(|overload| overload.shed_share() > share_before(overload) + allowed)?;
    Some(format!("{} is overloaded: {risen}", risen.service))
}

/// Watches error rates and overloads for one interval. Returns the reason for a rollback as the error.
async fn watch_errors(
    asker: &Asker,
    args: &Args,
    plan: &EvacuationPlan,
    before: &ErrorRates,
    percent: u8,
) -> Result<(), String> {
    let began = Instant::now();
    loop {
        sleep(POLL_INTERVAL.min(args.interval)).await;
        let now = ErrorRates::read(asker, plan).await;
        let overloads = fetch_overloads(asker, &args.cluster).await.unwrap_or_default();

        let allowed = f64::from(args.max_error_rise) / 100.0;
        let error_increase = || now.as_ref().ok()?.describe_error_increase(before, allowed);
        if let Some(reason) = describe_new_overload(&overloads, plan, allowed).or_else(error_increase) {
            return Err(format!("at {percent} %, {reason}"));
        }
        if began.elapsed() >= args.interval {
            let now = now.map_err(|error| format!("at {percent} %, the error rate cannot be read: {error}"))?;
            notify(format_args!("set to {percent:>3} % evacuated: {}", now.summary(&args.cluster)));
            return Ok(());
        }
    }
}

/// Lists the services that need attention, and counts the others.
fn describe_plan(plan: &EvacuationPlan, percent: u8) -> String {
    let mut table = Table::new(&["SERVICE", "READY HERE", "ELSEWHERE", "EFFECT"]);
    let mut noted = 0;
    for one @ EvacuatedService { service, ready, ready_elsewhere } in &plan.services {
        let effect = match one.overload_factor(percent) {
            Some(load) => format!("too few instances: each gets {load:.1} times its calls"),
            None if plan.confined.contains(service) => "this cluster's calls stay: data residency".to_owned(),
            None if *ready_elsewhere == 0 => "stays: it exists nowhere else".to_owned(),
            None => continue,
        };
        table.row([service.to_string(), ready.to_string(), ready_elsewhere.to_string(), effect]);
        noted += 1;
    }
    let cluster = &plan.cluster;
    let all = plan.services.len();
    let table = if noted > 0 { format!("\n{table}\n") } else { String::new() };
    format!(
        "{} of the {all} services that {cluster} exports have enough instances elsewhere.\n\
         Calls by local names move only if their Service has the annotation isthmus.dev/failover: clusterset.\n{table}",
        all - noted
    )
}

/// Recent call and failure rates of the services that have ready instances in other clusters.
#[derive(Default)]
struct ErrorRates {
    /// By service: the totals of all calls, and of the calls not served by the evacuated cluster.
    services: BTreeMap<String, [Sum; 2]>,
    all: [Sum; 2],
    unreachable_gateways: Vec<String>,
}

impl ErrorRates {
    async fn read(asker: &Asker, plan: &EvacuationPlan) -> Result<Self, CliError> {
        Ok(Self::from_report(fetch_traffic(asker).await?, plan))
    }

    fn from_report(
        TrafficReport { calls, silent_gateways: unreachable_gateways, .. }: TrafficReport,
        plan: &EvacuationPlan,
    ) -> Self {
        let movable =
            plan.services.iter().filter(|one| one.ready_elsewhere > 0 || plan.confined.contains(&one.service));
        let services = movable.map(|one| (one.service.to_string(), Default::default())).collect();
        let mut errors = Self { services, unreachable_gateways, ..Self::default() };
        for row @ Calls { service, cluster, .. } in &calls {
            let Some(sums) = service.as_ref().and_then(|service| errors.services.get_mut(service)) else { continue };
            let counted = if cluster.as_deref() == Some(plan.cluster.as_str()) { 1 } else { 2 };
            sums.iter_mut().take(counted).chain(errors.all.iter_mut().take(counted)).for_each(|sum| sum.add(row));
        }
        errors
    }

    fn summary(&self, cluster: &ClusterName) -> String {
        let [all, elsewhere] = &self.all;
        let here = 100.0 * (all.per_second - elsewhere.per_second) / all.per_second.max(f64::MIN_POSITIVE);
        let silent =
            self.unreachable_gateways.iter().map(|gateway| format!("; no report from {gateway}")).collect::<String>();
        let denied = match all.denied_per_second > 0.0 {
            true => format!("; denied: {:.1} %", 100.0 * all.denials()),
            false => String::new(),
        };
        format!("{} calls/s, {here:.0} % of them to {cluster}; errors: {}{denied}{silent}", all.rate(), all.errors())
    }

    /// Describes a service whose calls fail or are denied in other clusters more often than `before`. Calls to the
    /// evacuated cluster are excluded: outlier detection sends most calls back there, which would hide the failures.
    fn describe_error_increase(&self, before: &Self, allowed: f64) -> Option<String> {
        self.services.iter().find_map(|(service, [_, elsewhere])| {
            let before = before.services.get(service)?;
            let calls = format!("of the calls of {service}");
            if let Some([now, usual]) = risen_percent(Sum::failures, before, elsewhere, allowed) {
                return Some(format!("{now:.1} % {calls} fail in other clusters, and {usual:.1} % did before"));
            }
            let [now, usual] = risen_percent(Sum::denials, before, elsewhere, allowed)?;
            Some(format!("{now:.1} % {calls} are denied in other clusters, and {usual:.1} % were before"))
        })
    }
}

/// Returns the `share` of the calls `now` and the highest one `before`, in percent, if it has risen by more than
/// `allowed` plus statistical noise.
fn risen_percent(share: fn(&Sum) -> f64, before: &[Sum], now: &Sum, allowed: f64) -> Option<[f64; 2]> {
    let usual = before.iter().map(share).fold(0.0, f64::max);
    let calls = now.per_second * REPORT_WINDOW_SECS;
    let by_chance = 3.0 * (calls * usual * (1.0 - usual)).max(0.0).sqrt();
    let has_risen = calls * share(now) > ROLLBACK_FAILURES_MIN.max(calls * (usual + allowed) + by_chance);
    has_risen.then(|| [100.0 * share(now), 100.0 * usual])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> EvacuationPlan {
        let service = |(name, ready, ready_elsewhere): (&str, u32, u32)| EvacuatedService {
            service: name.parse().expect("valid"),
            ready,
            ready_elsewhere,
        };
        let services = [("shop/db", 1, 0), ("shop/ratings", 6, 2), ("shop/reviews", 3, 3)].map(service).into();
        EvacuationPlan {
            cluster: "us-west".parse().expect("valid"),
            evacuated_percent: 0,
            services,
            confined: Vec::new(),
            overloads: Vec::new(),
        }
    }

    #[test]
    fn evacuation_plan_lists_services_with_no_or_too_few_instances_elsewhere() {
        let text = describe_plan(&plan(), 100);
        assert!(text.starts_with("1 of the 3 services") && !text.contains("reviews"), "{text}");
        assert!(text.contains("it exists nowhere else") && text.contains("each gets 4.0 times"), "{text}");
        assert!(!describe_plan(&plan(), 25).contains("ratings"));
    }

    #[test]
    fn only_a_new_or_growing_overload_of_another_cluster_stops_the_evacuation() {
        let overload = |cluster: &str, shed_per_second| Overload {
            service: "shop/reviews".parse().expect("valid"),
            cluster: cluster.parse().expect("valid"),
            instances: 3,
            limit: 12,
            admitted_per_second: 90.0,
            shed_per_second,
        };
        let plan = EvacuationPlan { overloads: vec![overload("eu-central", 10.0)], ..plan() };
        for (cluster, shed, stops) in [
            ("us-east", 10.0, true),
            ("us-east", 1.0, false),
            ("us-west", 10.0, false),
            ("eu-central", 11.0, false),
            ("eu-central", 30.0, true),
        ] {
            let reason = describe_new_overload(&[overload(cluster, shed)], &plan, 0.02);
            assert_eq!(reason.is_some(), stops, "{cluster} sheds {shed}");
        }
    }

    #[test]
    fn error_rise_is_reported_only_for_significant_failures_of_moved_calls() {
        let errors = |rows: &[(&str, &str, f64, f64)]| {
            let row = |(service, cluster, per_second, failed_per_second): &(&str, &str, f64, f64)| Calls {
                service: Some((*service).to_owned()),
                cluster: Some((*cluster).to_owned()),
                per_second: *per_second,
                failed_per_second: *failed_per_second,
                ..Calls::default()
            };
            ErrorRates::from_report(
                TrafficReport { calls: rows.iter().map(row).collect(), ..TrafficReport::default() },
                &plan(),
            )
        };
        let before = errors(&[("shop/reviews", "us-west", 100.0, 0.0), ("shop/ratings", "us-west", 10.0, 2.0)]);
        for (rows, has_risen) in [
            (&[("shop/reviews", "us-west", 99.5, 0.0), ("shop/reviews", "us-east", 0.5, 0.5)][..], true),
            (&[("shop/reviews", "us-east", 100.0, 1.0)], false),
            (&[("shop/reviews", "us-east", 0.2, 0.2)], false),
            (&[("shop/ratings", "us-east", 2.0, 0.7)], false),
            (&[("shop/ratings", "us-east", 10.0, 5.0)], true),
            (&[("shop/db", "us-east", 10.0, 10.0)], false),
        ] {
            assert_eq!(errors(rows).describe_error_increase(&before, 0.02).is_some(), has_risen, "{rows:?}");
        }
    }

    #[test]
    fn denials_stop_the_evacuation_unless_they_were_as_common_before() {
        let rates = |cluster: &str, denied_per_second| {
            let service = Some("shop/reviews".to_owned());
            let cluster = Some(cluster.to_owned());
            let calls = vec![Calls { service, cluster, per_second: 100.0, denied_per_second, ..Calls::default() }];
            ErrorRates::from_report(TrafficReport { calls, ..TrafficReport::default() }, &plan())
        };
        let reason = rates("us-east", 20.0).describe_error_increase(&rates("us-west", 0.0), 0.02);
        let expected = "20.0 % of the calls of shop/reviews are denied in other clusters, and 0.0 % were before";
        assert_eq!(reason.as_deref(), Some(expected));
        assert_eq!(rates("us-east", 20.0).describe_error_increase(&rates("us-west", 20.0), 0.02), None);
    }
}
