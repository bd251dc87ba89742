//! Translates SageMaker's `image-classification` algorithm to a job of the native image network,
//! whose settings have different names.

use std::collections::BTreeMap;

use api::JobSpec;
use api::ignored::IgnoredSetting;
use api::job::DEFAULT_LANES;
use api::schema::{
    AlgorithmSchema, Engine, HyperparameterValue, choice, float, ignored, integer, text,
};
use api::spec::WorkloadSpec;
use regex::Regex;
use serde_json::Value as Json;

use super::{at_least_one, input_channels, validation_error, values};
use crate::channels::{check_image_attributes, manifest_content_type};
use crate::error::Result;
use crate::images::IMAGE_CLASSIFICATION;

/// SageMaker hyperparameters that have a native equivalent, with the native name.
const NATIVE_NAMES: [(&str, &str); 6] = [
    ("learning_rate", "learning_rate"),
    ("momentum", "momentum"),
    ("weight_decay", "weight_decay"),
    ("beta_1", "beta1"),
    ("beta_2", "beta2"),
    ("eps", "epsilon"),
];
/// Hyperparameters that only describe the data, or opt out of pretrained weights.
const REDUNDANT_HYPERPARAMETERS: [&str; 4] =
    ["num_training_samples", "resize", "use_pretrained_model", "pretrained_model"];
const IGNORED_HYPERPARAMETERS: [&str; 12] = [
    "checkpoint_frequency",
    "early_stopping",
    "early_stopping_min_epochs",
    "early_stopping_patience",
    "early_stopping_tolerance",
    "gamma",
    "kv_store",
    "lr_scheduler_factor",
    "lr_scheduler_step",
    "precision_dtype",
    "top_k",
    "use_weighted_loss",
];

/// Returns the schema of SageMaker's hyperparameters.
fn sagemaker_schema() -> AlgorithmSchema {
    // The range is deliberately wide, because the native algorithm checks the real ranges.
    let float_parameter = |name, default| float(name, default, (0.0, 10.0), false, "");
    // `integer` takes the name, the default, the allowed range and a description.
    let mut hyperparameters = vec![
        integer("num_classes", 0, (1, 1 << 20), "").required(),
        integer("epochs", 30, (1, 1 << 40), ""),
        integer("mini_batch_size", 32, (1, 1 << 20), ""),
        integer("num_layers", 0, (1, 1000), "").auto(),
        integer("multi_label", 0, (0, 0), ""),
        choice("optimizer", &["sgd", "adam"], ""),
        text("image_shape", "", ""),
        text("augmentation_type", "", ""),
        float_parameter("learning_rate", 0.1),
        float_parameter("weight_decay", 1e-4),
    ];
    hyperparameters
        .extend(["momentum", "beta_1", "beta_2", "eps"].map(|it| float_parameter(it, 0.0).auto()));
    hyperparameters.extend(
        REDUNDANT_HYPERPARAMETERS
            .iter()
            .chain(&IGNORED_HYPERPARAMETERS)
            .map(|name| ignored(name, "")),
    );

    let (description, channels, metrics, request_types) = Default::default();
    let name = IMAGE_CLASSIFICATION.into();
    let engine = Engine::Learner;
    AlgorithmSchema { name, description, hyperparameters, channels, metrics, request_types, engine }
}

/// Sets the hyperparameters, batch size and epoch limit of a job that already has the request's
/// channels.
pub(super) fn translate(request: &Json, spec: &mut JobSpec) -> Result<()> {
    let schema = sagemaker_schema();
    // Unknown hyperparameters are only reported, for compatibility with scripts written for older
    // releases.
    let (known_values, unknown_values): (BTreeMap<_, _>, BTreeMap<_, _>) =
        values::parse_hyperparameters(&schema, request)
            .into_iter()
            .partition(|(name, _)| schema.hyperparameters.iter().any(|it| it.name == *name));
    let resolved_values = schema.resolve(&known_values).map_err(validation_error)?;

    let get_integer = |name: &str| match resolved_values.get(name) {
        Some(HyperparameterValue::Integer(number)) => Some(*number),
        _ => None,
    };
    let get_string = |name: &str| {
        resolved_values.get(name).map(HyperparameterValue::to_string).unwrap_or_default()
    };
    let mut set = |name: &str, value| drop(spec.hyperparameters.insert(name.to_owned(), value));

    for (name, native_name) in NATIVE_NAMES {
        if let Some(value @ HyperparameterValue::Float(_)) = resolved_values.get(name) {
            set(native_name, value.clone());
        }
    }
    set("optimizer", HyperparameterValue::Text(get_string("optimizer").replace("adam", "adamw")));
    set("schedule", HyperparameterValue::Text("constant".into()));

    let image_size = longest_side(&get_string("image_shape"))?;
    set("image_size", HyperparameterValue::Integer(image_size));
    if let Some(layers) = get_integer("num_layers") {
        // Match SageMaker's ResNets, which have an extra stage for large images. Each block has two
        // layers.
        let stages = if (1..=32).contains(&image_size) { 3 } else { 4 };
        set("stages", HyperparameterValue::Integer(stages));
        set("blocks", HyperparameterValue::Integer(((layers - 2) / (2 * stages)).max(1)));
    }

    let augments = HyperparameterValue::Bool(!get_string("augmentation_type").is_empty());
    set("augment", augments.clone());
    set("flip", augments);

    let batch_size = get_integer("mini_batch_size").unwrap_or(1) as u32;
    spec.batch.global = at_least_one(batch_size);
    // A batch is split into equal parts, called lanes. Limit their number to the largest power of
    // two that divides the batch size.
    spec.batch.lanes = at_least_one(DEFAULT_LANES.min(1 << batch_size.trailing_zeros()));
    spec.stop.max_epochs = get_integer("epochs").map(i64::unsigned_abs);

    let unknown = unknown_values.keys().map(|name| {
        let name = crate::sizes::truncate_for_display(name).replace(char::is_control, " ");
        IgnoredSetting::new(name, "`image-classification` has no such hyperparameter")
    });
    let unused = IGNORED_HYPERPARAMETERS.into_iter().filter(|it| resolved_values.contains_key(*it));
    let unused = unused.map(|name| IgnoredSetting::new(name, "Cohort's image network lacks it"));
    spec.origin.ignored_settings.extend(unknown.chain(unused));

    select_channels(request, spec)
}

/// Returns the longer side of a shape such as `3,224,224`, or 0 if `shape` is empty.
fn longest_side(shape: &str) -> Result<i64> {
    let numbers: Result<Vec<i64>, _> = shape.split(',').map(|it| it.trim().parse()).collect();
    match numbers.as_deref() {
        _ if shape.is_empty() => Ok(0),
        Ok([_, height, width]) if *height.min(width) > 0 => Ok(*height.max(width)),
        _ => Err(validation_error(format!(
            "hyperparameter `image_shape` is `{shape}`, expected channels, height and width, such as 3,224,224"
        ))),
    }
}

/// Validates the channels and removes those that training does not read, which are reported.
fn select_channels(request: &Json, spec: &mut JobSpec) -> Result<()> {
    let mut manifest_channels = Vec::new();
    for channel in input_channels(request).filter(|it| manifest_content_type(it).is_some()) {
        check_image_attributes(channel)?;
        manifest_channels.push(crate::values::get_str(channel, "ChannelName"));
    }

    // The format of `train` also applies to `validation`.
    let is_recordio = !manifest_channels.contains(&"train")
        && input_channels(request).any(|it| {
            it["ChannelName"] == "train"
                && crate::values::get_str(it, "ContentType").contains("recordio")
        });
    let has_own_labels = |name: &str| manifest_channels.contains(&name) || is_recordio;
    if !has_own_labels("train") && !spec.channels.contains_key("train_lst") {
        return Err(validation_error(
            "the channel train_lst is missing: expected images with the content type application/x-image in the channel train and a \
             .lst file in the channel train_lst, and the same for validation; or application/x-recordio; or an AugmentedManifestFile",
        ));
    }

    for (name, channel) in &mut spec.channels {
        if !manifest_channels.contains(&name.as_str()) {
            channel.content_type = is_recordio.then(|| "application/x-recordio".into());
        }
    }

    let has_validation =
        ["validation", "validation_lst"].iter().all(|it| spec.channels.contains_key(*it));
    let is_channel_used = |name: &str| match name {
        // Retain `model` so that the schema rejects it. Dropping it would silently start from
        // random weights.
        "train" | "model" => true,
        "train_lst" => !has_own_labels("train"),
        "validation" | "validation_lst" if has_own_labels("validation") => name == "validation",
        "validation" | "validation_lst" => has_validation,
        _ => false,
    };

    let reason =
        "images are read from train with train_lst, and from validation with validation_lst";
    let unused_channels = spec.channels.keys().filter(|name| !is_channel_used(name));
    let reports =
        unused_channels.map(|name| IgnoredSetting::new(format!("InputDataConfig[{name}]"), reason));
    spec.origin.ignored_settings.extend(reports);
    spec.channels.retain(|name, _| is_channel_used(name));
    Ok(())
}

/// Returns the names and patterns in `MetricDefinitions`, if `spec` is a native image
/// classification job.
pub(crate) fn user_metric_patterns(spec: &WorkloadSpec) -> impl Iterator<Item = (&str, &str)> {
    let is_network =
        matches!(spec, WorkloadSpec::Job(job) if job.algorithm == IMAGE_CLASSIFICATION);
    let request = spec.sagemaker_request().filter(|_| is_network);
    let definitions =
        request.and_then(|it| it["AlgorithmSpecification"]["MetricDefinitions"].as_array());
    let name_and_regex =
        |it| (crate::values::get_str(it, "Name"), crate::values::get_str(it, "Regex"));
    definitions.into_iter().flatten().map(name_and_regex)
}

/// Formats the latest metrics as log lines and returns the value that `pattern` captures.
pub(crate) fn match_last_metric(pattern: &str, metrics: &BTreeMap<String, f64>) -> Option<f64> {
    let pattern = Regex::new(pattern).ok()?;
    metrics.iter().rev().find_map(|(name, value)| {
        let (first, rest) = name.split_at_checked(1)?;
        let line =
            format!("Epoch[0] {}{}={value:.6}", first.to_uppercase(), rest.replace(':', "-"));
        let captures = pattern.captures(&line)?;
        captures.get(1).or(captures.get(0))?.as_str().trim().parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_of_earlier_releases_are_accepted() {
        let uri = json!({ "uri": "s3://b/k" });
        let channels =
            json!({ "train": uri, "train_lst": uri, "test": uri, "validation_lst": uri });
        let job = json!({ "name": "a", "algorithm": IMAGE_CLASSIFICATION, "channels": channels });
        let mut spec: JobSpec = serde_json::from_value(job).expect("a job");
        let hyperparameters =
            json!({ "num_classes": "2", "learning_rate": "2", "mine": "x", "top_k": "2" });

        assert!(translate(&json!({ "HyperParameters": hyperparameters }), &mut spec).is_ok());
        let reported = Vec::from_iter(spec.origin.ignored_settings.iter().map(|it| &it.name));
        let expected =
            ["mine", "top_k", "InputDataConfig[test]", "InputDataConfig[validation_lst]"];
        assert_eq!(reported, expected);
        assert_eq!(Vec::from_iter(spec.channels.keys()), ["train", "train_lst"]);
        assert_eq!(spec.hyperparameters["learning_rate"], HyperparameterValue::Float(2.0));
    }

    #[test]
    fn a_pattern_finds_its_metric() {
        let metrics = [("train:accuracy", 1.0), ("validation:accuracy", 0.5)];
        let metrics = BTreeMap::from(metrics.map(|(name, value)| (name.to_owned(), value)));
        assert_eq!(
            match_last_metric(r"Epoch\[\d+\] Validation-accuracy=(\S+)", &metrics),
            Some(0.5)
        );
        assert_eq!(match_last_metric(r"Time cost=(\S+)", &metrics), None);
    }
}
