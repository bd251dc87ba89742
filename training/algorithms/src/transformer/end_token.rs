//! The hyperparameter `end_token`, and the check that something separates a job's documents.

use data::{DataError, TextTokenizer};

use super::parameters::TransformerConfig;
use crate::error::AlgorithmError;

/// Makes `token` the one that ends the model's texts, unless it is empty. Returns whether another
/// token, or none, would have ended them.
pub(super) fn apply(
    token: &str,
    tokenizer: &TextTokenizer,
    parameters: &mut TransformerConfig,
) -> Result<bool, AlgorithmError> {
    if token.is_empty() {
        return Ok(false);
    }
    let id = tokenizer.token_to_id(token).ok_or_else(|| {
        AlgorithmError::Hyperparameters(format!(
            "the end token `{token}` is not in the tokenizer's vocabulary: set \
             hyperparameters.end_token to one of its tokens"
        ))
    })?;
    if parameters.end_tokens.first().copied().or(tokenizer.end_of_text()) == Some(id) {
        return Ok(false);
    }

    parameters.end_tokens.retain(|other| *other != id);
    parameters.end_tokens.insert(0, id);
    Ok(true)
}

/// Fails if the `warnings` of a channel say that its documents run together.
pub(super) fn check_separated(channel: &str, warnings: &[String]) -> Result<(), DataError> {
    if warnings.iter().any(|warning| warning.contains(TextTokenizer::NO_SEPARATOR_WARNING)) {
        return Err(DataError::Mismatch(format!(
            "channel `{channel}` has several texts, but the tokenizer has no known end token to \
             separate them: set hyperparameters.end_token, or hyperparameters.text_layout = \
             \"joined\" to let them run together"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use data::{LocalChannels, byte_level_json};

    use crate::algorithm::Algorithm;
    use crate::testing::resolved_job;
    use crate::transformer::Transformer;

    #[test]
    fn several_texts_need_an_end_token() {
        let folder = tempfile::tempdir().expect("a folder");
        let tokenizer_path = folder.path().join("tokenizer.json");
        std::fs::write(&tokenizer_path, byte_level_json()).expect("written");
        let rows_path = folder.path().join("rows.jsonl");
        std::fs::write(&rows_path, "{\"text\": \"a cat\"}\n".repeat(20)).expect("written");

        let channels = LocalChannels::from([("train".to_owned(), rows_path.clone())]);
        let count_tokens = |setting: &str| {
            let path = tokenizer_path.display();
            let settings = format!("tokenizer = '{path}'\nsequence_length = 4\n{setting}\n");
            let task =
                Transformer.open(&resolved_job(&Transformer, &rows_path, &settings), &channels);
            task.map(|task| task.reports()[0].tokens).map_err(|error| error.to_string())
        };

        assert!(count_tokens("").expect_err("refused").contains("hyperparameters.end_token"));
        assert!(count_tokens("end_token = '<x>'").expect_err("refused").contains("`<x>`"));
        assert_eq!(count_tokens("end_token = 'he'"), Ok(Some(120)));
        assert_eq!(count_tokens("text_layout = 'joined'"), Ok(Some(100)));
    }
}
