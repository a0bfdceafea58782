//! `isthmus tap`: the requests that a service gets, as they come.

use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;
use std::time::Duration;

use isthmus_api::{TapRequest, Tapped};
use isthmus_config::duration;
use isthmus_model::rules::telemetry::{GRPC_STATUSES, LogFilter};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::table::printable;
use super::{Asker, CliError, Output, client, notify, print};

pub(super) const EXAMPLES: &str = "\
It shows at most 100 requests a second of each sidecar, and ends after ten minutes or with Ctrl-C.

Examples:
  isthmus tap shop/reviews
  isthmus tap shop/reviews --from shop/productpage --code 5xx
  isthmus tap shop/reviews --grpc-status INTERNAL
  isthmus tap shop/reviews --path /api --slower 500ms --for 1m
  isthmus tap shop/reviews --header x-request-id -o json | jq .duration";

/// The polling interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// The longest tap.
const LASTS_MAX: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The service whose requests to show: namespace/name
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Only requests of this caller: namespace/name of a workload, app or service account
    #[arg(long, value_name = "CALLER")]
    from: Option<String>,
    /// Only this method
    #[arg(long, value_parser = quotable)]
    method: Option<String>,
    /// Only paths with this prefix
    #[arg(long, value_name = "PREFIX", value_parser = quotable)]
    path: Option<String>,
    /// Only this status: 404 or 5xx
    #[arg(long)]
    code: Option<Code>,
    /// Only gRPC calls with this status: INTERNAL or 13
    #[arg(long, value_name = "STATUS", value_parser = grpc_status)]
    grpc_status: Option<usize>,
    /// Only requests that take longer: 500ms, 2s
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    slower: Option<Duration>,
    /// Also show this request header. The gateway's configuration says which can be shown
    #[arg(long = "header", value_name = "NAME")]
    headers: Vec<http::HeaderName>,
    /// How long to watch: ten minutes at most
    #[arg(long = "for", value_name = "DURATION", default_value = "10m", value_parser = lasting)]
    lasts: Duration,
}

/// An inclusive range of status codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Code(u16, u16);

impl FromStr for Code {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let class = text.strip_suffix("xx").and_then(|class| class.parse::<u16>().ok());
        match (class.filter(|class| (1..=5).contains(class)), text.parse()) {
            (Some(class), _) => Ok(Self(class * 100, class * 100 + 99)),
            (None, Ok(code @ 0..=599)) => Ok(Self(code, code)),
            _ => Err("write a status such as 404 or 5xx"),
        }
    }
}

/// Returns the number of a gRPC status.
fn grpc_status(text: &str) -> Result<usize, &'static str> {
    let named = GRPC_STATUSES.iter().position(|name| name.eq_ignore_ascii_case(text));
    let number = named.or(text.parse().ok()).filter(|number| *number < GRPC_STATUSES.len());
    number.ok_or("write a gRPC status such as INTERNAL, or its number from 0 to 16")
}

/// Checks that a text can be quoted in a filter.
fn quotable(text: &str) -> Result<String, &'static str> {
    if text.contains(['"', '\\']) { Err("it can have no quotes and backslashes") } else { Ok(text.to_owned()) }
}

fn lasting(text: &str) -> Result<Duration, String> {
    let lasts = duration::parse(text).map_err(|error| error.to_string())?;
    if lasts <= LASTS_MAX { Ok(lasts) } else { Err("ten minutes are the longest".to_owned()) }
}

impl Args {
    fn filter(&self) -> Result<LogFilter, CliError> {
        let method = self.method.as_ref().map(|method| format!("request.method == \"{method}\""));
        let path = self.path.as_ref().map(|path| format!("request.url_path.startsWith(\"{path}\")"));
        let code = self.code.map(|Code(first, last)| format!("response.code >= {first} && response.code <= {last}"));
        let grpc_status = self.grpc_status.map(|status| format!("response.grpc_status == {status}"));
        let slower = self.slower.map(|slower| format!("request.duration > duration(\"{}ms\")", slower.as_millis()));
        let conditions: Vec<String> = [method, path, code, grpc_status, slower].into_iter().flatten().collect();
        if conditions.is_empty() {
            return Ok(LogFilter::All);
        }
        conditions.join(" && ").parse().map_err(|error| CliError::Usage(format!("the filter: {error}")))
    }
}

pub(super) async fn run(asker: &Asker, args: Args) -> Result<(), CliError> {
    let request = TapRequest {
        id: RandomState::new().hash_one(0),
        filter: args.filter()?,
        service: asker.namespace.qualify(&args.service)?,
        from: if asker.namespace.0.is_some() { asker.namespace.qualify_any(args.from.as_deref())? } else { args.from },
        headers: args.headers.iter().map(ToString::to_string).collect(),
    };
    let client = asker.client.about(&request.service.namespace);
    let mut stopped = std::pin::pin!(tokio::signal::ctrl_c());
    let ends = Instant::now() + args.lasts;
    let mut shown = 0;
    let mut seen = 0;
    let mut is_over = false;
    let mut has_warned = false;
    let last = loop {
        let answer = client.post("/v1/tap", &request).await?;
        let last: Tapped = serde_json::from_value(answer).map_err(|error| client::unreadable(&error))?;
        if last.sidecars == 0 && !has_warned {
            has_warned = true;
            let service = &request.service;
            notify(format_args!(
                "no instance of {service} in this cluster has a sidecar, and only sidecars show requests"
            ));
        }
        seen += last.seen;
        shown += last.requests.len();
        for tapped in &last.requests {
            print(&match asker.output {
                Output::Json => format!("{tapped}\n"),
                Output::Table => line(tapped, &request.headers) + "\n",
            })?;
        }
        if is_over {
            break last;
        }
        // After the deadline or Ctrl-C, one more poll fetches the remaining requests.
        is_over = tokio::select! {
            () = sleep(INTERVAL) => Instant::now() >= ends,
            _ = stopped.as_mut() => true,
        };
    };
    let shown = if shown == 0 { "none".to_owned() } else { shown.to_string() };
    notify(format_args!(
        "{} of {} sidecars answered; {seen} requests seen, {shown} shown",
        last.answered, last.sidecars
    ));
    Ok(())
}

/// Formats a request as one line.
fn line(request: &Value, headers: &[String]) -> String {
    let text = |key: &str| request[key].as_str().unwrap_or("-");
    let time = text("start_time").get(11..23).unwrap_or_default();
    let flag = match text("response_flags") {
        "-" => String::new(),
        flag => format!(" {flag}"),
    };
    let grpc_status = request["grpc_status"].as_str().map(|status| format!(" grpc={status}")).unwrap_or_default();
    let mut line = format!(
        "{time} {} {} {} {}{grpc_status}{flag} {} ms",
        text("source_workload"),
        text("method"),
        text("path"),
        request["response_code"],
        request["duration"],
    );
    for name in headers {
        line += &format!(" {name}={}", text(&format!("header.{name}")));
    }
    printable(&line)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flags_combine_into_one_filter_expression() {
        let args = Args {
            service: "shop/reviews".parse().expect("valid"),
            from: None,
            method: Some("GET".to_owned()),
            path: Some("/api".to_owned()),
            code: Some("5xx".parse().expect("valid")),
            grpc_status: grpc_status("internal").ok(),
            slower: Some(Duration::from_millis(500)),
            headers: Vec::new(),
            lasts: Duration::from_secs(1),
        };
        let expected = "request.method == \"GET\" && request.url_path.startsWith(\"/api\") \
                        && response.code >= 500 && response.code <= 599 && response.grpc_status == 13 \
                        && request.duration > duration(\"500ms\")";
        assert_eq!(args.filter().expect("valid").to_string(), expected);
        assert!(grpc_status("13") == Ok(13) && grpc_status("17").is_err() && grpc_status("broken").is_err());
        assert!("6xx".parse::<Code>().is_err() && "abc".parse::<Code>().is_err() && quotable("a\"b").is_err());
    }

    #[test]
    fn request_line_shows_caller_path_status_duration_and_selected_headers() {
        let request = json!({
            "start_time": "2026-01-02T03:04:05.678Z", "source_workload": "web-1", "method": "GET", "path": "/a",
            "response_code": 503, "response_flags": "UF", "duration": 12, "header.x-id": "7",
        });
        assert_eq!(line(&request, &["x-id".to_owned()]), "03:04:05.678 web-1 GET /a 503 UF 12 ms x-id=7");
        let call =
            json!({"method": "POST", "path": "/a.B/C", "response_code": 200, "grpc_status": "INTERNAL", "duration": 1});
        assert_eq!(line(&call, &[]), " - POST /a.B/C 200 grpc=INTERNAL 1 ms");
    }
}
