//! Runs a heavy task of the leader in a process of its own, `cluster leader-task`, with a limit of memory. Workers do
//! this, and so does a coordinator that has none.
//!
//! The process reads one line of JSON, and prints its [`Outcome`] as its last line. It ends when its standard input does,
//! so it never outlives its parent.

use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use api::config::{ClusterConfig, StoreSection, TlsSection};
use api::protocol::offload::{Offload, Outcome, TaskError};
use api::units::ByteSize;
use api::{Address, Secret};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tracing::warn;

use crate::host::resources;
use crate::tasks::task::store_for_ranks;

/// Their stacks count against the limit of memory, so their number must not grow with the host.
const THREADS: usize = 4;
/// After this time, a task that is cancelled ends without cleaning up.
const CANCEL_WITHIN: Duration = Duration::from_secs(10);

/// How the processes of this host reach the cluster and its store.
#[derive(Clone, Serialize, Deserialize)]
pub struct Host {
    /// The `cluster` program.
    pub program: PathBuf,
    /// The coordinators.
    pub coordinators: Vec<Address>,
    /// Certificates for them.
    pub tls: TlsSection,
    /// The cluster's token.
    pub token: Secret,
    /// The store.
    pub store: StoreSection,
    /// A folder for files on their way, on the disk of the buckets if these are folders.
    pub staging: PathBuf,
}

/// What the process is told.
#[derive(Serialize, Deserialize)]
pub struct Order {
    /// The task.
    pub task: Offload,
    /// Where it runs.
    pub host: Host,
    /// A folder that it may create. It is deleted however the process ends.
    pub scratch: PathBuf,
}

impl Host {
    /// `dir`: the folder of this worker or coordinator.
    pub fn new(config: &ClusterConfig, dir: &Path, program: PathBuf, token: Secret) -> Self {
        let uri = config.store_uri();
        let staging = uri.strip_prefix("file://").map_or(dir, Path::new).join("published");
        let (coordinators, tls) = (config.coordinator.addresses(), config.tls.clone());
        let store = store_for_ranks(config.store.clone(), uri);
        Self { program, coordinators, tls, token, store, staging }
    }

    /// Makes one attempt. Dropping the future ends the process.
    pub async fn run(self, mut task: Offload) -> Outcome {
        if task.store.trim_end_matches('/') != self.store.uri.trim_end_matches('/') {
            let text = format!("its store is `{}`, expected `{}`", self.store.uri, task.store);
            return Outcome::NotStarted(text);
        }
        if let Some(user) = task.user.filter(|it| *it != nix::unistd::geteuid().as_raw()) {
            return Outcome::NotStarted(format!("its files would not belong to the user {user}"));
        }
        if task.memory.0 == 0 {
            task.memory = ByteSize((resources::memory(Path::new("/")).0 >> 21) << 20);
        }
        let scratch = self.staging.join(format!(".task-{}", store::nonce()));
        let order = Order { task, host: self, scratch };
        match order.spawn().await {
            Ok(output) => order.outcome(&output),
            Err(error) => Outcome::NotStarted(format!(
                "`{}` did not start: {error}",
                order.host.program.display()
            )),
        }
    }
}

impl Order {
    async fn spawn(&self) -> io::Result<Output> {
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        let mut child = tokio::process::Command::new(&self.host.program)
            .arg("leader-task")
            .envs(&self.task.environment)
            .envs(api::outside::variables(|_| true))
            .env("RUST_BACKTRACE", "0")
            // Otherwise what the allocator only reserves would count against the limit.
            .env("MIMALLOC_ARENA_EAGER_COMMIT", "0")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C is for its parent, which still publishes the last results.
            .process_group(0)
            .spawn()?;
        let mut input = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let scratch = self.scratch.clone();
        // On its own, so that it also cleans up after a task that is cancelled.
        let ended = tokio::spawn(async move {
            let output = child.wait_with_output().await;
            let _ = tokio::fs::remove_dir_all(scratch).await;
            output
        });
        // If the process has ended already, its status says why.
        let _ = input.write_all(&line).await;
        ended.await?
    }

    fn outcome(&self, Output { status, stdout, stderr }: &Output) -> Outcome {
        let Offload { work, memory, .. } = &self.task;
        let (stdout, stderr) = (String::from_utf8_lossy(stdout), String::from_utf8_lossy(stderr));
        let mut said = stderr.lines().filter(|line| !line.is_empty() && !line.starts_with("note:"));
        said.clone().for_each(|line| warn!(work, "{line}"));
        if let Some(outcome) = stdout.lines().last().and_then(|it| serde_json::from_str(it).ok()) {
            return outcome;
        }
        // A failed allocation aborts the process. Other signals come from outside.
        if status.signal().is_some_and(|signal| signal != libc::SIGABRT) {
            return Outcome::Lost(format!("its process was killed ({status})"));
        }
        Outcome::Crashed(format!(
            "cannot {work} within {memory} of memory, or its process has crashed: {:.200} ({status}); to \
             allow more memory, set coordinator.task_memory",
            said.next_back().unwrap_or("it gave no reason")
        ))
    }
}

/// The process itself. `handle` runs the task.
pub fn serve(handle: impl AsyncFnOnce(Order) -> Result<Value, TaskError>) -> io::Result<()> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let order: Order = serde_json::from_str(&line)?;
    // At the limit no thread can start, and tokio would wait for ever. So those for blocking work start now, and stay.
    // One is too few: the task itself takes it, and then waits for files.
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(THREADS).thread_keep_alive(Duration::from_secs(u32::MAX.into()));
    // Dropping it, as a panic would, waits for blocking work.
    let runtime = ManuallyDrop::new(runtime.enable_all().build()?);
    let together = Arc::new(Barrier::new(THREADS));
    let start = |_| {
        let together = together.clone();
        runtime.spawn_blocking(move || together.wait())
    };
    for thread in Vec::from_iter((0..THREADS).map(start)) {
        runtime.block_on(thread)?;
    }
    let (cancel, cancelled) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = io::stdin().read(&mut [0]);
        drop(cancel);
        std::thread::sleep(CANCEL_WITHIN);
        std::process::exit(1)
    });
    let limit = order.task.memory.0.min(getrlimit(Resource::RLIMIT_DATA)?.1);
    setrlimit(Resource::RLIMIT_DATA, limit, limit)?;
    // A dump would have the token.
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    // If the host itself runs out of memory, the kernel kills this process first. Not every sandbox has the file.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let scratch = order.scratch.clone();
    let result = runtime.block_on(async {
        tokio::select! {
            result = handle(order) => Some(result),
            _ = cancelled => None,
        }
    });
    // Its parent may be gone.
    let _ = std::fs::remove_dir_all(scratch);
    let Some(result) = result else { return Ok(()) };
    let outcome = serde_json::to_string(&result.map_or_else(Outcome::Failed, Outcome::Done))?;
    writeln!(io::stdout(), "\n{outcome}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_runs_only_with_the_store_and_the_user_of_the_leader() {
        let config = ClusterConfig::default();
        let host = Host::new(&config, Path::new("w"), "/absent".into(), Secret::new("token"));
        let (own, uri) = (nix::unistd::geteuid().as_raw(), config.store_uri());
        for (store, user, expected) in [
            ("s3://other", None, "its store is"),
            (uri.as_str(), Some(own + 1), "its files would not belong"),
            (uri.as_str(), Some(own), "`/absent` did not start"),
            (uri.as_str(), None, "`/absent` did not start"),
        ] {
            let task = Offload {
                work: "publish".into(),
                input: Value::Null,
                memory: ByteSize(1),
                store: store.into(),
                user,
                environment: Default::default(),
                reach: None,
            };
            let outcome = host.clone().run(task).await;
            let is_expected =
                matches!(&outcome, Outcome::NotStarted(why) if why.starts_with(expected));
            assert!(is_expected, "{expected}: {outcome:?}");
        }
    }
}
