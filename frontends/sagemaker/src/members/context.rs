//! Finds the members that are applied in general, but have no effect in combination with the
//! request's other members or the cluster's settings.

use api::config::EncryptionSection;
use api::ignored::IgnoredSetting;
use api::schema::{AlgorithmSchema, Engine};
use api::spec::buckets::is_object_uri;
use coordinator_core::permissions::is_built_in;
use serde_json::Value;

use super::table::{is_effective, printable_name};
use crate::context::ApiContext;
use crate::values::{array_items, get_str};
use crate::{built_in, images, jumpstart, training};

/// Returns the settings of a request that its context makes ineffective.
pub(super) fn ignored_settings(
    api: &ApiContext,
    operation: &str,
    request: &Value,
) -> Vec<IgnoredSetting> {
    match operation {
        "CreateTrainingJob" => of_training_job(api, request),
        "CreateHyperParameterTuningJob" => of_tuning_job(api, request),
        "CreateModel" => of_model(request),
        "CreateModelPackage" | "UpdateModelPackage" => {
            let settings = unchecked_etags(&request["InferenceSpecification"]);
            super::related::prefixed("InferenceSpecification", settings)
        }
        "CreateEndpointConfig" => of_endpoint_config(request),
        "CreateAutoMLJobV2" => of_automl_job(request),
        "CreateRepository" => of_repository(api, request),
        _ => Vec::new(),
    }
}

/// Reports the member at a dotted path, if it has an effective value.
fn if_set(request: &Value, path: &str, reason: &str) -> Option<IgnoredSetting> {
    let value = path.split('.').fold(request, |parent, name| &parent[name]);
    is_effective(value).then(|| IgnoredSetting::new(path, reason))
}

/// Reports that a catalogue model keeps its network; see `kinds/model/isolation.rs` in the core.
fn lifted_isolation(request: &Value, is_from_hub: bool) -> Option<IgnoredSetting> {
    let reason = "a catalogue model needs the network for its weights, and runs none of your code";
    (is_from_hub && request["EnableNetworkIsolation"] == true)
        .then(|| IgnoredSetting::protection("EnableNetworkIsolation", reason))
}

fn is_hub_archive(uri: &Value) -> bool {
    uri.as_str().and_then(jumpstart::parse_model_uri).is_some()
}

fn trains_hub_model(request: &Value) -> bool {
    let code_uri = get_str(&request["HyperParameters"], "sagemaker_submit_directory");
    let has_own_code =
        built_in::has_entry_point(request) && !is_built_in(code_uri.trim_matches('"'));
    let channels = array_items(&request["InputDataConfig"]);
    !has_own_code
        && channels.iter().any(|it| is_hub_archive(&it["DataSource"]["S3DataSource"]["S3Uri"]))
}

fn serves_hub_model(request: &Value) -> bool {
    let container = match array_items(&request["Containers"]) {
        [] => &request["PrimaryContainer"],
        [container] => container,
        _ => return false,
    };

    let environment = &container["Environment"];
    let has_own_code = is_object_uri(get_str(environment, "SAGEMAKER_SUBMIT_DIRECTORY"))
        || environment["HF_TRUST_REMOTE_CODE"].is_string();
    let uris = [&container["ModelDataUrl"], &container["ModelDataSource"]["S3DataSource"]["S3Uri"]];
    !has_own_code && uris.into_iter().any(is_hub_archive)
}

fn of_training_job(api: &ApiContext, request: &Value) -> Vec<IgnoredSetting> {
    let mut settings = training::rules::ignored_settings(request);
    settings.extend(lifted_isolation(request, trains_hub_model(request)));

    let hyperparameters = &request["HyperParameters"];
    let image = get_str(&request["AlgorithmSpecification"], "TrainingImage");

    if let Some(schema) = built_in::native_schema(api, request) {
        settings.extend(of_native_algorithm(schema, request));
        settings.extend(of_hyperparameters(schema, hyperparameters));
    } else if let Some(library) = images::training_library(image, hyperparameters)
        && !built_in::has_entry_point(request)
    {
        settings.extend(of_hyperparameters(&library.schema, hyperparameters));
    }
    settings
}

/// Checks a job of a built-in algorithm that runs without a program of its own.
fn of_native_algorithm(schema: &AlgorithmSchema, request: &Value) -> Vec<IgnoredSetting> {
    let mut settings = Vec::new();
    let checkpoints = "a built-in algorithm always writes its checkpoints to the cluster's store";
    settings.extend(if_set(request, "CheckpointConfig", checkpoints));
    settings.extend(if_set(request, "Environment", "a built-in algorithm reads no variables"));

    // The definitions of a neural network's metrics are matched against its log.
    let definitions = array_items(&request["AlgorithmSpecification"]["MetricDefinitions"]);
    let is_built_in =
        |definition: &Value| schema.metrics.iter().any(|metric| definition["Name"] == *metric.name);
    if schema.engine != Engine::Network && !definitions.iter().all(is_built_in) {
        let reason = format!("`{}` reports only its own metrics", schema.name);
        settings.push(IgnoredSetting::new("AlgorithmSpecification.MetricDefinitions", reason));
    }

    for (index, channel) in array_items(&request["InputDataConfig"]).iter().enumerate() {
        if channel["ShuffleConfig"].is_object() {
            let name = format!("InputDataConfig[{index}].ShuffleConfig");
            settings.push(IgnoredSetting::new(name, "a built-in algorithm orders its data itself"));
        }
    }
    settings
}

fn of_hyperparameters(schema: &AlgorithmSchema, values: &Value) -> Vec<IgnoredSetting> {
    let names = values.as_object().into_iter().flat_map(|values| values.keys());
    let report = |name: &String| {
        let reason = match schema.hyperparameters.iter().find(|it| it.name == *name) {
            Some(definition) => definition.ignored.then_some(definition.description.as_str())?,
            None if name.starts_with('_') && name != crate::values::OBJECTIVE_PARAMETER => {
                "it configures the internals of AWS's image"
            }
            None => return None,
        };
        Some(IgnoredSetting::new(printable_name(name), reason))
    };
    names.filter_map(report).collect()
}

fn of_tuning_job(api: &ApiContext, request: &Value) -> Vec<IgnoredSetting> {
    let mut settings = Vec::new();
    if request["HyperParameterTuningJobConfig"]["Strategy"] != "Hyperband" {
        let path = "HyperParameterTuningJobConfig.StrategyConfig";
        settings.extend(if_set(request, path, "it applies only to the strategy Hyperband"));
    }

    let listed = array_items(&request["TrainingJobDefinitions"]).iter().enumerate();
    let listed = listed.map(|(index, it)| (format!("TrainingJobDefinitions[{index}]"), it));
    let single = ("TrainingJobDefinition".to_owned(), &request["TrainingJobDefinition"]);
    for (path, definition) in listed.chain([single]).filter(|(_, it)| it.is_object()) {
        let mut trial = definition.clone();
        trial["HyperParameters"] = definition["StaticHyperParameters"].clone();
        settings.extend(super::related::prefixed(&path, of_training_job(api, &trial)));
    }
    settings
}

fn of_model(request: &Value) -> Vec<IgnoredSetting> {
    let mut settings = unchecked_etags(request);
    settings.extend(lifted_isolation(request, serves_hub_model(request)));
    settings
}

/// Reports the ETags of a model's containers that belong to a prefix instead of an object.
fn unchecked_etags(model: &Value) -> Vec<IgnoredSetting> {
    let listed = array_items(&model["Containers"]).iter().enumerate();
    let listed = listed.map(|(index, it)| (format!("Containers[{index}]"), it));
    let primary = ("PrimaryContainer".to_owned(), &model["PrimaryContainer"]);

    let mut settings = Vec::new();
    for (path, container) in listed.chain([primary]) {
        let source = &container["ModelDataSource"]["S3DataSource"];
        for (member, uri_member) in [("ETag", "S3Uri"), ("ManifestEtag", "ManifestS3Uri")] {
            let uri = get_str(source, uri_member);
            if is_effective(&source[member]) && (uri.is_empty() || uri.ends_with('/')) {
                let name = format!("{path}.ModelDataSource.S3DataSource.{member}");
                settings.push(IgnoredSetting::protection(name, "only a single object has an ETag"));
            }
        }
    }
    settings
}

fn of_endpoint_config(request: &Value) -> Vec<IgnoredSetting> {
    let mut settings = Vec::new();
    for (index, variant) in array_items(&request["ProductionVariants"]).iter().enumerate() {
        if variant["ModelName"].is_null()
            && variant["ManagedInstanceScaling"]["Status"] == "ENABLED"
        {
            let name = format!("ProductionVariants[{index}].ManagedInstanceScaling");
            let reason = "only the cluster's slots limit the copies of inference components";
            settings.push(IgnoredSetting::new(name, reason));
        }
    }

    if request["ProductionVariants"][0]["ModelName"].is_null() {
        settings.extend(if_set(
            request,
            "ExplainerConfig",
            "inference components are not explained",
        ));
    }
    settings
}

fn of_automl_job(request: &Value) -> Vec<IgnoredSetting> {
    let is_forecast =
        request["AutoMLProblemTypeConfig"]["TimeSeriesForecastingJobConfig"].is_object();
    let reason = "a forecast is tested on the last time steps of each series";
    Vec::from_iter(if_set(request, "DataSplitConfig", reason).filter(|_| is_forecast))
}

fn of_repository(api: &ApiContext, request: &Value) -> Vec<IgnoredSetting> {
    let is_unmet = request["encryptionConfiguration"]["encryptionType"] == "AES256"
        && api.options.store.encryption == EncryptionSection::default();
    let reason = "the store has no encryption key; see [store.encryption] in cluster.toml";
    let setting = IgnoredSetting::protection("encryptionConfiguration.encryptionType", reason);
    Vec::from_iter(is_unmet.then_some(setting))
}
