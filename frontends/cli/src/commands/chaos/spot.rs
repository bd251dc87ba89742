//! Replays a spot trace with real processes: a coordinator, and a single-slot worker for each node.
//! While an elastic job runs, workers are killed and started according to the trace.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::config::{ClusterConfig, CoordinatorMember, TlsSection};
use api::records::{JobRecord, KIND_JOB, Phase};
use api::units::TimeSpan;
use api::{Address, JobSpec};
use chaos::{Random, Trace};
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::job::{self, JobWatcher};
use crate::args::{ChaosReplayArgs, GlobalArgs, JobFileArgs};
use crate::certificates::{create_private_folder, ensure_token};
use crate::commands::job_file::load_job;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::follow::job_outcome;
use crate::output;
use crate::processes::REPLAY_PID_VARIABLE;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// Time limit for the coordinator to start, and for the job to stop.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between attempts to reach the coordinator, or to remove the temporary folder.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How many times to try to remove the temporary folder.
const MAX_REMOVAL_ATTEMPTS: u32 = 40;
/// Ten years, which is also the length limit of a trace.
const MAX_REPLAY_DURATION: Duration = Duration::from_secs(10 * 366 * 86_400);

/// Runs a job on nodes that come and go, and reports how their time was used.
pub async fn replay(global: &GlobalArgs, args: &ChaosReplayArgs, trace: &Trace) -> Result<()> {
    let speed = args.speed.unwrap_or(1.0);
    let duration = Duration::try_from_secs_f64(trace.end_ms() as f64 / 1e3 / speed);
    if !duration.is_ok_and(|duration| duration <= MAX_REPLAY_DURATION) {
        let message = format!("--speed {speed}: the trace would take more than ten years");
        return Err(CliError::usage(message));
    }

    // The job is checked first, so that an invalid one leaves no folder behind.
    let peak_nodes = trace.statistics().peak_nodes;
    let user_spec = match args.job.clone() {
        Some(path) => Some(
            load_job(global, &JobFileArgs { path, overrides: elastic_overrides(peak_nodes) })
                .await?,
        ),
        None => None,
    };

    let mut signals = Signals::new()?;
    let folder = tempfile::Builder::new().prefix("cohort-replay-").tempdir();
    let folder = folder.or_internal("cannot create a temporary folder")?.keep();
    create_private_folder(&folder)?;

    let result = tokio::select! {
        result = replay_in_folder(global, args, user_spec, trace, &folder) => Some(result),
        () = signals.wait() => None,
    };

    // Dropping the replay future has killed all of its processes.
    let retained_folder = match &result {
        Some(Err(_)) => Some(folder.as_path()),
        _ => {
            remove_folder(&folder).await;
            None
        }
    };
    match (result, retained_folder) {
        (Some(Err(error)), Some(folder)) => {
            Err(error.with_hint(format!("logs and state were kept in `{}`", folder.display())))
        }
        (Some(result), _) => result,
        (None, _) => std::process::exit(EXIT_INTERRUPTED),
    }
}

async fn replay_in_folder(
    global: &GlobalArgs,
    args: &ChaosReplayArgs,
    user_spec: Option<JobSpec>,
    trace: &Trace,
    folder: &Path,
) -> Result<()> {
    let spec = match user_spec {
        Some(spec) => spec,
        None => {
            load_job(global, &write_default_job(folder, trace.statistics().peak_nodes)?).await?
        }
    };
    let speed = args.speed.unwrap_or(1.0);

    let (config_file, access) = write_cluster_config(folder)?;
    let mut coordinator =
        spawn_cluster_process(&config_file, folder, "coordinator", &["coordinator"])?;
    let client = connect(&access, &mut coordinator).await?;
    client.submit(&spec).await?;

    let mut nodes = SpotNodes {
        config_file,
        folder: folder.to_owned(),
        live_workers: BTreeMap::new(),
        departing_nodes: Vec::new(),
        started_count: 0,
        killed_node_seconds: 0.0,
        rng: Random::new(args.seed.unwrap_or(1)),
        notice_period: args.notice.map(|span| span.0),
    };

    let mut watcher = JobWatcher::new(&client, &spec.name);
    let started_at = Instant::now();
    let replay_instant =
        |milliseconds: u64| started_at + Duration::from_secs_f64(milliseconds as f64 / 1e3 / speed);
    let mut has_ended = false;
    for (start_ms, _, count) in trace.intervals() {
        has_ended =
            watch_job_until(global, started_at, replay_instant(start_ms), &mut watcher, &mut nodes)
                .await?;
        if has_ended {
            break;
        }
        nodes.resize(count).await?;
        let fields = serde_json::json!({ "event": "nodes", "nodes": count });
        print_event(global, started_at, &format!("{count} nodes"), fields)?;
    }

    if !has_ended {
        has_ended = watch_job_until(
            global,
            started_at,
            replay_instant(trace.end_ms()),
            &mut watcher,
            &mut nodes,
        )
        .await?;
    }

    let node_seconds = nodes.node_seconds_until(Instant::now());
    if !has_ended {
        client.stop::<JobSpec>(KIND_JOB, spec.name.as_str()).await?;
    }
    let timeout_error =
        |_| CliError::internal(format!("the job did not stop within {START_STOP_TIMEOUT:?}"));
    let job = tokio::time::timeout(START_STOP_TIMEOUT, watcher.wait_until_finished())
        .await
        .map_err(timeout_error)??;
    nodes.kill_all().await;

    print_goodput(global, &job, node_seconds)?;
    match job.status.phase {
        Phase::Failed => job_outcome(job.spec.name.as_str(), &job.status)
            .map_err(CliError::mark_reported_in_result),
        _ => Ok(()),
    }
}

/// Prints the job's status changes until `deadline`. Returns `true` if the job has ended.
async fn watch_job_until(
    global: &GlobalArgs,
    started_at: Instant,
    deadline: Instant,
    watcher: &mut JobWatcher,
    nodes: &mut SpotNodes,
) -> Result<bool> {
    loop {
        let status = tokio::select! {
            biased;
            () = tokio::time::sleep_until(deadline) => return Ok(false),
            error = nodes.wait_for_unexpected_exit() => return Err(error),
            status = watcher.next_status() => status,
        };

        let fields = serde_json::json!({
            "event": "job", "phase": status.phase, "generation": status.generation,
            "ranks": status.gang.len(),
        });
        print_event(global, started_at, &job::format_status(&status), fields)?;
        if status.phase.is_terminal() {
            return Ok(true);
        }
    }
}

/// Prints an event. If that fails, the error ends the replay and its processes.
fn print_event(
    global: &GlobalArgs,
    started_at: Instant,
    text: &str,
    mut fields: serde_json::Value,
) -> Result<()> {
    let seconds = started_at.elapsed().as_secs_f64();
    if global.json {
        fields["at_ms"] = ((seconds * 1e3) as u64).into();
        return output::try_print_line(&fields.to_string());
    }
    output::try_print_line(&format!("{seconds:8.3} s  {text}"))
}

/// Prints two *goodputs* (fractions of time spent on useful work): the job's, which is relative to
/// its ranks' time, and the nodes', which also counts the time in which a node had no rank.
fn print_goodput(global: &GlobalArgs, job: &JobRecord, node_seconds: f64) -> Result<()> {
    let rank_time = &job.status.goodput;
    let productive_seconds = (rank_time.useful_ms + rank_time.communication_ms) as f64 / 1e3;
    let goodput = (node_seconds > 0.0).then(|| productive_seconds / node_seconds);

    if global.json {
        let mut document = job::summary_json(job);
        document["event"] = "end".into();
        document["node_seconds"] = node_seconds.into();
        document["goodput_of_nodes"] = goodput.into();
        return output::try_print_line(&document.to_string());
    }

    job::print_summary(job);
    output::try_print_line("")?;
    let fraction = goodput.map_or_else(|| "-".into(), |fraction| format!("{fraction:.3}"));
    output::try_print_line(&format!("node goodput: {fraction} of {node_seconds:.1} node-seconds"))
}

/// Returns the overrides that make a job elastic up to `peak_nodes` ranks and keep it from ending
/// early.
fn elastic_overrides(peak_nodes: u32) -> Vec<String> {
    vec![
        format!("resources.ranks={{ min = 1, max = {peak_nodes} }}"),
        "stop.max_steps=1000000".into(),
        // The job must survive every node loss in the trace.
        "recovery.max_failures=1000".into(),
    ]
}

/// Writes the default job file: a transformer with half a million weights. With a smaller model,
/// communication would take up much of each step.
fn write_default_job(folder: &Path, peak_nodes: u32) -> Result<JobFileArgs> {
    let corpus: String = (0..400)
        .map(|line| {
            format!("fn step_{}(rank: usize) -> usize {{ rank + {} }}\n", line % 37, line % 11)
        })
        .collect();
    let job = "name = \"replay\"\nalgorithm = \"transformer\"\nseed = 1\n\
         [channels]\ntrain = { uri = \"file://text.txt\" }\n\
         [hyperparameters]\nlayers = 2\nwidth = 128\nheads = 4\nsequence_length = 128\n\
         [batch]\nglobal = 32\n[checkpoint]\nevery_steps = 50\n[stop]\nmax_steps = 1\n";

    let path = folder.join("job.toml");
    let write_result =
        std::fs::write(folder.join("text.txt"), corpus).and_then(|()| std::fs::write(&path, job));
    write_result
        .map_err(|e| CliError::usage(format!("cannot write to `{}`: {e}", folder.display())))?;

    let mut overrides = elastic_overrides(peak_nodes);
    // A batch is split into fixed slices called lanes, and each rank needs at least one.
    overrides.push(format!("batch.lanes={}", peak_nodes.next_power_of_two().max(8)));
    Ok(JobFileArgs { path, overrides })
}

/// Writes a cluster.toml for one coordinator on a free loopback port. Returns its path and the
/// connection settings.
fn write_cluster_config(folder: &Path) -> Result<(PathBuf, ClusterAccess)> {
    let free_listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let address =
        free_listener.and_then(|listener| listener.local_addr()).or_internal("no port is free")?;
    let address = Address::from(address);

    let mut config = ClusterConfig::default();
    config.cluster.dir = folder.join("cluster");
    config.cluster.token_file = folder.join("token");
    config.worker.stop_timeout = TimeSpan::seconds(10);
    config.coordinator.members =
        vec![CoordinatorMember { node: config.coordinator.node, address: address.clone() }];
    config.http.listen.set_port(0);
    config.store.uri = format!("file://{}", folder.join("store").display());
    ensure_token(&config.cluster.token_file)?;

    let path = folder.join("cluster.toml");
    let text = toml::to_string(&config)
        .map_err(|e| CliError::internal(format!("cannot write a configuration: {e}")))?;
    std::fs::write(&path, text)
        .map_err(|e| CliError::usage(format!("cannot write `{}`: {e}", path.display())))?;

    let access = ClusterAccess {
        coordinators: vec![address],
        tls: TlsSection::default(),
        token_file: config.cluster.token_file,
        store_uri: config.store.uri,
        config: Some(path.clone()),
        pid: 0,
        ..ClusterAccess::default()
    };
    Ok((path, access))
}

/// Spawns `cluster` with `arguments`, sending its standard error to a log file. The process is
/// killed when the handle is dropped.
fn spawn_cluster_process(
    config: &Path,
    folder: &Path,
    log_name: &str,
    arguments: &[&str],
) -> Result<Child> {
    let spawn_error = |e: std::io::Error| {
        CliError::internal(format!("cannot start `cluster {}`: {e}", arguments.join(" ")))
    };
    let program = std::env::current_exe().map_err(spawn_error)?;
    let log_file = File::create(folder.join(format!("{log_name}.log"))).map_err(spawn_error)?;

    let mut command = Command::new(program);
    command
        .args(arguments)
        .arg("--config")
        .arg(config)
        .env_remove("COHORT_DIR")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log_file)
        // Use a separate process group, so that Ctrl-C reaches only the replay process.
        .process_group(0)
        .kill_on_drop(true)
        // With this variable, the child exits when the replay process does. `kill_on_drop` is not
        // enough, because no destructor runs if the replay is killed.
        .env(REPLAY_PID_VARIABLE, std::process::id().to_string());
    command.spawn().map_err(spawn_error)
}

/// Waits until the coordinator is the leader, and returns a client for it.
async fn connect(access: &ClusterAccess, coordinator: &mut Child) -> Result<ClusterClient> {
    let poll_until_ready = async {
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
        connection = tokio::time::timeout(START_STOP_TIMEOUT, poll_until_ready) => {
            connection.map_err(|_| CliError::internal("the coordinator did not become the leader"))
        }
        exit_status = coordinator.wait() => {
            let exit_status = exit_status.map_or_else(|e| e.to_string(), |status| status.to_string());
            Err(CliError::internal(format!("the coordinator exited: {exit_status}")))
        }
    }
}

/// The worker processes that play the trace's nodes.
struct SpotNodes {
    config_file: PathBuf,
    folder: PathBuf,
    /// Each running worker and its start time, by node number.
    live_workers: BTreeMap<u32, (Child, Instant)>,
    /// The workers that have received a preemption notice.
    departing_nodes: Vec<DepartingNode>,
    started_count: u32,
    /// The total lifetime of the nodes that were killed without notice.
    killed_node_seconds: f64,
    rng: Random,
    notice_period: Option<Duration>,
}

impl SpotNodes {
    async fn resize(&mut self, count: u32) -> Result<()> {
        while self.live_workers.len() > count as usize {
            self.preempt_random_node().await;
        }

        while self.live_workers.len() < count as usize {
            self.started_count += 1;
            let name = format!("n{}", self.started_count);
            let arguments = ["worker", "--name", &name, "--slots", "1"];
            let child = spawn_cluster_process(&self.config_file, &self.folder, &name, &arguments)?;
            self.live_workers.insert(self.started_count, (child, Instant::now()));
        }
        Ok(())
    }

    /// Kills a random node. With a notice period, sends SIGTERM first and kills the node when the
    /// period is over.
    async fn preempt_random_node(&mut self) {
        let numbers: Vec<u32> = self.live_workers.keys().copied().collect();
        let victim = self.rng.choose(&numbers).and_then(|number| self.live_workers.remove(number));
        let Some((mut child, started_at)) = victim else { return };
        let Some((notice_period, pid)) = self.notice_period.zip(child.id()) else {
            let _ = child.kill().await;
            self.killed_node_seconds += started_at.elapsed().as_secs_f64();
            return;
        };

        // The process id cannot have been reused, because the child has not been reaped yet.
        let _ = kill(Pid::from_raw(pid as i32), Signal::SIGTERM);
        let exited_at = Arc::new(OnceLock::new());
        let exit_cell = exited_at.clone();
        let kill_task = tokio::spawn(async move {
            if tokio::time::timeout(notice_period, child.wait()).await.is_err() {
                let _ = child.kill().await;
            }
            // This cannot fail, because only this task sets the cell.
            let _ = exit_cell.set(Instant::now());
        });
        self.departing_nodes.push(DepartingNode { started_at, exited_at, kill_task });
    }

    /// Waits until a worker exits without having been preempted.
    async fn wait_for_unexpected_exit(&mut self) -> CliError {
        let waits = self
            .live_workers
            .iter_mut()
            .map(|(number, (child, _))| Box::pin(async move { (*number, child.wait().await) }));
        let waits: Vec<_> = waits.collect();
        if waits.is_empty() {
            return std::future::pending().await;
        }

        let (number, exit_status) = select_first(waits).await;
        let exit_status = exit_status.map_or_else(|e| e.to_string(), |status| status.to_string());
        CliError::internal(format!("worker n{number} exited unexpectedly: {exit_status}"))
    }

    fn node_seconds_until(&self, now: Instant) -> f64 {
        let live_durations = self.live_workers.values().map(|(_, started_at)| now - *started_at);
        let departing = self.departing_nodes.iter().map(|departing| departing.lifetime_until(now));
        self.killed_node_seconds
            + live_durations.chain(departing).map(|span| span.as_secs_f64()).sum::<f64>()
    }

    async fn kill_all(&mut self) {
        for (child, _) in self.live_workers.values_mut() {
            let _ = child.kill().await;
        }
        self.live_workers.clear();
    }
}

impl Drop for SpotNodes {
    fn drop(&mut self) {
        // Aborting a task drops the child handle that it holds, which kills the process.
        self.departing_nodes.iter().for_each(|departing| departing.kill_task.abort());
    }
}

/// A node that has received a preemption notice. Until it exits, it still works and costs money.
struct DepartingNode {
    /// When the node started.
    started_at: Instant,
    /// Set once the node has exited.
    exited_at: Arc<OnceLock<Instant>>,
    /// Kills the node when the notice period is over.
    kill_task: tokio::task::JoinHandle<()>,
}

impl DepartingNode {
    fn lifetime_until(&self, now: Instant) -> Duration {
        self.exited_at.get().copied().unwrap_or(now).min(now) - self.started_at
    }
}

/// Removes the folder, with retries, because processes that were just killed may still be writing
/// to it.
async fn remove_folder(folder: &Path) {
    for _ in 0..MAX_REMOVAL_ATTEMPTS {
        if std::fs::remove_dir_all(folder).is_ok() {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the output of whichever future is ready first.
async fn select_first<T, F: Future<Output = T> + Unpin>(mut futures: Vec<F>) -> T {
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
    async fn departing_node_counts_until_it_exits() {
        let started_at = Instant::now();
        let after = |seconds| started_at + Duration::from_secs(seconds);
        let kill_task = tokio::spawn(std::future::pending());
        let departing = DepartingNode { started_at, exited_at: Arc::default(), kill_task };
        assert_eq!(departing.lifetime_until(after(7)).as_secs(), 7);

        departing.exited_at.set(after(9)).expect("set once");
        assert_eq!(departing.lifetime_until(after(60)).as_secs(), 9);
        departing.kill_task.abort();
    }
}
