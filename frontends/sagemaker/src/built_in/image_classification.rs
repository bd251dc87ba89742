//! SageMaker's `image-classification` as a job of our network, whose settings have other names.

use std::collections::BTreeMap;

use api::JobSpec;
use api::job::LANES_DEFAULT;
use api::schema::{AlgorithmSchema, Engine, Value, choice, float, ignored, integer, text};
use api::spec::Spec;
use regex::Regex;
use serde_json::Value as Json;

use super::{channels, invalid, positive, values};
use crate::channels::{check_image_attributes, manifest_type};
use crate::error::Result;
use crate::images::IMAGE_CLASSIFICATION;

/// SageMaker's hyperparameters that the network has, too, with their names there.
const RENAMED: [(&str, &str); 6] = [
    ("learning_rate", "learning_rate"),
    ("momentum", "momentum"),
    ("weight_decay", "weight_decay"),
    ("beta_1", "beta1"),
    ("beta_2", "beta2"),
    ("eps", "epsilon"),
];
/// Those that only describe the data, or ask for no pretrained weights.
const NEEDLESS: [&str; 4] =
    ["num_training_samples", "resize", "use_pretrained_model", "pretrained_model"];
const WITHOUT_EFFECT: [&str; 12] = [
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

/// The hyperparameters that SageMaker has.
fn schema() -> AlgorithmSchema {
    // The network checks their ranges.
    let number = |name, default| float(name, default, (0.0, 10.0), false, "");
    let mut hyperparameters = vec![
        integer("num_classes", 0, (1, 1 << 20), "").required(),
        integer("epochs", 30, (1, 1 << 40), ""),
        integer("mini_batch_size", 32, (1, 1 << 20), ""),
        integer("num_layers", 0, (1, 1000), "").auto(),
        integer("multi_label", 0, (0, 0), ""),
        choice("optimizer", &["sgd", "adam"], ""),
        text("image_shape", "", ""),
        text("augmentation_type", "", ""),
        number("learning_rate", 0.1),
        number("weight_decay", 1e-4),
    ];
    hyperparameters
        .extend(["momentum", "beta_1", "beta_2", "eps"].map(|it| number(it, 0.0).auto()));
    hyperparameters.extend(NEEDLESS.iter().chain(&WITHOUT_EFFECT).map(|name| ignored(name, "")));
    let (description, channels, metrics, request_types) = Default::default();
    let (name, engine) = (IMAGE_CLASSIFICATION.into(), Engine::Learner);
    AlgorithmSchema { name, description, hyperparameters, channels, metrics, request_types, engine }
}

/// Sets the hyperparameters, the batch and the end of a job that has the channels of a request. Returns notes for its log.
pub(super) fn translate(request: &Json, spec: &mut JobSpec) -> Result<Vec<String>> {
    let schema = schema();
    // Earlier releases only name unknown ones in the log, and their programs must keep working.
    let (known, unknown): (BTreeMap<_, _>, BTreeMap<_, _>) =
        values::hyperparameters(&schema, request)
            .into_iter()
            .partition(|(name, _)| schema.hyperparameters.iter().any(|it| it.name == *name));
    let given = schema.resolve(&known).map_err(invalid)?;
    let number = |name: &str| match given.get(name) {
        Some(Value::Integer(number)) => Some(*number),
        _ => None,
    };
    let word = |name: &str| given.get(name).map(Value::to_string).unwrap_or_default();
    let mut set = |name: &str, value| drop(spec.hyperparameters.insert(name.to_owned(), value));
    for (name, own) in RENAMED {
        if let Some(value @ Value::Float(_)) = given.get(name) {
            set(own, value.clone());
        }
    }
    set("optimizer", Value::Text(word("optimizer").replace("adam", "adamw")));
    set("schedule", Value::Text("constant".into()));
    let size = longest_side(&word("image_shape"))?;
    set("image_size", Value::Integer(size));
    if let Some(layers) = number("num_layers") {
        // As in its residual networks, which have one more stage for large images. Each block has two layers.
        let stages = if (1..=32).contains(&size) { 3 } else { 4 };
        set("stages", Value::Integer(stages));
        set("blocks", Value::Integer(((layers - 2) / (2 * stages)).max(1)));
    }
    let augments = Value::Bool(!word("augmentation_type").is_empty());
    set("augment", augments.clone());
    set("flip", augments);
    let batch = number("mini_batch_size").unwrap_or(1) as u32;
    spec.batch.global = positive(batch);
    spec.batch.lanes = positive(LANES_DEFAULT.min(1 << batch.trailing_zeros()));
    spec.stop.max_epochs = number("epochs").map(i64::unsigned_abs);

    let mut unused: Vec<&str> = unknown.keys().map(String::as_str).collect();
    unused.extend(WITHOUT_EFFECT.into_iter().filter(|it| given.contains_key(*it)));
    let unused = (!unused.is_empty())
        .then(|| format!("these hyperparameters have no effect here: {}", unused.join(", ")));
    Ok(unused.into_iter().chain(arrange_channels(request, spec)?).collect())
}

/// Of a shape such as `3,224,224`; 0 without one.
fn longest_side(shape: &str) -> Result<i64> {
    let numbers: Result<Vec<i64>, _> = shape.split(',').map(|it| it.trim().parse()).collect();
    match numbers.as_deref() {
        _ if shape.is_empty() => Ok(0),
        Ok([_, height, width]) if *height.min(width) > 0 => Ok(*height.max(width)),
        _ => Err(invalid(format!(
            "hyperparameter `image_shape` is `{shape}`, expected channels, height and width, such as 3,224,224"
        ))),
    }
}

fn arrange_channels(request: &Json, spec: &mut JobSpec) -> Result<Option<String>> {
    let mut manifests = Vec::new();
    for channel in channels(request).filter(|it| manifest_type(it).is_some()) {
        check_image_attributes(channel)?;
        manifests.push(crate::values::text(channel, "ChannelName"));
    }
    let is_packed = |it: &Json| {
        it["ChannelName"] == "train" && crate::values::text(it, "ContentType").contains("recordio")
    };
    let is_listed = !channels(request).any(is_packed) && spec.channels.contains_key("train_lst");
    if !is_listed && !manifests.contains(&"train") {
        return Err(invalid(
            "the channel train_lst is missing, or the content type of train is RecordIO: expected images with the content type \
             application/x-image in the channel train and a .lst file in the channel train_lst, and the same for validation; or an \
             AugmentedManifestFile",
        ));
    }
    for (name, channel) in &mut spec.channels {
        channel.content_type.take_if(|_| !manifests.contains(&name.as_str()));
    }
    let validates =
        ["validation", "validation_lst"].iter().all(|it| spec.channels.contains_key(*it));
    let is_read = |name: &str| match name {
        // The schema refuses `model`: to leave it out would silently start from random weights.
        "train" | "model" => true,
        "train_lst" => !manifests.contains(&"train"),
        "validation" | "validation_lst" if manifests.contains(&"validation") => {
            name == "validation"
        }
        "validation" | "validation_lst" => validates,
        _ => false,
    };
    let left_out: Vec<String> = spec.channels.keys().filter(|it| !is_read(it)).cloned().collect();
    spec.channels.retain(|name, _| is_read(name));
    Ok((!left_out.is_empty()).then(|| {
        format!(
            "these channels are not used: {} (images are read from train with train_lst, and from validation with \
             validation_lst)",
            left_out.join(", ")
        )
    }))
}

/// The names and patterns of the `MetricDefinitions`, if it is a job of our network.
pub(crate) fn defined(spec: &Spec) -> impl Iterator<Item = (&str, &str)> {
    let is_network = matches!(spec, Spec::Job(job) if job.algorithm == IMAGE_CLASSIFICATION);
    let request = spec.request().filter(|_| is_network);
    let all = request.and_then(|it| it["AlgorithmSpecification"]["MetricDefinitions"].as_array());
    let pair = |it| (crate::values::text(it, "Name"), crate::values::text(it, "Regex"));
    all.into_iter().flatten().map(pair)
}

/// What a pattern finds in the lines that the log has for the last metrics.
pub(crate) fn last_value(pattern: &str, metrics: &BTreeMap<String, f64>) -> Option<f64> {
    let pattern = Regex::new(pattern).ok()?;
    metrics.iter().rev().find_map(|(name, value)| {
        let (first, rest) = name.split_at_checked(1)?;
        let line =
            format!("Epoch[0] {}{}={value:.6}", first.to_uppercase(), rest.replace(':', "-"));
        let found = pattern.captures(&line)?;
        found.get(1).or(found.get(0))?.as_str().trim().parse().ok()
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
        let given = json!({ "num_classes": "2", "learning_rate": "2", "mine": "x", "top_k": "2" });
        let notes = translate(&json!({ "HyperParameters": given }), &mut spec).ok();
        let notes = notes.expect("accepted").join("; ");
        assert!(notes.contains("here: mine, top_k; "), "{notes}");
        assert!(notes.contains("not used: test, validation_lst"), "{notes}");
        assert_eq!(Vec::from_iter(spec.channels.keys()), ["train", "train_lst"]);
        assert_eq!(spec.hyperparameters["learning_rate"], Value::Float(2.0));
    }

    #[test]
    fn a_pattern_finds_its_metric() {
        let metrics = [("train:accuracy", 1.0), ("validation:accuracy", 0.5)];
        let metrics = BTreeMap::from(metrics.map(|(name, value)| (name.to_owned(), value)));
        assert_eq!(last_value(r"Epoch\[\d+\] Validation-accuracy=(\S+)", &metrics), Some(0.5));
        assert_eq!(last_value(r"Time cost=(\S+)", &metrics), None);
    }
}
