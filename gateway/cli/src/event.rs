//! `isthmus event list`.

use std::collections::BTreeSet;
use std::time::Duration;

use isthmus_api::time::moment;
use isthmus_api::{Event, Events};
use isthmus_config::duration;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::client::unreadable;
use super::table::{Table, printable};
use super::{Asker, CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
Times are in UTC. With -n, only the events of that namespace's services are listed.

Examples:
  isthmus event list
  isthmus event list --since 12h -n shop
  isthmus event list --watch
  isthmus event list -o json | jq '.events[] | select(.kind == \"failover\")'";

/// The polling interval of `--watch`, and the overlap between the time ranges of consecutive polls.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const WATCH_OVERLAP: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the events, each with its time, cause and duration
    #[command(after_help = EXAMPLES)]
    List(Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Leave out the events that ended longer ago than this
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = duration::parse)]
    since: Duration,
    /// Go on, and print a line for each event that begins, changes or ends
    #[arg(short, long)]
    watch: bool,
}

pub(super) async fn list(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let mut events = fetch_events(asker, args.since).await?;
    if !args.watch {
        return asker.print(json!(Events { events }), format_table);
    }
    let began = Instant::now();
    let mut answered_at = Instant::now();
    let mut known = BTreeSet::new();
    loop {
        // Compare events without their timestamps, which differ between the gateways that may respond.
        let state = |event: &Event| (event.key.clone(), event.count, event.ended_at.is_some(), event.cause.clone());
        for event in events.iter().filter(|event| !known.contains(&state(event))) {
            let line = match asker.output {
                Output::Json => json!(event).to_string(),
                Output::Table => format_row(event).map(|cell| printable(&cell)).join("  "),
            };
            print(&(line + "\n"))?;
        }
        known = events.iter().map(state).collect();
        sleep(WATCH_INTERVAL).await;
        let within = (answered_at.elapsed() + WATCH_OVERLAP).min(args.since.saturating_add(began.elapsed()));
        match fetch_events(asker, within).await {
            Ok(next) => {
                events = next;
                answered_at = Instant::now();
            }
            Err(error) => {
                notify(format_args!("isthmus: {}", error.to_string().lines().next().unwrap_or_default()));
            }
        }
    }
}

async fn fetch_events(asker: &Asker, within: Duration) -> Result<Vec<Event>, CliError> {
    let mut answer = asker.client.get(&format!("/v1/events?within_ms={}", within.as_millis())).await?;
    answer.get_mut("events").into_iter().for_each(|events| asker.namespace.filter(events, &["service"]));
    serde_json::from_value(answer).map(|Events { events }| events).map_err(|error| unreadable(&error))
}

fn format_table(Events { events }: &Events) -> String {
    let mut table = Table::new(&["BEGAN", "SERVICE", "EVENT"]);
    events.iter().for_each(|event| table.row(format_row(event)));
    if events.is_empty() { "no events\n".to_owned() } else { table.to_string() }
}

fn format_row(event: &Event) -> [String; 3] {
    let time = |at| moment(at).replace('T', " ").replace('Z', "");
    let began = time(event.at);
    let end = event.ended_at.filter(|end| *end != event.at).map(|end| {
        let end = time(end);
        let word = if event.duration_ms.is_some() { "ended" } else { "last" };
        let same_day = end.split_once(' ').filter(|(day, _)| began.starts_with(day));
        format!(" ({word} {})", same_day.map_or(&*end, |(_, time)| time))
    });
    let service = event.key.service.as_ref().map(ToString::to_string).unwrap_or_default();
    [began, service, event.text.clone() + &end.unwrap_or_default()]
}
