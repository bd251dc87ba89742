//! Reads rows that a Hugging Face tokenizer has already encoded.

use std::ops::Range;

use serde::Deserialize;

use crate::text::layout::{TextDocument, TextLayout};
use crate::text::loss_masking::TrainingSequence;
use crate::tokenizer::TextTokenizer;

/// The label of a token that the loss does not cover.
const IGNORED_LABEL: i64 = -100;

#[derive(Deserialize)]
struct TokenRow {
    input_ids: Vec<u32>,
    attention_mask: Option<Vec<u8>>,
    labels: Option<Vec<i64>>,
}

/// Converts a row to a document, or to an example if its labels leave out some tokens.
pub(super) fn read_token_row(row: &str, layout: TextLayout<'_>) -> Result<TextDocument, String> {
    let TokenRow { input_ids, attention_mask, labels } = serde_json::from_str(row)
        .map_err(|error| format!("has no valid list of `input_ids`: {error}"))?;
    let mask = attention_mask.unwrap_or_else(|| vec![1; input_ids.len()]);
    let labels = labels.unwrap_or_else(|| input_ids.iter().map(|id| i64::from(*id)).collect());
    if mask.len() != input_ids.len() || labels.len() != input_ids.len() {
        return Err("has `attention_mask` or `labels` of another length than `input_ids`".into());
    }

    let mut tokens = Vec::new();
    let mut loss_spans: Vec<Range<usize>> = Vec::new();
    for ((token, label), is_present) in input_ids.into_iter().zip(labels).zip(mask) {
        if is_present == 0 {
            continue;
        }
        if label != IGNORED_LABEL && label != i64::from(token) {
            return Err(format!("has the label {label}, expected the token {token} or -100"));
        }

        let position = tokens.len();
        tokens.push(token);
        // The first token is never a target.
        if label != IGNORED_LABEL && position > 0 {
            match loss_spans.last_mut() {
                Some(span) if span.end == position => span.end += 1,
                _ => loss_spans.push(position..position + 1),
            }
        }
    }

    let target_count: usize = loss_spans.iter().map(|span| span.end - span.start).sum();
    let is_plain = target_count + 1 >= tokens.len();
    let document = TextDocument::from(String::new());
    match layout.tuning {
        Some(tuning) if !is_plain && !tuning.loss_on_prompts => {
            check_tokens(&tokens, tuning.tokenizer)?;
            if loss_spans.is_empty() {
                return Err("has no tokens to train on".into());
            }
            Ok(TextDocument {
                sequences: vec![TrainingSequence { tokens, loss_spans }],
                ..document
            })
        }
        None if !is_plain => Err("has labels of -100, which need `loss_on` = \"answers\"".into()),
        _ => Ok(TextDocument { tokens, ..document }),
    }
}

/// Checks that `tokenizer` can have produced `tokens`.
pub(super) fn check_tokens(tokens: &[u32], tokenizer: &TextTokenizer) -> Result<(), String> {
    if tokenizer.json().is_none() {
        return Err(NO_TOKENIZER_ERROR.into());
    }
    let vocabulary = tokenizer.vocabulary_size();
    match tokens.iter().find(|token| **token as usize >= vocabulary) {
        Some(token) => Err(format!(
            "`input_ids` has the token {token}, expected less than {vocabulary}: give the \
             tokenizer that encoded the rows"
        )),
        None => Ok(()),
    }
}

pub(super) const NO_TOKENIZER_ERROR: &str = "rows of `input_ids` need the tokenizer that encoded \
    them: set hyperparameters.tokenizer, or pass --tokenizer to `cluster data pack`";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FineTuningOptions, SpecialTokens, byte_level_json};

    #[test]
    fn padding_is_dropped_and_labels_choose_the_targets() {
        let tokenizer = &TextTokenizer::from_json(&byte_level_json()).unwrap();
        let tuning = FineTuningOptions {
            tokenizer,
            special_tokens: SpecialTokens { start: None, ends: &[0] },
            loss_on_prompts: false,
            max_length: 9,
            overlength_hint: "",
        };
        let layout = TextLayout { tuning: Some(tuning), ..TextLayout::default() };

        let padded = r#"{"input_ids": [5, 6, 0], "attention_mask": [1, 1, 0]}"#;
        assert_eq!(read_token_row(padded, layout).unwrap().tokens, [5, 6]);

        let masked = r#"{"input_ids": [5, 6, 7, 8, 9], "labels": [-100, 6, -100, 8, 9]}"#;
        assert_eq!(read_token_row(masked, layout).unwrap().sequences[0].loss_spans, [1..2, 3..5]);
        assert!(read_token_row(masked, TextLayout::default()).is_err());

        let shifted = r#"{"input_ids": [5, 6], "labels": [6, 7]}"#;
        assert!(read_token_row(shifted, layout).unwrap_err().contains("the label 6"));
    }
}
