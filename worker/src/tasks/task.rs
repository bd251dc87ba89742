//! Runs one task: its process, its control socket and its output. Every task produces an exit
//! event.
//!
//! A task is either built in (Cohort's own rank or replica process) or a user's program. It
//! receives *orders* and sends *reports*; the *ledger* queues its events for the leader. A *flight
//! log* lists a rank's most recent operations, for diagnosis. A *jail* is a project's sandbox, and
//! its *fence* holds the limits that `--strict` applies.

mod channel_server;
mod command;
mod connect;
mod exit;
mod handle;
mod launch;
mod link;
mod orders;
mod report_validator;
mod reports;
mod socket;
mod store_wait;

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::diagnosis::flight::MAX_FLIGHT_ENTRIES;
use api::lock;
use api::protocol::session::{
    ExitCause, FINAL_FLIGHT_LOG_REQUEST, MAX_MESSAGE_BYTES, RankMessage, RankOrder, RankReport,
};
use api::resources::GrantedResources;
use api::units::ByteSize;
use api::{Rank, TaskId};
use nix::sys::signal::Signal;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use self::exit::{exit_cause, read_failure_message, start_failure_cause, truncate_message};
use self::handle::{LiveTaskState, ORDER_QUEUE_CAPACITY};
pub(crate) use self::handle::{STOP_TIMEOUT_REASON, TaskHandle};
use self::launch::build_launch;
pub(crate) use self::launch::store_config_for_ranks;
use self::link::ProgramLink;
use self::orders::record_open_files;
use self::reports::ReportReader;
use crate::host::cgroup::{ProjectGroup, TaskGroup};
use crate::host::gpu_use::IdleGpuWatcher;
use crate::host::resources::measurable_gpus;
use crate::host::usage::UsageMeter;
use crate::output::capture::OutputCapture;
use crate::output::metrics::{MetricsCollector, MetricsRecorder};
use crate::provenance::ProvenanceStores;
use crate::rules::RuleWatcher;
use crate::tasks::context::WorkerContext;
use crate::tasks::memory;
use crate::tasks::process::{ProcessGroup, SpawnedProcess};
use crate::tasks::program::TaskProgram;
use crate::tasks::run_folder::{FolderRole, METRICS_FILE_VARIABLE};
use crate::tasks::stacks;
use crate::tasks::staged::StagedCheckpoints;
use crate::tasks::stopped::SuspensionWatcher;
use crate::tasks::strays::RankRecord;
use crate::tasks::warm;
use crate::tenant::TaskTenancy;
use crate::tenant::acting::FileIdentity;
use crate::tenant::fences::{FenceLease, ProjectFences};

/// A report must fit in one session frame.
const MAX_REPORT_BYTES: usize = MAX_MESSAGE_BYTES - (64 << 10);
/// How long to wait for a rank's pipes and socket to close after it exits. A process that has left
/// the rank's process group may hold them open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a task's exit event waits for its last log lines and metric points to upload.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a rank's flight log before killing the rank.
const FINAL_FLIGHT_LOG_TIMEOUT: Duration = Duration::from_millis(500);
/// How often to retry a write while the disk is full.
const DISK_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the message of an exit cause, which is recorded in the transaction log.
const MAX_MESSAGE_CHARS: usize = 1_024;

/// The Tokio task that reads a process's reports. Its error describes a protocol violation.
type ReportReaderHandle = JoinHandle<Result<(), String>>;

/// Describes how a process exited.
struct ProcessOutcome {
    status: ExitStatus,
    /// The reason, if the worker killed the process on its own initiative.
    kill_reason: Option<String>,
    /// The memory limit that the process exceeded, if any.
    exceeded_memory_limit: Option<ByteSize>,
    /// Whether the process's reports are still being read.
    is_reading_reports: bool,
}

/// A task to be run.
pub(crate) struct Task {
    id: TaskId,
    program: TaskProgram,
    granted_resources: GrantedResources,
    record_path: PathBuf,
    context: Arc<WorkerContext>,
    orders: mpsc::Receiver<RankOrder>,
    /// Sends the orders that originate in the worker itself.
    order_sender: mpsc::Sender<RankOrder>,
    kill_request: watch::Receiver<Option<String>>,
    live_state: Arc<LiveTaskState>,
    /// The identity used to read and write the task's files.
    file_identity: FileIdentity,
    /// Set for a user program that has a socket.
    link: Option<Arc<ProgramLink>>,
    /// The project's resource limits, set with `--strict`.
    project_group: Option<Arc<ProjectGroup>>,
    /// With `--strict`, receives the reason when the task must be killed because of disk usage.
    disk_violation: watch::Receiver<Option<String>>,
    /// The task's process group, shared with the thread that monitors the disk.
    process_group: Arc<OnceLock<ProcessGroup>>,
}

impl Task {
    pub(crate) fn new(
        id: TaskId,
        mut program: TaskProgram,
        granted_resources: GrantedResources,
        record_path: PathBuf,
        context: Arc<WorkerContext>,
    ) -> (Self, TaskHandle) {
        let (order_sender, orders) = mpsc::channel(ORDER_QUEUE_CAPACITY);
        let (kill_sender, kill_request) = watch::channel(None);
        let (handle, live_state) =
            TaskHandle::new(&program, order_sender.clone(), kill_sender, context.stop_timeout);
        let file_identity = FileIdentity::default();
        let create_link = |offer| {
            Arc::new(ProgramLink::new(
                id.clone(),
                offer,
                live_state.clone(),
                context.ledger.clone(),
            ))
        };
        let link = program.rank_offer.take().map(create_link);

        let task = Self {
            id,
            program,
            granted_resources,
            record_path,
            context,
            orders,
            order_sender,
            kill_request,
            live_state,
            file_identity,
            link,
            project_group: None,
            disk_violation: watch::channel(None).1,
            process_group: Arc::default(),
        };
        (task, handle)
    }

    /// Runs the task to completion. Its exit event is in the ledger when this returns.
    pub(crate) async fn run(self) -> TaskId {
        let id = self.id.clone();
        let context = self.context.clone();
        // The log stays open until the process's files and checkpoint are saved.
        let mut log: Option<OutputCapture> = None;
        let is_built_in = self.program.control.is_socket();
        let is_standby = self.program.standby_role == warm::StandbyRole::Standby;
        let tenancy = self.program.tenancy.as_ref();
        let task_temp_dir = tenancy.and_then(|it| {
            Some(it.jail.as_ref().or(it.built_in_jail.as_ref())?.task_temp_dir(&id))
        });
        let live_state = self.live_state.clone();
        let link = self.link.clone();

        let mut fence_lease = None;
        let cause = self
            .admit_and_run(&mut log, &mut fence_lease)
            .await
            .unwrap_or_else(start_failure_cause);
        if let Some(task_temp_dir) = task_temp_dir {
            // Most tasks have no such directory.
            let _ = tokio::fs::remove_dir_all(task_temp_dir).await;
        }

        let final_checkpoint = match &link {
            Some(link) => link.wait_for_final_checkpoint(log.as_mut()).await,
            None => None,
        };
        if let Some(mut log) = log {
            log.write_notes();
            context.spooler.flush(&id, true).await;
            context.archive.mark_finished(&id).await;
            // If the task will be replaced, do not delay that by waiting for the upload, which runs
            // either way.
            let will_be_replaced = match is_built_in {
                true => cause != ExitCause::Completed && cause.is_retryable(),
                false => context.folders.has_lost_process(&id.workload, live_state.generation()),
            };
            if !will_be_replaced && !is_standby {
                let _ = timeout(UPLOAD_TIMEOUT, context.archive.flush(false)).await;
            }
        }

        if let Some(FenceLease { fence, disk }) = fence_lease {
            // Drop on a blocking thread: if this was the project's last task, dropping frees the
            // project's shared memory.
            let _ = tokio::task::spawn_blocking(move || drop(fence)).await;
            disk.release().await;
        }

        info!(task = %id, %cause, "task ended");
        if live_state.is_exit_reported() {
            context.ledger.record_saved(&id, final_checkpoint);
            return id;
        }
        if let Some((link, final_checkpoint)) = link.zip(final_checkpoint) {
            link.report(RankReport::Checkpoint(final_checkpoint));
        }
        // The leader may fill the slot as soon as it hears of the exit, before the agent has
        // removed this task.
        live_state.is_exit_reported.store(true, Ordering::Relaxed);
        context.ledger.record_exit(&id, cause);
        id
    }

    async fn admit_and_run(
        mut self,
        log: &mut Option<OutputCapture>,
        fence_lease: &mut Option<FenceLease>,
    ) -> io::Result<ExitCause> {
        if let Some(tenancy) = self.program.tenancy.clone() {
            let mut kill_request = self.kill_request.clone();
            let context = self.context.clone();
            let workload = self.id.workload.clone();
            let enter = async {
                let jail = tenancy.jail.clone().or_else(|| tenancy.built_in_jail.clone());
                let tenant = tenancy.tenant.clone();
                let is_cleanup_only = tenancy.is_cleanup_only;
                *fence_lease =
                    ProjectFences::admit(context, tenant, jail, workload, is_cleanup_only).await?;
                tenancy.enter().await
            };
            self.file_identity = tokio::select! {
                result = enter => match result {
                    Ok(file_identity) => file_identity,
                    Err(error) => {
                        let message = truncate_message(&error.to_string());
                        return Ok(ExitCause::Code { code: 1, message, retryable: false, damaged_checkpoint: None });
                    }
                },
                Ok(()) = kill_request.changed() => {
                    return Ok(ExitCause::Killed { reason: truncate_message(kill_request.borrow().as_deref().unwrap_or_default()) });
                }
            };
        }

        if let Some(FenceLease { fence, disk }) = &*fence_lease {
            self.project_group = Some(Arc::clone(fence));
            self.disk_violation = disk.kill_reason();
            self.process_group = disk.process_group();
        }

        if self.program.control.is_socket() {
            // A replica that runs a user program also has run folders, which must exist while it
            // runs.
            let has_folders = self.program.environment.contains_key(METRICS_FILE_VARIABLE);
            let folders = has_folders.then(|| {
                self.context.folders.enter(
                    &self.id,
                    FolderRole::Replica,
                    self.program.layout.as_ref(),
                    self.file_identity.clone(),
                )
            });
            let exit_result = self.run_process(log).await;
            if let Some(folders) = folders {
                // A replica has nothing to save.
                let _ = folders.leave(None, None).await;
            }
            return exit_result;
        }

        self.run_as_command(log).await
    }

    async fn run_process(self, log: &mut Option<OutputCapture>) -> io::Result<ExitCause> {
        let mut kill_request = self.kill_request.clone();
        tokio::select! {
            biased;
            gpu_rejection = self.context.lazy_gpu_test.find_problem(&self.granted_resources.gpus) => if let Some(reason) = gpu_rejection {
                return Ok(ExitCause::Code { code: 1, message: truncate_message(&reason), retryable: false, damaged_checkpoint: None });
            },
            Ok(()) = kill_request.changed() => {
                return Ok(ExitCause::Killed { reason: truncate_message(kill_request.borrow().as_deref().unwrap_or_default()) });
            }
        }

        let mut cgroup = self.context.control_groups.create(&self.id, &self.granted_resources)?;
        if let Some(project_group) = self.project_group.clone() {
            cgroup.set_project_group(project_group).inspect_err(|_| cgroup.remove())?;
        }

        let exit_result = self.run_in_cgroup(&cgroup, log).await;
        // Removing the cgroups is slow if they still contain processes.
        let _ = tokio::task::spawn_blocking(move || cgroup.remove()).await;
        exit_result
    }

    async fn run_in_cgroup(
        mut self,
        cgroup: &TaskGroup,
        log: &mut Option<OutputCapture>,
    ) -> io::Result<ExitCause> {
        let id = self.id.clone();
        let context = self.context.clone();
        let started_ms = api::now_ms();
        let launch = build_launch(
            &self.id,
            &self.program,
            &self.granted_resources,
            &self.context,
            cgroup.clone(),
        );
        let _app_proxy = match self.program.app.take() {
            Some(app) => {
                let tenant = self.program.tenancy.as_ref().map(|_| self.file_identity.clone());
                Some(app.start_proxy(id.clone(), context.clone(), tenant).await?)
            }
            None => None,
        };
        let listener = match &self.link {
            Some(link) => socket::open_listener(link, &self.file_identity).await,
            None => None,
        };

        let (process, _fork_server_guard) = self.spawn_process(launch).await?;
        let SpawnedProcess {
            pid,
            record,
            guard,
            control,
            stdout,
            stderr,
            exit_status: exit_receiver,
            descendants_killed,
        } = process;
        self.process_group.get_or_init(|| guard.0.clone());

        self.write_record(record).await?;
        info!(task = %id, pid, "task started");
        self.live_state.set_pid(pid);
        if let Some(link) = &self.link {
            let generation = self.program.generation;
            let restore = link.offer.restore.clone();
            link.staged_checkpoints.get_or_init(|| {
                StagedCheckpoints::new(id.clone(), generation, restore, pid, cgroup, &context)
            });
        }
        context.ledger.record_start(&id, pid);

        let provenance_task = self.program.provenance.take().map(|collector| {
            let data_store =
                TaskTenancy::store_config_for(self.program.tenancy.as_deref(), &context);
            let stores =
                ProvenanceStores { store: context.folders.stores.for_task(&id), data_store };
            let id = id.clone();
            let ledger = context.ledger.clone();
            let live_state = self.live_state.clone();
            let report = move |report| {
                ledger.report(&id, RankMessage { generation: live_state.generation(), report })
            };
            collector.start(context.clone(), stores, self.file_identity.clone(), report)
        });

        let cancel_capture = CancellationToken::new();
        let is_built_in = self.program.control.is_socket();
        let archive = (!is_built_in).then(|| context.archive.clone());
        let ledger = context.ledger.clone();
        let spooler = context.spooler.clone();
        let recorder = MetricsRecorder::new(id.clone(), spooler.clone(), ledger.clone());
        recorder.set_rank(self.program.generation, self.program.rank);
        let watch = std::mem::take(&mut self.program.watch);
        let _watch_guard = (!watch.is_empty()).then(|| {
            recorder.set_rule_watcher(RuleWatcher::new(
                watch,
                is_built_in,
                self.program.rank == Rank(0),
            ));
            context.watched_tasks.add(id.clone(), recorder.clone())
        });

        let mut capture =
            OutputCapture::new(id.clone(), ledger, spooler, archive, recorder.clone());
        let exit_token = CancellationToken::new();
        let metrics_task = self.start_metrics(pid, started_ms, &mut capture, exit_token.clone());
        capture.gpu_watch = IdleGpuWatcher::for_process(pid).filter(|_| self.program.needs_gpu);
        if let Some(note) = self.program.note.take() {
            note.lines().for_each(|line| capture.add_note(line.to_owned()));
        }
        capture.notes = context.folders.notes(&id).filter(|_| !is_built_in);
        let capture_token = cancel_capture.clone();
        let mut capture =
            tokio::spawn(
                async move { (capture.run(stdout, stderr, capture_token).await, capture) },
            );

        let reported_failure = Arc::new(Mutex::new(None));
        let final_flight_log = Arc::new(Notify::new());
        let reader = ReportReader {
            id: id.clone(),
            ledger: context.ledger.clone(),
            recorder: recorder.clone(),
            diagnostics_writer: context.diagnostics_writer.clone(),
            kill_request: self.kill_request.clone(),
            reported_failure: reported_failure.clone(),
            final_flight_log: final_flight_log.clone(),
            live_state: self.live_state.clone(),
        };
        let (mut reports, writer, accept_task) =
            self.connect(reader, control, listener, &guard.0)?;
        context.archive.follow(&id, recorder).await;

        let ProcessOutcome { status, kill_reason, exceeded_memory_limit, is_reading_reports } =
            self.supervise(pid, &guard.0, exit_receiver, &mut reports, &final_flight_log, cgroup)
                .await;
        let exited_at = Instant::now().into_std();
        drop(accept_task);

        let is_kill_requested = self.kill_request.borrow().is_some();
        let disk_error = self
            .disk_violation
            .borrow()
            .clone()
            .filter(|_| !is_kill_requested && !status.success());
        let effective_kill_reason =
            self.kill_request.borrow().clone().or(kill_reason).or_else(|| disk_error.clone());
        let was_sigkill = status.signal().map(|signal| signal == Signal::SIGKILL as i32);
        let exceeded_memory_limit =
            exceeded_memory_limit.or_else(|| cgroup.oom_kill_limit()).filter(|_| !status.success());
        let was_killed_externally = was_sigkill == Some(true)
            && effective_kill_reason.is_none()
            && exceeded_memory_limit.is_none();
        if !is_built_in && !status.success() {
            context.folders.record_failure(
                &id,
                was_sigkill,
                was_killed_externally.then(|| self.live_state.generation()),
            );
        }

        if is_reading_reports && timeout(DRAIN_TIMEOUT, &mut reports).await.is_err() {
            reports.abort();
        }
        writer.abort();
        let capture_result = match timeout(DRAIN_TIMEOUT, &mut capture).await {
            Ok(result) => result,
            Err(_) => {
                cancel_capture.cancel();
                capture.await
            }
        };
        let (last_error, capture) = capture_result.map_err(io::Error::other)?;

        let failure_path = self.program.failure_file.take();
        let failure_message =
            self.file_identity.run(async move { read_failure_message(&failure_path?) }).await;
        let logged_fault = last_error.as_ref().ok().and_then(|last| last.hardware_error(exited_at));
        let last_error = last_error.ok().and_then(|last| last.exit_reason(status, exited_at));
        let last_error = failure_message
            .filter(|failure_message| !failure_message.is_empty())
            .or(last_error)
            .unwrap_or_default();
        let reported_failure = lock(&reported_failure).take();
        let mut cause = match (exceeded_memory_limit, disk_error) {
            (Some(limit), _) => ExitCause::OutOfMemory { limit },
            (_, Some(message)) => {
                ExitCause::Code { code: 1, message, retryable: false, damaged_checkpoint: None }
            }
            _ => exit_cause(status, effective_kill_reason, reported_failure, &last_error),
        };
        if let (ExitCause::Code { damaged_checkpoint: damaged @ None, .. }, Some(link)) =
            (&mut cause, &self.link)
        {
            *damaged = link.staged_checkpoints.get().and_then(StagedCheckpoints::damaged_step);
        }

        self.report_hardware_error(&cause, logged_fault);
        self.report_exit_early(&cause, &capture.recorder);
        // This fails only if the thread that kills the descendants panicked.
        let _ = descendants_killed.await;
        exit_token.cancel();
        // This fails only if the worker is shutting down.
        let _ = metrics_task.await;
        // Flush the metrics now, because saving files can take so long that the points would appear
        // late.
        capture.recorder.finish().await;
        *log = Some(capture);

        if let Some(provenance_task) = provenance_task {
            let is_killed =
                self.kill_request.borrow().is_some() || was_killed_externally && !is_built_in;
            provenance_task.finish(is_killed, !status.success()).await;
        }

        let record_path = self.record_path.clone();
        if let Err(error) = tokio::fs::remove_file(&record_path).await {
            // This is harmless: the next run of this worker will not find the process.
            warn!(file = %record_path.display(), %error, "cannot delete the record of a rank");
        }
        Ok(cause)
    }

    /// Waits for the process to exit, and kills it when necessary.
    async fn supervise(
        &mut self,
        pid: u32,
        group: &ProcessGroup,
        mut exit_receiver: oneshot::Receiver<ExitStatus>,
        reports: &mut ReportReaderHandle,
        final_flight_log: &Notify,
        cgroup: &TaskGroup,
    ) -> ProcessOutcome {
        let id = self.id.clone();
        let context = self.context.clone();
        let is_built_in = self.program.control.is_socket();
        let mut protocol_violation = None;
        let mut is_reading_reports = true;
        // A rank that is about to be killed has until this deadline to send its flight log.
        let mut kill_deadline: Option<Instant> = None;
        let mut suspension_watcher = SuspensionWatcher::new(pid, context.suspension_timeout);
        let mut is_watching_suspension = true;
        let mut suspension_reason = None;
        let memory_watcher =
            tokio::spawn(memory::wait_until_exceeded(pid, cgroup.polled_memory_limit));
        let mut memory_watcher = AbortOnDropHandle::new(memory_watcher);
        let mut exceeded_memory_limit = None;
        let kill_group = || async {
            if !is_built_in {
                record_open_files(&context.folders, &id, group, true).await;
            }
            group.kill();
        };

        let status = loop {
            tokio::select! {
                status = &mut exit_receiver => break status.unwrap_or_else(|_| {
                    // Unreachable: the waiting thread always sends a status.
                    ExitStatus::from_raw(Signal::SIGKILL as i32)
                }),
                Ok(()) = self.kill_request.changed() => match self.request_final_flight_log() {
                    true => kill_deadline = Some(Instant::now() + FINAL_FLIGHT_LOG_TIMEOUT),
                    false => kill_group().await,
                },
                Ok(()) = self.disk_violation.changed() => kill_group().await,
                reason = suspension_watcher.wait_for_timeout(), if is_watching_suspension => {
                    is_watching_suspension = false;
                    warn!(task = %id, reason, "killing a suspended task");
                    // A suspended process cannot report its stacks, but the kernel has some
                    // information about them.
                    if let Ok(dump) = stacks::dump_from_kernel(self.live_state.process_identity(), &reason) {
                        context.diagnostics_writer.save_stacks(&id.workload, &dump);
                    }
                    suspension_reason = Some(reason);
                    group.kill();
                }
                limit = &mut memory_watcher, if exceeded_memory_limit.is_none() => {
                    exceeded_memory_limit = limit.ok();
                    group.kill();
                }
                () = final_flight_log.notified(), if kill_deadline.is_some() => {
                    kill_deadline = None;
                    kill_group().await;
                }
                () = sleep_until(kill_deadline.unwrap_or_else(Instant::now)), if kill_deadline.is_some() => {
                    kill_deadline = None;
                    kill_group().await;
                }
                result = &mut *reports, if is_reading_reports => {
                    is_reading_reports = false;
                    if let Ok(Err(reason)) = result {
                        warn!(task = %id, reason, "killing a rank that violates the protocol");
                        protocol_violation = Some(reason);
                        group.kill();
                    }
                }
            }
        };
        ProcessOutcome {
            status,
            kill_reason: suspension_reason.or(protocol_violation),
            exceeded_memory_limit,
            is_reading_reports,
        }
    }

    /// Starts collecting the process's metrics.
    fn start_metrics(
        &mut self,
        pid: u32,
        started_ms: u64,
        capture: &mut OutputCapture,
        exit_token: CancellationToken,
    ) -> AbortOnDropHandle<()> {
        let usage =
            UsageMeter::new(self.granted_resources.memory.unwrap_or(self.context.resources.memory));
        let mut collector = MetricsCollector::new(pid, capture.recorder.clone(), usage);
        capture.patterns =
            self.program.metrics.take().map(|sources| collector.watch_files(sources, started_ms));

        let id = self.id.clone();
        let live_state = self.live_state.clone();
        let folders = self.context.folders.clone();
        let gpus = measurable_gpus(&self.granted_resources.gpus);
        let generation_and_rank =
            move || (live_state.generation(), live_state.process_identity().rank);
        // A built-in process runs as the worker's user, so its files need no other identity.
        let file_identity = if self.program.control.is_socket() {
            FileIdentity::default()
        } else {
            self.file_identity.clone()
        };
        let collector_future = collector.run(
            self.context.gpu_meter.clone(),
            gpus,
            generation_and_rank,
            move || folders.view(&id),
            file_identity,
            exit_token,
        );
        AbortOnDropHandle::new(tokio::spawn(collector_future))
    }

    /// Writes the process record before the rank gets its assignment, so that no rank computes
    /// without a record. Waits while the disk is full. On failure, the process must be killed.
    async fn write_record(&mut self, rank_record: RankRecord) -> io::Result<()> {
        let record = Arc::new(rank_record);
        loop {
            let path = self.record_path.clone();
            let record_to_write = Arc::clone(&record);
            let write_result = tokio::task::spawn_blocking(move || record_to_write.write(&path));
            let write_result =
                write_result.await.map_err(io::Error::other).and_then(|write_result| write_result);
            let Err(error) = write_result else { return Ok(()) };

            let is_full = error.kind() == io::ErrorKind::StorageFull;
            let file = self.record_path.display();
            if !is_full
                || timeout(DISK_SPACE_POLL_INTERVAL, self.kill_request.changed()).await.is_ok()
            {
                let text = format!("cannot write {file}: {error}");
                return Err(io::Error::new(error.kind(), text));
            }
            warn!(%file, "a task is waiting for free space on the disk");
        }
    }

    /// Requests a rank's final flight log. Returns false if the rank cannot respond.
    fn request_final_flight_log(&self) -> bool {
        let order = RankOrder::Flight {
            request: FINAL_FLIGHT_LOG_REQUEST,
            entries: MAX_FLIGHT_ENTRIES as u32,
        };
        let can_respond = self.live_state.is_rank() && self.live_state.suspended_pid().is_none();
        can_respond && self.order_sender.try_send(order).is_ok()
    }
}

#[cfg(test)]
mod tests;
