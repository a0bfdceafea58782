//! `isthmus csr sign`: works from files alone, on a machine without a network.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::SystemTime;

use isthmus_api::ca_files::{GatewayRequests, RequestsFile, Signed, SignedFile};
use isthmus_api::time;
use isthmus_config::duration;
use isthmus_identity::{INTERMEDIATE_LIFETIME, IdentityError, RootAuthority};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::value::time::UnixMillis;

use super::record::RecordFile;
use super::{failed, gateways, read, write};
use crate::asker::ask_confirmation;
use crate::{CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
Shows whose keys it is about to certify, and asks. Compare them with `isthmus csr list` at a
gateway that you trust: whoever could change the file on its way can put other keys in it.
Requests for another federation or another root, and requests that are not made with their
own keys, are refused; then nothing is signed. If the directory has a record for
`isthmus csr renew`, the new keys are entered there.

Examples:
  isthmus csr sign --root-dir root --requests requests.json --out signed.json
  isthmus csr sign --root-dir root --requests requests.json --out signed.json --yes";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory with root.crt, and root.key or a signer
    #[arg(long, value_name = "DIR")]
    root_dir: PathBuf,
    /// The requests to sign, from `isthmus csr list --out` or `isthmus init`
    #[arg(long, value_name = "FILE")]
    requests: PathBuf,
    /// The file for the signed certificates
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Sign without asking
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn run(args: &Args, output: Output) -> Result<(), CliError> {
    let requests: RequestsFile = read(&args.requests)?;
    let refused = |why: String| failed(&args.requests, why);
    requests.check().map_err(|error| refused(error.to_string()))?;
    if requests.entries.is_empty() {
        return Err(refused("it asks for nothing".to_owned()));
    }
    let federation = requests.federation.clone();
    let root = RootAuthority::load(&args.root_dir, federation).map_err(|error| failed(&args.root_dir, error))?;
    if root.is_made_for_another() {
        return Err(refused(format!("it is for {}, which the root was not made for", requests.federation)));
    }
    if root.digest() != requests.root {
        let asked = requests.root;
        let own = root.digest();
        return Err(refused(format!("it asks another root: {asked}, and this is {own}")));
    }
    notify(summary(&root, &requests));
    if !args.yes && !ask_confirmation("Sign?")? {
        return Err(CliError::Failed("nothing was signed".to_owned()));
    }
    let record = RecordFile::open(&args.root_dir, &root)?;
    let signed = requests.entries.iter().map(|asking| sign(&root, asking)).collect::<Result<Vec<_>, _>>();
    let signed = signed.map_err(|error| failed(&args.root_dir, error))?;
    if let Some(mut file) = record {
        for entry in &signed {
            file.record.insert(entry.clone());
        }
        file.save()?;
    }

    let signed = SignedFile::new(requests.federation, root.digest(), signed);
    write(&args.out, &signed)?;
    report(args, &signed, output)
}

pub(super) fn sign(root: &RootAuthority, asking: &GatewayRequests) -> Result<Signed, IdentityError> {
    let GatewayRequests { cluster, gateway, requests } = asking.clone();
    let identity = SpiffeId::gateway(root.federation().trust_domain(&cluster), gateway.clone());
    let certificates = root.certify(&requests, &identity, INTERMEDIATE_LIFETIME, SystemTime::now())?;
    Ok(Signed { cluster, gateway, authority_key: requests.authority_key, certificates })
}

/// Describes the requests that are about to be signed.
fn summary(root: &RootAuthority, requests: &RequestsFile) -> String {
    let ends = time::moment(UnixMillis::from(root.not_after()));
    let mut text = format!(
        "federation  {}\nroot        {}, until {ends}\nto certify  {}, for {} at most\n",
        requests.federation,
        root.digest(),
        gateways(requests.entries.len()),
        duration::format(INTERMEDIATE_LIFETIME)
    );
    for GatewayRequests { cluster, gateway, requests } in &requests.entries {
        let own = requests.gateway_key;
        let authority = requests.authority_key;
        // Writing to a string cannot fail.
        let _ = write!(text, "\n{cluster}/{gateway}\n  gateway key  {own}\n  cluster key  {authority}\n");
    }
    text
}

fn report(args: &Args, signed: &SignedFile, output: Output) -> Result<(), CliError> {
    let out = args.out.display();
    match output {
        Output::Json => {
            let entry = |signed: &Signed| {
                serde_json::json!({
                    "cluster": signed.cluster, "gateway": signed.gateway,
                    "certificates_end": signed.certificates.not_after,
                })
            };
            let entries: Vec<_> = signed.entries.iter().map(entry).collect();
            let answer = serde_json::json!({ "root": signed.root, "file": args.out, "signed": entries });
            print(&format!("{answer:#}\n"))
        }
        Output::Table => print(&format!(
            "signed for {}: {out}\nTake it to a gateway of the federation: isthmus csr import {out}\n\
             or, for the first gateway: isthmus init --config FILE --signed {out}\n",
            gateways(signed.entries.len())
        )),
    }
}
