//! Describes native training jobs and commands (external programs) created with the `cluster` CLI.
//! Settings with no SageMaker equivalent are omitted.

use std::collections::BTreeMap;

use api::spec::WorkloadSpec;
use api::spec::limit::TimeLimit;
use serde_json::{Map, Value, json};

/// Builds the `CreateTrainingJob` fields that correspond to a workload spec.
pub(super) fn equivalent_request(spec: &WorkloadSpec) -> Map<String, Value> {
    let (mut algorithm, hyperparameters, channels, ranks, max_time) = match spec {
        WorkloadSpec::Job(job) => {
            let values = job.hyperparameters.iter().map(|(name, value)| match json!(value) {
                Value::String(text) => (name.clone(), text),
                value => (name.clone(), value.to_string()),
            });
            let algorithm = json!({ "AlgorithmName": job.algorithm });
            (
                algorithm,
                values.collect(),
                job.channel_uris(),
                job.resources.ranks,
                job.stop.max_time,
            )
        }
        WorkloadSpec::Command(command) => {
            let algorithm = match &command.image {
                Some(image) => {
                    json!({ "TrainingImage": image.name, "ContainerArguments": command.argv })
                }
                None => json!({ "ContainerEntrypoint": command.argv }),
            };
            let max_time = command.limits.get(&TimeLimit::Running).copied();
            (algorithm, BTreeMap::new(), command.channels.clone(), command.ranks, max_time)
        }
        WorkloadSpec::Replicas(_) => return Map::new(),
    };
    algorithm["TrainingInputMode"] = "File".into();

    let channel_to_json = |(name, uri): (&String, &String)| {
        let source = json!({ "S3DataType": "S3Prefix", "S3Uri": uri });
        json!({ "ChannelName": name, "DataSource": { "S3DataSource": source } })
    };
    let limit = max_time.map(|limit| ("MaxRuntimeInSeconds", limit.as_millis().div_ceil(1000)));

    let fields = [
        ("AlgorithmSpecification", algorithm),
        ("HyperParameters", json!(hyperparameters)),
        ("InputDataConfig", channels.iter().map(channel_to_json).collect()),
        ("ResourceConfig", json!({ "InstanceCount": ranks.max() })),
        ("StoppingCondition", limit.into_iter().collect()),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
