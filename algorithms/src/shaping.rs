//! The settings that change the probabilities of a language model's next token, besides the
//! temperature and `top_k`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Penalties and the nucleus. The names are those of requests and of `generation_config.json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Shaping {
    /// Draw among the most likely tokens that together have this probability.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top_p: Option<f64>,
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
            repetition_penalty: self.repetition_penalty.or(defaults.repetition_penalty),
            presence_penalty: self.presence_penalty.or(defaults.presence_penalty),
            frequency_penalty: self.frequency_penalty.or(defaults.frequency_penalty),
        }
    }

    /// Names the first value that is out of its range.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (name, value, least, most) in [
            ("top_p", self.top_p, 0.0, 1.0),
            ("repetition_penalty", self.repetition_penalty, 0.01, 100.0),
            ("presence_penalty", self.presence_penalty, -2.0, 2.0),
            ("frequency_penalty", self.frequency_penalty, -2.0, 2.0),
        ] {
            if let Some(found) = value.filter(|value| !(least..=most).contains(value)) {
                return Err(format!("`{name}` is {found}, expected {least} to {most}"));
            }
        }
        Ok(())
    }

    /// Applies the penalties. `seen` has the tokens of prompt and answer, each with how often the
    /// answer has it.
    pub(crate) fn penalise(&self, logits: &mut [f32], seen: &BTreeMap<u32, u32>) {
        let factor = self.repetition_penalty.unwrap_or(1.0) as f32;
        let [once, each] =
            [self.presence_penalty, self.frequency_penalty].map(Option::unwrap_or_default);
        for (&token, &count) in seen {
            let Some(logit) = logits.get_mut(token as usize) else { continue };
            *logit = if *logit < 0.0 { *logit * factor } else { *logit / factor };
            if count > 0 {
                *logit -= (once + each * f64::from(count)) as f32;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_repetition_penalty_counts_the_prompt() {
        let shaping = Shaping {
            repetition_penalty: Some(2.0),
            presence_penalty: Some(0.5),
            frequency_penalty: Some(1.0),
            top_p: None,
        };
        let mut logits = [4.0, -4.0, 4.0, 4.0];
        shaping.penalise(&mut logits, &BTreeMap::from([(0, 0), (1, 0), (2, 3)]));
        assert_eq!(logits, [2.0, -8.0, -1.5, 4.0]);
    }
}
