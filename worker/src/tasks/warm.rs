//! Warm restarts: a Python program is forked from a *server* that has imported its libraries (`python/cohort/warm`).
//!
//! Every process starts as usual, and its `sitecustomize` connects to the worker. The lines between them:
//!
//! ```text
//! start       the answer is `cold [REASON]`, or `fork ADDRESS PID SECRET` of the server
//! warm PID    after `fork`: this copy of the server is the program from now on; the answer is `go`
//! stale       after `fork`: the server does not fit, and the process goes on cold
//! record HEX  what a cold process has imported so far
//! ban HEX     an import that must not be done in advance
//! ```
//!
//! After `warm`, the worker's child only stands in for the program: it joins its process group, and ends as that does.

mod server;

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use api::random::random_hex;
use api::spec::command::COLD_VARIABLE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::server::Servers;
use self::server::{Ready, Recipe, ServerUse};
use crate::exec::ExecPlan;
use crate::host::cgroup::TaskGroup;
use crate::host::procfs::Stat;
use crate::tasks::process::{Launch, Spawner, Started};
use crate::tasks::strays::RankRecord;

/// Tells `sitecustomize` its part: `ask ADDRESS`, `serve ADDRESS` or `cold REASON`.
const VARIABLE: &str = "COHORT_WARM";
/// Longest line. A record contains the environment.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// How long a process may take to fetch its data and be forked. Nobody reads its output meanwhile.
const FORK_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to look whether it has ended instead.
const END_POLL: Duration = Duration::from_millis(20);

/// Listens to a process until it is dropped.
pub(crate) type Listening = Option<AbortOnDropHandle<()>>;

/// Starts the process of a task, warm if possible. `folder`: that of its command. `kill`: the order to kill it.
pub(crate) async fn spawn(
    spawner: &Spawner,
    servers: &Servers,
    mut launch: Launch,
    folder: &Path,
    mut kill: watch::Receiver<Option<String>>,
) -> io::Result<(Started, Listening)> {
    let Some((listener, plan)) = offer(&mut launch) else {
        return Ok((spawner.spawn(launch).await?, None));
    };
    let (task, limits) = (launch.task.clone(), launch.limits.clone());
    // The copies of a server belong to their tasks, and outlive it.
    let server_launch = Launch { owns_descendants: false, ..launch.clone() };
    let server = servers
        .enter(&task, Recipe::new(spawner.clone(), &server_launch, plan, &folder.join("warm")));
    let mut started = spawner.spawn(launch).await?;
    if let Some(ready) = server.ready() {
        let pid = started.pid.cast_signed();
        let ended = async {
            while Stat::of(pid).is_some_and(|stat| stat.is_alive()) {
                sleep(END_POLL).await;
            }
        };
        let forked = tokio::select! {
            forked = timeout(FORK_TIMEOUT, fork(&listener, started.pid, &ready, &server)) => {
                forked.ok().and_then(Result::ok).flatten()
            }
            () = ended => None,
            _ = async { kill.wait_for(Option::is_some).await.is_ok() } => None,
        };
        // Without an answer, the process goes on cold.
        if let Some((mut peer, pid, start_ticks)) = forked
            && let Ok(record) = RankRecord::of(&task, pid, started.guard.0.descendants.clone())
        {
            follow(&mut started, (pid, start_ticks), record, &limits)?;
            // If it has ended, its task ends as usual.
            let _ = peer.say("go").await;
        }
    }
    let listening = tokio::spawn(listen(listener, started.pid, server));
    Ok((started, Some(AbortOnDropHandle::new(listening))))
}

/// Tells a user's program where to ask for a warm start, or why there is none.
fn offer(launch: &mut Launch) -> Option<(UnixListener, ExecPlan)> {
    let mut plan: ExecPlan = serde_json::from_slice(&launch.input).ok()?;
    let given = [&launch.environment, &plan.environment];
    let is_off = given.iter().filter_map(|it| it.get(COLD_VARIABLE)).any(|it| it != "0");
    if is_off || plan.module.is_some() || plan.model.is_some() {
        return None;
    }
    if let Some(reason) = obstacle(&plan) {
        if launch.task.generation.0 > 1 {
            tell(launch, &mut plan, format!("cold {reason}"));
        }
        return None;
    }
    let (listener, address) = bind().ok()?;
    tell(launch, &mut plan, format!("ask {address}"));
    Some((listener, plan))
}

/// Why a copy of another process cannot take the place of this one.
fn obstacle(plan: &ExecPlan) -> Option<&'static str> {
    if plan.container.is_some() {
        Some("each start has its own copy of the image")
    } else if plan.opt_ml.is_some() {
        Some("each start has its own /opt/ml")
    } else if plan.network.is_some() {
        Some("each start has its own network")
    } else if plan.working.is_some() {
        Some("each start has its own working folder; --shared-folder allows a warm start")
    } else if !runs_python(&plan.argv) {
        Some("the command is not `python SCRIPT` or `python -m MODULE`, or it is a launcher")
    } else {
        None
    }
}

/// Whether this is a Python that loads `sitecustomize` and runs the program itself.
fn runs_python(argv: &[String]) -> bool {
    let mut words = argv.iter().map(String::as_str);
    let name = words.next().and_then(|path| path.rsplit('/').next()?.strip_prefix("python"));
    if !name.is_some_and(|version| version.chars().all(|it| it.is_ascii_digit() || it == '.')) {
        return false;
    }
    while let Some(word) = words.next() {
        let Some(options) = word.strip_prefix('-') else { return true };
        match options.trim_start_matches(|it| "bBOPqsu".contains(it)).split_at_checked(1) {
            None if !options.is_empty() => {}
            Some(("W" | "X", "")) => _ = words.next(),
            Some(("W" | "X", _)) => {}
            Some(("m", module)) => {
                let module = if module.is_empty() { words.next() } else { Some(module) };
                let launchers = ["torch.distributed.", "accelerate.", "deepspeed."];
                return module.is_some_and(|it| !launchers.iter().any(|of| it.starts_with(of)));
            }
            _ => return false,
        }
    }
    false
}

/// Sets [`VARIABLE`] for the program.
fn tell(launch: &mut Launch, plan: &mut ExecPlan, value: String) {
    if let Some(container) = &mut plan.container {
        container.environment.insert(VARIABLE.into(), value.clone());
    }
    match plan.confinement {
        Some(_) => plan.environment.insert(VARIABLE.into(), value),
        None => launch.environment.insert(VARIABLE.into(), value),
    };
    // Cannot fail: all keys are texts.
    launch.input = serde_json::to_vec(plan).unwrap_or_default();
}

/// Lets a process ask the server for a copy, and returns the id and the `start_ticks` of that.
async fn fork(
    listener: &UnixListener,
    pid: u32,
    ready: &Ready,
    server: &ServerUse,
) -> io::Result<Option<(Peer, u32, u64)>> {
    let mut peer = Peer::accept(listener, pid).await?;
    peer.hear().await?;
    peer.say(&format!("fork {} {} {}", ready.address, ready.pid, ready.secret)).await?;
    let (word, rest) = peer.hear().await?;
    if word == "stale" {
        server.replace(ready);
    }
    // The worker will signal this group, so it must be a copy. A keeper is between it and the server.
    let copy = |pid: u32| {
        let own = Stat::of(pid.cast_signed()).filter(|stat| stat.group == pid.cast_signed())?;
        let keeper = Stat::of(own.parent).filter(|stat| stat.parent == ready.pid.cast_signed())?;
        let is_server = Stat::of(keeper.parent)?.start_ticks == ready.start_ticks;
        is_server.then_some((peer, pid, own.start_ticks))
    };
    Ok(rest.parse().ok().and_then(copy))
}

/// Makes a copy the process that is limited, watched and signalled.
fn follow(
    started: &mut Started,
    (pid, start_ticks): (u32, u64),
    record: RankRecord,
    limits: &TaskGroup,
) -> io::Result<()> {
    limits.admit(pid)?;
    started.guard.0.follow(pid, start_ticks);
    (started.pid, started.record) = (pid, record);
    Ok(())
}

/// Answers a running process. It connects again for each line.
async fn listen(listener: UnixListener, pid: u32, server: ServerUse) {
    while let Ok(mut peer) = Peer::accept(&listener, pid).await {
        let Ok((word, rest)) = peer.hear().await else { continue };
        match word.as_str() {
            "start" => drop(peer.say(&format!("cold {}", server.why_cold())).await),
            "record" => server.record(rest),
            "ban" => server.ban(rest),
            _ => {}
        }
    }
}

/// A socket with a new abstract address, and that address.
fn bind() -> io::Result<(UnixListener, String)> {
    let address = format!("cohort-warm-{}", random_hex::<16>().map_err(io::Error::other)?);
    let listener =
        std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(&address)?)?;
    listener.set_nonblocking(true)?;
    Ok((UnixListener::from_std(listener)?, address))
}

/// The connection of a process.
struct Peer {
    stream: BufReader<UnixStream>,
    /// The part of a line that has arrived.
    line: Vec<u8>,
}

impl Peer {
    /// Anybody can connect to an abstract address, so all but `pid` are turned away.
    async fn accept(listener: &UnixListener, pid: u32) -> io::Result<Self> {
        loop {
            let (stream, _) = listener.accept().await?;
            if stream.peer_cred().is_ok_and(|peer| peer.pid() == Some(pid.cast_signed())) {
                return Ok(Self { stream: BufReader::new(stream), line: Vec::new() });
            }
        }
    }

    /// The first word of the next line, and the rest. Nothing is lost if this is cancelled.
    async fn hear(&mut self) -> io::Result<(String, String)> {
        let room = LINE_BYTES_MAX.saturating_sub(self.line.len() as u64);
        (&mut self.stream).take(room).read_until(b'\n', &mut self.line).await?;
        let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned();
        let line = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        Ok((word.to_owned(), rest.to_owned()))
    }

    async fn say(&mut self, line: &str) -> io::Result<()> {
        self.stream.get_mut().write_all(format!("{line}\n").as_bytes()).await
    }
}
