//! Tracks the jobs that a language model is working on, and forwards the generated output to their
//! clients. Here, a job is the prompts of one request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use algorithms::{GenerationEvent, SequenceState, TextGenerator};
use inference::SchedulerLoad;
use tokio::sync::mpsc::UnboundedSender;

use crate::metrics::ServerMetrics;
use crate::queue::{InferenceError, SharedQueue, StreamEvent};

/// The tokenized prompts of one request body.
pub(crate) struct GenerationJob {
    pub(crate) sequences: Vec<SequenceState>,
    pub(crate) client: GenerationClient,
}

/// The receiver of a job's output.
pub(crate) struct GenerationClient {
    /// The channel is unbounded, so that a slow client does not delay the others. Its size is still
    /// limited, because a request can generate only a limited number of tokens.
    pub(crate) events: UnboundedSender<StreamEvent>,
    pub(crate) is_streaming: bool,
    pub(crate) received_at: Instant,
    pub(crate) unfinished_count: usize,
}

impl GenerationClient {
    pub(crate) fn reject(self, error: InferenceError) {
        // The client may have disconnected.
        let _ = self.events.send(StreamEvent::Failed(error));
    }
}

/// The jobs that have been submitted to the language model.
pub(crate) struct GenerationJobs {
    clients: BTreeMap<u64, GenerationClient>,
    last_job_id: u64,
    queue_timeout: Duration,
    metrics: Arc<ServerMetrics>,
    /// The scheduler load that was last added to `metrics`. Several models can share the metrics,
    /// so each model adds only the change since its last report.
    reported_load: SchedulerLoad,
}

impl GenerationJobs {
    pub(crate) fn new(queue_timeout: Duration, metrics: Arc<ServerMetrics>) -> Self {
        let reported_load = SchedulerLoad::default();
        Self { clients: BTreeMap::new(), last_job_id: 0, queue_timeout, metrics, reported_load }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Admits new jobs, cancels those of disconnected clients, and runs one step. Unwinds if the
    /// GPU fails.
    pub(crate) fn step(&mut self, generator: &mut TextGenerator, queue: &SharedQueue) {
        for GenerationJob { sequences, client } in queue.take_generation_jobs() {
            self.last_job_id += 1;
            match generator.add_job(self.last_job_id, sequences, client.received_at) {
                Ok(()) => drop(self.clients.insert(self.last_job_id, client)),
                Err((index, error)) => {
                    client.reject(InferenceError::InvalidRequest { index, error })
                }
            }
        }

        for (job_id, _) in self.clients.extract_if(.., |_, client| client.events.is_closed()) {
            generator.cancel(job_id);
        }

        let started_at = Instant::now();
        match cuda::catch(|| {
            generator.step(&mut |id, event| self.forward_event(id.job, id.index, event))
        }) {
            Ok(0) => {}
            Ok(batch_size) => self.metrics.record_batch(batch_size),
            Err(error @ cuda::Error::OutOfMemory { .. }) => {
                if let Some(job_id) = generator.recover_from_oom() {
                    eprintln!("cluster: warning: a request was refused: {error}");
                    self.reject(job_id, InferenceError::Gpu(error));
                }
            }
            Err(error) => error.raise(),
        }

        // Expire jobs after the step, so that each has had a chance to join the batch.
        let expired_jobs = started_at
            .checked_sub(self.queue_timeout)
            .map(|cutoff| generator.expire_queued_jobs(cutoff));
        for job_id in expired_jobs.unwrap_or_default() {
            self.reject(job_id, InferenceError::QueueTimeout(self.queue_timeout));
        }

        queue.set_waiting_generations(generator.scheduler_load().waiting_jobs);
        self.report_load(generator.scheduler_load());
    }

    fn forward_event(&mut self, job_id: u64, index: usize, event: GenerationEvent) {
        let Some(client) = self.clients.get_mut(&job_id) else { return };
        let stream_event = match event {
            GenerationEvent::Started => {
                return self.metrics.record_first_token(client.received_at.elapsed());
            }
            GenerationEvent::Failed(error) => {
                return self.reject(job_id, InferenceError::InvalidRequest { index, error });
            }
            GenerationEvent::Part(_) if !client.is_streaming => return,
            GenerationEvent::Part(part) => StreamEvent::Chunk { index, part },
            GenerationEvent::End(completion) => {
                self.metrics.record_completion(&completion);
                client.unfinished_count -= 1;
                StreamEvent::Finished { index, completion: *completion }
            }
        };

        // A disconnected client is noticed before the next step.
        let _ = client.events.send(stream_event);
        if client.unfinished_count == 0 {
            self.clients.remove(&job_id);
        }
    }

    fn reject(&mut self, job_id: u64, error: InferenceError) {
        if let Some(client) = self.clients.remove(&job_id) {
            client.reject(error);
        }
    }

    /// Fails all jobs after a model failure.
    pub(crate) fn reject_all(&mut self, error: &InferenceError) {
        let clients = std::mem::take(&mut self.clients);
        clients.into_values().for_each(|client| client.reject(error.clone()));
    }

    pub(crate) fn report_load(&mut self, load: SchedulerLoad) {
        self.metrics.update_load(std::mem::replace(&mut self.reported_load, load), load);
    }
}

impl Drop for GenerationJobs {
    fn drop(&mut self) {
        // Remove this model's load from the shared metrics. The preemption counter must not
        // decrease.
        self.report_load(SchedulerLoad {
            preemptions: self.reported_load.preemptions,
            ..SchedulerLoad::default()
        });
    }
}
