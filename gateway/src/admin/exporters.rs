//! Sets the rules that say which clusters may export which services.

use isthmus_api::{ExportRule, ExportRuleSet};
use isthmus_model::registry::command::Command;
use isthmus_model::registry::outcome::Outcome;

use super::failure::AdminError;
use crate::observe::state::AdminState;

pub(super) async fn set_export_rule(state: &AdminState, rule: ExportRule) -> Result<ExportRuleSet, AdminError> {
    let ExportRule { scope, clusters } = rule;
    let outcome = state.proposals.propose(Command::SetExporters { scope, clusters }).await?;
    Ok(ExportRuleSet { changed: outcome != Outcome::Unchanged })
}
