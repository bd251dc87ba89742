//! Shorthand constructors for the parts of an algorithm schema.

use super::{
    AUTO, ChannelSchema, Hyperparameter, HyperparameterKind, HyperparameterValue, MetricDirection,
    MetricSchema,
};

fn hyperparameter(
    name: &str,
    kind: HyperparameterKind,
    default: HyperparameterValue,
    description: &str,
) -> Hyperparameter {
    Hyperparameter {
        name: name.into(),
        tunable: !matches!(kind, HyperparameterKind::Text),
        kind,
        default,
        description: description.into(),
        required: false,
        ignored: false,
    }
}

/// Declares an integer hyperparameter with an inclusive range.
pub fn integer(
    name: &str,
    default: i64,
    (min, max): (i64, i64),
    description: &str,
) -> Hyperparameter {
    hyperparameter(
        name,
        HyperparameterKind::Integer { min, max },
        HyperparameterValue::Integer(default),
        description,
    )
}

/// Declares a float hyperparameter with an inclusive range. With `log_scale`, tuning searches it on a
/// logarithmic scale.
pub fn float(
    name: &str,
    default: f64,
    (min, max): (f64, f64),
    log_scale: bool,
    description: &str,
) -> Hyperparameter {
    hyperparameter(
        name,
        HyperparameterKind::Float { min, max, log: log_scale },
        HyperparameterValue::Float(default),
        description,
    )
}

/// Declares a boolean hyperparameter.
pub fn boolean(name: &str, default: bool, description: &str) -> Hyperparameter {
    hyperparameter(name, HyperparameterKind::Bool, HyperparameterValue::Bool(default), description)
}

/// Declares a hyperparameter that accepts any string.
pub fn text(name: &str, default: &str, description: &str) -> Hyperparameter {
    hyperparameter(
        name,
        HyperparameterKind::Text,
        HyperparameterValue::Text(default.into()),
        description,
    )
}

/// Declares a categorical hyperparameter. The first option is the default.
pub fn choice(name: &str, options: &[&str], description: &str) -> Hyperparameter {
    let options: Vec<String> = options.iter().map(|&o| o.to_owned()).collect();
    let default = HyperparameterValue::Text(options[0].clone());
    hyperparameter(name, HyperparameterKind::Choice { options }, default, description)
}

/// Declares a SageMaker hyperparameter that has no effect in Cohort, for the given reason.
pub fn ignored(name: &str, reason: &str) -> Hyperparameter {
    Hyperparameter { ignored: true, ..text(name, AUTO, reason) }
}

impl Hyperparameter {
    /// Sets the default to `auto`.
    #[must_use]
    pub fn auto(self) -> Self {
        Self { default: HyperparameterValue::Text(AUTO.into()), ..self }
    }

    /// Makes the hyperparameter required, and clears its default.
    #[must_use]
    pub fn required(self) -> Self {
        Self { required: true, default: HyperparameterValue::Text(String::new()), ..self }
    }
}

/// Declares a data channel. Only `train` is required.
pub fn channel(name: &str, content_types: &[&str], description: &str) -> ChannelSchema {
    ChannelSchema {
        name: name.into(),
        required: name == "train",
        content_types: content_types.iter().map(|&content_type| content_type.to_owned()).collect(),
        description: description.into(),
    }
}

/// Declares a metric.
pub fn metric(name: &str, direction: MetricDirection, description: &str) -> MetricSchema {
    MetricSchema { name: name.into(), direction, description: description.into() }
}
