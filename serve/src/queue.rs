//! The bounded queue between connections and the one thread that computes.
//!
//! A *job* is one body's requests on their way to answers. It waits here until some of its requests
//! are computed, and then waits here again for the others, behind jobs that arrived meanwhile. So
//! no body blocks the model. `compute` takes the jobs. Texts are tokenised first, on other threads,
//! and then wait in the scheduler of the language model.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use algorithms::{
    Adapter, GenerateInput, Part, Predictor, Reader, Request, RequestError, Response, Written,
};
use api::config::ServeSection;
use api::lock;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::compute::Compute;
use crate::metrics::Metrics;
use crate::texts::{Caller, TextJob};

/// Bodies that are tokenised at once. More would take the processors from the model.
const READERS_MAX: usize = 4;

/// Why a job has no answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The caller's mistake.
    Mistake {
        /// Which request of the body, from 0.
        at: usize,
        /// What is wrong with it.
        error: RequestError,
    },
    /// It names an adapter that has been removed; the text says so.
    Removed(String),
    /// The model failed while it computed this job.
    Broken,
    /// Another engine failed on this job, and goes on; the text says why.
    Failed(String),
    /// The GPU failed or had too little memory for this job.
    Gpu(cuda::Error),
    /// The server stopped before the job's turn.
    Closed,
    /// Too many jobs wait.
    Full,
    /// None of its texts has begun in this time.
    Waited(Duration),
}

/// Answers in the order of the requests, or why there are none.
pub type Answer = Result<Vec<Response>, Refusal>;

/// A piece of streamed answers.
#[derive(Debug)]
pub enum Piece {
    /// Some more of a text.
    Part {
        /// Which text of the body, from 0.
        at: usize,
        /// What is new.
        part: Part,
    },
    /// The end of a text.
    End {
        /// Which text of the body, from 0.
        at: usize,
        /// All of it.
        written: Written,
    },
    /// No more pieces come, for any text.
    Failed(Refusal),
}

/// How the computing thread batches.
#[derive(Clone, Debug)]
pub struct QueueOptions {
    /// Most requests computed together.
    pub batch_max: usize,
    /// The other settings.
    pub section: ServeSection,
}

impl QueueOptions {
    /// The model of a learner reads one body at a time.
    pub fn of(section: &ServeSection, is_learned: bool) -> Self {
        let batch_max = if is_learned { 1 } else { section.batch_max.max(1) as usize };
        Self { batch_max, section: section.clone() }
    }
}

/// Hands requests to the computing thread, which ends when this is dropped and its texts are written.
pub struct Queue {
    shared: Arc<Shared>,
    reader: Option<Arc<Reader>>,
    reading: Arc<Semaphore>,
}

impl Queue {
    /// Starts the computing thread around a model.
    pub fn start(
        mut predictor: Box<dyn Predictor>,
        options: QueueOptions,
        metrics: Arc<Metrics>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            changed: Condvar::new(),
            queue_max: options.section.queue_max.max(1) as usize,
            broken: CancellationToken::new(),
            broken_reason: OnceLock::new(),
        });
        let reader = predictor.writer().map(|writer| Arc::clone(writer.reader()));
        let compute = Compute::new(predictor, Arc::clone(&shared), options, metrics);
        std::thread::Builder::new().name("predict".into()).spawn(move || compute.run())?;
        Ok(Self { shared, reader, reading: Arc::new(Semaphore::new(READERS_MAX)) })
    }

    /// What a language model knows of tokens, templates and adapters.
    pub fn reader(&self) -> Option<&Reader> {
        self.reader.as_deref()
    }

    /// Computes requests, together with others. `share` is what their body holds of the byte
    /// budget. Dropping the future abandons the job.
    pub async fn ask(&self, requests: Vec<Request>, share: OwnedSemaphorePermit) -> Answer {
        let is_text = matches!(requests.first(), Some(Request::Generate(_)));
        let Some(reader) = self.reader.as_ref().filter(|_| is_text) else {
            let (reply, answer) = oneshot::channel();
            let requests = requests.into_iter();
            let job = Job { requests, answers: Vec::new(), reply, _share: share };
            self.shared.add(|state| state.arrived.push_back(job))?;
            return answer.await.unwrap_or(Err(Refusal::Broken));
        };
        let inputs = requests.into_iter().enumerate().map(|(at, request)| {
            request.into_text().map_err(|error| Refusal::Mistake { at, error })
        });
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        let mut answers = vec![None; inputs.len()];
        let mut pieces = self.write(reader, inputs, false).await?;
        while let Some(piece) = pieces.recv().await {
            match piece {
                Piece::Part { .. } => {}
                Piece::End { at, written } => answers[at] = Some(Response::Text(written)),
                Piece::Failed(refusal) => return Err(refusal),
            }
        }
        answers.into_iter().collect::<Option<_>>().ok_or(Refusal::Broken)
    }

    /// Generates texts piece by piece. It returns when the first piece is there, so that a refusal
    /// can still be a status. Dropping the future or the stream ends the generation.
    pub async fn stream(
        &self,
        inputs: Vec<GenerateInput>,
        share: OwnedSemaphorePermit,
    ) -> Result<BoxStream<'static, Piece>, Refusal> {
        let Some(reader) = &self.reader else {
            // The model says what it takes instead.
            let refused = self.ask(inputs.into_iter().map(Request::Generate).collect(), share);
            return Err(refused.await.err().unwrap_or(Refusal::Broken));
        };
        let mut pieces = self.write(reader, inputs, true).await?;
        let first = match pieces.recv().await {
            Some(Piece::Failed(refusal)) => return Err(refusal),
            first => first.ok_or(Refusal::Broken)?,
        };
        let rest = stream::poll_fn(move |context| {
            let _held = &share;
            pieces.poll_recv(context)
        });
        Ok(stream::iter([first]).chain(rest).boxed())
    }

    async fn write(
        &self,
        reader: &Arc<Reader>,
        inputs: Vec<GenerateInput>,
        wants_parts: bool,
    ) -> Result<mpsc::UnboundedReceiver<Piece>, Refusal> {
        let removed = |input: &GenerateInput| match &input.adapter {
            Adapter::Named(name) => reader.removed_adapter(name),
            Adapter::Default => None,
        };
        if let Some(message) = inputs.iter().find_map(removed) {
            return Err(Refusal::Removed(message));
        }
        let is_unlimited = inputs.iter().map(|input| input.is_unlimited).collect();
        let (came, reader) = (Instant::now(), Arc::clone(reader));
        let read = self.prepare(move || reader.read(inputs)).await?;
        let drafts = read.map_err(|(at, error)| Refusal::Mistake { at, error })?;
        let (pieces, receiver) = mpsc::unbounded_channel();
        let caller = Caller { pieces, wants_parts, came, open: drafts.len(), is_unlimited };
        if !drafts.is_empty() {
            self.shared.add(|state| state.texts.push(TextJob { drafts, caller }))?;
        }
        Ok(receiver)
    }

    /// Does slow work for a request on another thread, unless the queue is full anyway.
    pub(crate) async fn prepare<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        self.shared.add(|_| ())?;
        let turn = Arc::clone(&self.reading).acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        // The model is not harmed by a panic of its tokenizer.
        done.await.map_err(|error| {
            let error = RequestError::Invalid(format!("the request cannot be read: {error}"));
            Refusal::Mistake { at: 0, error }
        })
    }

    /// Jobs waiting now.
    pub fn depth(&self) -> usize {
        lock(&self.shared.state).depth()
    }

    /// Cancelled when the model fails.
    pub fn broken(&self) -> &CancellationToken {
        &self.shared.broken
    }

    /// How the model failed, if it did.
    pub fn broken_reason(&self) -> Option<&str> {
        self.shared.broken_reason.get().map(String::as_str)
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.shared.close();
    }
}

/// One body's requests on their way to answers.
pub(crate) struct Job {
    requests: std::vec::IntoIter<Request>,
    answers: Vec<Response>,
    reply: oneshot::Sender<Answer>,
    /// Given back when the job is dropped.
    _share: OwnedSemaphorePermit,
}

impl Job {
    /// Requests not yet taken, in order.
    pub(crate) fn waiting(&self) -> &[Request] {
        self.requests.as_slice()
    }

    /// Takes the next requests.
    pub(crate) fn take(&mut self, count: usize) -> impl Iterator<Item = Request> {
        self.requests.by_ref().take(count)
    }

    /// Whether the caller is gone.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
    }

    /// Adds the results of computed requests. Returns the job if it has more requests; the first
    /// mistake ends it.
    pub(crate) fn absorb(mut self, results: Vec<Result<Response, RequestError>>) -> Option<Self> {
        for result in results {
            match result {
                Ok(answer) => self.answers.push(answer),
                Err(error) => {
                    let at = self.answers.len();
                    self.refuse(Refusal::Mistake { at, error });
                    return None;
                }
            }
        }
        if !self.waiting().is_empty() {
            return Some(self);
        }
        let answers = std::mem::take(&mut self.answers);
        self.finish(Ok(answers));
        None
    }

    /// Ends the job without answers.
    pub(crate) fn refuse(self, refusal: Refusal) {
        self.finish(Err(refusal));
    }

    fn finish(self, answer: Answer) {
        // If the receiver is gone, the answer is dropped.
        let _ = self.reply.send(answer);
    }
}

/// What connections and the computing thread share.
pub(crate) struct Shared {
    state: Mutex<State>,
    /// Something arrived, or the queue closed.
    changed: Condvar,
    queue_max: usize,
    broken: CancellationToken,
    broken_reason: OnceLock<String>,
}

#[derive(Default)]
struct State {
    /// New jobs, which are not checked yet.
    arrived: VecDeque<Job>,
    /// Checked jobs, some of them partly computed, in the order in which they are computed.
    ready: VecDeque<Job>,
    /// Texts that the language model has not taken yet.
    texts: Vec<TextJob>,
    /// Jobs that it has taken, but not begun.
    waiting_texts: usize,
    closed: bool,
}

impl State {
    fn depth(&self) -> usize {
        self.arrived.len() + self.ready.len() + self.texts.len() + self.waiting_texts
    }

    fn forget_abandoned(&mut self) {
        self.texts.retain(|job| !job.caller.pieces.is_closed());
        self.arrived.retain(|job| !job.is_abandoned());
        self.ready.retain(|job| !job.is_abandoned());
    }
}

impl Shared {
    /// Calls `push` if there is room for a job.
    fn add(&self, push: impl FnOnce(&mut State)) -> Result<(), Refusal> {
        let mut state = lock(&self.state);
        if state.closed {
            return Err(Refusal::Closed);
        }
        if state.depth() >= self.queue_max {
            state.forget_abandoned();
        }
        if state.depth() >= self.queue_max {
            return Err(Refusal::Full);
        }
        push(&mut state);
        self.changed.notify_one();
        Ok(())
    }

    fn close(&self) {
        lock(&self.state).closed = true;
        self.changed.notify_one();
    }

    /// Waits for a job; false when the queue is closed.
    pub(crate) fn wait(&self) -> bool {
        let idle = |state: &mut State| state.depth() == 0 && !state.closed;
        let state = self.changed.wait_while(lock(&self.state), idle);
        !state.unwrap_or_else(PoisonError::into_inner).closed
    }

    /// Waits for an arrival until the deadline; whether there is one.
    pub(crate) fn wait_for_arrival(&self, deadline: Instant) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        let idle = |state: &mut State| state.arrived.is_empty() && !state.closed;
        let waited = self.changed.wait_timeout_while(lock(&self.state), left, idle);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        !state.arrived.is_empty() && !state.closed
    }

    /// The next new job.
    pub(crate) fn next_arrived(&self) -> Option<Job> {
        lock(&self.state).arrived.pop_front()
    }

    /// The new texts. They count as waiting until [`Self::set_waiting_texts`].
    pub(crate) fn take_texts(&self) -> Vec<TextJob> {
        let mut state = lock(&self.state);
        state.waiting_texts += state.texts.len();
        std::mem::take(&mut state.texts)
    }

    pub(crate) fn set_waiting_texts(&self, jobs: usize) {
        lock(&self.state).waiting_texts = jobs;
    }

    /// Queues a job for computing. It had a place in the queue before, so the queue exceeds its
    /// bound by the jobs of one batch at most.
    pub(crate) fn ready(&self, job: Job) {
        lock(&self.state).ready.push_back(job);
    }

    /// Calls `work` with the checked jobs, without those whose caller has left.
    pub(crate) fn with_ready<T>(&self, work: impl FnOnce(&mut VecDeque<Job>) -> T) -> T {
        let mut state = lock(&self.state);
        state.ready.retain(|job| !job.is_abandoned());
        work(&mut state.ready)
    }

    /// The model failed, and nothing more is computed. Waiting jobs must be refused after this.
    pub(crate) fn set_broken(&self, reason: String) {
        tracing::error!(reason, "the model failed");
        let _ = self.broken_reason.set(reason);
        self.close();
        self.broken.cancel();
    }

    /// Refuses all waiting jobs.
    pub(crate) fn refuse_all(&self) {
        self.close();
        let jobs: Vec<Job> = {
            let mut state = lock(&self.state);
            let State { arrived, ready, .. } = &mut *state;
            arrived.drain(..).chain(ready.drain(..)).collect()
        };
        jobs.into_iter().for_each(|job| job.refuse(Refusal::Closed));
        self.take_texts().into_iter().for_each(|job| job.caller.refuse(Refusal::Closed));
    }
}
