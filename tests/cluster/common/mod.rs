//! Test helpers that run the `cluster` binary, read its JSON events and kill its processes.
//!
//! Every wait has a long timeout, so a hang fails the test instead of blocking it. Tests wait for a
//! state by reading events, or by polling if there are none.

#![allow(dead_code, reason = "each test file uses its own part")]

pub mod host;
pub mod lease;
pub mod moto;
pub mod network;
pub mod roles;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// The timeout for one event or state, long enough for slow machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for a whole command, which may be a script with many waits of its own. It is just
/// below nextest's limit for a test, so that the failure shows the command's output.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(840);

/// Returns the path of the `cluster` binary, which `COHORT_TEST_PROGRAM` can override.
pub fn binary_under_test() -> PathBuf {
    std::env::var_os("COHORT_TEST_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_cluster").into()).into()
}

/// Creates a command that runs the `cluster` binary in offline mode.
pub fn cluster_binary() -> Command {
    let mut command = Command::new(binary_under_test());
    command.current_dir(repo_path(""));
    command.env_remove("COHORT_DIR").env_remove("COHORT_CONFIG").env_remove("COHORT_LOG");

    // Some jobs install packages. In offline mode, that requires an explicitly configured package
    // index.
    let index_url = std::env::var("UV_DEFAULT_INDEX").unwrap_or("https://pypi.org/simple".into());
    command.env(api::offline::OFFLINE_VARIABLE, "1");
    command.env("UV_DEFAULT_INDEX", &index_url).env("PIP_INDEX_URL", &index_url);
    command
}

/// Resolves a path relative to the repository root.
pub fn repo_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the root").join(path)
}

/// A temporary folder that is deleted on drop.
pub struct ScratchDir(tempfile::TempDir);

impl std::ops::Deref for ScratchDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.0.path()
    }
}

/// Creates a temporary folder for a test.
pub fn new_scratch_dir() -> ScratchDir {
    ScratchDir(tempfile::tempdir().expect("a folder"))
}

/// Reserves free ports for the rest of this test. The ports are below the kernel's ephemeral range,
/// and a lock keeps other tests from taking them.
pub fn free_ports(count: usize) -> Vec<u16> {
    const PORT_RANGE: std::ops::Range<u16> = 10_000..29_000;
    let reserve = |port: &u16| {
        // An abstract Unix socket serves as the lock. It is leaked, so it lasts until this process
        // exits.
        let name = SocketAddr::from_abstract_name(format!("cohort-test-port-{port}"));
        let port_lock = name.and_then(|name| UnixListener::bind_addr(&name));
        port_lock.map(std::mem::forget).is_ok() && TcpListener::bind(("127.0.0.1", *port)).is_ok()
    };

    // Vary the starting port, because processes of a test that just finished may still connect to
    // its ports.
    let start_offset = std::process::id() as usize * 16 % PORT_RANGE.len();
    PORT_RANGE.skip(start_offset).chain(PORT_RANGE).filter(reserve).take(count).collect()
}

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Parses the last line of stdout as JSON.
    pub fn last_json(&self) -> Value {
        let line = self.stdout.lines().last().unwrap_or_default();
        serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    /// Asserts that the command exited with `code`.
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, code, "stdout: {}\nstderr: {}", self.stdout, self.stderr);
        self
    }
}

/// Asserts that stdout or stderr contains `text`.
pub fn assert_output_contains(output: &CommandOutput, text: &str) {
    let has_text = output.stderr.contains(text) || output.stdout.contains(text);
    assert!(has_text, "{text}: {output:?}");
}

/// Parses each line as JSON.
pub fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Runs a command to completion.
pub fn run(command: &mut Command) -> CommandOutput {
    RunningProcess::start(command).finish()
}

/// Builds a CLI command for a cluster. `cluster_path` is either the cluster's folder or its
/// cluster.toml.
pub fn build_cli_command(cluster_path: &Path, args: &[&str]) -> Command {
    let is_config_file = cluster_path.extension().is_some_and(|extension| extension == "toml");
    let mut command = cluster_binary();
    command.arg(if is_config_file { "--config" } else { "--dir" }).arg(cluster_path).args(args);

    if matches!(args, ["run", ..] | ["--json", "run", ..]) {
        // Use an empty folder, because `cluster run` uploads the code in the current folder to the
        // store.
        let user = nix::unistd::geteuid();
        let empty_dir = std::env::temp_dir().join(format!("cohort-tests-empty-{user}"));
        std::fs::create_dir_all(&empty_dir).expect("a folder");
        command.current_dir(empty_dir);
    }
    command
}

/// Runs a command from [`build_cli_command`] to completion.
pub fn invoke_cli(cluster_path: &Path, args: &[&str]) -> CommandOutput {
    run(&mut build_cli_command(cluster_path, args))
}

/// Calls [`invoke_cli`] with the space-separated arguments in `line`.
pub fn invoke_cli_line(cluster_path: &Path, line: &str) -> CommandOutput {
    invoke_cli(cluster_path, &Vec::from_iter(line.split(' ')))
}

/// Runs the CLI with the space-separated arguments in `line`, and asserts success.
pub fn invoke_cli_ok(cluster_path: &Path, line: &str) -> CommandOutput {
    invoke_cli_line(cluster_path, line).expect_code(0)
}

/// Runs a command from [`build_cli_command`] to completion, with `--json`.
pub fn invoke_cli_json(cluster_path: &Path, args: &[&str]) -> CommandOutput {
    invoke_cli(cluster_path, &[&["--json"], args].concat())
}

/// Starts a command from [`build_cli_command`] in the background, with `--json`.
pub fn spawn_cli(cluster_path: &Path, args: &[&str]) -> RunningProcess {
    RunningProcess::start(&mut build_cli_command(cluster_path, &[&["--json"], args].concat()))
}

/// Returns a job's status.
pub fn fetch_job_status(cluster_path: &Path, job: &str) -> Value {
    invoke_cli_json(cluster_path, &["job", job]).expect_code(0).last_json()["status"].clone()
}

/// Waits until the cluster has a leader.
pub fn wait_for_leader(cluster_path: &Path) {
    eventually("a leader", || (invoke_cli(cluster_path, &["jobs"]).code == 0).then_some(()));
}

/// Waits until the cluster has exactly `count` workers.
pub fn wait_for_workers(cluster_path: &Path, count: usize) {
    eventually("the workers", || {
        let listing = invoke_cli_json(cluster_path, &["workers"]);
        (listing.code == 0 && listing.stdout.lines().count() == count).then_some(())
    });
}

/// A running command whose standard output is read line by line.
pub struct RunningProcess {
    child: Child,
    lines: Receiver<String>,
    lines_read: Vec<String>,
    stderr: Option<std::thread::JoinHandle<String>>,
}

impl RunningProcess {
    /// Spawns the command and captures its output. If the command starts its own cluster, that
    /// cluster gets the [long lease](lease).
    pub fn start(command: &mut Command) -> Self {
        lease::add_long_lease(command);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary starts");
        let stdout = child.stdout.take().expect("piped");
        let mut stderr_pipe = child.stderr.take().expect("piped");

        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });

        let stderr = std::thread::spawn(move || {
            let mut text = Vec::new();
            let _ = stderr_pipe.read_to_end(&mut text);
            String::from_utf8_lossy(&text).into_owned()
        });

        Self { child, lines, lines_read: Vec::new(), stderr: Some(stderr) }
    }

    /// Returns the process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    /// Waits for the first JSON line that matches `predicate`.
    pub fn wait_for(
        &mut self,
        description: &str,
        mut predicate: impl FnMut(&Value) -> bool,
    ) -> Value {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            let line = match self.lines.recv_timeout(time_left) {
                Ok(line) => line,
                Err(error) => {
                    self.kill();
                    let stderr = self.stderr.take().and_then(|t| t.join().ok());
                    let reason = match error {
                        RecvTimeoutError::Timeout => "no such event in time",
                        RecvTimeoutError::Disconnected => "the command ended first",
                    };
                    panic!(
                        "{description}: {reason}\nseen: {:#?}\nstderr: {stderr:?}",
                        self.lines_read
                    );
                }
            };

            let value = serde_json::from_str::<Value>(&line).unwrap_or(Value::Null);
            self.lines_read.push(line);
            if predicate(&value) {
                return value;
            }
        }
    }

    /// Waits until `step` steps have been applied.
    pub fn wait_for_step(&mut self, step: u64) -> Value {
        self.wait_for(&format!("step {step}"), |event| {
            event["event"] == "step" && event["step"].as_u64() >= Some(step)
        })
    }

    /// Waits until the checkpoint of `step` or a later one is committed. Returns its step.
    pub fn wait_for_checkpoint(&mut self, step: u64) -> u64 {
        let checkpoint_event = self
            .wait_for(&format!("a checkpoint of step {step} or later"), |event| {
                event["event"] == "checkpoint" && event["step"].as_u64() >= Some(step)
            });
        checkpoint_event["step"].as_u64().expect("a step")
    }

    /// Kills the process, but not its ranks.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the process and waits until its ranks have exited on their own.
    pub fn kill_all(&mut self) {
        let parent = self.pid();
        let ranks = self.ranks();
        self.kill();

        eventually("the ranks are gone", || child_ranks(parent).is_empty().then_some(()));
        for (_, rank) in ranks {
            eventually("the rank is gone", || {
                let stat = std::fs::read_to_string(format!("/proc/{rank}/stat"));
                let stat = stat.unwrap_or_default();
                // The other threads of a zombie may still run and write.
                let threads = std::fs::read_dir(format!("/proc/{rank}/task"));
                let has_no_other_threads = threads.map_or(0, Iterator::count) <= 1;
                (stat.is_empty() || stat.contains(") Z ") && has_no_other_threads).then_some(())
            });
        }
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).expect("it runs");
    }

    /// Returns the stdout lines read so far.
    pub fn lines_read(&self) -> &[String] {
        &self.lines_read
    }

    /// Sends SIGTERM and asserts that the process exits with code 0.
    pub fn stop(self) {
        self.signal(Signal::SIGTERM);
        self.finish().expect_code(0);
    }

    /// Waits for the process to exit and returns its output.
    pub fn finish(mut self) -> CommandOutput {
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(time_left) {
                Ok(line) => self.lines_read.push(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    self.kill();
                    panic!("no end within {COMMAND_TIMEOUT:?}; seen: {:#?}", self.lines_read);
                }
            }
        }

        let status = self.child.wait().expect("waited for");
        let stderr = self.stderr.take().expect("read once").join().expect("no panic");
        let code = status.code().unwrap_or(-1);
        CommandOutput { code, stdout: self.lines_read.join("\n"), stderr }
    }

    /// Returns the rank and pid of each rank process.
    pub fn ranks(&self) -> Vec<(u32, Pid)> {
        child_ranks(self.pid())
    }

    /// Returns the pid of each rank process, with its `GenerationAndRank` at startup.
    pub fn tasks(&self) -> Vec<(GenerationAndRank, Pid)> {
        child_tasks(self.pid())
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        // A failed test must not leave a cluster behind.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Identifies a rank process. The generation increases each time the job restarts.
pub type GenerationAndRank = (u64, u32);

/// Returns [`RunningProcess::ranks`] for the process `parent`.
pub fn child_ranks(parent: Pid) -> Vec<(u32, Pid)> {
    let tasks = child_tasks(parent).into_iter();
    let mut ranks: Vec<(u32, Pid)> = tasks.map(|((_, rank), pid)| (rank, pid)).collect();
    ranks.sort();
    ranks
}

/// Returns [`RunningProcess::tasks`] for the process `parent`.
pub fn child_tasks(parent: Pid) -> Vec<(GenerationAndRank, Pid)> {
    let mut tasks = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let Ok(stat) = std::fs::read_to_string(entry.path().join("stat")) else { continue };

        // The process name is in parentheses and may contain spaces.
        let fields: Vec<&str> =
            stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let state = fields.first().copied();
        let ppid = fields.get(1).and_then(|f| f.parse().ok());
        if ppid != Some(parent.as_raw()) || state == Some("Z") {
            continue;
        }

        let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        let read_variable = |name: &str| {
            let mut pairs = environment.split(|byte| *byte == 0);
            let value = pairs.find_map(|pair| pair.strip_prefix(name.as_bytes()))?;
            String::from_utf8_lossy(value).parse::<u64>().ok()
        };
        if let (Some(generation), Some(rank)) =
            (read_variable("COHORT_GENERATION="), read_variable("RANK="))
        {
            tasks.push(((generation, rank as u32), Pid::from_raw(pid)));
        }
    }

    tasks.sort();
    tasks
}

/// Polls `condition` until it returns a value.
pub fn eventually<T>(description: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let started_at = Instant::now();
    loop {
        let poll_started_at = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{description}: not within {WAIT_TIMEOUT:?}");

        std::thread::sleep(polling_pause(poll_started_at.elapsed(), started_at.elapsed()));
    }
}

/// Returns the pause after a poll. A condition that runs the binary takes CPU time from the work
/// that it waits for, so slow polls get rarer as the wait goes on.
fn polling_pause(poll_time: Duration, waited: Duration) -> Duration {
    let initial_pause = (poll_time * 2).clamp(Duration::from_millis(5), Duration::from_millis(100));
    let longest_pause = (poll_time * 10).min(Duration::from_millis(500));
    (waited / 8).min(longest_pause).max(initial_pause)
}

/// Sends one request over a new connection, and returns the response's status and body. Each line
/// of `headers` must end with CRLF.
pub fn send_http_request(
    address: &str,
    request: &str,
    headers: &str,
    body: &[u8],
) -> (u16, String) {
    try_send_http_request(address, request, headers, body).expect("an answer")
}

/// Works like [`send_http_request`], but returns I/O errors, for servers that may exit at any time.
pub fn try_send_http_request(
    address: &str,
    request: &str,
    headers: &str,
    body: &[u8],
) -> std::io::Result<(u16, String)> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;

    let head = format!(
        "{request} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{headers}content-length: \
         {}\r\n\r\n",
        body.len()
    );
    socket.write_all(head.as_bytes()).and_then(|()| socket.write_all(body))?;

    let mut response = Vec::new();
    socket.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let status = response.split_whitespace().nth(1).and_then(|status| status.parse().ok());
    let status = status.ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let body = response.split_once("\r\n\r\n").map_or(String::new(), |(_, body)| body.to_owned());
    Ok((status, body))
}

/// Lists the files under a folder recursively, in sorted order. Symlinks are not followed.
pub fn list_files_under(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => files.extend(list_files_under(&entry.path())),
            Ok(kind) if kind.is_file() => files.push(entry.path()),
            _ => {}
        }
    }
    files.sort();
    files
}

/// Reads all files under a folder recursively.
pub fn read_files_under(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| std::fs::read(&path).ok().map(|content| (path, content));
    list_files_under(folder).into_iter().filter_map(read).collect()
}

/// Asserts that no file under `folder` contains `text`.
pub fn assert_no_file_contains(folder: &Path, text: &str) {
    let pattern = regex::bytes::Regex::new(&regex::escape(text)).expect("plain");
    let files = read_files_under(folder);
    assert!(!files.is_empty(), "{} has no files", folder.display());
    for (path, content) in files {
        assert!(!pattern.is_match(&content), "`{text}` is in {}", path.display());
    }
}

/// Changes one byte in the middle of a file.
pub fn flip_a_byte(path: &Path) {
    let mut bytes = std::fs::read(path).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).expect("written");
}

/// Writes a corpus that a small language model can learn.
pub fn write_training_text(path: &Path) {
    let mut text = String::new();
    for i in 0..400 {
        text.push_str(&format!(
            "fn step_{}(rank: usize) -> usize {{ rank + {} }}\n",
            i % 37,
            i % 11
        ));
    }
    std::fs::write(path, text).expect("written");
}

/// Writes the job file of a small transformer and its data. Returns its path.
pub fn write_small_job(folder: &Path, extra_toml: &str) -> PathBuf {
    write_training_text(&folder.join("text.txt"));
    let job = format!(
        "name = \"small\"\nalgorithm = \"transformer\"\nseed = 5\n\
         [channels]\ntrain = {{ uri = \"file://text.txt\" }}\n\
         [hyperparameters]\nlayers = 2\nwidth = 32\nheads = 2\nsequence_length = 32\n\
         learning_rate = 0.003\n\
         [batch]\nglobal = 16\nlanes = 8\n[checkpoint]\nevery_steps = 5\n[stop]\nmax_steps = 40\n\
         {extra_toml}"
    );

    let path = folder.join("job.toml");
    std::fs::write(&path, job).expect("written");
    path
}

/// Adds a `--set` argument for each job file override.
pub fn with_overrides(mut command: Command, overrides: &[&str]) -> Command {
    command.args(overrides.iter().flat_map(|setting| ["--set", *setting]));
    command
}

/// Submits a job and follows it. See [`build_cli_command`] for `cluster_path`.
pub fn submit(job: &Path, cluster_path: &Path, overrides: &[&str]) -> RunningProcess {
    let job = job.to_str().expect("UTF-8");
    let submit_command = build_cli_command(cluster_path, &["submit", job, "--json", "--follow"]);
    RunningProcess::start(&mut with_overrides(submit_command, overrides))
}

/// Builds a `submit --local --json` command that stores its state in `dir`.
pub fn submit_local(job: &Path, dir: &Path, overrides: &[&str]) -> Command {
    let job = job.to_str().expect("UTF-8");
    with_overrides(build_cli_command(dir, &["submit", job, "--json", "--local"]), overrides)
}

/// Trains a job without faults and returns the SHA-256 of its weights.
pub fn train_reference_digest(job: &Path, folder: &Path, overrides: &[&str]) -> String {
    let output = run(&mut submit_local(job, &folder.join("undisturbed"), overrides));
    weights_digest(&output.expect_code(0))
}

/// Starts a cluster in `dir` with one two-slot worker. `extra_args` are passed to `cluster up`.
pub fn cluster_up(dir: &Path, extra_args: &[&str]) -> RunningProcess {
    cluster_up_with_slots(dir, 2, extra_args)
}

/// Calls [`cluster_up_with_slots`] in a subfolder of `folder`, with `toml` as the cluster.toml.
/// Returns the process and that subfolder.
pub fn cluster_up_with_config(folder: &Path, toml: &str, slots: u32) -> (RunningProcess, PathBuf) {
    let dir = folder.join("cluster");
    let config = folder.join("cluster.toml");
    std::fs::write(&config, toml).expect("written");
    let process =
        cluster_up_with_slots(&dir, slots, &["--config", config.to_str().expect("UTF-8")]);
    (process, dir)
}

/// A configuration that stops workers from killing suspended ranks.
pub const KEEP_STOPPED_RANKS: &str = "[worker]\nstopped_rank_timeout = \"0s\"\n";

/// Works like [`cluster_up`], with a custom number of slots.
pub fn cluster_up_with_slots(dir: &Path, slots: u32, extra_args: &[&str]) -> RunningProcess {
    let slots = slots.to_string();
    let mut process =
        spawn_cli(dir, &[&["up", "--port", "0", "--slots", &slots], extra_args].concat());
    process.wait_for("up", |event| event["event"] == "up");
    process
}

/// Returns the SHA-256 of a finished job's weights, and asserts that it matches the reported
/// digest.
pub fn weights_digest(output: &CommandOutput) -> String {
    use sha2::Digest;
    let result = output.last_json();
    assert_eq!(result["state"], "succeeded", "{output:?}");

    let path = result["model"].as_str().expect("a path");
    let bytes = std::fs::read(path).expect("the weights file");
    let digest: String = sha2::Sha256::digest(&bytes).iter().map(|b| format!("{b:02x}")).collect();
    assert_eq!(result["sha256"], digest.as_str(), "the file is what was reported");
    digest
}
