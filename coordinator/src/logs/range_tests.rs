//! Tests log queries against logs with gaps and damaged files. Every selection must be consistent
//! with the full log.

use api::config::StoreSection;
use api::protocol::session::{LogLine, LogStream};
use api::{Generation, Name, Rank, pb};
use chaos::Random;
use store::{Store, keys};
use tokio::sync::mpsc;

use crate::logs::WindowLine;
use crate::logs::log_history::History;
use crate::logs::selection::Selection;
use crate::logs::task_lines::TaskLines;

/// A generation and a rank.
type Task = (u64, u32);

/// The log of a job with two generations and two ranks.
struct Log {
    folder: tempfile::TempDir,
    store: Store,
    job: Name,
    window: Vec<WindowLine>,
}

fn line(sequence: u64, time_ms: u64) -> LogLine {
    LogLine { sequence, time_ms, stream: LogStream::Stdout, text: format!("line {sequence}") }
}

impl Log {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        Self { folder, store, job: "a".parse().expect("a name"), window: Vec::new() }
    }

    fn store(&self, (generation, rank): Task, lines: &[LogLine], is_damaged: bool) {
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

    fn remember(&mut self, (generation, rank): Task, lines: &[LogLine]) {
        let (generation, rank) = (Generation(generation), Rank(rank));
        self.window.extend(lines.iter().cloned().map(|line| WindowLine { generation, rank, line }));
    }

    async fn merge(&self, (generation, rank): Task, has_ended: bool) {
        let folder = keys::logs(&self.job, Generation(generation), Rank(rank));
        history::logs::merge(&self.store, &folder, u64::MAX, has_ended).await.expect("merged");
    }

    async fn read(&self, request: &pb::LogsRequest) -> Vec<pb::LogLine> {
        let (job, window) = (self.job.clone(), self.window.clone());
        let history = History { job, ranks: 2, generation: Generation(2), window };
        let (sink, mut lines) = mpsc::channel(1_000);
        history.replay(&self.store, &Selection::new(request).expect("valid"), &sink).await;
        std::iter::from_fn(|| lines.try_recv().ok()?.ok()).collect()
    }
}

#[tokio::test]
async fn stored_and_recent_lines_are_merged_and_gaps_are_reported() {
    let mut log = Log::new();
    log.store((1, 0), &[line(0, 10), line(1, 11)], false);
    log.store((1, 0), &[line(2, 30)], false);
    log.store((1, 1), &[line(0, 20)], false);
    log.store((1, 1), &[line(1, 21)], true);
    log.remember((1, 0), &[line(2, 30), line(3, 31), line(6, 34)]);
    log.remember((2, 0), &[line(0, 5)]);

    let seen = async |request| {
        let show = |pb::LogLine { generation, rank, sequence, stream, text, .. }| {
            let text = text.split(" missing").next().filter(|_| stream == "gap");
            format!("g{generation} r{rank} {sequence} {}", text.unwrap_or_default())
        };
        log.read(&request).await.into_iter().map(show).collect::<Vec<_>>().join("|")
    };

    // The damaged file's gap has no timestamp, so it appears where it was found.
    assert_eq!(
        seen(pb::LogsRequest::default()).await,
        "g1 r0 0 |g1 r0 1 |g1 r1 0 |g1 r1 1 later lines are|g1 r0 2 |g1 r0 3 |g1 r0 5 2 lines are|\
         g1 r0 6 |g2 r0 0 "
    );

    let search = pb::LogsRequest { patterns: vec!["e 3".into()], ..Default::default() };
    assert_eq!(seen(search).await, "g1 r1 1 later lines are|g1 r0 3 |g1 r0 5 2 lines are");
    let early = pb::LogsRequest { until_ms: Some(12), ..Default::default() };
    assert_eq!(seen(early).await, "g1 r0 0 |g1 r0 1 |g2 r0 0 ");
}

#[tokio::test]
async fn a_range_reads_only_its_files() {
    let log = Log::new();
    for first in 0..64 {
        log.store((1, 0), &[line(first, 100 + first)], first == 5 || first == 50);
    }

    let all = pb::LogsRequest::default;
    let tail = pb::LogsRequest { tail: Some(3), ..all() };
    let numbers = pb::LogsRequest { first_line: 20, last_line: Some(22), ..all() };
    let times = pb::LogsRequest { since_ms: 130, until_ms: Some(133), ..all() };
    for (request, first) in [(tail, 61), (numbers, 20), (times, 30)] {
        let lines = log.read(&request).await;
        let lines = lines.iter().filter(|line| line.starts.is_empty());
        let expected = (first..first + 3).map(|number| format!("line {number}"));
        assert!(lines.map(|line| line.text.clone()).eq(expected), "{request:?}");
    }
}

#[tokio::test]
async fn a_reader_gets_every_line_once_while_the_files_are_merged() {
    for seed in 0..10 {
        let (log, mut random) = (Log::new(), Random::new(seed));
        let upload = |first: u64| {
            log.store((1, 0), &Vec::from_iter((first..first + 3).map(|n| line(n, n))), false);
            first + 3
        };
        let mut end = (0..14).fold(0, |first, _| upload(first));

        // For even seeds, hide one file while the reader lists the folder.
        let folder = log.folder.path().join("jobs/a/logs/g1/r0");
        let (missed, aside) = (folder.join("000000000030.jsonl.zst"), folder.join("aside"));
        let [hide_file, restore_file] = [(&missed, &aside), (&aside, &missed)].map(|(from, to)| {
            move || (seed % 2 == 0).then(|| std::fs::rename(from, to).expect("moved"))
        });
        hide_file();
        let mut task =
            TaskLines::open(&log.store, &log.job, (Generation(1), Rank(0)), Vec::new()).await;
        restore_file();

        let wanted = 0..end;
        task.seek(wanted.clone());
        for number in wanted {
            if random.below(8) == 0 {
                end = upload(end);
                log.merge((1, 0), random.below(2) == 0).await;
            }
            assert_eq!(task.read().await, Some(line(number, number)), "seed {seed}");
        }
        assert_eq!(task.read().await, None);
    }
}

#[tokio::test]
async fn ranges_are_found_within_a_merged_file() {
    let log = Log::new();
    let long = |number| LogLine { text: "x".repeat(8 << 10), ..line(number, 100 + number) };
    for first in (0..100).step_by(10) {
        log.store((1, 0), &Vec::from_iter((first..first + 10).map(long)), false);
    }
    log.merge((1, 0), true).await;

    let all = pb::LogsRequest::default;
    for (request, expected) in [
        (pb::LogsRequest { tail: Some(45), ..all() }, 55..100),
        (pb::LogsRequest { first_line: 32, last_line: Some(64), ..all() }, 32..65),
        (pb::LogsRequest { since_ms: 131, until_ms: Some(133), ..all() }, 31..33),
    ] {
        let mut lines = log.read(&request).await;
        lines.retain(|line| line.starts.is_empty());
        assert_eq!(Vec::from_iter(lines.iter().map(|it| it.sequence)), Vec::from_iter(expected));
    }
}

fn sometimes(random: &mut Random, bound: u64) -> Option<u64> {
    (random.below(3) == 0).then(|| random.below(bound))
}

/// Returns a random log and every line that was printed, including lost ones.
fn random_log(random: &mut Random) -> (Log, Vec<(Task, LogLine)>) {
    let (mut log, mut printed) = (Log::new(), Vec::new());
    for task in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        let mut time_ms = 1 + random.below(20);
        let mut lines = Vec::new();
        for sequence in 0..random.below(40) {
            time_ms += random.below(3);
            lines.push(line(sequence, time_ms));
        }

        let mut start = 0;
        while start < lines.len() {
            let end = lines.len().min(start + 1 + random.below(6) as usize);
            let note = LogLine { stream: LogStream::Gap, ..lines[end - 1].clone() };
            match random.below(12) {
                // Lose these lines, unless they are the last ones: that loss would be undetectable.
                0 if end < lines.len() => {}
                1 => log.store(task, &[note], false),
                2 => log.store(task, &lines[start..end], true),
                3 if end == lines.len() => log.remember(task, &lines[start..end]),
                kind => {
                    log.store(task, &lines[start..end], false);
                    if kind == 4 {
                        log.remember(task, &lines[start..end]);
                    }
                }
            }
            start = end;
        }

        printed.extend(lines.into_iter().map(|line| (task, line)));
    }
    (log, printed)
}

fn random_request(random: &mut Random) -> pb::LogsRequest {
    let suffix_pattern = |digit| format!("{digit}$");
    pb::LogsRequest {
        rank: sometimes(random, 2).map(|rank| rank as u32),
        generation: sometimes(random, 3).unwrap_or(0),
        sequence: sometimes(random, 30).unwrap_or(0),
        end_generation: sometimes(random, 3).map(|generation| generation + 1),
        end_sequence: random.below(40),
        first_line: sometimes(random, 20).unwrap_or(0),
        last_line: sometimes(random, 45),
        since_ms: sometimes(random, 40).unwrap_or(0),
        until_ms: sometimes(random, 70),
        patterns: sometimes(random, 10).map(suffix_pattern).into_iter().collect(),
        excluded: sometimes(random, 10).map(suffix_pattern).into_iter().collect(),
        tail: sometimes(random, 15),
        ..Default::default()
    }
}

/// A reference implementation of the request's filters, ignoring `tail`.
fn selects(request: &pb::LogsRequest, task: Task, sequence: u64, time_ms: u64) -> bool {
    let ends = |digit: &String| *digit == format!("{}$", sequence % 10);
    let (generation, rank) = task;

    request.rank.is_none_or(|requested_rank| requested_rank == rank)
        && (generation, sequence) >= (request.generation.max(1), request.sequence)
        && request.end_generation.is_none_or(|end| (generation, sequence) < (end, request.end_sequence))
        && (request.first_line..=request.last_line.unwrap_or(u64::MAX)).contains(&sequence)
        && (request.since_ms..request.until_ms.unwrap_or(u64::MAX)).contains(&time_ms)
        && request.patterns.iter().all(ends)
        && !request.excluded.iter().any(ends)
}

#[tokio::test]
async fn every_selection_agrees_with_the_whole_log() {
    let task_of = |line: &pb::LogLine| (line.generation, line.rank);
    let is_gap = |line: &pb::LogLine| line.stream == "gap";
    for seed in 0..10 {
        let mut random = Random::new(seed);
        let (log, printed) = random_log(&mut random);
        let mut whole = log.read(&pb::LogsRequest::default()).await;
        whole.retain(|line| !is_gap(line));

        for round in 0..20 {
            if round == 10 {
                for task in [(1, 0), (1, 1), (2, 0), (2, 1)] {
                    log.merge(task, true).await;
                }
            }

            let request = random_request(&mut random);
            let age = |task: Task, sequence: u64, time_ms: u64| {
                (request.rank.map(|_| task.0), time_ms, task, sequence)
            };
            let age_of = |line: &pb::LogLine| age(task_of(line), line.sequence, line.time_ms);

            let mut expected = whole.clone();
            expected.retain(|line| selects(&request, task_of(line), line.sequence, line.time_ms));
            let mut ages: Vec<_> = expected.iter().map(age_of).collect();
            ages.sort_unstable();
            // The index of the tail's oldest line, if there are enough lines.
            let skipped = request.tail.and_then(|tail| ages.len().checked_sub(tail as usize));
            let is_in_tail = |age| skipped.is_none_or(|at| ages.get(at).is_some_and(|a| age >= *a));
            expected.retain(|line| is_in_tail(age_of(line)));

            let mut found = log.read(&request).await;
            if request.tail.is_some() {
                let starts = found.remove(0).starts;
                let again =
                    log.read(&pb::LogsRequest { starts, tail: None, ..request.clone() }).await;
                let kept = |line: &&pb::LogLine| !is_gap(line);
                assert!(again.iter().filter(kept).eq(&expected), "{seed}: {request:?}");
            }
            let lines: Vec<_> = found.iter().filter(|line| !is_gap(line)).cloned().collect();
            assert_eq!(lines, expected, "{seed}: {request:?}");

            // A lost line that would have been selected has a gap between its kept neighbours.
            for (task, line) in &printed {
                let kept = || whole.iter().filter(|l| task_of(l) == *task).map(|l| l.sequence);
                let after = kept().find(|sequence| *sequence >= line.sequence).unwrap_or(u64::MAX);
                let before = kept().rfind(|sequence| *sequence < line.sequence).map_or(0, |sequence| sequence + 1);
                let is_missed = after != line.sequence
                    && selects(&request, *task, line.sequence, line.time_ms)
                    && is_in_tail(age(*task, line.sequence, line.time_ms));
                let is_stated = found.iter().any(|gap| {
                    is_gap(gap) && task_of(gap) == *task && (before..after).contains(&gap.sequence)
                });
                assert!(!is_missed || is_stated, "{seed}: {task:?} {line:?}: {request:?}");
            }
        }
    }
}

#[tokio::test]
async fn pages_from_the_end_have_every_line_once_and_by_time() {
    let is_line = |line: &pb::LogLine| line.stream != "gap";
    for seed in 0..10 {
        let (log, _) = random_log(&mut Random::new(seed));
        let all = pb::LogsRequest { by_time: true, ..Default::default() };
        let mut whole = log.read(&all).await;
        whole.retain(is_line);
        assert!(whole.is_sorted_by_key(|line| line.time_ms), "{seed}");

        let (mut ends, mut found) = (Vec::new(), Vec::new());
        while found.is_empty() || !ends.is_empty() {
            let mut page = log.read(&pb::LogsRequest { ends, tail: Some(7), ..all.clone() }).await;
            ends = page.remove(0).starts;
            found.splice(..0, page);
        }

        found.retain(is_line);
        assert_eq!(found, whole, "{seed}");
    }
}

#[test]
fn a_bad_pattern_is_refused_in_one_line() {
    let cases =
        [("a(", "unclosed group"), ("\\w{900}{900}", "size limit"), (&"a".repeat(5000), "4096")];
    for (pattern, why) in cases {
        let request = pb::LogsRequest { patterns: vec![pattern.into()], ..Default::default() };
        let error = Selection::new(&request).err().expect("refused");
        assert!(error.message().contains(why) && !error.message().contains('\n'), "{error}");
    }
}
