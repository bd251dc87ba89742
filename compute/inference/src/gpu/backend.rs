//! The [`Backend`] for a GPU: the KV cache, and each step's logits and tokens.

use std::iter::repeat_with;

use cuda::{Buffer, Gpu};

use super::attention::find_fast_sources;
use super::check::verify_fast_attention;
use super::network::GpuNetwork;
use super::plan::StepPlan;
use super::sampling::{self, draw_tokens};
use crate::backend::DEFAULT_PREFILL_ROWS;
use crate::{Backend, CacheBudget, Draw, Model, PAGE_TOKENS, Prediction, SequenceChunk};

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
    /// Cache pages, allocated somewhat beyond the highest index used so far.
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

    fn budget(&self) -> CacheBudget {
        let max_bytes = self.peak_available_bytes;
        CacheBudget {
            max_bytes,
            recommended_bytes: max_bytes.checked_sub(self.weight_bytes).unwrap_or(max_bytes) / 2,
        }
    }

    /// Returns how many pages to allocate, so that the step after one that uses `used_pages` finds
    /// its new pages ready. Spare pages never take the cache across a limit of its budget.
    fn pages_for_next_step(&self, used_pages: usize) -> usize {
        let CacheBudget { max_bytes, recommended_bytes } = self.budget();
        let limits = [recommended_bytes, max_bytes].map(|bytes| bytes / self.page_bytes());
        let limit = limits.into_iter().find(|limit| *limit >= used_pages).unwrap_or(used_pages);
        (used_pages + self.prefill_rows() / PAGE_TOKENS).min(limit).min(self.page_count)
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
        let used_pages = highest_page.map_or(0, |&page| page as usize + 1);
        let head_dim = self.network.attention.heads.head_dim;
        let bytes = self.network.page_bytes(head_dim.next_multiple_of(8));
        let allocate_page = || self.gpu.alloc_uninit::<u8>(bytes);
        cache.resize_with(cache.len().max(used_pages), allocate_page);

        // The driver is slow to map new memory, so the cache grows while the GPU is busy.
        let plan = StepPlan::new(&self.network.attention, chunks, &cache);
        let logits = self.network.forward(&plan, || {
            let count = self.pages_for_next_step(used_pages).saturating_sub(cache.len());
            match cuda::catch(|| Vec::from_iter(repeat_with(allocate_page).take(count))) {
                Ok(spare_pages) => cache.extend(spare_pages),
                Err(cuda::Error::OutOfMemory { .. }) => {}
                Err(error) => error.raise(),
            }
        });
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
        Some(self.budget())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random_model::RandomModelSpec;
    use crate::{HeadLayout, WeightFormat};

    #[test]
    fn a_step_allocates_the_pages_of_the_next_within_the_budget() {
        let heads = HeadLayout { query_heads: 1, kv_heads: 1, head_dim: 8 };
        let model = RandomModelSpec::new(WeightFormat::F32, heads).build();
        let mut backend = GpuBackend::new(cuda::testing::mock_gpu(), model, None);
        backend.weight_bytes = 0;
        let page_bytes = backend.page_bytes();
        let chunk =
            SequenceChunk { tokens: &[1], position: 0, pages: &[2], adapter: None, logit_rows: 1 };

        // The recommended size is half of the available pages.
        let unlimited = 3 + DEFAULT_PREFILL_ROWS / PAGE_TOKENS;
        for (reserved, available, expected) in
            [(100, 100, unlimited), (5, 100, 5), (100, 12, 6), (100, 4, 4), (100, 0, 3)]
        {
            backend.reserve_cache(reserved * page_bytes, 1);
            backend.peak_available_bytes = available * page_bytes;
            backend.step(&[chunk]);
            assert_eq!(backend.cache.len(), expected, "{reserved} of {available} pages");
        }
    }
}
