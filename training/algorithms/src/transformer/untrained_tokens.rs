//! Finds tokens that a LoRA adapter cannot teach a model to generate.
//!
//! Base models have chat tokens that never occurred in pretraining, and the output layer has nearly
//! identical weights for all of them. LoRA leaves that layer frozen, so making one of these tokens
//! likely makes the others just as likely.

use std::collections::BTreeSet;

use data::{TextTokenizer, TokenDataset};
use inference::Matrix;

use super::parameters::TransformerConfig;
use crate::error::AlgorithmError;
use crate::weights::WeightFile;

/// Two tokens are indistinguishable if the distance between their weights is below this fraction of
/// the median weight norm.
const SIMILARITY_THRESHOLD: f32 = 0.05;
/// Number of tokens sampled to estimate the median weight norm.
const NORM_SAMPLE_SIZE: usize = 255;
/// Limits how many tokens are compared with the whole vocabulary.
const MAX_CHECKED_TOKENS: usize = 64;

/// Checks the end tokens and added tokens that occur as training targets in `data`. Returns a
/// warning for each token that the frozen `weights` cannot distinguish from others.
pub(super) fn untrained_token_warnings(
    model: &TransformerConfig,
    weights: &WeightFile,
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

    let params = model.architecture.head_params();
    let spec = params.last().expect("the head has a matrix");
    let head = if model.architecture.tied {
        vec![weights.read_embedding_table(spec)?]
    } else {
        weights.read_matrices(spec)?
    };
    let token_weights = |token: u32| output_weights(&head, token as usize);

    let vocabulary_size = tokenizer.vocabulary_size() as u32;
    let squared_norm = |token| token_weights(token).iter().map(|weight| weight * weight).sum();
    let mut squared_norms: Vec<f32> = (0..vocabulary_size)
        .step_by((vocabulary_size as usize).div_ceil(NORM_SAMPLE_SIZE))
        .map(squared_norm)
        .collect();
    squared_norms.sort_by(f32::total_cmp);
    let max_squared_distance =
        SIMILARITY_THRESHOLD * SIMILARITY_THRESHOLD * squared_norms[squared_norms.len() / 2];

    let mut candidates: Vec<_> =
        target_tokens.into_iter().map(|token| (token, token_weights(token), 0)).collect();
    for other_token in 0..vocabulary_size {
        let weights = token_weights(other_token);
        for (token, candidate_weights, similar_count) in &mut candidates {
            let mut squared_distance = 0.0;
            let is_similar = candidate_weights.iter().zip(&weights).all(|(a, b)| {
                squared_distance += (a - b) * (a - b);
                squared_distance <= max_squared_distance
            });
            // Confusing two end tokens is harmless.
            *similar_count += usize::from(
                is_similar && other_token != *token && !(is_end(*token) && is_end(other_token)),
            );
        }
    }

    let format_warning = |(token, _, similar_count): (u32, Vec<f32>, usize)| {
        let name = tokenizer.id_to_token(token).unwrap_or_else(|| token.to_string());
        let consequence = if is_end(token) {
            "so its responses may never end"
        } else {
            "which appears in the responses"
        };
        format!(
            "the model has not been trained on the token `{name}`: its output layer cannot \
             distinguish it from {similar_count} other tokens, and LoRA does not change that \
             layer. It will not learn to generate this token, {consequence}: train all weights \
             (lora_rank = 0), or start from the model's chat version"
        )
    };
    Ok(candidates
        .into_iter()
        .filter(|(_, _, similar_count)| *similar_count > 0)
        .map(format_warning)
        .collect())
}

/// Returns the weights of one output, treating `parts` as concatenated along the output axis.
fn output_weights(parts: &[Matrix], mut output: usize) -> Vec<f32> {
    let mut weights = vec![0.0; parts[0].inputs()];
    for part in parts {
        if output < part.outputs() {
            part.read_row(output, &mut weights);
            break;
        }
        output -= part.outputs();
    }
    weights
}
