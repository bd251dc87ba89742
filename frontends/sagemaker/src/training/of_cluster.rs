//! Describes the jobs and commands that were made with `cluster`. What SageMaker has no word for is left out.

use std::collections::BTreeMap;

use api::spec::Spec;
use api::spec::limit::Limit;
use serde_json::{Map, Value, json};

/// The members of `CreateTrainingJob` that say the same as a specification.
pub(super) fn request(spec: &Spec) -> Map<String, Value> {
    let (mut algorithm, hyperparameters, channels, ranks, max_time) = match spec {
        Spec::Job(job) => {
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
        Spec::Command(command) => {
            let algorithm = match &command.image {
                Some(image) => {
                    json!({ "TrainingImage": image.name, "ContainerArguments": command.argv })
                }
                None => json!({ "ContainerEntrypoint": command.argv }),
            };
            let max_time = command.limits.get(&Limit::Running).copied();
            (algorithm, BTreeMap::new(), command.channels.clone(), command.ranks, max_time)
        }
        Spec::Replicas(_) => return Map::new(),
    };
    algorithm["TrainingInputMode"] = "File".into();
    let channel = |(name, uri): (&String, &String)| {
        let source = json!({ "S3DataType": "S3Prefix", "S3Uri": uri });
        json!({ "ChannelName": name, "DataSource": { "S3DataSource": source } })
    };
    let limit = max_time.map(|limit| ("MaxRuntimeInSeconds", limit.as_millis().div_ceil(1000)));
    let members = [
        ("AlgorithmSpecification", algorithm),
        ("HyperParameters", json!(hyperparameters)),
        ("InputDataConfig", channels.iter().map(channel).collect()),
        ("ResourceConfig", json!({ "InstanceCount": ranks.max() })),
        ("StoppingCondition", limit.into_iter().collect()),
    ];
    members.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
