//! Starts the process of one plug-in, talks to it, and restarts it when it ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isthmus_model::value::backoff::Backoff;
use isthmus_runtime::fair_queue::Ticket;
use isthmus_wire::plugin::from_plugin::Message as FromPlugin;
use isthmus_wire::plugin::to_plugin::Message as ToPlugin;
use isthmus_wire::plugin::{Line, Start, Started, Variable};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::link::PluginLink;
use super::spawn::spawn;
use super::{Launcher, Modules, PluginProcess, ProcessState, READY_WITHIN, memory};

/// The backoff before a restart. It is reset after a process has run for longer than its maximum.
const RESTART_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(30));
/// The time limit for a process to compile and start its plug-in. The largest ones take half a minute.
const STARTS_WITHIN: Duration = Duration::from_secs(180);

/// Keeps a plug-in's process running until it is `retired`, and publishes its state in `state`.
pub(super) async fn keep(
    launcher: Launcher,
    running: Arc<PluginProcess>,
    state: watch::Sender<ProcessState>,
    retired: CancellationToken,
) {
    let mut pause = RESTART_BACKOFF.min;
    let mut module = None;
    while !retired.is_cancelled() {
        let began = Instant::now();
        let ended = match &module {
            None => match fetch_module(&*launcher.modules, &running).await {
                Ok(fetched) => {
                    module = Some(fetched);
                    pause = RESTART_BACKOFF.min;
                    continue;
                }
                Err(problem) => Err(problem),
            },
            Some(module) => {
                let turn = launcher.plugins.starting().join(&running.name.namespace);
                let Some(()) = retired.run_until_cancelled(turn.granted()).await else { return };
                match run(&launcher, module, &running, &state, turn, &retired).await {
                    Ok(ProcessExit::Displaced) => continue,
                    ended => ended.map(drop),
                }
            }
        };
        if began.elapsed() > RESTART_BACKOFF.max {
            pause = RESTART_BACKOFF.min;
        }
        // Requests wait `READY_WITHIN` for a restart. With a longer backoff, the plug-in counts as failed instead.
        let ends_again = ended.is_ok() && !retired.is_cancelled() && pause > READY_WITHIN;
        let ended = if ends_again { Err("its process ends again and again".to_owned()) } else { ended };
        if let Err(problem) = ended {
            let is_news = !matches!(&*state.borrow(), ProcessState::Failed(known) if *known == problem);
            if is_news {
                tracing::warn!(plugin = %running.name, problem, "a plug-in does not run");
            }
            state.send_replace(ProcessState::Failed(problem));
        }
        retired.run_until_cancelled(sleep(pause)).await;
        pause = RESTART_BACKOFF.delay_after(pause);
    }
}

async fn fetch_module(modules: &dyn Modules, running: &PluginProcess) -> Result<Bytes, String> {
    let module = &running.plugin.module;
    let missing = || match &*module.url {
        "" => "its WasmPlugin is invalid; see `isthmus problem list`".to_owned(),
        url => format!("the gateway has not fetched {url}; see `isthmus problem list`"),
    };
    let digest = module.digest.ok_or_else(missing)?;
    modules.fetch(digest).await.map_err(|error| error.to_string())
}

/// The ways in which a process can end without an error to report.
enum ProcessExit {
    /// The process had served, or was retired.
    Over,
    /// The process was starting, and its slot was revoked for another namespace.
    Displaced,
}

/// Runs the process until it ends. `turn` is its slot among the starting plug-ins, held until it is ready. An error
/// says why the plug-in does not serve.
async fn run(
    launcher: &Launcher,
    module: &Bytes,
    running: &Arc<PluginProcess>,
    state: &watch::Sender<ProcessState>,
    turn: Ticket,
    retired: &CancellationToken,
) -> Result<ProcessExit, String> {
    let (process, socket) = spawn().await?;
    let link = Arc::new(PluginLink::new(socket));
    let plugin = &running.plugin;
    let share = memory::limit_per_plugin(running.plugin_count)
        .filter(|share| process.is_child() && *share < launcher.memory_max);
    let memory_max = share.unwrap_or(launcher.memory_max);
    link.send(0, ToPlugin::Start(start_message(running, module, memory_max)));
    let flushed = link.clone();
    let _flushing = AbortOnDropHandle::new(tokio::spawn(async move { flushed.flush().await }));
    let started = CancellationToken::new();
    let mut problem = None;
    let weak = Arc::downgrade(&link);
    let received = link.receive(|number, message| match message {
        FromPlugin::Started(Started { lacks_landlock }) => {
            started.cancel();
            tracing::info!(plugin = %running.name, url = plugin.module.url, "a plug-in runs");
            state.send_replace(ProcessState::Ready { link: link.clone(), lacks_landlock });
        }
        FromPlugin::Failed(why) => problem = Some(why),
        FromPlugin::Line(Line { level, text }) => log_plugin_line(running, level, &text),
        FromPlugin::Metric(metric) => launcher.plugins.metrics().take(&running.name, metric),
        FromPlugin::Call(call) => {
            if let Some(link) = weak.upgrade() {
                (launcher.make_call)(link, number, call);
            }
        }
        FromPlugin::Passed(_) | FromPlugin::Reply(_) | FromPlugin::Wanted(_) => {}
    });
    let unwanted = async {
        tokio::select! {
            biased;
            () = started.cancelled() => drop(turn),
            () = retired.cancelled() => return Ok(ProcessExit::Over),
            () = turn.revoked() => return Ok(ProcessExit::Displaced),
            () = sleep(STARTS_WITHIN) => return Err(format!("it does not start within {} s", STARTS_WITHIN.as_secs())),
        }
        retired.cancelled().await;
        let place = launcher.plugins.retiring().join(&running.name.namespace);
        tokio::select! {
            () = link.unused() => Ok(ProcessExit::Over),
            () = place.revoked() => Ok(ProcessExit::Over),
        }
    };
    let ended = tokio::select! {
        received = received => Err(received.err()),
        end = unwanted => Ok(end),
    };
    state.send_if_modified(|state| {
        matches!(std::mem::replace(state, ProcessState::Starting), ProcessState::Ready { .. })
    });
    link.close();
    let status = process.end().await;
    match (ended, problem) {
        (_, Some(problem)) => Err(problem),
        (Ok(end), None) => end,
        (Err(_), None) if retired.is_cancelled() => Ok(ProcessExit::Over),
        (Err(error), None) if started.is_cancelled() => {
            let plugin = &running.name;
            let error = error.map(tracing::field::display);
            tracing::warn!(%plugin, status, error, "a plug-in's process ended; it is started again");
            Ok(ProcessExit::Over)
        }
        (Err(_), None) => Err(format!(
            "its process ended during startup ({status}): compiling it may need more than {} MiB of memory{}",
            memory_max >> 20,
            if share.is_some() { ", its share of the container's memory limit" } else { "" },
        )),
    }
}

fn start_message(PluginProcess { name, plugin, .. }: &PluginProcess, module: &Bytes, memory_max: u64) -> Start {
    let variable = |(name, value): &(String, String)| Variable { name: name.clone(), value: value.clone() };
    Start {
        module: module.clone(),
        name: name.to_string(),
        configuration: plugin.configuration.clone().into(),
        environment: plugin.environment.iter().map(variable).collect(),
        memory_max,
    }
}

/// Writes a plug-in's line into this process's log.
fn log_plugin_line(running: &PluginProcess, level: u32, text: &str) {
    let plugin = &running.name;
    match level {
        0 | 1 => tracing::debug!(%plugin, "{text}"),
        2 => tracing::info!(%plugin, "{text}"),
        3 => tracing::warn!(%plugin, "{text}"),
        _ => tracing::error!(%plugin, "{text}"),
    }
}
