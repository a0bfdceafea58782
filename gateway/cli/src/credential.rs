//! `isthmus credential`: creates the credentials with which clusters join, also after a rebuild.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use isthmus_api::Status;
use isthmus_api::ca::Ca;
use isthmus_config::declare::{self, SILENCE_DEFAULT};
use isthmus_config::duration;
use isthmus_identity::{BearerToken, RootCertificate};
use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_model::registry::credential::{Credential, Fingerprint};
use isthmus_model::registry::token::{ClusterRole, CredentialTerms};
use isthmus_model::value::digest::Digest;

use super::{Asker, CliError, notify, print};
use crate::client::unreadable;
use crate::csr::failed;

pub(super) const EXAMPLES: &str = "\
A credential admits its cluster again whenever that is rebuilt. It works once an administrator's
configuration lists the printed entry, which is not secret, in `declare.credentials`.
`isthmus token list` shows it then, and `isthmus token delete` revokes it.

Examples:
  # Before the federation exists
  isthmus credential create us-west --federation acme.mesh --root-cert root/root.crt \\
    --role keeper --out us-west.credential
  # For the root of a running federation
  isthmus --context us-east credential create shop-17 --out shop-17.credential";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Write a new credential to a file, and print its entry for the configuration
    #[command(after_help = EXAMPLES)]
    Create(CreateArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct CreateArgs {
    /// The cluster that it admits
    cluster: ClusterName,
    /// The file for the credential, which must not exist
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// The federation's domain; with --root-cert, no gateway is asked
    #[arg(long, value_name = "DOMAIN", requires = "root_cert")]
    federation: Option<FederationDomain>,
    /// The federation's root, PEM
    #[arg(long, value_name = "FILE", requires = "federation")]
    root_cert: Option<PathBuf>,
    /// The cluster's role: keeper (root's key and vote), voter (vote), witness (vote, no exports), guest (neither key
    /// nor vote) or untrusted (a guest that needs permission to call or export)
    #[arg(long, default_value = "guest")]
    role: ClusterRole,
    /// Let the cluster administer the federation
    #[arg(long)]
    administrator: bool,
    /// How long the cluster's former gateways must have been silent [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = declare::parse_silence_timeout)]
    silence: Option<Duration>,
}

pub(super) async fn run(asker: &Asker, Command::Create(args): Command) -> Result<(), CliError> {
    let (federation, root) = args.domain_and_root_digest(asker).await?;
    let CreateArgs { cluster, out, role, administrator, silence, .. } = args;
    let token = BearerToken::mint(federation, cluster.clone(), Vec::new(), root);
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&out);
    file.and_then(|mut file| writeln!(file, "{token}")).map_err(|error| failed(&out, error))?;
    let silence = silence.unwrap_or(SILENCE_DEFAULT);
    notify(format_args!(
        "{} admits {cluster} as {}{}, once it has been offline for {}. It stops working when root {root:.16} is replaced.\n\
         Add this entry to `declare.credentials` of the administrators:",
        out.display(),
        crate::cluster::describe_role(role),
        if administrator { " and administrator" } else { "" },
        duration::format(silence),
    ));
    let fingerprint = Fingerprint { id: token.id.clone(), secret_hash: token.secret.hash(), root };
    let terms = CredentialTerms { administrator, silence_secs: silence.as_secs() };
    print(&format!("{}\n", declare::credential_to_json(&Credential { cluster, fingerprint, role, terms })))
}

impl CreateArgs {
    /// Returns the federation's domain and the digest of its root key. During a rotation, returns the new root.
    async fn domain_and_root_digest(&self, asker: &Asker) -> Result<(FederationDomain, Digest), CliError> {
        if let Some((federation, file)) = self.federation.as_ref().zip(self.root_cert.as_ref()) {
            let root =
                RootCertificate::load(file, federation, SystemTime::now()).map_err(|error| failed(file, error))?;
            return Ok((federation.clone(), root.key()));
        }
        let status = asker.client.get("/v1/status").await?;
        let ca = asker.client.get("/v1/ca").await?;
        let status: Status = serde_json::from_value(status).map_err(|error| unreadable(&error))?;
        let ca: Ca = serde_json::from_value(ca).map_err(|error| unreadable(&error))?;
        let unfounded = || CliError::Unavailable("the gateway has not received the registry yet".to_owned());
        Ok((status.federation, ca.roots.last().ok_or_else(unfounded)?.key))
    }
}
