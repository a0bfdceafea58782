//! `isthmus access-log enable`: more of a service's requests in the access log, for a while.

use std::time::Duration;

use isthmus_api::time::span;
use isthmus_api::{LogRequest, Logging};
use isthmus_config::duration;
use isthmus_model::rules::telemetry::LogFilter;

use super::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
The sidecars write the lines to their standard output. It ends by itself.

Examples:
  isthmus access-log enable shop/reviews --all
  isthmus access-log enable shop/reviews --filter 'response.code >= 400' --for 1h";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Log more of a service's requests for a limited time
    #[command(after_help = EXAMPLES)]
    Enable(Args),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The service whose workloads log more: namespace/name
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Log every request
    #[arg(long, required_unless_present = "filter", conflicts_with = "filter")]
    all: bool,
    /// Log requests that match this expression, as in a Telemetry object
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<LogFilter>,
    /// The time for which to log more
    #[arg(long = "for", value_name = "DURATION", default_value = "10m", value_parser = duration::parse)]
    lasts: Duration,
}

pub(super) async fn enable(asker: &Asker, args: Args) -> Result<(), CliError> {
    let lasts_ms = u64::try_from(args.lasts.as_millis()).unwrap_or(u64::MAX);
    let request = LogRequest {
        service: asker.namespace.qualify(&args.service)?,
        filter: args.filter.unwrap_or(LogFilter::All),
        lasts_ms,
    };
    let answer = asker.client.post("/v1/log", &request).await?;
    asker.print(answer, |Logging { sidecars }| {
        format!("{sidecars} sidecars of {} log other requests for {}\n", request.service, span(lasts_ms))
    })
}
