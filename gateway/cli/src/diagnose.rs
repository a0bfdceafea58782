//! `isthmus diagnose`: collects the data for a bug report in one file.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use super::{Asker, CliError, print};

pub(super) const EXAMPLES: &str = "\
The file has no keys, tokens, requests or manifests. It names clusters, services, workloads and addresses: read it before you \
send it to others.

Examples:
  isthmus diagnose --out diagnosis.json
  isthmus --context us-east diagnose --out diagnosis.json";

/// The file's mode: only the owner has access.
const MODE: u32 = 0o600;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The file to write. It must not exist
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let diagnosis = asker.client.get("/v1/diagnosis").await?;
    let path = args.out.display();
    let text = format!("{diagnosis:#}\n");
    let failed = |error| CliError::Failed(format!("cannot write {path}: {error}"));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(MODE).open(&args.out).map_err(failed)?;
    file.write_all(text.as_bytes()).map_err(failed)?;
    print(&format!("{path}: {} kB\n", text.len() / 1_000))
}
