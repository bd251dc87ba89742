//! Spawns and controls a rank's process from the test.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::{Child, ChildStdin, Command as Program, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use crate::message::{CallFailure, RankCommand, RankReport, monotonic_now};
use crate::rank::{RANK_ENV_VAR, RANK_TEST_NAME};
use crate::resources::ResourceSnapshot;

/// Much longer than anything takes on a busy machine. A rank that exceeds it is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

pub struct RankProcess {
    child: Child,
    commands: ChildStdin,
    reports: Receiver<RankReport>,
    /// The address that the rank listens on.
    address: IpAddr,
    /// The rank's resources before its first group.
    baseline: ResourceSnapshot,
}

impl RankProcess {
    /// Starts a rank, in a network namespace if one is named.
    pub fn start(namespace: Option<&str>, address: IpAddr) -> Self {
        let test_binary = std::env::current_exe().unwrap();
        let mut command = match namespace {
            None => Program::new(test_binary),
            Some(namespace) => {
                let mut command = Program::new("ip");
                command.args(["netns", "exec", namespace]).arg(test_binary);
                command
            }
        };
        command.args(["--exact", RANK_TEST_NAME, "--ignored", "--nocapture", "--test-threads=1"]);
        command.env(RANK_ENV_VAR, "1").stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut child = command.spawn().unwrap();
        let commands = child.stdin.take().unwrap();
        let output = child.stdout.take().unwrap();

        let (sender, reports) = mpsc::channel();
        thread::spawn(move || {
            // Lines that are not JSON reports come from the test harness, and are skipped.
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            for report in lines.filter_map(|line| serde_json::from_str(&line).ok()) {
                // The receiver is gone only if the test has failed.
                let _ = sender.send(report);
            }
        });

        Self { child, commands, reports, address, baseline: ResourceSnapshot::default() }
    }

    /// Waits until the rank has started, and records its baseline resources.
    pub fn wait_until_ready(&mut self) {
        let report = self.receive();
        assert!(matches!(report, RankReport::Ready), "{report:?}");
        self.baseline = self.snapshot_resources();
    }

    pub fn send(&mut self, command: &RankCommand) {
        let line = serde_json::to_string(command).unwrap();
        writeln!(self.commands, "{line}").unwrap();
    }

    #[track_caller]
    pub fn receive(&self) -> RankReport {
        self.reports.recv_timeout(HANG_TIMEOUT).expect("a rank hangs or panicked")
    }

    #[track_caller]
    pub fn receive_failure(&self) -> CallFailure {
        match self.receive() {
            RankReport::Failed(failure) => failure,
            report => panic!("expected a failure, found {report:?}"),
        }
    }

    /// Makes the rank listen for the next group, and returns its address.
    pub fn listen(&mut self) -> SocketAddr {
        self.send(&RankCommand::Listen { address: self.address });
        match self.receive() {
            RankReport::Listening { address } => address,
            report => panic!("expected an address, found {report:?}"),
        }
    }

    #[track_caller]
    pub fn snapshot_resources(&mut self) -> ResourceSnapshot {
        self.send(&RankCommand::SnapshotResources);
        match self.receive() {
            RankReport::Resources(snapshot) => snapshot,
            report => panic!("expected a census, found {report:?}"),
        }
    }

    /// Checks that the rank has freed everything that its groups used.
    #[track_caller]
    pub fn assert_no_leaks(&mut self) {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            let snapshot = self.snapshot_resources();
            if snapshot == self.baseline {
                return;
            }

            // The kernel lists a thread for a short time after it was joined. Nothing else may be
            // left.
            let ignoring_threads =
                ResourceSnapshot { threads: self.baseline.threads.clone(), ..snapshot.clone() };
            assert_eq!(ignoring_threads, self.baseline, "left behind");
            assert!(Instant::now() < deadline, "left behind: {snapshot:?}");
        }
    }

    /// Returns the number of descriptors open beyond the baseline.
    pub fn group_descriptor_count(&self, snapshot: &ResourceSnapshot) -> usize {
        snapshot.descriptors.len() - self.baseline.descriptors.len()
    }

    /// Kills the process, and returns the monotonic time just before the kill.
    pub fn kill(&mut self) -> Duration {
        let killed_at = monotonic_now();
        self.child.kill().unwrap();
        killed_at
    }

    /// Sends `SIGSTOP` and waits until the process has stopped.
    pub fn stop(&self) {
        kill(self.pid(), Signal::SIGSTOP).unwrap();
        waitid(Id::Pid(self.pid()), WaitPidFlag::WSTOPPED | WaitPidFlag::WNOWAIT).unwrap();
    }

    pub fn resume(&self) {
        kill(self.pid(), Signal::SIGCONT).unwrap();
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }
}

impl Drop for RankProcess {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
