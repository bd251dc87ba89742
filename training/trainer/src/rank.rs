//! The rank process: `cluster rank`, started by a worker.
//!
//! The process receives its assignment, reads the data, builds the model, and then trains as a
//! [`GangMember`] for one or more generations (successive sets of ranks). Before exiting with an
//! error, it reports the error, whether a retry can help, and which rank caused it.

use std::ops::Range;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use algorithms::{Init, ParamSpec, ParamTable, TrainingTask};
use api::config::StoreSection;
use api::job::Precision;
use api::protocol::control::{ControlError, ControlSocket, OrderReceiver, die_with_parent};
use api::protocol::session::{Assignment, RankOrder, RankReport, TrainAssignment};
use api::{ExitClass, JobSpec};
use checkpoint::{ManifestInfo, SaveError};
use collective::{FlightRecorder, LaneTree};
use ops::Device;
use store::Store;

use crate::channels::{ChannelOpener, KeptFiles, KeptTokenizer, SharedPreparation};
use crate::data_plane::tcp_options;
use crate::earlier_files::{accepts_other_pixels, open_matching_task};
use crate::error::TrainError;
use crate::recovery::member::{GangMember, final_flight_log};
use crate::recovery::membership::Membership;
use crate::recovery::rank_state::{RankState, TrainProgress};
use crate::train::optimizer::Optimizer;
use crate::{device, settings, startup};

/// The assignment is written before the rank starts, so this timeout matters only on a slow host.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a long download is reported to the leader.
const DOWNLOAD_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The fields of [`RankState`] that come from reading the data.
struct OpenedTask {
    training: TrainingTask,
    changed_files_hint: String,
    accepts_other_pixels: bool,
}

/// Runs one rank to completion. The exit code follows [`ExitClass`].
pub fn run_rank() -> ExitCode {
    if let Err(error) = die_with_parent() {
        eprintln!("rank: {error}");
    }
    let (control, orders) = match ControlSocket::from_stdin() {
        Ok(parts) => parts,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::from(ExitClass::Usage.code());
        }
    };

    match stacks::install_signal_handler() {
        Ok(()) => control.on_stacks(stacks::dump),
        // Not fatal: only stack dumps need the handler.
        Err(error) => eprintln!("rank: stack dumps are not available: {error}"),
    }

    let mut recorder = None;
    match catch_gpu_failure(|| run(&control, orders, &mut recorder)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            if let Some(recorder) = &recorder {
                // Send the flight log (this rank's recent collective operations) first, because the
                // worker may kill this process once it has the error. The error is reported even if
                // sending the log fails.
                let _ = control.report(&final_flight_log(recorder, &error));
            }

            let report = RankReport::Failed {
                message: error.to_string(),
                retryable: error.is_retryable(),
                culprit_rank: error.blamed_rank(),
                damaged_checkpoint: error.damaged_step(),
                out_of_gpu_memory: matches!(error, TrainError::GpuMemory(_)),
            };
            // If the worker is gone, the exit code still conveys the error class.
            let _ = control.report(&report);
            let class = if error.is_retryable() { ExitClass::Internal } else { ExitClass::Usage };
            ExitCode::from(class.code())
        }
    }
}

fn run(
    control: &ControlSocket,
    orders: OrderReceiver,
    recorder: &mut Option<FlightRecorder>,
) -> Result<(), TrainError> {
    let RankOrder::Assignment { assignment, store, data, access_scope, .. } =
        orders.next(ASSIGNMENT_TIMEOUT)?
    else {
        return Err(protocol_error("the first control message is not an assignment"));
    };
    let Assignment::Train(assignment) = *assignment else {
        return Err(protocol_error("this assignment is not for a rank"));
    };
    if let Some(access_scope) = access_scope {
        store::access_scope::restrict_process(*access_scope);
    }

    startup::begin();
    let spec = &assignment.spec;
    let flight_recorder =
        FlightRecorder::new(assignment.generation, assignment.rank, assignment.world_size);
    *recorder = Some(flight_recorder.clone());
    let callback_recorder = flight_recorder.clone();
    control.on_flight(move |entries| callback_recorder.snapshot_recent(entries));
    flight_recorder.set_tag("reading data");

    spec.validate().map_err(|e| TrainError::Job(e.to_string()))?;
    init_thread_pool(spec)?;
    let tcp = tcp_options(&data)?;
    let device = device::open(spec.resources.device, assignment.local_rank)?;
    configure_device(device, spec.resources.precision)?;

    let nccl = device::open_nccl(&spec.resources, &device)?;
    if nccl.is_some() && tcp.tls.is_some() && !data.address.is_loopback() {
        return Err(TrainError::Job(
            "GPUs exchange tensors over NCCL, which cannot encrypt them: set worker.plaintext_data = true \
             in cluster.toml if you trust the network, or use one rank".into()));
    }
    startup::end_phase("GPU");

    let store_config = store;
    let store = Store::open(&store_config, &store_config.uri).map_err(SaveError::from)?;
    let OpenedTask { training, changed_files_hint, accepts_other_pixels } =
        load_kernels_during(device, || open_task(control, &assignment, &store_config, &store))?;
    if let Some(rejected_kernel) =
        device.gpu().and_then(|gpu| gpu.rejected_kernels().into_iter().next())
    {
        let text = format!(
            "a GPU uses slower kernels, because {rejected_kernel}: run `cluster check gpu`"
        );
        control.report(&RankReport::Warning { text })?;
    }
    let fingerprint = device::job_fingerprint(spec, &device);

    let channel_reports = training.reports();
    // A spare is a standby process that waits to replace a lost rank.
    if assignment.rank.0 == 0 && !assignment.spare {
        channel_reports.iter().for_each(|report| println!("{report}"));
        control.report(&RankReport::Data { channels: channel_reports })?;
    }

    let total_steps = RankState::planned_last_step(spec, &training);
    let (table, optimizer, data_digest) = match &training {
        TrainingTask::Network(problem) => (
            ParamTable::from_model(&problem.model).sharded(spec.parallel.tensor.get() as usize),
            Optimizer::from_hyperparameters(&spec.hyperparameters, total_steps),
            problem.train.digest().to_owned(),
        ),
        // A classical algorithm updates its own state, which is treated as one block of parameters.
        TrainingTask::Learner(learner) => {
            let to_param_spec = |(name, shape): &(String, Vec<usize>)| ParamSpec {
                shape: shape.clone(),
                ..ParamSpec::vector(name.clone(), 0, Init::Zeros)
            };
            let table =
                ParamTable::new([learner.layout().tensors().iter().map(to_param_spec).collect()]);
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

    let rank_state = RankState {
        spec,
        training,
        changed_files_hint,
        accepts_other_pixels,
        table,
        frozen_weights: Default::default(),
        optimizer,
        device,
        nccl,
        last_step: total_steps,
        state: None,
        backup: None,
        previous_states: Vec::new(),
        update: Default::default(),
        progress: TrainProgress::default(),
        first_loss: None,
    };

    let membership = (!assignment.spare).then(|| Membership::from_assignment(&assignment));
    let mut member = GangMember {
        control: control.clone(),
        orders,
        store,
        data_plane: data,
        tcp,
        info,
        fingerprint,
        recorder: flight_recorder,
    };

    // Run inside the thread pool, so that matrix multiplications need no handoff to another thread.
    let mut result = None;
    rayon::scope(|_| result = Some(catch_gpu_failure(|| member.run(rank_state, membership))));
    *recorder = Some(member.recorder);
    let result = result.ok_or_else(|| protocol_error("the step loop did not run"))?;
    result.map(|_| ()).map_err(|error| error.with_memory_advice(&assignment.spec))
}

/// Reads the data and builds the model.
fn open_task(
    control: &ControlSocket,
    assignment: &TrainAssignment,
    store_config: &StoreSection,
    store: &Store,
) -> Result<OpenedTask, TrainError> {
    let on_progress = Arc::new(progress_reporter(control.clone(), "the data"));
    let preparation = assignment.prepared_folder.clone().map(|folder| SharedPreparation {
        store: store.clone(),
        folder,
        own_lanes: Some(own_lanes(assignment)),
        prints_progress: assignment.rank.0 == 0 && !assignment.spare,
        threads: None,
        on_progress: on_progress.clone(),
    });

    // A new job fails if its data are unreachable, since their address may be wrong.
    let has_trained = assignment.restore.is_some() || !assignment.elapsed.0.is_zero();
    if has_trained {
        wait_out_store_outages(control);
    }
    let kept_files = match has_trained || assignment.spare {
        true => KeptFiles::fetch(&assignment.spec, store)?,
        false => KeptFiles::default(),
    };
    let opener = ChannelOpener {
        spec: &assignment.spec,
        store: store_config,
        streamed_channels: &assignment.streamed_channels,
        preparation,
        kept_files: Some(&kept_files),
        on_progress: &*on_progress,
    };
    // A job that has trained must keep the data that it began with.
    if !has_trained && !assignment.spec.allow_skipped {
        opener.refuse_parts_of_tables()?;
    }
    let mut channels = opener.localize()?;
    channels.is_resumed = assignment.restore.is_some();
    wait_out_store_outages(control);

    let kept_tokenizer = KeptTokenizer::fetch(&assignment.spec, store)?;
    let spec = kept_tokenizer.as_ref().map_or(&assignment.spec, |kept| &kept.spec);
    let opener = ChannelOpener { spec, ..opener };
    let mut task = open_matching_task(&opener, channels, store, assignment.restore.as_ref())?;
    let accepts_other_pixels = accepts_other_pixels(&opener, &task, store, assignment)?;

    // Only at step 0 are the files certain to be those that the checkpoints will fit.
    let keeps_inputs = assignment.restore.is_none() && assignment.rank.0 == 0 && !assignment.spare;
    if keeps_inputs {
        kept_files.keep(&assignment.spec, store)?;
    }
    if let TrainingTask::Network(problem) = &mut task {
        if keeps_inputs
            && kept_tokenizer.is_none()
            && let Some(json) = problem.descriptor.parameters["tokenizer"].as_str()
        {
            KeptTokenizer::keep(&assignment.spec, store, json)?;
        }

        let reporter = progress_reporter(control.clone(), "the initial weights");
        problem.on_load_progress = Some(Arc::new(reporter));
    }
    let changed_files_hint = kept_files.changed_files_hint();
    Ok(OpenedTask { training: task, changed_files_hint, accepts_other_pixels })
}

/// Returns this rank's lanes if the job is only data-parallel, as learners are.
fn own_lanes(assignment: &TrainAssignment) -> Range<u32> {
    if assignment.spare {
        return 0..0;
    }
    LaneTree::new(assignment.spec.batch.lanes.get())
        .lanes_of(assignment.rank.0, assignment.world_size)
}

fn wait_out_store_outages(control: &ControlSocket) {
    let reporter = control.clone();
    // Ignore report errors: they mean that the worker is gone, and then this process exits too.
    Store::wait_out_outages(move || drop(reporter.report(&RankReport::waiting_for_store())));
}

/// Returns a callback that tells the leader that the work on `activity` is advancing, which
/// extends the deadline for starting.
fn progress_reporter(control: ControlSocket, activity: &'static str) -> impl Fn() + Send + Sync {
    let last_report_at = Mutex::new(Instant::now());
    move || {
        let mut last_report_at = api::lock(&last_report_at);
        if last_report_at.elapsed() >= DOWNLOAD_REPORT_INTERVAL {
            *last_report_at = Instant::now();
            // A report fails only if the worker is gone, and then this process exits too.
            let _ = control.report(&RankReport::Busy { activity: activity.into() });
        }
    }
}

/// Converts a GPU failure, which unwinds the stack (even out of the thread pool), into an error.
fn catch_gpu_failure<T>(work: impl FnOnce() -> Result<T, TrainError>) -> Result<T, TrainError> {
    cuda::catch(work)?
}

/// Sets the matmul precision.
fn configure_device(device: Device, precision: Precision) -> Result<(), cuda::Error> {
    let Device::Gpu(gpu) = device else {
        if precision == Precision::Bf16 {
            ops::enable_bf16();
        }
        return Ok(());
    };

    let precision = device::cuda_precision(precision);
    gpu.properties().check_precision(precision)?;
    gpu.set_precision(precision);
    Ok(())
}

/// Loads and verifies a GPU's kernels while `open` reads the data. They should not wait until
/// their first use, because loading synchronizes the whole device, and so stalls behind exchanges.
fn load_kernels_during<T>(
    device: Device,
    open: impl FnOnce() -> Result<T, TrainError>,
) -> Result<T, TrainError> {
    let Device::Gpu(gpu) = device else { return open() };
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        let loader = scope.spawn(|| ops::gpu::load_kernels(gpu).map(|()| started_at.elapsed()));
        let task = open();
        let open_time = started_at.elapsed();
        let load_time = loader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;

        startup::end_phase("preparing");
        startup::add_concurrent(&[("kernels", load_time), ("data and base model", open_time)]);
        task
    })
}

fn protocol_error(message: &str) -> TrainError {
    ControlError(message.into()).into()
}

/// Creates the global thread pool with the job's thread count.
fn init_thread_pool(spec: &JobSpec) -> Result<(), TrainError> {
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
        let error = catch_gpu_failure(work).expect_err("it failed");
        assert!(error.is_retryable());
        assert_eq!(error.to_string(), failure.to_string());
    }
}
