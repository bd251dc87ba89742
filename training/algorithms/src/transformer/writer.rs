//! A language model that writes many texts at once, a step at a time. The scheduler of `inference`
//! works with tokens and pages; requests, text and answers are here.

mod draft;
mod reader;
mod splitter;
mod stops;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use api_job::serve::ServeSection;
use api_job::units::ByteSize;
use inference::{Backend, Id, Limits, Load, PAGE_TOKENS, Scheduler};
use ops::Device;

use crate::algorithm::Predictor;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::generation::{Part, Written};
use crate::request::{Request, RequestError, Response};
use crate::transformer::parameters::Parameters;
use crate::transformer::settings;
use crate::weights::WeightFile;
pub use draft::Draft;
use draft::Next;
pub use reader::{GenerateInputError, Reader};

/// The cache unless `serve.cache_size` says otherwise, or a GPU has more to spare.
const CACHE_BYTES: usize = 1 << 30;

/// What has happened to a text in a step.
#[derive(Debug)]
pub enum Event {
    /// Its prompt has been read.
    Begun,
    /// It has grown.
    Part(Part),
    /// It is complete.
    End(Box<Written>),
    /// It cannot be written, and all texts of its job have been cancelled.
    Failed(RequestError),
}

/// A language model and the texts that it is writing. The caller names each job: the texts of one body.
pub struct Writer {
    reader: Arc<Reader>,
    backend: Box<dyn Backend>,
    /// Absent until it is configured.
    scheduler: Option<Scheduler>,
    /// Whether `serve.cache_size` is set.
    is_sized: bool,
    drafts: BTreeMap<Id, Draft>,
}

impl Writer {
    pub(super) fn load(
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &Device,
    ) -> Result<Self, AlgorithmError> {
        Self::with(descriptor, |parameters| super::load::load(parameters, weights, device))
    }

    /// With the tokenizer and settings of `descriptor`, and a network from elsewhere.
    ///
    /// # Errors
    /// If it describes no language model.
    pub fn around(
        descriptor: &ModelDescriptor,
        backend: Box<dyn Backend>,
    ) -> Result<Self, AlgorithmError> {
        Self::with(descriptor, |_| Ok(backend))
    }

    fn with(
        descriptor: &ModelDescriptor,
        backend: impl FnOnce(&Parameters) -> Result<Box<dyn Backend>, AlgorithmError>,
    ) -> Result<Self, AlgorithmError> {
        let (parameters, tokenizer) = Parameters::read(descriptor)?;
        let backend = backend(&parameters)?;
        let reader = Arc::new(Reader::new(parameters, tokenizer));
        Ok(Self { reader, backend, scheduler: None, is_sized: false, drafts: BTreeMap::new() })
    }

    /// What prepares its requests.
    pub fn reader(&self) -> &Arc<Reader> {
        &self.reader
    }

    /// Sets the size of the cache, of the batch and of the pool of threads, before the first job.
    /// Returns a warning if a GPU has too little memory for that cache.
    pub fn configure(&mut self, section: &ServeSection) -> Option<String> {
        let page_bytes = self.backend.page_bytes();
        let sequences = section.batch_max.max(1) as usize;
        let context = self.backend.window().div_ceil(PAGE_TOKENS);
        let bytes = match section.cache_size.0 as usize {
            0 => (sequences * (context + 1)).saturating_mul(page_bytes),
            bytes => bytes.max(page_bytes),
        };
        self.is_sized = section.cache_size.0 > 0;
        self.backend.reserve(bytes, section.threads as usize);
        let (wanted, pages) = self.budget();
        self.scheduler = Some(Scheduler::new(Limits { sequences, pages }));
        let [wanted_tokens, tokens] = [wanted, pages].map(|pages| pages * PAGE_TOKENS);
        (pages < wanted).then(|| {
            format!(
                "the GPU has room for a cache of {tokens} tokens, not {wanted_tokens}, so fewer texts run at \
                 once until more is free: use a GPU with more memory, or smaller weights"
            )
        })
    }

    /// The pages that running texts should share, and those of them that the device has.
    fn budget(&mut self) -> (usize, usize) {
        let (room, all) = (self.backend.room(), self.backend.pages());
        let pages = |bytes: usize| (bytes / self.backend.page_bytes()).min(all).max(1);
        let usual = room.map_or(0, |room| room.share).max(CACHE_BYTES);
        let wanted = if self.is_sized { all } else { pages(usual) };
        (wanted, room.map_or(wanted, |room| pages(room.most).min(wanted)))
    }

    /// Queues the texts of a job.
    ///
    /// # Errors
    /// The place of a text that does not fit into the cache even alone. Then none is queued.
    pub fn add(
        &mut self,
        job: u64,
        mut drafts: Vec<Draft>,
        now: Instant,
    ) -> Result<(), (usize, RequestError)> {
        if self.scheduler.is_none() {
            self.configure(&ServeSection::default());
        }
        if self.drafts.is_empty() {
            // The replica that this one replaces may have left the GPU.
            let (_, pages) = self.budget();
            self.scheduler.iter_mut().for_each(|scheduler| scheduler.widen(pages));
        }
        let room = self.backend.pages() * PAGE_TOKENS;
        drafts.iter_mut().for_each(|draft| draft.fit(room));
        let needs = drafts.iter().map(|draft| draft.length_max().min(self.backend.window()));
        if let Some((at, needed)) = needs.enumerate().find(|(_, needed)| *needed > room) {
            let bytes = needed.div_ceil(PAGE_TOKENS) * self.backend.page_bytes();
            let [what, them] = match drafts[at].input.is_unlimited {
                true => ["the prompt needs", "it"],
                false => ["the prompt and `max_tokens` need", "them"],
            };
            let message = format!(
                "{what} a cache for {needed} tokens, but this server's \
                 holds {room}: shorten {them}, or raise serve.cache_size to {}",
                ByteSize(bytes.next_multiple_of(1 << 20) as u64)
            );
            return Err((at, RequestError::Invalid(message)));
        }
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.add(job, drafts.iter().map(Draft::start).collect(), now);
        }
        self.drafts.extend(drafts.into_iter().enumerate().map(|(at, it)| (Id { job, at }, it)));
        Ok(())
    }

    /// Ends the texts of a job.
    pub fn cancel(&mut self, job: u64) {
        self.drafts.retain(|id, _| id.job != job);
        if let Some(scheduler) = &mut self.scheduler {
            scheduler.cancel(job);
        }
    }

    /// Cancels and returns the jobs that came by `time` and have not begun.
    pub fn expire(&mut self, time: Instant) -> Vec<u64> {
        let jobs = self.scheduler.as_mut().map(|it| it.expire(time)).unwrap_or_default();
        jobs.iter().for_each(|job| self.cancel(*job));
        jobs
    }

    /// Goes on with fewer texts after a step that unwound for lack of memory. If a text ran alone,
    /// its job is cancelled and returned.
    pub fn retreat(&mut self) -> Option<u64> {
        let job = self.scheduler.as_mut()?.retreat()?;
        self.cancel(job);
        Some(job)
    }

    /// Its pages and texts.
    pub fn state(&self) -> Load {
        self.scheduler.as_ref().map(Scheduler::load).unwrap_or_default()
    }

    /// Computes one step, and returns for how many texts.
    pub fn step(&mut self, emit: &mut dyn FnMut(Id, Event)) -> usize {
        let Some(scheduler) = &mut self.scheduler else { return 0 };
        let (mut failed, mut rewound) = (Vec::new(), Vec::new());
        let size = scheduler.step(&mut *self.backend, &mut |row| {
            let id = row.id;
            let draft = self.drafts.get_mut(&id).filter(|_| !failed.contains(&id.job))?;
            if row.given.is_none() && draft.is_new() {
                emit(id, Event::Begun);
            }
            match draft.advance(&self.reader, row, &mut |part| emit(id, Event::Part(part))) {
                Ok(Next::Token(token)) => return Some(token),
                Ok(Next::Rewind) => rewound.push((id, draft.start())),
                Ok(Next::End) => emit(id, Event::End(Box::new(self.drafts.remove(&id)?.written))),
                Err(message) => {
                    failed.push(id.job);
                    emit(id, Event::Failed(RequestError::Invalid(message)));
                }
            }
            None
        });
        rewound.into_iter().for_each(|(id, start)| scheduler.resume(id, start));
        failed.into_iter().for_each(|job| self.cancel(job));
        size
    }

    /// Answers requests together, while it has no others. `emit` gets the parts of all of them.
    pub fn write(
        &mut self,
        requests: Vec<Request>,
        emit: &mut dyn FnMut(Part),
    ) -> Vec<Result<Response, RequestError>> {
        let mut answers = BTreeMap::new();
        for (job, request) in (0..).zip(requests) {
            let added = request.into_text().and_then(|input| {
                let drafts = self.reader.read(vec![input]);
                let added = drafts.and_then(|drafts| self.add(job, drafts, Instant::now()));
                added.map_err(|(_, error)| error)
            });
            answers.extend(added.err().map(|error| (job, Err(error))));
        }
        while !self.drafts.is_empty() {
            self.step(&mut |id, event| match event {
                Event::Begun => {}
                Event::Part(part) => emit(part),
                Event::End(written) => answers.extend([(id.job, Ok(Response::Text(*written)))]),
                Event::Failed(error) => answers.extend([(id.job, Err(error))]),
            });
        }
        answers.into_values().collect()
    }
}

impl Predictor for Writer {
    fn predict(&mut self, requests: Vec<Request>) -> Vec<Result<Response, RequestError>> {
        self.write(requests, &mut drop)
    }

    fn writer(&mut self) -> Option<&mut Writer> {
        Some(self)
    }

    fn request_types(&self) -> Vec<String> {
        settings::schema().request_types
    }

    fn check(&self, request: &Request) -> Result<(), RequestError> {
        self.reader.check(&request.clone().into_text()?).map_err(RequestError::Invalid)
    }
}
