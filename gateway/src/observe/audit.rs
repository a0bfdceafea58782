//! The audit trail in the gateway's log.
//!
//! Every gateway logs each record of the registry's audit trail. The gateway that takes a user's request also logs that
//! request, before it acts. This needs no quorum, and covers what the registry never sees: refused
//! commands, backups and taps.

use std::path::PathBuf;
use std::sync::Arc;

use isthmus_api::time::moment;
use isthmus_model::registry::Registry;
use isthmus_model::registry::attribution::Attribution;
use isthmus_model::registry::audit::{self, AuditRecord};
use isthmus_model::registry::command::Command;
use isthmus_model::value::time::UnixMillis;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::io::state_file::StateFile;

/// The file in the data directory with the time of the last logged record, so that a restart repeats none.
const FILE: &str = "audit-logged.json";
/// The fields of commands that a request's line shows. The others are long, or hashes of secrets.
const SHOWN_FIELDS: [&str; 10] =
    ["cluster", "clusters", "scope", "id", "node", "nodes", "role", "percent", "draining", "administrator"];

/// Logs a user's request. `kind` is a word in snake case, and `details` an object.
pub(crate) fn log_request(kind: &str, details: &Value, by: &Attribution) {
    log("audit request", kind, details, by, None);
}

/// Logs a user's request to change the registry.
pub(crate) fn log_command(command: &Command, by: &Attribution) {
    let Value::Object(mut fields) = json!(command) else { return };
    let kind = fields.remove("kind").unwrap_or_default();
    fields.retain(|name, _| SHOWN_FIELDS.contains(&name.as_str()));
    log_request(kind.as_str().unwrap_or_default(), &fields.into(), by);
}

fn log_record(record: &AuditRecord) {
    let Value::Object(mut fields) = json!(record.event) else { return };
    let kind = fields.remove("event").unwrap_or_default();
    let by = record.by.clone().unwrap_or_default();
    log("audit record", kind.as_str().unwrap_or_default(), &fields.into(), &by, Some(record));
}

/// Writes one line. Users' texts are string fields, which both log formats quote.
fn log(message: &str, kind: &str, details: &Value, by: &Attribution, record: Option<&AuditRecord>) {
    let user = by.user.as_ref();
    tracing::info!(
        // Operators filter the log by this name (docs/how-to/audit.md).
        target: "isthmus_gateway::audit",
        kind,
        %details,
        user = user.map(|user| user.name.as_str()),
        user_kind = user.map(|user| display(user.kind.to_string().to_lowercase())),
        proven = user.map(|user| user.proven),
        claimed_by = by.claimed_by.as_deref(),
        reason = by.reason.as_deref(),
        origin = record.map(|record| display(&record.origin)),
        at = record.map(|record| display(moment(record.at))),
        "{message}"
    );
}

/// Logs each record of the audit trail that this gateway has not logged yet, until the registry's channel closes.
pub(crate) async fn log_records(data_dir: PathBuf, mut registry: watch::Receiver<Arc<Registry>>) {
    let file = StateFile::new(&data_dir, FILE);
    // The replica replays its log at the start, so these records may appear again one by one.
    let logged_before_start: UnixMillis = file.load();
    let mut seen = Registry::default().audit().clone();
    loop {
        let records = registry.borrow_and_update().audit().clone();
        let added = records.iter().skip(audit::count_known(&records, &seen));
        let mut latest = None;
        for record in added.filter(|record| record.at > logged_before_start) {
            log_record(record);
            latest = Some(record.at);
        }
        seen = records;
        if let Some(at) = latest {
            file.save(at).await;
        }
        if registry.changed().await.is_err() {
            return;
        }
    }
}
