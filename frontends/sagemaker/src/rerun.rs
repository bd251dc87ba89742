//! Changes a training or processing job for `cluster rerun`, together with the request that describes it.

use api::spec::Requested;
use api::spec::buckets::is_object;
use api::spec::command::CommandSpec;
use api::{JobSpec, Name};
use serde_json::{Value, json};

use crate::automl::request::KEPT;
use crate::training::argument;
use crate::values::OWN;

/// Whether a hyperparameter is for the container. The source and the program follow from these, so they cannot change.
pub fn is_reserved(hyperparameter: &str) -> bool {
    hyperparameter.starts_with(OWN)
}

/// The same command under another name. Its results go to other places than those of the original.
pub fn renamed(mut spec: CommandSpec, name: Name) -> CommandSpec {
    spec.name = name;
    let Some(mut request) = spec.request.take() else { return spec };
    // The rerun of an AutoML job is a plain training job.
    request.as_object_mut().and_then(|members| members.remove(KEPT));
    let new = spec.name.to_string();
    let member = if spec.processing.is_some() { "ProcessingJobName" } else { "TrainingJobName" };
    let former = std::mem::replace(&mut request[member], new.as_str().into());
    let former = former.as_str().unwrap_or_default();
    // The name is a part of the path of the model, so `S3OutputPath` stays.
    let outputs = request["ProcessingOutputConfig"]["Outputs"].as_array().map_or(0, Vec::len);
    let outputs =
        (0..outputs).map(|at| format!("/ProcessingOutputConfig/Outputs/{at}/S3Output/S3Uri"));
    for pointer in outputs.chain(["/CheckpointConfig/S3Uri".to_owned()]) {
        if let Some(Value::String(uri)) = request.pointer_mut(&pointer) {
            *uri = moved(uri, former, &new);
        }
    }
    if let Some(arn) = spec.environment.get_mut("TRAINING_JOB_ARN") {
        *arn = format!("{}/{new}", arn.rsplit_once('/').map_or("", |(start, _)| start));
    }
    let mut spec = spec.with_request(request);
    set_hyperparameter(&mut spec, &format!("{OWN}job_name"), &new);
    // The SDK tells the scripts of TensorFlow where to write in S3.
    let folder = spec.hyperparameters.as_ref().and_then(|all| all.get("model_dir"));
    let folder = folder.map(|uri| uri.trim_matches('"')).filter(|uri| is_object(uri));
    if let Some(folder) = folder.map(|uri| moved(uri, former, &new)) {
        set_hyperparameter(&mut spec, "model_dir", &folder);
    }
    spec
}

/// The request of the job `former`, with the name and the changes of the job `new`.
pub fn repeated(mut requested: Requested, former: &JobSpec, new: &JobSpec) -> Requested {
    let mut request = requested.request.take();
    request["TrainingJobName"] = new.name.as_str().into();
    for (name, value) in &new.hyperparameters {
        if former.hyperparameters.get(name) != Some(value) {
            request["HyperParameters"][name] = value.to_string().into();
        }
    }
    for channel in request["InputDataConfig"].as_array_mut().into_iter().flatten() {
        if let Some(now) = channel["ChannelName"].as_str().and_then(|it| new.channels.get(it)) {
            channel["DataSource"]["S3DataSource"]["S3Uri"] = now.uri.as_str().into();
        }
    }
    requested.with_request(request)
}

/// Changes a hyperparameter that the job has, also in the command line of its script.
pub fn set_hyperparameter(spec: &mut CommandSpec, name: &str, value: &str) {
    let Some(known) = spec.hyperparameters.as_mut().and_then(|all| all.get_mut(name)) else {
        return;
    };
    // The SDK passes texts in quotes.
    let is_quoted = |text: &str| serde_json::from_str::<String>(text).is_ok();
    let value = match is_quoted(known) && !is_quoted(value) {
        true => json!(value).to_string(),
        false => value.to_owned(),
    };
    let dashes = if name.len() == 1 { "-" } else { "--" };
    let former = [format!("{dashes}{name}"), argument(known)];
    if let Some(at) = spec.argv.windows(2).rposition(|words| words == former) {
        spec.argv[at + 1] = argument(&value);
    }
    if let Some(request) = &mut spec.request {
        request["HyperParameters"][name] = value.as_str().into();
    }
    *known = value;
}

/// The address with the new name in place of the former one, or else in front of its key. With the name at its end, a
/// channel that reads the original's results by their prefix would get these, too.
fn moved(uri: &str, former: &str, new: &str) -> String {
    // `s3:`, nothing and the bucket come first.
    let mut parts: Vec<&str> = uri.split('/').collect();
    match parts.iter().skip(3).position(|part| *part == former) {
        Some(at) => parts[at + 3] = new,
        None => parts.insert(parts.len().min(3), new),
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use api::spec::command::ProcessingPaths;

    use super::*;

    fn command(line: &str, request: Value) -> CommandSpec {
        let argv = line.split(' ').map(String::from).collect();
        let mut spec = CommandSpec::new("first".parse().expect("a name"), argv);
        spec.hyperparameters = serde_json::from_value(request["HyperParameters"].clone()).ok();
        spec.processing = request.get("ProcessingJobName").map(|_| ProcessingPaths::default());
        renamed(spec.with_request(request), "second".parse().expect("a name"))
    }

    fn outputs(spec: &CommandSpec) -> Vec<&str> {
        spec.outputs.iter().map(|output| output.uri.as_str()).collect()
    }

    #[test]
    fn a_training_job_gets_its_own_outputs_and_other_hyperparameters() {
        let request = json!({
            "TrainingJobName": "First",
            "OutputDataConfig": { "S3OutputPath": "s3://b/out" },
            "CheckpointConfig": { "S3Uri": "s3://b/saved" },
            "HyperParameters": {
                "k": "1", "kind": "\"a\"", "model_dir": "\"s3://b/First/m\"", "sagemaker_job_name": "\"First\"",
            },
        });
        let mut spec = command("python t.py -k 1 --kind a --model_dir s3://b/First/m", request);
        set_hyperparameter(&mut spec, "k", "true");
        set_hyperparameter(&mut spec, "kind", "b");
        assert_eq!(spec.argv.join(" "), "python t.py -k True --kind b --model_dir s3://b/second/m");
        let archives =
            ["model", "output"].map(|it| format!("s3://b/out/second/output/{it}.tar.gz"));
        assert_eq!(outputs(&spec), [&archives[0], &archives[1], "s3://b/second/saved"]);
        let expected = json!({
            "k": "true", "kind": "\"b\"", "model_dir": "\"s3://b/second/m\"", "sagemaker_job_name": "\"second\"",
        });
        assert_eq!(json!(spec.hyperparameters), expected);
        assert_eq!(spec.request.expect("kept")["HyperParameters"], expected);
    }

    #[test]
    fn a_processing_job_gets_its_own_outputs() {
        let uris = ["s3://first/first/a", "s3://b/clean/", "s3://b"];
        let all = uris.map(|uri| json!({ "S3Output": { "S3Uri": uri } }));
        let request =
            json!({ "ProcessingJobName": "first", "ProcessingOutputConfig": { "Outputs": all } });
        let expected = ["s3://first/second/a", "s3://b/second/clean/", "s3://b/second"];
        assert_eq!(outputs(&command("true", request)), expected);
    }
}
