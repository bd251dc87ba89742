//! Draws tokens on the GPU, by the rules of [`crate::Sampler`]. The weights have 24 bits here and
//! 53 there, so that a random number on the border between two tokens can pick the other one.

use cuda::{Buffer, Gpu, Grid, Source};

use crate::random_model::DeterministicRng;
use crate::sampling::{Draw, DrawError, LogitEdit, Sampler, SamplingParams};

pub(super) static SOURCE: Source = cuda::source!("sampling.cu");

/// The kernel's results that are no tokens.
const NOT_FINITE: u32 = !0;
const NO_TOKEN: u32 = !1;
/// A thread block has one thread for about this many logits, and at most `MAX_THREADS`.
const LOGITS_PER_THREAD: usize = 16;
const MAX_THREADS: usize = 512;

/// Draws a token from each of the given rows of `width` logits, which it modifies.
pub(super) fn draw_tokens(
    logits: &Buffer,
    width: usize,
    draws: &[(usize, Draw)],
) -> Vec<Result<u32, DrawError>> {
    let mut numbers = Vec::new();
    let mut edits = Vec::new();
    for (row, draw) in draws {
        let first_edit = edits.len();
        edits.extend(draw.edits.iter().map(|&LogitEdit { token, bias, factor, penalty }| {
            [token, bias.to_bits(), factor.to_bits(), penalty.to_bits()]
        }));
        let Draw { vocab_size, temperature, top_k, top_p, min_p, uniform, .. } = *draw;
        assert!(vocab_size <= width, "each token has a logit");
        // The kernel's struct `Draw`.
        numbers.extend([*row, first_edit, edits.len(), vocab_size].map(|it| it as f64));
        numbers.extend([f64::from(temperature), top_k as f64, top_p, min_p, uniform]);
    }

    let gpu = logits.gpu();
    let tokens = gpu.alloc_uninit::<u32>(draws.len());
    let (numbers, edits) = (gpu.upload(&numbers), gpu.upload(edits.as_flattened()));
    let threads = width.div_ceil(LOGITS_PER_THREAD).next_multiple_of(32).min(MAX_THREADS);
    let grid = Grid::new(draws.len(), threads);
    gpu.launch(&SOURCE, "serve_sample", grid, &[&tokens, logits, &numbers, &edits, &width]);

    let to_result = |token| match token {
        NOT_FINITE => Err(DrawError::Overflow),
        NO_TOKEN => Err(DrawError::NoValidToken),
        token => Ok(token),
    };
    tokens.read().into_iter().map(to_result).collect()
}

/// Returns whether the GPU draws the tokens that the CPU draws. Otherwise the CPU samples.
pub(super) fn is_verified(gpu: Gpu) -> bool {
    gpu.validate_kernel(SOURCE.name, || compare_with_cpu(gpu, 50, 600))
}

/// Draws from `count` random rows of `width` logits, with random settings, on the GPU and on the
/// CPU. Describes the first draw on which they disagree.
fn compare_with_cpu(gpu: Gpu, count: usize, width: usize) -> Result<(), String> {
    let rng = &mut DeterministicRng::default();
    let (mut logits, mut draws, mut expected) = (Vec::new(), Vec::new(), Vec::new());
    for row in 0..count {
        let mut pick = |values: &[f64]| values[rng.next_below(values.len())];
        let params = SamplingParams {
            temperature: pick(&[0.0, 1e-30, 0.2, 0.7, 1.0, 1.0, 100.0]) as f32,
            top_k: pick(&[1.0, 2.0, 40.0, 1e9, 1e9]) as usize,
            top_p: pick(&[0.0, 0.3137, 0.9071, 1.0, 1.0]),
            min_p: pick(&[0.0, 0.0, 0.05, 1.0]),
            repetition_penalty: pick(&[1.0, 1.3]),
            presence_penalty: pick(&[0.0, 0.5]),
            frequency_penalty: pick(&[0.0, -0.25]),
            logit_bias: vec![(0, pick(&[0.0, 3.0]) as f32)],
        };
        // With few levels, many logits are equal.
        let [levels, spread] =
            [pick(&[3.0, 2000.0]), pick(&[0.1, 8.0, 2000.0])].map(|it| it as f32);
        let vocab_size = pick(&[1.0, 33.0, 1e9, 1e9, 1e9]).min(width as f64) as usize;
        let banned: &[u32] = if pick(&[0.0, 1.0]) == 0.0 { &[] } else { &[0, 2] };
        let is_broken = row % 50 == 49;

        let to_logit = |x: f32| (x * levels).floor() / levels * spread;
        let mut own = Vec::from_iter(rng.next_floats(width).into_iter().map(to_logit));
        own[width - 1] = if is_broken { f32::NAN } else { own[width - 1] };
        logits.extend_from_slice(&own);

        let mut sampler = Sampler::new(params, &[0, 5]);
        (0..9).for_each(|_| sampler.record(rng.next_below(20) as u32));
        let uniform = (rng.next_below(1 << 20) as f64 + 0.37) / f64::from(1 << 20);
        draws.push((row, sampler.plan_draw(vocab_size, banned, uniform)));
        sampler.apply_penalties(&mut own[..vocab_size], banned);
        let token = sampler.sample(&own[..vocab_size], uniform).ok_or(DrawError::NoValidToken);
        expected.push(if is_broken { Err(DrawError::Overflow) } else { token });
    }

    let actual = draw_tokens(&gpu.upload(&logits), width, &draws);
    (0..count).find(|&row| actual[row] != expected[row]).map_or(Ok(()), |row| {
        Err(format!(
            "it drew {:?}, expected {:?}, for {:?}",
            actual[row], expected[row], draws[row].1
        ))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn gpu_draws_the_tokens_that_the_cpu_draws() {
        for (count, width) in [(600, 70), (60, 2100)] {
            assert_eq!(super::compare_with_cpu(cuda::testing::mock_gpu(), count, width), Ok(()));
        }
    }
}
