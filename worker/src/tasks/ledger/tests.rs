//! Tests which messages the ledger retains, resends and drops. *Facts*, such as starts and exits,
//! are retained until acknowledged. *Samples*, such as log lines, may be dropped.

use super::*;
use api::protocol::session::LogStream;
use api::{Generation, Rank};

fn task(rank: u32) -> TaskId {
    TaskId { workload: "job".parse().expect("a name"), generation: Generation(1), rank: Rank(rank) }
}

fn line(sequence: u64, bytes: usize) -> LogLine {
    LogLine { sequence, time_ms: 0, stream: LogStream::Stdout, text: "x".repeat(bytes) }
}

fn drain(ledger: &Ledger) -> Vec<(u64, WorkerMessage)> {
    std::iter::from_fn(|| ledger.next_frame())
        .map(|frame| (frame.sequence, serde_json::from_slice(&frame.json).expect("parses")))
        .collect()
}

/// Formats each message with its sequence number. Numbers start at 2, because the hello is 1.
fn summary(messages: &[(u64, WorkerMessage)]) -> Vec<String> {
    messages
        .iter()
        .map(|(sequence, message)| match message {
            WorkerMessage::Task { task, event: TaskEvent::Started { .. } } => {
                format!("{sequence} {} started", task.rank)
            }
            WorkerMessage::Task { task, event: TaskEvent::Exited { .. } } => {
                format!("{sequence} {} exited", task.rank)
            }
            WorkerMessage::Logs { task, lines } => {
                format!("{sequence} {} {} lines", task.rank, lines.len())
            }
            WorkerMessage::Leaving { scope, cause, .. } => format!("{sequence} {scope:?}: {cause}"),
            other => format!("{sequence} {other:?}"),
        })
        .collect()
}

#[test]
fn unacknowledged_messages_are_resent_in_order() {
    let ledger = Ledger::new();
    assert!(
        ledger.accept(&task(0), &GrantedResources::default())
            && ledger.accept(&task(1), &GrantedResources::default())
    );
    assert!(!ledger.accept(&task(0), &GrantedResources::default()), "a task is accepted once");

    ledger.begin_session();
    ledger.record_start(&task(0), 7);
    ledger.queue_lines(&task(0), vec![line(0, 1), line(1, 1)]);
    ledger.record_start(&task(1), 8);
    ledger.record_exit(&task(0), ExitCause::Completed);
    let expected = ["2 r0 started", "3 r0 2 lines", "4 r1 started", "5 r0 exited"];
    assert_eq!(summary(&drain(&ledger)), expected);
    ledger.acknowledge(3);

    let (hello_sequence, inventory) = ledger.begin_session();
    assert_eq!((hello_sequence, inventory.len()), (1, 2), "an unacknowledged exit keeps its task");
    assert_eq!(summary(&drain(&ledger)), ["2 r1 started", "3 r0 exited"]);
    ledger.acknowledge(3);
    assert_eq!(ledger.pending_fact_count(), 0);
    assert_eq!(ledger.begin_session().1.len(), 1);
    assert!(ledger.accept(&task(0), &GrantedResources::default()), "its exit is acknowledged");
}

fn leave_reason() -> Option<LeaveReason> {
    Some(LeaveReason {
        scope: api::protocol::session::LeaveScope::Exit,
        cause: "x".into(),
        deadline: None,
    })
}

#[test]
fn leave_is_sent_first_and_awaited_only_while_connected() {
    let ledger = Ledger::new();
    ledger.begin_session();
    ledger.record_start(&task(0), 7);
    ledger.set_leave_reason(leave_reason());
    assert!(ledger.awaits_leave_ack(), "a leader may have its hello");
    ledger.set_connected(false);
    assert!(ledger.has_unsent() && !ledger.awaits_leave_ack(), "nobody is there to know");

    ledger.set_connected(true);
    assert!(ledger.awaits_leave_ack());
    assert_eq!(summary(&drain(&ledger)), ["2 Exit: x", "3 r0 started"]);
    ledger.acknowledge(1);
    assert!(ledger.awaits_leave_ack());
    ledger.acknowledge(2);
    assert!(!ledger.awaits_leave_ack() && !ledger.has_unsent());

    ledger.set_leave_reason(leave_reason());
    assert!(!ledger.has_unsent(), "the same once more is nothing new");

    ledger.begin_session();
    assert_eq!(summary(&drain(&ledger)), ["2 Exit: x", "3 r0 started"]);

    // "Staying" is also repeated in each session, since the leader may still think that the worker
    // is leaving.
    ledger.set_leave_reason(None);
    assert_eq!(summary(&drain(&ledger)), ["4 Staying"]);
    ledger.begin_session();
    assert_eq!(summary(&drain(&ledger)), ["2 Staying", "3 r0 started"]);
}

#[test]
fn response_is_sent_only_in_its_own_session() {
    let ledger = Ledger::new();
    let response = |request| WorkerMessage::Flight {
        request,
        task: task(0),
        log: None,
        missing_reason: String::new(),
    };
    ledger.begin_session();
    ledger.record_start(&task(0), 7);
    ledger.queue_response(&response(5));
    assert!(ledger.has_unsent());

    let messages = drain(&ledger);
    assert_eq!(messages[0], (2, response(5)), "it does not wait for what is kept");
    assert_eq!(summary(&messages[1..]), ["3 r0 started"]);
    assert_eq!(ledger.pending_fact_count(), 1, "it is not a fact");

    ledger.queue_response(&response(6));
    ledger.begin_session();
    assert_eq!(summary(&drain(&ledger)), ["2 r0 started"]);
    ledger.acknowledge(2);
    assert!(!ledger.has_unsent());
}

#[test]
fn overflow_drops_oldest_lines_but_no_facts() {
    let ledger = Ledger::new();
    ledger.record_start(&task(0), 7);
    let count = (2 * MAX_SAMPLE_BYTES / MAX_LOG_LINE_BYTES) as u64;
    for sequence in 0..count {
        ledger.queue_lines(&task(0), vec![line(sequence, MAX_LOG_LINE_BYTES)]);
    }
    assert!(ledger.lock().sample_bytes <= MAX_SAMPLE_BYTES);

    ledger.begin_session();
    let messages = drain(&ledger);
    assert!(matches!(messages[0].1, WorkerMessage::Task { .. }), "the fact is still there");
    let lines: Vec<LogLine> = messages
        .into_iter()
        .filter_map(|(_, message)| match message {
            WorkerMessage::Logs { lines, .. } => Some(lines),
            _ => None,
        })
        .flatten()
        .collect();

    assert_eq!((lines[0].stream, lines[0].sequence), (LogStream::Gap, lines[1].sequence - 1));
    let missing = format!("{} lines are missing", lines[1].sequence);
    assert!(lines[0].text.starts_with(&missing), "{}", lines[0].text);
    let retained: Vec<u64> = lines[1..].iter().map(|line| line.sequence).collect();
    assert_eq!(retained, (lines[1].sequence..count).collect::<Vec<_>>());

    ledger.acknowledge(u64::MAX);
    assert_eq!(ledger.lock().sample_bytes, 0, "the count of bytes is exact");
}

#[test]
fn dropped_sent_lines_become_gap_only_on_disconnect() {
    let find_gap_note = |ledger: &Ledger| -> Option<(u64, String)> {
        drain(ledger).into_iter().find_map(|(_, message)| match message {
            WorkerMessage::Logs { lines, .. } if lines[0].stream == LogStream::Gap => {
                Some((lines[0].sequence, lines[0].text.clone()))
            }
            _ => None,
        })
    };

    let count = (2 * MAX_SAMPLE_BYTES / MAX_LOG_LINE_BYTES) as u64;
    for disconnects in [false, true] {
        let ledger = Ledger::new();
        ledger.begin_session();
        for sequence in 0..count {
            ledger.queue_lines(&task(0), vec![line(sequence, MAX_LOG_LINE_BYTES)]);
            assert_eq!(find_gap_note(&ledger), None, "all was sent");
        }

        let dropped = count - ledger.lock().samples.len() as u64;
        assert!(dropped > 0);
        if disconnects {
            ledger.begin_session();
            let (sequence, text) = find_gap_note(&ledger).expect("a note");
            assert_eq!(sequence, dropped - 1);
            assert!(text.starts_with(&format!("{dropped} lines are missing")), "{text}");
        } else {
            ledger.acknowledge(u64::MAX);
            ledger.begin_session();
            ledger.queue_lines(&task(0), vec![line(count, 1)]);
            assert_eq!(find_gap_note(&ledger), None);
        }
    }
}

#[test]
fn full_queue_evicts_superseded_checkpoints_first() {
    let ledger = Ledger::new();
    ledger.record_start(&task(0), 7);
    for step in 0..=MAX_FACTS as u64 {
        let checkpoint = CheckpointInfo {
            step: api::Step(step),
            generation: Generation(1),
            manifest_key: String::new(),
            manifest_digest: String::new(),
            bytes: 0,
            ..Default::default()
        };
        let report = RankReport::Checkpoint(checkpoint);
        ledger.report(&task(0), RankMessage { generation: Generation(1), report });
    }

    assert_eq!(ledger.pending_fact_count(), MAX_FACTS);
    let inner = ledger.lock();
    assert!(matches!(inner.facts[0].event, TaskEvent::Started { .. }));
    let TaskEvent::Report { report: RankReport::Checkpoint(checkpoint), .. } =
        &inner.facts[1].event
    else {
        panic!("expected a checkpoint")
    };
    assert_eq!(checkpoint.step.0, 2, "steps 0 and 1 went, the newest stayed");
}
