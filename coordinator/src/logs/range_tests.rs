//! Tests log queries against logs with damaged files and *gaps* (placeholders for lost lines).
//! Every query result must be consistent with the full log.

use api::config::StoreSection;
use api::protocol::session::{LogLine, LogStream};
use api::{Generation, Name, Rank, pb};
use chaos::Random;
use store::{Store, keys};
use tokio::sync::mpsc;

use crate::logs::WindowLine;
use crate::logs::log_history::LogHistory;
use crate::logs::selection::LogFilter;
use crate::logs::task_lines::TaskLogReader;

/// A generation (one start of the job's ranks) and a rank.
type TaskKey = (u64, u32);

/// The log of a job with two generations and two ranks.
struct TestLog {
    folder: tempfile::TempDir,
    store: Store,
    job: Name,
    window: Vec<WindowLine>,
}

fn line(sequence: u64, time_ms: u64) -> LogLine {
    LogLine { sequence, time_ms, stream: LogStream::Stdout, text: format!("line {sequence}") }
}

impl TestLog {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        Self { folder, store, job: "a".parse().expect("a name"), window: Vec::new() }
    }

    fn write_file(&self, (generation, rank): TaskKey, lines: &[LogLine], is_damaged: bool) {
        let json = |line| serde_json::to_string(line).expect("serialises") + "\n";
        let text: String = lines.iter().map(json).collect();
        let mut bytes = zstd::encode_all(text.as_bytes(), 1).expect("compresses");
        bytes[0] ^= u8::from(is_damaged);

        let key = keys::logs(&self.job, Generation(generation), Rank(rank));
        let folder = self.folder.path().join(key);
        std::fs::create_dir_all(&folder).expect("creates");
        std::fs::write(folder.join(format!("{:012}.jsonl.zst", lines[0].sequence)), bytes)
            .expect("writes");
    }

    fn add_to_window(&mut self, (generation, rank): TaskKey, lines: &[LogLine]) {
        let generation = Generation(generation);
        let rank = Rank(rank);
        self.window.extend(lines.iter().cloned().map(|line| WindowLine { generation, rank, line }));
    }

    async fn merge(&self, (generation, rank): TaskKey, has_ended: bool) {
        let folder = keys::logs(&self.job, Generation(generation), Rank(rank));
        history::logs::merge(&self.store, &folder, u64::MAX, has_ended).await.expect("merged");
    }

    async fn read(&self, request: &pb::LogsRequest) -> Vec<pb::LogLine> {
        let job = self.job.clone();
        let window = self.window.clone();
        let history = LogHistory { job, rank_count: 2, generation: Generation(2), window };
        let (sink, mut lines) = mpsc::channel(1_000);
        history.replay(&self.store, &LogFilter::new(request).expect("valid"), &sink).await;
        std::iter::from_fn(|| lines.try_recv().ok()?.ok()).collect()
    }
}

#[tokio::test]
async fn stored_and_recent_lines_are_merged_and_gaps_are_reported() {
    let mut log = TestLog::new();
    log.write_file((1, 0), &[line(0, 10), line(1, 11)], false);
    log.write_file((1, 0), &[line(2, 30)], false);
    log.write_file((1, 1), &[line(0, 20)], false);
    // `true` damages this file.
    log.write_file((1, 1), &[line(1, 21)], true);
    log.add_to_window((1, 0), &[line(2, 30), line(3, 31), line(6, 34)]);
    log.add_to_window((2, 0), &[line(0, 5)]);

    let summarize = async |request| {
        let format_line = |pb::LogLine { generation, rank, sequence, stream, text, .. }| {
            let text = text.split(" missing").next().filter(|_| stream == "gap");
            format!("g{generation} r{rank} {sequence} {}", text.unwrap_or_default())
        };
        log.read(&request).await.into_iter().map(format_line).collect::<Vec<_>>().join("|")
    };

    // The damaged file's gap has no timestamp, so it appears where it was found.
    assert_eq!(
        summarize(pb::LogsRequest::default()).await,
        "g1 r0 0 |g1 r0 1 |g1 r1 0 |g1 r1 1 later lines are|g1 r0 2 |g1 r0 3 |g1 r0 5 2 lines are|\
         g1 r0 6 |g2 r0 0 "
    );

    let search = pb::LogsRequest { patterns: vec!["e 3".into()], ..Default::default() };
    assert_eq!(summarize(search).await, "g1 r1 1 later lines are|g1 r0 3 |g1 r0 5 2 lines are");
    let until_request = pb::LogsRequest { until_ms: Some(12), ..Default::default() };
    assert_eq!(summarize(until_request).await, "g1 r0 0 |g1 r0 1 |g2 r0 0 ");
}

#[tokio::test]
async fn a_range_reads_only_its_files() {
    let log = TestLog::new();
    for first in 0..64 {
        log.write_file((1, 0), &[line(first, 100 + first)], first == 5 || first == 50);
    }

    let base_request = pb::LogsRequest::default;
    let tail = pb::LogsRequest { tail: Some(3), ..base_request() };
    let by_line_number = pb::LogsRequest { first_line: 20, last_line: Some(22), ..base_request() };
    let by_time_range = pb::LogsRequest { since_ms: 130, until_ms: Some(133), ..base_request() };
    for (request, first) in [(tail, 61), (by_line_number, 20), (by_time_range, 30)] {
        let lines = log.read(&request).await;
        // Skip a tail's first message, which holds only the start positions.
        let lines = lines.iter().filter(|line| line.starts.is_empty());
        let expected = (first..first + 3).map(|number| format!("line {number}"));
        assert!(lines.map(|line| line.text.clone()).eq(expected), "{request:?}");
    }
}

#[tokio::test]
async fn a_reader_gets_every_line_once_while_the_files_are_merged() {
    for seed in 0..10 {
        let log = TestLog::new();
        let mut rng = Random::new(seed);
        let upload = |first: u64| {
            log.write_file((1, 0), &Vec::from_iter((first..first + 3).map(|n| line(n, n))), false);
            first + 3
        };
        let mut end = (0..14).fold(0, |first, _| upload(first));

        // For even seeds, hide one file while the reader lists the folder.
        let folder = log.folder.path().join("jobs/a/logs/g1/r0");
        let original_path = folder.join("000000000030.jsonl.zst");
        let hidden_path = folder.join("aside");
        let [hide_file, restore_file] =
            [(&original_path, &hidden_path), (&hidden_path, &original_path)].map(|(from, to)| {
                move || (seed % 2 == 0).then(|| std::fs::rename(from, to).expect("moved"))
            });
        hide_file();
        let mut task =
            TaskLogReader::open(&log.store, &log.job, Generation(1), Rank(0), Vec::new()).await;
        restore_file();

        let sequences = 0..end;
        task.seek(sequences.clone());
        for number in sequences {
            if rng.below(8) == 0 {
                end = upload(end);
                log.merge((1, 0), rng.below(2) == 0).await;
            }
            assert_eq!(task.read().await, Some(line(number, number)), "seed {seed}");
        }
        assert_eq!(task.read().await, None);
    }
}

#[tokio::test]
async fn ranges_are_found_within_a_merged_file() {
    let log = TestLog::new();
    let long_line = |number| LogLine { text: "x".repeat(8 << 10), ..line(number, 100 + number) };
    for first in (0..100).step_by(10) {
        log.write_file((1, 0), &Vec::from_iter((first..first + 10).map(long_line)), false);
    }
    log.merge((1, 0), true).await;

    let base_request = pb::LogsRequest::default;
    for (request, expected) in [
        (pb::LogsRequest { tail: Some(45), ..base_request() }, 55..100),
        (pb::LogsRequest { first_line: 32, last_line: Some(64), ..base_request() }, 32..65),
        (pb::LogsRequest { since_ms: 131, until_ms: Some(133), ..base_request() }, 31..33),
    ] {
        let mut lines = log.read(&request).await;
        lines.retain(|line| line.starts.is_empty());
        assert_eq!(Vec::from_iter(lines.iter().map(|it| it.sequence)), Vec::from_iter(expected));
    }
}

fn random_optional(rng: &mut Random, bound: u64) -> Option<u64> {
    (rng.below(3) == 0).then(|| rng.below(bound))
}

/// Returns a random log and every line that was printed, including lost ones.
fn random_log(rng: &mut Random) -> (TestLog, Vec<(TaskKey, LogLine)>) {
    let mut log = TestLog::new();
    let mut printed_lines = Vec::new();
    for task in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        let mut time_ms = 1 + rng.below(20);
        let mut lines = Vec::new();
        for sequence in 0..rng.below(40) {
            time_ms += rng.below(3);
            lines.push(line(sequence, time_ms));
        }

        let mut start = 0;
        while start < lines.len() {
            let end = lines.len().min(start + 1 + rng.below(6) as usize);
            let gap_line = LogLine { stream: LogStream::Gap, ..lines[end - 1].clone() };
            match rng.below(12) {
                // Lose these lines, unless they are the last ones: that loss would be undetectable.
                0 if end < lines.len() => {}
                1 => log.write_file(task, &[gap_line], false),
                2 => log.write_file(task, &lines[start..end], true),
                3 if end == lines.len() => log.add_to_window(task, &lines[start..end]),
                case => {
                    log.write_file(task, &lines[start..end], false);
                    if case == 4 {
                        log.add_to_window(task, &lines[start..end]);
                    }
                }
            }
            start = end;
        }

        printed_lines.extend(lines.into_iter().map(|line| (task, line)));
    }
    (log, printed_lines)
}

fn random_request(rng: &mut Random) -> pb::LogsRequest {
    let suffix_pattern = |digit| format!("{digit}$");
    pb::LogsRequest {
        rank: random_optional(rng, 2).map(|rank| rank as u32),
        generation: random_optional(rng, 3).unwrap_or(0),
        sequence: random_optional(rng, 30).unwrap_or(0),
        end_generation: random_optional(rng, 3).map(|generation| generation + 1),
        end_sequence: rng.below(40),
        first_line: random_optional(rng, 20).unwrap_or(0),
        last_line: random_optional(rng, 45),
        since_ms: random_optional(rng, 40).unwrap_or(0),
        until_ms: random_optional(rng, 70),
        patterns: random_optional(rng, 10).map(suffix_pattern).into_iter().collect(),
        excluded: random_optional(rng, 10).map(suffix_pattern).into_iter().collect(),
        tail: random_optional(rng, 15),
        ..Default::default()
    }
}

/// A reference implementation of the request's filters, ignoring `tail`.
fn is_selected(request: &pb::LogsRequest, task: TaskKey, sequence: u64, time_ms: u64) -> bool {
    let ends_with_digit = |digit: &String| *digit == format!("{}$", sequence % 10);
    let (generation, rank) = task;

    request.rank.is_none_or(|requested_rank| requested_rank == rank)
        && (generation, sequence) >= (request.generation.max(1), request.sequence)
        && request
            .end_generation
            .is_none_or(|end| (generation, sequence) < (end, request.end_sequence))
        && (request.first_line..=request.last_line.unwrap_or(u64::MAX)).contains(&sequence)
        && (request.since_ms..request.until_ms.unwrap_or(u64::MAX)).contains(&time_ms)
        && request.patterns.iter().all(ends_with_digit)
        && !request.excluded.iter().any(ends_with_digit)
}

#[tokio::test]
async fn every_selection_agrees_with_the_whole_log() {
    let task_of = |line: &pb::LogLine| (line.generation, line.rank);
    let is_gap = |line: &pb::LogLine| line.stream == "gap";
    for seed in 0..10 {
        let mut rng = Random::new(seed);
        let (log, printed_lines) = random_log(&mut rng);
        let mut full_log = log.read(&pb::LogsRequest::default()).await;
        full_log.retain(|line| !is_gap(line));

        for round in 0..20 {
            if round == 10 {
                for task in [(1, 0), (1, 1), (2, 0), (2, 1)] {
                    log.merge(task, true).await;
                }
            }

            let request = random_request(&mut rng);
            let sort_key = |task: TaskKey, sequence: u64, time_ms: u64| {
                (request.rank.map(|_| task.0), time_ms, task, sequence)
            };
            let sort_key_of =
                |line: &pb::LogLine| sort_key(task_of(line), line.sequence, line.time_ms);

            let mut expected = full_log.clone();
            expected
                .retain(|line| is_selected(&request, task_of(line), line.sequence, line.time_ms));
            let mut sort_keys: Vec<_> = expected.iter().map(sort_key_of).collect();
            sort_keys.sort_unstable();
            // The index of the tail's oldest line, if there are enough lines.
            let tail_start =
                request.tail.and_then(|tail| sort_keys.len().checked_sub(tail as usize));
            let is_in_tail = |sort_key| {
                tail_start.is_none_or(|at| sort_keys.get(at).is_some_and(|a| sort_key >= *a))
            };
            expected.retain(|line| is_in_tail(sort_key_of(line)));

            let mut actual = log.read(&request).await;
            if request.tail.is_some() {
                let starts = actual.remove(0).starts;
                let reread_lines =
                    log.read(&pb::LogsRequest { starts, tail: None, ..request.clone() }).await;
                let is_real_line = |line: &&pb::LogLine| !is_gap(line);
                assert!(
                    reread_lines.iter().filter(is_real_line).eq(&expected),
                    "{seed}: {request:?}"
                );
            }
            let lines: Vec<_> = actual.iter().filter(|line| !is_gap(line)).cloned().collect();
            assert_eq!(lines, expected, "{seed}: {request:?}");

            // If a lost line would have been selected, the result must have a gap between the
            // surviving lines around it.
            for (task, line) in &printed_lines {
                let stored_sequences = || {
                    full_log.iter().filter(|line| task_of(line) == *task).map(|line| line.sequence)
                };
                let gap_end = stored_sequences()
                    .find(|sequence| *sequence >= line.sequence)
                    .unwrap_or(u64::MAX);
                let gap_start = stored_sequences()
                    .rfind(|sequence| *sequence < line.sequence)
                    .map_or(0, |sequence| sequence + 1);
                let is_lost = gap_end != line.sequence
                    && is_selected(&request, *task, line.sequence, line.time_ms)
                    && is_in_tail(sort_key(*task, line.sequence, line.time_ms));
                let is_reported = actual.iter().any(|gap| {
                    is_gap(gap)
                        && task_of(gap) == *task
                        && (gap_start..gap_end).contains(&gap.sequence)
                });
                assert!(!is_lost || is_reported, "{seed}: {task:?} {line:?}: {request:?}");
            }
        }
    }
}

#[tokio::test]
async fn backward_pagination_returns_every_line_once_in_time_order() {
    let is_line = |line: &pb::LogLine| line.stream != "gap";
    for seed in 0..10 {
        let (log, _) = random_log(&mut Random::new(seed));
        let base_request = pb::LogsRequest { by_time: true, ..Default::default() };
        let mut full_log = log.read(&base_request).await;
        full_log.retain(is_line);
        assert!(full_log.is_sorted_by_key(|line| line.time_ms), "{seed}");

        let mut ends = Vec::new();
        let mut actual = Vec::new();
        while actual.is_empty() || !ends.is_empty() {
            let mut page =
                log.read(&pb::LogsRequest { ends, tail: Some(7), ..base_request.clone() }).await;
            ends = page.remove(0).starts;
            actual.splice(..0, page);
        }

        actual.retain(is_line);
        assert_eq!(actual, full_log, "{seed}");
    }
}

#[test]
fn invalid_pattern_gives_a_one_line_error() {
    let cases =
        [("a(", "unclosed group"), ("\\w{900}{900}", "size limit"), (&"a".repeat(5000), "4096")];
    for (pattern, reason) in cases {
        let request = pb::LogsRequest { patterns: vec![pattern.into()], ..Default::default() };
        let error = LogFilter::new(&request).err().expect("refused");
        assert!(error.message().contains(reason) && !error.message().contains('\n'), "{error}");
    }
}
