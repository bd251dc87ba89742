//! The training stage of `cluster check gpu`: trains a small transformer on an in-process cluster.
//!
//! A GPU would finish a short job before a rank could be killed. So the job that loses a rank runs
//! without a practical step limit, and the undisturbed reference jobs then train up to the step
//! that it reached.

use std::path::Path;
use std::time::Duration;

use api::JobSpec;
use api::config::ClusterConfig;
use api::protocol::events::{JobEvent, StepMetrics};
use api::records::WorkerState;
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};

use super::report::{Report, State};
use crate::args::{Global, JobFile};
use crate::commands::bench::{View, on_cluster, train};
use crate::commands::job_file::load_job;
use crate::context::load_config;
use crate::error::{CliError, Context, Result};
use crate::output::count;
use crate::processes::rank_processes;

/// The learning rate is constant, so that a step does not depend on how many follow.
const JOB: &str = "name = 'check'\nalgorithm = 'transformer'\nseed = 1
[channels]\ntrain = { uri = 'file://text.txt' }
[hyperparameters]\nlayers = 2\nwidth = 16\nheads = 2\nsequence_length = 8
learning_rate = 0.003\nschedule = 'constant'\nwarmup_steps = 0\nvalidation_fraction = 0.05
[batch]\nglobal = 2\nlanes = 2\n[evaluate]\nevery_steps = 0\n";
/// The number of steps that are compared with the CPU. After that, rounding differences grow too
/// large.
const STEPS: u64 = 10;
const LOSS_TOLERANCE: f64 = 1e-3;
/// More steps than a job completes before it has been killed and has recovered.
const ENDLESS: u64 = 10_000_000;
/// How often to check whether the worker is ready.
const WORKER_INTERVAL: Duration = Duration::from_millis(20);

struct Jobs<'a> {
    global: &'a Global,
    folder: &'a Path,
    timeout: Duration,
}

/// The step metrics and weights digest of a successful job.
struct Trained {
    steps: Vec<StepMetrics>,
    sha256: String,
}

/// Trains once on the CPU, twice on a GPU, and once with a killed rank. `single_gpu_reason`
/// explains why a second rank is not possible, if so.
pub async fn check(report: &mut Report, global: &Global, timeout: Duration, alone: Option<&str>) {
    let folder = match write_job() {
        Ok(folder) => folder,
        Err(error) => {
            return report.add(
                State::Failed,
                "training",
                None,
                &format!("cannot write a job: {error}"),
            );
        }
    };

    let jobs = Jobs { global, folder: folder.path(), timeout };
    let ranks = if alone.is_some() { 1 } else { 2 };
    let recovered = jobs.on_cluster(ranks, async |client| jobs.killed(client, ranks).await).await;
    let steps = recovered.as_ref().map_or(STEPS, |last| last.step.0);

    let trained = jobs.on_cluster(1, async |client| {
        let processor = jobs.train(client, "processor", "cpu", steps.min(STEPS)).await?;
        let first = jobs.train(client, "first", "cuda", steps).await?;
        Ok([processor, first, jobs.train(client, "second", "cuda", steps).await?])
    });
    let trained = trained.await;

    let mut add = |name: &str, outcome: Result<String, String>| match outcome {
        Ok(text) => report.add(State::Passed, name, None, &text),
        Err(text) => report.add(State::Failed, name, None, &text),
    };
    match &trained {
        Ok([processor, first, second]) => {
            add("training", as_on_processor(first, processor));
            let (after, [a, b]) = (count(steps, "step"), [&first.sha256, &second.sha256]);
            add(
                "repeated training",
                match a == b && !a.is_empty() {
                    true => Ok(format!("the same weights after {after}")),
                    false => {
                        Err(format!("after {after}, the weights have the digests {a} and {b}"))
                    }
                },
            );
        }
        Err(error) => add("training", Err(error.message().into())),
    }

    let name = format!("recovery on {}", count(ranks, "GPU"));
    match (recovered, &trained) {
        (Ok(last), Ok([_, first, _])) => add(&name, as_undisturbed(&last, first)),
        (Ok(_), Err(_)) => {
            report.add(State::Skipped, &name, None, "there is no undisturbed job to compare with")
        }
        (Err(error), _) => add(&name, Err(error.message().into())),
    }
    alone.inspect(|why| report.add(State::Skipped, "recovery on 2 GPUs", None, why));
}

fn write_job() -> std::io::Result<tempfile::TempDir> {
    let folder = tempfile::tempdir()?;
    let text: String =
        (0..20).map(|number| format!("{number} x {number} = {}\n", number * number)).collect();
    std::fs::write(folder.path().join("text.txt"), text)?;
    std::fs::write(folder.path().join("job.toml"), JOB)?;
    Ok(folder)
}

fn as_on_processor(gpu: &Trained, processor: &Trained) -> Result<String, String> {
    let pairs = processor.steps.iter().filter_map(|expected| Some((gpu.at(expected)?, expected)));
    let loss = |step: &StepMetrics| step.loss.unwrap_or(f64::NAN);
    let distance =
        |(found, expected): &(&StepMetrics, &StepMetrics)| (loss(found) - loss(expected)).abs();
    let worst = pairs.clone().max_by(|a, b| distance(a).total_cmp(&distance(b)));
    let worst = worst.ok_or("the jobs have reported no step")?;
    let (steps, (found, expected)) = (count(pairs.count(), "step"), worst);

    match distance(&worst) {
        distance @ ..=LOSS_TOLERANCE => {
            Ok(format!("the losses of {steps} are within {distance:.1e} of the processor's"))
        }
        _ => Err(format!(
            "the loss of step {} is {}, but {} on the processor",
            found.step.0,
            loss(found),
            loss(expected)
        )),
    }
}

fn as_undisturbed(found: &StepMetrics, undisturbed: &Trained) -> Result<String, String> {
    let step = found.step.0;
    let expected =
        undisturbed.at(found).ok_or(format!("the undisturbed job has not reported step {step}"))?;
    match [found, expected].map(|step| step.loss.zip(step.gradient_norm).unwrap_or_default()) {
        [a, b] if a == b => {
            Ok(format!("after a rank was killed, step {step} has the bits of an undisturbed job"))
        }
        [a, b] => Err(format!(
            "after a rank was killed, step {step} has the loss and norm {a:?}, expected {b:?}"
        )),
    }
}

impl Trained {
    /// Returns this job's metrics for the same step number as `other`.
    fn at(&self, other: &StepMetrics) -> Option<&StepMetrics> {
        self.steps.iter().find(|own| own.step == other.step)
    }
}

impl Jobs<'_> {
    async fn spec(
        &self,
        name: &str,
        device: &str,
        ranks: u32,
        steps: u64,
        saved: u64,
    ) -> Result<JobSpec> {
        let overrides = vec![
            format!("name={name}"),
            format!("resources.device={device}"),
            format!("resources.ranks={ranks}"),
            format!("stop.max_steps={steps}"),
            format!("checkpoint.every_steps={saved}"),
        ];
        load_job(self.global, &JobFile { path: self.folder.join("job.toml"), overrides }).await
    }

    /// Runs `work` on a temporary cluster. Only `worker.gpus` is taken from the user's settings,
    /// because the check must not write to their store.
    async fn on_cluster<T>(
        &self,
        ranks: u32,
        work: impl AsyncFnOnce(&ClusterClient) -> Result<T>,
    ) -> Result<T> {
        let mut config = ClusterConfig::default();
        config.worker.gpus = load_config(self.global)?.worker.gpus;
        on_cluster(config, 1, ranks, async |client| {
            self.in_time(worker_is_ready(&client, ranks)).await?;
            work(&client).await
        })
        .await
    }

    async fn in_time<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let hangs = || CliError::internal(format!("it hangs: no progress for {:?}", self.timeout));
        tokio::time::timeout(self.timeout, work).await.map_err(|_| hangs())?
    }

    async fn train(
        &self,
        client: &ClusterClient,
        name: &str,
        device: &str,
        steps: u64,
    ) -> Result<Trained> {
        let spec = self.spec(name, device, 1, steps, 0).await?;
        let steps = self.in_time(train(client, &spec, |_| {})).await?;
        let sha256 =
            client.job(name).await?.1.status.model.map(|model| model.sha256).unwrap_or_default();
        Ok(Trained { steps: steps.into_iter().map(|(step, _)| step).collect(), sha256 })
    }

    /// Kills a rank after the first checkpoint, and returns a step of the next generation.
    async fn killed(&self, client: &ClusterClient, ranks: u32) -> Result<StepMetrics> {
        let spec = self.spec("killed", "cuda", ranks, ENDLESS, 2).await?;
        client.submit(&spec).await?;
        let mut view = View::new(client.watch(&spec.name).await?);

        let saved = async {
            while !matches!(view.next().await?, JobEvent::Checkpoint(_)) {}
            Ok(())
        };
        self.in_time(saved).await?;

        let generation = view.generation();
        let (_, pid) = rank_processes(std::process::id())
            .pop()
            .ok_or(CliError::internal("the job has no ranks"))?;
        kill(pid, Signal::SIGKILL).or_internal("cannot kill a rank")?;

        let resumed = self.in_time(view.resumed(generation)).await?;
        // Only later steps show that the optimiser's state is right, too.
        self.in_time(view.steady(ranks)).await?;
        Ok(view.step.unwrap_or(resumed.after).0)
    }
}

/// Waits for a healthy worker with enough GPUs. Without one, a job would wait forever instead of
/// failing.
async fn worker_is_ready(client: &ClusterClient, gpus: u32) -> Result<()> {
    loop {
        match client.workers().await?.pop().filter(|worker| worker.state != WorkerState::Checking) {
            None => tokio::time::sleep(WORKER_INTERVAL).await,
            Some(worker) if worker.state == WorkerState::Unhealthy => {
                return Err(CliError::internal(format!("the worker {}", worker.reason)));
            }
            Some(worker) if worker.resources.gpus.len() < gpus as usize => {
                let found = count(worker.resources.gpus.len(), "GPU");
                return Err(CliError::internal(format!(
                    "a worker finds {found} with `nvidia-smi`, expected {gpus}: install it, or set worker.gpus in cluster.toml"
                )));
            }
            Some(_) => return Ok(()),
        }
    }
}
