//! Runs the binary, reads its JSON events and kills its processes.
//!
//! Every wait has a long time limit, so that a hang fails the test and does not block it. Tests
//! wait for a state by reading events or, if there are none, by asking again and again.

#![allow(dead_code, reason = "each test file uses its own part")]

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

/// Time limit for everything that a test waits for. Machines can be slow.
pub const GUARD: Duration = Duration::from_secs(300);

/// The path of the binary `cluster`, or of the program that `COHORT_TEST_PROGRAM` puts in its place.
pub fn program_under_test() -> PathBuf {
    std::env::var_os("COHORT_TEST_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_cluster").into()).into()
}

/// The binary `cluster`.
pub fn cluster() -> Command {
    let mut command = Command::new(program_under_test());
    command.current_dir(repository(""));
    command.env_remove("COHORT_DIR").env_remove("COHORT_CONFIG").env_remove("COHORT_LOG");
    // Jobs that install packages need an index, and offline it must be named.
    let index = std::env::var("UV_DEFAULT_INDEX").unwrap_or("https://pypi.org/simple".into());
    command.env(api::outside::OFFLINE_VARIABLE, "1");
    command.env("UV_DEFAULT_INDEX", &index).env("PIP_INDEX_URL", &index);
    command
}

/// A file of the repository.
pub fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the root").join(path)
}

/// A folder that is deleted when this is dropped.
pub struct Scratch(tempfile::TempDir);

impl std::ops::Deref for Scratch {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.0.path()
    }
}

/// A new folder for a test.
pub fn scratch() -> Scratch {
    Scratch(tempfile::tempdir().expect("a folder"))
}

/// Free ports that stay free: the kernel gives none so low to other sockets, and no other test gets them while this one runs.
pub fn free_ports(count: usize) -> Vec<u16> {
    const LOW: std::ops::Range<u16> = 10_000..29_000;
    let reserve = |port: &u16| {
        let name = SocketAddr::from_abstract_name(format!("cohort-test-port-{port}"));
        let held = name.and_then(|name| UnixListener::bind_addr(&name));
        held.map(std::mem::forget).is_ok() && TcpListener::bind(("127.0.0.1", *port)).is_ok()
    };
    // Processes of a test that has just ended may still call its ports.
    let first = std::process::id() as usize * 16 % LOW.len();
    LOW.skip(first).chain(LOW).filter(reserve).take(count).collect()
}

/// A finished command.
#[derive(Debug)]
pub struct Finished {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Finished {
    /// Its last line as JSON.
    pub fn last_json(&self) -> Value {
        let line = self.stdout.lines().last().unwrap_or_default();
        serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    /// Fails unless it ended with `code`.
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, code, "stdout: {}\nstderr: {}", self.stdout, self.stderr);
        self
    }
}

/// Fails unless one of its outputs has this text.
pub fn says(finished: &Finished, text: &str) {
    let is_said = finished.stderr.contains(text) || finished.stdout.contains(text);
    assert!(is_said, "{text}: {finished:?}");
}

/// The document in each line.
pub fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Runs a command to its end.
pub fn run(command: &mut Command) -> Finished {
    Running::start(command).finish()
}

/// A command for the cluster in the folder `at`, or for the one that the cluster.toml `at`
/// describes.
pub fn command(at: &Path, args: &[&str]) -> Command {
    let is_file = at.extension().is_some_and(|extension| extension == "toml");
    let mut command = cluster();
    command.arg(if is_file { "--config" } else { "--dir" }).arg(at).args(args);
    if matches!(args, ["run", ..] | ["--json", "run", ..]) {
        // The code in the current folder is copied to the store.
        let empty = std::env::temp_dir().join("cohort-tests-empty");
        std::fs::create_dir_all(&empty).expect("a folder");
        command.current_dir(empty);
    }
    command
}

/// Runs a [`command`] to its end.
pub fn ask(at: &Path, args: &[&str]) -> Finished {
    run(&mut command(at, args))
}

/// [`ask`] with the words of a line.
pub fn ask_line(at: &Path, line: &str) -> Finished {
    ask(at, &Vec::from_iter(line.split(' ')))
}

/// The same for one that must succeed.
pub fn does(at: &Path, line: &str) -> Finished {
    ask_line(at, line).expect_code(0)
}

/// Runs a [`command`] with --json to its end.
pub fn ask_json(at: &Path, args: &[&str]) -> Finished {
    ask(at, &[&["--json"], args].concat())
}

/// Starts a [`command`] with --json.
pub fn start(at: &Path, args: &[&str]) -> Running {
    Running::start(&mut command(at, &[&["--json"], args].concat()))
}

/// The status of a job.
pub fn status(at: &Path, job: &str) -> Value {
    ask_json(at, &["job", job]).expect_code(0).last_json()["status"].clone()
}

/// Waits until the cluster has a leader.
pub fn wait_for_leader(at: &Path) {
    eventually("a leader", || (ask(at, &["jobs"]).code == 0).then_some(()));
}

/// Waits until the cluster has so many workers.
pub fn wait_for_workers(at: &Path, count: usize) {
    eventually("the workers", || {
        let listed = ask_json(at, &["workers"]);
        (listed.code == 0 && listed.stdout.lines().count() == count).then_some(())
    });
}

/// A running command whose standard output is read line by line.
pub struct Running {
    child: Child,
    lines: Receiver<String>,
    seen: Vec<String>,
    stderr: Option<std::thread::JoinHandle<String>>,
}

impl Running {
    /// Starts it.
    pub fn start(command: &mut Command) -> Self {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary starts");
        let stdout = child.stdout.take().expect("piped");
        let mut errors = child.stderr.take().expect("piped");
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
            let _ = errors.read_to_end(&mut text);
            String::from_utf8_lossy(&text).into_owned()
        });
        Self { child, lines, seen: Vec::new(), stderr: Some(stderr) }
    }

    /// Its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    /// Waits for the first JSON line that `wanted` accepts.
    pub fn wait_for(&mut self, what: &str, mut wanted: impl FnMut(&Value) -> bool) -> Value {
        let deadline = Instant::now() + GUARD;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = match self.lines.recv_timeout(left) {
                Ok(line) => line,
                Err(error) => {
                    self.kill();
                    let stderr = self.stderr.take().and_then(|t| t.join().ok());
                    let why = match error {
                        RecvTimeoutError::Timeout => "no such event in time",
                        RecvTimeoutError::Disconnected => "the command ended first",
                    };
                    panic!("{what}: {why}\nseen: {:#?}\nstderr: {stderr:?}", self.seen);
                }
            };
            let value = serde_json::from_str::<Value>(&line).unwrap_or(Value::Null);
            self.seen.push(line);
            if wanted(&value) {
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
        let recorded = self.wait_for(&format!("a checkpoint of step {step} or later"), |event| {
            event["event"] == "checkpoint" && event["step"].as_u64() >= Some(step)
        });
        recorded["step"].as_u64().expect("a step")
    }

    /// Kills it, but not its ranks.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills it and waits until its ranks have ended by themselves.
    pub fn kill_all(&mut self) {
        let (parent, ranks) = (self.pid(), self.ranks());
        self.kill();
        eventually("the ranks are gone", || ranks_below(parent).is_empty().then_some(()));
        for (_, rank) in ranks {
            eventually("the rank is gone", || {
                let stat = std::fs::read_to_string(format!("/proc/{rank}/stat"));
                let stat = stat.unwrap_or_default();
                // The other threads of a zombie may still run and write.
                let threads = std::fs::read_dir(format!("/proc/{rank}/task"));
                let is_last = threads.map_or(0, Iterator::count) <= 1;
                (stat.is_empty() || stat.contains(") Z ") && is_last).then_some(())
            });
        }
    }

    /// Whether it has not ended yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).expect("it runs");
    }

    /// Everything printed so far.
    pub fn seen(&self) -> &[String] {
        &self.seen
    }

    /// Asks it to stop. Fails unless it exits with code 0.
    pub fn stop(self) {
        self.signal(Signal::SIGTERM);
        self.finish().expect_code(0);
    }

    /// Waits for its end.
    pub fn finish(mut self) -> Finished {
        let deadline = Instant::now() + GUARD;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => self.seen.push(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    self.kill();
                    panic!("no end within {GUARD:?}; seen: {:#?}", self.seen);
                }
            }
        }
        let status = self.child.wait().expect("waited for");
        let stderr = self.stderr.take().expect("read once").join().expect("no panic");
        let code = status.code().unwrap_or(-1);
        Finished { code, stdout: self.seen.join("\n"), stderr }
    }

    /// The processes of its ranks.
    pub fn ranks(&self) -> Vec<(u32, Pid)> {
        ranks_below(self.pid())
    }

    /// The processes of its ranks, with the generation and the rank that they were started as.
    pub fn tasks(&self) -> Vec<(Task, Pid)> {
        tasks_below(self.pid())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // A failed test must not leave a cluster behind.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A generation and a rank.
pub type Task = (u64, u32);

/// [`Running::ranks`] of the process `parent`.
pub fn ranks_below(parent: Pid) -> Vec<(u32, Pid)> {
    let tasks = tasks_below(parent).into_iter();
    let mut ranks: Vec<(u32, Pid)> = tasks.map(|((_, rank), pid)| (rank, pid)).collect();
    ranks.sort();
    ranks
}

/// [`Running::tasks`] of the process `parent`.
pub fn tasks_below(parent: Pid) -> Vec<(Task, Pid)> {
    let mut tasks = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let Ok(stat) = std::fs::read_to_string(entry.path().join("stat")) else { continue };
        // The name of the program is in brackets and may contain spaces.
        let fields: Vec<&str> =
            stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let (state, ppid) = (fields.first().copied(), fields.get(1).and_then(|f| f.parse().ok()));
        if ppid != Some(parent.as_raw()) || state == Some("Z") {
            continue;
        }
        let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        let number = |name: &str| {
            let mut pairs = environment.split(|byte| *byte == 0);
            let value = pairs.find_map(|pair| pair.strip_prefix(name.as_bytes()))?;
            String::from_utf8_lossy(value).parse::<u64>().ok()
        };
        if let (Some(generation), Some(rank)) = (number("COHORT_GENERATION="), number("RANK=")) {
            tasks.push(((generation, rank as u32), Pid::from_raw(pid)));
        }
    }
    tasks.sort();
    tasks
}

/// Calls `condition` again and again until it returns something.
pub fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + GUARD;
    loop {
        let asked = Instant::now();
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < deadline, "{what}: not within {GUARD:?}");
        // A condition that runs the program would otherwise take a whole processor from what it waits for.
        let pause = asked.elapsed() * 2;
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(100)));
    }
}

/// Sends one request over a new connection, and returns the status and the body of the answer.
/// `headers` are lines that each end with `\r\n`.
pub fn http(address: &str, request: &str, headers: &str, body: &[u8]) -> (u16, String) {
    try_http(address, request, headers, body).expect("an answer")
}

/// [`http`], if the server may just end.
pub fn try_http(
    address: &str,
    request: &str,
    headers: &str,
    body: &[u8],
) -> std::io::Result<(u16, String)> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(GUARD))?;
    let head = format!(
        "{request} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{headers}content-length: \
         {}\r\n\r\n",
        body.len()
    );
    socket.write_all(head.as_bytes()).and_then(|()| socket.write_all(body))?;
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer)?;
    let answer = String::from_utf8_lossy(&answer);
    let status = answer.split_whitespace().nth(1).and_then(|status| status.parse().ok());
    let status = status.ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let body = answer.split_once("\r\n\r\n").map_or(String::new(), |(_, body)| body.to_owned());
    Ok((status, body))
}

/// The files below a folder, sorted. No link is followed.
pub fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => all.extend(files_below(&entry.path())),
            Ok(kind) if kind.is_file() => all.push(entry.path()),
            _ => {}
        }
    }
    all.sort();
    all
}

/// The same with their content.
pub fn contents_below(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| std::fs::read(&path).ok().map(|content| (path, content));
    files_below(folder).into_iter().filter_map(read).collect()
}

/// Fails if a file below a folder has this text.
pub fn assert_nowhere(folder: &Path, text: &str) {
    let pattern = regex::bytes::Regex::new(&regex::escape(text)).expect("plain");
    let all = contents_below(folder);
    assert!(!all.is_empty(), "{} has no files", folder.display());
    for (path, content) in all {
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

/// Writes a text that a small language model can learn.
pub fn write_text(path: &Path) {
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
pub fn small_job(folder: &Path, extra: &str) -> PathBuf {
    write_text(&folder.join("text.txt"));
    let job = format!(
        "name = \"small\"\nalgorithm = \"transformer\"\nseed = 5\n\
         [channels]\ntrain = {{ uri = \"file://text.txt\" }}\n\
         [hyperparameters]\nlayers = 2\nwidth = 32\nheads = 2\nsequence_length = 32\n\
         learning_rate = 0.003\n\
         [batch]\nglobal = 16\nlanes = 8\n[checkpoint]\nevery_steps = 5\n[stop]\nmax_steps = 40\n\
         {extra}"
    );
    let path = folder.join("job.toml");
    std::fs::write(&path, job).expect("written");
    path
}

/// Adds a `--set` for each change of the job file.
pub fn with_sets(mut command: Command, sets: &[&str]) -> Command {
    command.args(sets.iter().flat_map(|set| ["--set", *set]));
    command
}

/// Submits a job to a cluster, as [`command`] names it, and follows it.
pub fn submit(job: &Path, at: &Path, sets: &[&str]) -> Running {
    let job = job.to_str().expect("UTF-8");
    let submit = command(at, &["submit", job, "--json", "--follow"]);
    Running::start(&mut with_sets(submit, sets))
}

/// `submit --local --json` of a job in its own folder.
pub fn submit_local(job: &Path, dir: &Path, sets: &[&str]) -> Command {
    let job = job.to_str().expect("UTF-8");
    with_sets(command(dir, &["submit", job, "--json", "--local"]), sets)
}

/// The SHA-256 of the weights of a job without faults.
pub fn undisturbed_digest(job: &Path, folder: &Path, sets: &[&str]) -> String {
    let ended = run(&mut submit_local(job, &folder.join("undisturbed"), sets));
    weights_digest(&ended.expect_code(0))
}

/// Starts a cluster in the folder `dir`, with one worker that has two slots. `extra` are arguments
/// of `cluster up`.
pub fn up(dir: &Path, extra: &[&str]) -> Running {
    up_with_slots(dir, 2, extra)
}

/// [`up_with_slots`] in a folder below `folder`, with this cluster.toml.
pub fn up_with_config(folder: &Path, toml: &str, slots: u32) -> (Running, PathBuf) {
    let (dir, config) = (folder.join("cluster"), folder.join("cluster.toml"));
    std::fs::write(&config, toml).expect("written");
    let up = up_with_slots(&dir, slots, &["--config", config.to_str().expect("UTF-8")]);
    (up, dir)
}

/// The workers do not kill suspended ranks.
pub const KEEP_STOPPED_RANKS: &str = "[worker]\nstopped_rank_timeout = \"0s\"\n";

/// [`up`] with another number of slots.
pub fn up_with_slots(dir: &Path, slots: u32, extra: &[&str]) -> Running {
    let slots = slots.to_string();
    let mut up = start(dir, &[&["up", "--port", "0", "--slots", &slots], extra].concat());
    up.wait_for("up", |event| event["event"] == "up");
    up
}

/// The SHA-256 of a finished job's weights. Fails if the file has another one.
pub fn weights_digest(finished: &Finished) -> String {
    use sha2::Digest;
    let last = finished.last_json();
    assert_eq!(last["state"], "succeeded", "{finished:?}");
    let path = last["model"].as_str().expect("a path");
    let bytes = std::fs::read(path).expect("the weights file");
    let digest: String = sha2::Sha256::digest(&bytes).iter().map(|b| format!("{b:02x}")).collect();
    assert_eq!(last["sha256"], digest.as_str(), "the file is what was reported");
    digest
}
