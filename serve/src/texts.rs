//! The bodies that a language model is answering: its events become their pieces.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use algorithms::{Draft, Event, Writer};
use inference::Load;
use tokio::sync::mpsc::UnboundedSender;

use crate::metrics::Metrics;
use crate::queue::{Piece, Refusal, Shared};

/// Release a4043d3 ended a chat without `max_tokens` after so many tokens.
const FORMER_CHAT_TOKENS: u32 = 512;

/// The texts of one body.
pub(crate) struct TextJob {
    pub(crate) drafts: Vec<Draft>,
    pub(crate) caller: Caller,
}

/// Who waits for the texts of a body.
pub(crate) struct Caller {
    /// Unbounded, so that a slow reader delays nobody. The tokens of a body are limited.
    pub(crate) pieces: UnboundedSender<Piece>,
    pub(crate) wants_parts: bool,
    pub(crate) came: Instant,
    /// Texts that have not ended.
    pub(crate) open: usize,
    /// For each text, whether it is a chat without `max_tokens`.
    pub(crate) is_unlimited: Vec<bool>,
}

impl Caller {
    pub(crate) fn refuse(self, refusal: Refusal) {
        // If the receiver is gone, nobody needs to know.
        let _ = self.pieces.send(Piece::Failed(refusal));
    }
}

/// The jobs that a writer has.
pub(crate) struct Texts {
    callers: BTreeMap<u64, Caller>,
    jobs_ever: u64,
    wait_max: Duration,
    metrics: Arc<Metrics>,
    /// What the metrics have been told. Several models can share them.
    reported: Load,
    has_logged_long_chat: bool,
}

impl Texts {
    pub(crate) fn new(wait_max: Duration, metrics: Arc<Metrics>) -> Self {
        let reported = Load::default();
        Self {
            callers: BTreeMap::new(),
            jobs_ever: 0,
            wait_max,
            metrics,
            reported,
            has_logged_long_chat: false,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.callers.is_empty()
    }

    /// Takes the new jobs, drops those whose callers have left, and computes one step. It
    /// unwinds if the GPU fails.
    pub(crate) fn step(&mut self, writer: &mut Writer, shared: &Shared) {
        for TextJob { drafts, caller } in shared.take_texts() {
            self.jobs_ever += 1;
            match writer.add(self.jobs_ever, drafts, caller.came) {
                Ok(()) => drop(self.callers.insert(self.jobs_ever, caller)),
                Err((at, error)) => caller.refuse(Refusal::Mistake { at, error }),
            }
        }
        for (job, _) in self.callers.extract_if(.., |_, caller| caller.pieces.is_closed()) {
            writer.cancel(job);
        }
        let began = Instant::now();
        match cuda::catch(|| writer.step(&mut |id, event| self.tell(id.job, id.at, event))) {
            Ok(0) => {}
            Ok(size) => self.metrics.batch(size),
            Err(error @ cuda::Error::OutOfMemory { .. }) => {
                if let Some(job) = writer.retreat() {
                    eprintln!("cluster: warning: a request was refused: {error}");
                    self.refuse(job, Refusal::Gpu(error));
                }
            }
            Err(error) => error.raise(),
        }
        // After the step, so that every job has had the chance to join.
        let late = began.checked_sub(self.wait_max).map(|time| writer.expire(time));
        for job in late.unwrap_or_default() {
            self.refuse(job, Refusal::Waited(self.wait_max));
        }
        shared.set_waiting_texts(writer.state().waiting_jobs);
        self.report(writer.state());
    }

    fn tell(&mut self, job: u64, at: usize, event: Event) {
        let Some(caller) = self.callers.get_mut(&job) else { return };
        let piece = match event {
            Event::Begun => return self.metrics.first_token(caller.came.elapsed()),
            Event::Failed(error) => return self.refuse(job, Refusal::Mistake { at, error }),
            Event::Part(_) if !caller.wants_parts => return,
            Event::Part(part) => Piece::Part { at, part },
            Event::End(written) => {
                self.metrics.written(&written);
                let is_long_chat = written.tokens > FORMER_CHAT_TOKENS
                    && caller.is_unlimited.get(at) == Some(&true);
                if is_long_chat && !self.has_logged_long_chat {
                    self.has_logged_long_chat = true;
                    eprintln!(
                        "cluster: a chat without `max_tokens` got {} tokens; release a4043d3 stopped at \
                         {FORMER_CHAT_TOKENS}: send `max_tokens` to limit the response",
                        written.tokens
                    );
                }
                caller.open -= 1;
                Piece::End { at, written: *written }
            }
        };
        // A caller who has left is noticed before the next step.
        let _ = caller.pieces.send(piece);
        if caller.open == 0 {
            self.callers.remove(&job);
        }
    }

    fn refuse(&mut self, job: u64, refusal: Refusal) {
        if let Some(caller) = self.callers.remove(&job) {
            caller.refuse(refusal);
        }
    }

    /// The model has failed.
    pub(crate) fn refuse_all(&mut self, refusal: &Refusal) {
        let callers = std::mem::take(&mut self.callers);
        callers.into_values().for_each(|caller| caller.refuse(refusal.clone()));
    }

    pub(crate) fn report(&mut self, load: Load) {
        self.metrics.load(std::mem::replace(&mut self.reported, load), load);
    }
}

impl Drop for Texts {
    fn drop(&mut self) {
        self.report(Load { preemptions: self.reported.preemptions, ..Load::default() });
    }
}
