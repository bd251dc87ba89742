//! Kills a single Raft node (SIGKILL) at random moments, and checks that everything it acknowledged
//! survives each restart. The node runs in a child process of this test binary.

use std::io::{BufRead, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use chaos::Random;

use crate::raft_support::{counters, create_counter, single_node_options, wait_for_status};
use crate::support::with_timeout;
use coordinator::RaftNode;
use coordinator_core::TransactionOutcome;

/// The environment variable that enables `child_process`, and names its Raft folder.
const CHILD_DIR_VARIABLE: &str = "COHORT_RAFT_CHILD_DIR";
const KILL_COUNT: usize = 30;

/// Prints how many counters were recovered, then proposes more and prints each acknowledged one,
/// until killed. Does nothing when run as an ordinary test.
#[tokio::test]
async fn child_process() {
    let Ok(dir) = std::env::var(CHILD_DIR_VARIABLE) else { return };
    let print_number = |label: &str, number: u64| {
        let mut stdout = std::io::stdout().lock();
        // The parent may have stopped reading.
        let _ = writeln!(stdout, "{label} {number}").and_then(|()| stdout.flush());
    };

    let (handle, _service) = RaftNode::start(single_node_options(dir.as_ref())).expect("starts");
    wait_for_status(&handle, "leading", |status| status.is_leader).await;
    let recovered_counters = counters(&handle);
    let next_counter = recovered_counters.len() as u64;
    assert_eq!(recovered_counters, (0..next_counter).collect::<Vec<_>>(), "a gap");
    print_number("have", next_counter);

    // Start by repeating the last proposal, like a client that got no response before the kill.
    for number in next_counter.saturating_sub(1).. {
        let outcome = with_timeout(
            "a commit",
            handle.propose(create_counter(number), Duration::from_secs(30)),
        )
        .await;
        assert_eq!(outcome, Ok(TransactionOutcome::Committed), "counter {number}");
        print_number("acknowledged", number);
    }
}

struct ChildNode {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl ChildNode {
    fn start(dir: &std::path::Path) -> Self {
        let mut child = Command::new(std::env::current_exe().expect("this binary"))
            .args(["raft_kill::child_process", "--exact", "--nocapture"])
            .env(CHILD_DIR_VARIABLE, dir)
            .stdout(Stdio::piped())
            .spawn()
            .expect("starts");
        let stdout = child.stdout.take().expect("piped");
        Self { child, lines: BufReader::new(stdout).lines() }
    }

    /// Returns the next number printed after `label`, or `None` once the child has exited.
    fn next_number(&mut self, label: &str) -> Option<u64> {
        loop {
            let line = self.lines.next()?.ok()?;
            // The test harness writes to the same stream, and leaves no newline before our first
            // line.
            if let Some((_, number)) = line.rsplit_once(&format!("{label} ")) {
                return Some(number.parse().expect("a number"));
            }
        }
    }

    /// Kills the child and returns the last acknowledged counter that it printed.
    fn kill(mut self) -> Option<u64> {
        self.child.kill().expect("it is ours");
        self.child.wait().expect("it is ours");
        std::iter::from_fn(|| self.next_number("acknowledged")).last()
    }
}

/// Busy-waits, because a sleep is too coarse to hit the middle of a disk write.
fn spin(duration: Duration) {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        std::hint::spin_loop();
    }
}

#[test]
fn acknowledged_commits_survive_kills() {
    let seed = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_nanos() as u64;
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(seed);
    println!("SEED={seed}");
    let mut rng = Random::new(seed);
    let dir = tempfile::tempdir().expect("a folder");

    // The number of counters acknowledged across all restarts.
    let mut acknowledged_count = 0;
    for round in 0..KILL_COUNT {
        let mut node = ChildNode::start(dir.path());
        // In one of five rounds, kill the node during startup, while the log is being created,
        // repaired or replayed.
        if rng.below(5) == 0 {
            spin(Duration::from_micros(rng.below(40_000)));
        } else {
            let recovered_count = node.next_number("have").expect("it comes up");
            assert!(
                recovered_count >= acknowledged_count,
                "kill {round}: {acknowledged_count} acknowledged, {recovered_count} left"
            );
            for _ in 0..rng.below(25) {
                let number = node.next_number("acknowledged").expect("it commits");
                acknowledged_count = acknowledged_count.max(number + 1);
            }
            spin(Duration::from_micros(rng.below(3_000)));
        }

        if let Some(number) = node.kill() {
            acknowledged_count = acknowledged_count.max(number + 1);
        }
    }

    let mut node = ChildNode::start(dir.path());
    let recovered_count = node.next_number("have").expect("it comes up");
    assert!(
        recovered_count >= acknowledged_count,
        "at the end: {acknowledged_count} acknowledged, {recovered_count} left"
    );
    assert!(
        acknowledged_count > KILL_COUNT as u64,
        "only {acknowledged_count} were ever acknowledged"
    );
    node.kill();
}
