//! `model.json`, which describes a trained model.

use api_job::chart::ModelChart;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::AlgorithmError;
use crate::import::HubSource;

/// The contents of `model.json`: everything that serving needs besides the weights. Excludes the
/// job name, time, restart generation and rank count, so that identical training runs produce
/// identical bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelDescriptor {
    /// The algorithm's name.
    pub algorithm: String,
    /// Version of this file's format.
    pub version: u32,
    /// Everything the algorithm needs to rebuild the model: sizes, labels, tokenizer.
    pub parameters: serde_json::Value,
    /// Whether responses are a bare list of probabilities, as in SageMaker's image classification.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "answers_with_list")]
    pub responds_with_list: bool,
    /// The model visualizations shown in the web console.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "pictures")]
    pub visualizations: Vec<ModelChart>,
    /// Where an imported model was published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<HubSource>,
}

impl ModelDescriptor {
    /// The current format version of `model.json`.
    const VERSION: u32 = 1;

    /// Creates the descriptor for a model with these parameters.
    pub fn new(algorithm: &str, parameters: &impl Serialize) -> Self {
        let parameters = serde_json::to_value(parameters).expect("plain numbers and text");
        let algorithm = algorithm.into();
        let version = Self::VERSION;
        let (responds_with_list, visualizations, source) = Default::default();
        Self { algorithm, version, parameters, responds_with_list, visualizations, source }
    }

    /// Checks the algorithm name and format version, then deserializes the parameters.
    pub(crate) fn parse_parameters<T: DeserializeOwned>(
        &self,
        algorithm: &str,
    ) -> Result<T, AlgorithmError> {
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
