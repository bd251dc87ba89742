//! The server of each command on this host: when it starts, is replaced and ends.
//!
//! It is started like a process of the command, but without its limits. The worker sends it `ADDRESS SECRET`, and then a
//! line with all records and bans whenever they change. It answers `busy`, `ready`, `ban HEX` or `impossible REASON`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use api::random::random_hex;
use api::{Name, TaskId, lock};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::{Peer, bind, tell};
use crate::exec::ExecPlan;
use crate::host::procfs::Stat;
use crate::tasks::process::{Launch, Spawner};
use crate::tasks::run_folder::view::METRICS_FILE;

/// Time from the first import of a large library to the start of the server. Shorter programs pay nothing.
const DELAY: Duration = Duration::from_secs(5);
/// How long a server stays without a process of its command, which may have moved to other hosts. Longer than any back-off.
const IDLE_MAX: Duration = Duration::from_secs(90);
/// Records that are kept, one for each process.
const RECORDS_MAX: usize = 16;
/// Each ban costs a new server.
const BANS_MAX: usize = 8;

const NOT_READY: &str = "its libraries are not imported yet on this host";
const ENDED: &str = "the process with its imported libraries has ended";

/// The servers of a worker.
#[derive(Default)]
pub(crate) struct Servers(Mutex<BTreeMap<Key, Arc<Mutex<Server>>>>);

/// A command, and the user of its project. A server sees the secrets of the processes, and another project may use a name again.
type Key = (Name, Option<u32>);

struct Server {
    state: State,
    /// Owns the process.
    keeper: Option<AbortOnDropHandle<()>>,
    known: watch::Sender<Known>,
    /// Running processes of the command.
    processes: u32,
    /// When the last one ended.
    left: Option<Instant>,
}

enum State {
    /// The next record starts one. Says why there is none.
    Absent(&'static str),
    Importing,
    Ready(Ready),
    /// There will be none.
    Impossible(String),
}

/// How a process reaches the server.
#[derive(Clone)]
pub(super) struct Ready {
    pub(super) address: String,
    pub(super) pid: u32,
    /// Tells it from a later process with this id.
    pub(super) start_ticks: u64,
    /// Keeps other commands of the same user out.
    pub(super) secret: String,
}

/// What the processes have said about their imports. Only Python reads these texts.
#[derive(Default)]
struct Known {
    records: Vec<(TaskId, String)>,
    bans: Vec<String>,
}

/// How to start a server.
#[derive(Clone)]
pub(super) struct Recipe {
    spawner: Spawner,
    launch: Launch,
    plan: ExecPlan,
}

/// One process of the command.
pub(super) struct ServerUse {
    server: Arc<Mutex<Server>>,
    task: TaskId,
    recipe: Recipe,
}

impl Servers {
    pub(super) fn enter(&self, task: &TaskId, recipe: Recipe) -> ServerUse {
        let mut all = lock(&self.0);
        all.retain(|_, server| lock(server).idle().is_none_or(|idle| idle < IDLE_MAX));
        let user = recipe.plan.confinement.as_ref().and_then(|it| Some(it.jail.as_ref()?.user.id));
        let server = all.entry((task.workload.clone(), user)).or_insert_with(|| {
            let (state, known) = (State::Absent(NOT_READY), watch::Sender::new(Known::default()));
            Arc::new(Mutex::new(Server { state, keeper: None, known, processes: 0, left: None }))
        });
        lock(server).processes += 1;
        ServerUse { server: Arc::clone(server), task: task.clone(), recipe }
    }

    /// Ends the server of a command that has ended.
    pub(crate) fn end(&self, command: &Name) {
        // It may have been resumed since the leader was asked.
        lock(&self.0).retain(|(name, _), server| name != command || lock(server).processes > 0);
    }
}

impl Server {
    fn idle(&self) -> Option<Duration> {
        self.left.filter(|_| self.processes == 0).map(|left| left.elapsed())
    }

    /// Ends the process. Another one starts with the next record.
    fn forget(&mut self, why: &'static str) {
        (self.state, self.keeper) = (State::Absent(why), None);
        self.known.send_modify(|known| known.records.clear());
    }

    /// Returns whether a server is still worth a try.
    fn ban(&mut self, ban: String) -> bool {
        self.known.send_modify(|known| {
            known.bans.retain(|other| *other != ban);
            known.bans.push(ban);
        });
        let is_hopeful = self.known.borrow().bans.len() <= BANS_MAX;
        if !is_hopeful {
            self.state = State::Impossible("its imports differ from start to start".into());
        }
        is_hopeful
    }
}

impl Recipe {
    /// `folder`: for the files of the server.
    pub(super) fn new(spawner: Spawner, launch: &Launch, plan: ExecPlan, folder: &Path) -> Self {
        let mut launch = Launch { limits: launch.limits.without_limits(), ..launch.clone() };
        let site = Some(folder.join("site"));
        let mut plan = ExecPlan {
            site,
            needs_site: true,
            prepared: None,
            setup_token: None,
            client: None,
            kept: None,
            stored: None,
            ..plan
        };
        // By this variable, the worker finds and kills what a process has left behind.
        for variables in [&mut launch.environment, &mut plan.environment] {
            if let Some(file) = variables.get_mut(METRICS_FILE) {
                *file = folder.join("unused").to_string_lossy().into_owned();
            }
        }
        // A copy overwrites the variables that the kernel shows, and its own may be longer.
        launch.environment.insert("COHORT_WARM_ROOM".into(), " ".repeat(16 << 10));
        Self { spawner, launch, plan }
    }
}

impl ServerUse {
    pub(super) fn ready(&self) -> Option<Ready> {
        match &lock(&self.server).state {
            State::Ready(ready) => Some(ready.clone()),
            _ => None,
        }
    }

    /// Empty for a first start.
    pub(super) fn why_cold(&self) -> String {
        match &lock(&self.server).state {
            _ if self.task.generation.0 <= 1 => String::new(),
            State::Absent(why) => (*why).to_owned(),
            State::Importing | State::Ready(_) => NOT_READY.to_owned(),
            State::Impossible(why) => why.clone(),
        }
    }

    /// The server does not fit the processes any more.
    pub(super) fn replace(&self, stale: &Ready) {
        let mut server = lock(&self.server);
        if matches!(&server.state, State::Ready(ready) if ready.address == stale.address) {
            server.forget(NOT_READY);
        }
    }

    pub(super) fn ban(&self, ban: String) {
        let mut server = lock(&self.server);
        if !matches!(server.state, State::Impossible(_)) {
            server.forget(NOT_READY);
            server.ban(ban);
        }
    }

    /// The process has imported a large library.
    pub(super) fn record(&self, record: String) {
        let mut server = lock(&self.server);
        server.known.send_modify(|Known { records, .. }| {
            records.retain(|(task, _)| *task != self.task);
            records.push((self.task.clone(), record));
            if records.len() > RECORDS_MAX {
                records.remove(0);
            }
        });
        if matches!(server.state, State::Absent(_)) {
            let (own, known) = (Arc::downgrade(&self.server), server.known.subscribe());
            let keeper = tokio::spawn(keep(own, self.recipe.clone(), known));
            (server.state, server.keeper) =
                (State::Importing, Some(AbortOnDropHandle::new(keeper)));
        }
    }
}

impl Drop for ServerUse {
    fn drop(&mut self) {
        let mut server = lock(&self.server);
        server.processes -= 1;
        server.left = Some(Instant::now());
    }
}

/// Runs servers until none is needed or possible.
async fn keep(server: Weak<Mutex<Server>>, recipe: Recipe, mut known: watch::Receiver<Known>) {
    sleep(DELAY).await;
    loop {
        let is_idle = |it: Arc<Mutex<Server>>| lock(&it).idle().is_some_and(|it| it > IDLE_MAX);
        let unused = async {
            while !server.upgrade().is_none_or(is_idle) {
                sleep(DELAY).await;
            }
        };
        let last = tokio::select! {
            last = serve(&server, recipe.clone(), &mut known) => last.ok(),
            () = unused => None,
        };
        let Some(server) = server.upgrade() else { return };
        let mut server = lock(&server);
        match last {
            Some((word, ban)) if word == "ban" => {
                server.state = State::Importing;
                if server.ban(ban) {
                    continue;
                }
            }
            Some((_, why)) => server.state = State::Impossible(why.chars().take(500).collect()),
            None => server.forget(ENDED),
        }
        return;
    }
}

/// Runs one server, and returns its last line.
async fn serve(
    server: &Weak<Mutex<Server>>,
    Recipe { spawner, mut launch, mut plan }: Recipe,
    known: &mut watch::Receiver<Known>,
) -> io::Result<(String, String)> {
    let (listener, own) = bind()?;
    tell(&mut launch, &mut plan, format!("serve {own}"));
    let command = launch.task.workload.clone();
    // Dropping this kills it.
    let mut started = spawner.spawn(launch).await?;
    let pid = started.pid;
    let start_ticks = Stat::of(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?.start_ticks;
    let mut peer = tokio::select! {
        peer = Peer::accept(&listener, pid) => peer?,
        _ = &mut started.ended => return Err(io::ErrorKind::UnexpectedEof.into()),
    };
    let random = || random_hex::<16>().map_err(io::Error::other);
    let ready = Ready {
        address: format!("cohort-warm-{}", random()?),
        pid,
        start_ticks,
        secret: random()?,
    };
    peer.say(&format!("{} {}", ready.address, ready.secret)).await?;
    known.mark_changed();
    loop {
        tokio::select! {
            biased;
            heard = peer.hear() => {
                let heard = heard?;
                let state = match heard.0.as_str() {
                    "busy" => State::Importing,
                    "ready" => State::Ready(ready.clone()),
                    _ => return Ok(heard),
                };
                debug!(%command, pid, state = heard.0.as_str(), "server of warm restarts");
                if let Some(server) = server.upgrade() {
                    lock(&server).state = state;
                }
            }
            changed = known.changed() => {
                changed.map_err(io::Error::other)?;
                let line = known.borrow_and_update().line();
                // If it has ended, its last line says why.
                let _ = peer.say(&line).await;
            }
        }
    }
}

impl Known {
    fn line(&self) -> String {
        let all = self.records.iter().map(|(_, record)| record).chain(&self.bans);
        Vec::from_iter(all.map(String::as_str)).join(" ")
    }
}
