//! `isthmus status`.

use std::fmt::Write as _;

use isthmus_api::{
    ClusterLoss, DeniedCalls, Event, Issuance, Member, RegistryState, ResidencyRule, Role, Status, UnboundVip, Vips,
    WithoutLandlock, time,
};

use super::table::printable;
use super::top::reasons;

pub(super) const EXAMPLES: &str = "\
On a machine without a gateway, the default is the kubeconfig's current context.

Examples:
  isthmus status
  isthmus --admin http://127.0.0.1:15000 status
  isthmus status -o json | jq .registry.stale_for_ms";

/// The maximum number of clusters, services or events in one list of the output.
const LISTED_MAX: usize = 5;

pub(super) fn table(status: &Status) -> String {
    let Status { registry, clusters, .. } = status;
    let unknown = if clusters.unknown == 0 { String::new() } else { format!(", {} not heard yet", clusters.unknown) };
    let problems = match status.problems {
        0 => "none".to_owned(),
        count => format!("{count}: see `isthmus problem list`"),
    };
    let stale = status
        .services_stale_for_ms
        .map_or_else(String::new, |millis| format!("; the Kubernetes API has not answered for {}", time::span(millis)));
    let own = [
        ("federation", status.federation.to_string()),
        ("cluster", format!("{} in {}", status.cluster, status.locality)),
        ("gateway", format!("{}, node {}, isthmus {}", status.gateway, registry.node, status.version)),
        ("registry", registry_line(registry)),
        ("agreement", agreement_line(registry)),
        ("survives", format!("registry: {}", printable(&status.survives))),
    ];
    let losses = status
        .losses
        .iter()
        .flat_map(|losses| cluster_loss_lines(losses, &status.data_residency))
        .map(|line| ("", line));
    let ongoing = status.ongoing.iter().flat_map(|events| ongoing_event_lines(events));
    let ongoing = std::iter::once("failovers").chain(std::iter::repeat("")).zip(ongoing);
    let denied = truncate_list(status.denied.iter().map(denied_line), "isthmus top");
    let denied = std::iter::once("denied").chain(std::iter::repeat("")).zip(denied);
    let residency =
        std::iter::once("residency").chain(std::iter::repeat("")).zip(status.data_residency.iter().map(residency_line));
    let others = [
        ("issuance", issuance_line(&status.issuance)),
        ("clusters", format!("{} up, {} down{unknown}", clusters.up, clusters.down)),
        ("exports", format!("{} of this cluster, {} in the federation{stale}", status.exports, status.services)),
        ("addresses", addresses_line(&status.vips)),
        ("problems", problems),
    ];
    let registry_problems = registry.problems.iter().map(|problem| ("", printable(problem)));
    let plugins = landlock_line(&status.without_landlock).map(|line| ("plug-ins", line));
    let fences = fence_lines(status).map(|line| ("fenced", line));
    let definitions = status.missing_definitions.iter().map(|missing| ("kubernetes", printable(missing)));
    let lines = own.into_iter().chain(losses).chain(fences).chain(definitions).chain(ongoing).chain(denied);
    let lines = lines.chain(residency).chain(others);
    lines.chain(registry_problems).chain(plugins).fold(String::new(), |mut text, (name, value)| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name:<11} {value}");
        text
    })
}

fn fence_lines(status: &Status) -> impl Iterator<Item = String> {
    let own = status.is_fenced.then(|| "this cluster, so the others refuse it and only seem to be down".to_owned());
    let others = status.fenced.iter().map(|fence| {
        let why = printable(fence.fenced_because.as_deref().unwrap_or_default());
        format!("{}, by {} at {}: {why}", fence.cluster, fence.by, time::moment(fence.at))
    });
    own.into_iter().chain(others)
}

/// Returns the output lines that say whether the exported services survive the loss of each cluster.
fn cluster_loss_lines(losses: &[ClusterLoss], rules: &[ResidencyRule]) -> Vec<String> {
    let describe = |ClusterLoss { cluster, only_there, only_through, overloaded }: &ClusterLoss| {
        let cut_off = only_through.iter().map(|service| match only_there.contains(service) {
            true => format!("{service} is ready elsewhere only behind its relays"),
            false => format!("{service} is reached only through its relays"),
        });
        let lost = only_there.iter().filter(|service| !only_through.contains(service)).map(|service| {
            let covers =
                |rule: &&ResidencyRule| rule.namespaces.contains(&service.namespace) || rule.services.contains(service);
            match rules.iter().filter(covers).find(|rule| !rule.excluded.contains(cluster)) {
                Some(rule) => format!("{service} is ready only there within the rule {}", rule.name),
                None => format!("{service} is ready only there"),
            }
        });
        let loads = overloaded.iter().filter_map(|one| {
            Some(format!("{} would carry {:.1} times its load", one.service, one.overload_factor(100)?))
        });
        let risks =
            truncate_list(lost.chain(cut_off).chain(loads), &format!("isthmus cluster evacuate {cluster} --dry-run"));
        (!risks.is_empty()).then(|| format!("exports: not the loss of {cluster}: {}", risks.join("; ")))
    };
    let mut lines = truncate_list(losses.iter().filter_map(describe), "isthmus status -o json");
    if losses.iter().any(|loss| describe(loss).is_none()) {
        let which = if lines.is_empty() { "one" } else { "other" };
        lines.push(format!("exports: the loss of any {which} cluster, by their instances; try the calls with `isthmus cluster test-failover`"));
    }
    lines
}

fn denied_line(row: &DeniedCalls) -> String {
    let DeniedCalls { calls, denied, .. } = row;
    let place = |cluster: &Option<String>| cluster.as_ref().map(|cluster| format!(" in {cluster}")).unwrap_or_default();
    let caller = format!("{}{}", row.source.as_deref().unwrap_or("outside"), place(&row.source_cluster));
    let called = format!("{}{}", row.service.as_deref().unwrap_or("an unknown destination"), place(&row.cluster));
    printable(&format!("{denied} of {calls} recent calls from {caller} to {called} ({})", reasons(&row.denied_by)))
}

fn residency_line(ResidencyRule { name, namespaces, services, allowed, excluded }: &ResidencyRule) -> String {
    let listed = |all: Vec<String>| truncate_list(all.into_iter(), "isthmus status -o json").join(", ");
    let covered = namespaces.iter().map(ToString::to_string).chain(services.iter().map(ToString::to_string));
    let covered = listed(covered.collect());
    let allowed =
        listed(std::iter::once("this cluster".to_owned()).chain(allowed.iter().map(ToString::to_string)).collect());
    match listed(excluded.iter().map(ToString::to_string).collect()).as_str() {
        "" => format!("{name}: calls to {covered} go only to {allowed}"),
        excluded => format!("{name}: calls to {covered} go only to {allowed}; not to {excluded}"),
    }
}

fn ongoing_event_lines(events: &[Event]) -> Vec<String> {
    let mut events = Vec::from_iter(events);
    events.sort_by_key(|event| event.key.service.is_some());
    let line = |event: &&Event| {
        let service = event.key.service.as_ref().map(|service| format!("{service}: ")).unwrap_or_default();
        printable(&(service + &event.text))
    };
    if events.is_empty() {
        vec!["none".to_owned()]
    } else {
        truncate_list(events.iter().map(line), "isthmus event list")
    }
}

/// Returns the first `LISTED_MAX` items. If there are more, adds a line with the `command` that shows all.
fn truncate_list(mut all: impl Iterator<Item = String>, command: &str) -> Vec<String> {
    let mut first: Vec<String> = all.by_ref().take(LISTED_MAX).collect();
    if let further @ 1.. = all.count() {
        first.push(format!("and {further} more: see `{command}`"));
    }
    first
}

fn registry_line(registry: &RegistryState) -> String {
    let role = match registry.role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "stopped, see the log",
    };
    let leader =
        registry.leader.as_ref().map_or_else(|| "no leader known".to_owned(), |m| format!("led by {}", member(m)));
    let voters = registry.voters.len();
    let learners = registry.learners.len();
    let RegistryState { term, applied, last_log, .. } = registry;
    format!(
        "{role}; {leader}, term {term}; voters {voters}, learners {learners}; applied {applied} of {last_log} entries"
    )
}

fn agreement_line(registry: &RegistryState) -> String {
    match (registry.stale_since, registry.stale_for_ms) {
        (Some(since), Some(age)) => {
            // The text fits both an election and a lost quorum, which cannot be distinguished yet.
            format!("agreed state is {} old: no leader with a quorum since {}", time::span(age), time::moment(since))
        }
        _ => {
            let signed = if registry.signed { "signed" } else { "not signed yet" };
            format!("current, revision {}; changes are {signed}", registry.revision)
        }
    }
}

fn issuance_line(issuance: &Issuance) -> String {
    let own = issuance.own_certificates_end.map(|end| format!("; own certificates end {}", time::moment(end)));
    let own = own.unwrap_or_default();
    let waits = match (issuance.waiting, issuance.longest_wait_ms) {
        (0, _) | (_, None) => "nothing waits for the root".to_owned(),
        (1, Some(wait)) => format!("1 gateway waits for the root, for {}: see `isthmus csr list`", time::span(wait)),
        (count, Some(wait)) => {
            format!("{count} gateways wait for the root, for up to {}: see `isthmus csr list`", time::span(wait))
        }
    };
    match issuance.offline {
        Some(true) => format!("root's key offline; {waits}{own}"),
        Some(false) => format!("root's key sealed; {waits}{own}"),
        None => "nothing is known of the root yet".to_owned(),
    }
}

fn addresses_line(vips: &Vips) -> String {
    match &vips.first_unbound {
        None => format!("{} virtual, all served", vips.bound),
        Some(UnboundVip { address, reason }) => {
            let bound = vips.bound;
            let unbound = vips.unbound;
            format!("{bound} virtual, {unbound} more cannot be listened on: {address}: {reason}")
        }
    }
}

fn landlock_line(without: &WithoutLandlock) -> Option<String> {
    let place = match (without.gateway, without.sidecars) {
        (false, 0) => return None,
        (true, 0) => "this gateway".to_owned(),
        (false, count) => format!("{count} of its sidecars"),
        (true, count) => format!("this gateway and {count} of its sidecars"),
    };
    Some(format!("restricted by seccomp alone at {place}: the kernel has no Landlock (Linux 5.13, `lsm=landlock`)"))
}

fn member(member: &Member) -> String {
    match (&member.cluster, &member.gateway) {
        (Some(cluster), Some(gateway)) => format!("{cluster}/{gateway}"),
        _ => format!("node {}", member.node),
    }
}
