//! The hyperparameter `unlearnable_data`: refuses a job that would succeed without learning what
//! its data say.

use api_job::JobSpec;
use data::{DataError, Dataset, TokenDataset, UNLEARNABLE_DATA_WARNINGS};

use super::untrained_tokens::UNTRAINED_TOKEN_WARNING;
use crate::error::AlgorithmError;
use crate::schema::read_hyperparameter;

/// Fails if the report of a training channel warns of data that the model cannot learn.
pub(super) fn check(spec: &JobSpec, channels: &[TokenDataset]) -> Result<(), AlgorithmError> {
    // A job from before this hyperparameter existed must resume.
    let setting = read_hyperparameter::<Option<String>>(spec, "unlearnable_data")?;
    if setting.as_deref() != Some("refuse") {
        return Ok(());
    }

    let untrained_token = (
        UNTRAINED_TOKEN_WARNING,
        "train all weights (lora_rank = 0), or start from the model's chat version",
    );
    for data in channels {
        let report = data.report();
        for (start, remedy) in UNLEARNABLE_DATA_WARNINGS.into_iter().chain([untrained_token]) {
            if let Some(warning) = report.warnings.iter().find(|it| it.starts_with(start)) {
                let message = format!(
                    "channel `{}`: {warning}; {remedy}. To train anyway, set \
                     hyperparameters.unlearnable_data = \"allow\"",
                    report.channel
                );
                return Err(DataError::Mismatch(message).into());
            }
        }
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
    fn responses_need_an_end_token_and_characters_need_tokens() {
        let folder = tempfile::tempdir().expect("a folder");
        let tokenizer_path = folder.path().join("tokenizer.json");
        let rows_path = folder.path().join("rows.jsonl");
        let row = "{\"prompt\": \"a\", \"completion\": \"ab\"}\n";
        std::fs::write(&rows_path, row.repeat(5)).expect("written");

        let channels = LocalChannels::from([("train".to_owned(), rows_path.clone())]);
        let count_tokens = |tokenizer: &str, setting: &str| {
            std::fs::write(&tokenizer_path, tokenizer).expect("written");
            let path = tokenizer_path.display();
            let settings = format!("tokenizer = '{path}'\nsequence_length = 8\n{setting}\n");
            let task =
                Transformer.open(&resolved_job(&Transformer, &rows_path, &settings), &channels);
            task.map(|task| task.reports()[0].tokens).map_err(|error| error.to_string())
        };

        let without_end = &byte_level_json();
        let error = count_tokens(without_end, "").expect_err("refused");
        assert!(error.contains("not terminated") && error.contains("end_token"), "{error}");
        assert_eq!(count_tokens(without_end, "end_token = 'he'"), Ok(Some(20)));
        assert_eq!(count_tokens(without_end, "unlearnable_data = 'allow'"), Ok(Some(15)));

        let without_b = r#"{"model": {"type": "BPE", "vocab": {"a": 0, "</s>": 9}, "merges": []}}"#;
        let error = count_tokens(without_b, "").expect_err("refused");
        assert!(error.contains("such as 'b'"), "{error}");
    }
}
