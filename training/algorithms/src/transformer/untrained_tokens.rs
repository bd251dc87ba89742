//! Finds tokens that a LoRA adapter cannot teach a model to generate.
//!
//! Base models have chat tokens that never occurred in pretraining, and the output layer has nearly
//! identical weights for all of them. LoRA leaves that layer frozen, so making one of these tokens
//! likely makes the others just as likely.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::StepBy;
use std::ops::Range;
use std::slice;

use data::{TextTokenizer, TokenDataset};

use super::parameters::TransformerConfig;
use crate::base::BaseModel;
use crate::error::AlgorithmError;

/// Two tokens are indistinguishable if the distance between their weights is below this fraction of
/// the median weight norm.
const SIMILARITY_THRESHOLD: f32 = 0.05;
/// Number of tokens sampled to estimate the median weight norm.
const NORM_SAMPLE_SIZE: usize = 255;
/// Limits how many tokens are compared with the whole vocabulary.
const MAX_CHECKED_TOKENS: usize = 64;

pub(super) const UNTRAINED_TOKEN_WARNING: &str = "the model has not been trained on the token";

/// Checks the end tokens and added tokens that occur as training targets in `data`. Returns a
/// warning for each token that the frozen `base` cannot distinguish from others.
pub(super) fn untrained_token_warnings(
    model: &TransformerConfig,
    base: &BaseModel,
    tokenizer: &TextTokenizer,
    data: &TokenDataset,
) -> Result<Vec<String>, AlgorithmError> {
    let mut special_tokens: BTreeSet<u32> =
        tokenizer.added_tokens().iter().filter_map(|it| tokenizer.token_to_id(it)).collect();
    special_tokens.extend(&model.end_tokens);
    let mut target_tokens = Vec::from_iter(data.targets_among(&special_tokens));
    if target_tokens.is_empty() {
        return Ok(Vec::new());
    }

    let is_end = |token: u32| model.end_tokens.contains(&token);
    target_tokens.sort_by_key(|token| !is_end(*token));
    target_tokens.truncate(MAX_CHECKED_TOKENS);

    let vocabulary_size = tokenizer.vocabulary_size();
    let inputs = (&target_tokens, &model.end_tokens, vocabulary_size, model.architecture.tied);
    let key = format!("similar tokens 1 {inputs:?}");
    let encoded_counts = base.compute_once("checking special tokens", &key, || {
        let counts = count_similar_tokens(model, base, vocabulary_size, &target_tokens)?;
        Ok(counts.into_iter().flat_map(u32::to_le_bytes).collect())
    })?;
    let similar_counts = encoded_counts.as_chunks().0.iter().copied().map(u32::from_le_bytes);

    let format_warning = |(token, similar_count): (u32, u32)| {
        let name = tokenizer.id_to_token(token).unwrap_or_else(|| token.to_string());
        let consequence = if is_end(token) {
            "so its responses may never end"
        } else {
            "which appears in the responses"
        };
        format!(
            "{UNTRAINED_TOKEN_WARNING} `{name}`: its output layer cannot distinguish it from \
             {similar_count} other tokens, and LoRA does not change that layer. It will not learn \
             to generate this token, {consequence}"
        )
    };
    Ok(target_tokens
        .into_iter()
        .zip(similar_counts)
        .filter(|(_, similar_count)| *similar_count > 0)
        .map(format_warning)
        .collect())
}

/// Counts, for each of `targets`, the other tokens that have nearly the same output weights.
fn count_similar_tokens(
    model: &TransformerConfig,
    base: &BaseModel,
    vocabulary_size: usize,
    targets: &[u32],
) -> Result<Vec<u32>, AlgorithmError> {
    let sample = (0..vocabulary_size as u32).step_by(vocabulary_size.div_ceil(NORM_SAMPLE_SIZE));
    let kept_tokens = sample.clone().chain(targets.iter().copied());
    let mut kept_weights: BTreeMap<u32, Vec<f32>> =
        kept_tokens.map(|token| (token, Vec::new())).collect();
    scan_output_layer(model, base, |token, _, weights| {
        if let Some(kept) = kept_weights.get_mut(&(token as u32)) {
            kept.extend(weights);
        }
    })?;

    let squared_norm =
        |token: u32| kept_weights[&token].iter().map(|weight| weight * weight).sum::<f32>();
    let mut squared_norms = Vec::from_iter(sample.map(squared_norm));
    squared_norms.sort_by(f32::total_cmp);
    let max_squared_distance =
        SIMILARITY_THRESHOLD * SIMILARITY_THRESHOLD * squared_norms[squared_norms.len() / 2];

    let target_weights = Vec::from_iter(targets.iter().map(|token| &kept_weights[token]));
    let mut squared_distances = vec![vec![0.0_f32; vocabulary_size]; targets.len()];
    scan_output_layer(model, base, |token, inputs, weights| {
        for (target, distances) in target_weights.iter().zip(&mut squared_distances) {
            // The layer may be padded beyond the tokenizer's vocabulary.
            let Some(distance) = distances.get_mut(token) else { return };
            for (a, b) in target.iter().skip(inputs.start).zip(weights.clone()) {
                if *distance > max_squared_distance {
                    break;
                }
                *distance += (a - b) * (a - b);
            }
        }
    })?;

    let is_end = |token: u32| model.end_tokens.contains(&token);
    let mut counts = Vec::new();
    for (&target, distances) in targets.iter().zip(squared_distances) {
        let similar_tokens = (0..vocabulary_size as u32)
            .filter(|&token| token != target && distances[token as usize] <= max_squared_distance)
            // Confusing two end tokens is harmless.
            .filter(|&token| !(is_end(target) && is_end(token)));
        counts.push(similar_tokens.count() as u32);
    }
    Ok(counts)
}

/// Calls `visit` with a token, a range of the layer's inputs, and the token's weights for them. Each
/// token's ranges arrive in order. The weights are not copied, because few of them are looked at.
fn scan_output_layer(
    model: &TransformerConfig,
    base: &BaseModel,
    mut visit: impl FnMut(usize, Range<usize>, StepBy<slice::Iter<'_, f32>>),
) -> Result<(), AlgorithmError> {
    let params = model.architecture.head_params();
    let spec = params.last().expect("the head has a matrix");

    base.scan_blocks(spec, |rows, columns, values| {
        let width = columns.len();
        if model.architecture.tied {
            for (token, weights) in rows.zip(values.chunks(width)) {
                visit(token, columns.clone(), weights.iter().step_by(1));
            }
        } else {
            for (offset, token) in columns.enumerate() {
                visit(token, rows.clone(), values[offset..].iter().step_by(width));
            }
        }
    })
}
