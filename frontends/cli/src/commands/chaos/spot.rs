//! Replays a spot trace with real processes: a coordinator, and a single-slot worker for each node.
//! While an elastic job runs, workers are killed and started according to the trace.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::config::{ClusterConfig, Member, TlsSection};
use api::records::{JobRecord, KIND_JOB, Phase};
use api::units::Span;
use api::{Address, JobSpec};
use chaos::{Random, Trace};
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::job::{self, Watch};
use crate::args::{ChaosReplay, Global, JobFile};
use crate::certificates::{ensure_token, make_private_folder};
use crate::commands::job_file::load_job;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::follow::outcome;
use crate::output;
use crate::processes::DIES_WITH;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// Time limit for the coordinator to start, and for the job to stop.
const GUARD: Duration = Duration::from_secs(60);
/// The pause between attempts to reach the coordinator, or to remove the temporary folder.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How many times to try to remove the temporary folder.
const REMOVALS_MAX: u32 = 40;
/// Ten years, which is also the length limit of a trace.
const LONGEST: Duration = Duration::from_secs(10 * 366 * 86_400);

/// Runs a job on nodes that come and go, and reports how their time was used.
pub async fn replay(global: &Global, args: &ChaosReplay, trace: &Trace) -> Result<()> {
    let speed = args.speed.unwrap_or(1.0);
    let last = Duration::try_from_secs_f64(trace.end_ms() as f64 / 1e3 / speed);
    if !last.is_ok_and(|last| last <= LONGEST) {
        let text = format!("--speed {speed}: the trace would take more than ten years");
        return Err(CliError::usage(text));
    }

    // The job is checked first, so that an invalid one leaves no folder behind.
    let peak = trace.statistics().peak;
    let given = match args.job.clone() {
        Some(path) => Some(load_job(global, &JobFile { path, overrides: overrides(peak) }).await?),
        None => None,
    };

    let mut signals = Signals::new()?;
    let folder = tempfile::Builder::new().prefix("cohort-replay-").tempdir();
    let folder = folder.or_internal("cannot create a temporary folder")?.keep();
    make_private_folder(&folder)?;

    let ended = tokio::select! {
        ended = replay_in(global, args, given, trace, &folder) => Some(ended),
        () = signals.wait() => None,
    };

    // Dropping the replay future has killed all of its processes.
    let kept = match &ended {
        Some(Err(_)) => Some(folder.as_path()),
        _ => {
            remove(&folder).await;
            None
        }
    };
    match (ended, kept) {
        (Some(Err(error)), Some(folder)) => {
            Err(error.with_hint(format!("logs and state are left in `{}`", folder.display())))
        }
        (Some(ended), _) => ended,
        (None, _) => std::process::exit(EXIT_INTERRUPTED),
    }
}

async fn replay_in(
    global: &Global,
    args: &ChaosReplay,
    given: Option<JobSpec>,
    trace: &Trace,
    folder: &Path,
) -> Result<()> {
    let spec = match given {
        Some(spec) => spec,
        None => load_job(global, &light_job(folder, trace.statistics().peak)?).await?,
    };
    let speed = args.speed.unwrap_or(1.0);

    let (config_file, access) = configure(folder)?;
    let mut coordinator = start(&config_file, folder, "coordinator", &["coordinator"])?;
    let client = connect(&access, &mut coordinator).await?;
    client.submit(&spec).await?;

    let mut nodes = Nodes {
        config_file,
        folder: folder.to_owned(),
        living: BTreeMap::new(),
        leaving: Vec::new(),
        started: 0,
        node_seconds: 0.0,
        random: Random::new(args.seed.unwrap_or(1)),
        notice: args.notice.map(|span| span.0),
    };

    let mut watch = Watch::new(&client, &spec.name);
    let begun = Instant::now();
    let at = |milliseconds: u64| begun + Duration::from_secs_f64(milliseconds as f64 / 1e3 / speed);
    let mut has_ended = false;
    for (start_ms, _, count) in trace.stretches() {
        has_ended = wait(global, begun, at(start_ms), &mut watch, &mut nodes).await?;
        if has_ended {
            break;
        }
        nodes.resize(count).await?;
        let fields = serde_json::json!({ "event": "nodes", "nodes": count });
        tell(global, begun, &format!("{count} nodes"), fields)?;
    }

    if !has_ended {
        has_ended = wait(global, begun, at(trace.end_ms()), &mut watch, &mut nodes).await?;
    }

    let node_seconds = nodes.node_seconds_until(Instant::now());
    if !has_ended {
        client.stop::<JobSpec>(KIND_JOB, spec.name.as_str()).await?;
    }
    let late = |_| CliError::internal(format!("the job did not stop within {GUARD:?}"));
    let job = tokio::time::timeout(GUARD, watch.end()).await.map_err(late)??;
    nodes.kill_all().await;

    conclude(global, &job, node_seconds)?;
    match job.status.phase {
        Phase::Failed => {
            outcome(job.spec.name.as_str(), &job.status).map_err(CliError::told_by_result)
        }
        _ => Ok(()),
    }
}

/// Prints the job's status changes until `deadline`. Returns `true` if the job has ended.
async fn wait(
    global: &Global,
    begun: Instant,
    until: Instant,
    watch: &mut Watch,
    nodes: &mut Nodes,
) -> Result<bool> {
    loop {
        let status = tokio::select! {
            biased;
            () = tokio::time::sleep_until(until) => return Ok(false),
            failed = nodes.failed() => return Err(failed),
            status = watch.status() => status,
        };

        let fields = serde_json::json!({
            "event": "job", "phase": status.phase, "generation": status.generation,
            "ranks": status.gang.len(),
        });
        tell(global, begun, &job::line(&status), fields)?;
        if status.phase.is_terminal() {
            return Ok(true);
        }
    }
}

/// Prints an event. If that fails, the error ends the replay and its processes.
fn tell(global: &Global, begun: Instant, text: &str, mut fields: serde_json::Value) -> Result<()> {
    let seconds = begun.elapsed().as_secs_f64();
    if global.json {
        fields["at_ms"] = ((seconds * 1e3) as u64).into();
        return output::try_line(&fields.to_string());
    }
    output::try_line(&format!("{seconds:8.3} s  {text}"))
}

/// Prints the job's goodput, and the nodes' goodput, which also counts node time without a rank.
fn conclude(global: &Global, job: &JobRecord, node_seconds: f64) -> Result<()> {
    let book = &job.status.goodput;
    let good = (book.useful_ms + book.communication_ms) as f64 / 1e3;
    let goodput = (node_seconds > 0.0).then(|| good / node_seconds);

    if global.json {
        let mut document = job::document(job);
        document["event"] = "end".into();
        document["node_seconds"] = node_seconds.into();
        document["goodput_of_nodes"] = goodput.into();
        return output::try_line(&document.to_string());
    }

    job::show(job);
    output::try_line("")?;
    let part = goodput.map_or_else(|| "-".into(), |part| format!("{part:.3}"));
    output::try_line(&format!("goodput of the nodes: {part} of {node_seconds:.1} node-seconds"))
}

/// Returns the overrides that make a job elastic up to `peak` ranks and keep it from ending early.
fn overrides(peak: u32) -> Vec<String> {
    vec![
        format!("resources.ranks={{ min = 1, max = {peak} }}"),
        "stop.max_steps=1000000".into(),
        // The job must survive all losses of the trace.
        "recovery.max_failures=1000".into(),
    ]
}

/// Writes the default job file: a transformer with half a million weights. With a smaller model,
/// communication would take up much of each step.
fn light_job(folder: &Path, peak: u32) -> Result<JobFile> {
    let text: String = (0..400)
        .map(|line| {
            format!("fn step_{}(rank: usize) -> usize {{ rank + {} }}\n", line % 37, line % 11)
        })
        .collect();
    let job = "name = \"replay\"\nalgorithm = \"transformer\"\nseed = 1\n\
         [channels]\ntrain = { uri = \"file://text.txt\" }\n\
         [hyperparameters]\nlayers = 2\nwidth = 128\nheads = 4\nsequence_length = 128\n\
         [batch]\nglobal = 32\n[checkpoint]\nevery_steps = 50\n[stop]\nmax_steps = 1\n";

    let path = folder.join("job.toml");
    let written =
        std::fs::write(folder.join("text.txt"), text).and_then(|()| std::fs::write(&path, job));
    written.map_err(|e| CliError::usage(format!("cannot write to `{}`: {e}", folder.display())))?;

    let mut overrides = overrides(peak);
    overrides.push(format!("batch.lanes={}", peak.next_power_of_two().max(8)));
    Ok(JobFile { path, overrides })
}

/// Writes a cluster.toml for one coordinator on a free loopback port. Returns its path and the
/// connection settings.
fn configure(folder: &Path) -> Result<(PathBuf, Access)> {
    let free = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let address = free.and_then(|listener| listener.local_addr()).or_internal("no port is free")?;
    let address = Address::from(address);

    let mut config = ClusterConfig::default();
    config.cluster.dir = folder.join("cluster");
    config.cluster.token_file = folder.join("token");
    config.worker.stop_timeout = Span::seconds(10);
    config.coordinator.members =
        vec![Member { node: config.coordinator.node, address: address.clone() }];
    config.http.listen.set_port(0);
    config.store.uri = format!("file://{}", folder.join("store").display());
    ensure_token(&config.cluster.token_file)?;

    let path = folder.join("cluster.toml");
    let text = toml::to_string(&config)
        .map_err(|e| CliError::internal(format!("cannot write a configuration: {e}")))?;
    std::fs::write(&path, text)
        .map_err(|e| CliError::usage(format!("cannot write `{}`: {e}", path.display())))?;

    let access = Access {
        coordinators: vec![address],
        tls: TlsSection::default(),
        token_file: config.cluster.token_file,
        store_uri: config.store.uri,
        config: Some(path.clone()),
        pid: 0,
        ..Access::default()
    };
    Ok((path, access))
}

/// Spawns `cluster` with `arguments`, sending its standard error to a log file. The process is
/// killed when the handle is dropped.
fn start(config: &Path, folder: &Path, log: &str, arguments: &[&str]) -> Result<Child> {
    let failed = |e: std::io::Error| {
        CliError::internal(format!("cannot start `cluster {}`: {e}", arguments.join(" ")))
    };
    let program = std::env::current_exe().map_err(failed)?;
    let errors = File::create(folder.join(format!("{log}.log"))).map_err(failed)?;

    let mut command = Command::new(program);
    command
        .args(arguments)
        .arg("--config")
        .arg(config)
        .env_remove("COHORT_DIR")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(errors)
        // Ctrl-C must reach the replay only.
        .process_group(0)
        .kill_on_drop(true)
        // Also end the child if the replay is killed, in which case no destructor runs.
        .env(DIES_WITH, std::process::id().to_string());
    command.spawn().map_err(failed)
}

/// Waits until the coordinator is the leader, and returns a client for it.
async fn connect(access: &Access, coordinator: &mut Child) -> Result<ClusterClient> {
    let reach = async {
        loop {
            if let Ok(client) = access.connect().await
                && client.workers().await.is_ok()
            {
                return client;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };

    tokio::select! {
        reached = tokio::time::timeout(GUARD, reach) => {
            reached.map_err(|_| CliError::internal("the coordinator did not become the leader"))
        }
        ended = coordinator.wait() => {
            let ended = ended.map_or_else(|e| e.to_string(), |status| status.to_string());
            Err(CliError::internal(format!("the coordinator ended: {ended}")))
        }
    }
}

/// The worker processes that play the trace's nodes.
struct Nodes {
    config_file: PathBuf,
    folder: PathBuf,
    /// Each running worker and its start time, by node number.
    living: BTreeMap<u32, (Child, Instant)>,
    /// The workers that have received a preemption notice.
    leaving: Vec<Leaving>,
    started: u32,
    /// The total lifetime of the nodes that were killed without notice.
    node_seconds: f64,
    random: Random,
    notice: Option<Duration>,
}

impl Nodes {
    async fn resize(&mut self, count: u32) -> Result<()> {
        while self.living.len() > count as usize {
            self.lose_one().await;
        }

        while self.living.len() < count as usize {
            self.started += 1;
            let name = format!("n{}", self.started);
            let arguments = ["worker", "--name", &name, "--slots", "1"];
            let child = start(&self.config_file, &self.folder, &name, &arguments)?;
            self.living.insert(self.started, (child, Instant::now()));
        }
        Ok(())
    }

    /// Kills a random node. With a notice period, sends SIGTERM first and kills the node when the
    /// period is over.
    async fn lose_one(&mut self) {
        let numbers: Vec<u32> = self.living.keys().copied().collect();
        let chosen = self.random.choose(&numbers).and_then(|number| self.living.remove(number));
        let Some((mut child, since)) = chosen else { return };
        let Some((notice, pid)) = self.notice.zip(child.id()) else {
            let _ = child.kill().await;
            self.node_seconds += since.elapsed().as_secs_f64();
            return;
        };

        // The id cannot have been reused, because the process was not waited for.
        let _ = kill(Pid::from_raw(pid as i32), Signal::SIGTERM);
        let left = Arc::new(OnceLock::new());
        let mark = left.clone();
        let kill = tokio::spawn(async move {
            if tokio::time::timeout(notice, child.wait()).await.is_err() {
                let _ = child.kill().await;
            }
            // This cannot fail, because only this task sets the cell.
            let _ = mark.set(Instant::now());
        });
        self.leaving.push(Leaving { since, left, kill });
    }

    /// Waits until a worker exits without having been preempted.
    async fn failed(&mut self) -> CliError {
        let waits = self
            .living
            .iter_mut()
            .map(|(number, (child, _))| Box::pin(async move { (*number, child.wait().await) }));
        let waits: Vec<_> = waits.collect();
        if waits.is_empty() {
            return std::future::pending().await;
        }

        let (number, ended) = first(waits).await;
        let ended = ended.map_or_else(|e| e.to_string(), |status| status.to_string());
        CliError::internal(format!("the worker n{number} ended by itself: {ended}"))
    }

    fn node_seconds_until(&self, now: Instant) -> f64 {
        let living = self.living.values().map(|(_, since)| now - *since);
        let leaving = self.leaving.iter().map(|leaving| leaving.lived_until(now));
        self.node_seconds + living.chain(leaving).map(|span| span.as_secs_f64()).sum::<f64>()
    }

    async fn kill_all(&mut self) {
        for (child, _) in self.living.values_mut() {
            let _ = child.kill().await;
        }
        self.living.clear();
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        // Dropping the task drops the process that it holds, which kills it.
        self.leaving.iter().for_each(|leaving| leaving.kill.abort());
    }
}

/// A node that has received a preemption notice. Until it exits, it still works and costs money.
struct Leaving {
    /// When the node started.
    since: Instant,
    /// Set once the node has exited.
    left: Arc<OnceLock<Instant>>,
    /// Kills the node when the notice period is over.
    kill: tokio::task::JoinHandle<()>,
}

impl Leaving {
    fn lived_until(&self, now: Instant) -> Duration {
        self.left.get().copied().unwrap_or(now).min(now) - self.since
    }
}

/// Removes the folder. Processes that were killed just now may still write there.
async fn remove(folder: &Path) {
    for _ in 0..REMOVALS_MAX {
        if std::fs::remove_dir_all(folder).is_ok() {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the output of whichever future is ready first.
async fn first<T, F: Future<Output = T> + Unpin>(mut futures: Vec<F>) -> T {
    std::future::poll_fn(move |context| {
        for future in &mut futures {
            if let ready @ std::task::Poll::Ready(_) = std::pin::Pin::new(future).poll(context) {
                return ready;
            }
        }
        std::task::Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_counts_until_it_has_left() {
        let since = Instant::now();
        let after = |seconds| since + Duration::from_secs(seconds);
        let kill = tokio::spawn(std::future::pending());
        let leaving = Leaving { since, left: Arc::default(), kill };
        assert_eq!(leaving.lived_until(after(7)).as_secs(), 7);

        leaving.left.set(after(9)).expect("set once");
        assert_eq!(leaving.lived_until(after(60)).as_secs(), 9);
        leaving.kill.abort();
    }
}
