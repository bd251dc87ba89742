//! Collects a task's metrics: its resource usage, and the values that a user's program prints or
//! writes to files.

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
pub(crate) use self::patterns::MetricPatterns;
pub(crate) use self::recorder::MetricsRecorder;
pub(crate) use self::tensorboard::EventFolders;
use self::tensorboard::TensorBoardReader;
use crate::host::procfs::descendants;
use crate::host::usage::{GpuMeter, USAGE_INTERVAL, UsageMeter};
use crate::tasks::run_folder::ProcessView;
use crate::tenant::acting::FileIdentity;

/// How often files are read, and points are written to the disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed for reading each source after the process exits.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// The sources of a user program's metrics.
pub(crate) struct MetricSources {
    pub(crate) patterns: MetricPatterns,
    pub(crate) file: PathBuf,
    pub(crate) events: EventFolders,
}

/// Reads the sources of one task that have to be polled.
pub(crate) struct MetricsCollector {
    pid: i32,
    recorder: MetricsRecorder,
    usage: UsageMeter,
    files: Option<(MetricsFile, TensorBoardReader)>,
}

impl MetricsCollector {
    pub(crate) fn new(pid: u32, recorder: MetricsRecorder, usage: UsageMeter) -> Self {
        Self { pid: pid.cast_signed(), recorder, usage, files: None }
    }

    /// Adds the metric files of a user's program that started after `started_ms`. Returns the
    /// patterns, which the caller applies to the output.
    pub(crate) fn watch_files(
        &mut self,
        sources: MetricSources,
        started_ms: u64,
    ) -> MetricPatterns {
        let MetricSources { patterns, file, events } = sources;
        let reserved_names = patterns.names().map(str::to_owned).collect();
        let events = TensorBoardReader::new(events, reserved_names, self.pid, started_ms);
        self.files = Some((MetricsFile::new(file), events));
        patterns
    }

    /// Polls until `task_exited` fires, then reads the rest of the files.
    ///
    /// `gpus` holds the task's GPU IDs. `generation_and_rank` is a callback because
    /// both values can change when the job's process group is re-formed. `view` gives access to the
    /// process's view of the file system.
    pub(crate) async fn run(
        mut self,
        meter: GpuMeter,
        gpus: Vec<u32>,
        generation_and_rank: impl Fn() -> (Generation, Rank) + Clone + Send + 'static,
        view: impl Fn() -> Option<Arc<ProcessView>>,
        run_as: FileIdentity,
        task_exited: CancellationToken,
    ) {
        // Poll the GPUs in a separate task, because `nvidia-smi` can hang.
        let gpu_poller =
            watch_gpus(meter, gpus, self.recorder.clone(), generation_and_rank.clone());
        let _gpu_task = AbortOnDropHandle::new(tokio::spawn(gpu_poller));

        let mut ticks = interval_at((Instant::now() + POLL_INTERVAL).into(), POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_final = task_exited.run_until_cancelled(ticks.tick()).await.is_none();
            if is_final && self.files.is_none() {
                return;
            }

            let generation_and_rank = generation_and_rank();
            let view = view();
            let poll_once = move || {
                self.poll(generation_and_rank, view.as_deref(), is_final);
                self
            };
            match run_as.run(async move { tokio::task::spawn_blocking(poll_once).await }).await {
                Ok(collector) if !is_final => self = collector,
                _ => return,
            }
        }
    }

    fn poll(
        &mut self,
        generation_and_rank: (Generation, Rank),
        view: Option<&ProcessView>,
        is_final: bool,
    ) {
        let is_usage_due = !is_final && self.usage.is_due();
        let needs_processes = is_usage_due || !is_final && self.files.is_some();
        let processes = if needs_processes { descendants(self.pid) } else { Vec::new() };
        if is_usage_due {
            self.recorder.record_builtin(generation_and_rank, None, self.usage.measure(&processes));
        }

        if let Some((file, events)) = &mut self.files {
            let deadline =
                || Instant::now() + if is_final { FINAL_READ_TIMEOUT } else { POLL_INTERVAL / 2 };
            let is_complete = file.read(&self.recorder, deadline(), is_final)
                & events.read(&self.recorder, &processes, view, deadline(), is_final);
            if is_final && !is_complete {
                self.recorder.warn_once("unread", || {
                    format!(
                        "the last metrics were dropped: reading them took more than {} s; log fewer metrics",
                        FINAL_READ_TIMEOUT.as_secs()
                    )
                });
            }
            self.recorder.report_last_values(Instant::now());
        }

        let (generation, rank) = generation_and_rank;
        self.recorder.tick(generation, rank, view.is_some());
        self.recorder.flush();
    }
}

async fn watch_gpus(
    meter: GpuMeter,
    gpus: Vec<u32>,
    recorder: MetricsRecorder,
    generation_and_rank: impl Fn() -> (Generation, Rank),
) {
    if gpus.is_empty() {
        return;
    }
    loop {
        tokio::time::sleep(USAGE_INTERVAL).await;
        let values = meter.measure(&gpus).await;
        recorder.record_builtin(generation_and_rank(), None, values);
    }
}
