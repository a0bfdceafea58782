//! Runs the data plane of a process with several threads on one of them, as long as that is enough.
//!
//! Tokio's work-stealing scheduler wakes a second thread whenever two tasks are ready, and runs a woken task before
//! older ones. A request then changes threads on its way, and a connection writes each request by itself. So the tasks
//! of [`spawn`] run on a single-threaded runtime, the *primary*. When that is saturated they *spread* to the
//! work-stealing *pool*, which also runs all other tasks, and they return when the load has fallen.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isthmus_runtime::grid::set_grid_origin;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::memory;

/// The share of a core above which the primary is saturated, and the time over which that is measured.
const SATURATED_SHARE: f64 = 0.85;
const SATURATED_WINDOW: Duration = Duration::from_millis(100);
/// The share of a core that the whole process may use for the tasks to return, and the time over which that is
/// measured. It is well below [`SATURATED_SHARE`], so that a steady load moves no task back and forth.
const CALM_SHARE: f64 = 0.6;
const CALM_WINDOW: Duration = Duration::from_secs(2);
/// The polls between two readings of the clock. Counting polls needs no timer, which would wake an idle process.
const POLLS_PER_CHECK: u32 = 64;

thread_local! {
    /// Only set on the threads of [`block_on`].
    static ROLE: RefCell<Option<ThreadRole>> = const { RefCell::new(None) };
    static IS_PRIMARY: Cell<bool> = const { Cell::new(false) };
}

/// The state with which a thread passes a task on.
struct ThreadRole {
    /// The runtime to which this thread does not belong.
    other: Handle,
    is_spread: Arc<AtomicBool>,
    /// Only set on the primary, and only if the pool has more threads than it.
    meter: Option<SaturationMeter>,
}

/// Runs `main` on the calling thread, beside the primary and a pool of `threads`. `None` is one for each core.
///
/// # Errors
/// If a thread cannot be started.
pub fn block_on<T>(threads: Option<usize>, main: impl Future<Output = T>) -> io::Result<T> {
    let primary = Builder::new_current_thread().on_thread_park(memory::release_if_due).enable_all().build()?;
    let is_spread = Arc::<AtomicBool>::default();
    let join_pool = {
        let other = primary.handle().clone();
        let is_spread = is_spread.clone();
        let built_at = Instant::now();
        move || {
            ROLE.set(Some(ThreadRole { other: other.clone(), is_spread: is_spread.clone(), meter: None }));
            set_grid_origin(built_at);
        }
    };
    let pool = build_pool(threads, join_pool.clone())?;

    let other = pool.handle().clone();
    let (running, ended) = oneshot::channel::<()>();
    let thread = std::thread::Builder::new().name("data-plane".into()).spawn(move || {
        let meter = (other.metrics().num_workers() > 1).then(SaturationMeter::default);
        ROLE.set(Some(ThreadRole { other, is_spread, meter }));
        IS_PRIMARY.set(true);
        // Fails when `main` has ended.
        let _ = primary.block_on(ended);
    })?;

    join_pool();
    let output = pool.block_on(main);
    ROLE.take();
    drop(running);
    // A panic has already been printed.
    let _ = thread.join();
    Ok(output)
}

fn build_pool(threads: Option<usize>, on_thread_start: impl Fn() + Send + Sync + 'static) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    if let Some(threads) = threads {
        builder.worker_threads(threads);
    }
    // Beyond 256 ready tasks, a worker moves tasks to the global queue, which by default it polls only about every
    // 200 µs. A few clients would then starve the rest.
    builder.global_queue_interval(2);
    builder.on_thread_start(on_thread_start).on_thread_park(memory::release_if_due).enable_all().build()
}

/// Spawns a task that carries traffic. Outside [`block_on`], it is an ordinary task.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    if ROLE.with_borrow(Option::is_none) {
        tokio::spawn(task);
    } else {
        let task = MobileTask(Some(Box::pin(task)));
        other_runtime_if_due().unwrap_or_else(Handle::current).spawn(task);
    }
}

/// Whether the calling thread is the primary.
pub(crate) fn is_primary() -> bool {
    IS_PRIMARY.get()
}

/// Returns the other runtime, if the tasks that carry traffic belong there.
fn other_runtime_if_due() -> Option<Handle> {
    ROLE.with_borrow(|role| {
        let role = role.as_ref()?;
        (role.is_spread.load(Ordering::Relaxed) == is_primary()).then(|| role.other.clone())
    })
}

/// A task that changes its runtime when it is woken in the wrong one. An idle task costs nothing.
struct MobileTask(Option<BoxFuture<'static, ()>>);

impl Future for MobileTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(other) = other_runtime_if_due() {
            other.spawn(Self(self.0.take()));
            return Poll::Ready(());
        }
        ROLE.with_borrow_mut(|role| role.iter_mut().for_each(ThreadRole::spread_if_saturated));
        self.0.as_mut().map_or(Poll::Ready(()), |task| task.as_mut().poll(cx))
    }
}

impl ThreadRole {
    fn spread_if_saturated(&mut self) {
        if self.meter.as_mut().is_some_and(SaturationMeter::count_poll) {
            tracing::debug!("one thread is not enough for the traffic; using all");
            self.is_spread.store(true, Ordering::Relaxed);
            tokio::spawn(return_when_calm(self.is_spread.clone()));
        }
    }
}

async fn return_when_calm(is_spread: Arc<AtomicBool>) {
    loop {
        let window = CpuWindow::begin(ClockId::ProcessCPUTime);
        sleep(CALM_WINDOW).await;
        if window.share() < CALM_SHARE {
            tracing::debug!("one thread is enough for the traffic again");
            return is_spread.store(false, Ordering::Relaxed);
        }
    }
}

/// Measures the CPU time of the primary.
#[derive(Default)]
struct SaturationMeter {
    polls: u32,
    window: Option<CpuWindow>,
}

impl SaturationMeter {
    /// Returns whether a window has just ended in which the thread was saturated.
    fn count_poll(&mut self) -> bool {
        self.polls = (self.polls + 1) % POLLS_PER_CHECK;
        if self.polls > 0 || self.window.as_ref().is_some_and(|window| window.began.elapsed() < SATURATED_WINDOW) {
            return false;
        }
        let ended = self.window.replace(CpuWindow::begin(ClockId::ThreadCPUTime));
        ended.is_some_and(|window| window.share() > SATURATED_SHARE)
    }
}

/// The beginning of a measurement of CPU time.
struct CpuWindow {
    clock: ClockId,
    began: Instant,
    used_before: Duration,
}

impl CpuWindow {
    fn begin(clock: ClockId) -> Self {
        Self { clock, began: Instant::now(), used_before: cpu_time(clock) }
    }

    /// The cores that were in use since the beginning, on average.
    fn share(&self) -> f64 {
        cpu_time(self.clock).saturating_sub(self.used_before).div_duration_f64(self.began.elapsed())
    }
}

fn cpu_time(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests;
