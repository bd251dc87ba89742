//! Tests that commands wait for a coordinator that is starting or frozen, but not for an absent one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use store::LockFile;

use crate::common::{
    CommandOutput, RunningProcess, assert_output_contains, build_cli_command, cluster_up,
    eventually, free_ports, invoke_cli, invoke_cli_json, invoke_cli_ok, json_lines,
    new_scratch_dir, roles, run, wait_for_leader, wait_for_workers,
};

const PROGRESS_LINE: &str = "waiting for a coordinator at 127.0.0.1:";
const TIMEOUT_VARIABLE: &str = "COHORT_COORDINATOR_TIMEOUT";

/// A background command whose standard error can be read while it runs.
struct WatchedCommand {
    child: Child,
    output_dir: tempfile::TempDir,
}

impl WatchedCommand {
    fn start(cluster_path: &Path, line: &str) -> Self {
        Self::spawn(&mut build_cli_command(cluster_path, &Vec::from_iter(line.split(' '))))
    }

    fn spawn(command: &mut Command) -> Self {
        let output_dir = tempfile::tempdir().expect("a folder");
        let create = |name| File::create(output_dir.path().join(name)).expect("created");
        command.stdin(Stdio::null()).stdout(create("stdout")).stderr(create("stderr"));
        Self { child: command.spawn().expect("it starts"), output_dir }
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.output_dir.path().join(name)).expect("readable")
    }

    /// Waits until standard error has `text` at least `count` times. The command must keep running.
    fn wait_for_stderr(&mut self, text: &str, count: usize) {
        eventually(text, || {
            let stderr = self.read("stderr");
            let exit_status = self.child.try_wait().expect("a status");
            assert!(exit_status.is_none(), "it has given up: {}", self.read("stderr"));
            (stderr.matches(text).count() >= count).then_some(())
        });
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id() as i32), signal).expect("it runs");
    }

    fn finish(mut self) -> CommandOutput {
        let status = eventually("the command ends", || self.child.try_wait().expect("a status"));
        let code = status.code().unwrap_or(-1);
        CommandOutput { code, stdout: self.read("stdout"), stderr: self.read("stderr") }
    }
}

impl Drop for WatchedCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts coordinators as separate processes. Returns them, with the first one's cluster.toml.
fn start_coordinators(folder: &Path, ports: &[u16]) -> (Vec<RunningProcess>, PathBuf) {
    roles::create_certificates(folder);

    let start = |node| {
        let extra_toml = "[http]\nlisten = \"127.0.0.1:0\"\n";
        let name = format!("c{node}");
        roles::start_coordinator(&roles::write_config(
            folder,
            &name,
            node,
            ("127.0.0.1", ports),
            extra_toml,
        ))
    };
    let coordinators = (1..=ports.len()).map(start).collect();

    let config = folder.join("c1.toml");
    wait_for_leader(&config);
    (coordinators, config)
}

/// Creates an invitation for one host. Returns a function that starts `cluster join` with it.
fn prepare_join(folder: &Path, config: &Path) -> impl FnOnce() -> WatchedCommand + use<> {
    let invitation_file = folder.join("invitation");
    let invitation = invoke_cli_ok(config, "invite --share-token --uses 1").stdout;
    fs::write(&invitation_file, invitation).expect("written");

    let mut command = build_cli_command(&folder.join("joined"), &["join", "--name", "joined"]);
    command.arg(invitation_file);
    move || WatchedCommand::spawn(&mut command)
}

#[test]
fn commands_wait_for_a_frozen_coordinator_but_not_for_an_absent_one() {
    let folder = &*new_scratch_dir();
    let ports = free_ports(1);
    let (mut coordinators, config) = start_coordinators(folder, &ports);
    let start_join = prepare_join(folder, &config);

    coordinators[0].signal(Signal::SIGSTOP);
    let _worker = roles::start_worker(folder, "w1", 1, &ports);
    let mut joining_host = start_join();
    let mut commands = ["status", "--json run -d --name once -- true", "jobs"]
        .map(|line| WatchedCommand::start(&config, line));
    let mut interrupted = WatchedCommand::start(&config, "--json run --name never -- true");
    let limited =
        WatchedCommand::spawn(build_cli_command(&config, &["jobs"]).env(TIMEOUT_VARIABLE, "3s"));

    for command in commands.iter_mut().chain([&mut interrupted, &mut joining_host]) {
        command.wait_for_stderr(PROGRESS_LINE, 1);
    }
    assert_output_contains(&limited.finish().expect_code(5), "no response within");
    interrupted.signal(Signal::SIGINT);
    interrupted.finish().expect_code(130);

    coordinators[0].signal(Signal::SIGCONT);
    for command in commands {
        command.finish().expect_code(0);
    }
    wait_for_workers(&config, 2);
    invoke_cli_ok(&config, "job once");
    invoke_cli(&config, &["job", "never"]).expect_code(api::ExitClass::NotFound.code().into());

    coordinators[0].kill();
    let refusal = invoke_cli(&config, &["jobs"]).expect_code(5);
    assert_output_contains(&refusal, "Connection refused");
    assert_output_contains(&refusal, "is the cluster running?");
    assert!(!refusal.stderr.contains("waiting"), "{refusal:?}");

    let mut invalid_limit = build_cli_command(&config, &["jobs"]);
    let rejection = run(invalid_limit.env(TIMEOUT_VARIABLE, "soon")).expect_code(2);
    assert_output_contains(&rejection, TIMEOUT_VARIABLE);
}

#[test]
fn commands_wait_until_a_starting_cluster_has_written_its_addresses() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    // The folder now has the addresses of an earlier run.
    cluster_up(dir, &[]).stop();

    // `cluster up` waits for this lock, after it has claimed the folder.
    let records_lock = LockFile::open(&dir.join("records.lock")).expect("opened");
    records_lock.lock().expect("locked");
    let mut cluster = WatchedCommand::start(dir, "up --port 0 --slots 1");
    cluster.wait_for_stderr("waiting for another command that reads", 1);

    let mut commands = ["jobs", "workers"].map(|line| WatchedCommand::start(dir, line));
    for command in &mut commands {
        command.wait_for_stderr("to start", 1);
    }

    drop(records_lock);
    for command in commands {
        let output = command.finish().expect_code(0);
        assert!(!output.stderr.contains("is stopped"), "{output:?}");
    }
    invoke_cli_ok(dir, "down");
    cluster.finish().expect_code(0);
}

#[test]
fn down_stops_a_cluster_that_hangs_while_starting() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    fs::create_dir(dir).expect("created");
    let records_lock = LockFile::open(&dir.join("records.lock")).expect("opened");
    records_lock.lock().expect("locked");

    let mut cluster = WatchedCommand::start(dir, "up --port 0 --slots 1");
    cluster.wait_for_stderr("waiting for another command that reads", 1);

    assert_eq!(invoke_cli_json(dir, &["down"]).last_json()["was_running"], true);
    cluster.finish().expect_code(130);
}

#[test]
fn a_request_outlasts_frozen_peers_and_is_applied_once() {
    let folder = &*new_scratch_dir();
    let (coordinators, config) = start_coordinators(folder, &free_ports(3));
    let start_join = prepare_join(folder, &config);

    // One frozen coordinator holds up nobody, although it is the first to be tried.
    coordinators[0].signal(Signal::SIGSTOP);
    wait_for_leader(&config);
    let _joining_host = start_join();
    wait_for_workers(&config, 1);

    coordinators[1].signal(Signal::SIGSTOP);
    let mut submission = WatchedCommand::start(&config, "--json run -d -- true");
    // The second line comes after the request's usual timeout.
    submission.wait_for_stderr(PROGRESS_LINE, 2);
    for coordinator in &coordinators[..2] {
        coordinator.signal(Signal::SIGCONT);
    }

    assert_output_contains(&submission.finish().expect_code(0), "no majority");
    let jobs = json_lines(&invoke_cli_json(&config, &["jobs", "--all"]).expect_code(0).stdout);
    assert_eq!(jobs.len(), 1, "{jobs:?}");
}

#[test]
fn following_a_job_outlasts_a_frozen_cluster() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let cluster = cluster_up(dir, &[]);
    let script =
        format!("echo first; until [ -e {}/go ]; do sleep 0.1; done; echo last", folder.display());
    let mut follower =
        WatchedCommand::spawn(&mut build_cli_command(dir, &["run", "--", "sh", "-c", &script]));
    eventually("the first line", || follower.read("stdout").contains("first").then_some(()));

    // The open connection breaks when its ping gets no response.
    cluster.signal(Signal::SIGSTOP);
    follower.wait_for_stderr(PROGRESS_LINE, 2);
    cluster.signal(Signal::SIGCONT);

    fs::write(folder.join("go"), "").expect("written");
    assert_eq!(follower.finish().expect_code(0).stdout, "first\nlast\n");
}
