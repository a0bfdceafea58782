//! `isthmus ca create`.

use std::path::PathBuf;
use std::time::SystemTime;

use isthmus_api::time;
use isthmus_identity::RootAuthority;
use isthmus_model::name::FederationDomain;
use isthmus_model::value::time::UnixMillis;

use crate::csr::failed;
use crate::{CliError, Output, print};

pub(super) const EXAMPLES: &str = "\
Makes DIR/root.key (mode 0600) and DIR/root.crt. The key never leaves DIR: keep the directory,
and a copy of it, away from every network. root.crt is not secret; `isthmus init --root offline`
and `isthmus ca rotate --root offline` need it. An existing root is not replaced.

For a key in an HSM or a KMS, write the program DIR/signer first, and give --public-key. Then only
DIR/root.crt is made. See docs/how-to/hsm.md.

Examples:
  isthmus ca create --federation acme.mesh --out root
  isthmus ca create --federation acme.mesh --out root --public-key root.pub
  isthmus ca create --federation acme.mesh --out root -o json | jq -r .root";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The federation that the root is for
    #[arg(long)]
    federation: FederationDomain,
    /// The directory for the root; created if missing, accessible to its owner only
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The public key, PEM or DER, of the key with which the program DIR/signer signs
    #[arg(long, value_name = "FILE")]
    public_key: Option<PathBuf>,
}

pub(super) fn run(args: &Args, output: Output) -> Result<(), CliError> {
    let Args { federation, out, public_key } = args;
    if RootAuthority::is_in(out) {
        return Err(failed(out, "there is a root in it already, and it is not replaced: name another directory"));
    }
    let now = SystemTime::now();
    let root = match (public_key, RootAuthority::has_signer(out)) {
        (None, false) => RootAuthority::create(federation, now),
        (Some(public_key), true) => RootAuthority::create_with_signer(federation, out, public_key, now),
        (None, true) => return Err(failed(out, "there is a signer in it: give --public-key with the signer's key")),
        (Some(_), false) => {
            return Err(failed(out, "--public-key needs the program `signer` in it: see docs/how-to/hsm.md"));
        }
    };
    let root = root.map_err(|error| failed(out, error))?;
    root.save(out).map_err(|error| failed(out, error))?;
    let not_after = UnixMillis::from(root.not_after());
    match output {
        Output::Json => {
            let answer = serde_json::json!({
                "federation": federation, "root": root.digest(), "not_after": not_after, "directory": out,
            });
            print(&format!("{answer:#}\n"))
        }
        Output::Table => print(&format!(
            "root of {federation}, valid until {}\nkey  {}\n\
             Keep {dir}/{secret} here. Take {dir}/root.crt to the first gateway:\n  \
             isthmus init --config FILE --root offline --root-cert root.crt\n\
             or to a gateway of a running federation, whose root it shall replace:\n  \
             isthmus ca rotate --root offline --root-cert root.crt\n",
            time::moment(not_after),
            root.digest(),
            dir = out.display(),
            secret = if public_key.is_some() { "signer" } else { "root.key" },
        )),
    }
}
