//! `isthmus csr renew`: lists, signs and imports in one step, for the requests that the record lets it sign.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use isthmus_api::ca_files::Signed;
use isthmus_api::{CaCertificates, CaIssued, CaRequest, CaRequests};
use isthmus_identity::{IdentityError, RootAuthority};
use serde::Serialize;

use super::record::{RecordFile, RenewalAction, RenewalRecord, load_signing_root};
use super::{failed, gateways, import, sign, typed};
use crate::table::Table;
use crate::{Asker, CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
Signs only a member's request that is signed by its newest key on the record in DIR, which
`isthmus csr adopt` starts. Joins and all other requests are listed, and wait for
`isthmus csr sign`; they do not make the command fail. It is safe to repeat after any failure.
Needs the Unix socket of a gateway in a cluster that administers the federation. See
docs/how-to/unattended-renewals.md.

Examples:
  isthmus --context us-east csr renew --root-dir root
  isthmus --context us-east csr renew --root-dir root -o json | jq .held";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory with root.crt, root.key or a signer, and the record
    #[arg(long, value_name = "DIR")]
    root_dir: PathBuf,
}

/// A request that waits for a person.
#[derive(Serialize)]
struct HeldRequest {
    cluster: String,
    gateway: String,
    reason: String,
}

/// The result of one pass over the requests.
#[derive(Default)]
struct RenewalBatch {
    signed: Vec<Signed>,
    held: Vec<HeldRequest>,
    /// The error that ended the signing. The certificates that were signed before it are still imported.
    failure: Option<IdentityError>,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let dir = &args.root_dir;
    let first: CaRequests = typed(asker.client.get("/v1/ca/requests").await?)?;
    let root = load_signing_root(dir, &first)?;
    let Some(mut file) = RecordFile::open(dir, &root)? else {
        return Err(failed(dir, "it has no record of the gateways' keys: start one with `isthmus csr adopt`"));
    };

    // Both lists are read under the lock and in this order, so that one of them has each join that is on the record.
    let waiting: CaRequests = typed(asker.client.get("/v1/ca/requests").await?)?;
    let CaCertificates { members } = typed(asker.client.get("/v1/ca/issued").await?)?;
    for name in file.record.prune(&members, &waiting.requests) {
        notify(format_args!("isthmus: {name} is removed from the record: it has left, or was certified elsewhere"));
    }
    let batch = sign_renewals(&root, &mut file.record, &waiting.requests);
    file.save()?;

    let taken = import::post_all(asker, &batch.signed, "the import failed").await?;
    report(asker.output, &taken, &batch.held)?;
    warn_of_unknown_members(dir, &file.record, &members);
    match batch.failure {
        Some(error) => Err(failed(dir, error)),
        None => import::check_all_taken(&batch.signed, &taken),
    }
}

fn sign_renewals(root: &RootAuthority, record: &mut RenewalRecord<'_>, requests: &[CaRequest]) -> RenewalBatch {
    let mut batch = RenewalBatch::default();
    for request in requests {
        match record.decide(request, SystemTime::now()) {
            Ok(RenewalAction::Resend(signed)) => batch.signed.push(signed),
            // A signer that has failed is not run again: a wrong PIN locks a token after a few attempts.
            Ok(RenewalAction::Sign(_)) if batch.failure.is_some() => {}
            Ok(RenewalAction::Sign(asking)) => match sign::sign(root, &asking) {
                Ok(signed) => {
                    record.insert(signed.clone());
                    batch.signed.push(signed);
                }
                Err(error) => batch.failure = Some(error),
            },
            Err(reason) => batch.held.push(HeldRequest {
                cluster: request.cluster.to_string(),
                gateway: request.gateway.to_string(),
                reason: reason.to_string(),
            }),
        }
    }
    batch
}

/// Warns of members whose next renewal would wait for a person, weeks before it does.
fn warn_of_unknown_members(dir: &Path, record: &RenewalRecord<'_>, members: &[Signed]) {
    let unknown = members.iter().filter(|member| !record.knows(member)).count();
    if unknown > 0 {
        let dir = dir.display();
        notify(format_args!(
            "isthmus: the record lacks {}: run `isthmus csr adopt --root-dir {dir}`",
            gateways(unknown)
        ));
    }
}

fn report(output: Output, taken: &[CaIssued], held: &[HeldRequest]) -> Result<(), CliError> {
    if output == Output::Json {
        return print(&format!("{:#}\n", serde_json::json!({ "issued": taken, "held": held })));
    }
    if taken.is_empty() {
        print("nothing was renewed\n")?;
    } else {
        print(&import::table(taken))?;
    }
    if held.is_empty() {
        return Ok(());
    }

    let mut table = Table::new(&["WAITS FOR A PERSON", "REASON"]);
    for HeldRequest { cluster, gateway, reason } in held {
        table.row([format!("{cluster}/{gateway}"), reason.clone()]);
    }
    print(&format!("\n{table}"))
}
