//! `isthmus inject`: sidecars for the workloads of a manifest, as the webhook adds them to pods.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use isthmus_api::WithSidecar;
use serde_json::{Value, json};

use crate::client::{AdminClient, unreadable};
use crate::{CliError, notify, print};

pub(crate) const EXAMPLES: &str = "\
Prints the objects of the manifest as JSON. A gateway of the cluster says what its sidecars need.

Examples:
  isthmus --context us-east inject -f app.yaml | kubectl --context us-east apply -f -
  helm template shop | isthmus --context us-east inject -f - > shop.json";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The manifest; - for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
}

pub(crate) async fn run(gateway: &AdminClient, args: &Args) -> Result<(), CliError> {
    let file = &args.file;
    let named = |error: &dyn std::fmt::Display| CliError::Failed(format!("{}: {error}", file.display()));
    let text = read(file).map_err(|error| named(&error))?;
    // Octal numbers are parsed as in kubectl: `defaultMode: 0400`.
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    let objects = serde_saphyr::from_multiple_with_options::<Value>(&text, options).map_err(|error| named(&error))?;
    let mut items = Vec::new();
    for object in objects {
        match object {
            Value::Null => {}
            Value::Object(mut list) if list.get("kind").is_some_and(|kind| kind == "List") => {
                items.extend(
                    list.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default(),
                );
            }
            object => items.push(object),
        }
    }
    for object in &mut items {
        let name = format!("{} {}", object["kind"], object["metadata"]["name"]).replace('"', "");
        let Some(pod) = template(&object["kind"]).and_then(|path| object.pointer_mut(path)) else { continue };
        let answer = gateway.post("/v1/sidecar", pod).await.map_err(|error| match error {
            CliError::Failed(reason) => named(&format!("{name}: {reason}")),
            other => other,
        })?;
        let answer: WithSidecar = serde_json::from_value(answer).map_err(|error| unreadable(&error))?;
        if let Some(warning) = answer.warning {
            notify(format_args!("{name}: {warning}"));
        }
        *pod = answer.pod;
    }
    print(&format!("{:#}\n", json!({ "apiVersion": "v1", "kind": "List", "items": items })))
}

fn read(file: &Path) -> io::Result<String> {
    if file != Path::new("-") {
        return std::fs::read_to_string(file);
    }
    let mut text = String::new();
    io::stdin().read_to_string(&mut text)?;
    Ok(text)
}

/// Returns the path of the pod, or pod template, in a workload of this kind.
fn template(kind: &Value) -> Option<&'static str> {
    match kind.as_str()? {
        "Pod" => Some(""),
        "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet" | "ReplicationController" | "Job" => {
            Some("/spec/template")
        }
        "CronJob" => Some("/spec/jobTemplate/spec/template"),
        _ => None,
    }
}
