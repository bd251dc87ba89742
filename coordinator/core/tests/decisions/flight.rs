//! Checks the exact diagnosis text for various sets of flight logs. A flight log lists one rank's
//! recent collective calls.

use api::diagnosis::finding::{Finding, FlightSource, RankFlight};
use api::diagnosis::flight::{
    FlightCall, FlightDetail, FlightEntry, FlightGroup, FlightLog, FlightState,
};
use api::{Generation, Rank};
use coordinator_core::flight::{best_evidence, compare_logs, find_suspect};

/// The time at which every log was captured.
const CAPTURED_AT_NS: u64 = 100_000_000_000;
const GENERATION: Generation = Generation(4);

/// Builds a flight log call by call. Each call takes a process group name, a sequence number, the
/// operation, and its start time in tenths of a second before the log was captured.
struct FlightLogBuilder(FlightLog);

/// Starts a rank's log. `tag` describes what the rank is doing.
fn log_for(rank: u32, tag: &str) -> FlightLogBuilder {
    let rank = Rank(rank);
    let tag = tag.to_owned();
    let log = FlightLog {
        generation: GENERATION,
        rank,
        world_size: 4,
        tag,
        snapshot_ns: CAPTURED_AT_NS,
        ..empty_log()
    };
    FlightLogBuilder(log)
}

fn empty_log() -> FlightLog {
    FlightLog::default()
}

fn all_reduce(count: u64) -> FlightCall {
    FlightCall {
        operation: "all-reduce".into(),
        element: Some("f32".into()),
        reduce: Some("sum".into()),
        count,
        bytes: 4 * count,
        detail: None,
    }
}

fn barrier() -> FlightCall {
    FlightCall { operation: "barrier".into(), ..FlightCall::default() }
}

fn point_to_point(operation: &str, count: u64, detail: FlightDetail) -> FlightCall {
    let detail = Some(detail);
    FlightCall { operation: operation.into(), reduce: None, detail, ..all_reduce(count) }
}

impl FlightLogBuilder {
    /// Declares a group and its members.
    fn with_group(mut self, group_name: &str, members: &[u32]) -> Self {
        let members = members.iter().copied().map(Rank).collect();
        let group_name = group_name.to_owned();
        self.0.groups.push(FlightGroup {
            name: group_name,
            generation: GENERATION,
            members,
            ..FlightGroup::default()
        });
        self
    }

    fn with_call(
        mut self,
        group_name: &str,
        sequence: u64,
        call: FlightCall,
        state: FlightState,
        tenths_ago: u64,
    ) -> Self {
        let started_ns = CAPTURED_AT_NS - tenths_ago * 100_000_000;
        let ended_ns = (!state.is_pending()).then_some(started_ns);
        let entry = FlightEntry {
            group: group_name.to_owned(),
            generation: GENERATION,
            sequence,
            call,
            state,
            queued_ns: started_ns,
            started_ns: Some(started_ns),
            first_transfer_ns: None,
            ended_ns,
            moved_bytes: 0,
            tag: self.0.tag.clone(),
            error: None,
        };

        if !self.0.groups.iter().any(|group| group.name == group_name) {
            self = self.with_group(group_name, &[]);
        }
        if !entry.is_point_to_point() {
            let group =
                self.0.groups.iter_mut().find(|group| group.name == group_name).expect("joined");
            group.call_count = group.call_count.max(sequence + 1);
            if state == FlightState::Completed {
                group.last_completed_sequence = Some(sequence);
                group.completed_ns = ended_ns;
            }
        }

        self.0.entries.push(entry);
        self
    }

    fn with_completed_call(
        self,
        group_name: &str,
        sequence: u64,
        call: FlightCall,
        tenths_ago: u64,
    ) -> Self {
        self.with_call(group_name, sequence, call, FlightState::Completed, tenths_ago)
    }

    fn with_pending_call(
        self,
        group_name: &str,
        sequence: u64,
        call: FlightCall,
        tenths_ago: u64,
    ) -> Self {
        self.with_call(group_name, sequence, call, FlightState::Started, tenths_ago)
    }

    /// Adds a call that failed half a second after it began.
    fn with_failed_call(
        self,
        group_name: &str,
        sequence: u64,
        call: FlightCall,
        reason: &str,
    ) -> Self {
        let mut log = self.with_call(group_name, sequence, call, FlightState::Failed, 5);
        let entry = log.0.entries.last_mut().expect("just written");
        entry.ended_ns = Some(CAPTURED_AT_NS);
        log.0.exit_reason = Some(reason.to_owned());
        log
    }

    fn with_generation(mut self, generation: u64) -> Self {
        self.0.generation = Generation(generation);
        self
    }
}

/// Returns the findings as text. `logs` has one entry per rank: its log, or the reason why it is
/// missing.
fn diagnose(logs: Vec<Result<FlightLogBuilder, &str>>) -> Vec<String> {
    findings_for(logs).iter().map(ToString::to_string).collect()
}

fn findings_for(logs: Vec<Result<FlightLogBuilder, &str>>) -> Vec<Finding> {
    let ranks: Vec<RankFlight> = logs
        .into_iter()
        .enumerate()
        .map(|(rank, log)| RankFlight {
            rank: Rank(rank as u32),
            worker: None,
            host: String::new(),
            source: FlightSource::Live,
            missing_reason: log
                .as_ref()
                .err()
                .map(|reason| (*reason).to_owned())
                .unwrap_or_default(),
            log: log.ok().map(|log| log.0),
        })
        .collect();
    compare_logs(GENERATION, &ranks)
}

/// Returns the diagnosis when ranks 0, 2 and 3 wait in call #118, and rank 1 reports `rank_1_log`.
fn diagnose_with_three_waiting(rank_1_log: Result<FlightLogBuilder, &'static str>) -> Vec<String> {
    let waiting_log = |rank| {
        let log =
            log_for(rank, "step 17 reduce").with_completed_call("data", 117, all_reduce(1024), 33);
        Ok(log.with_pending_call("data", 118, all_reduce(1024), 32))
    };
    diagnose(vec![waiting_log(0), rank_1_log, waiting_log(2), waiting_log(3)])
}

#[test]
fn reports_a_rank_that_computes_while_others_wait() {
    let late_log =
        log_for(1, "step 17 backward").with_completed_call("data", 117, all_reduce(1024), 32);
    assert_eq!(
        diagnose_with_three_waiting(Ok(late_log)),
        ["group `data`: ranks 0, 2, 3 have waited in #118 all-reduce f32 × 1024 (sum) for 3.2 s; \
          rank 1 is behind: it completed #117 3.2 s ago and is in no call (tag: step 17 backward)"]
    );
}

#[test]
fn a_rank_without_a_log_is_the_first_suspect() {
    assert_eq!(
        diagnose_with_three_waiting(Err("no response within 2 s")),
        [
            "rank 1 has no flight log: no response within 2 s",
            "group `data`: ranks 0, 2, 3 have waited in #118 all-reduce f32 × 1024 (sum) for 3.2 \
             s; rank 1 has no flight log"
        ]
    );
}

#[test]
fn rank_from_an_older_generation_is_reported_but_not_compared() {
    let stale_log = log_for(1, "step 3")
        .with_completed_call("data", 500, all_reduce(1024), 1)
        .with_generation(3);
    assert_eq!(
        diagnose_with_three_waiting(Ok(stale_log)),
        [
            "rank 1 is in generation 3, but the job is in generation 4",
            "group `data`: ranks 0, 2, 3 have waited in #118 all-reduce f32 × 1024 (sum) for 3.2 \
             s; rank 1 has no flight log"
        ]
    );
}

#[test]
fn reports_a_rank_that_has_made_no_calls() {
    assert_eq!(
        diagnose_with_three_waiting(Ok(log_for(1, "reading data"))),
        ["group `data`: ranks 0, 2, 3 have waited in #118 all-reduce f32 × 1024 (sum) for 3.2 s; \
          rank 1 is behind: it has completed no call and is in no call (tag: reading data)"]
    );
}

#[test]
fn reports_both_sides_of_the_first_mismatched_call() {
    let mismatched_log = log_for(1, "step 17")
        .with_completed_call("data", 117, all_reduce(1024), 33)
        .with_pending_call("data", 118, barrier(), 31);
    assert_eq!(
        diagnose_with_three_waiting(Ok(mismatched_log)),
        [
            "group `data`: call #118 differs between the ranks: ranks 0, 2, 3 called all-reduce f32 × \
          1024 (sum), rank 1 called barrier; all ranks must make the same calls in the same order"
        ]
    );
}

#[test]
fn a_rank_that_waits_in_another_group_is_followed_there() {
    // Ranks 0 and 1 make up one `tensor` group, 2 and 3 another one of the same name.
    let waiting_in_data = |rank, members: &[u32]| {
        let log = log_for(rank, "step 2").with_group("tensor", members).with_completed_call(
            "tensor",
            9,
            barrier(),
            50,
        );
        Ok(log.with_completed_call("data", 7, barrier(), 41).with_pending_call(
            "data",
            8,
            all_reduce(64),
            40,
        ))
    };
    let stuck_log = log_for(1, "step 2 layer 3")
        .with_group("tensor", &[0, 1])
        .with_completed_call("tensor", 9, barrier(), 50)
        .with_completed_call("data", 7, barrier(), 41)
        .with_pending_call("tensor", 10, all_reduce(8), 39);
    let logs = vec![
        waiting_in_data(0, &[0, 1]),
        Ok(stuck_log),
        waiting_in_data(2, &[2, 3]),
        waiting_in_data(3, &[2, 3]),
    ];

    assert_eq!(
        diagnose(logs),
        [
            "group `data`: ranks 0, 2, 3 have waited in #8 all-reduce f32 × 64 (sum) for 4.0 s; \
             rank 1 is behind: it completed #7 4.1 s ago and has been in `tensor` #10 all-reduce \
             f32 × 8 (sum) for 3.9 s (tag: step 2 layer 3)",
            "group `tensor`: rank 1 has waited in #10 all-reduce f32 × 8 (sum) for 3.9 s; rank 0 \
             is behind: it completed #9 5.0 s ago and has been in `data` #8 all-reduce f32 × 64 \
             (sum) for 4.0 s (tag: step 2)",
            "group `tensor`: no rank is in a call; ranks 2, 3 have completed #9"
        ]
    );
}

#[test]
fn the_suspect_is_the_end_of_a_chain_of_waits() {
    // Ranks 0 and 1 wait for 2 and 3, and 2 waits for 3.
    let waiting_in_data = |rank| Ok(log_for(rank, "").with_pending_call("data", 0, barrier(), 40));
    let blocked_log = || {
        Ok(log_for(2, "").with_group("tensor", &[2, 3]).with_pending_call(
            "tensor",
            0,
            barrier(),
            40,
        ))
    };
    let recv_call = point_to_point("recv", 6, FlightDetail::From(2));

    for hung_log in [log_for(3, ""), log_for(3, "").with_pending_call("stages", 0, recv_call, 40)] {
        let findings =
            findings_for(vec![waiting_in_data(0), waiting_in_data(1), blocked_log(), Ok(hung_log)]);
        assert_eq!(find_suspect(&findings), Some(Rank(3)), "{findings:?}");
        let evidence_text = best_evidence(&findings, Some(Rank(3))).expect("a finding").to_string();
        assert!(evidence_text.contains("rank 3 is behind"), "{evidence_text}");
    }
}

#[test]
fn reports_the_lagging_rank_when_ranks_are_in_different_calls() {
    let ahead_log = log_for(0, "").with_completed_call("data", 4, barrier(), 9).with_pending_call(
        "data",
        5,
        barrier(),
        8,
    );
    let lagging_log = log_for(1, "")
        .with_completed_call("data", 3, barrier(), 12)
        .with_pending_call("data", 4, barrier(), 11);
    assert_eq!(
        diagnose(vec![Ok(ahead_log), Ok(lagging_log)]),
        [
            "group `data`: rank 0 has waited in #5 barrier for 0.8 s; rank 1 is behind: it \
             completed #3 1.2 s ago and has been in `data` #4 barrier for 1.1 s",
            "group `data`: rank 1 has been in #4 barrier for 1.1 s; rank 0 has completed it"
        ]
    );
}

#[test]
fn describes_ranks_that_are_computing_or_transferring() {
    let computing_log = |rank| Ok(log_for(rank, "").with_completed_call("data", 6, barrier(), 5));
    let leading_log = log_for(2, "").with_completed_call("data", 7, barrier(), 1);
    assert_eq!(
        diagnose(vec![computing_log(0), computing_log(1), Ok(leading_log)]),
        ["group `data`: no rank is in a call; ranks 0, 1 have completed #6, rank 2 has completed \
          #7"]
    );

    let transferring_log =
        |rank| Ok(log_for(rank, "").with_call("data", 6, barrier(), FlightState::Moving, 5));
    assert_eq!(
        diagnose(vec![transferring_log(0), transferring_log(1)]),
        ["group `data`: all 2 ranks have been in #6 barrier for 0.5 s"]
    );

    assert_eq!(diagnose(vec![Ok(log_for(0, "")), Ok(log_for(1, ""))]), [""; 0]);
}

#[test]
fn distinguishes_unsent_from_in_flight_messages() {
    let recv = point_to_point("recv", 10, FlightDetail::From(0));
    let waiting_log = log_for(1, "stage 1").with_pending_call("pipeline", 5, recv.clone(), 30);
    let computing_log = log_for(0, "stage 0 forward").with_completed_call(
        "pipeline",
        4,
        point_to_point("send", 10, FlightDetail::To(1)),
        35,
    );
    assert_eq!(
        diagnose(vec![Ok(computing_log), Ok(waiting_log)]),
        [
            "group `pipeline`: rank 1 has waited in #5 recv f32 × 10 from rank 0 for 3.0 s; rank 0 is \
          behind: it completed #4 3.5 s ago and is in no call (tag: stage 0 forward)"
        ]
    );

    let sender_log = log_for(0, "").with_completed_call(
        "pipeline",
        5,
        point_to_point("send", 10, FlightDetail::To(1)),
        2,
    );
    let waiting_log = log_for(1, "").with_pending_call("pipeline", 5, recv, 30);
    assert_eq!(
        diagnose(vec![Ok(sender_log), Ok(waiting_log)]),
        [
            "group `pipeline`: rank 1 has been in #5 recv f32 × 10 from rank 0 for 3.0 s; rank 0 has \
          completed it"
        ]
    );
}

#[test]
fn send_recv_mismatch_is_reported_with_global_ranks() {
    // Peers are given as indexes into the group, so `To(1)` is global rank 3.
    let sender_log = log_for(1, "").with_group("pipeline", &[1, 3]);
    let sender_log = sender_log.with_pending_call(
        "pipeline",
        0,
        point_to_point("send", 10, FlightDetail::To(1)),
        3,
    );
    let receiver_log = log_for(3, "").with_group("pipeline", &[1, 3]);
    let receiver_log = receiver_log.with_pending_call(
        "pipeline",
        0,
        point_to_point("recv", 11, FlightDetail::From(0)),
        3,
    );
    let idle = |rank| Ok(log_for(rank, ""));

    assert_eq!(
        diagnose(vec![idle(0), Ok(sender_log), idle(2), Ok(receiver_log)]),
        [
            "group `pipeline`: call #0 differs between the ranks: rank 1 called send f32 × 10 to \
             rank 3, rank 3 called recv f32 × 11 from rank 1; all ranks must make the same calls \
             in the same order",
            "group `pipeline`: rank 1 has been in #0 send f32 × 10 to rank 3 for 0.3 s",
            "group `pipeline`: rank 3 has been in #0 recv f32 × 11 from rank 1 for 0.3 s"
        ]
    );
}

#[test]
fn reports_a_killed_rank_and_the_failures_it_caused() {
    let survivor = |rank, reason| {
        let log = log_for(rank, "step 9 reduce").with_completed_call("data", 40, barrier(), 30);
        Ok(log.with_failed_call("data", 41, all_reduce(16), reason))
    };
    let logs = vec![
        survivor(0, "lost r1"),
        Err("killed by signal 9 (SIGKILL); it left no log"),
        survivor(2, "lost r1"),
        survivor(3, "r0 failed"),
    ];

    assert_eq!(
        diagnose(logs),
        [
            "rank 1 has no flight log: killed by signal 9 (SIGKILL); it left no log",
            "group `data`: ranks 0, 2, 3 failed in #41 all-reduce f32 × 16 (sum) after 0.5 s; rank \
             1 has no flight log",
            "ranks 0, 2 ended: lost r1",
            "rank 3 ended: r0 failed"
        ]
    );
}

#[test]
fn inconsistent_logs_do_not_panic() {
    let inconsistent_log = log_for(0, "")
        .with_group("data", &[7, 9])
        .with_call("data", u64::MAX - 1, barrier(), FlightState::Queued, 0)
        .with_pending_call("data", 3, point_to_point("send", 1, FlightDetail::To(u32::MAX)), 0);
    assert!(!diagnose(vec![Ok(inconsistent_log), Err("gone")]).is_empty());
    assert!(diagnose(Vec::new()).is_empty());
}
