//! `isthmus csr adopt`: a person puts certificates on the record that the root signed without it.

use std::path::PathBuf;
use std::time::SystemTime;

use isthmus_api::{CaCertificates, CaRequests, time};

use super::record::{RecordFile, load_signing_root};
use super::{gateways, typed};
use crate::asker::ask_confirmation;
use crate::table::Table;
use crate::{Asker, CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
Takes each member's latest certificate from a gateway, if this root has signed it, it is valid, and
the record in DIR has no newer one. Shows them, and asks: the holders of these keys can renew
without a person from then on. Run it once for each root, and again after you have signed without
DIR. Never run it from a timer: gateways under an attacker's control could offer the key of a
former member.

Examples:
  isthmus --context us-east csr adopt --root-dir root";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory with root.crt, and root.key or a signer; the record is kept in it
    #[arg(long, value_name = "DIR")]
    root_dir: PathBuf,
    /// Adopt without asking
    #[arg(short, long)]
    yes: bool,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let waiting: CaRequests = typed(asker.client.get("/v1/ca/requests").await?)?;
    let root = load_signing_root(&args.root_dir, &waiting)?;
    let mut file = RecordFile::open_or_create(&args.root_dir, &root)?;
    let CaCertificates { members } = typed(asker.client.get("/v1/ca/issued").await?)?;

    let mut adopted = Vec::new();
    let mut table = Table::new(&["GATEWAY", "CERTIFICATE ENDS", "GATEWAY KEY"]);
    for mut member in members {
        let name = format!("{}/{}", member.cluster, member.gateway);
        match file.record.check_adoption(&member, SystemTime::now()) {
            Ok(None) => {}
            Ok(Some(certified)) => {
                // The expiry is read from the certificate, and not taken from the gateway.
                let (_, not_after) = certified.lifetime();
                member.certificates.not_after = not_after.into();
                table.row([name.clone(), time::moment(not_after.into()), certified.key().to_string()]);
                file.record.insert(member);
                adopted.push(name);
            }
            Err(error) => notify(format_args!("isthmus: {name} is left out: {error}")),
        }
    }

    if !adopted.is_empty() {
        notify(table);
        if !args.yes && !ask_confirmation("Renew these gateways unattended?")? {
            return Err(CliError::Failed("nothing was adopted".to_owned()));
        }
    }
    file.save()?;
    match asker.output {
        Output::Json => print(&format!("{:#}\n", serde_json::json!({ "adopted": adopted }))),
        Output::Table => print(&format!("adopted {}\n", gateways(adopted.len()))),
    }
}
