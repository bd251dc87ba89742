//! Tests a worker that restarts in the folder of a killed one.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};

use nix::sys::{prctl, wait::waitpid};
use nix::unistd::Pid;
use tokio_util::sync::CancellationToken;
use worker::{Worker, WorkerError};

use crate::harness::{
    MockCoordinator, TestHost, TestWorker, is_alive, options, send_sigkill, task, wait_for_exit,
};

const FOLDER_VARIABLE: &str = "COHORT_TEST_FOLDER";
const COORDINATOR_VARIABLE: &str = "COHORT_TEST_COORDINATOR";

/// Not a test: the tests below spawn it to run a worker in a separate process.
#[tokio::test]
#[ignore = "started by other tests as a process"]
async fn worker_process() {
    let folder = PathBuf::from(std::env::var_os(FOLDER_VARIABLE).expect("started by a test"));
    let address: SocketAddr = std::env::var(COORDINATOR_VARIABLE)
        .expect("started by a test")
        .parse()
        .expect("an address");
    let result = Worker::run(options(&folder, &[address]), CancellationToken::new()).await;
    panic!("the worker exited unexpectedly: {result:?}");
}

/// A process that is killed when this is dropped.
struct ChildGuard(Child);

impl ChildGuard {
    fn spawn_worker(host: &TestHost, coordinator: SocketAddr) -> Self {
        let child = Command::new(std::env::current_exe().expect("this test"))
            .args(["--ignored", "--exact", "restarts::worker_process"])
            .env(FOLDER_VARIABLE, host.folder.path())
            .env(COORDINATOR_VARIABLE, coordinator.to_string())
            .spawn();
        Self(child.expect("starts"))
    }

    fn kill(&mut self) {
        self.0.kill().expect("it runs");
        self.0.wait().expect("it ends");
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn next_worker_cleans_up_after_a_killed_one() {
    // Rank 0 keeps running when its socket is closed. Rank 1 exits, but its child keeps running.
    let host = TestHost::new(
        r#"
sleep 100000 &
echo $!
if [ $RANK = 0 ]; then exec sleep 100000; fi
while read -r order; do :; done
"#,
    );

    // Adopt orphans, so that this test controls when their PIDs become reusable.
    prctl::set_child_subreaper(true).expect("sets");
    let mut coordinator = MockCoordinator::leader().await;
    let mut previous_worker = ChildGuard::spawn_worker(&host, coordinator.address);
    let mut session = coordinator.accept_and_welcome().await;

    // Each entry is (the rank's PID, its child's PID).
    let mut processes = Vec::new();
    for rank in [task(1, 0), task(1, 1)] {
        let pid = session.run_task(&rank).await;
        let lines = session.lines_until(|line| line.text.parse::<i32>().is_ok()).await;
        processes.push((pid, lines[0].text.parse::<i32>().expect("a process id")));
    }
    let incarnation = session.hello.incarnation;
    let records_dir = host.dir().join("ranks");
    assert_eq!(fs::read_dir(&records_dir).expect("a folder").count(), 2);

    // Only one worker can use a folder.
    let second_result = TestWorker::start(host.options(&[coordinator.address])).join().await;
    assert!(matches!(second_result, Err(WorkerError::Locked { .. })), "{second_result:?}");

    previous_worker.kill();
    wait_for_exit(processes[1].0).await;
    waitpid(Pid::from_raw(processes[1].0), None).expect("an orphan of ours");
    assert!(is_alive(processes[0].0), "rank 0 is to be a stray for this test");
    assert!(is_alive(processes[1].1), "rank 1's child is to be a stray for this test");

    // Add a record whose PID now belongs to another process, and an incomplete record.
    let bystander = Command::new("sleep").arg("100000").process_group(0).spawn();
    let mut bystander = ChildGuard(bystander.expect("starts"));
    let record = fs::read_to_string(records_dir.join("digits.g1.r0.json")).expect("a record");
    let rank_pid = processes[0].0;
    let bystander_pid = bystander.0.id();
    let reused_record =
        record.replace(&format!("\"pid\":{rank_pid}"), &format!("\"pid\":{bystander_pid}"));
    assert_ne!(reused_record, record);
    fs::write(records_dir.join("digits.g0.r0.json"), reused_record).expect("writes");
    fs::write(records_dir.join("digits.g0.r1.tmp"), "{\"task\":").expect("writes");

    let _next_worker = host.start_worker(&[coordinator.address]);
    let session = coordinator.accept_and_welcome().await;
    assert_ne!(session.hello.incarnation, incarnation);
    assert!(session.hello.tasks.is_empty());
    // The worker connects only after the stray processes have exited.
    for pid in [processes[0].0, processes[0].1, processes[1].1] {
        assert!(!is_alive(pid), "process {pid} outlived the restart");
    }
    assert_eq!(bystander.0.try_wait().expect("waits"), None, "a stranger's process was killed");
    assert_eq!(fs::read_dir(&records_dir).expect("a folder").count(), 0);
}

#[tokio::test]
async fn output_that_a_killed_worker_did_not_upload_is_uploaded_by_the_next() {
    let host = TestHost::new("echo before\nread -r order\n");
    let mut coordinator = MockCoordinator::leader().await;
    let mut previous_worker = ChildGuard::spawn_worker(&host, coordinator.address);
    let mut session = coordinator.accept_and_welcome().await;
    let rank = task(1, 0);
    let pid = session.run_task(&rank).await;
    session.lines_until(|line| line.text == "before").await;

    // The leader may get the line before it is on disk, so wait for the exit event, which comes
    // after both.
    send_sigkill(pid);
    session.expect_exited(&rank).await;
    previous_worker.kill();

    let log_path = host.store().join("jobs/digits/logs/g1/r0/000000000000.jsonl.zst");
    // Undo the upload, in case the previous worker completed it.
    fs::remove_dir_all(host.store()).expect("removes");
    let _ = fs::remove_file(host.dir().join("logs/digits/g1/r0/cursor.json"));

    let next_worker = host.start_worker(&[coordinator.address]);
    let _session = coordinator.accept_and_welcome().await;
    next_worker.shut_down();
    next_worker.join().await.expect("a clean end");
    let stored_log = zstd::decode_all(fs::File::open(log_path).expect("an object")).expect("zstd");
    assert!(String::from_utf8_lossy(&stored_log).contains("before"));
}
