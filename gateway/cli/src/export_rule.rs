//! `isthmus export-rule`: which clusters may export a namespace or a service.

use clap::Subcommand;
use isthmus_api::{ExportRule, ExportRuleSet, ExportRules};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::command::ExportScope;

use super::table::Table;
use super::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
Without a rule, every cluster can export every service, and gets a part of its calls. A rule for a service
has priority over one for its namespace. Changes need the Unix socket of a gateway in a cluster that
administers the federation.

Examples:
  isthmus export-rule list
  # Only us-east may export the services of the namespace shop, but two clusters shop/reviews
  isthmus export-rule create shop us-east
  isthmus export-rule create shop/reviews us-east us-west
  isthmus export-rule delete shop/reviews";

const LIST_EXAMPLES: &str = "\
Examples:
  isthmus export-rule list
  isthmus export-rule list -o json | jq '.rules[] | select(.clusters | length == 1) | .scope'";

const CREATE_EXAMPLES: &str = "\
Examples:
  isthmus export-rule create shop us-east
  isthmus export-rule create shop/reviews us-east us-west";

const DELETE_EXAMPLES: &str = "\
Examples:
  isthmus export-rule delete shop/reviews";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the rules
    #[command(after_help = LIST_EXAMPLES)]
    List,
    /// Let only these clusters export a namespace or a service; others lose their exports. Replaces an earlier rule
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// A namespace, or NAMESPACE/SERVICE
        scope: ExportScope,
        /// The clusters
        #[arg(required = true)]
        clusters: Vec<ClusterName>,
    },
    /// Delete a rule
    #[command(after_help = DELETE_EXAMPLES)]
    Delete {
        /// A namespace, or NAMESPACE/SERVICE
        scope: ExportScope,
    },
}

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    let rule = match command {
        Command::List => return asker.show("/v1/exporters", table).await,
        Command::Create { scope, clusters } => ExportRule { scope, clusters: clusters.into_iter().collect() },
        Command::Delete { scope } => ExportRule { scope, clusters: Default::default() },
    };
    let answer = asker.client.post("/v1/exporters", &rule).await?;
    asker.print(answer, |answer: &ExportRuleSet| if answer.changed { "changed\n" } else { "unchanged\n" }.to_owned())
}

fn table(rules: &ExportRules) -> String {
    let mut table = Table::new(&["SCOPE", "MAY BE EXPORTED BY"]);
    for ExportRule { scope, clusters } in &rules.rules {
        let clusters: Vec<String> = clusters.iter().map(ToString::to_string).collect();
        table.row([scope.to_string(), clusters.join(", ")]);
    }
    table.to_string()
}
