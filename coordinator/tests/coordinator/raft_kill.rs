//! Kills a single Raft node (SIGKILL) at random moments, and checks that everything it acknowledged
//! survives each restart. The node runs in a child process of this test binary.

use std::io::{BufRead, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use chaos::Random;

use crate::raft_support::{counter, counters, lone_options, status_is};
use crate::support::guard;
use coordinator::RaftNode;
use coordinator_core::Outcome;

/// The environment variable that enables `child_process`, and names its Raft folder.
const CHILD_DIR: &str = "COHORT_RAFT_CHILD_DIR";
const KILLS: usize = 30;

/// Prints how many counters were recovered, then proposes more and prints each acknowledged one,
/// until killed. Does nothing when run as an ordinary test.
#[tokio::test]
async fn child_process() {
    let Ok(dir) = std::env::var(CHILD_DIR) else { return };
    let say = |word: &str, number: u64| {
        let mut out = std::io::stdout().lock();
        // The parent may have stopped reading.
        let _ = writeln!(out, "{word} {number}").and_then(|()| out.flush());
    };

    let (handle, _service) = RaftNode::start(lone_options(dir.as_ref())).expect("starts");
    status_is(&handle, "leading", |status| status.is_leader).await;
    let have = counters(&handle);
    let next = have.len() as u64;
    assert_eq!(have, (0..next).collect::<Vec<_>>(), "a gap");
    say("have", next);

    // Start by repeating the last proposal, like a client that got no response before the kill.
    for number in next.saturating_sub(1).. {
        let outcome =
            guard("a commit", handle.propose(counter(number), Duration::from_secs(30))).await;
        assert_eq!(outcome, Ok(Outcome::Committed), "counter {number}");
        say("acknowledged", number);
    }
}

struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(dir: &std::path::Path) -> Self {
        let mut child = Command::new(std::env::current_exe().expect("this binary"))
            .args(["raft_kill::child_process", "--exact", "--nocapture"])
            .env(CHILD_DIR, dir)
            .stdout(Stdio::piped())
            .spawn()
            .expect("starts");
        let out = child.stdout.take().expect("piped");
        Self { child, lines: BufReader::new(out).lines() }
    }

    /// Returns the next number printed after `label`, or `None` once the child has exited.
    fn next(&mut self, word: &str) -> Option<u64> {
        loop {
            let line = self.lines.next()?.ok()?;
            // The test harness writes to the same stream, and leaves no newline before our first
            // line.
            if let Some((_, number)) = line.rsplit_once(&format!("{word} ")) {
                return Some(number.parse().expect("a number"));
            }
        }
    }

    /// Kills the child and returns the last acknowledged counter that it printed.
    fn kill(mut self) -> Option<u64> {
        self.child.kill().expect("it is ours");
        self.child.wait().expect("it is ours");
        std::iter::from_fn(|| self.next("acknowledged")).last()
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
fn nothing_acknowledged_is_lost_by_kills() {
    let seed = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_nanos() as u64;
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(seed);
    println!("SEED={seed}");
    let mut random = Random::new(seed);
    let dir = tempfile::tempdir().expect("a folder");

    // The number of counters acknowledged across all restarts.
    let mut acknowledged = 0;
    for kill in 0..KILLS {
        let mut running = Running::start(dir.path());
        // Kill one in five during startup, while the log is being created, repaired or replayed.
        if random.below(5) == 0 {
            spin(Duration::from_micros(random.below(40_000)));
        } else {
            let have = running.next("have").expect("it comes up");
            assert!(have >= acknowledged, "kill {kill}: {acknowledged} acknowledged, {have} left");
            for _ in 0..random.below(25) {
                let number = running.next("acknowledged").expect("it commits");
                acknowledged = acknowledged.max(number + 1);
            }
            spin(Duration::from_micros(random.below(3_000)));
        }

        if let Some(number) = running.kill() {
            acknowledged = acknowledged.max(number + 1);
        }
    }

    let mut running = Running::start(dir.path());
    let have = running.next("have").expect("it comes up");
    assert!(have >= acknowledged, "at the end: {acknowledged} acknowledged, {have} left");
    assert!(acknowledged > KILLS as u64, "only {acknowledged} were ever acknowledged");
    running.kill();
}
