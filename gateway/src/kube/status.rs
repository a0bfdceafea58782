//! Objects whose status the leading gateway writes, and the conditions in it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use isthmus_api::time::moment;
use isthmus_model::name::NamespacedName;
use isthmus_sources::{ObjectKind, Pauses, Problem, ProblemSeverity, SourceState};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::discovery::pinned_kind;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use kube::{Api, Client, Error};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::{FailureBackoff, LeaderInputs};

/// The interval for discovering the kind's CRD.
const DISCOVER_EVERY: Duration = Duration::from_secs(30);

/// Delay between a change and the new status. The status depends on the catalog, whose own watch has to deliver the
/// same change first.
const SETTLE: Duration = Duration::from_millis(500);

/// An object as last seen in the cluster.
#[derive(Default)]
pub(super) struct WatchedObject {
    pub(super) generation: i64,
    pub(super) version: Option<String>,
    pub(super) data: Value,
}

/// Writes the status of objects of one kind.
pub(super) struct StatusWriter {
    client: Client,
    pub(super) resource: ApiResource,
}

impl StatusWriter {
    /// Merges `status` into an object's status. Writes nothing if the object has changed meanwhile: that change
    /// triggers another write.
    pub(super) async fn write(&self, name: &NamespacedName, known: &WatchedObject, status: Value) -> Result<(), Error> {
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), name.namespace.as_str(), &self.resource);
        let patch = json!({ "metadata": { "resourceVersion": known.version }, "status": status });
        match api.patch_status(&name.name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(Error::Api(answer)) if answer.is_conflict() || answer.is_not_found() => Ok(()),
            written => written.map(drop),
        }
    }
}

/// The objects of one kind, by `namespace/name`.
pub(super) struct StatusWatch<K> {
    pub(super) writer: StatusWriter,
    pub(super) objects: BTreeMap<K, WatchedObject>,
    events: BoxStream<'static, watcher::Result<Event<DynamicObject>>>,
    listed: BTreeMap<K, WatchedObject>,
    is_listed: bool,
    due: Option<Instant>,
    /// The end of the pause after a failure.
    paused_until: Instant,
    troubles: FailureBackoff,
}

impl<K: Ord + TryFrom<String>> StatusWatch<K> {
    /// Watches the kind in the first of `versions` that the cluster serves. Waits until it serves one.
    pub(super) async fn start(client: &Client, group: &str, versions: &[&str], kind: &str) -> Self {
        let resource = loop {
            if let Some(resource) = served(client, group, versions, kind).await {
                break resource;
            }
            sleep(DISCOVER_EVERY).await;
        };
        let api: Api<DynamicObject> = Api::all_with(client.clone(), &resource);
        let events = watch(api, watcher::Config::default()).backoff(Pauses::default()).boxed();
        let writer = StatusWriter { client: client.clone(), resource };
        let paused_until = Instant::now();
        Self {
            writer,
            objects: BTreeMap::new(),
            events,
            listed: BTreeMap::new(),
            is_listed: false,
            due: None,
            paused_until,
            troubles: FailureBackoff::default(),
        }
    }

    /// Waits until the status of some object may have to change. False if `inputs` have ended.
    pub(super) async fn is_due(&mut self, inputs: &mut LeaderInputs) -> bool {
        loop {
            tokio::select! {
                event = self.events.next() => match event {
                    Some(Ok(event)) => self.take(event),
                    Some(Err(error)) => tracing::debug!(%error, kind = self.writer.resource.kind, "cannot watch a kind"),
                    None => return false,
                },
                changed = inputs.registry.changed() => if changed.is_err() { return false },
                changed = inputs.source.changed() => if changed.is_err() { return false },
                () = sleep_until(self.due.unwrap_or_else(Instant::now)), if self.due.is_some() => {
                    self.due = None;
                    return true;
                }
            }
            if self.is_listed {
                let soon = (Instant::now() + SETTLE).max(self.paused_until);
                self.due = Some(self.due.map_or(soon, |due| due.min(soon)));
            }
        }
    }

    fn take(&mut self, event: Event<DynamicObject>) {
        match event {
            Event::Init => self.listed.clear(),
            Event::InitApply(object) => self.listed.extend(to_watched_object(object)),
            Event::InitDone => {
                self.objects = take(&mut self.listed);
                self.is_listed = true;
            }
            Event::Apply(object) => self.objects.extend(to_watched_object(object)),
            Event::Delete(object) => drop(to_watched_object(object).and_then(|(name, _)| self.objects.remove(&name))),
        }
    }

    /// Records the result of a write. `again` is the time at which the status is due in any case.
    pub(super) fn done(&mut self, result: Result<(), Error>, again: Option<Instant>) {
        self.due = match result {
            Ok(()) => {
                self.troubles = FailureBackoff::default();
                again
            }
            Err(error) => {
                let what = format!("cannot write the status of {}s", self.writer.resource.kind);
                self.paused_until = Instant::now() + self.troubles.pause(&what, error);
                Some(self.paused_until)
            }
        };
    }
}

pub(super) async fn served(client: &Client, group: &str, versions: &[&str], kind: &str) -> Option<ApiResource> {
    for version in versions {
        if let Ok((resource, _)) = pinned_kind(client, &GroupVersionKind::gvk(group, version, kind)).await {
            return Some(resource);
        }
    }
    None
}

fn to_watched_object<K: TryFrom<String>>(object: DynamicObject) -> Option<(K, WatchedObject)> {
    let DynamicObject { metadata, data, .. } = object;
    let name = format!("{}/{}", metadata.namespace?, metadata.name?);
    let generation = metadata.generation.unwrap_or_default();
    Some((K::try_from(name).ok()?, WatchedObject { generation, version: metadata.resource_version, data }))
}

/// A condition without its time.
#[derive(Clone)]
pub(super) struct StatusCondition {
    pub(super) kind: &'static str,
    pub(super) is_true: bool,
    pub(super) reason: Cow<'static, str>,
    pub(super) message: String,
}

/// Serializes conditions. Those in `known` with the same status keep their `lastTransitionTime`; others get `now`.
pub(super) fn serialize_conditions(
    conditions: &[StatusCondition],
    generation: i64,
    known: &[Value],
    now: &str,
) -> Vec<Value> {
    let timed = conditions.iter().map(|StatusCondition { kind, is_true, reason, message }| {
        let status = if *is_true { "True" } else { "False" };
        let same = known.iter().find(|known| known["type"] == *kind && known["status"] == status);
        json!({
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message,
            "observedGeneration": generation,
            "lastTransitionTime": same.map_or(&json!(now), |same| &same["lastTransitionTime"]),
        })
    });
    timed.collect()
}

/// Returns all of an object's problems of this severity.
pub(super) fn problems<'a>(
    source: &'a SourceState,
    kind: ObjectKind,
    name: &'a NamespacedName,
    severity: ProblemSeverity,
) -> impl Iterator<Item = &'a Problem> {
    let is_about = move |problem: &&Problem| {
        let object = problem.object.as_ref();
        problem.severity == severity
            && object.is_some_and(|object| {
                (object.kind, &object.namespace, &object.name) == (kind, &name.namespace, &name.name)
            })
    };
    source.problems.iter().filter(is_about)
}

/// The time for new conditions.
pub(super) fn now() -> String {
    moment(SystemTime::now().into())
}
