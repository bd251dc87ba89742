//! The [`Backend`] for a GPU: the KV cache, and each step's logits and tokens.

use cuda::{Buffer, Gpu};

use super::attention::find_fast_sources;
use super::check::verify_fast_attention;
use super::network::GpuNetwork;
use super::plan::StepPlan;
use super::sampling::{self, draw_tokens};
use crate::backend::DEFAULT_PREFILL_ROWS;
use crate::{Backend, CacheBudget, Draw, Model, Prediction, SequenceChunk};

/// The prompt tokens per step if cuBLASLt and the fast attention compute them. More are no faster.
const FAST_PREFILL_ROWS: usize = 2048;
/// GPU memory withheld from the cache for a step, besides the activations of its prompt tokens.
const STEP_RESERVE_BYTES: usize = 512 << 20;

impl Model {
    /// Uploads the model to a GPU, with an empty cache. The cache uses bf16, or f32 for f32
    /// weights. GPU failures unwind, both here and in each step: see [`cuda::catch`].
    pub fn into_gpu_backend(self, gpu: Gpu) -> Box<dyn Backend> {
        let head_dim = self.heads.head_dim;
        let sources = find_fast_sources(gpu.properties().architecture, head_dim);
        let fast_attention =
            sources.into_iter().filter(|_| !self.has_f32_weights()).find(|source| {
                gpu.validate_kernel(source.name, || verify_fast_attention(gpu, head_dim, source))
            });
        Box::new(GpuBackend::new(gpu, self, fast_attention))
    }
}

pub(super) struct GpuBackend {
    gpu: Gpu,
    network: GpuNetwork,
    draws_tokens: bool,
    context_length: usize,
    weight_bytes: usize,
    /// The most memory that has been available to the cache. Memory freed by this process stays in
    /// its pool, and so remains usable.
    peak_available_bytes: usize,
    page_count: usize,
    /// Cache pages, allocated up to the highest index used so far.
    cache: Vec<Buffer<u8>>,
    /// The rows of logits that the last step has downloaded.
    logits: Vec<f32>,
}

impl GpuBackend {
    pub(super) fn new(
        gpu: Gpu,
        model: Model,
        fast_attention: Option<&'static cuda::Source>,
    ) -> Self {
        let (free_bytes, _) = gpu.memory_info();
        let network = GpuNetwork::upload(gpu, &model, fast_attention);
        Self {
            gpu,
            network,
            draws_tokens: sampling::is_verified(gpu),
            context_length: model.context_length,
            weight_bytes: free_bytes.saturating_sub(gpu.memory_info().0),
            peak_available_bytes: 0,
            page_count: 0,
            cache: Vec::new(),
            logits: Vec::new(),
        }
    }

    /// Enqueues the forward pass, and passes its logits to `finish`.
    fn run<T>(&mut self, chunks: &[SequenceChunk<'_>], finish: impl FnOnce(Buffer) -> T) -> T {
        for chunk in chunks {
            chunk.assert_valid(self);
            assert!(
                chunk.tokens.iter().all(|it| (*it as usize) < self.vocab_size()),
                "tokens exist"
            );
        }

        // Move the cache into a local, so that it is freed if running out of GPU memory unwinds
        // this function. The scheduler then discards its cached prefixes.
        let mut cache = std::mem::take(&mut self.cache);
        let highest_page = chunks.iter().flat_map(|chunk| chunk.pages).max();
        let count = cache.len().max(highest_page.map_or(0, |&page| page as usize + 1));
        let head_dim = self.network.attention.heads.head_dim;
        let bytes = self.network.page_bytes(head_dim.next_multiple_of(8));
        cache.resize_with(count, || self.gpu.alloc_uninit(bytes));

        let logits = self.network.forward(&StepPlan::new(&self.network.attention, chunks, &cache));
        let result = finish(logits);
        // Without logits to read, the host would queue a whole prompt and delay new requests.
        self.gpu.wait();
        self.cache = cache;
        result
    }
}

impl Backend for GpuBackend {
    fn vocab_size(&self) -> usize {
        self.network.vocab_size()
    }

    fn context_length(&self) -> usize {
        self.context_length
    }

    fn page_bytes(&self) -> usize {
        self.network.page_bytes(self.network.attention.heads.head_dim)
    }

    fn reserve_cache(&mut self, cache_bytes: usize, _: usize) {
        self.cache.clear();
        self.page_count = (cache_bytes / self.page_bytes()).max(1);
    }

    fn page_count(&self) -> usize {
        self.page_count
    }

    fn cache_budget(&mut self) -> Option<CacheBudget> {
        let free_bytes =
            self.gpu.memory_info().0 + self.cache.iter().map(Buffer::len).sum::<usize>();
        let reserve_bytes = STEP_RESERVE_BYTES + self.prefill_rows() * self.network.row_bytes();
        self.peak_available_bytes =
            self.peak_available_bytes.max(free_bytes - reserve_bytes.min(free_bytes / 2));
        let max_bytes = self.peak_available_bytes;
        Some(CacheBudget {
            max_bytes,
            recommended_bytes: max_bytes.checked_sub(self.weight_bytes).unwrap_or(max_bytes) / 2,
        })
    }

    fn prefill_rows(&self) -> usize {
        if self.network.is_fast() { FAST_PREFILL_ROWS } else { DEFAULT_PREFILL_ROWS }
    }

    fn step(&mut self, chunks: &[SequenceChunk<'_>]) -> &mut [f32] {
        self.logits = self.run(chunks, |logits| logits.read());
        &mut self.logits
    }

    fn predict(
        &mut self,
        chunks: &[SequenceChunk<'_>],
        plan_draw: &dyn Fn(usize) -> Option<Draw>,
    ) -> Vec<Prediction<'_>> {
        let (width, draws_tokens) = (self.vocab_size(), self.draws_tokens);
        // For each row, whether the host needs its logits, and the token that is drawn from them.
        let mut is_downloaded = Vec::new();
        let mut drawn_tokens = Vec::new();

        self.logits = self.run(chunks, |logits| {
            // The GPU is busy with the forward pass meanwhile.
            let mut draws = Vec::new();
            for (index, chunk) in chunks.iter().enumerate().filter(|it| it.1.logit_rows > 0) {
                let draw = draws_tokens.then(|| plan_draw(index)).flatten();
                is_downloaded.resize(is_downloaded.len() + chunk.logit_rows - 1, true);
                is_downloaded.push(draw.as_ref().is_none_or(|draw| draw.keeps_logits));
                draws.extend(draw.map(|draw| (is_downloaded.len() - 1, draw)));
            }

            // Drawing edits the logits, so they are read first.
            let mut downloaded = Vec::new();
            let mut end = 0;
            for run in is_downloaded.chunk_by(PartialEq::eq) {
                end += run.len() * width;
                if run[0] {
                    downloaded.append(&mut logits.view(end - run.len() * width..end).read());
                }
            }
            drawn_tokens.resize(is_downloaded.len(), None);
            for ((row, _), token) in draws.iter().zip(draw_tokens(&logits, width, &draws)) {
                drawn_tokens[*row] = Some(token);
            }
            downloaded
        });

        let mut rows = self.logits.chunks_exact_mut(width);
        let to_prediction = |(is_downloaded, drawn_token): (bool, _)| {
            let logits = is_downloaded.then(|| rows.next()).flatten().unwrap_or_default();
            Prediction { logits, drawn_token }
        };
        is_downloaded.into_iter().zip(drawn_tokens).map(to_prediction).collect()
    }
}
