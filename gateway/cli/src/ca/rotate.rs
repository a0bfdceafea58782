//! `isthmus ca rotate`: drives a root rotation through its phases, and resumes an interrupted one.
//!
//! The command keeps no state: each step follows from the registry, so any number of runs, sequential or concurrent,
//! drive the same rotation.

use std::time::{Duration, SystemTime};

use isthmus_api::ca::{
    Advance, Ca, Keeper, Keepers, NextRoot, Rotation, RotationChanged, RotationRequest, RotationStarted,
};
use isthmus_config::duration;
use isthmus_federation::own_identity::ROOT_EXPIRED;
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::trust::{Envelopes, RotationPhase};
use isthmus_model::value::digest::Digest;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::show::{self, outdated, phase_name, short};
use crate::client::unreadable;
use crate::root_source::{RootArgs, RootSource};
use crate::{Asker, CliError, notify};

pub(super) const EXAMPLES: &str = "\
Makes a new root, has every gateway and sidecar trust it, lets it sign, has everything signed
anew, and retires the old root. Each step waits for every cluster, but only 15 seconds for
guests that are off, which catch up when they return. Run this again to resume an interrupted
rotation. Needs the Unix socket of a gateway that keeps the root's key, in a cluster that
administers the federation: --admin unix:PATH.

The next root is kept as the present one is, unless --root or --root-cert say otherwise. While
everything is signed anew by a root that is offline, `isthmus csr list` lists who waits for it.

Examples:
  isthmus ca rotate
  # To a root whose key is with you, from `isthmus ca create` on another machine, and back
  isthmus ca rotate --root offline --root-cert root.crt
  isthmus ca rotate --root sealed
  # To a root or intermediate CA of your own
  isthmus ca rotate --root-cert ca.crt --root-key ca.key
  # Go on without a cluster that is lost, and cut it off: it can join again with a new token
  isthmus ca rotate --fence eu-central
  # Give up, as long as the new root has signed nothing
  isthmus ca rotate --undo";

/// The interval for polling the progress. A phase takes about a second.
const LOOK_INTERVAL: Duration = Duration::from_millis(300);
/// The wait for unreachable clusters: long enough for a gateway to restart.
const DOWN_PATIENCE: Duration = Duration::from_secs(15);
/// The default time that reachable clusters get to finish a phase.
const WAIT_DEFAULT: Duration = Duration::from_secs(180);
/// The interval for repeating an unchanged progress message.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Fence this cluster if it does not do its part; can be given several times
    #[arg(long, value_name = "CLUSTER")]
    fence: Vec<ClusterName>,
    /// How long to wait for clusters that answer but have not done their part
    #[arg(long, value_name = "DURATION", default_value = "3m", value_parser = duration::parse)]
    wait: Duration,
    #[command(flatten)]
    next: RootArgs,
    /// Give up the rotation that is under way
    #[arg(long, conflicts_with_all = ["fence", "root", "root_cert", "root_key"])]
    undo: bool,
}

impl Args {
    /// Returns the arguments for a rotation to the root that `next` names.
    pub(super) fn to(next: RootArgs) -> Self {
        Self { fence: Vec::new(), wait: WAIT_DEFAULT, next, undo: false }
    }
}

pub(super) async fn run(asker: &Asker, args: Args) -> Result<(), CliError> {
    if args.undo {
        let answer = asker.client.delete("/v1/ca/rotation").await?;
        return asker.print(answer, |answer: &RotationChanged| match answer.changed {
            true => "the rotation is given up; the root stays as it was\n".to_owned(),
            false => "there was no rotation to give up\n".to_owned(),
        });
    }
    // Only a gateway that may keep a root's key generates or unseals the new one.
    let asker = &Asker {
        client: asker.client.for_keeper_gateway().await?,
        output: asker.output,
        namespace: asker.namespace.clone(),
    };
    let request = RotationRequest { next: next_root(asker, &args.next).await? };
    let started: RotationStarted = {
        let mut patience = RetryDeadline::new(args.wait);
        loop {
            match asker.client.post("/v1/ca/rotation", &request).await {
                Err(error @ CliError::Unavailable(_)) => patience.endure(error).await?,
                answer => break read(answer?)?,
            }
        }
    };
    let began = if started.changed { "began a rotation" } else { "going on with the rotation" };
    notify(format_args!("isthmus: {began} to the root {}", short(&started.root)));
    let answer = RotationDriver { asker, args, root: started.root, reported: None }.finish().await?;
    asker.print(answer, finished)
}

/// Returns the root that the flags name. An operator's own key is sealed here, so that it is never sent in the clear.
async fn next_root(asker: &Asker, args: &RootArgs) -> Result<Option<NextRoot>, CliError> {
    let Keepers { federation, keepers } = read(asker.client.get("/v1/ca/keepers").await?)?;
    Ok(match args.read(&federation)? {
        RootSource::Unsaid => None,
        RootSource::New => Some(NextRoot::Sealed),
        RootSource::Offline(root) => Some(NextRoot::Offline { certificate: root.der().to_vec().into() }),
        RootSource::Own(root) => {
            let seal = |keeper: &Keeper| {
                let envelope = root.seal(keeper.node, &keeper.sealing_key);
                envelope.map(|envelope| (keeper.node, envelope)).map_err(|error| CliError::Failed(error.to_string()))
            };
            let envelopes = Envelopes(keepers.iter().map(seal).collect::<Result<_, _>>()?);
            Some(NextRoot::Own { certificate: root.certificate().to_vec().into(), envelopes })
        }
    })
}

fn finished(ca: &Ca) -> String {
    let tokens = if ca.outdated_tokens == 0 { String::new() } else { format!("{}\n", outdated(ca.outdated_tokens)) };
    let status = show::table(&Ca { outdated_tokens: 0, ..ca.clone() });
    format!(
        "the root is replaced: everything is signed by the new one, and the old one is not trusted any more\n{tokens}\n{status}"
    )
}

fn read<T: DeserializeOwned>(answer: Value) -> Result<T, CliError> {
    serde_json::from_value(answer).map_err(|error| unreadable(&error))
}

/// The retry deadline for a registry that accepts no writes, during an election or without a quorum.
struct RetryDeadline {
    until: Instant,
}

impl RetryDeadline {
    fn new(patience: Duration) -> Self {
        Self { until: Instant::now() + patience }
    }

    /// Sleeps before a retry, or returns `error` after the deadline.
    async fn endure(&mut self, error: CliError) -> Result<(), CliError> {
        if Instant::now() >= self.until {
            return Err(error);
        }
        notify(format_args!("isthmus: trying again: {error}"));
        tokio::time::sleep(LOOK_INTERVAL).await;
        Ok(())
    }
}

/// The next action, given the state of the rotation.
#[derive(Debug, PartialEq, Eq)]
enum RotateAction {
    Done,
    /// All clusters are done, except those that may be fenced or skipped.
    Advance,
    Wait,
    /// These clusters did not finish in time.
    Blocked(Vec<ClusterName>),
    /// The offline root did not sign these clusters' requests in time.
    Unsigned(Vec<ClusterName>),
    /// The new root is not among the roots: the rotation was aborted.
    GivenUp,
}

fn next_action(ca: &Ca, root: &Digest, fence: &[ClusterName], waited: Duration, wait_max: Duration) -> RotateAction {
    let Some(rotation) = ca.rotation.as_ref().filter(|rotation| rotation.root == *root) else {
        return match ca.roots.iter().any(|known| known.key == *root) {
            true => RotateAction::Done,
            // This gateway's replica may not have applied the rotation's start yet.
            false if waited < DOWN_PATIENCE => RotateAction::Wait,
            false => RotateAction::GivenUp,
        };
    };
    let missing: Vec<_> = rotation.waits_for().collect();
    if missing.is_empty() {
        return RotateAction::Advance;
    }
    let unsigned =
        missing.iter().filter(|cluster| cluster.unsigned && !cluster.skippable).map(|cluster| cluster.name.clone());
    let unsigned: Vec<_> = unsigned.collect();
    if !unsigned.is_empty() {
        return if waited < wait_max { RotateAction::Wait } else { RotateAction::Unsigned(unsigned) };
    }
    let all_down = missing.iter().all(|cluster| cluster.reach == Reach::Down || cluster.skippable);
    if waited < if all_down { wait_max.min(DOWN_PATIENCE) } else { wait_max } {
        return RotateAction::Wait;
    }
    let blocking: Vec<_> = missing
        .iter()
        .filter(|cluster| !cluster.skippable)
        .map(|cluster| cluster.name.clone())
        .filter(|name| !fence.contains(name))
        .collect();
    if blocking.is_empty() { RotateAction::Advance } else { RotateAction::Blocked(blocking) }
}

/// Drives a rotation from its current phase to its end.
struct RotationDriver<'a> {
    asker: &'a Asker,
    args: Args,
    root: Digest,
    /// The last progress message and its time.
    reported: Option<(String, Instant)>,
}

impl RotationDriver<'_> {
    async fn finish(mut self) -> Result<Value, CliError> {
        // Each step forward resets the timeout.
        let mut standing = None;
        let mut since = Instant::now();
        loop {
            let answer = self.asker.client.get("/v1/ca").await?;
            let ca: Ca = read(answer.clone())?;
            let stands = ca.rotation.as_ref().map(|rotation| (rotation.phase, rotation.waits_for().count()));
            if stands != standing {
                standing = stands;
                since = Instant::now();
            }
            if let Some(rotation) = &ca.rotation {
                self.report_progress(rotation);
            }
            match next_action(&ca, &self.root, &self.args.fence, since.elapsed(), self.args.wait) {
                RotateAction::Done => return Ok(answer),
                RotateAction::Advance => {
                    self.advance_phase(&ca, RetryDeadline { until: since + self.args.wait }).await?
                }
                RotateAction::Wait => {}
                RotateAction::Blocked(_) if has_expired_root(&ca) => {
                    return Err(CliError::Failed(ROOT_EXPIRED.to_owned()));
                }
                RotateAction::Blocked(clusters) => return Err(blocked(&clusters)),
                RotateAction::Unsigned(clusters) => return Err(unsigned(&clusters)),
                RotateAction::GivenUp => {
                    return Err(CliError::Failed(
                        "the rotation was given up meanwhile (`isthmus ca rotate --undo`)".to_owned(),
                    ));
                }
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    async fn advance_phase(&self, ca: &Ca, mut retry_deadline: RetryDeadline) -> Result<(), CliError> {
        let Some(Rotation { phase: from, .. }) = ca.rotation else { return Ok(()) };
        let request = Advance { root: self.root, from, fence: self.args.fence.clone() };
        match self.asker.client.post("/v1/ca/rotation/advance", &request).await {
            Err(error @ CliError::Unavailable(_)) => retry_deadline.endure(error).await,
            answer => {
                let RotationChanged { changed, fenced, skipped } = read(answer?)?;
                for cluster in skipped {
                    notify(format_args!(
                        "isthmus: skipped {cluster}, a guest that does not answer: it catches up when it returns"
                    ));
                }
                for cluster in fenced {
                    notify(format_args!("isthmus: fenced {cluster}"));
                }
                if changed {
                    notify(match from {
                        RotationPhase::Distribute => {
                            "isthmus: every cluster trusts the new root, which signs from now on"
                        }
                        RotationPhase::Reissue => {
                            "isthmus: everything is signed by the new root; the old one is retired"
                        }
                    });
                }
                Ok(())
            }
        }
    }

    /// Prints each cluster's progress when it changes, and every [`REPORT_INTERVAL`].
    fn report_progress(&mut self, rotation: &Rotation) {
        let clusters: Vec<String> = rotation
            .clusters
            .iter()
            .map(|cluster| {
                let state = match (cluster.done, cluster.unsigned, cluster.reach) {
                    (true, ..) if cluster.skipped => "skipped",
                    (true, ..) => "done",
                    (false, true, _) => "unsigned",
                    (false, false, Reach::Down) => "missing, down",
                    (false, false, _) => "waiting",
                };
                format!("{} {state}", cluster.name)
            })
            .collect();
        let text = format!("isthmus: {}: {}", phase_name(rotation.phase), clusters.join("; "));
        let stale = |(reported, at): &(String, Instant)| *reported != text || at.elapsed() >= REPORT_INTERVAL;
        if self.reported.as_ref().is_none_or(stale) {
            notify(&text);
            if rotation.waits_for().any(|cluster| cluster.unsigned) {
                notify(OFFLINE);
            }
            self.reported = Some((text, Instant::now()));
        }
    }
}

/// Instructions for the operator while the signing root is offline.
const OFFLINE: &str = "isthmus: their requests wait for the root, whose key is offline: isthmus csr list --out requests.json, \
     there isthmus csr sign, and here isthmus csr import";

fn unsigned(clusters: &[ClusterName]) -> CliError {
    let names: Vec<&str> = clusters.iter().map(|cluster| cluster.as_str()).collect();
    CliError::Failed(format!(
        "the rotation waits until the root, whose key is offline, has signed for {}; nothing is lost, both roots are trusted meanwhile.\n\
         Export the requests (`isthmus csr list --out FILE`), sign them where the key is, import the answer, and run this again.",
        names.join(", ")
    ))
}

/// Whether the root that signs has expired, which it may do while the command waits.
fn has_expired_root(ca: &Ca) -> bool {
    let now = SystemTime::now().into();
    ca.roots.iter().any(|root| root.signs && root.not_after.is_some_and(|end| end <= now))
}

fn blocked(clusters: &[ClusterName]) -> CliError {
    let names: Vec<&str> = clusters.iter().map(|cluster| cluster.as_str()).collect();
    let flags: Vec<String> = names.iter().map(|name| format!("--fence {name}")).collect();
    CliError::Failed(format!(
        "the rotation waits for {}, and goes no further without it: nothing is lost, both roots are trusted meanwhile.\n\
         Bring it back and run this again, or cut it off for good with `isthmus ca rotate {}`.",
        names.join(", "),
        flags.join(" ")
    ))
}

#[cfg(test)]
mod tests {
    use isthmus_model::value::time::UnixMillis;
    use serde_json::json;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    fn standing(west: (bool, &str)) -> Ca {
        let cluster = |name: &str, done: bool, reach: &str| json!({ "name": name, "reach": reach, "done": done, "unsigned": false, "gateways": [] });
        let old = "11".repeat(32);
        let new = "22".repeat(32);
        let root = |key: &str| json!({ "key": key, "subject": "", "not_after": UnixMillis(0), "signs": true, "custody": "sealed", "keepers": [] });
        let clusters = [cluster("us-east", true, "up"), cluster("us-west", west.0, west.1)];
        let rotation = json!({ "root": new, "phase": "distribute", "started_at": 0, "clusters": clusters });
        let ca = json!({ "roots": [root(&old), root(&new)], "rotation": rotation, "outdated_tokens": 0 });
        serde_json::from_value(ca).expect("valid")
    }

    #[test]
    fn missing_clusters_are_waited_for_and_then_block_or_are_fenced() {
        let root = Digest([0x22; 32]);
        let west = vec!["us-west".parse().expect("valid")];
        let next = |ca: &Ca, fence: &[ClusterName], waited| super::next_action(ca, &root, fence, waited, PATIENCE);
        assert_eq!(next(&standing((true, "up")), &[], Duration::ZERO), RotateAction::Advance);
        for reach in ["up", "down"] {
            let ca = standing((false, reach));
            assert_eq!(
                next(&ca, &west, Duration::ZERO),
                RotateAction::Wait,
                "{reach}: it gets its chance, fence or not"
            );
            assert_eq!(next(&ca, &[], PATIENCE), RotateAction::Blocked(west.clone()), "{reach}");
            assert_eq!(next(&ca, &west, PATIENCE), RotateAction::Advance, "{reach}");
        }
        assert_eq!(next(&standing((false, "up")), &[], DOWN_PATIENCE), RotateAction::Wait);
        assert_eq!(next(&standing((false, "down")), &[], DOWN_PATIENCE), RotateAction::Blocked(west.clone()));
        // A cluster that waits for the operator's signature is not fenced.
        let mut ca = standing((false, "up"));
        ca.rotation.as_mut().expect("under way").clusters[1].unsigned = true;
        assert_eq!(next(&ca, &west, DOWN_PATIENCE), RotateAction::Wait);
        assert_eq!(next(&ca, &west, PATIENCE), RotateAction::Unsigned(west.clone()));
        let text = blocked(&west).to_string();
        assert!(text.contains("waits for us-west") && text.contains("--fence us-west"), "{text}");
    }

    #[test]
    fn rotation_is_done_when_its_root_remains_and_aborted_when_it_is_gone() {
        let mut ca = standing((true, "up"));
        ca.rotation = None;
        let root = Digest([0x22; 32]);
        assert_eq!(next_action(&ca, &root, &[], Duration::ZERO, PATIENCE), RotateAction::Done);
        ca.roots.pop();
        assert_eq!(next_action(&ca, &root, &[], Duration::ZERO, PATIENCE), RotateAction::Wait, "not heard of yet");
        assert_eq!(next_action(&ca, &root, &[], DOWN_PATIENCE, PATIENCE), RotateAction::GivenUp);
    }
}
