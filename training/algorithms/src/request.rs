//! What a trained model is asked, and what it answers.

use learners::{Answer, Refusal};
use serde::{Deserialize, Serialize};

use crate::generation::{GenerateInput, Written};

/// One request to a model.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "an image is larger than either")]
pub enum Request {
    /// An image to classify.
    Image(ImageInput),
    /// A text to continue.
    Generate(GenerateInput),
    /// A whole body, for a model that reads it by itself; see `Predictor::learned`.
    Body {
        /// The header `content-type`.
        content_type: String,
        /// The header `accept`.
        accept: String,
        /// The content.
        bytes: Vec<u8>,
    },
}

/// An image to classify.
#[derive(Clone, Debug, PartialEq)]
pub enum ImageInput {
    /// Pixel values in the scale of the training data, as one list or nested lists.
    Pixels {
        /// All values, row by row, channel last.
        values: Vec<f32>,
        /// Length of the lists at every depth, outermost first.
        shape: Vec<usize>,
    },
    /// The bytes of a PNG or JPEG file.
    Encoded(Vec<u8>),
}

/// A model's answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Response {
    /// The class of an image.
    Class {
        /// The most likely label.
        label: String,
        /// Its probability.
        probability: f32,
        /// Probability of every label, in the model's order.
        probabilities: Vec<(String, f32)>,
    },
    /// A generated text.
    Text(Written),
    /// What comes back for a whole body.
    #[serde(skip)]
    Body(Result<Answer, Refusal>),
}

/// A request that this model cannot answer: the caller's mistake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The prompt has more tokens than the model's context.
    #[error("{0}")]
    ContextLengthExceeded(String),
    /// Any other mistake.
    #[error("{0}")]
    Invalid(String),
}

impl From<String> for RequestError {
    fn from(message: String) -> Self {
        Self::Invalid(message)
    }
}

impl Request {
    /// What a language model is asked.
    ///
    /// # Errors
    /// If it is no prompt.
    pub fn into_text(self) -> Result<GenerateInput, RequestError> {
        match self {
            Self::Generate(input) => Ok(input),
            Self::Image(_) | Self::Body { .. } => Err(RequestError::Invalid(
                "this model continues text, found an image: send a `prompt`".into(),
            )),
        }
    }
}
