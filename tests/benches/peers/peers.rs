//! Our data plane compared with Envoy, HAProxy and nginx: the same load on the same machine in the same run, in turns.
//!
//! `--bench peers -- pair hop` runs only these benchmarks; `--markdown FILE` also writes the results to a file (a
//! relative name is resolved in the repository). Programs that are not installed are reported and skipped.
//! `--brief` skips Envoy, HAProxy, Knot and the largest catalog of `dns`. `ISTHMUS_TEST_BINARY` names another
//! `isthmus`; the sidecar is the `isthmus-proxy` beside it, unless `SIDECAR` names another.
//!
//! The compared figure is the proxies' processor time per unit of work, which does not depend on the speed of the load
//! generator or the backend. Every proxy has one worker thread and no access log, but the gateways of `crossing` have
//! their default number of threads.

mod backends;
mod callgrind;
mod config;
mod installed;
mod isthmus;
mod load;
mod peer;
mod processor;
mod proxies;
mod rounds;
mod stage;
mod table;
mod trust;
mod works;

use std::io;
use std::path::Path;
use std::process::ExitCode;

use isthmus_tests::bench::{Report, run};

use installed::Programs;
use table::Tables;
use works::Work;

/// The option that names the file for the tables.
const MARKDOWN: &str = "--markdown";
/// The option that skips the rows that take minutes and add nothing to a recorded profile.
const BRIEF: &str = "--brief";

fn main() -> ExitCode {
    run("peers", Box::pin(peers()))
}

/// The command-line arguments.
struct Args {
    works: Vec<Work>,
    markdown: Option<String>,
    is_brief: bool,
}

impl Args {
    fn read() -> io::Result<Self> {
        let mut args = Self { works: Vec::new(), markdown: None, is_brief: false };
        let mut words = std::env::args().skip(1);
        while let Some(word) = words.next() {
            if word == MARKDOWN {
                let file = words.next().ok_or_else(|| io::Error::other(format!("{MARKDOWN} needs a file's name")))?;
                args.markdown = Some(file);
            } else if word == BRIEF {
                args.is_brief = true;
            } else if !word.starts_with('-') {
                args.works.push(Work::named(&word)?);
            }
        }
        if args.works.is_empty() {
            args.works = Work::ALL.to_vec();
        }
        Ok(args)
    }
}

async fn peers() -> io::Result<Report> {
    let args = Args::read()?;
    let mut programs = Programs::find();
    println!("{programs}");
    let list: String = programs.to_string().lines().map(|line| format!("- {}\n", line.trim())).collect();
    if args.is_brief {
        programs.skip_compared();
    }
    let mut tables = Tables::default();
    let mut report = Report::default();
    for work in args.works {
        if let Some(why) = work.left_out(&programs) {
            println!("  {why}\n");
            continue;
        }
        work.measure(&programs, args.is_brief, &mut tables, &mut report).await?;
    }
    if let Some(file) = args.markdown {
        // Cargo runs a bench in its package's directory.
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let text = format!("{list}\n{}\n{}", tables.markdown(), report.markdown());
        std::fs::write(root.join(file), text)?;
    }
    Ok(report)
}
