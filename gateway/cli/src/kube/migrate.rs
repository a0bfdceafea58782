//! `isthmus migrate plan`: what changes when a cluster moves from Istio or Linkerd.
//!
//! `inventory` reads the cluster, and a [`ClusterSurvey`] has a gateway's parsers judge its objects. The other modules
//! are pure.

mod inventory;
mod linkerd;
mod mesh_config;
mod plan;
mod text;
mod workload;

use clap::Subcommand;
use inventory::Inventory;
use isthmus_sources::ClusterSurvey;
use mesh_config::MeshConfigTranslation;
use plan::MigrationPlan;
use serde_json::json;

use super::{client, current_context};
use crate::{Asker, CliError, Output, print};

pub(crate) const EXAMPLES: &str = "\
Examples:
  isthmus migrate plan --context us-east";

const PLAN_EXAMPLES: &str = "\
Reads the cluster and changes nothing. Isthmus need not be installed. Run it again after each step: it ends with the commands for the next one.

Examples:
  isthmus migrate plan --context us-east
  # One namespace
  isthmus migrate plan --context us-east -n shop
  # Everything that must be replaced, for tickets
  isthmus migrate plan --context us-east -o json | jq '.namespaces[] | {name, replace}'";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show for each namespace what works unchanged, what works differently and what to replace
    #[command(after_help = PLAN_EXAMPLES)]
    Plan,
}

pub(crate) async fn run(asker: &Asker, context: Option<&str>) -> Result<(), CliError> {
    let client = client(context).await.map_err(CliError::Failed)?;
    let context = context.map(str::to_owned).or_else(current_context).unwrap_or_default();
    let inventory = Inventory::read(&client).await?;
    let translation = MeshConfigTranslation::new(&inventory.mesh_config, inventory.installed.as_ref())?;
    let survey = ClusterSurvey::of(client, translation.options.clone()).await.map_err(CliError::Failed)?;
    let only = asker.namespace.0.as_ref().map(ToString::to_string);
    if let Some(only) = only.as_ref().filter(|only| !inventory.namespaces.contains_key(*only)) {
        return Err(CliError::Failed(format!("{context} has no namespace {only}")));
    }
    let plan = MigrationPlan::new(&context, &inventory, &translation, &survey, only.as_deref());
    print(&match asker.output {
        Output::Table => plan.to_string(),
        Output::Json => format!("{:#}\n", json!(plan)),
    })
}
