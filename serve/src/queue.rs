//! The bounded queue between connections and the single compute thread.
//!
//! A *job* holds the requests of one HTTP body. After each batch, an unfinished job goes to the
//! back of the queue, so no body can monopolize the model. Text prompts are tokenized on other
//! threads first, and then wait in the language model's scheduler.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use algorithms::{
    AdapterSelection, Completion, CompletionDelta, GenerateInput, InferenceRequest,
    InferenceResponse, Predictor, RequestError, RequestPreprocessor,
};
use api::config::ServeSection;
use api::lock;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::compute::ComputeLoop;
use crate::generation_jobs::{GenerationClient, GenerationJob};
use crate::metrics::ServerMetrics;

/// Kept low, because tokenizing competes with the model for CPUs.
const MAX_CONCURRENT_TOKENIZATIONS: usize = 4;

/// Why a job produced no responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InferenceError {
    /// The client sent an invalid request.
    InvalidRequest {
        /// The request's zero-based position in the body.
        index: usize,
        /// The validation error.
        error: RequestError,
    },
    /// The request names an adapter that has been removed. Holds the message.
    AdapterRemoved(String),
    /// The model failed while it computed this job.
    ModelFailed,
    /// An external engine failed on this job but is still running. Holds the message.
    EngineFailed(String),
    /// The GPU failed or had too little memory for this job.
    Gpu(cuda::Error),
    /// The server stopped before the job's turn.
    Closed,
    /// Too many jobs are waiting.
    QueueFull,
    /// None of the job's generations started within this time.
    QueueTimeout(Duration),
}

/// A job's responses, in request order.
pub type JobResult = Result<Vec<InferenceResponse>, InferenceError>;

/// An event in a streamed response. A *generation* is one completion of one prompt.
#[derive(Debug)]
pub enum StreamEvent {
    /// New output for one generation.
    Chunk {
        /// The generation's zero-based position in the body.
        index: usize,
        /// The output since the previous chunk.
        part: CompletionDelta,
    },
    /// A generation has finished.
    Finished {
        /// The generation's zero-based position in the body.
        index: usize,
        /// The complete output.
        completion: Completion,
    },
    /// The job failed, and no more events follow.
    Failed(InferenceError),
}

/// Batching settings for the compute thread.
#[derive(Clone, Debug)]
pub struct QueueOptions {
    /// The maximum number of requests computed together.
    pub max_batch_size: usize,
    /// The other settings.
    pub config: ServeSection,
}

impl QueueOptions {
    /// Derives the options. A learner (a built-in algorithm for tables, sentences or time series)
    /// handles one whole body at a time, so its batch size is 1.
    pub fn from_config(config: &ServeSection, is_learner: bool) -> Self {
        let max_batch_size = if is_learner { 1 } else { config.batch_limit(ServeSection::BATCH) };
        Self { max_batch_size, config: config.clone() }
    }
}

/// Submits requests to the compute thread. Once this is dropped, the thread finishes its
/// generations and exits.
pub struct InferenceQueue {
    shared: Arc<SharedQueue>,
    reader: Option<Arc<RequestPreprocessor>>,
    tokenizer_permits: Arc<Semaphore>,
}

impl InferenceQueue {
    /// Starts the compute thread for a model.
    pub fn start(
        mut predictor: Box<dyn Predictor>,
        options: QueueOptions,
        metrics: Arc<ServerMetrics>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(SharedQueue {
            state: Mutex::default(),
            changed: Condvar::new(),
            max_depth: options.config.queue_max.max(1) as usize,
            failure_signal: CancellationToken::new(),
            failure_reason: OnceLock::new(),
        });

        let preprocessor =
            predictor.text_generator().map(|generator| Arc::clone(generator.preprocessor()));
        let compute = ComputeLoop::new(predictor, Arc::clone(&shared), options, metrics);
        std::thread::Builder::new().name("predict".into()).spawn(move || compute.run())?;
        Ok(Self {
            shared,
            reader: preprocessor,
            tokenizer_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_TOKENIZATIONS)),
        })
    }

    /// Returns a language model's tokenizer, chat template and adapters.
    pub fn reader(&self) -> Option<&RequestPreprocessor> {
        self.reader.as_deref()
    }

    /// Computes requests, batched with those of other clients. `memory_permit` counts their body
    /// towards the limit on buffered bytes. Dropping the future abandons the job.
    pub async fn predict(
        &self,
        requests: Vec<InferenceRequest>,
        memory_permit: OwnedSemaphorePermit,
    ) -> JobResult {
        let is_text = matches!(requests.first(), Some(InferenceRequest::Generate(_)));
        let Some(preprocessor) = self.reader.as_ref().filter(|_| is_text) else {
            let (reply, result) = oneshot::channel();
            let requests = requests.into_iter();
            let job = InferenceJob {
                requests,
                responses: Vec::new(),
                reply,
                _memory_permit: memory_permit,
            };
            self.shared.try_push(|state| state.new_jobs.push_back(job))?;
            return result.await.unwrap_or(Err(InferenceError::ModelFailed));
        };

        let inputs = requests.into_iter().enumerate().map(|(index, request)| {
            request
                .into_generate_input()
                .map_err(|error| InferenceError::InvalidRequest { index, error })
        });
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;

        let mut responses = vec![None; inputs.len()];
        let mut events = self.submit_generation(preprocessor, inputs, false).await?;
        while let Some(event) = events.recv().await {
            match event {
                StreamEvent::Chunk { .. } => {}
                StreamEvent::Finished { index, completion } => {
                    responses[index] = Some(InferenceResponse::Text(completion))
                }
                StreamEvent::Failed(error) => return Err(error),
            }
        }

        responses.into_iter().collect::<Option<_>>().ok_or(InferenceError::ModelFailed)
    }

    /// Streams generations. Waits for the first event, so that a rejection can still set the HTTP
    /// status. Dropping the future or the stream cancels them.
    pub async fn stream(
        &self,
        inputs: Vec<GenerateInput>,
        memory_permit: OwnedSemaphorePermit,
    ) -> Result<BoxStream<'static, StreamEvent>, InferenceError> {
        let Some(preprocessor) = &self.reader else {
            // Submit anyway, so that the model's error explains which inputs it accepts.
            let prediction = self.predict(
                inputs.into_iter().map(InferenceRequest::Generate).collect(),
                memory_permit,
            );
            return Err(prediction.await.err().unwrap_or(InferenceError::ModelFailed));
        };

        let mut events = self.submit_generation(preprocessor, inputs, true).await?;
        let first = match events.recv().await {
            Some(StreamEvent::Failed(error)) => return Err(error),
            first => first.ok_or(InferenceError::ModelFailed)?,
        };

        let rest = stream::poll_fn(move |context| {
            let _memory_permit = &memory_permit;
            events.poll_recv(context)
        });
        Ok(stream::iter([first]).chain(rest).boxed())
    }

    async fn submit_generation(
        &self,
        preprocessor: &Arc<RequestPreprocessor>,
        inputs: Vec<GenerateInput>,
        is_streaming: bool,
    ) -> Result<mpsc::UnboundedReceiver<StreamEvent>, InferenceError> {
        let removal_message = |input: &GenerateInput| match &input.adapter {
            AdapterSelection::Named(name) => preprocessor.removed_adapter_message(name),
            AdapterSelection::Default => None,
        };
        if let Some(message) = inputs.iter().find_map(removal_message) {
            return Err(InferenceError::AdapterRemoved(message));
        }

        let received_at = Instant::now();
        let preprocessor = Arc::clone(preprocessor);
        let tokenized = self.run_blocking(move || preprocessor.prepare_requests(inputs)).await?;
        let sequences =
            tokenized.map_err(|(index, error)| InferenceError::InvalidRequest { index, error })?;

        let (events, receiver) = mpsc::unbounded_channel();
        let client = GenerationClient {
            events,
            is_streaming,
            received_at,
            unfinished_count: sequences.len(),
        };
        if !sequences.is_empty() {
            self.shared.try_push(|state| {
                state.generation_jobs.push(GenerationJob { sequences, client })
            })?;
        }
        Ok(receiver)
    }

    /// Does slow work for a request on another thread, unless the queue is full anyway.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, InferenceError> {
        // Push nothing. This only checks that the queue is open and has room.
        self.shared.try_push(|_| ())?;
        let permit = Arc::clone(&self.tokenizer_permits).acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });

        // A tokenizer panic leaves the model intact, so it fails only this request.
        task.await.map_err(|error| {
            let error = RequestError::Invalid(format!("the request cannot be read: {error}"));
            InferenceError::InvalidRequest { index: 0, error }
        })
    }

    /// Returns the number of waiting jobs.
    pub fn depth(&self) -> usize {
        lock(&self.shared.state).depth()
    }

    /// Returns a token that is cancelled when the model fails.
    pub fn failure_signal(&self) -> &CancellationToken {
        &self.shared.failure_signal
    }

    /// Returns why the model failed, if it did.
    pub fn failure_reason(&self) -> Option<&str> {
        self.shared.failure_reason.get().map(String::as_str)
    }
}

impl Drop for InferenceQueue {
    fn drop(&mut self) {
        self.shared.close();
    }
}

/// The requests of one HTTP body, and their responses so far.
pub(crate) struct InferenceJob {
    requests: std::vec::IntoIter<InferenceRequest>,
    responses: Vec<InferenceResponse>,
    reply: oneshot::Sender<JobResult>,
    _memory_permit: OwnedSemaphorePermit,
}

impl InferenceJob {
    /// Returns the requests not yet taken, in order.
    pub(crate) fn pending_requests(&self) -> &[InferenceRequest] {
        self.requests.as_slice()
    }

    /// Takes the next requests.
    pub(crate) fn take_requests(&mut self, count: usize) -> impl Iterator<Item = InferenceRequest> {
        self.requests.by_ref().take(count)
    }

    /// Returns whether the client has disconnected.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
    }

    /// Adds computed results. Returns the job if it has more requests. The first error fails the
    /// whole job.
    pub(crate) fn add_results(
        mut self,
        results: Vec<Result<InferenceResponse, RequestError>>,
    ) -> Option<Self> {
        for result in results {
            match result {
                Ok(response) => self.responses.push(response),
                Err(error) => {
                    let index = self.responses.len();
                    self.reject(InferenceError::InvalidRequest { index, error });
                    return None;
                }
            }
        }

        if !self.pending_requests().is_empty() {
            return Some(self);
        }
        let responses = std::mem::take(&mut self.responses);
        self.finish(Ok(responses));
        None
    }

    pub(crate) fn reject(self, error: InferenceError) {
        self.finish(Err(error));
    }

    fn finish(self, result: JobResult) {
        // The client may have disconnected.
        let _ = self.reply.send(result);
    }
}

/// State shared by the connections and the compute thread.
pub(crate) struct SharedQueue {
    state: Mutex<QueueState>,
    /// Notified when a job arrives or the queue closes.
    changed: Condvar,
    max_depth: usize,
    failure_signal: CancellationToken,
    failure_reason: OnceLock<String>,
}

#[derive(Default)]
struct QueueState {
    /// Jobs that have not been validated yet.
    new_jobs: VecDeque<InferenceJob>,
    /// Validated jobs in processing order. Some are partly computed.
    ready_jobs: VecDeque<InferenceJob>,
    /// Jobs that the language model has not taken yet.
    generation_jobs: Vec<GenerationJob>,
    /// Jobs that the language model has taken but not started.
    waiting_generations: usize,
    is_closed: bool,
}

impl QueueState {
    fn depth(&self) -> usize {
        self.new_jobs.len()
            + self.ready_jobs.len()
            + self.generation_jobs.len()
            + self.waiting_generations
    }

    fn drop_abandoned(&mut self) {
        self.generation_jobs.retain(|job| !job.client.events.is_closed());
        self.new_jobs.retain(|job| !job.is_abandoned());
        self.ready_jobs.retain(|job| !job.is_abandoned());
    }
}

impl SharedQueue {
    /// Calls `push` if there is room for a job.
    fn try_push(&self, push: impl FnOnce(&mut QueueState)) -> Result<(), InferenceError> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(InferenceError::Closed);
        }

        if state.depth() >= self.max_depth {
            state.drop_abandoned();
        }
        if state.depth() >= self.max_depth {
            return Err(InferenceError::QueueFull);
        }

        push(&mut state);
        self.changed.notify_one();
        Ok(())
    }

    fn close(&self) {
        lock(&self.state).is_closed = true;
        self.changed.notify_one();
    }

    /// Waits for a job. Returns false once the queue is closed.
    pub(crate) fn wait_for_job(&self) -> bool {
        let is_idle = |state: &mut QueueState| state.depth() == 0 && !state.is_closed;
        let state = self.changed.wait_while(lock(&self.state), is_idle);
        !state.unwrap_or_else(PoisonError::into_inner).is_closed
    }

    /// Waits for a new job until the deadline, and returns whether one arrived.
    pub(crate) fn wait_for_arrival(&self, deadline: Instant) -> bool {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let is_idle = |state: &mut QueueState| state.new_jobs.is_empty() && !state.is_closed;
        let wait_result = self.changed.wait_timeout_while(lock(&self.state), remaining, is_idle);
        let (state, _) = wait_result.unwrap_or_else(PoisonError::into_inner);
        !state.new_jobs.is_empty() && !state.is_closed
    }

    pub(crate) fn pop_new_job(&self) -> Option<InferenceJob> {
        lock(&self.state).new_jobs.pop_front()
    }

    /// Takes the new generation jobs. They count as waiting until
    /// [`Self::set_waiting_generations`].
    pub(crate) fn take_generation_jobs(&self) -> Vec<GenerationJob> {
        let mut state = lock(&self.state);
        state.waiting_generations += state.generation_jobs.len();
        std::mem::take(&mut state.generation_jobs)
    }

    pub(crate) fn set_waiting_generations(&self, jobs: usize) {
        lock(&self.state).waiting_generations = jobs;
    }

    /// Requeues a job without checking the limit. It already had a slot, so the queue overshoots by
    /// at most one batch.
    pub(crate) fn push_ready(&self, job: InferenceJob) {
        lock(&self.state).ready_jobs.push_back(job);
    }

    /// Calls `work` with the validated jobs, after dropping abandoned ones.
    pub(crate) fn with_ready_jobs<T>(
        &self,
        work: impl FnOnce(&mut VecDeque<InferenceJob>) -> T,
    ) -> T {
        let mut state = lock(&self.state);
        state.ready_jobs.retain(|job| !job.is_abandoned());
        work(&mut state.ready_jobs)
    }

    /// Records a model failure and closes the queue. The caller must then reject the waiting jobs.
    pub(crate) fn mark_failed(&self, reason: String) {
        tracing::error!(reason, "the model failed");
        let _ = self.failure_reason.set(reason);
        self.close();
        self.failure_signal.cancel();
    }

    /// Rejects all waiting jobs.
    pub(crate) fn reject_all(&self) {
        self.close();
        let jobs: Vec<InferenceJob> = {
            let mut state = lock(&self.state);
            let QueueState { new_jobs, ready_jobs, .. } = &mut *state;
            new_jobs.drain(..).chain(ready_jobs.drain(..)).collect()
        };

        jobs.into_iter().for_each(|job| job.reject(InferenceError::Closed));
        self.take_generation_jobs()
            .into_iter()
            .for_each(|job| job.client.reject(InferenceError::Closed));
    }
}
