//! Counts where real calls go, and compares the shares, events, `status` and the forecast of `test-failover` with that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use isthmus_api::{Endpoints, Event, EventKind, Events, Explanation, Status};
use isthmus_tests::harness::{wait_for_ok, wait_until};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::federation::{Cluster, metric, port, text};
use crate::quiet_day::unix_millis;
use crate::workload::{HTTP, call};

/// The number of calls in a count.
const CALLS: u32 = 40;
/// The tolerated deviation from a share other than 0 and 100 %, in percentage points: 2.5 sigma of a count, which is
/// repeated until it fits.
const NOISE_PERCENT: u32 = 20;
/// The age at which an export with ready instances no longer counts as starting, in milliseconds.
const EXPORT_START_MS: u64 = 3_000;

/// The outcomes of calls to one service.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallCount {
    /// The number of calls that each cluster has answered.
    pub(crate) answered: BTreeMap<String, u32>,
    pub(crate) failed: u32,
}

impl CallCount {
    /// Makes calls through `proxy`, all at once.
    pub(crate) async fn of(proxy: SocketAddr, service: &str) -> Self {
        let mut count = Self::default();
        for answer in futures_util::future::join_all((0..CALLS).map(|_| call(proxy, service))).await {
            match answer {
                Ok(story) => count.add(text(&story["cluster"])),
                Err(_) => count.failed += 1,
            }
        }
        count
    }

    pub(crate) fn add(&mut self, cluster: String) {
        *self.answered.entry(cluster).or_default() += 1;
    }

    fn percent_of(&self, cluster: &str) -> u32 {
        let all = self.failed + self.answered.values().sum::<u32>();
        100 * self.answered.get(cluster).copied().unwrap_or(0) / all.max(1)
    }
}

/// A cluster's prediction for its own calls to a service, if another cluster is lost.
#[derive(Debug)]
pub(crate) struct Forecast {
    /// The dry runs of `cluster test-failover`.
    trials: Vec<Explanation>,
    /// Whether `status` expects the service to survive.
    survives: bool,
}

impl Forecast {
    /// Whether both commands expect the calls to fail.
    pub(crate) fn is_failure(&self) -> bool {
        !self.survives && !self.trials.is_empty() && self.trials.iter().all(|trial| !trial.works)
    }

    /// Asserts that the calls after the real loss have fared as predicted.
    pub(crate) fn assert_came_true(&self, count: &CallCount) {
        if count.answered.is_empty() {
            return assert!(self.is_failure(), "{count:?}, but {self:#?}");
        }
        let is_right = |trial: &Explanation| {
            let predicted = BTreeSet::from_iter(trial.clusters.iter().map(ToString::to_string));
            trial.works && predicted.iter().eq(count.answered.keys())
        };
        let has_worked = count.failed == 0 && self.survives && !self.trials.is_empty();
        assert!(has_worked && self.trials.iter().all(is_right), "{count:?}, but {self:#?}");
    }
}

fn parse<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).expect("the JSON of the admin API")
}

fn is_about(event: &Event, service: &str) -> bool {
    event.key.service.as_ref().is_some_and(|name| name.name.as_str() == service)
}

impl Cluster {
    pub(crate) async fn forecast(&self, lost: &str, service: &str) -> Forecast {
        let name = format!("shop/{service}");
        let output = self.cli(["cluster", "test-failover", lost]).await;
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let trials = report["trials"].as_array().into_iter().flatten();
        let own = trials.filter(|trial| trial["call"]["cluster"] == self.name && trial["call"]["to"] == name);

        let status: Status = parse(self.ask(["status"]).await);
        let loss = status.losses.into_iter().flatten().find(|loss| loss.cluster.as_str() == lost);
        let mut unserved = loss.into_iter().flat_map(|loss| [loss.only_there, loss.only_through]).flatten();
        Forecast { trials: own.cloned().map(parse).collect(), survives: !unserved.any(|one| one.to_string() == name) }
    }

    /// Compares the shares of `service show` with `count`.
    pub(crate) async fn check_shares(&self, service: &str, count: &CallCount) -> Result<(), String> {
        let shown = self.ask(["service", "show", &format!("shop/{service}"), "--port", &HTTP.to_string()]).await;
        let Endpoints { levels, .. } = parse(shown);
        let mut shares: BTreeMap<String, u32> = count.answered.keys().map(|cluster| (cluster.clone(), 0)).collect();
        for destination in levels.into_iter().flat_map(|level| level.destinations) {
            *shares.entry(destination.cluster.to_string()).or_default() += destination.share_permille;
        }

        let fits = |(cluster, permille): (&String, &u32)| {
            let percent = permille.div_ceil(10).min(100);
            let noise = if percent.is_multiple_of(100) { 0 } else { NOISE_PERCENT };
            count.percent_of(cluster).abs_diff(percent) <= noise
        };
        shares.iter().all(fits).then_some(()).ok_or_else(|| format!("{service}: {count:?}, but the shares {shares:?}"))
    }

    /// Compares `status`, the events and the alert's metric with `count`, of calls that belong in the `usual` clusters.
    pub(crate) async fn check_events(&self, service: &str, usual: &[&str], count: &CallCount) -> Result<(), String> {
        let status: Status = parse(self.ask(["status"]).await);
        let Events { events } = parse(self.ask(["event", "list"]).await);
        let label = format!("service=\"shop/{service}\"");
        let age = metric(self.at(port::METRICS), "isthmus_failover_seconds", &label).await;

        let moved_to: Vec<_> = count.answered.keys().filter(|cluster| !usual.contains(&cluster.as_str())).collect();
        for mut events in [status.ongoing.unwrap_or_default(), events] {
            events.retain(|event| is_about(event, service) && event.affects_calls());
            let is_true = match events.as_slice() {
                [] => count.failed == 0 && moved_to.is_empty(),
                [event] if event.key.kind == EventKind::Unavailable => count.answered.is_empty(),
                [event] => {
                    !moved_to.is_empty() && moved_to.iter().all(|to| event.text.contains(&format!("went to {to}")))
                }
                _ => false,
            };
            if !is_true || moved_to.is_empty() == (age > Some(0.0)) {
                return Err(format!("{service}: {count:?}, but the metric {age:?} and {events:#?}"));
            }
        }
        Ok(())
    }

    /// Waits until the shares agree with the calls through `proxy`, and returns their count.
    pub(crate) async fn wait_for_true_shares(&self, proxy: SocketAddr, service: &str) -> CallCount {
        wait_for_ok("true shares", async || {
            let count = CallCount::of(proxy, service).await;
            self.check_shares(service, &count).await.map(|()| count)
        })
        .await
    }

    /// Waits until all reports agree with the calls through the gateway, of which the `serving` clusters answer all.
    pub(crate) async fn wait_for_true_reports(&self, service: &str, usual: &[&str], serving: &[&str]) {
        wait_for_ok(&format!("true reports in {}", self.name), async || {
            let count = CallCount::of(self.at(port::EGRESS), service).await;
            if !count.answered.keys().eq(serving) {
                return Err(format!("{service}: {count:?}"));
            }
            if !serving.is_empty() {
                self.check_shares(service, &count).await?;
            }
            self.check_events(service, usual, &count).await
        })
        .await;
    }

    /// Waits until the gateway records events, also for the exports that have just become ready. It changes the share
    /// of a service that nobody calls, until that is recorded.
    pub(crate) async fn wait_for_journal(&self) {
        let earliest = unix_millis().0 + EXPORT_START_MS;
        wait_until(&format!("{} to record events", self.name), async || {
            let share = 1 + unix_millis().0 / 1_000 % 99;
            let name = format!("tick-{}", self.name);
            self.write("tick.yaml", &format!("{{service: shop/{name}, port: 80, instances: [], share: {share}}}"));
            let Events { events } = parse(self.admin("/v1/events").await.expect("the gateway answers"));
            events.iter().any(|event| is_about(event, &name) && event.at.0 >= earliest)
        })
        .await;
        self.remove("tick.yaml");
    }
}
