//! Generates many sequences at once with continuous batching. The `inference` scheduler deals with
//! tokens and KV cache pages; this module deals with requests, text and responses.
//!
//! A *job* here is the group of sequences from one request body.

mod preprocessor;
mod sequence;
mod splitter;
mod stops;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use api_job::serve::ServeSection;
use api_job::units::ByteSize;
use inference::{Backend, PAGE_TOKENS, Scheduler, SchedulerLimits, SchedulerLoad, SequenceId};
use ops::Device;

use crate::algorithm::Predictor;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::generation::{Completion, CompletionDelta};
use crate::request::{InferenceRequest, InferenceResponse, RequestError};
use crate::transformer::parameters::TransformerConfig;
use crate::transformer::settings;
use crate::weights::WeightFile;
pub use preprocessor::{GenerateInputError, RequestPreprocessor};
use sequence::NextAction;
pub use sequence::SequenceState;

/// KV cache size, unless `serve.cache_size` is set or the GPU has more memory to spare.
const DEFAULT_CACHE_BYTES: usize = 1 << 30;

/// The progress of one sequence during a step.
#[derive(Debug)]
pub enum GenerationEvent {
    /// The prompt has been processed.
    Started,
    /// The sequence produced more output.
    Part(CompletionDelta),
    /// The sequence is complete.
    End(Box<Completion>),
    /// Generation failed, and all sequences of the job have been cancelled.
    Failed(RequestError),
}

/// A language model and its in-flight sequences. The caller chooses the job IDs.
pub struct TextGenerator {
    preprocessor: Arc<RequestPreprocessor>,
    backend: Box<dyn Backend>,
    /// `None` until `configure` is called.
    scheduler: Option<Scheduler>,
    /// Whether `serve.cache_size` is set.
    has_explicit_cache_size: bool,
    sequences: BTreeMap<SequenceId, SequenceState>,
}

impl TextGenerator {
    pub(super) fn load(
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &Device,
    ) -> Result<Self, AlgorithmError> {
        Self::build(descriptor, |parameters| super::load::load_backend(parameters, weights, device))
    }

    /// Creates a generator that runs on `backend`, with the tokenizer and settings of `descriptor`.
    ///
    /// # Errors
    /// Fails if `descriptor` does not describe a language model.
    pub fn with_backend(
        descriptor: &ModelDescriptor,
        backend: Box<dyn Backend>,
    ) -> Result<Self, AlgorithmError> {
        Self::build(descriptor, |_| Ok(backend))
    }

    fn build(
        descriptor: &ModelDescriptor,
        create_backend: impl FnOnce(&TransformerConfig) -> Result<Box<dyn Backend>, AlgorithmError>,
    ) -> Result<Self, AlgorithmError> {
        let (parameters, tokenizer) = TransformerConfig::from_descriptor(descriptor)?;
        let backend = create_backend(&parameters)?;
        let preprocessor = Arc::new(RequestPreprocessor::new(parameters, tokenizer));
        Ok(Self {
            preprocessor,
            backend,
            scheduler: None,
            has_explicit_cache_size: false,
            sequences: BTreeMap::new(),
        })
    }

    /// Returns the preprocessor that validates and tokenizes requests.
    pub fn preprocessor(&self) -> &Arc<RequestPreprocessor> {
        &self.preprocessor
    }

    /// Sets the cache, batch and thread pool sizes. Call this before adding the first job. Returns
    /// a warning if the GPU has too little memory for the cache.
    pub fn configure(&mut self, section: &ServeSection) -> Option<String> {
        let page_bytes = self.backend.page_bytes();
        let max_sequences = section.batch_limit(match self.backend.cache_budget() {
            Some(_) => ServeSection::GPU_GENERATION_BATCH,
            None => ServeSection::BATCH,
        });
        let context_pages = self.backend.context_length().div_ceil(PAGE_TOKENS);
        // A size of 0 means unset.
        let bytes = match section.cache_size.0 as usize {
            0 => (max_sequences * (context_pages + 1)).saturating_mul(page_bytes),
            bytes => bytes.max(page_bytes),
        };

        self.has_explicit_cache_size = section.cache_size.0 > 0;
        self.backend.reserve_cache(bytes, section.threads as usize);
        let (desired_pages, pages) = self.page_budget();
        self.scheduler = Some(Scheduler::new(SchedulerLimits { max_sequences, max_pages: pages }));

        let [desired_tokens, tokens] = [desired_pages, pages].map(|pages| pages * PAGE_TOKENS);
        (pages < desired_pages).then(|| {
            format!(
                "the GPU has room for a cache of {tokens} tokens, not {desired_tokens}, so fewer \
                 sequences run concurrently until more memory is free: use a GPU with more \
                 memory, or smaller weights"
            )
        })
    }

    /// Returns `(desired, available)` KV cache pages. `available` is smaller if the device lacks
    /// the memory.
    fn page_budget(&mut self) -> (usize, usize) {
        let memory = self.backend.cache_budget();
        let total_pages = self.backend.page_count();
        let bytes_to_pages =
            |bytes: usize| (bytes / self.backend.page_bytes()).min(total_pages).max(1);
        let default_bytes =
            memory.map_or(0, |memory| memory.recommended_bytes).max(DEFAULT_CACHE_BYTES);
        let desired_pages =
            if self.has_explicit_cache_size { total_pages } else { bytes_to_pages(default_bytes) };
        (
            desired_pages,
            memory.map_or(desired_pages, |memory| {
                bytes_to_pages(memory.max_bytes).min(desired_pages)
            }),
        )
    }

    /// Queues the sequences of a job.
    ///
    /// # Errors
    /// Returns the index of a sequence that does not fit in the cache even on its own. In that case
    /// nothing is queued.
    pub fn add_job(
        &mut self,
        job: u64,
        mut sequences: Vec<SequenceState>,
        now: Instant,
    ) -> Result<(), (usize, RequestError)> {
        if self.scheduler.is_none() {
            self.configure(&ServeSection::default());
        }
        if self.sequences.is_empty() {
            // Recheck the budget while idle. The replica that this one replaces may have released
            // its GPU memory by now.
            let (_, pages) = self.page_budget();
            self.scheduler.iter_mut().for_each(|scheduler| scheduler.raise_page_limit(pages));
        }

        let cache_tokens = self.backend.page_count() * PAGE_TOKENS;
        sequences.iter_mut().for_each(|sequence| sequence.limit_to_capacity(cache_tokens));
        let max_lengths = sequences
            .iter()
            .map(|sequence| sequence.max_length().min(self.backend.context_length()));
        if let Some((index, required_tokens)) =
            max_lengths.enumerate().find(|(_, required_tokens)| *required_tokens > cache_tokens)
        {
            let bytes = required_tokens.div_ceil(PAGE_TOKENS) * self.backend.page_bytes();
            let [subject, pronoun] = match sequences[index].input.is_unlimited {
                true => ["the prompt needs", "it"],
                false => ["the prompt and `max_tokens` need", "them"],
            };
            let message = format!(
                "{subject} a cache for {required_tokens} tokens, but this server's cache holds \
                 {cache_tokens}: shorten {pronoun}, or raise serve.cache_size to {}",
                ByteSize(bytes.next_multiple_of(1 << 20) as u64)
            );
            return Err((index, RequestError::Invalid(message)));
        }

        if let Some(scheduler) = &mut self.scheduler {
            scheduler.enqueue(
                job,
                sequences.iter().map(SequenceState::scheduler_input).collect(),
                now,
            );
        }
        self.sequences.extend(
            sequences.into_iter().enumerate().map(|(index, it)| (SequenceId { job, index }, it)),
        );
        Ok(())
    }

    /// Cancels all sequences of a job.
    pub fn cancel(&mut self, job: u64) {
        self.sequences.retain(|id, _| id.job != job);
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.cancel(job);
        }
    }

    /// Cancels and returns the jobs that arrived by `cutoff` and have not started.
    pub fn expire_queued_jobs(&mut self, cutoff: Instant) -> Vec<u64> {
        let jobs = self.scheduler.as_mut().map(|it| it.expire(cutoff)).unwrap_or_default();
        jobs.iter().for_each(|job| self.cancel(*job));
        jobs
    }

    /// Recovers after running out of memory during a step, by running fewer sequences at once. If
    /// only one sequence was running, cancels and returns its job.
    pub fn recover_from_oom(&mut self) -> Option<u64> {
        let job = self.scheduler.as_mut()?.recover_from_oom()?;
        self.cancel(job);
        Some(job)
    }

    /// Returns the scheduler's page and sequence counts.
    pub fn scheduler_load(&self) -> SchedulerLoad {
        self.scheduler.as_ref().map(Scheduler::load).unwrap_or_default()
    }

    /// Runs one step and returns the number of sequences in the batch.
    pub fn step(&mut self, emit: &mut dyn FnMut(SequenceId, GenerationEvent)) -> usize {
        let Some(scheduler) = &mut self.scheduler else { return 0 };

        let mut failed_jobs = Vec::new();
        let mut rewound_sequences = Vec::new();
        // The scheduler plans all draws before it passes on the first row.
        let sequences = RefCell::new(&mut self.sequences);
        let plan_draw = |id| sequences.borrow().get(&id)?.plan_draw(&self.preprocessor);
        let batch_size = scheduler.step(&mut *self.backend, &plan_draw, &mut |row| {
            let id = row.id;
            let mut sequences = sequences.borrow_mut();
            let sequence = sequences.get_mut(&id).filter(|_| !failed_jobs.contains(&id.job))?;
            if row.next_prompt_token.is_none() && sequence.is_new() {
                emit(id, GenerationEvent::Started);
            }
            match sequence
                .advance(&self.preprocessor, row, &mut |part| emit(id, GenerationEvent::Part(part)))
            {
                Ok(NextAction::Token(token)) => return Some(token),
                Ok(NextAction::Rewind) => rewound_sequences.push((id, sequence.scheduler_input())),
                Ok(NextAction::End) => {
                    emit(id, GenerationEvent::End(Box::new(sequences.remove(&id)?.output)))
                }
                Err(message) => {
                    failed_jobs.push(id.job);
                    emit(id, GenerationEvent::Failed(RequestError::Invalid(message)));
                }
            }
            None
        });

        rewound_sequences.into_iter().for_each(|(id, request)| scheduler.resume(id, request));
        failed_jobs.into_iter().for_each(|job| self.cancel(job));
        batch_size
    }

    /// Runs `requests` to completion as one batch, streaming all their chunks to `emit`. No other
    /// requests may be in flight.
    pub fn generate(
        &mut self,
        requests: Vec<InferenceRequest>,
        emit: &mut dyn FnMut(CompletionDelta),
    ) -> Vec<Result<InferenceResponse, RequestError>> {
        let mut responses = BTreeMap::new();
        for (job, request) in (0..).zip(requests) {
            let queue_result = request.into_generate_input().and_then(|input| {
                let sequences = self.preprocessor.prepare_requests(vec![input]);
                let queue_result =
                    sequences.and_then(|sequences| self.add_job(job, sequences, Instant::now()));
                queue_result.map_err(|(_, error)| error)
            });
            responses.extend(queue_result.err().map(|error| (job, Err(error))));
        }

        while !self.sequences.is_empty() {
            self.step(&mut |id, event| match event {
                GenerationEvent::Started => {}
                GenerationEvent::Part(part) => emit(part),
                GenerationEvent::End(output) => {
                    responses.extend([(id.job, Ok(InferenceResponse::Text(*output)))])
                }
                GenerationEvent::Failed(error) => responses.extend([(id.job, Err(error))]),
            });
        }

        responses.into_values().collect()
    }
}

impl Predictor for TextGenerator {
    fn predict(
        &mut self,
        requests: Vec<InferenceRequest>,
    ) -> Vec<Result<InferenceResponse, RequestError>> {
        self.generate(requests, &mut drop)
    }

    fn text_generator(&mut self) -> Option<&mut TextGenerator> {
        Some(self)
    }

    fn request_types(&self) -> Vec<String> {
        settings::schema().request_types
    }

    fn check(&self, request: &InferenceRequest) -> Result<(), RequestError> {
        self.preprocessor
            .check(&request.clone().into_generate_input()?)
            .map_err(RequestError::Invalid)
    }
}
