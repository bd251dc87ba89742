//! The settings that change the probabilities of a language model's next token, besides the
//! temperature and `top_k`.

use serde::{Deserialize, Serialize};

use crate::GenerateInputError;

/// Repetition penalties and nucleus sampling. Field names match those in requests and
/// `generation_config.json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SamplingOptions {
    /// Samples from the most likely tokens whose cumulative probability reaches this value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top_p: Option<f64>,
    /// Samples only tokens whose probability is at least this fraction of the top token's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_p: Option<f64>,
    /// Divides the logits of tokens that appear in the prompt or output, as in `transformers`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repetition_penalty: Option<f64>,
    /// Subtracted from the logits of tokens that appear in the output, as in OpenAI's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub presence_penalty: Option<f64>,
    /// Subtracted from a token's logit once per occurrence in the output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frequency_penalty: Option<f64>,
}

impl SamplingOptions {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Fills in unset values from `defaults`.
    pub(crate) fn with_defaults(self, defaults: Self) -> Self {
        Self {
            top_p: self.top_p.or(defaults.top_p),
            min_p: self.min_p.or(defaults.min_p),
            repetition_penalty: self.repetition_penalty.or(defaults.repetition_penalty),
            presence_penalty: self.presence_penalty.or(defaults.presence_penalty),
            frequency_penalty: self.frequency_penalty.or(defaults.frequency_penalty),
        }
    }

    /// Returns an error for the first value that is out of range.
    pub(crate) fn validate(&self) -> Result<(), GenerateInputError> {
        for (name, value, min, max) in [
            ("top_p", self.top_p, 0.0, 1.0),
            ("min_p", self.min_p, 0.0, 1.0),
            ("repetition_penalty", self.repetition_penalty, 0.01, 100.0),
            ("presence_penalty", self.presence_penalty, -2.0, 2.0),
            ("frequency_penalty", self.frequency_penalty, -2.0, 2.0),
        ] {
            if let Some(actual) = value.filter(|value| !(min..=max).contains(value)) {
                return Err(GenerateInputError::SamplingOutOfRange {
                    field: name,
                    value: actual,
                    min,
                    max,
                });
            }
        }
        Ok(())
    }
}
