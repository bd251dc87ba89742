//! Modifies a training or processing job for `cluster rerun`, keeping its stored SageMaker request
//! in sync.

use api::spec::SageMakerRequest;
use api::spec::buckets::is_object_uri;
use api::spec::command::CommandSpec;
use api::{JobSpec, Name};
use serde_json::{Value, json};

use crate::automl::request::EMBEDDED_REQUEST_FIELD;
use crate::training::format_argument;
use crate::values::RESERVED_HYPERPARAMETER_PREFIX;

/// Returns whether a hyperparameter configures the container. These determine the source code and
/// entry point, so a rerun cannot change them.
pub fn is_reserved_hyperparameter(hyperparameter: &str) -> bool {
    hyperparameter.starts_with(RESERVED_HYPERPARAMETER_PREFIX)
}

/// Renames a command and redirects its outputs so that they do not overwrite the original's.
pub fn rename_command(mut spec: CommandSpec, name: Name) -> CommandSpec {
    spec.name = name;
    let Some(mut request) = spec.request.take() else { return spec };

    // The rerun of an AutoML job is a plain training job.
    request.as_object_mut().and_then(|fields| fields.remove(EMBEDDED_REQUEST_FIELD));
    let new_name = spec.name.to_string();
    let name_field =
        if spec.processing.is_some() { "ProcessingJobName" } else { "TrainingJobName" };
    let old_name = std::mem::replace(&mut request[name_field], new_name.as_str().into());
    let old_name = old_name.as_str().unwrap_or_default();

    // The model's path already includes the job name, so `S3OutputPath` stays the same.
    let output_count = request["ProcessingOutputConfig"]["Outputs"].as_array().map_or(0, Vec::len);
    let output_pointers = (0..output_count)
        .map(|index| format!("/ProcessingOutputConfig/Outputs/{index}/S3Output/S3Uri"));
    for pointer in output_pointers.chain(["/CheckpointConfig/S3Uri".to_owned()]) {
        if let Some(Value::String(uri)) = request.pointer_mut(&pointer) {
            *uri = relocate_uri(uri, old_name, &new_name);
        }
    }

    if let Some(arn) = spec.environment.get_mut("TRAINING_JOB_ARN") {
        *arn = format!("{}/{new_name}", arn.rsplit_once('/').map_or("", |(prefix, _)| prefix));
    }

    let mut spec = spec.with_request(request);
    set_hyperparameter(&mut spec, &format!("{RESERVED_HYPERPARAMETER_PREFIX}job_name"), &new_name);

    // The SDK passes TensorFlow scripts an S3 output location in `model_dir`.
    let model_dir =
        spec.hyperparameters.as_ref().and_then(|hyperparameters| hyperparameters.get("model_dir"));
    let model_dir = model_dir.map(|uri| uri.trim_matches('"')).filter(|uri| is_object_uri(uri));
    if let Some(model_dir) = model_dir.map(|uri| relocate_uri(uri, old_name, &new_name)) {
        set_hyperparameter(&mut spec, "model_dir", &model_dir);
    }
    spec
}

/// Updates the stored request of `original_job` with the name, hyperparameters and channels of
/// `new_job`.
pub fn update_request_for_rerun(
    mut sagemaker_request: SageMakerRequest,
    original_job: &JobSpec,
    new_job: &JobSpec,
) -> SageMakerRequest {
    let mut request = sagemaker_request.request.take();
    request["TrainingJobName"] = new_job.name.as_str().into();
    for (name, value) in &new_job.hyperparameters {
        if original_job.hyperparameters.get(name) != Some(value) {
            request["HyperParameters"][name] = value.to_string().into();
        }
    }

    for channel in request["InputDataConfig"].as_array_mut().into_iter().flatten() {
        if let Some(new_channel) =
            channel["ChannelName"].as_str().and_then(|it| new_job.channels.get(it))
        {
            channel["DataSource"]["S3DataSource"]["S3Uri"] = new_channel.uri.as_str().into();
        }
    }
    sagemaker_request.with_request(request)
}

/// Changes an existing hyperparameter in the spec, the script's command line and the stored
/// request.
pub fn set_hyperparameter(spec: &mut CommandSpec, name: &str, value: &str) {
    let Some(current_value) =
        spec.hyperparameters.as_mut().and_then(|hyperparameters| hyperparameters.get_mut(name))
    else {
        return;
    };

    // The SDK JSON-encodes string values.
    let is_quoted = |text: &str| serde_json::from_str::<String>(text).is_ok();
    let value = match is_quoted(current_value) && !is_quoted(value) {
        true => json!(value).to_string(),
        false => value.to_owned(),
    };

    let dashes = if name.len() == 1 { "-" } else { "--" };
    let old_args = [format!("{dashes}{name}"), format_argument(current_value)];
    if let Some(index) = spec.argv.windows(2).rposition(|pair| pair == old_args) {
        spec.argv[index + 1] = format_argument(&value);
    }

    if let Some(request) = &mut spec.request {
        request["HyperParameters"][name] = value.as_str().into();
    }
    *current_value = value;
}

/// Replaces the old job name in a URI. If the URI does not contain it, inserts the new name at the
/// start of the key.
///
/// Appending the name would put the rerun's output under the original's prefix, where readers of
/// the original output would pick it up too.
fn relocate_uri(uri: &str, old_name: &str, new_name: &str) -> String {
    // The first three segments are `s3:`, an empty string and the bucket.
    let mut parts: Vec<&str> = uri.split('/').collect();
    match parts.iter().skip(3).position(|part| *part == old_name) {
        Some(index) => parts[index + 3] = new_name,
        None => parts.insert(parts.len().min(3), new_name),
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use api::spec::command::ProcessingPaths;

    use super::*;

    fn renamed_command(line: &str, request: Value) -> CommandSpec {
        let argv = line.split(' ').map(String::from).collect();
        let mut spec = CommandSpec::new("first".parse().expect("a name"), argv);
        spec.hyperparameters = serde_json::from_value(request["HyperParameters"].clone()).ok();
        spec.processing = request.get("ProcessingJobName").map(|_| ProcessingPaths::default());
        rename_command(spec.with_request(request), "second".parse().expect("a name"))
    }

    fn output_uris(spec: &CommandSpec) -> Vec<&str> {
        spec.outputs.iter().map(|output| output.uri.as_str()).collect()
    }

    #[test]
    fn training_rerun_gets_new_outputs_and_hyperparameters() {
        let request = json!({
            "TrainingJobName": "First",
            "OutputDataConfig": { "S3OutputPath": "s3://b/out" },
            "CheckpointConfig": { "S3Uri": "s3://b/saved" },
            "HyperParameters": {
                "k": "1", "kind": "\"a\"", "model_dir": "\"s3://b/First/m\"", "sagemaker_job_name": "\"First\"",
            },
        });
        let mut spec =
            renamed_command("python t.py -k 1 --kind a --model_dir s3://b/First/m", request);
        set_hyperparameter(&mut spec, "k", "true");
        set_hyperparameter(&mut spec, "kind", "b");

        assert_eq!(spec.argv.join(" "), "python t.py -k True --kind b --model_dir s3://b/second/m");
        let archives =
            ["model", "output"].map(|it| format!("s3://b/out/second/output/{it}.tar.gz"));
        assert_eq!(output_uris(&spec), [&archives[0], &archives[1], "s3://b/second/saved"]);
        let expected = json!({
            "k": "true", "kind": "\"b\"", "model_dir": "\"s3://b/second/m\"", "sagemaker_job_name": "\"second\"",
        });
        assert_eq!(json!(spec.hyperparameters), expected);
        assert_eq!(spec.request.expect("kept")["HyperParameters"], expected);
    }

    #[test]
    fn processing_rerun_gets_new_outputs() {
        let uris = ["s3://first/first/a", "s3://b/clean/", "s3://b"];
        let output_configs = uris.map(|uri| json!({ "S3Output": { "S3Uri": uri } }));
        let request = json!({ "ProcessingJobName": "first", "ProcessingOutputConfig": { "Outputs": output_configs } });
        let expected = ["s3://first/second/a", "s3://b/second/clean/", "s3://b/second"];
        assert_eq!(output_uris(&renamed_command("true", request)), expected);
    }
}
