//! Tests tasks from start to exit: reports, output, exit causes, and which tasks may start.
//!
//! `task(generation, rank)` builds a task ID. The *generation* increases each time a job's ranks
//! regroup, and a *spare* is a standby process.

use std::fs;

use api::ids::{Generation, Rank, Secret, TaskId};
use api::protocol::session::{
    Assignment, ExitCause, LeaveScope, LogLine, LogStream, MAX_LOG_LINE_BYTES, RankOrder,
    RankReport, Regroup,
};
use api::protocol::session::{TaskEvent, TaskView, WorkerMessage};
use api::resources::{GpuList, GrantedResources};
use api::units::{ByteSize, TimeSpan};

use crate::harness::{
    GANG_SECRET, TOKEN, TestHost, is_alive, send_sigkill, task, train_assignment, wait_for_exit,
};

/// A rank that reads orders until its socket closes, and exits when told to stop.
pub const COOPERATIVE_RANK: &str = r#"
listen 7001
while read -r order; do
  case "$order" in
    *'"order":"stop"'*) say '{"report":"stopped","step":3}'; exit 0 ;;
  esac
done
"#;

#[tokio::test]
async fn a_rank_reports_prints_and_is_killed_from_outside() {
    let host = TestHost::new(
        r#"
echo "rank $RANK of $WORLD_SIZE in $COHORT_JOB g$COHORT_GENERATION as $*"
read -r order
printf 'half a line, ' >&2; echo 'and the rest' >&2
listen 7001
read -r order
head -c 20000 /dev/zero | tr '\0' x; echo
printf '10%%\r20%%\r100%%\n'
read -r order
"#,
    );
    let (_coordinator, worker, mut session) = host.start_connected().await;
    assert_eq!((session.hello.slots, session.hello.tasks.len()), (2, 0));
    let rank = task(4, 1);
    let pid = session.run_task(&rank).await;

    let mut lines = session.lines_until(|_| true).await;
    // Other users of the host cannot see a secret in the process list.
    for file in ["cmdline", "environ"] {
        let contents = fs::read(format!("/proc/{pid}/{file}")).expect("the rank runs");
        let contents = String::from_utf8_lossy(&contents);
        assert!(!contents.contains(GANG_SECRET) && !contents.contains(TOKEN), "{file}: {contents}");
    }

    session.unblock_rank(&rank).await;
    // The line may arrive after the report, although it was written before.
    let mut saw_address = false;
    let mut saw_stderr = false;
    while !(saw_address && saw_stderr) {
        match session.next_message().await {
            WorkerMessage::Logs { lines: new_lines, .. } => {
                saw_stderr |= new_lines.iter().any(|line| line.stream == LogStream::Stderr);
                lines.extend(new_lines);
            }
            WorkerMessage::Task { event, .. } => {
                let report = TaskEvent::Report {
                    generation: rank.generation,
                    report: RankReport::Listening {
                        address: "127.0.0.1:7001".parse().expect("an address"),
                        fingerprint: "f".into(),
                    },
                };
                assert_eq!(event, report);
                saw_address = true;
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    session.unblock_rank(&rank).await;
    lines.extend(session.lines_until(|line| line.text == "100%").await);

    let sequences: Vec<u64> = lines.iter().map(|line| line.sequence).collect();
    assert_eq!(sequences, [0, 1, 2, 3]);
    assert_eq!(lines[0].text, "rank 1 of 2 in digits g4 as rank");
    assert_eq!(
        (lines[1].stream, lines[1].text.as_str()),
        (LogStream::Stderr, "half a line, and the rest")
    );
    assert!(lines[2].text.len() <= MAX_LOG_LINE_BYTES && lines[2].text.ends_with("bytes cut]"));

    send_sigkill(pid);
    // The earlier output did not cause the kill, so the message is empty.
    let message = String::new();
    assert_eq!(session.expect_exited(&rank).await, ExitCause::Signal { signal: 9, message });
    worker.stop_cleanly(&session).await;

    // The same lines are in the object store, and there is no record of a running rank.
    let log_path = host.store().join("jobs/digits/logs/g4/r1/000000000000.jsonl.zst");
    let stored_lines =
        zstd::decode_all(fs::File::open(log_path).expect("an object")).expect("zstd");
    let stored_lines: Vec<LogLine> = String::from_utf8(stored_lines)
        .expect("text")
        .lines()
        .map(|line| serde_json::from_str(line).expect("a line"))
        .collect();
    assert_eq!(stored_lines, lines);
    assert_eq!(fs::read_dir(host.dir().join("ranks")).expect("a folder").count(), 0);
}

/// Asserts that every gap in the sequence has a line stating how many lines are missing. Returns
/// the number of gaps.
fn check_continuity(lines: &[LogLine]) -> usize {
    let mut next_sequence = 0;
    let mut gap_count = 0;
    for line in lines {
        let missing_count = line.sequence - next_sequence;
        if line.stream == LogStream::Gap {
            // A gap note takes the sequence number of the last missing line, hence the 1.
            let text = format!("{} lines are missing", missing_count + 1);
            assert!(line.text.starts_with(&text), "expected {text}, found {}", line.text);
            gap_count += 1;
        } else {
            assert_eq!((missing_count, &line.text), (0, &(line.sequence + 1).to_string()));
        }
        next_sequence = line.sequence + 1;
    }
    gap_count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_output_is_bounded_and_stalls_nothing() {
    const LINES: u64 = 300_000;
    let host = TestHost::new(&format!("seq 1 {LINES}\n"));
    let (_coordinator, worker, mut session) = host
        .start_connected_with(|options| options.config.worker.log_bytes = ByteSize(256 << 10))
        .await;
    let rank = task(1, 0);
    let pid = session.run_task(&rank).await;

    // The rank finishes even though nobody reads the worker's messages.
    wait_for_exit(pid).await;
    let mut lines = Vec::new();
    loop {
        match session.next_message().await {
            WorkerMessage::Logs { lines: new_lines, .. } => lines.extend(new_lines),
            WorkerMessage::Task { event, .. } => {
                assert_eq!(
                    event,
                    TaskEvent::Exited {
                        cause: ExitCause::Completed,
                        is_uploading: false,
                        setup_failure: None
                    }
                );
                break;
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    assert!(check_continuity(&lines) > 0, "the flood was to exceed the queue");
    assert_eq!(lines.last().map(|line| line.sequence), Some(LINES - 1));
    worker.stop_cleanly(&session).await;

    let bytes_on_disk: u64 = fs::read_dir(host.dir().join("logs/digits/g1/r0"))
        .expect("a folder")
        .map(|file| file.and_then(|f| f.metadata()).expect("a file"))
        .filter(fs::Metadata::is_file)
        .map(|file| file.len())
        .sum();
    assert!(bytes_on_disk <= (256 << 10) + 1_024, "{bytes_on_disk} bytes are kept");

    let mut objects: Vec<_> = fs::read_dir(host.store().join("jobs/digits/logs/g1/r0"))
        .expect("a folder")
        .map(|file| file.expect("a file").path())
        .collect();
    objects.sort();
    let stored_lines: Vec<LogLine> = objects
        .iter()
        .flat_map(|path| {
            let bytes = zstd::decode_all(fs::File::open(path).expect("an object")).expect("zstd");
            let text = String::from_utf8(bytes).expect("text");
            text.lines().map(|l| serde_json::from_str(l).expect("a line")).collect::<Vec<_>>()
        })
        .collect();
    check_continuity(&stored_lines);
    assert_eq!(stored_lines.last().map(|line| line.sequence), Some(LINES - 1));
}

#[tokio::test]
async fn failed_rank_reports_its_reason_and_retryability() {
    let host = TestHost::new(
        r#"
case "$RANK" in
  0) say '{"report":"failed","message":"channel `train` is empty","retryable":false,"blames":null}'
     exit 2 ;;
  1) echo 'first' >&2
     echo 'thread main panicked: out of memory' >&2
     echo 'note: run with a backtrace' >&2
     exit 101 ;;
esac
"#,
    );
    let (_coordinator, _worker, mut session) = host.start_connected().await;
    let first = task(1, 0);
    let second = task(1, 1);

    session.run_task(&first).await;
    let (_, event) = session.next_task_event().await;
    assert!(
        matches!(event, TaskEvent::Report { report: RankReport::Failed { .. }, .. }),
        "{event:?}"
    );
    let message = "channel `train` is empty".to_owned();
    assert_eq!(
        session.expect_exited(&first).await,
        ExitCause::Code { code: 2, message, retryable: false, damaged_checkpoint: None }
    );

    session.run_task(&second).await;
    let message = "thread main panicked: out of memory".to_owned();
    let cause = ExitCause::Code { code: 101, message, retryable: true, damaged_checkpoint: None };
    assert_eq!(session.expect_exited(&second).await, cause);
}

#[tokio::test]
async fn child_processes_die_with_their_rank() {
    let host = TestHost::new("sleep 100000 & echo $!\n[ $RANK = 1 ] || wait\n");
    let (_coordinator, _worker, mut session) = host.start_connected().await;
    let parse_pid = |line: &LogLine| line.text.parse::<i32>().ok();

    // The first rank is killed. The second exits on its own, leaving its child running.
    let killed_rank = task(1, 0);
    let exiting_rank = task(1, 1);
    let pid = session.run_task(&killed_rank).await;
    let lines = session.lines_until(|line| parse_pid(line).is_some()).await;
    let orphan = parse_pid(&lines[0]).expect("a process id");
    assert!(is_alive(orphan));
    send_sigkill(pid);
    session.expect_exited(&killed_rank).await;
    wait_for_exit(orphan).await;

    session.run_task(&exiting_rank).await;
    let lines = session.lines_until(|line| parse_pid(line).is_some()).await;
    assert_eq!(session.expect_exited(&exiting_rank).await, ExitCause::Completed);
    wait_for_exit(parse_pid(&lines[0]).expect("a process id")).await;
}

#[tokio::test]
async fn a_process_that_left_the_group_ends_with_the_task() {
    let host = TestHost::new("setsid sh -c 'echo $$; exec sleep 100000' &\nread -r order\n");
    let (_coordinator, _worker, mut session) = host.start_connected().await;
    let rank = task(1, 0);
    session.run_task(&rank).await;

    // The process prints its PID after leaving the group. Only then may the rank exit.
    let lines = session.lines_until(|_| true).await;
    session.unblock_rank(&rank).await;

    assert_eq!(session.expect_exited(&rank).await, ExitCause::Completed);
    wait_for_exit(lines[0].text.parse().expect("a process id")).await;
}

#[tokio::test]
async fn a_process_that_the_worker_cannot_find_does_not_hold_up_the_exit() {
    // The worker recognizes a task's descendants by their file lock limit, so `ulimit -x` hides
    // this process.
    let host = TestHost::new(
        "setsid bash -c 'ulimit -x 1000; echo $$; exec sleep 100000' &\nread -r order\n",
    );
    let (_coordinator, _worker, mut session) = host.start_connected().await;
    let rank = task(1, 0);
    session.run_task(&rank).await;

    // The process prints its PID after leaving the group. Only then may the rank exit.
    let mut lines = session.lines_until(|_| true).await;
    session.unblock_rank(&rank).await;
    lines.extend(session.lines_until(|line| line.stream == LogStream::Gap).await);
    assert!(lines[1].text.contains("a process that it detached"), "{}", lines[1].text);
    assert_eq!(session.expect_exited(&rank).await, ExitCause::Completed);
    send_sigkill(lines[0].text.parse().expect("a process id"));
}

#[tokio::test]
async fn a_rank_that_breaks_the_protocol_is_killed() {
    let host = TestHost::new(
        r#"
if [ $RANK = 0 ]; then say 'good morning'; else head -c 5000000 /dev/zero >&0; fi
sleep 100000
"#,
    );
    let (_coordinator, _worker, mut session) = host.start_connected().await;
    for (rank, expected_reason) in
        [(task(1, 0), "not a report"), (task(1, 1), "a report of more than")]
    {
        session.run_task(&rank).await;
        let cause = session.expect_exited(&rank).await;
        assert!(
            matches!(&cause, ExitCause::Killed { reason } if reason.contains(expected_reason)),
            "{cause}"
        );
    }
}

#[tokio::test]
async fn starts_are_bounded_idempotent_and_superseded_by_a_newer_generation() {
    let host = TestHost::new(COOPERATIVE_RANK);
    let (_coordinator, _worker, mut session) = host.start_connected().await;
    let old_ranks = [task(1, 0), task(1, 1)];
    for rank in &old_ranks {
        session.run_until_listening(rank).await;
    }

    // A repeated start has no effect. A third task has no slot, and an older generation is
    // rejected.
    session.start(&old_ranks[0]).await;
    let third = task(1, 2);
    session.start(&third).await;
    assert_eq!(
        session.expect_exited(&third).await,
        ExitCause::not_started("no free slot: 2 of 2 are taken".into())
    );
    let stale = task(0, 0);
    session.start(&stale).await;
    let cause = session.expect_exited(&stale).await;
    assert!(cause.to_string().contains("superseded: g1"), "{cause}");

    // Both old ranks exit before the first new one starts.
    let new_rank = task(2, 0);
    session.start(&new_rank).await;
    let mut exits = vec![session.next_task_event().await, session.next_task_event().await];
    exits.sort_by_key(|(task, _)| task.rank);
    for ((sender, event), rank) in exits.into_iter().zip(&old_ranks) {
        let cause = ExitCause::Killed { reason: "superseded by g2".into() };
        assert_eq!(
            (&sender, event),
            (rank, TaskEvent::Exited { cause, is_uploading: false, setup_failure: None })
        );
    }
    session.expect_started(&new_rank).await;
    session.expect_listening(&new_rank).await;

    // The worker reports the exit of tasks that it does not have, so that the leader knows.
    let unknown = task(9, 0);
    session.kill(&unknown, "not wanted").await;
    let cause = ExitCause::Killed { reason: "not wanted".into() };
    assert_eq!(session.expect_exited(&unknown).await, cause);
    session.deliver(&unknown, RankOrder::Pause { reason: "a test".into() }).await;
    assert!(matches!(session.expect_exited(&unknown).await, ExitCause::Killed { .. }));

    session.kill(&new_rank, "enough").await;
    assert_eq!(
        session.expect_exited(&new_rank).await,
        ExitCause::Killed { reason: "enough".into() }
    );
}

#[tokio::test]
async fn start_failure_is_reported_as_an_exit() {
    let host = TestHost::new("");
    fs::remove_file(host.folder.path().join("program")).expect("removes");
    let (_coordinator, _worker, mut session) = host.start_connected().await;
    let rank = task(1, 0);
    session.start(&rank).await;
    let cause = session.expect_exited(&rank).await;
    let expected = "program: No such file or directory";
    assert!(
        matches!(&cause, ExitCause::NotStarted { reason, .. } if reason.contains(expected)),
        "{cause}"
    );
}

#[tokio::test]
async fn shutdown_requests_a_stop_before_killing() {
    // Rank 1 reads no orders and does not exit when its socket is closed.
    let host = TestHost::new(&format!("[ $RANK = 0 ] || exec sleep 100000\n{COOPERATIVE_RANK}"));
    let (_coordinator, worker, mut session) = host.start_connected().await;
    let cooperative_rank = task(1, 0);
    let unresponsive_rank = task(1, 1);
    session.run_until_listening(&cooperative_rank).await;
    let pid = session.run_task(&unresponsive_rank).await;

    worker.shut_down();
    let deadline_ms = None;
    let cause = "its process was told to terminate".to_owned();
    let leaving = WorkerMessage::Leaving { deadline_ms, cause, scope: LeaveScope::Exit };
    assert_eq!(session.next_message().await, leaving, "before all that follows from it");
    let (sender, event) = session.next_task_event().await;
    assert_eq!(sender, cooperative_rank);
    assert!(
        matches!(event, TaskEvent::Report { report: RankReport::Stopped { .. }, .. }),
        "{event:?}"
    );

    // New tasks are now rejected.
    let late_rank = task(2, 0);
    session.start(&late_rank).await;
    let mut exits = Vec::new();
    for _ in 0..3 {
        match session.next_task_event().await {
            (sender, TaskEvent::Exited { cause, .. }) => exits.push((sender, cause.to_string())),
            other => panic!("expected exits, found {other:?}"),
        }
    }

    exits.sort();
    let late_text = "could not be started: the worker is shutting down";
    let unresponsive_text = "stopped by its worker: it did not stop in time";
    assert_eq!(
        exits,
        [
            (cooperative_rank, "completed".to_owned()),
            (unresponsive_rank, unresponsive_text.to_owned()),
            (late_rank, late_text.to_owned()),
        ]
    );
    assert!(!is_alive(pid));
    worker.expect_clean_exit(&session).await;
}

/// A rank that does not obey orders but echoes them as ports: 7002 for a stop and 7003 for a
/// regroup.
const ECHO_ORDERS_RANK: &str = r#"
listen 7001
while read -r order; do
  case "$order" in
    *'"order":"stop"'*) listen 7002 ;;
    *'"order":"regroup"'*) listen 7003 ;;
  esac
done
"#;

fn regroup(generation: u64) -> RankOrder {
    RankOrder::Regroup(Box::new(Regroup {
        generation: Generation(generation),
        rank: Rank(0),
        world_size: 1,
        restore: None,
        secret: Secret::new(GANG_SECRET),
        elapsed: TimeSpan::seconds(0),
        reason: "the others are lost".into(),
    }))
}

#[tokio::test]
async fn stop_order_expires_with_its_generation() {
    let host = TestHost::new(ECHO_ORDERS_RANK);
    let (_coordinator, worker, mut session) = host.start_connected().await;
    let survivor = task(1, 0);
    let other = task(1, 1);
    for rank in [&survivor, &other] {
        session.run_until_listening(rank).await;
    }

    let stop_order = || RankOrder::stop("too few are left");
    for (order, expected_port) in [(stop_order(), 7002), (regroup(2), 7003)] {
        session.deliver(&survivor, order).await;
        assert_eq!(session.expect_listening(&survivor).await.port(), expected_port);
    }

    // If the stop timeout still applied to the survivor, it would be killed before the other rank.
    session.deliver(&other, stop_order()).await;
    assert_eq!(session.expect_listening(&other).await.port(), 7002);
    let reason = "it did not stop in time".to_owned();
    assert_eq!(session.expect_exited(&other).await, ExitCause::Killed { reason: reason.clone() });
    session.deliver(&survivor, regroup(3)).await;
    assert_eq!(session.expect_listening(&survivor).await.port(), 7003);

    // A new stop order restarts the timeout.
    session.deliver(&survivor, stop_order()).await;
    assert_eq!(session.expect_listening(&survivor).await.port(), 7002);
    assert_eq!(session.expect_exited(&survivor).await, ExitCause::Killed { reason });
    worker.stop_cleanly(&session).await;
}

#[tokio::test]
async fn shutdown_stop_order_carries_over_to_later_generations() {
    let host = TestHost::new(ECHO_ORDERS_RANK);
    let (_coordinator, worker, mut session) = host
        .start_connected_with(|options| {
            options.config.worker.stop_timeout = TimeSpan::millis(2_000)
        })
        .await;
    let rank = task(1, 0);
    session.run_until_listening(&rank).await;

    worker.shut_down();
    assert!(matches!(session.next_message().await, WorkerMessage::Leaving { .. }));
    assert_eq!(session.expect_listening(&rank).await.port(), 7002);

    // The leader does not know yet that the worker is shutting down.
    session.deliver(&rank, regroup(2)).await;
    assert_eq!(session.expect_listening(&rank).await.port(), 7003);
    assert_eq!(session.expect_listening(&rank).await.port(), 7002, "it is told again");
    let reason = "it did not stop in time".to_owned();
    assert_eq!(session.expect_exited(&rank).await, ExitCause::Killed { reason });
    worker.expect_clean_exit(&session).await;
}

/// Creates an assignment for `generation` instead of the task ID's own, optionally as a spare.
fn assignment_for_generation(task: &TaskId, generation: u64, spare: bool) -> Box<Assignment> {
    let mut assignment = train_assignment(task);
    if let Assignment::Train(train) = assignment.as_mut() {
        train.generation = Generation(generation);
        train.spare = spare;
    }
    assignment
}

#[tokio::test]
async fn task_belongs_to_its_assigned_generation() {
    let host = TestHost::new(ECHO_ORDERS_RANK);
    let (mut coordinator, _worker, mut session) =
        host.start_connected_with(|options| options.slots = 3).await;
    let survivor = task(1, 0);
    let ranks_to_kill = [task(1, 1), task(1, 2)];
    for rank in std::iter::once(&survivor).chain(&ranks_to_kill) {
        session.run_until_listening(rank).await;
    }

    // A spare has to wait for a slot, and gets its rank in the meantime.
    for rank in &ranks_to_kill {
        session.kill(rank, "the gang broke").await;
    }
    let spare = task(1, 3);
    let assignment = assignment_for_generation(&spare, 1, true);
    session.start_with(&spare, assignment, GrantedResources::default()).await;
    for rank in [&survivor, &spare] {
        session.deliver(rank, regroup(2)).await;
    }

    let new_rank = task(2, 2);
    session.start(&new_rank).await;
    let mut killed_count = 0;
    let mut started_tasks = Vec::new();
    while killed_count < 2 || started_tasks.len() < 2 {
        match session.next_task_event().await {
            (sender, TaskEvent::Exited { .. }) if ranks_to_kill.contains(&sender) => {
                killed_count += 1
            }
            (sender, TaskEvent::Started { .. }) => started_tasks.push(sender),
            (_, TaskEvent::Report { report: RankReport::Listening { .. }, .. }) => {}
            other => panic!("expected two ends and two starts, found {other:?}"),
        }
    }
    started_tasks.sort();
    assert_eq!(started_tasks, [spare.clone(), new_rank.clone()]);

    session.kill(&new_rank, "enough").await;
    while !matches!(session.next_task_event().await, (sender, TaskEvent::Exited { .. }) if sender == new_rank)
    {
    }

    // This task's first start order was lost, and it is now a rank of the next generation.
    let late_rank = task(1, 4);
    let assignment = assignment_for_generation(&late_rank, 2, false);
    session.start_with(&late_rank, assignment, GrantedResources::default()).await;
    session.expect_started(&late_rank).await;
    session.expect_listening(&late_rank).await;
    session.acknowledge(session.last_sequence).await;

    drop(session);
    let session = coordinator.accept_and_welcome().await;
    let generation_of = |task: &TaskId| {
        let view = session.hello.tasks.iter().find(|view| view.task == *task);
        view.map(TaskView::generation)
    };
    assert_eq!(
        (generation_of(&survivor), generation_of(&spare), generation_of(&late_rank)),
        (Some(Generation(2)), Some(Generation(2)), Some(Generation(2)))
    );
}

#[tokio::test]
async fn worker_offers_its_gpus_and_ranks_see_only_granted_ones() {
    let host = TestHost::new("echo \"sees '$CUDA_VISIBLE_DEVICES'\"\nread -r order\n");
    let (_coordinator, _worker, mut session) = host
        .start_connected_with(|options| options.config.worker.gpus = Some(GpuList::Count(2)))
        .await;
    let host_resources = &session.hello.resources;
    assert_eq!(host_resources.gpus, GpuList::Count(2).gpus());
    assert!(host_resources.cpus > 0 && host_resources.memory > ByteSize(0), "{host_resources:?}");

    for (rank, gpus, expected) in [(0, vec![1], "sees '1'"), (1, vec![], "sees ''")] {
        let rank = task(1, rank);
        let resources = GrantedResources { gpus, ..GrantedResources::default() };
        session.start_with(&rank, train_assignment(&rank), resources).await;
        session.lines_until(|line| line.text == expected).await;
    }
}
