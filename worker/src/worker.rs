//! The worker as a whole: its options, its start, its main loop and its end.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::config::ClusterConfig;
use api::protocol::data_plane::DataPlane;
use api::protocol::members::AddressBook;
use api::protocol::session::{CoordinatorMessage, LeaveScope, WorkerHello};
use api::protocol::tenant::Isolation;
use api::random::random_u64;
use api::resources::HostResources;
use api::{Address, Name, Secret};
use store::Store;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::credentials::Credentials;
use crate::error::WorkerError;
use crate::exec::CacheCleaner;
use crate::host::cgroup::ControlGroups;
use crate::host::examine::Examiner;
use crate::host::folder::Folder;
use crate::host::health::{Checks, FirstUse, GpuTest, HostCheck};
use crate::host::leave::{Leave, Leaves, task_limit};
use crate::host::notice::{Notice, Notices, Urgency};
use crate::host::resources::{self, Sources};
use crate::host::usage::GpuMeter;
use crate::offload::Host;
use crate::output::archive::Archive;
use crate::output::flight::FlightKeeper;
use crate::output::spool::Spooler;
use crate::prometheus::Numbers;
use crate::session::{Session, SessionOptions};
use crate::stores::Stores;
use crate::tasks::agent::Agent;
use crate::tasks::app::Access;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::run_folder::{RunFolders, queue_inherited};
use crate::tasks::strays;
use crate::tasks::surroundings::Surroundings;
use crate::tasks::task::{OVERSTAYED, store_for_ranks};
use crate::tenant::fences::Fences;
use crate::tracking::Relay;

/// Number of orders that can wait for the agent, which takes each one without blocking.
const ORDER_QUEUE: usize = 256;
/// At the end, time for the leader to take the last reports. If they are lost, the leader notices
/// the end of the tasks when the worker's lease runs out.
const FACTS_TIMEOUT: Duration = Duration::from_secs(5);
/// At the end, time to upload the last log lines. The next run of the worker uploads the others.
const LOGS_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval in which tasks are killed again that have not ended yet.
const KILL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of kills after which the worker ends although a task still runs, because its process
/// hangs in the kernel or the store is down. Its record remains, and the next run of the worker refuses to start as long
/// as the process exists.
const KILLS_MAX: u32 = 10;
/// Why tasks end when the worker does.
const STOP_REASON: &str = "the worker is shutting down";
/// Why a worker leaves after a signal. Appears in "`w2` is leaving: …".
const TOLD_TO_END: &str = "its process was told to end";

/// What a worker needs.
pub struct WorkerOptions {
    /// The whole cluster.toml.
    pub config: ClusterConfig,
    /// The file that it was read from, which can contain keys.
    pub config_file: Option<PathBuf>,
    /// The worker's name, unique in the cluster.
    pub name: Name,
    /// Number of tasks that it can run at once, at least 1.
    pub slots: u32,
    /// Number of small replicas that it runs beside these; see [`HostResources::endpoint_slots`].
    pub endpoint_slots: u32,
    /// Coordinators to try in turn. Any of them knows the leader.
    pub coordinators: Vec<Address>,
    /// The cluster's token, or this worker's own key.
    pub token: Secret,
    /// The cluster binary, started as `rank` and `replica`.
    pub program: PathBuf,
    /// Its version, for the records of runs.
    pub version: String,
    /// This worker's folder, which only one worker can use at a time.
    pub dir: PathBuf,
    /// Whether it ends with one command, such as `submit --local`. Then a broken GPU fails the tasks that get it, instead
    /// of keeping all work from the host.
    pub is_temporary: bool,
}

/// The agent of one host.
pub struct Worker;

impl Worker {
    /// Runs until `shutdown`, or until a notice says that the host will be reclaimed. Then it asks
    /// its tasks to stop, and returns when they have ended. It also ends if the cluster refuses it.
    pub async fn run(
        mut options: WorkerOptions,
        shutdown: CancellationToken,
    ) -> Result<(), WorkerError> {
        if options.coordinators.is_empty() {
            return Err(WorkerError::Options("no coordinator's address is given".into()));
        }
        if options.slots == 0 {
            return Err(WorkerError::Options("a worker needs at least 1 slot, found 0".into()));
        }
        let notices = options.config.worker.notices.check_offline();
        notices.map_err(|error| WorkerError::Options(error.to_string()))?;
        // Checks the certificates: later an error in them would look as if the cluster could not be
        // reached.
        for address in &options.coordinators {
            api::protocol::connect::endpoint(address, &options.config.tls)?;
        }
        // Programs are told of folders in it, and run elsewhere.
        options.dir = std::path::absolute(&options.dir)
            .map_err(|source| WorkerError::io("find", &options.dir, source))?;
        let relay = Relay::open().await.map_err(|error| {
            WorkerError::Options(format!("cannot open a port on 127.0.0.1 for MLflow: {error}"))
        })?;
        let access = Access::new(&options).with_tunnel(relay.leader.subscribe()).await;
        let access = access.map_err(|error| {
            WorkerError::Options(format!("cannot open a port on 127.0.0.1 for programs: {error}"))
        })?;
        access.use_issuer(&options.token, &mut options.config.store.s3);
        let config = &options.config;
        if let Some(packages) = &config.worker.packages {
            crate::exec::use_package_folder(packages);
        }
        let folder = open_folder(options.dir.clone()).await?;
        let uri = config.store_uri();
        let store = Store::open(&config.store, &uri)?;
        let thread = |source| WorkerError::io("start a thread for", &options.dir, source);
        let spooler = Spooler::start(folder.logs(), config.worker.log_bytes.0).map_err(thread)?;
        let section = store_for_ranks(config.store.clone(), uri);
        let stores = Stores::new(store.clone(), section.clone(), folder.logs());
        let flights = FlightKeeper::new(stores.clone());
        let archive = Archive::start(stores.clone(), folder.logs(), spooler.grown.clone());
        let folders =
            Arc::new(RunFolders::new(options.dir.join("runs"), stores, options.name.clone()));
        let _cleaner =
            CacheCleaner::start(&folders.cache("images"), &options.dir, config.worker.cache_size)
                .map_err(thread)?;
        let fences = Fences::new(&config.worker, Arc::clone(&folders));
        let examiner = Examiner::new(&options, store, fences.isolation.clone());
        let ledger = Arc::new(Ledger::new());
        queue_inherited(&folders, &ledger);
        let found = resources::detect(&Sources::of_host(), config.worker.gpus.as_ref()).await;
        let locked = crate::LockedMemory::raise();
        if let Some(warning) = locked.warning().filter(|_| !found.gpus.is_empty())
            && !config.worker.address().is_loopback()
        {
            tracing::warn!("{warning}");
        }
        let (address, labels) = (Some(config.worker.address()), config.worker.labels.clone());
        let resources =
            HostResources { address, labels, endpoint_slots: options.endpoint_slots, ..found };
        let hello = session_options(&options, resources.clone(), fences.isolation.clone())?;
        let (at_checks, at_first_use) = match options.is_temporary {
            true => (HostResources::default(), resources.clone()),
            false => (resources.clone(), HostResources::default()),
        };
        let gpus = GpuTest::new(options.program.clone(), at_checks, ledger.clone());
        let (name, slots) = (options.name.clone(), options.slots);
        let numbers = Numbers { name, slots, resources: resources.clone(), ledger: ledger.clone() };
        let _exposed = numbers.expose(config, &options.token).await?;
        let control_groups = open_control_groups(&folder).await?;
        let warm = Arc::default();
        let shared = Arc::new(Surroundings {
            version: options.version.clone(),
            resources,
            first_use: FirstUse::new(options.program.clone(), at_first_use),
            control_groups,
            fences,
            stop_timeout: config.worker.stop_timeout.0,
            stopped_timeout: config.worker.stopped_rank_timeout.0,
            scratch: options.dir.join("scratch"),
            program: options.program.clone(),
            data: DataPlane::of(config),
            store: section,
            serve: config.serve.clone(),
            access,
            tracking_url: relay.url.clone(),
            tracking_secret: relay.secret.clone(),
            watched: relay.watched.clone(),
            warm: Arc::clone(&warm),
            spawner: Spawner::start().map_err(thread)?,
            ledger: ledger.clone(),
            spooler,
            gpu_meter: GpuMeter::new(Sources::of_host().nvidia_smi),
            archive: archive.clone(),
            flights: flights.clone(),
            folders: Arc::clone(&folders),
        });
        let agent = Agent::new(folder, options.slots + options.endpoint_slots, shared);
        let (orders, inbox) = mpsc::channel(ORDER_QUEUE);
        let session = Session::new(hello, examiner, ledger.clone(), folders, warm, relay, orders);
        let store_check = session.store_check();
        let stop_timeout = config.worker.stop_timeout.0;
        let notices = Notices::start(&config.worker.notices);
        info!(worker = %options.name, slots = options.slots, "worker starts");
        let leaves = Leaves::default();
        let address = config.worker.address();
        let check = HostCheck::new(
            options.dir.clone(),
            address,
            options.program.clone(),
            gpus,
            store_check,
        );
        let checks = Checks::new(check, ledger.clone());
        shutdown.run_until_cancelled(checks.before_work()).await;
        let running = Running {
            agent,
            inbox,
            ledger,
            archive,
            flights,
            notices,
            leaves,
            checks,
            stop_timeout,
        };
        running.run(session, shutdown).await
    }
}

/// Locks the folder and cleans up after the former run of this worker, before anything else.
async fn open_folder(dir: PathBuf) -> Result<Folder, WorkerError> {
    let path = dir.clone();
    let opened = tokio::task::spawn_blocking(move || {
        let folder = Folder::open(&dir)?;
        strays::clear(&folder)?;
        Ok(folder)
    });
    let failed = |error| WorkerError::io("open", path, std::io::Error::other(error));
    opened.await.map_err(failed)?
}

/// Also deletes the control groups of the former run.
async fn open_control_groups(folder: &Folder) -> Result<ControlGroups, WorkerError> {
    let mark = folder.mark()?;
    let opened = tokio::task::spawn_blocking(move || ControlGroups::open(&mark)).await;
    opened.map_err(|error| WorkerError::Bug(error.to_string()))
}

fn session_options(
    options: &WorkerOptions,
    resources: HostResources,
    isolation: Isolation,
) -> Result<SessionOptions, WorkerError> {
    let incarnation = random_u64().map_err(|error| WorkerError::Bug(error.to_string()))?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let hello = WorkerHello {
        cluster_id: options.config.cluster.id.clone(),
        token: options.token.clone(),
        name: options.name.clone(),
        host: host.trim().to_owned(),
        slots: options.slots,
        resources,
        price: options.config.worker.host_price(),
        unhealthy: None,
        takes_offloads: true,
        holds_points: true,
        takes_secrets: true,
        has_rank_sockets: true,
        level: api::spec::command::CommandSpec::LEVEL,
        isolation,
        saving: Vec::new(),
        incarnation,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        tasks: Vec::new(),
    };
    let coordinators = AddressBook::new(&options.config.cluster.dir, &options.coordinators);
    let host =
        Host::new(&options.config, &options.dir, options.program.clone(), options.token.clone());
    let credentials = Credentials::new(options.token.clone(), &options.config);
    Ok(SessionOptions { hello, credentials, coordinators, host, tls: options.config.tls.clone() })
}

/// A started worker.
struct Running {
    agent: Agent,
    inbox: mpsc::Receiver<CoordinatorMessage>,
    ledger: Arc<Ledger>,
    archive: Archive,
    flights: FlightKeeper,
    notices: Notices,
    leaves: Leaves,
    checks: Checks,
    stop_timeout: Duration,
}

impl Running {
    async fn run(
        mut self,
        session: Session,
        shutdown: CancellationToken,
    ) -> Result<(), WorkerError> {
        // Ends the session when this returns or is dropped.
        let stop_session = CancellationToken::new();
        let _guard = stop_session.clone().drop_guard();
        let mut session = tokio::spawn(session.run(stop_session.clone()));
        let (mut deadline, mut kills) = (None, 0);
        let mut result = Ok(());
        loop {
            if deadline.is_some() && self.agent.is_idle() {
                break;
            }
            if kills > KILLS_MAX {
                error!(
                    "a task does not end: its process hangs in the kernel, or its results wait for the store; the next \
                     start of this worker uploads them"
                );
                break;
            }
            let killing = deadline.unwrap_or_else(Instant::now);
            tokio::select! {
                Some(order) = self.inbox.recv() => self.order(order),
                () = self.agent.task_ended() => {}
                () = shutdown.cancelled(), if deadline.is_none() => {
                    info!("worker stops");
                    deadline = Some(self.end(TOLD_TO_END, STOP_REASON, None));
                }
                notice = self.notices.changed(), if deadline.is_none() => {
                    deadline = self.heed(notice);
                }
                () = sleep_until(killing), if deadline.is_some() => {
                    self.agent.kill_all(OVERSTAYED);
                    kills += 1;
                    deadline = Some(Instant::now() + KILL_INTERVAL);
                }
                ended = &mut session, if result.is_ok() => {
                    // The cluster has refused this worker. That happens at the start, or when it is revoked.
                    result = match ended {
                        Ok(Err(error)) => Err(error),
                        Ok(Ok(())) => Err(WorkerError::Bug("its session ended".into())),
                        Err(panic) => Err(WorkerError::Bug(panic.to_string())),
                    };
                    self.agent.kill_all("its worker was refused by the cluster");
                    self.agent.stop(STOP_REASON, self.stop_timeout);
                    deadline = Some(Instant::now() + self.stop_timeout);
                }
            }
        }
        let (archive, flights) = (self.archive.clone(), self.flights.clone());
        let flush_logs = async move {
            let all = async { tokio::join!(archive.flush(true), flights.finish()) };
            if timeout(LOGS_TIMEOUT, all).await.is_err() {
                warn!("the last log lines are not uploaded yet: the next start will do it");
            }
        };
        if result.is_ok() {
            tokio::join!(self.last_facts(), flush_logs);
        } else {
            flush_logs.await;
        }
        stop_session.cancel();
        if result.is_ok() {
            // It ends at once.
            let _ = session.await;
            self.notices.has_left().await;
        }
        result
    }

    /// Starts to end. The host ends after `left`, if that is known. Returns when the tasks must
    /// have ended.
    fn end(&mut self, cause: &str, reason: &str, left: Option<Duration>) -> Instant {
        let limit = task_limit(self.stop_timeout, left);
        let deadline = left.map(|left| Instant::now() + left);
        self.leaves.end =
            Some(Leave { scope: LeaveScope::Ends, cause: cause.to_owned(), deadline });
        // The leader must know this first, so that the end of the tasks does not count as a
        // failure.
        self.ledger.leave(self.leaves.strongest());
        self.agent.stop(reason, limit);
        Instant::now() + limit
    }

    /// Acts on the current notice, or on the end of the former one. Returns when the tasks must
    /// have ended, if they must.
    fn heed(&mut self, notice: Option<Notice>) -> Option<Instant> {
        match notice {
            Some(notice) if notice.urgency == Urgency::Leave => {
                info!(target: "status", cause = notice.cause, "worker leaves");
                let reason = format!("the worker is leaving: {}", notice.cause);
                return Some(self.end(&notice.cause, &reason, notice.left()));
            }
            notice => {
                self.leaves.avoid = notice.map(|notice| Leave {
                    scope: LeaveScope::Avoided,
                    deadline: notice.left().map(|left| Instant::now() + left),
                    cause: notice.cause,
                });
                self.ledger.leave(self.leaves.strongest());
            }
        }
        None
    }

    fn order(&mut self, order: CoordinatorMessage) {
        match order {
            // It is leaving already, which is more than to drain.
            CoordinatorMessage::Drain { .. } | CoordinatorMessage::Undrain
                if self.leaves.end.is_some() =>
            {
                self.ledger.leave_again();
            }
            CoordinatorMessage::Drain { deadline, reason } => {
                info!(target: "status", reason, "worker drains");
                let limit = task_limit(self.stop_timeout, deadline.map(|span| span.0));
                let deadline = deadline.map(|span| Instant::now() + span.0);
                let cause = reason.clone();
                self.leaves.drain = Some(Leave { scope: LeaveScope::Drains, cause, deadline });
                self.ledger.leave(self.leaves.strongest());
                self.ledger.leave_again();
                self.agent.stop(&reason, limit);
            }
            CoordinatorMessage::Undrain => {
                info!("worker takes tasks again");
                self.leaves.drain = None;
                self.ledger.leave(self.leaves.strongest());
                self.ledger.leave_again();
                self.agent.reopen();
            }
            CoordinatorMessage::Check { request, reason } => self.checks.begin(request, &reason),
            order => self.agent.order(order),
        }
    }

    /// Waits until the leader has acknowledged all reports, for a limited time. Orders are still
    /// answered.
    async fn last_facts(&mut self) {
        let mut changes = self.ledger.subscribe();
        let deadline = Instant::now() + FACTS_TIMEOUT;
        while self.ledger.facts_left() > 0 || self.ledger.leave_is_unknown() {
            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    return;
                },
                Some(order) = self.inbox.recv() => self.order(order),
                () = sleep_until(deadline) => {
                    let facts = self.ledger.facts_left();
                    return warn!(facts, "no coordinator took the last reports");
                }
            }
        }
    }
}
