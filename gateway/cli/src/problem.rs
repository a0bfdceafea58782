//! `isthmus problem list`.

use isthmus_api::{Problem, Problems};

use super::client::{AdminClient, unreadable};
use super::table::printable;
use super::{Asker, CliError, kube};

pub(super) const EXAMPLES: &str = "\
With -n, only the problems of that namespace's objects and services are listed.

Examples:
  isthmus problem list
  isthmus problem list -n shop
  isthmus problem list -o json | jq -r '.problems[].file' | sort -u";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the problems, one a line
    #[command(after_help = EXAMPLES)]
    List,
}

pub(super) async fn list(asker: &Asker, context: Option<&str>) -> Result<(), CliError> {
    let all = fetch_all(&asker.client, context).await?;
    let listed = match &asker.namespace.0 {
        Some(namespace) => all.of_namespace(namespace),
        None => all,
    };
    asker.print(serde_json::json!(listed), format_problems)
}

/// Returns a gateway's problems. With a context, adds the failing status conditions of Kubernetes objects, which only
/// one gateway knows.
pub(crate) async fn fetch_all(gateway: &AdminClient, context: Option<&str>) -> Result<Problems, CliError> {
    let mut all: Problems =
        serde_json::from_value(gateway.get("/v1/problems").await?).map_err(|error| unreadable(&error))?;
    if context.is_some() {
        let client = kube::client(context).await.map_err(CliError::Failed)?;
        let namespace = gateway.readable_namespace(&client);
        kube::conditions::add_failing_conditions(&client, namespace.as_deref(), &mut all.problems).await;
    }
    Ok(all)
}

/// Problems as compilers print them, one a line, so that editors can jump to them.
fn format_problems(problems: &Problems) -> String {
    if problems.problems.is_empty() {
        return "no problems\n".to_owned();
    }
    let mut text: String = problems.problems.iter().map(|problem| line(problem) + "\n").collect();
    if problems.suppressed > 0 {
        text.push_str(&format!("and {} more\n", problems.suppressed));
    }
    text
}

fn line(problem: &Problem) -> String {
    let place = problem.about.as_deref().or(problem.file.as_deref()).unwrap_or("manifests");
    let line = problem.line.map(|line| format!("{line}:")).unwrap_or_default();
    let object = problem.object.as_ref().map(|object| format!("{object}: ")).unwrap_or_default();
    printable(&format!("{place}:{line} {}: {object}{}", problem.severity, problem.reason))
}
