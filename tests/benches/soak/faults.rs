//! The faults and changes that are injected under load, and the failures that they excuse.

use std::fmt;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::stage::{RESTARTED, Stage, exported};

/// The pause between two events.
const PAUSE: Duration = Duration::from_secs(1);
/// The duration of an outage: long enough for all to detect it, though some may still be reacting when it ends.
const GONE_FOR: Duration = Duration::from_millis(1_500);
/// A failure this soon after a fault is still attributed to it, because health takes time to propagate and ejections
/// last.
const AFTERMATH: Duration = Duration::from_secs(2);
/// The number of names that short-lived services use in rotation.
const SEASONS: usize = 20;

/// The injected faults and their times. Withdrawing an instance or a service is not a fault and must cause no failure.
#[derive(Default)]
pub(crate) struct Ledger(Mutex<Vec<Span>>);

struct Span {
    what: String,
    began: Instant,
    ended: Option<Instant>,
}

impl Ledger {
    fn begin(&self, what: String) {
        self.0.lock().push(Span { what, began: Instant::now(), ended: None });
    }

    fn end(&self) {
        if let Some(span) = self.0.lock().last_mut() {
            span.ended = Some(Instant::now());
        }
    }

    /// Returns the fault that may have affected a request lasting from `began` to `ended`.
    pub(crate) fn excuse(&self, began: Instant, ended: Instant) -> Option<String> {
        let spans = self.0.lock();
        let met = |span: &&Span| span.began <= ended && span.ended.is_none_or(|over| began <= over + AFTERMATH);
        spans.iter().find(met).map(|span| span.what.clone())
    }
}

/// The number of events of each kind.
#[derive(Default)]
pub(crate) struct Injected {
    applications_killed: usize,
    sidecars_killed: usize,
    instances_withdrawn: usize,
    services_come_and_gone: usize,
}

impl fmt::Display for Injected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { applications_killed, sidecars_killed, instances_withdrawn, services_come_and_gone } = self;
        write!(
            f,
            "{applications_killed} applications killed, {sidecars_killed} sidecars killed, \
             {instances_withdrawn} instances withdrawn and back, {services_come_and_gone} services come and gone"
        )
    }
}

/// Injects one event at a time until `until`. At most one instance of a service is down at a time, so another can
/// always answer.
pub(crate) async fn inject(stage: &mut Stage, ledger: &Ledger, until: Instant) -> io::Result<Injected> {
    let mut injected = Injected::default();
    let instances = stage.instances.len();
    for round in 0.. {
        for event in 0..4 {
            sleep(PAUSE).await;
            if Instant::now() >= until {
                return Ok(injected);
            }
            match event {
                0 => {
                    kill_app(stage, ledger, round % instances).await?;
                    injected.applications_killed += 1;
                }
                1 => {
                    withdraw(stage, (round + 2) % instances).await;
                    injected.instances_withdrawn += 1;
                }
                2 => {
                    season(stage, round % SEASONS).await;
                    injected.services_come_and_gone += 1;
                }
                _ => {
                    kill_sidecar(stage, ledger).await?;
                    injected.sidecars_killed += 1;
                }
            }
        }
    }
    Ok(injected)
}

async fn kill_app(stage: &mut Stage, ledger: &Ledger, number: usize) -> io::Result<()> {
    ledger.begin(format!("the application of {} was killed", stage.instances[number].name()));
    stage.instances[number].app.kill9().await?;
    sleep(GONE_FOR).await;
    stage.revive_app(number)?;
    stage.is_complete(number).await;
    ledger.end();
    Ok(())
}

async fn kill_sidecar(stage: &mut Stage, ledger: &Ledger) -> io::Result<()> {
    ledger.begin(format!("the sidecar of {} was killed", stage.instances[RESTARTED].name()));
    stage.instances[RESTARTED].sidecar.kill9().await?;
    sleep(GONE_FOR).await;
    stage.revive_sidecar(RESTARTED).await;
    stage.is_complete(RESTARTED).await;
    ledger.end();
    Ok(())
}

async fn withdraw(stage: &Stage, number: usize) {
    stage.withdraw(number);
    sleep(GONE_FOR).await;
    stage.offer(number);
    stage.is_complete(number).await;
}

/// Exports a service, waits for its virtual address, and removes it.
async fn season(stage: &Stage, number: usize) {
    let name = format!("season-{number}");
    let file = format!("{name}.yaml");
    stage.clusters[1].write(&file, &exported(&name));
    let _came = stage.clusters[0].vip(&name).await;
    stage.clusters[1].remove(&file);
}
