//! `model.json`, which describes a trained model.

use api_job::picture::Picture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::AlgorithmError;
use crate::import::Source;

/// `model.json`: what serving needs besides the weights. Holds no job name, time, generation or
/// number of ranks, so that the same training gives the same bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelDescriptor {
    /// The algorithm's name.
    pub algorithm: String,
    /// Version of this file's format.
    pub version: u32,
    /// Everything the algorithm needs to rebuild the model: sizes, labels, tokenizer.
    pub parameters: serde_json::Value,
    /// An answer is only the list of the probabilities, as from SageMaker's image classification.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub answers_with_list: bool,
    /// What the console draws of the model.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pictures: Vec<Picture>,
    /// Where an imported model was published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
}

impl ModelDescriptor {
    /// The present format of `model.json`.
    const VERSION: u32 = 1;

    /// The descriptor of a model with these parameters.
    pub fn new(algorithm: &str, parameters: &impl Serialize) -> Self {
        let parameters = serde_json::to_value(parameters).expect("plain numbers and text");
        let (algorithm, version) = (algorithm.into(), Self::VERSION);
        let (answers_with_list, pictures, source) = Default::default();
        Self { algorithm, version, parameters, answers_with_list, pictures, source }
    }

    /// The parameters of a model of this algorithm.
    pub(crate) fn read<T: DeserializeOwned>(&self, algorithm: &str) -> Result<T, AlgorithmError> {
        if (self.algorithm.as_str(), self.version) != (algorithm, Self::VERSION) {
            return Err(AlgorithmError::descriptor(format!(
                "describes `{}` version {}, expected `{algorithm}` version {}",
                self.algorithm,
                self.version,
                Self::VERSION
            )));
        }
        serde_json::from_value(self.parameters.clone())
            .map_err(|error| AlgorithmError::descriptor(error.to_string()))
    }
}
