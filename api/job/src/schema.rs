//! The description of an algorithm: its hyperparameters, data channels and metrics. `cluster algorithms`
//! shows it, and job files are checked against it.

mod constructors;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::constructors::{boolean, channel, choice, float, ignored, integer, metric, text};
use crate::document::unknown_name_message;

/// The hyperparameter value that lets the algorithm choose.
pub const AUTO: &str = "auto";

/// A hyperparameter's value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum HyperparameterValue {
    /// `true` or `false`.
    Bool(bool),
    /// A whole number.
    Integer(i64),
    /// A number.
    Float(f64),
    /// A string.
    Text(String),
}

impl fmt::Display for HyperparameterValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(v) => write!(f, "{v}"),
            Self::Integer(v) => write!(f, "{v}"),
            Self::Float(v) => write!(f, "{v}"),
            Self::Text(v) => write!(f, "{v}"),
        }
    }
}

/// The type and range of a hyperparameter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum HyperparameterKind {
    /// `true` or `false`.
    Bool,
    /// A whole number within `min..=max`.
    Integer {
        /// Smallest legal value.
        min: i64,
        /// Largest legal value.
        max: i64,
    },
    /// A number within `min..=max`; a whole number is accepted too.
    Float {
        /// Smallest legal value.
        min: f64,
        /// Largest legal value.
        max: f64,
        /// Whether tuning should search it on a logarithmic scale.
        log: bool,
    },
    /// One of a list.
    Choice {
        /// The legal values.
        options: Vec<String>,
    },
    /// Any string, such as a path.
    Text,
}

/// One hyperparameter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Hyperparameter {
    /// The key under `[hyperparameters]`.
    pub name: String,
    /// Type and range.
    #[serde(flatten)]
    pub kind: HyperparameterKind,
    /// The value used if the job does not set one.
    pub default: HyperparameterValue,
    /// A one-sentence description.
    pub description: String,
    /// Whether automatic tuning may change it.
    pub tunable: bool,
    /// Whether a job must set it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub required: bool,
    /// Whether Cohort ignores this hyperparameter. If so, any value is accepted and the log
    /// mentions it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignored: bool,
}

/// One data channel.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChannelSchema {
    /// The key under `[channels]`.
    pub name: String,
    /// Whether a job must have it.
    pub required: bool,
    /// Accepted content types. The first is the default if neither the job nor the file name
    /// indicates one.
    pub content_types: Vec<String>,
    /// A one-sentence description.
    pub description: String,
}

/// Whether small or large values of a metric are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetricDirection {
    /// Smaller is better.
    Minimize,
    /// Larger is better.
    Maximize,
}

/// One metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MetricSchema {
    /// The name, such as `validation:accuracy`.
    pub name: String,
    /// Whether small or large values are better.
    pub direction: MetricDirection,
    /// A one-sentence description.
    pub description: String,
}

/// The description of one algorithm.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AlgorithmSchema {
    /// The value of `algorithm` in job.toml.
    pub name: String,
    /// A one-sentence description.
    pub description: String,
    /// The hyperparameters.
    pub hyperparameters: Vec<Hyperparameter>,
    /// The data channels.
    pub channels: Vec<ChannelSchema>,
    /// The metrics.
    pub metrics: Vec<MetricSchema>,
    /// Content types of requests to the served model.
    pub request_types: Vec<String>,
    /// The engine that runs the training.
    #[serde(default)]
    pub engine: Engine,
}

/// The engine that runs an algorithm's training.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Engine {
    /// Ranks train a neural network. The job file sets the batch size and stop conditions.
    #[default]
    Network,
    /// Ranks run a built-in algorithm that has its own loss and update rule. Its hyperparameters
    /// set the batch size and stop conditions.
    Learner,
    /// An external library such as XGBoost does the training, run like a user's own program.
    Library,
}

/// A hyperparameter or channel that the algorithm's schema does not allow.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SchemaError {
    /// No such name.
    #[error("{0}")]
    Unknown(String),
    /// Wrong type or out of range.
    #[error("hyperparameter `{name}` is {found}, expected {expected}")]
    Value {
        /// The hyperparameter.
        name: String,
        /// The invalid value.
        found: String,
        /// The valid values.
        expected: String,
    },
    /// A required hyperparameter is missing.
    #[error("algorithm `{algorithm}` needs the hyperparameter `{name}`: {expected}")]
    Missing {
        /// The algorithm.
        algorithm: String,
        /// The hyperparameter.
        name: String,
        /// The valid values.
        expected: String,
    },
    /// A required channel is missing.
    #[error(
        "algorithm `{algorithm}` needs the channel `{channel}`: add `{channel} = {{ uri = \"PATH\" }}` \
         to [channels]"
    )]
    MissingChannel {
        /// The algorithm.
        algorithm: String,
        /// The channel.
        channel: String,
    },
    /// A channel's content type is not accepted.
    #[error("channel `{channel}` has content type `{found}`, expected one of {}", accepted.join(", "))]
    ContentType {
        /// The channel.
        channel: String,
        /// The channel's content type.
        found: String,
        /// The accepted content types.
        accepted: Vec<String>,
    },
}

impl HyperparameterKind {
    fn describe_valid_values(&self) -> String {
        match self {
            Self::Bool => "true or false".into(),
            Self::Integer { min, max } => format!("a whole number from {min} to {max}"),
            Self::Float { min, max, .. } => format!("a number from {min} to {max}"),
            Self::Choice { options } => format!("one of {}", options.join(", ")),
            Self::Text => "a string".into(),
        }
    }

    /// Returns the value with the right type, or `None` if it is not valid.
    fn coerce(&self, value: &HyperparameterValue) -> Option<HyperparameterValue> {
        match (self, value) {
            (Self::Bool, HyperparameterValue::Bool(_))
            | (Self::Text, HyperparameterValue::Text(_)) => Some(value.clone()),
            // A string hyperparameter may be written as an integer, such as a column's index
            // instead of its name.
            (Self::Text, HyperparameterValue::Integer(v)) => {
                Some(HyperparameterValue::Text(v.to_string()))
            }
            (Self::Integer { min, max }, HyperparameterValue::Integer(v))
                if (min..=max).contains(&v) =>
            {
                Some(value.clone())
            }
            (Self::Float { min, max, .. }, HyperparameterValue::Float(v))
                if v >= min && v <= max =>
            {
                Some(value.clone())
            }
            (Self::Float { min, max, .. }, HyperparameterValue::Integer(v))
                if (*v as f64) >= *min && (*v as f64) <= *max =>
            {
                Some(HyperparameterValue::Float(*v as f64))
            }
            (Self::Choice { options }, HyperparameterValue::Text(v)) if options.contains(v) => {
                Some(value.clone())
            }
            _ => None,
        }
    }
}

impl AlgorithmSchema {
    /// Returns all hyperparameters, with the job's values or the defaults.
    pub fn resolve(
        &self,
        job_values: &BTreeMap<String, HyperparameterValue>,
    ) -> Result<BTreeMap<String, HyperparameterValue>, SchemaError> {
        let names: Vec<&str> = self.hyperparameters.iter().map(|h| h.name.as_str()).collect();
        if let Some(name) = job_values.keys().find(|name| !names.contains(&name.as_str())) {
            let message =
                unknown_name_message(&format!("hyperparameter of `{}`:", self.name), name, &names);
            return Err(SchemaError::Unknown(message));
        }

        let mut resolved_values = BTreeMap::new();
        for parameter in &self.hyperparameters {
            let value = match job_values.get(&parameter.name) {
                Some(value) => value,
                None if parameter.ignored => continue,
                None if parameter.required => {
                    let algorithm = self.name.clone();
                    let name = parameter.name.clone();
                    let expected = parameter.kind.describe_valid_values();
                    return Err(SchemaError::Missing { algorithm, name, expected });
                }
                None => &parameter.default,
            };

            // `auto` selects the default. This does not apply to free-form strings, neural networks
            // or required hyperparameters.
            let is_auto = matches!(value, HyperparameterValue::Text(text) if text == AUTO)
                && parameter.kind != HyperparameterKind::Text
                && self.engine != Engine::Network
                && !parameter.required;
            let coerced = match parameter.kind.coerce(value) {
                None if parameter.ignored => Some(value.clone()),
                None if is_auto => Some(parameter.default.clone()),
                // A tunable string holds either a number or a word such as `balanced`, so convert
                // numbers to strings.
                None if parameter.kind == HyperparameterKind::Text && parameter.tunable => {
                    Some(HyperparameterValue::Text(value.to_string()))
                }
                coerced => coerced,
            };
            let valid_value = coerced.ok_or_else(|| SchemaError::Value {
                name: parameter.name.clone(),
                found: format!("`{value}`"),
                expected: parameter.kind.describe_valid_values(),
            })?;
            resolved_values.insert(parameter.name.clone(), valid_value);
        }

        Ok(resolved_values)
    }

    /// Returns whether a job can mix `train` with further channels named `train-NAME`.
    pub(crate) fn can_mix_channels(&self) -> bool {
        matches!(self.engine, Engine::Network)
    }

    /// Returns the schema of a job's channel.
    fn find_channel(&self, name: &str) -> Option<&ChannelSchema> {
        let is_mixed = self.can_mix_channels() && crate::channel::is_training_channel(name);
        let name = if is_mixed { "train" } else { name };
        self.channels.iter().find(|channel| channel.name == name)
    }

    /// Checks the names and content types of the channels, and that none is missing.
    pub fn check_channels(
        &self,
        job_channels: &BTreeMap<String, crate::channel::Channel>,
    ) -> Result<(), SchemaError> {
        let names: Vec<&str> = self.channels.iter().map(|c| c.name.as_str()).collect();
        if let Some(name) = job_channels.keys().find(|name| self.find_channel(name).is_none()) {
            let message =
                unknown_name_message(&format!("channel of `{}`:", self.name), name, &names);
            return Err(SchemaError::Unknown(message));
        }

        for channel in &self.channels {
            if channel.required && !job_channels.contains_key(&channel.name) {
                return Err(SchemaError::MissingChannel {
                    algorithm: self.name.clone(),
                    channel: channel.name.clone(),
                });
            }
        }

        for (name, job_channel) in job_channels {
            if let Some(content_type) = &job_channel.content_type
                && let Some(channel) = self.find_channel(name)
                && !channel
                    .content_types
                    .iter()
                    .any(|it| content_type.split(';').next().map(str::trim) == Some(it))
            {
                return Err(SchemaError::ContentType {
                    channel: name.clone(),
                    found: content_type.clone(),
                    accepted: channel.content_types.clone(),
                });
            }
        }
        Ok(())
    }
}
