//! Continuous batching: decides which tokens of which sequences each step computes. The scheduler
//! uses no clock and no threads. A *job* is a group of sequences submitted together.
//!
//! Sequences can join or leave the batch between any two steps. Each decoding sequence gets one
//! token per step, and prompts share a fixed prefill budget. When cache pages run out, the newest
//! sequence is preempted and later recomputed from its tokens. Nothing starves: the oldest sequence
//! always advances, and every sequence eventually becomes the oldest.

mod sequence;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Instant;

use crate::backend::{Backend, PAGE_TOKENS, SequenceChunk};
use crate::pages::PageAllocator;
use crate::sampling::{Draw, DrawError};
use sequence::Sequence;

/// A prompt with more than this many tokens remaining leaves half of the prefill budget to the
/// prompts behind it.
const LONG_PROMPT_TOKENS: usize = 1024;
/// Limit on the prompt tokens per step that are scored, meaning that their logits are computed. One
/// token's logits take up to a megabyte.
const MAX_SCORED_ROWS: usize = 32;

/// Limits on the running batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchedulerLimits {
    /// Maximum number of sequences in the batch. Must be at least 1.
    pub max_sequences: usize,
    /// Maximum number of used and cached pages. A sequence that runs alone may exceed it, and the
    /// caller must ensure that the backend has those extra pages.
    pub max_pages: usize,
}

/// Identifies a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SequenceId {
    /// The job that the sequence belongs to.
    pub job: u64,
    /// The sequence's index within the job.
    pub index: usize,
}

/// A prompt to generate from.
#[derive(Clone, Debug)]
pub struct SequenceRequest {
    /// The prompt. Must be non-empty and fit the backend's context length.
    pub tokens: Vec<u32>,
    /// See [`SequenceChunk::adapter`].
    pub adapter: Option<usize>,
    /// Whether to compute logits for every prompt token, not just the last.
    pub needs_prompt_logits: bool,
}

/// The model's prediction after one token of a sequence.
#[derive(Debug)]
pub struct LogitRow<'a> {
    /// The sequence.
    pub id: SequenceId,
    /// See [`Prediction::logits`](crate::Prediction::logits).
    pub logits: &'a mut [f32],
    /// The next token, if the backend has drawn it.
    pub drawn_token: Option<Result<u32, DrawError>>,
    /// The position of the token.
    pub position: usize,
    /// The next token, if it is still part of the prompt.
    pub next_prompt_token: Option<u32>,
    /// Number of prompt tokens served from the prefix cache.
    pub cached_tokens: usize,
    /// Number of leading tokens dropped from the context window.
    pub truncated_tokens: usize,
}

/// A snapshot of the scheduler's queues and page usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchedulerLoad {
    /// Pages of running sequences.
    pub pages_used: usize,
    /// Pages cached for later prompts with the same prefix.
    pub pages_cached: usize,
    /// Pages that are neither used nor cached.
    pub pages_free: usize,
    /// Sequences in the running batch.
    pub running: usize,
    /// Waiting sequences, including preempted ones.
    pub waiting: usize,
    /// Jobs with no sequence started yet.
    pub waiting_jobs: usize,
    /// Total number of preemptions so far.
    pub preemptions: u64,
}

/// A job's sequences that have not started yet. Never empty.
struct QueuedJob {
    id: u64,
    sequences: VecDeque<Sequence>,
    /// The arrival time, or `None` once any of the job's sequences has started.
    queued_at: Option<Instant>,
}

/// The running batch and the queues that feed it.
pub struct Scheduler {
    limits: SchedulerLimits,
    /// Normally `limits.max_sequences`, but lower after [running out of
    /// memory](Self::recover_from_oom).
    max_running: usize,
    pages: PageAllocator,
    /// Ordered from oldest to newest.
    running: Vec<Sequence>,
    /// Ordered from oldest to newest, and all newer than the running sequences. Admitted before any
    /// queued job.
    preempted: VecDeque<Sequence>,
    /// Admitted round-robin, one sequence at a time, so that a large job does not block small ones.
    jobs: VecDeque<QueuedJob>,
    preemptions: u64,
}

impl Scheduler {
    /// Creates a scheduler for a backend whose cache is empty.
    pub fn new(limits: SchedulerLimits) -> Self {
        Self {
            limits,
            max_running: limits.max_sequences,
            pages: PageAllocator::default(),
            running: Vec::new(),
            preempted: VecDeque::new(),
            jobs: VecDeque::new(),
            preemptions: 0,
        }
    }

    /// Raises the page limit to at least `pages`.
    pub fn raise_page_limit(&mut self, pages: usize) {
        self.limits.max_pages = self.limits.max_pages.max(pages);
    }

    /// Queues a job's sequences. The job ID must be new.
    pub fn enqueue(&mut self, job: u64, requests: Vec<SequenceRequest>, now: Instant) {
        if self.is_idle() {
            self.max_running = self.limits.max_sequences;
        }

        let sequences = requests
            .into_iter()
            .enumerate()
            .map(|(index, request)| Sequence::new(SequenceId { job, index }, request));
        let sequences: VecDeque<Sequence> = sequences.collect();
        if !sequences.is_empty() {
            self.jobs.push_back(QueuedJob { id: job, sequences, queued_at: Some(now) });
        }
    }

    /// Restarts a sequence that has just finished, using the tokens in `request`. The sequence goes
    /// ahead of all queued jobs.
    pub fn resume(&mut self, id: SequenceId, request: SequenceRequest) {
        self.preempted.push_front(Sequence::new(id, request));
    }

    /// Cancels all sequences of a job.
    pub fn cancel(&mut self, job: u64) {
        self.jobs.retain(|queued_job| queued_job.id != job);
        self.preempted.retain(|sequence| sequence.id.job != job);
        for mut sequence in self.running.extract_if(.., |sequence| sequence.id.job == job) {
            sequence.release_pages(&mut self.pages);
        }
    }

    /// Removes and returns the jobs that arrived by `cutoff` and have not started.
    pub fn expire(&mut self, cutoff: Instant) -> Vec<u64> {
        let mut expired_jobs = Vec::new();
        self.jobs.retain(|job| {
            let is_expired = job.queued_at.is_some_and(|queued_at| queued_at <= cutoff);
            expired_jobs.extend(is_expired.then_some(job.id));
            !is_expired
        });
        expired_jobs
    }

    /// Recovers from a step that unwound because memory ran out, by halving the batch size until
    /// the scheduler is idle. If only one sequence was running, returns its job for the caller to
    /// cancel.
    pub fn recover_from_oom(&mut self) -> Option<u64> {
        let failed_job = (self.running.len() == 1).then(|| self.running[0].id.job);
        self.max_running = match failed_job {
            Some(_) => self.limits.max_sequences,
            None => (self.running.len() / 2).max(1),
        };

        while !self.running.is_empty() {
            self.preempt_newest();
        }
        // Clear the prefix cache: the failed step had added pages to it that were never written.
        self.pages = PageAllocator::default();
        failed_job
    }

    /// Returns whether no sequence is running or waiting.
    pub fn is_idle(&self) -> bool {
        self.running.is_empty() && self.preempted.is_empty() && self.jobs.is_empty()
    }

    /// Returns the current queue lengths and page usage.
    pub fn load(&self) -> SchedulerLoad {
        let pages_used = self.pages.used_count();
        let pages_cached = self.pages.cached_count();
        let queued_sequences: usize = self.jobs.iter().map(|job| job.sequences.len()).sum();
        SchedulerLoad {
            pages_used,
            pages_cached,
            pages_free: self.limits.max_pages.saturating_sub(pages_used + pages_cached),
            running: self.running.len(),
            waiting: self.preempted.len() + queued_sequences,
            waiting_jobs: self.jobs.iter().filter(|job| job.queued_at.is_some()).count(),
            preemptions: self.preemptions,
        }
    }

    /// Runs one step and returns its number of sequences. `choose_token` is called once for each of
    /// a sequence's rows, in order, and returns the next token or `None` to finish the sequence. A
    /// sequence that outgrows the context window continues with the window's last half.
    /// `plan_draw` lets the backend [draw](Backend::predict) a sequence's next token.
    pub fn step(
        &mut self,
        backend: &mut dyn Backend,
        plan_draw: &dyn Fn(SequenceId) -> Option<Draw>,
        choose_token: &mut dyn FnMut(LogitRow<'_>) -> Option<u32>,
    ) -> usize {
        let token_counts = self.plan_step(backend.prefill_rows());
        let counts = token_counts.iter().copied();
        let scheduled = Vec::from_iter(self.running.iter().zip(counts).filter(|it| it.1 > 0));
        let chunks: Vec<SequenceChunk<'_>> =
            scheduled.iter().map(|(sequence, count)| sequence.next_chunk(*count)).collect();
        let batch_size = chunks.len();
        if batch_size == 0 {
            return 0;
        }

        let plan_chunk_draw = |chunk: usize| {
            let (sequence, count) = scheduled[chunk];
            (count == sequence.pending_tokens()).then(|| plan_draw(sequence.id))?
        };
        let context_length = backend.context_length();
        let mut rows = backend.predict(&chunks, &plan_chunk_draw).into_iter();
        let sequences = self.running.iter_mut().zip(token_counts);
        let continue_flags: Vec<bool> = sequences
            .map(|(sequence, count)| sequence.consume_logits(count, &mut rows, choose_token))
            .collect();

        let mut continue_flags = continue_flags.into_iter();
        self.running.retain_mut(|sequence| {
            let continues = continue_flags.next() == Some(true);
            sequence.deduplicate_pages(&mut self.pages);
            if !continues || sequence.truncate_to_context(context_length) {
                sequence.release_pages(&mut self.pages);
            }
            continues
        });
        batch_size
    }

    /// Admits sequences and allocates their pages. Returns how many tokens each running sequence
    /// computes.
    fn plan_step(&mut self, prefill_rows: usize) -> Vec<usize> {
        // A decoding sequence waits for the whole step to get its next token.
        let is_decoding = self.running.iter().any(|sequence| sequence.pending_tokens() == 1);
        let mut prefill_budget = if is_decoding { prefill_rows / 2 } else { prefill_rows };
        let mut scoring_budget = MAX_SCORED_ROWS;
        let mut token_counts = Vec::new();

        // Planning a sequence adds its full pages to the prefix cache before they are written. A
        // planned sequence must therefore run, and only unplanned ones may be preempted.
        while token_counts.len() < self.running.len() || (prefill_budget > 0 && self.admit_next()) {
            let index = token_counts.len();
            let last_index = self.running.len() - 1;
            let others_are_waiting =
                self.running[index + 1..].iter().any(|other| other.pending_tokens() > 1)
                    || !self.jobs.is_empty();

            let sequence = &mut self.running[index];
            sequence.skip_cached_prefix(&mut self.pages);
            let count = match sequence.pending_tokens() {
                1 => 1,
                pending_tokens
                    if pending_tokens > LONG_PROMPT_TOKENS
                        && others_are_waiting
                        && prefill_budget > PAGE_TOKENS =>
                {
                    sequence.prefill_len(prefill_budget / 2, scoring_budget)
                }
                _ => sequence.prefill_len(prefill_budget, scoring_budget),
            };

            let pages_needed = self.pages.used_count()
                + sequence.missing_pages(sequence.computed_tokens() + count);
            if pages_needed > self.limits.max_pages && last_index > 0 {
                self.preempt_newest();
                if index == last_index {
                    break;
                }
                continue;
            }

            if sequence.pending_tokens() > 1 {
                prefill_budget -= count;
                scoring_budget =
                    scoring_budget.saturating_sub(sequence.logit_count(count).saturating_sub(1));
            }

            sequence.allocate_pages(count, &mut self.pages, self.limits.max_pages);
            sequence.publish_full_pages(count, &mut self.pages);
            token_counts.push(count);
        }
        token_counts
    }

    /// Admits the next sequence if there are pages for all its tokens. Later sequences never skip
    /// ahead.
    fn admit_next(&mut self) -> bool {
        let first_queued = || self.jobs.front()?.sequences.front();
        let Some(next_sequence) = self.preempted.front().or_else(first_queued) else {
            return false;
        };

        // Reserve one extra token per sequence, so that the new one is not preempted immediately.
        let reserved_pages =
            self.running.iter().map(|other| other.missing_pages(other.token_count() + 1));
        let pages_needed = || {
            self.pages.used_count()
                + reserved_pages.sum::<usize>()
                + next_sequence.pages_to_admit(&self.pages)
        };
        let has_capacity =
            self.running.len() < self.max_running && pages_needed() <= self.limits.max_pages;
        if !has_capacity && !self.running.is_empty() {
            return false;
        }

        let next_sequence = self.preempted.pop_front().or_else(|| {
            let mut job = self.jobs.pop_front()?;
            let next_sequence = job.sequences.pop_front();
            if !job.sequences.is_empty() {
                self.jobs.push_back(QueuedJob { queued_at: None, ..job });
            }
            next_sequence
        });
        self.running.extend(next_sequence);
        true
    }

    fn preempt_newest(&mut self) {
        if let Some(mut sequence) = self.running.pop() {
            sequence.release_pages(&mut self.pages);
            self.preempted.push_front(sequence);
            self.preemptions += 1;
        }
    }
}
