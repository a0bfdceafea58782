//! `isthmus token`.

use std::time::Duration;

use clap::Subcommand;
use ipnet::IpNet;
use isthmus_api::{Grant, Invitation, TokenCreated, TokenRequest, TokenRevoked, TokenState, Tokens, time};
use isthmus_config::duration;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::credential::NEVER_EXPIRES;
use isthmus_model::registry::token::{ClusterRole, TokenId};

use super::table::Table;
use super::{Asker, CliError, Output, notify};
use crate::namespace::Namespace;

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus token create --cluster us-west --ttl 10m
  isthmus token list
  isthmus token delete 00010203040506ff";

const CREATE_EXAMPLES: &str = "\
Only the token goes to standard output. It is shown once; the federation keeps a hash.
Creating a token needs the Unix socket: --admin unix:PATH.

Examples:
  # Lets one gateway of cluster us-west join within ten minutes
  isthmus token create --cluster us-west --ttl 10m
  # Lets a shop join that gets neither the root's key nor a vote
  isthmus token create --cluster shop-17 --role guest

  # Lets three gateways of any new cluster in a region join within an hour, from one network
  isthmus token create --region eu-central-1 --uses 3 --from 10.3.0.0/16 --ttl 1h
  # Lets sidecars of a workload of this cluster get its identity for a day
  isthmus token create --workload shop/reviews --ttl 24h > reviews.token";

const LIST_EXAMPLES: &str = "\
Examples:
  isthmus token list
  isthmus token list -o json | jq -r '.tokens[] | select(.state == \"open\") | .id'";

const DELETE_EXAMPLES: &str = "\
Revoking needs the Unix socket: --admin unix:PATH.

Examples:
  isthmus token delete 00010203040506ff";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a token and print it
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArgs),
    /// List the tokens on record
    #[command(after_help = LIST_EXAMPLES)]
    List,
    /// Revoke a token
    #[command(after_help = DELETE_EXAMPLES)]
    Delete {
        /// The token's id, as `isthmus token list` shows it
        id: TokenId,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    grant: GrantArgs,
    /// The token's lifetime: 10m, 24h, 7d
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::parse)]
    ttl: Duration,
}

/// The token's grant: a join or a workload.
#[derive(Debug, clap::Args)]
struct GrantArgs {
    /// A join token: lets a gateway of this cluster join
    #[arg(long)]
    cluster: Option<ClusterName>,
    /// A join token: lets a gateway of a new cluster join, which stays in this region
    #[arg(long)]
    region: Option<Label>,
    /// How many gateways may join with it
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "workload")]
    uses: u32,
    /// The network that joining gateways must come from, as the contacted gateway sees it
    #[arg(long, value_name = "CIDR", conflicts_with = "workload")]
    from: Option<IpNet>,
    /// The role of a new cluster: keeper (root's key and vote), voter (vote), witness (vote, no exports), guest
    /// (neither key nor vote) or untrusted (a guest that needs permission to call or export)
    #[arg(long, conflicts_with = "workload")]
    role: Option<ClusterRole>,
    /// Raise no alert while the new cluster is switched off; it is a guest unless --role says otherwise
    #[arg(long, conflicts_with = "workload")]
    may_be_off: bool,
    /// Let the gateway replace a running one of the same name
    #[arg(long, requires = "cluster")]
    replace: bool,
    /// A workload token: lets sidecars of this workload attach, until it expires
    #[arg(long, value_name = "NAMESPACE/SERVICE-ACCOUNT", conflicts_with_all = ["cluster", "region"])]
    workload: Option<String>,
}

impl GrantArgs {
    fn read(self, namespace: &Namespace) -> Result<Grant, CliError> {
        let Self { cluster, region, uses, from, role, may_be_off, replace, workload } = self;
        match namespace.qualify_any(workload.as_deref())? {
            Some(workload) => Ok(Grant::Workload { workload }),
            None if cluster.is_none() && region.is_none() => {
                Err(CliError::Usage("token create: give --cluster, --region or --workload".to_owned()))
            }
            None => Ok(Grant::Join(Invitation { cluster, region, from, uses, role, replaces: replace, may_be_off })),
        }
    }
}

impl Command {
    pub(crate) fn takes_namespace(&self) -> bool {
        matches!(self, Self::Create(args) if args.grant.workload.is_some())
    }
}

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    match command {
        Command::Create(args) => create(asker, args).await,
        Command::List => asker.show("/v1/tokens", table).await,
        Command::Delete { id } => {
            let answer = asker.client.delete(&format!("/v1/tokens/{id}")).await?;
            asker.print(answer, revoked)
        }
    }
}

async fn create(asker: &Asker, args: CreateArgs) -> Result<(), CliError> {
    let grant = args.grant.read(&asker.namespace)?;
    let hint = match &grant {
        Grant::Join(Invitation { cluster: Some(cluster), .. }) => {
            format!("in cluster {cluster}: isthmus gateway --config FILE --join @TOKEN_FILE")
        }
        Grant::Join(_) => "in a new cluster: isthmus gateway --config FILE --join @TOKEN_FILE".to_owned(),
        Grant::Workload { workload } => format!("for the sidecars of {workload}"),
    };
    let request = TokenRequest { grant, ttl_seconds: args.ttl.as_secs() };
    let answer = asker.client.post("/v1/tokens", &request).await?;
    if asker.output == Output::Table
        && let Ok(created) = serde_json::from_value::<TokenCreated>(answer.clone())
    {
        notify(format_args!("token {}, until {}; use it {hint}", created.id, time::moment(created.expires_at)));
        if matches!(request.grant, Grant::Join(_)) {
            notify(describe_role(&created));
        }
    }
    asker.print(answer, |created: &TokenCreated| format!("{}\n", created.token))
}

/// Describes the role and privileges that a join token gives its cluster.
pub(crate) fn describe_role(token: &TokenCreated) -> String {
    let role = match token.role {
        Some(ClusterRole::Keeper) => {
            "as a keeper, the cluster gets the root's key unless that is offline, may vote, and can take over (see --role)"
        }
        Some(ClusterRole::Voter) => "as a voter, the cluster does not get the root's key, and may vote (see --role)",
        Some(ClusterRole::Witness) => {
            "as a witness, the cluster does not get the root's key, may vote, and exports nothing"
        }
        Some(ClusterRole::Guest) => {
            "as a guest, the cluster gets neither the root's key nor a vote, and calls and exports like any other (see --role untrusted)"
        }
        Some(ClusterRole::Untrusted) => {
            "the cluster is untrusted: it calls only exports whose export-to names it, and exports only what an export rule gives it"
        }
        None => "the cluster gets neither the root's key nor a vote",
    };
    let until_dialed = if token.if_dialed { "; it is a guest for as long as it cannot be dialed" } else { "" };
    let limited = if token.is_former_role { "; a former member gets no higher role without --role" } else { "" };
    format!("{role}{until_dialed}{limited}")
}

fn revoked(revoked: &TokenRevoked) -> String {
    let TokenRevoked { id, changed, known, principal } = revoked;
    let before = if *changed { "" } else { " before" };
    let unknown = if *known {
        ""
    } else {
        "; it is not on record: sidecars of this cluster that came by it long ago are certified no more"
    };
    let mut text = format!("token {id} was revoked{before}{unknown}\n");
    if let Some(principal) = principal.as_deref().or((!known).then_some("of its workload")) {
        text += &format!(
            "The workload's open connections go on. To end them, apply an AuthorizationPolicy with `action: DENY` for \
             the principal {principal}, in each cluster that it calls.\n"
        );
    }
    text
}

fn table(tokens: &Tokens) -> String {
    let mut table = Table::new(&["TOKEN", "FOR", "STATE", "USED", "EXPIRES", "MINTED BY", "MINTED"]);
    for token in &tokens.tokens {
        let state = match token.state {
            TokenState::Open if token.outdated => "outdated",
            TokenState::Open => "open",
            TokenState::Used => "used",
            TokenState::Revoked => "revoked",
            TokenState::Expired => "expired",
        };
        let purpose = match &token.grant {
            Grant::Join(invitation) if token.credential.is_some() => format!("{} (credential)", join_of(invitation)),
            Grant::Join(invitation) => join_of(invitation),
            Grant::Workload { workload } => format!("workload {workload}"),
        };
        let uses = match &token.grant {
            Grant::Join(_) if token.credential.is_some() => token.redemptions.len().to_string(),
            Grant::Join(Invitation { uses, .. }) => format!("{} of {uses}", token.redemptions.len()),
            Grant::Workload { .. } => "-".to_owned(),
        };
        table.row([
            token.id.to_string(),
            purpose,
            state.to_owned(),
            uses,
            if token.expires_at == NEVER_EXPIRES { "never".to_owned() } else { time::moment(token.expires_at) },
            format!("{}/{}", token.minted_by, token.minted_at_gateway),
            time::moment(token.minted_at),
        ]);
    }
    table.to_string()
}

fn join_of(invitation: &Invitation) -> String {
    let Invitation { cluster, region, from, .. } = invitation;
    let mut text = match (cluster, region) {
        (Some(cluster), None) => format!("join of {cluster}"),
        (Some(cluster), Some(region)) => format!("join of {cluster} in {region}"),
        (None, Some(region)) => format!("join from {region}"),
        (None, None) => "join".to_owned(),
    };
    if let Some(from) = from {
        text.push_str(&format!(", from {from}"));
    }
    text
}
