//! `isthmus sidecar list` and `show`.

use std::time::SystemTime;

use isthmus_api::{Proxies, Proxy, RunningPlugin, SidecarView, ViewRequest, Views, time};
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::value::time::UnixMillis;

use super::table::Table;
use super::top::without;
use super::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus sidecar list
  isthmus sidecar list shop/reviews
  isthmus sidecar show shop/reviews
  isthmus sidecar list -o json | jq '.proxies[] | select(.silent_for_ms)'";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// List the sidecars of the cluster
    #[command(after_help = EXAMPLES)]
    List {
        /// Only sidecars of this workload: namespace/service-account
        workload: Option<String>,
    },
    /// Show the view of each sidecar of a workload: its services, and where their requests go
    #[command(after_help = EXAMPLES)]
    Show {
        /// The workload: namespace/service-account
        workload: String,
    },
}

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    match command {
        Command::List { workload } => {
            let workload: Option<WorkloadName> = asker.namespace.qualify_any(workload.as_deref())?;
            let table = |answer: &Proxies| table(workload.as_ref(), answer);
            match &workload {
                Some(workload) => asker.about(&workload.namespace).show("/v1/proxies", table).await,
                None => asker.list("/v1/proxies", "proxies", &["workload"], table).await,
            }
        }
        Command::Show { workload } => {
            let request = ViewRequest { workload: asker.namespace.qualify(&workload)? };
            asker.print(asker.client.post("/v1/view", &request).await?, views)
        }
    }
}

fn views(views: &Views) -> String {
    let mut table = Table::new(&["SIDECAR", "SERVICE", "DESTINATION", "READY", "EJECTED"]);
    for SidecarView { address, services } in &views.sidecars {
        let address = address.to_string();
        let Some(services) = services else {
            table.row([address, "does not answer".to_owned(), String::new(), String::new(), String::new()]);
            continue;
        };
        for service in services {
            for destination in &service.destinations {
                table.row([
                    address.clone(),
                    service.name.clone(),
                    destination.name.clone(),
                    format!("{}/{}", destination.ready, destination.total),
                    destination.ejected_for_ms.map(time::span).unwrap_or_default(),
                ]);
            }
        }
    }
    table.to_string()
}

/// Formats a plug-in with the first digits of its program's SHA-256.
fn plugin(plugin: &RunningPlugin) -> String {
    let version = plugin.digest.map_or_else(|| "none".to_owned(), |digest| format!("{digest:.8}"));
    let problem = plugin.problem.as_ref().map(|problem| format!(" ({problem})")).unwrap_or_default();
    format!("{}@{version}{problem}", plugin.name)
}

fn table(workload: Option<&WorkloadName>, proxies: &Proxies) -> String {
    let now = UnixMillis::from(SystemTime::now());
    let wanted = workload.map(ToString::to_string);
    let is_wanted = |proxy: &&Proxy| wanted.as_ref().is_none_or(|name| *name == proxy.workload);
    let proxies_wanted: Vec<&Proxy> = proxies.proxies.iter().filter(is_wanted).collect();
    let heading = ["WORKLOAD", "ADDRESS", "VERSION", "GATEWAY", "VIEW", "CERTIFICATE", "PLUG-INS"];
    // Few clusters have plug-ins, so the last column is shown only when needed.
    let columns = if proxies_wanted.iter().any(|proxy| !proxy.plugins.is_empty()) { 7 } else { 6 };
    let mut table = Table::new(&heading[..columns]);
    for proxy in proxies_wanted {
        let view = match (proxy.silent_for_ms, proxy.behind_for_ms) {
            (Some(silent), _) => format!("silent {}", time::span(silent)),
            (None, Some(behind)) => format!("{} behind", time::span(behind)),
            (None, None) => "latest".to_owned(),
        };
        table.row(
            [
                proxy.workload.clone(),
                proxy.address.to_string(),
                proxy.version.clone().unwrap_or_default(),
                proxy.gateway.as_ref().map(ToString::to_string).unwrap_or_default(),
                view,
                proxy.certificate_ends.map(|ends| time::span(ends.0.saturating_sub(now.0))).unwrap_or_default(),
                proxy.plugins.iter().map(plugin).collect::<Vec<_>>().join(", "),
            ]
            .into_iter()
            .take(columns),
        );
    }
    table.to_string() + &without(&proxies.silent_gateways)
}
