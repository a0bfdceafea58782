//! The steps of a restore, a recovery and a discard for all gateways of a cluster.

use std::path::Path;

use isthmus_api::time;
use isthmus_federation::backup::BackupImage;
use isthmus_federation::data_dir::NodeFile;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::volume::MountedVolume;
use super::{GatewaySet, InstalledSite, RepairArgs};
use crate::root_source::RootArgs;
use crate::table::Table;
use crate::{CliError, Output, notify};

/// The answer of `backup restore` and of `registry recover --force`.
#[derive(Deserialize)]
struct NewLineage {
    /// The other members, as `CLUSTER/GATEWAY`.
    others: Vec<String>,
    root: Option<Digest>,
}

/// The answer of `registry recover` without `--force`.
#[derive(Deserialize, Serialize)]
struct LogSurvey {
    #[serde(skip_deserializing)]
    gateway: String,
    voters: Vec<String>,
    last_term: u64,
    last_log: u64,
    committed: u64,
    fenced: Vec<String>,
}

/// The answer of `registry discard`.
#[derive(Deserialize)]
struct DiscardAnswer {
    joins_again: bool,
}

/// Restores `backup`, which was read from `file` with the key in `identity`.
pub(crate) async fn restore(
    context: &str,
    args: &RepairArgs,
    backup: &BackupImage,
    [file, identity]: [&Path; 2],
    output: Output,
) -> Result<(), CliError> {
    let set = GatewaySet::read(context, args).await?;
    let InstalledSite { federation, cluster, .. } = &set.site;
    if let Some(found) = backup.domain().filter(|found| *found != federation) {
        return Err(CliError::Failed(format!("the backup is of {found}, but context {context} is in {federation}")));
    }
    let node_in_backup = |gateway: &str| Some(backup.registry.member(cluster, &gateway.parse().ok()?)?.0);
    let no_member = || {
        let remedy = "`isthmus backup show` lists the clusters in which you can restore it";
        CliError::Failed(format!("the backup has none of the gateways of {cluster}: {remedy}"))
    };
    set.gateway_names().iter().find_map(|gateway| node_in_backup(gateway)).ok_or_else(no_member)?;
    let taken_at = time::moment(backup.taken_at);
    let effect = format!("and replaces their registry by that of {taken_at}. Later changes are lost.");
    set.confirm(&effect, args).await?;

    let roots = backup.registry.root_certificates();
    let standing_of = |volume: &MountedVolume<'_>| {
        let on_volume = volume.owner.as_ref().filter(|owner| trusts_any(owner, &roots)).map(|owner| owner.node);
        BackupStanding::of(on_volume, node_in_backup(&volume.gateway))
    };
    let restore = async |volumes: &[MountedVolume<'_>]| {
        let chosen = volumes.iter().min_by_key(|volume| standing_of(volume)).ok_or_else(no_member)?;
        let file = chosen.upload("federation.backup", file).await?;
        let identity = chosen.upload("backup.key", identity).await?;
        let command = ["backup", "restore", &file, "--identity", &identity];
        let keeps_identity = standing_of(chosen) == BackupStanding::HasKeys;
        let restored: NewLineage = chosen.replace_registry(keeps_identity, chosen.run(&command)).await?;

        for other in other_members(volumes, chosen) {
            match standing_of(other) {
                BackupStanding::HasKeys => discard_registry(other, None).await?,
                BackupStanding::Named | BackupStanding::Unknown => other.archive_membership().await?,
            }
        }
        Ok((chosen.gateway.clone(), restored))
    };
    let (gateway, restored) = set.with_volumes(restore).await?;
    let finished = set.finish().await;

    let answer = json!({ "gateway": gateway, "taken_at": backup.taken_at, "others": restored.others });
    output.print(&answer, &format!("{cluster}/{gateway} is the only voter, with the registry of {taken_at}\n"))?;
    set.print_next_steps(&restored.others, "");
    finished
}

/// A gateway's relation to a backup. The best one for a restore comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BackupStanding {
    /// Its volume holds the membership that the backup records. With an offline root, no other one can be restored.
    HasKeys,
    /// The backup has a gateway of this name, which has since lost its volume or joined again.
    Named,
    Unknown,
}

impl BackupStanding {
    fn of(on_volume: Option<NodeId>, in_backup: Option<NodeId>) -> Self {
        match in_backup {
            None => Self::Unknown,
            Some(_) if on_volume == in_backup => Self::HasKeys,
            Some(_) => Self::Named,
        }
    }
}

/// Whether a volume is of the federation with these `roots`. A cluster that was founded again has the same names and
/// node ids, but another root.
fn trusts_any(owner: &NodeFile, roots: &[Vec<u8>]) -> bool {
    owner.roots().is_ok_and(|known| known.iter().any(|root| roots.contains(root)))
}

/// Returns the volumes that hold a membership, except `chosen`. A gateway with an empty volume joins by itself.
fn other_members<'a, 'b>(
    volumes: &'a [MountedVolume<'b>],
    chosen: &'a MountedVolume<'b>,
) -> impl Iterator<Item = &'a MountedVolume<'b>> {
    volumes.iter().filter(|volume| volume.owner.is_some() && volume.gateway != chosen.gateway)
}

/// Discards the registries of the cluster's gateways.
pub(crate) async fn discard(
    context: &str,
    args: &RepairArgs,
    new_root: Option<Digest>,
    output: Output,
) -> Result<(), CliError> {
    let set = GatewaySet::read(context, args).await?;
    let cluster = &set.site.cluster;
    let effect = "and puts their registry aside for good. Unless the federation was restored or recovered in another \
                  cluster, this cluster then has to join again.";
    set.confirm(effect, args).await?;

    let discard = async |volumes: &[MountedVolume<'_>]| {
        if volumes.iter().all(|volume| volume.owner.is_none()) {
            let remedy = "join it again with `isthmus install --join-via CONTEXT`";
            return Err(CliError::Failed(format!("{cluster} has lost all of its volumes: {remedy}")));
        }
        let old = set.record_volumes(volumes).await?;
        // A rollback since the first run counts too.
        let has_rollback = old.has_rollback || volumes.iter().any(MountedVolume::is_rolled_back);

        let mut gateways = Vec::new();
        for volume in volumes.iter().filter(|volume| volume.owner.is_some()) {
            let kept_because = match (has_rollback, volume.is_rolled_back()) {
                (_, true) => None,
                (true, false) => Some("only data that was rolled back is discarded"),
                (false, false) => volume.has_new_lineage(&old.lineages).then_some("an earlier run has replaced it"),
            };
            match kept_because {
                Some(reason) => notify(format_args!(
                    "{}: it keeps its registry, because {reason}. Run this again only if the federation was restored \
                     or recovered since it got that registry.",
                    volume.gateway
                )),
                None => {
                    discard_registry(volume, new_root).await?;
                    gateways.push(volume.gateway.clone());
                }
            }
        }
        Ok(gateways)
    };
    let gateways = set.with_volumes(discard).await?;
    set.finish().await?;
    output.print(&json!({ "gateways": gateways }), &format!("the gateways of {cluster} run again\n"))
}

async fn discard_registry(volume: &MountedVolume<'_>, new_root: Option<Digest>) -> Result<(), CliError> {
    let flag = new_root.map(|digest| format!("--root-digest={digest}"));
    let command: Vec<&str> = ["registry", "discard"].into_iter().chain(flag.as_deref()).collect();
    let DiscardAnswer { joins_again } = volume.run(&command).await?;
    let effect = if joins_again { "its data was rolled back, so it joins again" } else { "its registry is put aside" };
    notify(format_args!("{}: {effect}", volume.gateway));
    Ok(())
}

/// Prints the state of each gateway's log.
pub(crate) async fn survey(context: &str, args: &RepairArgs, output: Output) -> Result<(), CliError> {
    let set = GatewaySet::read(context, args).await?;
    set.confirm("to read their logs. It changes no file.", args).await?;
    let surveys = set.with_volumes(async |volumes| survey_logs(volumes).await).await?;
    if set.record.volumes.is_none() {
        set.write_record(None).await?;
    }
    output.print(&json!({ "gateways": surveys }), &format_surveys(&surveys))
}

/// Recovers from the latest log among the cluster's gateways.
pub(crate) async fn recover(
    context: &str,
    args: &RepairArgs,
    new_root: &RootArgs,
    output: Output,
) -> Result<(), CliError> {
    let set = GatewaySet::read(context, args).await?;
    let InstalledSite { federation, cluster, .. } = &set.site;
    new_root.read_replacement(federation)?;
    set.confirm("and starts the federation again from their latest log. There is no way back.", args).await?;

    let recover = async |volumes: &[MountedVolume<'_>]| {
        let old = set.record_volumes(volumes).await?;
        let chosen = choose_survivor(volumes, cluster, &old.lineages).await?;

        let flags = upload_root(chosen, new_root).await?;
        let command = ["registry", "recover", "--force"].into_iter().chain(flags.iter().map(String::as_str));
        let mut recovered: NewLineage = chosen.run(&Vec::from_iter(command)).await?;
        recovered.root = recovered.root.filter(|_| new_root.is_given());
        // The new root is valid, so a second recovery would refuse to replace it.
        if let Some(root) = recovered.root {
            let discard = format!("isthmus --context {context} registry discard --root-digest {root}");
            notify(format_args!("{}: it has the new root. If this fails now, go on with `{discard}`", chosen.gateway));
        }
        for other in other_members(volumes, chosen) {
            discard_registry(other, recovered.root).await?;
        }
        Ok((chosen.gateway.clone(), recovered))
    };
    let (gateway, NewLineage { others, root }) = set.with_volumes(recover).await?;
    let finished = set.finish().await;

    let answer = json!({ "gateway": gateway, "others": others, "root": root });
    output.print(&answer, &format!("{cluster}/{gateway} is the only voter of {federation} now\n"))?;
    set.print_next_steps(&others, &root.map(|root| format!(" --root-digest {root}")).unwrap_or_default());
    finished
}

/// Returns the volume on which an interrupted run has begun, or else the one with the latest log. A recovered log
/// begins anew, so it cannot be compared with one of the `old_lineages`.
async fn choose_survivor<'a, 'b>(
    volumes: &'a [MountedVolume<'b>],
    cluster: &ClusterName,
    old_lineages: &[Blob],
) -> Result<&'a MountedVolume<'b>, CliError> {
    for volume in volumes {
        if volume.has_interrupted_recovery().await? {
            return Ok(volume);
        }
    }

    let surveys = survey_logs(volumes).await?;
    let rank = |volume: &'a MountedVolume<'b>| {
        let log = surveys.iter().find(|survey| survey.gateway == volume.gateway)?;
        let is_recovered = volume.has_new_lineage(old_lineages);
        let is_voter = log.voters.contains(&format!("{cluster}/{}", log.gateway));
        Some(((is_recovered, log.last_term, log.last_log, is_voter), volume))
    };
    let latest = volumes.iter().filter_map(rank).max_by_key(|(rank, _)| *rank);
    let no_log = || CliError::Failed(format!("no gateway of {cluster} has a registry: restore a backup"));
    latest.map(|(_, volume)| volume).ok_or_else(no_log)
}

/// Returns the state of each log that can be read, and prints why the others cannot.
async fn survey_logs(volumes: &[MountedVolume<'_>]) -> Result<Vec<LogSurvey>, CliError> {
    let mut surveys = Vec::new();
    for volume in volumes {
        // Without --force, the command fails even if it prints the state.
        let output = volume.try_run(&["registry", "recover"]).await?;
        match serde_json::from_slice(&output.stdout) {
            Ok(survey) => surveys.push(LogSurvey { gateway: volume.gateway.clone(), ..survey }),
            Err(_) => notify(volume.failure(&output)),
        }
    }
    Ok(surveys)
}

fn format_surveys(surveys: &[LogSurvey]) -> String {
    let mut table = Table::new(&["GATEWAY", "TERM", "LAST ENTRY", "AGREED", "VOTERS", "FENCED"]);
    for LogSurvey { gateway, voters, last_term, last_log, committed, fenced } in surveys {
        let [term, last, agreed] = [last_term, last_log, committed].map(u64::to_string);
        table.row([gateway.clone(), term, last, agreed, voters.join(", "), fenced.join(", ")]);
    }
    table.to_string()
}

/// Copies the files of a new root into the pod, and returns the flags that name the root there.
async fn upload_root(volume: &MountedVolume<'_>, new_root: &RootArgs) -> Result<Vec<String>, CliError> {
    let Some([certificate, key]) = new_root.files() else {
        return Ok(Vec::from_iter(new_root.is_given().then(|| "--root=sealed".to_owned())));
    };
    let certificate = volume.upload("root.crt", certificate).await?;
    let key = volume.upload("root.key", key).await?;
    Ok(vec![format!("--root-cert={certificate}"), format!("--root-key={key}")])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_prefers_a_gateway_that_has_the_keys_of_the_backup() {
        let intact = BackupStanding::of(Some(2), Some(2));
        let lost = BackupStanding::of(None, Some(1));
        let joined_again = BackupStanding::of(Some(7), Some(1));
        let joined_later = BackupStanding::of(Some(8), None);
        let empty = BackupStanding::of(None, None);
        assert!(intact < lost && lost == joined_again);
        assert!(joined_again < joined_later && joined_later == empty);
    }
}
