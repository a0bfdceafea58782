//! `isthmus init`: chooses where the root's key is kept, before the first gateway starts.

use std::path::{Path, PathBuf};

use isthmus_api::ca_files::{GatewayRequests, RequestsFile, Signed, SignedFile};
use isthmus_config::GatewayConfig;
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::member::{self, EnrollError, EnrolledGateway};
use isthmus_identity::{RootAuthority, RootCertificate, certificate_key_digest};
use isthmus_model::value::digest::Digest;
use isthmus_settings::registry::GatewayName;
use serde_json::json;

use super::root_source::{RootArgs, RootSource};
use super::{CliError, Output, print};
use crate::csr::{failed, read, write};

pub(super) const EXAMPLES: &str = "\
Prepares the data directory of the first gateway of a federation; `isthmus gateway` then founds it. Three ways:

  sealed    A new root. Its key is sealed to the gateways that vote, and is
            in no file. `found: true` in the configuration does the same.
  your own  A root or intermediate CA of yours: P-256, no path length or at
            least 1, no name constraints, valid for another 180 days. Its key
            is sealed the same way, and the files are not copied.
  offline   The key stays with you. Joins and renewals wait until you sign
            them (`isthmus csr`).

Examples:
  # Sealed
  isthmus init --config gateway.yaml
  # Your own: PEM, the key as PKCS#8 with mode 0600
  isthmus init --config gateway.yaml --root-cert ca.crt --root-key ca.key
  # Offline, with root.crt from `isthmus ca create` on another machine
  isthmus init --config gateway.yaml --root offline --root-cert root.crt
  isthmus init --config gateway.yaml --signed signed.json";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The first gateway's configuration file
    #[arg(short, long, value_name = "FILE")]
    config: PathBuf,
    #[command(flatten)]
    root: RootArgs,
    /// The file for the requests that the offline root must sign
    #[arg(long, value_name = "FILE", default_value = "requests.json")]
    requests: PathBuf,
    /// The certificates that the offline root signed; continues a founding begun with --root offline
    #[arg(long, value_name = "FILE", conflicts_with_all = ["root", "root_cert", "root_key", "requests"])]
    signed: Option<PathBuf>,
}

pub(super) fn run(args: &Args, output: Output) -> Result<(), CliError> {
    let config = GatewayConfig::load(&args.config)?;
    let name = config.gateway_name(config.listen.east_west);
    let data = DataDir::open(&config.data_dir).map_err(to_error)?;
    let member = member::load_enrollment(&name, &data).map_err(to_error)?;
    if let Some(file) = &args.signed {
        return signed(args, &name, &data, member, file, output);
    }
    match args.root.read(&name.federation)? {
        RootSource::Unsaid | RootSource::New => sealed(args, &name, &data, member, None, output),
        RootSource::Own(root) => sealed(args, &name, &data, member, Some(root), output),
        RootSource::Offline(root) => offline(args, &name, &data, member, &root, output),
    }
}

fn to_error(error: impl std::fmt::Display) -> CliError {
    CliError::Failed(error.to_string())
}

fn sealed(
    args: &Args,
    name: &GatewayName,
    data: &DataDir,
    member: Option<EnrolledGateway>,
    root: Option<RootAuthority>,
    output: Output,
) -> Result<(), CliError> {
    let wanted = root.as_ref().map(RootAuthority::digest);
    let member = match (member, root) {
        (Some(member), _) => member,
        (None, Some(root)) => member::found_under(name, data, || Ok(root)).map_err(to_error)?,
        (None, None) => member::found_federation(name, data).map_err(to_error)?,
    };
    report_prepared(args, &member, wanted, output)
}

fn offline(
    args: &Args,
    name: &GatewayName,
    data: &DataDir,
    member: Option<EnrolledGateway>,
    root: &RootCertificate,
    output: Output,
) -> Result<(), CliError> {
    if let Some(member) = member {
        return report_prepared(args, &member, Some(root.key()), output);
    }
    let requests = member::ask_root(name, data, root).map_err(to_error)?;
    let asking = GatewayRequests { cluster: name.cluster.clone(), gateway: name.gateway.clone(), requests };
    write(&args.requests, &RequestsFile::new(name.federation.clone(), root.key(), vec![asking.clone()]))?;
    let GatewayRequests { requests, .. } = asking;
    match output {
        Output::Json => {
            let answer = json!({
                "state": "waiting", "federation": name.federation, "root": root.key(), "requests": args.requests,
                "gateway_key": requests.gateway_key, "cluster_key": requests.authority_key,
            });
            print(&format!("{answer:#}\n"))
        }
        Output::Table => print(&format!(
            "The founding of {} waits for its root, whose key is offline.\n  gateway key  {}\n  cluster key  {}\n\
             1. Where the key is: isthmus csr sign --root-dir DIR --requests {} --out signed.json\n\
             2. Here: isthmus init --config {} --signed signed.json\n",
            name.federation,
            requests.gateway_key,
            requests.authority_key,
            args.requests.display(),
            args.config.display()
        )),
    }
}

fn signed(
    args: &Args,
    name: &GatewayName,
    data: &DataDir,
    member: Option<EnrolledGateway>,
    path: &Path,
    output: Output,
) -> Result<(), CliError> {
    let file: SignedFile = read::<Signed>(path)?;
    if file.federation != name.federation {
        let why = format!("it is for federation {}, but the configuration says {}", file.federation, name.federation);
        return Err(failed(path, why));
    }
    let found = |_| member::found_signed(name, data, |requests| file.certificates_for(requests).cloned());
    let member = match member {
        Some(member) => member,
        None => found(()).map_err(|error| match error {
            EnrollError::Identity(_) | EnrollError::NotForThisGateway => failed(path, error),
            error => to_error(error),
        })?,
    };
    report_prepared(args, &member, Some(file.root), output)
}

/// Reports that the gateway can start, unless its federation has a root other than `wanted`.
fn report_prepared(
    args: &Args,
    member: &EnrolledGateway,
    expected_root: Option<Digest>,
    output: Output,
) -> Result<(), CliError> {
    let roots: Vec<Digest> = member.roots.iter().filter_map(|root| certificate_key_digest(root).ok()).collect();
    if expected_root.is_some_and(|wanted| !roots.contains(&wanted)) {
        let directory = member.data.path().display();
        return Err(CliError::Failed(format!(
            "{directory} belongs to a gateway under another root already: use an empty data_dir to found anew"
        )));
    }
    let name = &member.name;
    match output {
        Output::Json => {
            let answer = json!({ "state": "prepared", "federation": name.federation, "root": roots.first() });
            print(&format!("{answer:#}\n"))
        }
        Output::Table => {
            let root = roots.first().map(ToString::to_string).unwrap_or_default();
            let config = args.config.display();
            print(&format!(
                "{} of {} is prepared, under root {root}.\nStart it: isthmus gateway --config {config}\n",
                name.cluster, name.federation
            ))
        }
    }
}
