//! The request and response types for inference.

use learners::{EncodedResponse, InferenceError};
use serde::{Deserialize, Serialize};

use crate::generation::{Completion, GenerateInput};

/// A request to a model.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "an image is larger than either")]
pub enum InferenceRequest {
    /// An image to classify.
    Image(ImageInput),
    /// A prompt to continue.
    Generate(GenerateInput),
    /// A raw HTTP body, for a model that parses requests itself. See `Predictor::learner_model`.
    Body {
        /// The `content-type` header.
        content_type: String,
        /// The `accept` header.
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

/// A model's response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum InferenceResponse {
    /// The class of an image.
    Class {
        /// The most likely label.
        label: String,
        /// The probability of that label.
        probability: f32,
        /// Probability of every label, in the model's order.
        probabilities: Vec<(String, f32)>,
    },
    /// Generated text.
    Text(Completion),
    /// The response to a raw body request.
    #[serde(skip)]
    Body(Result<EncodedResponse, InferenceError>),
}

/// An error caused by the client's request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The prompt has more tokens than the model's context.
    #[error("{0}")]
    ContextLengthExceeded(String),
    /// Any other problem with the request.
    #[error("{0}")]
    Invalid(String),
}

impl From<String> for RequestError {
    fn from(message: String) -> Self {
        Self::Invalid(message)
    }
}

impl InferenceRequest {
    /// Extracts the text generation request.
    ///
    /// # Errors
    /// Fails for any other type of request.
    pub fn into_generate_input(self) -> Result<GenerateInput, RequestError> {
        match self {
            Self::Generate(input) => Ok(input),
            Self::Image(_) | Self::Body { .. } => Err(RequestError::Invalid(
                "this model generates text, found an image: send a `prompt`".into(),
            )),
        }
    }
}
