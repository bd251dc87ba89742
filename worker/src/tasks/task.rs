//! Runs one task from start to end: its process, its control socket and its output. There is always
//! an exit event.

mod command;
mod connect;
mod exit;
mod handle;
mod link;
mod orders;
mod reports;
mod screen;
mod socket;
mod store_wait;

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::config::StoreSection;
use api::diagnosis::flight::FLIGHT_ENTRIES_MAX;
use api::lock;
use api::protocol::environment::SCRATCH_VARIABLE;
use api::protocol::session::{
    ExitCause, FLIGHT_LAST, MESSAGE_BYTES_MAX, RankLine, RankOrder, RankReport,
};
use api::resources::GrantedResources;
use api::units::ByteSize;
use api::{Rank, Secret, TaskId};
use nix::sys::signal::Signal;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use self::exit::{clip, exit_cause, not_started};
use self::handle::{Now, ORDER_QUEUE};
pub(crate) use self::handle::{OVERSTAYED, TaskHandle};
use self::link::Link;
use self::orders::before_signal;
use self::reports::Reader;
use crate::host::cgroup::{Fence, TaskGroup};
use crate::host::gpu_use::GpuWatch;
use crate::host::resources::{device_environment, measurable};
use crate::host::usage::Usage;
use crate::output::capture::Capture;
use crate::output::metrics::{Meter, Recorder, open_regular};
use crate::rules::Watcher;
use crate::tasks::memory;
use crate::tasks::process::{Group, Launch, Started};
use crate::tasks::program::Program;
use crate::tasks::run_folder::{METRICS_FILE, Role};
use crate::tasks::stacks::{self};
use crate::tasks::staged::Staged;
use crate::tasks::stopped::StopWatch;
use crate::tasks::strays::RankRecord;
use crate::tasks::surroundings::Surroundings;
use crate::tasks::warm;
use crate::tenant::Tenancy;
use crate::tenant::acting::Acting;
use crate::tenant::built_in;
use crate::tenant::fences::{Fenced, Fences};

/// Longest report. It must fit into one frame of the session.
const REPORT_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (64 << 10);
/// After the end of a rank, how long to wait for the end of its pipes and its socket. A process
/// that has left the rank's group may keep them open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the exit event of a task waits for the upload of its last lines and points.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Before a rank is killed, how long to wait for its flight log.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_millis(500);
/// How often to look whether a full disk has room again.
const ROOM_POLL: Duration = Duration::from_secs(1);
/// Longest message of an exit cause, which is recorded in the transaction log.
const MESSAGE_CHARS_MAX: usize = 1_024;
/// Credentials that are removed from the environment, because ranks get them through the socket.
const SECRET_VARIABLES: [&str; 2] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// In an app, `cluster` must not find the worker's own settings either.
const NOT_FOR_APPS: &str = "COHORT_CONFIG";
/// With roles on, these are the only variables of a program that a process with the worker's rights gets. The user chooses
/// the others, and one such as `LD_PRELOAD` would run its code there.
const HARMLESS: [&str; 5] =
    [METRICS_FILE, "COHORT_JOB", "COHORT_GENERATION", "RANK", "RAYON_NUM_THREADS"];

/// Reads the reports of a process. It fails with the way in which that has violated the protocol.
type Reports = JoinHandle<Result<(), String>>;

/// How a process has ended.
struct Supervised {
    status: ExitStatus,
    /// Why this worker has killed it without an order.
    killed: Option<String>,
    /// The limit of memory that it has exceeded.
    exceeded: Option<ByteSize>,
    /// Whether its reports are still being read.
    listening: bool,
}

/// A task to be run.
pub(crate) struct Task {
    id: TaskId,
    program: Program,
    granted: GrantedResources,
    record: PathBuf,
    shared: Arc<Surroundings>,
    orders: mpsc::Receiver<RankOrder>,
    /// For orders of this worker itself.
    own_orders: mpsc::Sender<RankOrder>,
    kill: watch::Receiver<Option<String>>,
    now: Arc<Now>,
    /// Who reads and writes its files.
    acting: Acting,
    /// Given for a user's program that has a socket.
    link: Option<Arc<Link>>,
    /// With `--strict`, that of its project, and why the task must end for the sake of the disk.
    fence: Option<Arc<Fence>>,
    disk: watch::Receiver<Option<String>>,
    /// Its processes, for the thread that watches the disk.
    processes: Arc<OnceLock<Group>>,
}

/// The settings of the store for ranks. Credentials that the configuration lacks come from the
/// worker's environment.
pub(crate) fn store_for_ranks(mut store: StoreSection, uri: String) -> StoreSection {
    store.uri = uri;
    store::add_cloud_secrets(&mut store);
    // A rank may have another current folder.
    let files =
        [&mut store.encryption.key_file, &mut store.s3.ca_bundle, &mut store.gcs.credentials_file];
    for file in files {
        if let Ok(absolute) = std::path::absolute(&*file) {
            *file = absolute;
        }
    }
    let from_environment = |name: &str| std::env::var(name).ok().map(Secret::new);
    let s3 = &mut store.s3;
    if s3.access_key_id.is_empty() {
        s3.access_key_id = std::env::var("AWS_ACCESS_KEY_ID").unwrap_or_default();
    }
    if s3.secret_access_key.is_none() {
        s3.secret_access_key = from_environment(SECRET_VARIABLES[0]);
        if s3.session_token.is_none() {
            s3.session_token = from_environment(SECRET_VARIABLES[1]);
        }
    }
    store
}

impl Task {
    pub(crate) fn new(
        id: TaskId,
        mut program: Program,
        granted: GrantedResources,
        record: PathBuf,
        shared: Arc<Surroundings>,
    ) -> (Self, TaskHandle) {
        let (own_orders, orders) = mpsc::channel(ORDER_QUEUE);
        let (kill_sender, kill) = watch::channel(None);
        let (handle, now) =
            TaskHandle::new(&program, own_orders.clone(), kill_sender, shared.stop_timeout);
        let acting = Acting::default();
        let link =
            |offer| Arc::new(Link::new(id.clone(), offer, now.clone(), shared.ledger.clone()));
        let link = program.offer.take().map(link);
        let task = Self {
            id,
            program,
            granted,
            record,
            shared,
            orders,
            own_orders,
            kill,
            now,
            acting,
            link,
            fence: None,
            disk: watch::channel(None).1,
            processes: Arc::default(),
        };
        (task, handle)
    }

    /// Runs it to its end. Its exit event is in the ledger when this returns.
    pub(crate) async fn run(self) -> TaskId {
        let (id, shared) = (self.id.clone(), self.shared.clone());
        // The log stays open until the files and the checkpoint of the process are saved.
        let mut log: Option<Capture> = None;
        let is_ours = self.program.control.is_socket();
        let tenancy = self.program.tenancy.as_ref();
        let many =
            tenancy.and_then(|it| Some(it.jail.as_ref().or(it.built_in.as_ref())?.many(&id)));
        let (now, link) = (self.now.clone(), self.link.clone());
        let mut fenced = None;
        let cause = self.live(&mut log, &mut fenced).await.unwrap_or_else(not_started);
        if let Some(many) = many {
            // Most tasks have none.
            let _ = tokio::fs::remove_dir_all(many).await;
        }
        let fact = match &link {
            Some(link) => link.saved(log.as_mut()).await,
            None => None,
        };
        if let Some(mut log) = log {
            log.write_notes();
            shared.spooler.settle(&id, true).await;
            shared.archive.ended(&id).await;
            // What takes its place must not wait for the store. The upload begins now in any case.
            let is_replaced = match is_ours {
                true => cause != ExitCause::Completed && cause.is_retryable(),
                false => shared.folders.has_lost(&id.workload, now.generation()),
            };
            if !is_replaced {
                let _ = timeout(UPLOAD_TIMEOUT, shared.archive.flush(false)).await;
            }
        }
        if let Some(Fenced { fence, disk }) = fenced {
            // The last task of a project frees its shared memory.
            let _ = tokio::task::spawn_blocking(move || drop(fence)).await;
            disk.leave().await;
        }
        info!(task = %id, %cause, "task ended");
        if now.has_left() {
            shared.ledger.saved(&id, fact);
            return id;
        }
        if let Some((link, fact)) = link.zip(fact) {
            link.report(RankReport::Checkpoint(fact));
        }
        shared.ledger.exited(&id, cause);
        id
    }

    async fn live(
        mut self,
        log: &mut Option<Capture>,
        fenced: &mut Option<Fenced>,
    ) -> io::Result<ExitCause> {
        if let Some(tenancy) = self.program.tenancy.clone() {
            let mut kill = self.kill.clone();
            let (shared, workload) = (self.shared.clone(), self.id.workload.clone());
            let enter = async {
                let jail = tenancy.jail.clone().or_else(|| tenancy.built_in.clone());
                let (tenant, only_cleans) = (tenancy.tenant.clone(), tenancy.only_cleans);
                *fenced = Fences::admit(shared, tenant, jail, workload, only_cleans).await?;
                tenancy.enter().await
            };
            self.acting = tokio::select! {
                entered = enter => match entered {
                    Ok(acting) => acting,
                    Err(error) => {
                        let message = clip(&error.to_string());
                        return Ok(ExitCause::Code { code: 1, message, retryable: false, damaged: None });
                    }
                },
                Ok(()) = kill.changed() => {
                    return Ok(ExitCause::Killed { reason: clip(kill.borrow().as_deref().unwrap_or_default()) });
                }
            };
        }
        if let Some(Fenced { fence, disk }) = &*fenced {
            (self.fence, self.disk) = (Some(Arc::clone(fence)), disk.verdict());
            self.processes = disk.processes();
        }
        if self.program.control.is_socket() {
            // A replica that starts a program of the user has folders, too. They must stay while it runs.
            let has_folders = self.program.environment.contains_key(METRICS_FILE);
            let folders = has_folders.then(|| {
                self.shared.folders.enter(
                    &self.id,
                    Role::Replica,
                    self.program.layout.as_ref(),
                    self.acting.clone(),
                )
            });
            let ended = self.run_process(log).await;
            if let Some(folders) = folders {
                // It saves nothing.
                let _ = folders.leave(None, None).await;
            }
            return ended;
        }
        self.live_as_command(log).await
    }

    async fn run_process(self, log: &mut Option<Capture>) -> io::Result<ExitCause> {
        let mut kill = self.kill.clone();
        tokio::select! {
            biased;
            refusal = self.shared.first_use.refusal(&self.granted.gpus) => if let Some(why) = refusal {
                return Ok(ExitCause::Code { code: 1, message: clip(&why), retryable: false, damaged: None });
            },
            Ok(()) = kill.changed() => {
                return Ok(ExitCause::Killed { reason: clip(kill.borrow().as_deref().unwrap_or_default()) });
            }
        }
        let mut limits = self.shared.control_groups.create(&self.id, &self.granted)?;
        if let Some(fence) = self.fence.clone() {
            limits.fence_in(fence).inspect_err(|_| limits.remove())?;
        }
        let ended = self.live_within(&limits, log).await;
        // Takes a while if processes are left in them.
        let _ = tokio::task::spawn_blocking(move || limits.remove()).await;
        ended
    }

    async fn live_within(
        mut self,
        limits: &TaskGroup,
        log: &mut Option<Capture>,
    ) -> io::Result<ExitCause> {
        let (id, shared) = (self.id.clone(), self.shared.clone());
        let started_ms = api::now_ms();
        let launch = self.launch(limits.clone());
        let _port = match self.program.app.take() {
            Some(app) => {
                let tenant = self.program.tenancy.as_ref().map(|_| self.acting.clone());
                Some(app.open(id.clone(), shared.clone(), tenant).await?)
            }
            None => None,
        };
        let listener = match &self.link {
            Some(link) => socket::open(link, &self.acting).await,
            None => None,
        };
        let (folder, kill) = (shared.folders.folder(&id.workload), self.kill.clone());
        let (started, _warm) =
            warm::spawn(&shared.spawner, &shared.warm, launch, &folder, kill).await?;
        let Started { pid, record, guard, control, stdout, stderr, ended, descendants_killed } =
            started;
        self.processes.get_or_init(|| guard.0.clone());

        self.record(record).await?;
        info!(task = %id, pid, "task started");
        self.now.set_pid(pid);
        if let Some(link) = &self.link {
            let (generation, restore) = (self.program.generation, link.offer.restore.clone());
            link.staged
                .get_or_init(|| Staged::new(id.clone(), generation, restore, pid, limits, &shared));
        }
        shared.ledger.started(&id, pid);
        let inquiring = self.program.inquiry.take().map(|inquiry| {
            let data = Tenancy::store_for(self.program.tenancy.as_deref(), &shared);
            let stores = (shared.folders.stores.of(&id), data);
            let (id, ledger, now) = (id.clone(), shared.ledger.clone(), self.now.clone());
            let report =
                move |report| ledger.report(&id, RankLine { generation: now.generation(), report });
            inquiry.start(shared.clone(), stores, self.acting.clone(), report)
        });

        let give_up = CancellationToken::new();
        let is_ours = self.program.control.is_socket();
        let archive = (!is_ours).then(|| shared.archive.clone());
        let (ledger, spooler) = (shared.ledger.clone(), shared.spooler.clone());
        let recorder = Recorder::new(id.clone(), spooler.clone(), ledger.clone());
        recorder.joins(self.program.generation, self.program.rank);
        let watch = std::mem::take(&mut self.program.watch);
        let _watching = (!watch.is_empty()).then(|| {
            recorder.watch(Watcher::new(watch, is_ours, self.program.rank == Rank(0)));
            shared.watched.add(id.clone(), recorder.clone())
        });
        let mut capture = Capture::new(id.clone(), ledger, spooler, archive, recorder.clone());
        let has_ended = CancellationToken::new();
        let meter = self.measure(pid, started_ms, &mut capture, has_ended.clone());
        capture.gpu_watch = GpuWatch::of(pid).filter(|_| self.program.needs_gpu);
        if let Some(note) = self.program.note.take() {
            capture.note(note);
        }
        capture.notes = shared.folders.notes(&id).filter(|_| !is_ours);
        let stop = give_up.clone();
        let mut capture =
            tokio::spawn(async move { (capture.run(stdout, stderr, stop).await, capture) });
        let failed = Arc::new(Mutex::new(None));
        let said_last = Arc::new(Notify::new());
        let reader = Reader {
            id: id.clone(),
            ledger: shared.ledger.clone(),
            recorder: recorder.clone(),
            flights: shared.flights.clone(),
            kill: self.kill.clone(),
            failed: failed.clone(),
            said_last: said_last.clone(),
            now: self.now.clone(),
        };
        let (mut reports, writer, accepting) = self.connect(reader, control, listener, &guard.0)?;
        shared.archive.follow(&id, recorder).await;

        let Supervised { status, killed, exceeded, listening } =
            self.supervise((pid, &guard.0), ended, &mut reports, &said_last, limits).await;
        let end = Instant::now().into_std();
        drop(accepting);
        let is_ordered = self.kill.borrow().is_some();
        let too_large = self.disk.borrow().clone().filter(|_| !is_ordered && !status.success());
        let ordered = self.kill.borrow().clone().or(killed).or_else(|| too_large.clone());
        let signal = status.signal().map(|signal| signal == Signal::SIGKILL as i32);
        let exceeded = exceeded.or_else(|| limits.out_of_memory()).filter(|_| !status.success());
        let is_lost = signal == Some(true) && ordered.is_none() && exceeded.is_none();
        if !is_ours && !status.success() {
            shared.folders.after_failure(&id, signal, is_lost.then(|| self.now.generation()));
        }
        if listening && timeout(DRAIN_TIMEOUT, &mut reports).await.is_err() {
            reports.abort();
        }
        writer.abort();
        let last_error = match timeout(DRAIN_TIMEOUT, &mut capture).await {
            Ok(finished) => finished,
            Err(_) => {
                give_up.cancel();
                capture.await
            }
        };
        let (last_error, capture) = last_error.map_err(io::Error::other)?;
        let failure = self.program.failure.take();
        let told = self.acting.run(async move { read_failure(&failure?) }).await;
        let last_error = last_error.ok().and_then(|last| last.reason(status, end));
        let last_error = told.filter(|told| !told.is_empty()).or(last_error).unwrap_or_default();
        let failed = lock(&failed).take();
        let mut cause = match (exceeded, too_large) {
            (Some(limit), _) => ExitCause::OutOfMemory { limit },
            (_, Some(message)) => {
                ExitCause::Code { code: 1, message, retryable: false, damaged: None }
            }
            _ => exit_cause(status, ordered, failed, &last_error),
        };
        if let (ExitCause::Code { damaged: damaged @ None, .. }, Some(link)) =
            (&mut cause, &self.link)
        {
            *damaged = link.staged.get().and_then(Staged::damaged);
        }
        self.leave_early(&cause, &capture.recorder);
        // It can only fail if the thread that kills the descendants has panicked.
        let _ = descendants_killed.await;
        has_ended.cancel();
        // It can only fail if this worker ends.
        let _ = meter.await;
        // Now, because saving the files can take so long that the points would seem late.
        capture.recorder.finish().await;
        *log = Some(capture);
        if let Some(inquiring) = inquiring {
            let is_killed = self.kill.borrow().is_some() || is_lost && !is_ours;
            inquiring.finish(is_killed, !status.success()).await;
        }
        let record = self.record.clone();
        if let Err(error) = tokio::fs::remove_file(&record).await {
            // This is harmless: the next run of this worker will not find the process.
            warn!(file = %record.display(), %error, "cannot delete the record of a rank");
        }
        Ok(cause)
    }

    /// Waits for the end of the process, and kills it if there is a reason to.
    async fn supervise(
        &mut self,
        (pid, group): (u32, &Group),
        mut ended: oneshot::Receiver<ExitStatus>,
        reports: &mut Reports,
        said_last: &Notify,
        limits: &TaskGroup,
    ) -> Supervised {
        let (id, shared) = (self.id.clone(), self.shared.clone());
        let is_ours = self.program.control.is_socket();
        let mut broken = None;
        let mut listening = true;
        // Until when a rank that will be killed can send its flight log.
        let mut dying: Option<Instant> = None;
        let mut stop_watch = StopWatch::new(pid, shared.stopped_timeout);
        let mut is_watched = true;
        let mut halted = None;
        let memory = tokio::spawn(memory::exceeded(pid, limits.watched));
        let mut memory = AbortOnDropHandle::new(memory);
        let mut exceeded = None;
        let kill = || async {
            if !is_ours {
                before_signal(&shared.folders, &id, group, true).await;
            }
            group.kill();
        };
        let status = loop {
            tokio::select! {
                status = &mut ended => break status.unwrap_or_else(|_| {
                    // Cannot happen: the waiting thread always answers.
                    ExitStatus::from_raw(Signal::SIGKILL as i32)
                }),
                Ok(()) = self.kill.changed() => match self.ask_for_last_words() {
                    true => dying = Some(Instant::now() + LAST_WORDS_TIMEOUT),
                    false => kill().await,
                },
                Ok(()) = self.disk.changed() => kill().await,
                reason = stop_watch.stopped(), if is_watched => {
                    is_watched = false;
                    warn!(task = %id, reason, "killing a suspended task");
                    // It cannot report its stacks, but the kernel has some information about them.
                    if let Ok(dump) = stacks::from_kernel(self.now.subject(), &reason) {
                        shared.flights.keep_stacks(&id.workload, &dump);
                    }
                    halted = Some(reason);
                    group.kill();
                }
                limit = &mut memory, if exceeded.is_none() => {
                    exceeded = limit.ok();
                    group.kill();
                }
                () = said_last.notified(), if dying.is_some() => {
                    dying = None;
                    kill().await;
                }
                () = sleep_until(dying.unwrap_or_else(Instant::now)), if dying.is_some() => {
                    dying = None;
                    kill().await;
                }
                finished = &mut *reports, if listening => {
                    listening = false;
                    if let Ok(Err(reason)) = finished {
                        warn!(task = %id, reason, "killing a rank that violates the protocol");
                        broken = Some(reason);
                        group.kill();
                    }
                }
            }
        };
        Supervised { status, killed: halted.or(broken), exceeded, listening }
    }

    /// Starts to collect the metrics of the process.
    fn measure(
        &mut self,
        pid: u32,
        started_ms: u64,
        capture: &mut Capture,
        has_ended: CancellationToken,
    ) -> AbortOnDropHandle<()> {
        let usage = Usage::new(self.granted.memory.unwrap_or(self.shared.resources.memory));
        let mut meter = Meter::new(pid, capture.recorder.clone(), usage);
        capture.patterns =
            self.program.metrics.take().map(|sources| meter.watch(sources, started_ms));
        let (id, now, folders) = (self.id.clone(), self.now.clone(), self.shared.folders.clone());
        let gpus = (self.shared.gpu_meter.clone(), measurable(&self.granted.gpus));
        let place = move || (now.generation(), now.subject().rank);
        // A replica is the worker's own process.
        let acting =
            if self.program.control.is_socket() { Acting::default() } else { self.acting.clone() };
        let measuring = meter.run(gpus, place, move || folders.view(&id), acting, has_ended);
        AbortOnDropHandle::new(tokio::spawn(measuring))
    }

    /// Writes the record of the process, before a rank gets its assignment, so that no rank computes without one.
    /// While the disk is full, it waits. If it fails, the process must be killed.
    async fn record(&mut self, record: RankRecord) -> io::Result<()> {
        let record = Arc::new(record);
        loop {
            let (path, writing) = (self.record.clone(), Arc::clone(&record));
            let written = tokio::task::spawn_blocking(move || writing.write(&path));
            let written = written.await.map_err(io::Error::other).and_then(|written| written);
            let Err(error) = written else { return Ok(()) };
            let is_full = error.kind() == io::ErrorKind::StorageFull;
            let file = self.record.display();
            if !is_full || timeout(ROOM_POLL, self.kill.changed()).await.is_ok() {
                let text = format!("cannot write {file}: {error}");
                return Err(io::Error::new(error.kind(), text));
            }
            warn!(%file, "a task waits until there is room on the disk");
        }
    }

    /// Asks a rank for its last flight log; false if it cannot answer.
    fn ask_for_last_words(&self) -> bool {
        let order = RankOrder::Flight { request: FLIGHT_LAST, entries: FLIGHT_ENTRIES_MAX as u32 };
        let can_answer = self.now.is_rank() && self.now.stopped().is_none();
        can_answer && self.own_orders.try_send(order).is_ok()
    }

    fn launch(&self, limits: TaskGroup) -> Launch {
        let Program { path, arguments, folder, environment, gpus, control, input, .. } =
            &self.program;
        let mut environment = environment.clone();
        // `cluster exec` sets the rest, and changes to the folder.
        let is_confined = self.program.tenancy.is_some() && environment.contains_key(METRICS_FILE);
        environment.retain(|name, _| !is_confined || HARMLESS.contains(&name.as_str()));
        if control.is_socket() && !input.is_empty() {
            environment.insert(built_in::VARIABLE.into(), "1".into());
        }
        let scratch = self.shared.scratch.to_string_lossy().into_owned();
        environment.insert(SCRATCH_VARIABLE.into(), scratch);
        let devices =
            device_environment(&self.shared.resources, gpus.as_ref().unwrap_or(&self.granted.gpus));
        environment.extend(devices.into_iter().map(|(key, value)| (key.into(), value)));
        let mut without = store::cloud_secret_variables(&self.shared.store);
        without.extend(SECRET_VARIABLES);
        without.extend(self.program.app.is_some().then_some(NOT_FOR_APPS));
        Launch {
            task: self.id.clone(),
            program: path.clone(),
            arguments: arguments.clone(),
            folder: folder.clone().filter(|_| !is_confined),
            environment,
            without,
            is_controlled: control.is_socket(),
            input: input.clone(),
            limits,
            owns_descendants: true,
        }
    }
}

/// What a program has said about its failure.
fn read_failure(path: &Path) -> Option<String> {
    // A link that was made in an image would lead to a file of the host.
    let file = Some(path).filter(|path| !path.is_symlink()).and_then(open_regular)?;
    let mut told = Vec::new();
    // What cannot be read is no reason.
    let _ = io::Read::read_to_end(&mut io::Read::take(file, MESSAGE_CHARS_MAX as u64), &mut told);
    Some(String::from_utf8_lossy(&told).into_owned())
}

#[cfg(test)]
mod tests;
