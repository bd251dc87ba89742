//! Tests the scheduler with a mock backend whose logits hash the sequence's cached contents.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use super::*;

fn mix(state: u64, value: u64) -> u64 {
    let mixed = (state ^ value).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 29)
}

struct TestRng(u64);

impl TestRng {
    fn next_below(&mut self, bound: usize) -> usize {
        self.0 = mix(self.0, 7);
        (self.0 >> 20) as usize % bound
    }
}

#[derive(Default)]
struct HashBackend {
    context_length: usize,
    /// For each slot of each page, the hash of the sequence up to that position.
    cache: BTreeMap<u32, [u64; PAGE_TOKENS]>,
    /// Larger batches simulate running out of memory.
    max_sequences: Option<usize>,
    computed_rows: usize,
    logits: Vec<f32>,
}

impl HashBackend {
    fn new(context_length: usize) -> Self {
        Self { context_length, ..Self::default() }
    }

    fn slot(&mut self, chunk: &SequenceChunk<'_>, position: usize) -> &mut u64 {
        &mut self.cache.entry(chunk.pages[position / PAGE_TOKENS]).or_default()
            [position % PAGE_TOKENS]
    }
}

fn prefix_hashes(adapter: Option<usize>, tokens: &[u32]) -> impl Iterator<Item = u64> {
    tokens.iter().scan(adapter.map_or(0, |index| index as u64 + 100), |hash, token| {
        *hash = mix(*hash, u64::from(*token));
        Some(*hash)
    })
}

fn logit_from_hashes(hashes: impl Iterator<Item = u64>) -> f32 {
    (hashes.fold(0, mix) >> 40) as f32
}

impl Backend for HashBackend {
    fn vocab_size(&self) -> usize {
        1
    }

    fn context_length(&self) -> usize {
        self.context_length
    }

    fn page_bytes(&self) -> usize {
        1
    }

    fn reserve_cache(&mut self, _: usize, _: usize) {}

    fn page_count(&self) -> usize {
        usize::MAX
    }

    fn step(&mut self, chunks: &[SequenceChunk<'_>]) -> &mut [f32] {
        if self.max_sequences.is_some_and(|max_sequences| chunks.len() > max_sequences) {
            resume_unwind(Box::new(()));
        }

        let mut writers = BTreeMap::new();
        for (index, chunk) in chunks.iter().enumerate() {
            assert!(chunk.position + chunk.tokens.len() <= self.context_length);
            for (position, token) in (chunk.position..).zip(chunk.tokens) {
                let writer = writers.insert(chunk.pages[position / PAGE_TOKENS], index);
                assert!(writer.is_none_or(|writer| writer == index));
                *self.slot(chunk, position) = match position {
                    0 => prefix_hashes(chunk.adapter, &[*token]).sum(),
                    _ => mix(*self.slot(chunk, position - 1), u64::from(*token)),
                };
                self.computed_rows += 1;
            }
        }

        self.logits.clear();
        for chunk in chunks {
            let end = chunk.position + chunk.tokens.len();
            for last in end - chunk.logit_rows..end {
                let logit =
                    logit_from_hashes((0..=last).map(|position| *self.slot(chunk, position)));
                self.logits.push(logit);
            }
        }
        assert!(self.logits.len() <= chunks.len() + MAX_SCORED_ROWS);
        &mut self.logits
    }
}

/// Picks from only two tokens, so that completions also produce identical pages.
fn token_from_logit(logit: f32) -> u32 {
    logit as u32 % 2
}

/// Computes a sequence's logits without batching or caching.
fn reference_logits(
    request: &SequenceRequest,
    completion_len: usize,
    context_length: usize,
) -> Vec<f32> {
    let mut tokens = request.tokens.clone();
    let logit_after = |tokens: &[u32]| logit_from_hashes(prefix_hashes(request.adapter, tokens));
    let scored_lengths = (1..tokens.len()).filter(|_| request.needs_prompt_logits);
    let mut logits: Vec<f32> =
        scored_lengths.map(|length| logit_after(&tokens[..length])).collect();

    for _ in 0..completion_len {
        logits.push(logit_after(&tokens));
        tokens.push(token_from_logit(logit_after(&tokens)));
        if tokens.len() > context_length {
            tokens.drain(..tokens.len() - context_length / 2);
        }
    }
    logits
}

/// Drives a scheduler and checks the logits that each sequence receives.
struct TestHarness {
    scheduler: Scheduler,
    backend: HashBackend,
    start_time: Instant,
    /// The logits that each unfinished sequence has yet to receive.
    expected_logits: BTreeMap<SequenceId, VecDeque<f32>>,
    cached_tokens: BTreeMap<SequenceId, usize>,
    finished_ids: Vec<SequenceId>,
}

impl TestHarness {
    fn new(max_sequences: usize, max_pages: usize, backend: HashBackend) -> Self {
        let scheduler = Scheduler::new(SchedulerLimits { max_sequences, max_pages });
        let start_time = Instant::now();
        let (expected_logits, cached_tokens, finished_ids) = Default::default();
        Self { scheduler, backend, start_time, expected_logits, cached_tokens, finished_ids }
    }

    /// Queues a job. Job `n` arrives at second `n`.
    fn add_job(&mut self, job: u64, requests: Vec<SequenceRequest>, completion_len: usize) {
        for (index, request) in requests.iter().enumerate() {
            self.expected_logits.insert(
                SequenceId { job, index },
                reference_logits(request, completion_len, self.backend.context_length).into(),
            );
        }
        self.scheduler.enqueue(job, requests, self.start_time + Duration::from_secs(job));
    }

    fn cancel(&mut self, job: u64) {
        self.scheduler.cancel(job);
        self.expected_logits.retain(|id, _| id.job != job);
    }

    /// Runs a step and returns the jobs that received logits.
    fn step(&mut self) -> BTreeSet<u64> {
        let mut jobs = BTreeSet::new();
        let batch_size = self.scheduler.step(&mut self.backend, &|_| None, &mut |row| {
            let expected = self.expected_logits.get_mut(&row.id).expect("it has not ended");
            assert_eq!(expected.pop_front(), Some(row.logits[0]), "{:?}", row.id);
            self.cached_tokens.insert(row.id, row.cached_tokens);
            jobs.insert(row.id.job);

            if expected.is_empty() {
                self.expected_logits.remove(&row.id);
                self.finished_ids.push(row.id);
                return None;
            }
            Some(row.next_prompt_token.unwrap_or(token_from_logit(row.logits[0])))
        });

        assert!(batch_size > 0 || self.scheduler.is_idle(), "it is stuck");
        assert!(batch_size <= self.scheduler.limits.max_sequences);
        jobs
    }

    fn run_until_idle(&mut self) {
        while !self.scheduler.is_idle() {
            self.step();
        }
        assert!(self.expected_logits.is_empty(), "a sequence was lost");
        assert_eq!(self.scheduler.load().pages_used, 0, "a page has leaked");
    }
}

fn request_for(tokens: impl IntoIterator<Item = u32>) -> SequenceRequest {
    SequenceRequest {
        tokens: tokens.into_iter().collect(),
        adapter: None,
        needs_prompt_logits: false,
    }
}

#[test]
fn random_requests_match_unbatched_results_and_leak_no_pages() {
    // (context length, sequence limit, page limit). With 5 pages, some sequences must run alone.
    let cases = [(96, 8, 14), (96, 32, 200), (96, 4, 5), (40, 6, 9)];
    let extreme_cases = [(1300, 8, 170), (7, 3, 2)];
    for (seed, (context_length, max_sequences, max_pages)) in
        cases.into_iter().chain(extreme_cases).enumerate()
    {
        let mut rng = TestRng(seed as u64);
        let mut harness =
            TestHarness::new(max_sequences, max_pages, HashBackend::new(context_length));
        for job in 0..if context_length < 100 { 1000 } else { 60 } {
            // Prompts of the same family share a prefix of random length.
            let prompt_family = rng.next_below(3);
            let divergence_point = rng.next_below(2 * context_length);
            let tokens = (0..=rng.next_below(context_length))
                .map(|index| (index * prompt_family + index / (divergence_point + 1)) as u32);
            let adapter = rng.next_below(3).checked_sub(1);
            let needs_prompt_logits = rng.next_below(8) == 0;
            let request = SequenceRequest { adapter, needs_prompt_logits, ..request_for(tokens) };
            harness.add_job(job, vec![request; 1 + rng.next_below(3)], 1 + rng.next_below(40));

            for _ in 0..rng.next_below(30) {
                harness.step();
                let load = harness.scheduler.load();
                assert!(load.pages_used <= max_pages || load.running == 1, "{load:?}");
                assert_eq!(load.running + load.waiting, harness.expected_logits.len());
            }

            if rng.next_below(3) == 0 {
                harness.cancel(job.saturating_sub(rng.next_below(4) as u64));
            }
        }

        harness.run_until_idle();
        let pages_written = harness.backend.cache.len();
        assert!(pages_written <= max_pages.max(context_length.div_ceil(PAGE_TOKENS)));
        let load = harness.scheduler.load();
        // Every case with few pages must have caused preemptions, unless a sequence fits in one
        // page.
        assert!(
            load.preemptions > 0 || max_pages > 14 || context_length < PAGE_TOKENS,
            "{seed}: {load:?}"
        );
    }
}

#[test]
fn a_prefix_is_computed_once_for_each_adapter() {
    for length in [100, 2004] {
        let mut harness = TestHarness::new(8, 1000, HashBackend::new(4096));
        let prompt = request_for(0..length as u32);
        harness.add_job(0, vec![prompt.clone(); 3], 1);
        harness.add_job(1, vec![prompt.clone()], 1);
        harness.run_until_idle();
        harness.add_job(2, vec![prompt.clone(), SequenceRequest { adapter: Some(0), ..prompt }], 1);
        harness.run_until_idle();

        // The prompt is computed in full twice: with and without the adapter. The other four
        // sequences compute only the 4 tokens after the last full page.
        assert_eq!(
            harness.backend.computed_rows,
            2 * length + 4 * 4,
            "all compute their last page"
        );
        assert_eq!(harness.cached_tokens.values().sum::<usize>(), 4 * (length - 4));
        assert_eq!(harness.scheduler.load().pages_cached, 2 * (length / PAGE_TOKENS));
    }
}

#[test]
fn eviction_starts_at_the_end_of_the_least_recently_used_prefix() {
    let mut harness = TestHarness::new(1, 7, HashBackend::new(64));
    // Each prompt has 33 tokens, so two full pages (32 tokens) can be cached.
    for (job, first_token) in [0, 100, 0, 200, 0, 100].into_iter().enumerate() {
        harness.add_job(job as u64, vec![request_for(first_token..first_token + 33)], 1);
        harness.run_until_idle();
    }
    assert_eq!(Vec::from_iter(harness.cached_tokens.into_values()), [0, 0, 32, 0, 32, 32]);

    let mut harness = TestHarness::new(1, 4, HashBackend::new(64));
    for (job, first_token) in [0, 100, 0].into_iter().enumerate() {
        harness.add_job(job as u64, vec![request_for(first_token..first_token + 33)], 1);
        harness.run_until_idle();
    }
    assert_eq!(Vec::from_iter(harness.cached_tokens.into_values()), [0, 0, 16]);
}

#[test]
fn long_prompt_blocks_neither_decoding_nor_short_prompts() {
    let mut harness = TestHarness::new(8, 1000, HashBackend::new(4096));
    harness.add_job(0, vec![request_for(0..3)], 100);
    harness.step();

    harness.add_job(1, vec![request_for(9..4000)], 1);
    harness.add_job(2, vec![request_for(5..50)], 1);
    assert_eq!(harness.step(), [0, 2].into());

    while harness.finished_ids.len() < 2 {
        let rows_before = harness.backend.computed_rows;
        assert!(harness.step().contains(&0));
        assert!(
            harness.backend.computed_rows - rows_before
                <= 1 + crate::backend::DEFAULT_PREFILL_ROWS / 2
        );
    }
    harness.run_until_idle();
}

#[test]
fn jobs_run_round_robin_and_only_unstarted_jobs_expire() {
    let mut harness = TestHarness::new(1, 10, HashBackend::new(64));
    harness.add_job(0, vec![request_for(0..3); 3], 1);
    harness.step();

    (1..4).for_each(|job| harness.add_job(job, vec![request_for(0..3)], 1));
    assert_eq!(harness.scheduler.load().waiting_jobs, 3);
    assert_eq!(harness.scheduler.expire(harness.start_time + Duration::from_secs(1)), [1]);

    harness.cancel(1);
    harness.run_until_idle();
    assert_eq!(Vec::from_iter(harness.finished_ids.iter().map(|id| id.job)), [0, 0, 2, 3, 0]);
}

#[test]
fn a_large_request_is_not_overtaken_by_small_ones() {
    let mut harness = TestHarness::new(8, 8, HashBackend::new(128));
    for job in 0..40 {
        harness.add_job(job, vec![request_for(job as u32..if job == 5 { 120 } else { 45 })], 6);
        harness.step();
    }
    harness.run_until_idle();
    assert_eq!(harness.finished_ids[5].job, 5);
}

#[test]
fn out_of_memory_fails_only_a_sequence_running_alone() {
    for (max_sequences, expected) in [(2, vec![]), (0, vec![0, 1, 2, 3, 4])] {
        let mut harness = TestHarness::new(
            8,
            99,
            HashBackend { max_sequences: Some(max_sequences), ..HashBackend::new(64) },
        );
        (0..5).for_each(|job| harness.add_job(job, vec![request_for(0..40)], 9));

        let mut failed_jobs = Vec::new();
        while !harness.scheduler.is_idle() {
            if catch_unwind(AssertUnwindSafe(|| harness.step())).is_err()
                && let Some(job) = harness.scheduler.recover_from_oom()
            {
                harness.cancel(job);
                failed_jobs.push(job);
            }
        }

        harness.run_until_idle();
        assert_eq!(failed_jobs, expected);
    }
}
