//! The rank process: `cluster rank`, started by a worker.
//!
//! It receives its assignment, reads the data, builds the model, and is a [`Member`] of its gang
//! for one or more generations. Before it exits with an error, it reports the error, whether trying
//! again can help, and which rank caused it.

use std::process::ExitCode;
use std::time::Duration;

use algorithms::{Init, ParamSpec, Table, Training};
use api::job::Precision;
use api::protocol::control::{Control, ControlError, Orders, die_with_parent};
use api::protocol::session::{Assignment, RankOrder, RankReport};
use api::{ExitClass, JobSpec};
use checkpoint::{ManifestInfo, SaveError};
use collective::FlightRecorder;
use ops::Device;
use store::Store;

use crate::data_plane::tcp_options;
use crate::error::TrainError;
use crate::recovery::held::{Held, Progress};
use crate::recovery::member::{Member, flight_log};
use crate::recovery::place::Place;
use crate::train::optimizer::Optimizer;
use crate::{channels, device, settings};

/// The assignment is written before the rank is started; a slow host gets this long.
const ASSIGNMENT_DEADLINE: Duration = Duration::from_secs(60);

/// Runs one rank to its end; the exit code is that of [`ExitClass`].
pub fn run_rank() -> ExitCode {
    if let Err(error) = die_with_parent() {
        eprintln!("rank: {error}");
    }
    let (control, orders) = match Control::from_stdin() {
        Ok(parts) => parts,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::from(ExitClass::Usage.code());
        }
    };
    match stacks::install() {
        Ok(()) => control.on_stacks(stacks::dump),
        // Only stack dumps need it.
        Err(error) => eprintln!("rank: stack dumps are not available: {error}"),
    }
    let mut recorder = None;
    match caught(|| run(&control, orders, &mut recorder)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            if let Some(recorder) = &recorder {
                // Before the error, because the worker may end this process once it has the error. If
                // this fails, the error is still reported.
                let _ = control.report(&flight_log(recorder, &error));
            }
            let report = RankReport::Failed {
                message: error.to_string(),
                retryable: error.is_retryable(),
                blames: error.blames(),
                damaged: error.damaged(),
            };
            // If the worker is gone, the exit code still has the class of the error.
            let _ = control.report(&report);
            let class = if error.is_retryable() { ExitClass::Internal } else { ExitClass::Usage };
            ExitCode::from(class.code())
        }
    }
}

fn run(
    control: &Control,
    orders: Orders,
    recorder: &mut Option<FlightRecorder>,
) -> Result<(), TrainError> {
    let RankOrder::Assignment { assignment, store, data, reach, .. } =
        orders.next(ASSIGNMENT_DEADLINE)?
    else {
        return Err(unexpected("the first order is not an assignment"));
    };
    let Assignment::Train(assignment) = *assignment else {
        return Err(unexpected("this assignment is not for a rank"));
    };
    if let Some(reach) = reach {
        store::reach::limit(*reach);
    }
    let spec = &assignment.spec;
    let now = FlightRecorder::new(assignment.generation, assignment.rank, assignment.world_size);
    *recorder = Some(now.clone());
    let recorded = now.clone();
    control.on_flight(move |entries| recorded.last(entries));
    now.set_tag("reading data");
    spec.validate().map_err(|e| TrainError::Job(e.to_string()))?;
    limit_threads(spec)?;
    let tcp = tcp_options(&data)?;
    let device = device::open(spec.resources.device, assignment.local_rank)?;
    prepare(device, spec.resources.precision)?;
    if let Some(refused) = device.gpu().and_then(|gpu| gpu.refused().into_iter().next()) {
        let text = format!("a GPU uses slower kernels, because {refused}: run `cluster check gpu`");
        control.report(&RankReport::Warning { text })?;
    }
    let gpu = device::open_nccl(&spec.resources, &device)?;
    if gpu.is_some() && tcp.tls.is_some() && !data.address.is_loopback() {
        return Err(TrainError::Job(
            "GPUs exchange tensors over NCCL, which cannot encrypt them: set worker.plaintext_data = true \
             in cluster.toml if you trust the network, or use one rank".into()));
    }
    let fingerprint = device::fingerprint(&spec.resources, &device);

    let local = channels::localize_selected(&spec.channel_uris(), &spec.selections(), &store)?;
    let store = Store::open(&store, &store.uri).map_err(SaveError::from)?;
    let reporter = control.clone();
    // If the worker is gone, this process ends too.
    Store::wait_out_outages(move || drop(reporter.report(&RankReport::waiting_for_store())));

    let algorithm = algorithms::algorithm(&spec.algorithm)?;
    let training = algorithm.open(spec, &local)?;
    let found = training.reports();
    if assignment.rank.0 == 0 && !assignment.spare {
        algorithm
            .schema()
            .without_effect(&spec.hyperparameters)
            .iter()
            .for_each(|line| println!("{line}"));
        found.iter().for_each(|report| println!("{report}"));
        control.report(&RankReport::Data { channels: found })?;
    }
    let total = Held::planned_end(spec, &training);
    let (table, optimizer, data_digest) = match &training {
        Training::Network(problem) => (
            Table::of(&problem.model).divided(spec.parallel.tensor.get() as usize),
            Optimizer::from_hyperparameters(&spec.hyperparameters, total),
            problem.train.digest().to_owned(),
        ),
        Training::Learner(learner) => {
            let part = |(name, shape): &(String, Vec<usize>)| ParamSpec {
                shape: shape.clone(),
                ..ParamSpec::vector(name.clone(), 0, Init::Zeros)
            };
            let table = Table::new([learner.layout().parts().iter().map(part).collect()]);
            (table, Optimizer::without_moments(), learner.digest())
        }
    };
    let info = ManifestInfo {
        fingerprint: fingerprint.clone(),
        data_digest,
        spec_digest: settings::digest(spec, training.base())?,
        lanes: spec.batch.lanes.get(),
        metrics: Default::default(),
        samples: None,
    };
    let mut spec = spec.clone();
    if let (Some(problem), Some(_)) = (training.network(), &spec.requested)
        && spec.evaluate.every_steps == 0
    {
        // SageMaker validates after each epoch.
        spec.evaluate.every_steps = problem.train.len().div_ceil(spec.batch.global.get().into());
    }
    let held = Held {
        spec,
        training,
        table,
        frozen: Default::default(),
        optimizer,
        device,
        gpu,
        last_step: total,
        state: None,
        copy: None,
        former: Vec::new(),
        update: Default::default(),
        progress: Progress::default(),
        first_loss: None,
    };
    let place = (!assignment.spare).then(|| Place::first(&assignment));
    let mut member = Member {
        control: control.clone(),
        orders,
        store,
        data,
        tcp,
        info,
        fingerprint,
        recorder: now,
    };
    // Inside the thread pool, so that matrix products need not wait for another thread.
    let mut ended = None;
    rayon::scope(|_| ended = Some(caught(|| member.run(held, place))));
    *recorder = Some(member.recorder);
    let ended = ended.ok_or_else(|| unexpected("the step loop did not run"))?;
    ended.map(|_| ()).map_err(|error| error.advised(&assignment.spec))
}

/// The failure of a GPU unwinds the stack, also out of the thread pool. This makes it an error.
fn caught<T>(work: impl FnOnce() -> Result<T, TrainError>) -> Result<T, TrainError> {
    cuda::catch(work)?
}

/// Sets the precision of matrix products. A GPU loads and compares its kernels now: loading waits for the whole GPU, and so could
/// deadlock with an exchange.
fn prepare(device: Device, precision: Precision) -> Result<(), cuda::Error> {
    let Device::Gpu(gpu) = device else {
        if precision == Precision::Bf16 {
            ops::round_factors();
        }
        return Ok(());
    };
    let precision = device::precision(precision);
    gpu.properties().supports(precision)?;
    gpu.set_precision(precision);
    ops::gpu::load(gpu)
}

fn unexpected(what: &str) -> TrainError {
    ControlError(what.into()).into()
}

/// One pool of the job's size.
fn limit_threads(spec: &JobSpec) -> Result<(), TrainError> {
    rayon::ThreadPoolBuilder::new()
        .num_threads(spec.resources.threads_per_rank.get() as usize)
        .build_global()
        .map_err(|e| TrainError::Job(format!("cannot start the compute threads: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_that_fails_in_the_thread_pool_is_an_error_that_can_be_retried() {
        let failure = cuda::Error::Failed { call: "adamw".into(), message: "ECC error".into() };
        let work = || {
            rayon::scope(|scope| scope.spawn(|_| failure.clone().raise()));
            Ok(())
        };
        let error = caught(work).expect_err("it has failed");
        assert!(error.is_retryable());
        assert_eq!(error.to_string(), failure.to_string());
    }
}
