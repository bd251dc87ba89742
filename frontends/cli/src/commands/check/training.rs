//! The training stage of `cluster check gpu`: trains a small transformer on an in-process cluster.
//!
//! A GPU would finish a short job before the check could kill a rank. The job whose rank is killed
//! therefore runs first, with no practical step limit. The reference jobs, which run without
//! faults, then train up to the step that it reached.

use std::path::Path;
use std::time::Duration;

use api::JobSpec;
use api::config::ClusterConfig;
use api::protocol::events::{JobEvent, StepMetrics};
use api::records::WorkerState;
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};

use super::report::{CheckState, GpuReport};
use crate::args::{GlobalArgs, JobFileArgs};
use crate::commands::bench::{JobObserver, run_timed_job, with_temporary_cluster};
use crate::commands::job_file::load_job;
use crate::context::load_config;
use crate::error::{CliError, ErrorContext, Result};
use crate::output::format_count;
use crate::processes::rank_processes;

/// The test job. Its learning rate is constant, because with a schedule, jobs with different step
/// limits would compute different steps.
const JOB_TOML: &str = "name = 'check'\nalgorithm = 'transformer'\nseed = 1
[channels]\ntrain = { uri = 'file://text.txt' }
[hyperparameters]\nlayers = 2\nwidth = 16\nheads = 2\nsequence_length = 8
learning_rate = 0.003\nschedule = 'constant'\nwarmup_steps = 0\nvalidation_fraction = 0.05
[batch]\nglobal = 2\nlanes = 2\n[evaluate]\nevery_steps = 0\n";
/// The number of steps that are compared with the CPU. After that, rounding differences grow too
/// large.
const COMPARED_STEPS: u64 = 10;
const LOSS_TOLERANCE: f64 = 1e-3;
/// A step limit that the job does not reach before it has been killed and has recovered.
const UNLIMITED_STEPS: u64 = 10_000_000;
/// How often to check whether the worker is ready.
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(20);

struct JobRunner<'a> {
    global: &'a GlobalArgs,
    folder: &'a Path,
    timeout: Duration,
}

/// The step metrics and weights digest of a successful job.
struct TrainingResult {
    steps: Vec<StepMetrics>,
    sha256: String,
}

/// Trains once on the CPU, twice on a GPU, and once with a killed rank. If `multi_gpu_skip_reason`
/// is set, that last job has one rank instead of two.
pub async fn check_training(
    report: &mut GpuReport,
    global: &GlobalArgs,
    timeout: Duration,
    multi_gpu_skip_reason: Option<&str>,
) {
    let folder = match write_job() {
        Ok(folder) => folder,
        Err(error) => {
            return report.add_check(
                CheckState::Failed,
                "training",
                None,
                &format!("cannot write a job: {error}"),
            );
        }
    };

    let runner = JobRunner { global, folder: folder.path(), timeout };
    let ranks = if multi_gpu_skip_reason.is_some() { 1 } else { 2 };
    let recovery_result = runner
        .with_cluster(ranks, async |client| runner.kill_and_recover(client, ranks).await)
        .await;
    let steps = recovery_result.as_ref().map_or(COMPARED_STEPS, |last_step| last_step.step.0);

    let results = runner.with_cluster(1, async |client| {
        let cpu_run = runner.train(client, "processor", "cpu", steps.min(COMPARED_STEPS)).await?;
        let first_run = runner.train(client, "first", "cuda", steps).await?;
        Ok([cpu_run, first_run, runner.train(client, "second", "cuda", steps).await?])
    });
    let results = results.await;

    let mut add_outcome = |name: &str, outcome: Result<String, String>| match outcome {
        Ok(text) => report.add_check(CheckState::Passed, name, None, &text),
        Err(text) => report.add_check(CheckState::Failed, name, None, &text),
    };
    match &results {
        Ok([cpu_run, first_run, second_run]) => {
            add_outcome("training", compare_with_cpu(first_run, cpu_run));
            let step_count = format_count(steps, "step");
            let [first_digest, second_digest] = [&first_run.sha256, &second_run.sha256];
            add_outcome(
                "repeated training",
                match first_digest == second_digest && !first_digest.is_empty() {
                    true => Ok(format!("identical weights after {step_count}")),
                    false => Err(format!(
                        "after {step_count}, the weight digests differ: {first_digest} and {second_digest}"
                    )),
                },
            );
        }
        Err(error) => add_outcome("training", Err(error.message().into())),
    }

    let name = format!("recovery on {}", format_count(ranks, "GPU"));
    match (recovery_result, &results) {
        (Ok(last_step), Ok([_, first_run, _])) => {
            add_outcome(&name, compare_with_reference(&last_step, first_run))
        }
        (Ok(_), Err(_)) => report.add_check(
            CheckState::Skipped,
            &name,
            None,
            "there is no fault-free job to compare with",
        ),
        (Err(error), _) => add_outcome(&name, Err(error.message().into())),
    }
    multi_gpu_skip_reason.inspect(|reason| {
        report.add_check(CheckState::Skipped, "recovery on 2 GPUs", None, reason)
    });
}

fn write_job() -> std::io::Result<tempfile::TempDir> {
    let folder = tempfile::tempdir()?;
    let text: String =
        (0..20).map(|number| format!("{number} x {number} = {}\n", number * number)).collect();
    std::fs::write(folder.path().join("text.txt"), text)?;
    std::fs::write(folder.path().join("job.toml"), JOB_TOML)?;
    Ok(folder)
}

fn compare_with_cpu(gpu_run: &TrainingResult, cpu_run: &TrainingResult) -> Result<String, String> {
    let pairs = cpu_run
        .steps
        .iter()
        .filter_map(|expected| Some((gpu_run.matching_step(expected)?, expected)));
    let loss = |step: &StepMetrics| step.loss.unwrap_or(f64::NAN);
    let distance =
        |(actual, expected): &(&StepMetrics, &StepMetrics)| (loss(actual) - loss(expected)).abs();
    let worst_pair = pairs.clone().max_by(|a, b| distance(a).total_cmp(&distance(b)));
    let worst_pair = worst_pair.ok_or("the jobs reported no steps")?;
    let steps = format_count(pairs.count(), "step");
    let (actual, expected) = worst_pair;

    match distance(&worst_pair) {
        distance @ ..=LOSS_TOLERANCE => {
            Ok(format!("the losses of {steps} are within {distance:.1e} of the CPU result"))
        }
        _ => Err(format!(
            "the loss of step {} is {}, but {} on the CPU",
            actual.step.0,
            loss(actual),
            loss(expected)
        )),
    }
}

fn compare_with_reference(
    actual: &StepMetrics,
    reference: &TrainingResult,
) -> Result<String, String> {
    let step = actual.step.0;
    let expected = reference
        .matching_step(actual)
        .ok_or(format!("the fault-free job did not report step {step}"))?;
    match [actual, expected].map(|step| step.loss.zip(step.gradient_norm).unwrap_or_default()) {
        [a, b] if a == b => {
            Ok(format!("after a rank was killed, step {step} is bit-identical to a fault-free job"))
        }
        [a, b] => Err(format!(
            "after a rank was killed, step {step} has the loss and norm {a:?}, expected {b:?}"
        )),
    }
}

impl TrainingResult {
    /// Returns this job's metrics for the same step number as `other`.
    fn matching_step(&self, other: &StepMetrics) -> Option<&StepMetrics> {
        self.steps.iter().find(|metrics| metrics.step == other.step)
    }
}

impl JobRunner<'_> {
    async fn job_spec(
        &self,
        name: &str,
        device: &str,
        ranks: u32,
        steps: u64,
        checkpoint_every: u64,
    ) -> Result<JobSpec> {
        let overrides = vec![
            format!("name={name}"),
            format!("resources.device={device}"),
            format!("resources.ranks={ranks}"),
            format!("stop.max_steps={steps}"),
            format!("checkpoint.every_steps={checkpoint_every}"),
        ];
        load_job(self.global, &JobFileArgs { path: self.folder.join("job.toml"), overrides }).await
    }

    /// Runs `work` on a temporary cluster. Only `worker.gpus` is taken from the user's settings,
    /// because the check must not write to their store.
    async fn with_cluster<T>(
        &self,
        ranks: u32,
        work: impl AsyncFnOnce(&ClusterClient) -> Result<T>,
    ) -> Result<T> {
        let mut config = ClusterConfig::default();
        config.worker.gpus = load_config(self.global)?.worker.gpus;
        with_temporary_cluster(config, 1, ranks, async |client| {
            self.with_timeout(wait_for_worker(&client, ranks)).await?;
            work(&client).await
        })
        .await
    }

    async fn with_timeout<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let hang_error =
            || CliError::internal(format!("it hangs: no progress for {:?}", self.timeout));
        tokio::time::timeout(self.timeout, work).await.map_err(|_| hang_error())?
    }

    async fn train(
        &self,
        client: &ClusterClient,
        name: &str,
        device: &str,
        steps: u64,
    ) -> Result<TrainingResult> {
        // One rank, and no checkpoints.
        let spec = self.job_spec(name, device, 1, steps, 0).await?;
        let steps = self.with_timeout(run_timed_job(client, &spec, |_| {})).await?;
        let sha256 =
            client.job(name).await?.1.status.model.map(|model| model.sha256).unwrap_or_default();
        Ok(TrainingResult { steps: steps.into_iter().map(|(step, _)| step).collect(), sha256 })
    }

    /// Kills a rank after the first checkpoint, and returns the metrics of a step after the
    /// recovery.
    async fn kill_and_recover(&self, client: &ClusterClient, ranks: u32) -> Result<StepMetrics> {
        // Save a checkpoint every 2 steps.
        let spec = self.job_spec("killed", "cuda", ranks, UNLIMITED_STEPS, 2).await?;
        client.submit(&spec).await?;
        let mut observer = JobObserver::new(client.watch(&spec.name).await?);

        let first_checkpoint = async {
            while !matches!(observer.next_event().await?, JobEvent::Checkpoint(_)) {}
            Ok(())
        };
        self.with_timeout(first_checkpoint).await?;

        let generation = observer.generation();
        let (_, pid) = rank_processes(std::process::id())
            .pop()
            .ok_or(CliError::internal("the job has no ranks"))?;
        kill(pid, Signal::SIGKILL).or_internal("cannot kill a rank")?;

        let resumption = self.with_timeout(observer.wait_for_resumption(generation)).await?;
        // Wait for a few more steps. A wrongly restored optimiser state would not affect the first
        // step's loss, only later ones.
        self.with_timeout(observer.wait_until_steady(ranks)).await?;
        Ok(observer.last_step.unwrap_or(resumption.first_new_step).0)
    }
}

/// Waits for a healthy worker with enough GPUs. Without one, a job would wait forever instead of
/// failing.
async fn wait_for_worker(client: &ClusterClient, gpus: u32) -> Result<()> {
    loop {
        match client.workers().await?.pop().filter(|worker| worker.state != WorkerState::Checking) {
            None => tokio::time::sleep(WORKER_POLL_INTERVAL).await,
            Some(worker) if worker.state == WorkerState::Unhealthy => {
                return Err(CliError::internal(format!("the worker {}", worker.reason)));
            }
            Some(worker) if worker.resources.gpus.len() < gpus as usize => {
                let gpu_count = format_count(worker.resources.gpus.len(), "GPU");
                return Err(CliError::internal(format!(
                    "a worker found {gpu_count} with `nvidia-smi`, expected {gpus}: install it, or set worker.gpus in cluster.toml"
                )));
            }
            Some(_) => return Ok(()),
        }
    }
}
