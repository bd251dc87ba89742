//! Runs one of the leader's heavy background tasks in a separate, memory-limited process,
//! `cluster leader-task`. A worker starts the process, or the coordinator does if the cluster has
//! no workers.
//!
//! The process reads one line of JSON and prints its [`OffloadOutcome`] as its last line. It exits when
//! its standard input closes, so it never outlives its parent.

use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use api::config::{ClusterConfig, StoreSection, TlsSection};
use api::protocol::offload::{OffloadOutcome, OffloadedTask, TaskError};
use api::units::ByteSize;
use api::{Address, Secret};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tracing::warn;

use crate::host::resources;
use crate::tasks::task::store_config_for_ranks;

/// Thread stacks count against the memory limit, so the thread count must not grow with the host's
/// CPUs.
const THREADS: usize = 4;
/// After this time, a cancelled task exits without cleaning up.
const CANCEL_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How the processes of this host reach the cluster and its store.
#[derive(Clone, Serialize, Deserialize)]
pub struct OffloadHost {
    /// The `cluster` binary.
    #[serde(rename = "program")]
    pub binary: PathBuf,
    /// The coordinators.
    pub coordinators: Vec<Address>,
    /// The certificates for connecting to the coordinators.
    pub tls: TlsSection,
    /// The cluster's token.
    pub token: Secret,
    /// The store.
    pub store: StoreSection,
    /// A folder for files on their way to the store. If the store is a local folder, both are on
    /// the same disk.
    #[serde(rename = "staging")]
    pub staging_dir: PathBuf,
}

/// The input of the task's process.
#[derive(Serialize, Deserialize)]
pub struct OffloadRequest {
    /// The task.
    pub task: OffloadedTask,
    /// The host that runs the task.
    pub host: OffloadHost,
    /// A folder that the task may create, deleted no matter how the process exits.
    #[serde(rename = "scratch")]
    pub scratch_dir: PathBuf,
}

impl OffloadHost {
    /// Builds the settings from `config`. `dir` is this worker's or coordinator's folder.
    pub fn new(config: &ClusterConfig, dir: &Path, binary: PathBuf, token: Secret) -> Self {
        let uri = config.store_uri();
        let staging_dir = uri.strip_prefix("file://").map_or(dir, Path::new).join("published");
        let coordinators = config.coordinator.addresses();
        let tls = config.tls.clone();
        let store = store_config_for_ranks(config.store.clone(), uri);
        Self { binary, coordinators, tls, token, store, staging_dir }
    }

    /// Runs the task once. Dropping the future stops the process.
    pub async fn run(self, mut task: OffloadedTask) -> OffloadOutcome {
        if task.store_uri.trim_end_matches('/') != self.store.uri.trim_end_matches('/') {
            let text = format!("its store is `{}`, expected `{}`", self.store.uri, task.store_uri);
            return OffloadOutcome::NotStarted(text);
        }
        if let Some(user) = task.uid.filter(|it| *it != nix::unistd::geteuid().as_raw()) {
            return OffloadOutcome::NotStarted(format!(
                "its files would not belong to the user {user}"
            ));
        }

        if task.memory_limit.0 == 0 {
            // Default to half of the host's memory, rounded down to whole MiB.
            task.memory_limit = ByteSize((resources::total_memory(Path::new("/")).0 >> 21) << 20);
        }

        let scratch_dir = self.staging_dir.join(format!(".task-{}", store::nonce()));
        let request = OffloadRequest { task, host: self, scratch_dir };
        match request.spawn().await {
            Ok(output) => request.parse_outcome(&output),
            Err(error) => OffloadOutcome::NotStarted(format!(
                "`{}` did not start: {error}",
                request.host.binary.display()
            )),
        }
    }
}

impl OffloadRequest {
    async fn spawn(&self) -> io::Result<Output> {
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        let mut child = tokio::process::Command::new(&self.host.binary)
            .arg("leader-task")
            .envs(&self.task.environment)
            .envs(api::offline::child_env(|_| true))
            .env("RUST_BACKTRACE", "0")
            // Otherwise memory that the allocator merely reserves would count against the limit.
            .env("MIMALLOC_ARENA_EAGER_COMMIT", "0")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C must reach only the parent, which still publishes the last results.
            .process_group(0)
            .spawn()?;

        let mut input = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let scratch_dir = self.scratch_dir.clone();
        // Wait in a separate task, so that cleanup also happens after cancellation.
        let exit_task = tokio::spawn(async move {
            let output = child.wait_with_output().await;
            let _ = tokio::fs::remove_dir_all(scratch_dir).await;
            output
        });

        // If the process has already exited, its status says why.
        let _ = input.write_all(&line).await;
        exit_task.await?
    }

    fn parse_outcome(&self, Output { status, stdout, stderr }: &Output) -> OffloadOutcome {
        let OffloadedTask { task_type: work, memory_limit: memory, .. } = &self.task;
        let stdout = String::from_utf8_lossy(stdout);
        let stderr = String::from_utf8_lossy(stderr);
        let mut stderr_lines =
            stderr.lines().filter(|line| !line.is_empty() && !line.starts_with("note:"));
        stderr_lines.clone().for_each(|line| warn!(work, "{line}"));

        if let Some(outcome) = stdout.lines().last().and_then(|it| serde_json::from_str(it).ok()) {
            return outcome;
        }

        // A failed allocation aborts the process. Other signals come from outside.
        if status.signal().is_some_and(|signal| signal != libc::SIGABRT) {
            return OffloadOutcome::Lost(format!("its process was killed ({status})"));
        }
        OffloadOutcome::Crashed(format!(
            "cannot {work} within {memory} of memory, or its process has crashed: {:.200} ({status}); to \
             allow more memory, set coordinator.task_memory",
            stderr_lines.next_back().unwrap_or("it gave no reason")
        ))
    }
}

/// Runs the child process: reads the request, executes it with `handle` and prints the outcome.
pub fn serve(
    handle: impl AsyncFnOnce(OffloadRequest) -> Result<Value, TaskError>,
) -> io::Result<()> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let request: OffloadRequest = serde_json::from_str(&line)?;

    // Start the blocking threads now and keep them alive. At the memory limit no new thread can
    // start, and Tokio would wait for one forever. Several are needed, because the task can occupy
    // one thread while it waits for file I/O on another.
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(THREADS).thread_keep_alive(Duration::from_secs(u32::MAX.into()));
    // Never drop the runtime, even on a panic, because dropping waits for blocking work.
    let runtime = ManuallyDrop::new(runtime.enable_all().build()?);

    // The barrier forces each closure onto a separate thread.
    let barrier = Arc::new(Barrier::new(THREADS));
    let start_blocking_thread = |_| {
        let barrier = barrier.clone();
        runtime.spawn_blocking(move || barrier.wait())
    };
    for thread in Vec::from_iter((0..THREADS).map(start_blocking_thread)) {
        runtime.block_on(thread)?;
    }

    let (cancel, cancelled) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = io::stdin().read(&mut [0]);
        drop(cancel);
        std::thread::sleep(CANCEL_GRACE_PERIOD);
        std::process::exit(1)
    });

    let limit = request.task.memory_limit.0.min(getrlimit(Resource::RLIMIT_DATA)?.1);
    setrlimit(Resource::RLIMIT_DATA, limit, limit)?;
    // A core dump would contain the token.
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    // If the host itself runs out of memory, the kernel kills this process first. Not every sandbox has the file.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");

    let scratch_dir = request.scratch_dir.clone();
    let result = runtime.block_on(async {
        tokio::select! {
            result = handle(request) => Some(result),
            _ = cancelled => None,
        }
    });

    // Clean up here too, since the parent may be gone.
    let _ = std::fs::remove_dir_all(scratch_dir);
    let Some(result) = result else { return Ok(()) };
    let outcome =
        serde_json::to_string(&result.map_or_else(OffloadOutcome::Failed, OffloadOutcome::Done))?;
    writeln!(io::stdout(), "\n{outcome}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_requires_same_store_and_user_as_leader() {
        let config = ClusterConfig::default();
        let host =
            OffloadHost::new(&config, Path::new("w"), "/absent".into(), Secret::new("token"));
        let current_uid = nix::unistd::geteuid().as_raw();
        let uri = config.store_uri();
        for (store, user, expected) in [
            ("s3://other", None, "its store is"),
            (uri.as_str(), Some(current_uid + 1), "its files would not belong"),
            (uri.as_str(), Some(current_uid), "`/absent` did not start"),
            (uri.as_str(), None, "`/absent` did not start"),
        ] {
            let task = OffloadedTask {
                task_type: "publish".into(),
                input: Value::Null,
                memory_limit: ByteSize(1),
                store_uri: store.into(),
                uid: user,
                environment: Default::default(),
                access_scope: None,
            };
            let outcome = host.clone().run(task).await;
            let is_expected = matches!(&outcome, OffloadOutcome::NotStarted(reason) if reason.starts_with(expected));
            assert!(is_expected, "{expected}: {outcome:?}");
        }
    }
}
