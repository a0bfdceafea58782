//! `isthmus explain`: why a workload reaches a service, or does not.

use std::str::FromStr;

use isthmus_api::{ExplainRequest, Explanation, StepState};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::service::headless::InstanceName;

use super::table::printable;
use super::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
It exits with 1 if the call does not work.

Examples:
  isthmus explain shop/productpage shop/ratings
  isthmus explain shop/productpage shop/ratings:9080 --request 'POST /ratings'
  isthmus explain shop/productpage shop/ratings --request 'GET /health' --send
  isthmus explain shop/productpage shop/ratings --without us-east
  isthmus explain shop/api db-0.us-west.db.shop.svc.clusterset.local:5432";

/// The column at which remedies begin, aligned with the steps' texts.
const COLUMN: usize = 12;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The caller, in the gateway's cluster: namespace/name of its service account, service, Deployment or pod
    #[arg(value_name = "FROM")]
    from: String,
    /// The service that it calls: namespace/name, or a host name, with :port or without
    #[arg(value_name = "TO")]
    to: ServiceArgument,
    /// The request to evaluate routes and policies against
    #[arg(long, value_name = "METHOD PATH", default_value = "GET /")]
    request: RequestLineArgument,
    /// Also send the request to the application, which otherwise gets none
    #[arg(long)]
    send: bool,
    /// Call it by its name within the cluster, such as ratings.shop.svc.cluster.local
    #[arg(long)]
    local: bool,
    /// Assume that this cluster is lost, and try the clusters that would take the call
    #[arg(long, value_name = "CLUSTER", conflicts_with = "send")]
    without: Option<ClusterName>,
}

#[derive(Clone, Debug)]
struct ServiceArgument(String, Option<u16>);

impl FromStr for ServiceArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, port) = match text.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().map_err(|_| format!("{port:?} is not a port"))?)),
            None => (text, None),
        };
        Ok(Self(name.to_owned(), port))
    }
}

#[derive(Clone, Debug)]
struct RequestLineArgument(String, String);

impl FromStr for RequestLineArgument {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match text.split_once(' ') {
            Some((method, path)) if path.starts_with('/') => Ok(Self(method.to_owned(), path.to_owned())),
            _ => Err("write a method and a path, as in 'GET /reviews/0'"),
        }
    }
}

pub(super) async fn run(asker: &Asker, args: Args) -> Result<(), CliError> {
    let ServiceArgument(to, port) = args.to;
    let RequestLineArgument(method, path) = args.request;
    let part =
        InstanceName::from_host(&to).map(|name| name.service).or_else(|| Some(ServiceName::from_host_in(&to)?.0));
    let service = part.or_else(|| ServiceName::from_host(&to));
    let host = service.is_some().then(|| to.clone());
    let local_service = ServiceName::from_cluster_host(&to, None).filter(|_| service.is_none());
    let local = args.local || local_service.is_some();
    let service = service.or(local_service);
    let from = asker.namespace.qualify(&args.from)?;
    let to = service.map_or_else(|| asker.namespace.qualify(&to), Ok)?;
    let request = ExplainRequest {
        from,
        to,
        host,
        port,
        method,
        path,
        send: args.send,
        local,
        without: args.without,
        cluster: None,
        entry: None,
    };
    let answer = asker.client.about(&request.from.namespace).post("/v1/explain", &request).await?;
    let works = answer["works"] == true;
    let is_known = !answer["remedy"].is_null();
    asker.print(answer, text)?;
    let verb = if is_known { "does not reach" } else { "may or may not reach" };
    let called = request.host.unwrap_or_else(|| request.to.to_string());
    if works { Ok(()) } else { Err(CliError::Failed(format!("{} {verb} {called}", request.from))) }
}

fn text(explanation: &Explanation) -> String {
    let mut text = String::new();
    for step in &explanation.steps {
        let mark = match step.state {
            StepState::Good => '✓',
            StepState::Bad => '✗',
            StepState::Untried => '-',
        };
        text += &format!("{mark} {:width$}{}\n", step.name, printable(&step.text), width = COLUMN - 2);
    }
    if let Some(remedy) = &explanation.remedy {
        text += &format!("  {:width$}{}\n", "mend it", printable(remedy), width = COLUMN - 2);
    }
    text
}
