//! `cluster chaos run`: injects faults into a running cluster on this host.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use api::config::StoreSection;
use api::records::{JobRecord, Phase};
use chaos::{FaultKind, Plan, PlanOptions, Role, Strike, Targets};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::job::{self, Watch};
use super::link;
use super::strike::{Claims, Held, Scene, Struck};
use crate::args::{ChaosRun, Global};
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::follow::outcome;
use crate::output;
use crate::processes::{Process, Roles, listeners};
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// Shortest mean time between two faults. Each fault scans all processes of the host.
const EVERY_MIN: Duration = Duration::from_millis(10);
/// How long to wait at the end for the status of the job.
const LAST_LOOK: Duration = Duration::from_secs(30);

/// Generates a fault plan and executes it.
pub async fn run(global: &Global, args: &ChaosRun) -> Result<()> {
    if args.every.0 < EVERY_MIN {
        return Err(CliError::usage(format!("--every {}: expected at least 10ms", args.every)));
    }

    // From now on, Ctrl-C does not end the process at once, because faults must be undone first.
    let mut signals = Signals::new()?;
    let (access, store, client) = Access::connected(global).await?;
    let job = job::choose(&client, args.job.as_deref()).await?;

    let roles = Roles::find(&access.coordinators, access.pid);
    let scene = Scene {
        job: job.spec.name.clone(),
        coordinators: access.coordinators.clone(),
        whole: access.pid,
        store: store_server(&store),
        fill: args.fill.clone(),
        fill_bytes: args.fill_bytes.0,
        claims: Claims::default(),
        killed: Mutex::default(),
    };

    for kind in &args.faults {
        if let Some((why, hint)) = obstacle(*kind, args, &scene, &roles) {
            return Err(CliError::usage(format!("--faults {kind}: {why}")).with_hint(hint));
        }
    }

    let plan = plan(args, &job, &roles);
    announce(global, args, &plan);
    if args.dry_run {
        return Ok(());
    }

    let mut run = Run {
        global,
        scene,
        watch: Watch::new(&client, &job.spec.name),
        started: Instant::now(),
        begun: JoinSet::new(),
        kept: Vec::new(),
        struck: 0,
        missed: 0,
    };

    let ended = tokio::select! {
        ended = run.all(&plan, args.duration.0) => Some(ended),
        () = signals.wait() => None,
    };
    run.undo().await;

    let (struck, missed) = (run.struck, run.missed);
    match ended {
        None => {
            let document = json!({
                "event": "end", "broken_off": true, "struck": struck, "missed": missed,
            });
            // This fails if the terminal has closed. The error does not matter then.
            let _ = run.say(document, "interrupted; all faults except kills are undone");
            std::process::exit(EXIT_INTERRUPTED);
        }
        Some(ended) => ended?,
    }

    let look = tokio::time::timeout(LAST_LOOK, client.job(&job.spec.name));
    let late = |_| CliError::internal("no coordinator answers, so the state of the job is unknown");
    let (_, job) = signals.or_exit(look).await.map_err(late)??;

    if global.json {
        let mut document = job::document(&job);
        document["event"] = "end".into();
        document["struck"] = struck.into();
        document["missed"] = missed.into();
        output::json(&document);
    } else {
        output::line(&format!(
            "injected {}, {missed} more were not possible; all faults except kills are undone",
            output::count(struck, "fault")
        ));
        job::show(&job);
    }

    match job.status.phase {
        Phase::Failed => {
            outcome(job.spec.name.as_str(), &job.status).map_err(CliError::told_by_result)
        }
        _ => Ok(()),
    }
}

fn plan(args: &ChaosRun, job: &JobRecord, roles: &Roles) -> Plan {
    let struck = |role, count: usize| if args.roles.contains(&role) { count as u32 } else { 0 };
    Plan::new(&PlanOptions {
        seed: args.seed,
        duration: args.duration.0,
        every: args.every.0,
        faults: args.faults.clone(),
        targets: Targets {
            ranks: struck(Role::Rank, job.spec.resources.ranks.max() as usize),
            workers: struck(Role::Worker, roles.workers.len()),
            links: roles.workers.iter().filter(|worker| link::is_apart(worker)).count() as u32,
            coordinators: roles.coordinators.len() as u32,
        },
    })
}

fn announce(global: &Global, args: &ChaosRun, plan: &Plan) {
    let strikes = &plan.strikes;
    let document = json!({ "event": "plan", "seed": args.seed, "strikes": strikes });
    let count = output::count(strikes.len(), "fault");
    let mut text = format!("seed {}: {count} in {}", args.seed, args.duration);
    if args.dry_run {
        strikes.iter().for_each(|strike| text += &format!("\n{strike}"));
    }
    output::result(global, &document, &text);
}

/// Returns the reason why this kind of fault cannot be injected here, with a hint. Returns `None`
/// if it can be.
fn obstacle(
    kind: FaultKind,
    args: &ChaosRun,
    scene: &Scene,
    roles: &Roles,
) -> Option<(String, &'static str)> {
    let (why, hint) = match kind {
        FaultKind::Kill | FaultKind::Stop | FaultKind::Freeze | FaultKind::Slow => {
            if args.roles.contains(&Role::Worker) && roles.workers.is_empty() {
                (
                    "no worker of this cluster runs as a separate process on this host",
                    "start one with `cluster worker`; `cluster up` runs everything in one process",
                )
            } else if roles.parents().is_empty() {
                (
                    "no worker of this cluster runs on this host",
                    "run this command on a host with ranks, as the user who started the worker",
                )
            } else {
                return None;
            }
        }
        FaultKind::Cut if !roles.workers.iter().any(link::is_apart) => (
            "no worker on this host has a network namespace of its own",
            "start workers with `ip netns exec NAME cluster worker …`",
        ),
        FaultKind::Cut => {
            (link::lacking()?, "run this command as root, with iproute2 and util-linux installed")
        }
        FaultKind::FillDisk => match &scene.fill {
            None => ("--fill FOLDER is missing", "choose a folder on a small file system"),
            Some(folder) if !folder.is_dir() => {
                let why = format!("--fill `{}` is not a folder", folder.display());
                return Some((why, "create it, or correct the path"));
            }
            Some(_) => return None,
        },
        FaultKind::ThrottleStore => {
            let servers = listeners(&scene.store);
            let programs: BTreeSet<_> = servers.iter().map(Process::program).collect();
            match programs.len() {
                0 => (
                    "the object store has no server on this host",
                    "this fault needs an s3:// store with store.s3.endpoint on loopback",
                ),
                1 => return None,
                _ => (
                    "several programs listen on the port of the object store",
                    "use a port that only the server of the store listens on",
                ),
            }
        }
        FaultKind::KillCoordinator if roles.whole.is_some() => (
            "the whole cluster is one process",
            "start three coordinators with `cluster coordinator`, so that one can fail",
        ),
        FaultKind::KillCoordinator if roles.coordinators.is_empty() => (
            "no coordinator of this cluster runs on this host",
            "run this command on a coordinator's host",
        ),
        FaultKind::KillCoordinator if scene.coordinators.len() < 3 => (
            "the cluster has only one coordinator and stops working without it",
            "start three or five coordinators",
        ),
        FaultKind::KillCoordinator => return None,
    };
    Some((why.to_owned(), hint))
}

/// Returns the addresses of the S3 server, if they are loopback addresses.
fn store_server(store: &StoreSection) -> Vec<SocketAddr> {
    let endpoint = store.s3.endpoint.split_once("://").map_or("", |(_, rest)| rest);
    let place = endpoint.split('/').next().unwrap_or_default();
    let places = match place.strip_prefix("localhost") {
        Some(port) => vec![format!("127.0.0.1{port}"), format!("[::1]{port}")],
        None => vec![place.to_owned()],
    };

    let addresses = places.iter().filter_map(|place| place.parse::<SocketAddr>().ok());
    let is_used = store.uri.starts_with("s3://");
    addresses.filter(|address| is_used && address.ip().is_loopback()).collect()
}

/// The state of a fault plan that is being executed.
struct Run<'a> {
    global: &'a Global,
    scene: Scene,
    watch: Watch,
    started: Instant,
    /// The tasks that undo the faults with a limited duration.
    begun: JoinSet<()>,
    /// Faults that last until the end of the run.
    kept: Vec<Held>,
    struck: usize,
    missed: usize,
}

impl Run<'_> {
    /// Injects the faults as planned, until the end of the duration or of the job.
    async fn all(&mut self, plan: &Plan, duration: Duration) -> Result<()> {
        for strike in &plan.strikes {
            if !self.wait(Duration::from_millis(strike.at_ms)).await? {
                return Ok(());
            }
            self.strike(strike)?;
        }
        self.wait(duration).await?;
        Ok(())
    }

    /// Prints an event as JSON or as text. An error ends the run.
    fn say(&self, document: serde_json::Value, text: &str) -> Result<()> {
        match self.global.json {
            true => output::try_line(&document.to_string()),
            false => output::try_line(text),
        }
    }

    /// Waits until `offset` after the start, and prints changes of the job's state. Returns false
    /// if the job has ended.
    async fn wait(&mut self, offset: Duration) -> Result<bool> {
        let until = self.started + offset;
        loop {
            let status = tokio::select! {
                // The job is checked first. Otherwise its end could be missed when faults are late.
                biased;
                status = self.watch.status() => status,
                () = tokio::time::sleep_until(until) => return Ok(true),
            };

            let seconds = self.started.elapsed().as_secs_f64();
            let document = json!({
                "event": "job", "at_ms": (seconds * 1e3) as u64, "phase": status.phase,
                "generation": status.generation, "ranks": status.gang.len(),
            });
            self.say(document, &format!("{seconds:8.3} s  {}", job::line(&status)))?;
            if status.phase.is_terminal() {
                return Ok(false);
            }
        }
    }

    fn strike(&mut self, strike: &Strike) -> Result<()> {
        let (pid, missed) = match self.scene.strike(strike) {
            Struck::Done(pid, held) => {
                self.struck += 1;
                match (held, strike.fault.lasts) {
                    (Some(held), Some(lasts)) => {
                        self.begun.spawn(held.last(lasts));
                    }
                    (Some(held), None) => self.kept.push(held),
                    (None, _) => {}
                }
                (pid, None)
            }
            Struck::Missed(why) => {
                self.missed += 1;
                (None, Some(why))
            }
        };

        let document = json!({
            "event": "fault", "strike": strike, "pid": pid.map(nix::unistd::Pid::as_raw),
            "missed": missed,
        });
        let behind = match (pid, missed) {
            (_, Some(why)) => format!(": not possible, {why}"),
            (Some(pid), None) => format!(" (process {pid})"),
            (None, None) => String::new(),
        };
        self.say(document, &format!("{strike}{behind}"))
    }

    /// Undoes the faults that have not ended yet.
    async fn undo(&mut self) {
        self.begun.shutdown().await;
        self.kept.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_s_server_is_where_its_endpoint_is() {
        let at = |endpoint: &str, uri: &str| {
            let mut store = StoreSection { uri: uri.into(), ..StoreSection::default() };
            store.s3.endpoint = endpoint.into();
            let found = store_server(&store);
            found.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };

        assert_eq!(at("http://127.0.0.1:9000", "s3://b"), "127.0.0.1:9000");
        assert_eq!(at("http://127.0.0.1:9000/x", "s3://b/c"), "127.0.0.1:9000");
        assert_eq!(at("http://localhost:9000", "s3://b"), "127.0.0.1:9000 [::1]:9000");
        assert_eq!(at("http://[::1]:9000", "s3://b"), "[::1]:9000");
        assert_eq!(at("http://10.0.0.5:9000", "s3://b"), "");
        assert_eq!(at("http://127.0.0.1:9000", "file:///b"), "");
        assert_eq!(at("", "s3://b"), "");
    }
}
