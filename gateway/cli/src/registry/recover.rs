//! `isthmus registry recover`.

use std::path::PathBuf;

use isthmus_config::GatewayConfig;
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::member::{self, Remains, Restored};
use isthmus_model::registry::Registry;
use isthmus_settings::registry::GatewayName;
use serde_json::json;

use crate::{CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
For when most of the gateways that vote are lost for good. This one goes on alone with the registry that
it has: what was agreed and did not reach it is lost. It has to be a keeper, unless the root is offline, and
must not run. Every other gateway that is left comes back with `isthmus registry discard`. With --force left
out, it tells what it would do. docs/reference/recovery.md has all steps.
For a gateway that runs, use `isthmus registry takeover`.

Examples:
  isthmus registry recover --config gateway.yaml
  isthmus registry recover --config gateway.yaml --force
  isthmus gateway --config gateway.yaml";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The configuration of the surviving gateway
    #[arg(short, long, value_name = "FILE")]
    config: PathBuf,
    /// Perform the recovery; the old registry cannot be brought back
    #[arg(long)]
    force: bool,
}

pub(super) fn run(args: &Args, output: Output) -> Result<(), CliError> {
    let config = GatewayConfig::load(&args.config)?;
    let failed = |error: &dyn std::fmt::Display| CliError::Failed(error.to_string());
    let data = DataDir::open(&config.data_dir).map_err(|error| failed(&error))?;
    let name = config.gateway_name(config.listen.east_west);
    if args.force {
        let restored = member::recover(&name, &data).map_err(|error| failed(&error))?;
        return recovered(args, &name, &restored, output);
    }
    let remains = member::read_surviving_state(&name, &data).map_err(|error| failed(&error))?;
    print(&format_survey(&name, &remains, output))?;
    Err(CliError::Failed("nothing was done: --force does it, and there is no way back".to_owned()))
}

/// The gateways but this one, as `cluster/gateway`.
fn others(registry: &Registry, own: u64) -> Vec<String> {
    let others = registry.members().filter(|(id, _)| **id != own);
    others.map(|(_, node)| format!("{}/{}", node.cluster, node.gateway)).collect()
}

fn format_survey(name: &GatewayName, Remains { survey, node }: &Remains, output: Output) -> String {
    let voter = |id: &u64| match survey.registry.nodes().get(id) {
        Some(node) => format!("{}/{}", node.cluster, node.gateway),
        None => format!("node {id}"),
    };
    let voters: Vec<String> = survey.voters.iter().map(voter).collect();
    let others = others(&survey.registry, *node);
    match output {
        Output::Json => {
            let (term, index) = survey.last;
            let committed = survey.committed;
            let answer = json!({
                "node": node, "voters": voters, "last_term": term, "last_log": index, "committed": committed,
                "revision": survey.registry.revision(), "others": others,
            });
            format!("{answer:#}\n")
        }
        Output::Table => format!(
            "gateway    {}/{} of {}, node {node}\nvoters     {}\nlog        ends in term {} with entry {}; {} are known here to be agreed\n\
             members    {} other gateways: {}\n",
            name.cluster,
            name.gateway,
            name.federation,
            voters.join(", "),
            survey.last.0,
            survey.last.1,
            survey.committed,
            others.len(),
            others.join(", "),
        ),
    }
}

fn recovered(args: &Args, name: &GatewayName, restored: &Restored, output: Output) -> Result<(), CliError> {
    let others = others(&restored.registry, restored.node);
    let config = args.config.display();
    match output {
        Output::Json => {
            let answer = json!({ "node": restored.node, "others": others });
            print(&format!("{answer:#}\n"))?;
        }
        Output::Table => print(&format!(
            "{}/{} is the only voter of {} now; its old registry is beside the new one, as registry.redb.lost-…\n",
            name.cluster, name.gateway, name.federation
        ))?,
    }
    notify(format_args!("isthmus: start it: isthmus gateway --config {config}"));
    if !others.is_empty() {
        notify(format_args!(
            "isthmus: then on each of {} that is left: stop the gateway, run isthmus registry discard --config FILE, \
             start it; remove lost clusters with `isthmus cluster leave NAME --now`, or fence stolen ones",
            others.join(", ")
        ));
    }
    Ok(())
}
