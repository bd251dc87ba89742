//! Collects the metrics of a task: what its processes use, and what a user's program prints or writes to files.

mod events;
mod file;
mod occupancy;
mod patterns;
mod recorder;
mod tensorboard;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{Generation, Rank};
use tokio::time::{MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::file::MetricsFile;
pub(crate) use self::file::open_regular;
pub(crate) use self::patterns::Patterns;
pub(crate) use self::recorder::Recorder;
pub(crate) use self::tensorboard::EventFolders;
use self::tensorboard::TensorBoard;
use crate::host::procfs::descendants;
use crate::host::usage::{GpuMeter, USAGE_INTERVAL, Usage};
use crate::tasks::run_folder::View;
use crate::tenant::acting::Acting;

/// How often files are read, and points are written to the disk.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long each source is read after the end of a program.
const LAST_READ: Duration = Duration::from_secs(300);

/// Where the metrics of a user's program are found.
pub(crate) struct Sources {
    pub(crate) patterns: Patterns,
    pub(crate) file: PathBuf,
    pub(crate) events: EventFolders,
}

/// Reads the sources of one task that have to be polled.
pub(crate) struct Meter {
    pid: i32,
    recorder: Recorder,
    usage: Usage,
    files: Option<(MetricsFile, TensorBoard)>,
}

impl Meter {
    pub(crate) fn new(pid: u32, recorder: Recorder, usage: Usage) -> Self {
        Self { pid: pid.cast_signed(), recorder, usage, files: None }
    }

    /// Also reads the files of a user's program, which was started after `started_ms`. Returns what is left to do.
    pub(crate) fn watch(&mut self, sources: Sources, started_ms: u64) -> Patterns {
        let Sources { patterns, file, events } = sources;
        let reserved = patterns.names().map(str::to_owned).collect();
        let events = TensorBoard::new(events, reserved, self.pid, started_ms);
        self.files = Some((MetricsFile::new(file), events));
        patterns
    }

    /// Runs until `ended`, and then reads the rest of the files. `place`: the present generation and rank of the task.
    pub(crate) async fn run(
        mut self,
        gpus: (GpuMeter, Vec<u32>),
        place: impl Fn() -> (Generation, Rank) + Clone + Send + 'static,
        view: impl Fn() -> Option<Arc<View>>,
        acting: Acting,
        ended: CancellationToken,
    ) {
        // By itself, because `nvidia-smi` can hang.
        let watching = watch_gpus(gpus, self.recorder.clone(), place.clone());
        let _watching = AbortOnDropHandle::new(tokio::spawn(watching));
        let mut ticks = interval_at((Instant::now() + INTERVAL).into(), INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_last = ended.run_until_cancelled(ticks.tick()).await.is_none();
            if is_last && self.files.is_none() {
                return;
            }
            let (place, view) = (place(), view());
            let look = move || {
                self.look(place, view.as_deref(), is_last);
                self
            };
            match acting.run(async move { tokio::task::spawn_blocking(look).await }).await {
                Ok(meter) if !is_last => self = meter,
                _ => return,
            }
        }
    }

    fn look(&mut self, place: (Generation, Rank), view: Option<&View>, is_last: bool) {
        let is_due = !is_last && self.usage.is_due();
        let needs_processes = is_due || !is_last && self.files.is_some();
        let processes = if needs_processes { descendants(self.pid) } else { Vec::new() };
        if is_due {
            self.recorder.record_own(place, None, self.usage.measure(&processes));
        }
        if let Some((file, events)) = &mut self.files {
            let until = || Instant::now() + if is_last { LAST_READ } else { INTERVAL / 2 };
            let is_read = file.read(&self.recorder, until(), is_last)
                & events.read(&self.recorder, &processes, view, until(), is_last);
            if is_last && !is_read {
                self.recorder.warn("unread", || {
                    format!(
                        "the last metrics are not kept: reading them took more than {} s; write fewer",
                        LAST_READ.as_secs()
                    )
                });
            }
            self.recorder.report_last_values(Instant::now());
        }
        self.recorder.tick(place, view.is_some());
        self.recorder.flush();
    }
}

async fn watch_gpus(
    (meter, gpus): (GpuMeter, Vec<u32>),
    recorder: Recorder,
    place: impl Fn() -> (Generation, Rank),
) {
    if gpus.is_empty() {
        return;
    }
    loop {
        tokio::time::sleep(USAGE_INTERVAL).await;
        let values = meter.measure(&gpus).await;
        recorder.record_own(place(), None, values);
    }
}
