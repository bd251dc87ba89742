//! Times generation with the scheduler and the GPU backend of a real server, on made-up weights.

use std::num::NonZeroUsize;
use std::time::Instant;

use clap::Parser;
use cuda::Gpu;
use inference::{
    Activation, Backend, Dense, HeadLayout, Layer, Matrix, Model, Norm, PositionEncoding, Sampler,
    SamplingParams, Scheduler, SchedulerLimits, SequenceRequest, SharedBytes, WeightFormat,
};
use ops::testing::seeded_noise;
use serde_json::json;

use crate::Outcome;
use crate::profile::Profile;
use crate::step::{NOISE_LEN, parse_batch};

/// The timed steps after the prompts.
const DECODING_STEPS: usize = 32;

/// The loads to time.
#[derive(Parser)]
pub struct ServeOptions {
    /// For each load, the requests and the length of their prompts, such as 128x128.
    #[arg(value_name = "REQUESTSxLENGTH", value_parser = parse_batch, required = true)]
    loads: Vec<[NonZeroUsize; 2]>,
    /// Sample with this `top_p`, instead of taking the most likely token.
    #[arg(long)]
    top_p: Option<f64>,
    /// Use a model that is small enough for the mock libraries, instead of Llama 3.1 8B's shape.
    #[arg(long)]
    tiny: bool,
    /// Also show the time of each kernel, for the prompts and for one later step.
    #[arg(long)]
    profile: bool,
}

fn random_matrix(shape: [usize; 2]) -> Outcome<Matrix> {
    let scale = (shape[1] as f32).sqrt().recip();
    let noise = Vec::from_iter(seeded_noise("weights", NOISE_LEN).iter().map(|x| scale * x));
    let noise = WeightFormat::Bf16.encode(&noise)?;
    let mut bytes = Vec::new();
    let len = Matrix::packed_size(WeightFormat::Bf16, shape)?;
    while bytes.len() < len {
        bytes.extend_from_slice(&noise[..noise.len().min(len - bytes.len())]);
    }
    Ok(Matrix::new(WeightFormat::Bf16, shape, SharedBytes::from(bytes))?)
}

fn random_llama(is_tiny: bool) -> Outcome<Model> {
    let [layers, width, query_heads, kv_heads, mlp_width, vocabulary] =
        if is_tiny { [2, 128, 2, 1, 64, 264] } else { [32, 4096, 32, 8, 14_336, 128_256] };
    let head_dim = width / query_heads;
    let norm = || Norm { weight: vec![1.0; width], bias: None, epsilon: 1e-5 };
    let dense = |shape| -> Outcome<Dense> {
        Ok(Dense { matrices: vec![random_matrix(shape)?], bias: None, adapters: Vec::new() })
    };
    let layer = Layer {
        attention_norm: norm(),
        qkv: dense([width + 2 * kv_heads * head_dim, width])?,
        head_norms: None,
        output: dense([width, width])?,
        mlp_norm: norm(),
        up: dense([2 * mlp_width, width])?,
        down: dense([width, mlp_width])?,
    };

    let embeddings = random_matrix([vocabulary, width])?;
    let frequency = |pair: usize| 5e5f32.powf(-2.0 * pair as f32 / head_dim as f32);
    Ok(Model {
        context_length: 1 << 17,
        heads: HeadLayout { query_heads, kv_heads, head_dim },
        activation: Activation::SwiGlu,
        token_embeddings: embeddings.clone(),
        positions: PositionEncoding::Rotary((0..head_dim / 2).map(frequency).collect()),
        layers: vec![layer; layers],
        final_norm: norm(),
        lm_head: vec![embeddings],
    })
}

/// Requests in progress.
struct Load<'a> {
    backend: &'a mut dyn Backend,
    scheduler: Scheduler,
    sampler: Sampler,
    /// Each request's tokens so far.
    completions: Vec<Vec<u32>>,
}

impl<'a> Load<'a> {
    fn new(backend: &'a mut dyn Backend, [count, length]: [usize; 2], top_p: Option<f64>) -> Self {
        let vocab_size = backend.vocab_size() as f32;
        let request = |index: usize| {
            let noise = seeded_noise(&format!("prompt {index}"), length);
            let tokens = noise.iter().map(|x| (x.abs() * (vocab_size - 1.0)) as u32).collect();
            SequenceRequest { tokens, adapter: None, needs_prompt_logits: false }
        };
        let limits = SchedulerLimits { max_sequences: count, max_pages: backend.page_count() };
        let mut scheduler = Scheduler::new(limits);
        scheduler.enqueue(0, (0..count).map(request).collect(), Instant::now());

        let params = SamplingParams {
            temperature: top_p.map_or(0.0, |_| 0.8),
            top_p: top_p.unwrap_or(1.0),
            ..SamplingParams::default()
        };
        let completions = vec![Vec::new(); count];
        Self { backend, scheduler, sampler: Sampler::new(params, &[]), completions }
    }

    fn step(&mut self) {
        let vocab_size = self.backend.vocab_size();
        let plan_draw = |_| Some(self.sampler.plan_draw(vocab_size, &[], 0.6));
        self.scheduler.step(self.backend, &plan_draw, &mut |row| {
            let token = row.drawn_token.and_then(Result::ok).expect("the logits are finite");
            self.completions[row.id.index].push(token);
            Some(token)
        });
    }

    fn read_prompts(&mut self) {
        while self.completions.iter().any(Vec::is_empty) {
            self.step();
        }
    }
}

pub fn time_generation(gpu: Gpu, options: &ServeOptions, as_json: bool) -> Outcome {
    let backend = &mut *random_llama(options.tiny)?.into_gpu_backend(gpu);
    let cache_bytes = backend.cache_budget().map_or(0, |budget| budget.max_bytes);
    backend.reserve_cache(cache_bytes, 0);

    for shape @ [count, length] in options.loads.iter().map(|load| load.map(usize::from)) {
        if length > backend.context_length() / 2 || count * length > backend.page_count() * 8 {
            return Err(format!("{count}x{length} does not fit the cache: use fewer tokens").into());
        }

        // The first run allocates the cache, and compares the products.
        let mut load = Load::new(backend, shape, options.top_p);
        load.read_prompts();
        (0..DECODING_STEPS).for_each(|_| load.step());

        let mut load = Load::new(backend, shape, options.top_p);
        let started_at = Instant::now();
        load.read_prompts();
        let prompt_seconds = started_at.elapsed().as_secs_f64();
        (0..DECODING_STEPS).for_each(|_| load.step());
        let step_seconds =
            (started_at.elapsed().as_secs_f64() - prompt_seconds) / DECODING_STEPS as f64;
        // Loads with the same length have the same first prompt, and so the same digest.
        let first_tokens = &load.completions[0][..DECODING_STEPS];
        let digest = blake3::hash(bytemuck::cast_slice(first_tokens)).to_hex()[..12].to_owned();

        let profiles = options.profile.then(|| {
            let mut load = Load::new(backend, shape, options.top_p);
            [Profile::record(gpu, || load.read_prompts()), Profile::record(gpu, || load.step())]
        });
        let rate = count as f64 / step_seconds;
        if as_json {
            let report = json!({
                "load": format!("{count}x{length}"), "prompts_s": prompt_seconds,
                "ms": step_seconds * 1e3, "tokens_per_s": rate, "digest": digest, "profiles": profiles,
            });
            println!("{report}");
        } else {
            println!(
                "{count}x{length}: prompts in {prompt_seconds:.3} s, then {:.2} ms a step and \
                 {rate:.0} tokens/s; digest {digest}",
                step_seconds * 1e3
            );
            profiles.iter().flatten().for_each(|profile| print!("{profile}"));
        }
    }
    Ok(())
}
