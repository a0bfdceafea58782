//! `isthmus cluster`: lists clusters, tests the links to them, and changes their membership.

mod evacuate;
mod link_test;
pub(crate) mod list;
mod test_failover;

use std::time::Duration;

use clap::Subcommand;
use isthmus_api::{AddressFound, AddressHint, Clusters, GatewayRemoval, MembershipChange, MembershipChanged};
use isthmus_model::health::drain;
use isthmus_model::name::host::{HostPort, HostPortError};
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::terms::TermsChange;
use isthmus_model::registry::token::ClusterRole;

use super::{Asker, CliError, actor, notify};

pub(super) const EXAMPLES: &str = "\
A cluster may evacuate, drain, leave and remove its gateways. Everything else is for clusters that
administer the federation: the one that founded it, and those that it made administrators.
Changes and tests need the Unix socket: --admin unix:PATH.

Examples:
  isthmus cluster list
  isthmus cluster test us-west
  isthmus cluster test-failover us-west
  # Moves calls to other clusters in steps, and watches the errors
  isthmus cluster evacuate us-west
  # Ends the membership of a cluster in order; it can join again with a new token
  isthmus cluster leave us-west
  # Cuts a cluster off at once: its keys are trusted nowhere any more
  isthmus cluster fence us-west --reason 'its machine was stolen'
  isthmus cluster fence us-west --undo";

const DRAIN_EXAMPLES: &str = "\
Requests of other clusters move away within twenty seconds; then the exports are withdrawn.
The cluster's own workloads keep the names.

Examples:
  isthmus cluster drain us-west
  isthmus cluster drain us-west --undo";

const LEAVE_EXAMPLES: &str = "\
Examples:
  isthmus cluster leave us-west
  # Its gateways are gone already
  isthmus cluster leave us-west --now";

const REMOVE_EXAMPLES: &str = "\
Its key is denied at once, and the certificates that it signed for sidecars 30 seconds later.
Running sidecars get new ones meanwhile. On Kubernetes, lower `replicas` instead.

Examples:
  isthmus cluster remove-gateway us-west/gw-3";

const FENCE_EXAMPLES: &str = "\
Its keys are refused and its sessions cut wherever the registry is heard, within two seconds.
A fence needs --reason.

Examples:
  isthmus cluster fence us-west --reason 'its machine was stolen'
  isthmus cluster fence us-west --undo";

const PROMOTE_EXAMPLES: &str = "\
Examples:
  isthmus cluster promote us-west
  isthmus cluster promote us-west --undo";

const ROLE_EXAMPLES: &str = "\
A cluster that was a keeper may have copied the root's key. If you do not trust it: isthmus ca rotate

Examples:
  isthmus cluster set-role us-west keeper
  isthmus cluster set-role shop-17 guest";

const REGION_EXAMPLES: &str = "\
Policies and the choice of the nearest cluster use this region, whatever the cluster's own `locality` says.

Examples:
  isthmus cluster set-region shop-17 eu-west-1
  isthmus cluster set-region shop-17 --undo";

const OFF_EXAMPLES: &str = "\
Examples:
  isthmus cluster may-be-off shop-17
  isthmus cluster may-be-off shop-17 --undo";

const ADDRESS_EXAMPLES: &str = "\
A gateway tells the others its new address by itself. This is for when it cannot, because theirs have changed too.
Once one side has found the other, both record their addresses in the registry.

Examples:
  isthmus cluster set-address us-west 203.0.113.9
  isthmus cluster set-address us-west gw.us-west.example.com:443";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the member clusters and their gateways
    #[command(after_help = list::EXAMPLES)]
    List,
    /// Measure the round trip and the throughput to another cluster
    #[command(after_help = link_test::EXAMPLES)]
    Test {
        /// The cluster
        cluster: ClusterName,
    },
    /// Try the calls of the last hour against the clusters that would take them after a loss
    #[command(after_help = test_failover::EXAMPLES)]
    TestFailover(test_failover::Args),
    /// Tell this gateway the new address of a cluster that it has lost
    #[command(after_help = ADDRESS_EXAMPLES)]
    SetAddress {
        /// The cluster
        cluster: ClusterName,
        /// An IP address or host name of its gateways; the port is 15443 unless one is given
        #[arg(required = true, value_name = "ADDRESS", value_parser = parse_address)]
        addresses: Vec<HostPort>,
    },
    /// Move a cluster's calls to other clusters in steps, and take them back if errors rise
    #[command(after_help = evacuate::EXAMPLES)]
    Evacuate(evacuate::Args),
    /// Withdraw a cluster's exports; for maintenance, prefer `evacuate`
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain {
        /// The cluster
        cluster: ClusterName,
        /// Let the traffic come back
        #[arg(long)]
        undo: bool,
    },
    /// Move a cluster's traffic away, then end its membership
    #[command(after_help = LEAVE_EXAMPLES)]
    Leave {
        /// The cluster
        cluster: ClusterName,
        /// Do not wait for its traffic to move away
        #[arg(long)]
        now: bool,
    },
    /// Remove a gateway that is gone from a cluster that has others
    #[command(after_help = REMOVE_EXAMPLES)]
    RemoveGateway {
        /// The gateway
        #[arg(required = true, value_name = "CLUSTER/GATEWAY")]
        gateways: Vec<String>,
    },
    /// Cut a cluster off at once, with all of its keys
    #[command(after_help = FENCE_EXAMPLES)]
    Fence {
        /// The cluster
        cluster: ClusterName,
        /// Take the fence back, unless the root was rotated or the cluster has joined again
        #[arg(long)]
        undo: bool,
    },
    /// Set whether a cluster keeps the root's key, and whether it may vote
    #[command(after_help = ROLE_EXAMPLES)]
    SetRole {
        /// The cluster
        cluster: ClusterName,
        /// keeper (root's key and vote), voter (vote), witness (vote, no exports), guest (neither key nor vote) or
        /// untrusted (a guest that needs permission to call or export)
        role: ClusterRole,
    },
    /// Bind a cluster to a region
    #[command(after_help = REGION_EXAMPLES)]
    SetRegion {
        /// The cluster
        cluster: ClusterName,
        /// The region
        #[arg(required_unless_present = "undo")]
        region: Option<Label>,
        /// Let the cluster state its region itself
        #[arg(long, conflicts_with = "region")]
        undo: bool,
    },
    /// Raise no alert while a cluster is switched off
    #[command(after_help = OFF_EXAMPLES)]
    MayBeOff {
        /// The cluster
        cluster: ClusterName,
        /// Raise alerts again
        #[arg(long)]
        undo: bool,
    },
    /// Let a cluster's operators act on other clusters: make it an administrator
    #[command(after_help = PROMOTE_EXAMPLES)]
    Promote {
        /// The cluster
        cluster: ClusterName,
        /// Revoke the administrator role
        #[arg(long)]
        undo: bool,
    },
}

fn parse_address(text: &str) -> Result<HostPort, HostPortError> {
    HostPort::with_default_port(text, 15_443)
}

/// The interval for polling a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The extra time that a drain may take beyond its expected duration.
const DRAIN_PATIENCE: Duration = Duration::from_secs(30);

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    match command {
        Command::List => asker.show("/v1/clusters", list::table).await,
        Command::Test { cluster } => {
            notify(format_args!("isthmus: testing the link to {cluster}, which takes ten seconds ..."));
            asker.print(
                asker.client.post_slow(&format!("/v1/clusters/{cluster}/test"), &()).await?,
                link_test::format_report,
            )
        }
        Command::SetAddress { cluster, addresses } => {
            let found =
                asker.client.post(&format!("/v1/clusters/{cluster}/address"), &AddressHint { addresses }).await?;
            asker.print(found, |found: &AddressFound| format!("gateway {}/{} answers\n", found.cluster, found.gateway))
        }
        Command::RemoveGateway { gateways } => {
            let removed = asker.client.post("/v1/gateways/removal", &GatewayRemoval { gateways }).await?;
            asker.print(removed, |removed: &GatewayRemoval| format!("removed {}\n", removed.gateways.join(", ")))
        }
        Command::TestFailover(args) => test_failover::run(asker, &args).await,
        Command::Evacuate(args) => evacuate::run(asker, &args).await,
        Command::Drain { cluster, undo } => {
            change(asker, &cluster, &MembershipChange::Drain { draining: !undo }).await?;
            if !undo {
                drained(asker, &cluster).await?;
            }
            Ok(())
        }
        Command::Leave { cluster, now } => {
            if !now {
                ask(asker, &cluster, &MembershipChange::Drain { draining: true }).await?;
                drained(asker, &cluster).await?;
            }
            change(asker, &cluster, &MembershipChange::Leave {}).await
        }
        Command::Fence { cluster, undo: false } => {
            let missing = || CliError::Usage("a fence needs a reason: add --reason TEXT".to_owned());
            let why = actor::REASON.get().cloned().ok_or_else(missing)?;
            change(asker, &cluster, &MembershipChange::Fence { why }).await
        }
        Command::Fence { cluster, undo: true } => change(asker, &cluster, &MembershipChange::Unfence {}).await,
        Command::SetRole { cluster, role } => change(asker, &cluster, &MembershipChange::Role { role }).await,
        Command::SetRegion { cluster, region, .. } => {
            change(asker, &cluster, &MembershipChange::Terms(TermsChange::Region(region))).await
        }
        Command::MayBeOff { cluster, undo } => {
            change(asker, &cluster, &MembershipChange::Terms(TermsChange::MayBeOff(!undo))).await
        }
        Command::Promote { cluster, undo } => {
            change(asker, &cluster, &MembershipChange::Administer { administrator: !undo }).await
        }
    }
}

async fn ask(asker: &Asker, cluster: &ClusterName, change: &MembershipChange) -> Result<serde_json::Value, CliError> {
    asker.client.post(&format!("/v1/clusters/{cluster}"), change).await
}

async fn change(asker: &Asker, cluster: &ClusterName, change: &MembershipChange) -> Result<(), CliError> {
    let answer = ask(asker, cluster, change).await?;
    let done = match change {
        MembershipChange::Drain { draining: true } => "draining",
        MembershipChange::Drain { draining: false } => "not draining",
        MembershipChange::Evacuate { percent: 0 } => "not evacuated",
        MembershipChange::Evacuate { percent } => &format!("{percent} % evacuated"),
        MembershipChange::Leave {} => "no member any more",
        MembershipChange::Fence { .. } => "fenced",
        MembershipChange::Unfence {} => "a member again",
        MembershipChange::Role { role } => &describe_role(*role),
        MembershipChange::Terms(change) => &describe_terms(change),
        MembershipChange::Administer { administrator: true } => "an administrator",
        MembershipChange::Administer { administrator: false } => "no administrator",
    };
    asker.print(answer.clone(), |changed: &MembershipChanged| {
        let cluster = &changed.cluster;
        match (change, changed.changed) {
            (_, false) => format!("cluster {cluster} is {done} already\n"),
            (MembershipChange::Evacuate { percent: 0 }, _) => {
                format!("ended the evacuation of cluster {cluster}: its calls return\n")
            }
            (MembershipChange::Drain { draining: false }, _) => {
                format!("ended the drain of cluster {cluster}: its exports and calls return\n")
            }
            (MembershipChange::Administer { administrator: false }, _) => {
                format!("cluster {cluster} is no longer an administrator\n")
            }
            _ => format!("cluster {cluster} is {done}\n"),
        }
    })?;
    if let Ok(changed) = serde_json::from_value(answer) {
        advise_on_secrets(change, &changed);
    }
    Ok(())
}

/// Names the secrets that a cluster still has after `change`, and the commands that make them useless.
fn advise_on_secrets(change: &MembershipChange, changed: &MembershipChanged) {
    let MembershipChanged { cluster, has_had_root_key, open_tokens, .. } = changed;
    let is_fence = matches!(change, MembershipChange::Fence { .. });
    let is_distrusted = is_fence || *change == MembershipChange::Role { role: ClusterRole::Untrusted };
    if *has_had_root_key {
        let advice = if is_distrusted { "Replace" } else { "If you do not trust it, replace" };
        // A cluster can leave by itself, and then this run's `--context` would name the wrong place.
        let is_leaving = matches!(change, MembershipChange::Leave { .. });
        let rotate = if is_leaving { "`isthmus ca rotate` in an administrator cluster" } else { "isthmus ca rotate" };
        notify(format_args!("isthmus: {cluster} has had the root's key. {advice} the root: {rotate}"));
    } else if is_fence {
        // The gateway may not know a keeper of the time before its own join or upgrade.
        notify(format_args!(
            "isthmus: if {cluster} is stolen and has ever been a keeper, it has the root's key: see docs/how-to/rotate-the-root.md"
        ));
    }
    if is_distrusted && !is_fence {
        notify(format_args!(
            "isthmus: connections that other clusters have opened to {cluster} can go on; a fence ends them"
        ));
    }
    for id in open_tokens {
        notify(format_args!(
            "isthmus: {cluster} can join under another name with a token that is still open: isthmus token delete {id}"
        ));
    }
}

pub(super) fn describe_role(role: ClusterRole) -> String {
    if role == ClusterRole::Untrusted { role.to_string() } else { format!("a {role}") }
}

/// Describes the state of a cluster after `change`, for the user.
pub(super) fn describe_terms(change: &TermsChange) -> String {
    match change {
        TermsChange::Region(Some(region)) => format!("bound to region {region}"),
        TermsChange::Region(None) => "free to choose its region".to_owned(),
        TermsChange::MayBeOff(true) => "allowed to be offline".to_owned(),
        TermsChange::MayBeOff(false) => "required to be online".to_owned(),
    }
}

/// Waits until a draining cluster has no exports, and prints the progress.
async fn drained(asker: &Asker, cluster: &ClusterName) -> Result<(), CliError> {
    let began = tokio::time::Instant::now();
    let mut reported = None;
    loop {
        let answer = match asker.client.get("/v1/clusters").await {
            // The drain continues although a poll fails, so retry.
            Err(CliError::Unreachable { .. }) if began.elapsed() < DRAIN_PATIENCE => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            answer => answer?,
        };
        let clusters: Clusters = serde_json::from_value(answer).map_err(|error| CliError::Failed(error.to_string()))?;
        let exports = clusters.clusters.iter().find(|known| known.name == *cluster).map_or(0, |known| known.exports);
        if exports == 0 {
            return Ok(());
        }
        if began.elapsed() > drain::RAMP + drain::LINGER + DRAIN_PATIENCE {
            let message = format!(
                "cluster {cluster} still exports {exports} services: its gateways do not withdraw them. \
                 Check that they run; `isthmus cluster leave {cluster} --now` does not wait for them"
            );
            return Err(CliError::Failed(message));
        }
        if reported != Some(exports) {
            reported = Some(exports);
            notify(format_args!("waiting for {cluster} to drain: {exports} services on offer ..."));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
