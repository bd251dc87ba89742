//! The settings that change the probabilities of a language model's next token, besides the
//! temperature and `top_k`.

use serde::{Deserialize, Serialize};

use crate::GenerateInputError;

/// Penalties and the nucleus. The names are those of requests and of `generation_config.json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Shaping {
    /// Draw among the most likely tokens that together have this probability.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top_p: Option<f64>,
    /// Draw among the tokens that are at least this many times as likely as the most likely one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_p: Option<f64>,
    /// Divides the logits of the tokens in prompt and answer, as in `transformers`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repetition_penalty: Option<f64>,
    /// Subtracted from the logits of the tokens in the answer, as in OpenAI's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub presence_penalty: Option<f64>,
    /// The same, once for each time that the token is there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frequency_penalty: Option<f64>,
}

impl Shaping {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// These settings, and `defaults` for the missing ones.
    pub(crate) fn or(self, defaults: Self) -> Self {
        Self {
            top_p: self.top_p.or(defaults.top_p),
            min_p: self.min_p.or(defaults.min_p),
            repetition_penalty: self.repetition_penalty.or(defaults.repetition_penalty),
            presence_penalty: self.presence_penalty.or(defaults.presence_penalty),
            frequency_penalty: self.frequency_penalty.or(defaults.frequency_penalty),
        }
    }

    /// Names the first value that is out of its range.
    pub(crate) fn check(&self) -> Result<(), GenerateInputError> {
        for (name, value, least, most) in [
            ("top_p", self.top_p, 0.0, 1.0),
            ("min_p", self.min_p, 0.0, 1.0),
            ("repetition_penalty", self.repetition_penalty, 0.01, 100.0),
            ("presence_penalty", self.presence_penalty, -2.0, 2.0),
            ("frequency_penalty", self.frequency_penalty, -2.0, 2.0),
        ] {
            if let Some(found) = value.filter(|value| !(least..=most).contains(value)) {
                return Err(GenerateInputError::SamplingOutOfRange {
                    field: name,
                    value: found,
                    min: least,
                    max: most,
                });
            }
        }
        Ok(())
    }
}
