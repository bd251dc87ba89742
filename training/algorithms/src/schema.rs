//! Schema definitions shared by the neural network algorithms, and typed access to resolved
//! hyperparameters.

use api_job::JobSpec;
use api_job::schema::{
    ChannelSchema, Hyperparameter, MetricDirection, MetricSchema, channel, metric,
};
pub(crate) use api_job::schema::{boolean, choice, float, integer, text};
use serde::de::DeserializeOwned;

use crate::error::AlgorithmError;

/// Declares the optimizer hyperparameters, which are the same for every algorithm and are read by
/// the trainer.
pub(crate) fn optimizer_hyperparameters() -> Vec<Hyperparameter> {
    let adam_prefix = "adamw: decay rate of the running mean of";
    vec![
        choice("optimizer", &["adamw", "sgd"], "The optimizer."),
        float("learning_rate", 1e-3, (1e-8, 10.0), true, "Peak learning rate."),
        float("beta1", 0.9, (0.0, 0.9999), false, &format!("{adam_prefix} gradients.")),
        float("beta2", 0.99, (0.0, 0.999_999), false, &format!("{adam_prefix} squared gradients.")),
        float("epsilon", 1e-8, (1e-16, 1.0), true, "adamw: added to the denominator."),
        float(
            "weight_decay",
            0.01,
            (0.0, 10.0),
            false,
            "Decoupled decay of weight matrices (not of biases, norms and embeddings).",
        ),
        float(
            "momentum",
            0.9,
            (0.0, 0.9999),
            false,
            "sgd: fraction of the previous update that is kept.",
        ),
        choice(
            "schedule",
            &["cosine", "linear", "constant"],
            "How the learning rate decays after warmup, down to min_learning_rate_ratio at the end.",
        ),
        integer("warmup_steps", 20, (0, 1_000_000_000), "Steps of linear warmup from 0."),
        float(
            "min_learning_rate_ratio",
            0.1,
            (0.0, 1.0),
            false,
            "Final learning rate, as a fraction of the peak.",
        ),
        float(
            "clip_norm",
            1.0,
            (0.0, 1e9),
            true,
            "Maximum global gradient norm; larger gradients are clipped; 0: off.",
        ),
    ]
}

/// Declares the fraction of training data to hold out when the job has no validation channel.
pub(crate) fn validation_fraction() -> Hyperparameter {
    float(
        "validation_fraction",
        0.0,
        (0.0, 0.5),
        false,
        "Fraction of the training data held out for validation when there is no validation \
         channel; 0: no validation.",
    )
}

/// Declares the `train` and `validation` channels with the same content types.
pub(crate) fn train_and_validation_channels(
    content_types: &[&str],
    train_description: &str,
) -> Vec<ChannelSchema> {
    vec![
        channel("train", content_types, train_description),
        channel("validation", content_types, "Held-out data in the same format."),
    ]
}

/// Declares training and validation loss and accuracy. `unit` names what is predicted, such as
/// "image".
pub(crate) fn classification_metrics(unit: &str) -> Vec<MetricSchema> {
    let loss = |scope: &str| format!("Cross-entropy per {unit} in nats, {scope}.");
    let accuracy = |scope: &str| format!("Fraction of {unit}s predicted correctly, {scope}.");
    vec![
        metric("train:loss", MetricDirection::Minimize, &loss("over the last step")),
        metric("train:accuracy", MetricDirection::Maximize, &accuracy("over the last step")),
        metric("validation:loss", MetricDirection::Minimize, &loss("over the validation data")),
        metric(
            "validation:accuracy",
            MetricDirection::Maximize,
            &accuracy("over the validation data"),
        ),
    ]
}

/// Reads a hyperparameter from a resolved job.
pub(crate) fn read_hyperparameter<T: DeserializeOwned>(
    spec: &JobSpec,
    name: &str,
) -> Result<T, AlgorithmError> {
    let value = serde_json::to_value(spec.hyperparameters.get(name));
    value.and_then(serde_json::from_value).map_err(|error| {
        AlgorithmError::Hyperparameters(format!("hyperparameter `{name}`: {error}"))
    })
}
