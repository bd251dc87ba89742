//! Finds the tokens that an adapter cannot teach a model to write.
//!
//! Base models have tokens for chats that they have never seen, and the output layer has nearly the same weights for all of them.
//! LoRA leaves that layer as it is, so whatever makes one of them likely makes the others as likely.

use std::collections::BTreeSet;

use data::{TextTokenizer, TokenDataset};
use inference::Matrix;

use super::parameters::Parameters;
use crate::error::AlgorithmError;
use crate::weights::WeightFile;

/// Two tokens are alike if the distance of their weights is less than this share of a usual token's length.
const ALIKE: f32 = 0.05;
/// Tokens whose median length is the usual one.
const SAMPLE: usize = 255;
/// Most tokens that are compared with all others.
const CHECKED_MAX: usize = 64;

/// A warning for each end token or added token that `data` teach, and that the frozen `weights` cannot tell from others.
pub(super) fn doubts(
    model: &Parameters,
    weights: &WeightFile,
    tokenizer: &TextTokenizer,
    data: &TokenDataset,
) -> Result<Vec<String>, AlgorithmError> {
    let mut marks: BTreeSet<u32> =
        tokenizer.added().iter().filter_map(|it| tokenizer.id(it)).collect();
    marks.extend(&model.end_tokens);
    let mut taught = Vec::from_iter(data.targets_among(&marks));
    if taught.is_empty() {
        return Ok(Vec::new());
    }
    let is_end = |token: u32| model.end_tokens.contains(&token);
    taught.sort_by_key(|token| !is_end(*token));
    taught.truncate(CHECKED_MAX);
    let params = model.architecture.head_params();
    let spec = params.last().expect("the head has a matrix");
    let head = if model.architecture.tied {
        vec![weights.table(spec)?]
    } else {
        weights.matrices(spec)?
    };
    let row = |token: u32| row(&head, token as usize);
    let known = tokenizer.vocabulary() as u32;
    let square = |token| row(token).iter().map(|weight| weight * weight).sum();
    let mut squares: Vec<f32> =
        (0..known).step_by((known as usize).div_ceil(SAMPLE)).map(square).collect();
    squares.sort_by(f32::total_cmp);
    let limit = ALIKE * ALIKE * squares[squares.len() / 2];
    let mut found: Vec<_> = taught.into_iter().map(|token| (token, row(token), 0)).collect();
    for other in 0..known {
        let weights = row(other);
        for (token, own, twins) in &mut found {
            let mut distance = 0.0;
            let is_alike = own.iter().zip(&weights).all(|(a, b)| {
                distance += (a - b) * (a - b);
                distance <= limit
            });
            // Any end token will do.
            *twins +=
                usize::from(is_alike && other != *token && !(is_end(*token) && is_end(other)));
        }
    }
    let warning = |(token, _, twins): (u32, Vec<f32>, usize)| {
        let name = tokenizer.token(token).unwrap_or_else(|| token.to_string());
        let harm =
            if is_end(token) { "so its answers may not end" } else { "which the answers have" };
        format!(
            "the model has not been trained on the token `{name}`: its output layer cannot tell it from {twins} \
             more, and LoRA does not change that layer. It will not learn to write this token, {harm}: \
             train all weights (lora_rank = 0), or start from the model's version for chats"
        )
    };
    Ok(found.into_iter().filter(|(_, _, twins)| *twins > 0).map(warning).collect())
}

/// The weights of one output of matrices that lie side by side.
fn row(parts: &[Matrix], mut output: usize) -> Vec<f32> {
    let mut weights = vec![0.0; parts[0].inputs()];
    for part in parts {
        if output < part.outputs() {
            part.row(output, &mut weights);
            break;
        }
        output -= part.outputs();
    }
    weights
}
