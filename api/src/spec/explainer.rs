//! The settings of an endpoint that explains its predictions. They correspond to SageMaker's
//! `ClarifyExplainerConfig`. Replicas compute the explanations (`serve/src/explain.rs`).

use serde::{Deserialize, Serialize};

/// The request header with a JMESPath expression that selects the records to explain.
pub const ENABLE_EXPLANATIONS_HEADER: &str = "x-amzn-sagemaker-enable-explanations";
/// The baseline is part of the endpoint's record, so it must be small.
pub const MAX_BASELINE_BYTES: u64 = 128 << 10;

/// How to call a model with synthetic records, and how to read its scores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExplainerConfig {
    /// The records whose values stand in for absent features.
    pub baseline: String,
    /// The media type of `baseline`: CSV or JSON Lines.
    pub baseline_type: String,
    /// A JMESPath expression that selects records by their prediction. By default, all are explained.
    pub filter: Option<String>,
    /// The number of feature subsets to evaluate for each record.
    pub samples: Option<u64>,
    /// The seed for choosing the subsets.
    pub seed: i64,
    /// Whether to explain log-odds instead of probabilities.
    pub use_logit: bool,
    /// If set, text features are split into these units, and each unit gets an attribution.
    pub text_unit: Option<TextUnit>,
    /// A JMESPath expression that finds the list of features in a JSON record.
    pub features_path: Option<String>,
    /// Builds a JSON record: `$features` is replaced with the list of features.
    pub content_template: Option<String>,
    /// The names of the features.
    pub feature_names: Vec<String>,
    /// Each feature's type: `numerical`, `categorical` or `text`.
    pub feature_types: Vec<String>,
    /// The position of the scores in a CSV prediction.
    pub score_index: Option<usize>,
    /// A JMESPath expression that finds the scores in a JSON prediction.
    pub score_path: Option<String>,
    /// The position of the class names in a CSV prediction.
    pub label_index: Option<usize>,
    /// A JMESPath expression that finds the class names in a JSON prediction.
    pub label_path: Option<String>,
    /// The class names, for a model that does not return them.
    pub label_names: Vec<String>,
    /// The maximum number of records in one call of the model.
    pub max_records: Option<usize>,
    /// The maximum size of one call of the model, in megabytes.
    pub max_payload_mb: Option<usize>,
}

/// The parts of a text that get separate attributions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TextUnit {
    /// A word or a punctuation mark.
    Token,
    /// A sentence.
    Sentence,
    /// A run of text without a line break.
    Paragraph,
}
