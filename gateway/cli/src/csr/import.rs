//! `isthmus csr import`.

use std::fmt::Display;
use std::path::PathBuf;

use isthmus_api::ca_files::{Signed, SignedFile};
use isthmus_api::{CaIssued, CaRequests, time};

use super::{failed, read, typed};
use crate::table::Table;
use crate::{Asker, CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
Each certificate is verified against the federation's root and the request that waits for it,
and then agreed on. Importing a file again changes nothing. Importing needs the Unix socket
(--admin unix:PATH), in a cluster that administers the federation.

Examples:
  isthmus csr import signed.json
  isthmus --admin unix:/var/lib/isthmus/admin.sock csr import signed.json";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The file that `isthmus csr sign` wrote
    file: PathBuf,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let SignedFile { federation, root, entries, .. } = read::<Signed>(&args.file)?;
    let own: CaRequests = typed(asker.client.get("/v1/ca/requests").await?)?;
    if federation != own.federation || root != own.root {
        let ours = &own.federation;
        let why = "signed for another federation or by another root";
        let message = format!("{why}: for {federation} by {root}; this gateway's is {ours}, {}", own.root);
        return Err(failed(&args.file, message));
    }
    let taken = post_all(asker, &entries, args.file.display()).await?;
    match asker.output {
        Output::Json => print(&format!("{:#}\n", serde_json::json!({ "issued": taken })))?,
        Output::Table if taken.is_empty() => {}
        Output::Table => print(&table(&taken))?,
    }
    check_all_taken(&entries, &taken)
}

/// Imports `entries`, and returns the accepted ones. Prints each refusal after `origin`.
pub(super) async fn post_all(
    asker: &Asker,
    entries: &[Signed],
    origin: impl Display,
) -> Result<Vec<CaIssued>, CliError> {
    let mut taken = Vec::new();
    // Each entry is posted separately, so that a bad one does not block other gateways' certificates.
    for signed in entries {
        match asker.client.post("/v1/ca/certificates", signed).await {
            Ok(answer) => taken.push(typed(answer)?),
            Err(CliError::Failed(why)) => notify(format_args!("isthmus: {origin}: {why}")),
            Err(error) => return Err(error),
        }
    }
    Ok(taken)
}

pub(super) fn check_all_taken(entries: &[Signed], taken: &[CaIssued]) -> Result<(), CliError> {
    match entries.len() - taken.len() {
        0 => Ok(()),
        refused => Err(CliError::Failed(format!("{refused} of {} answers were refused", entries.len()))),
    }
}

pub(super) fn table(issued: &[CaIssued]) -> String {
    let mut table = Table::new(&["GATEWAY", "NODE", "CERTIFICATES END", "RESULT"]);
    for issued in issued {
        table.row([
            format!("{}/{}", issued.cluster, issued.gateway),
            issued.node.to_string(),
            time::moment(issued.certificates_end),
            if issued.changed { "taken".to_owned() } else { "was there already".to_owned() },
        ]);
    }
    table.to_string()
}
