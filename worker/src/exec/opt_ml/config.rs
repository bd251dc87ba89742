//! Builds the JSON config files in `/opt/ml`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde_json::{Map, Value, json};

use super::OptMlSpec;
use crate::host::network::interface_of;

/// SageMaker's instance group name for a job with a single instance type.
const INSTANCE_GROUP: &str = "homogeneousCluster";

impl OptMlSpec {
    /// Returns each file's path relative to `/opt/ml`, with its contents.
    pub(super) fn config_files(
        &self,
        hyperparameters: &BTreeMap<String, String>,
        channels: &BTreeMap<String, PathBuf>,
    ) -> Vec<(&'static str, Value)> {
        let mut files = vec![
            ("input/config/hyperparameters.json", json!(hyperparameters)),
            ("input/config/inputdataconfig.json", self.input_data_config(channels)),
            ("input/config/resourceconfig.json", self.resource_config()),
        ];

        if let Some(uri) = self.request["CheckpointConfig"]["S3Uri"].as_str() {
            let config = json!({ "LocalPath": "/opt/ml/checkpoints", "S3Uri": uri });
            files.push(("input/config/checkpointconfig.json", config));
        }
        if self.processing.is_some() {
            files.push(("config/processingjobconfig.json", self.request.clone()));
            files.push(("config/resourceconfig.json", self.resource_config()));
        }
        files
    }

    /// Returns the contents of `resourceconfig.json`.
    pub(super) fn resource_config(&self) -> Value {
        // SageMaker sorts host names as strings, not by number.
        let hosts: BTreeSet<_> =
            (1..=self.addresses.len()).map(|host_number| format!("algo-{host_number}")).collect();
        let instance_type = &self.instance_type;

        json!({
            "current_host": format!("algo-{}", self.rank + 1),
            "current_instance_type": instance_type,
            "current_group_name": INSTANCE_GROUP,
            "hosts": hosts,
            "instance_groups": [{ "instance_group_name": INSTANCE_GROUP, "instance_type": instance_type, "hosts": hosts }],
            "network_interface_name": self.interface_name(),
        })
    }

    /// Returns the name of the network interface that has this process's address.
    fn interface_name(&self) -> String {
        let address = self.addresses.get(self.rank as usize);
        let name = self.interface.clone().or_else(|| interface_of(*address?));
        name.unwrap_or_else(|| "lo".to_owned())
    }

    /// Returns the contents of `inputdataconfig.json`.
    pub(super) fn input_data_config(&self, channels: &BTreeMap<String, PathBuf>) -> Value {
        let channel_config = |name: &String| {
            let choose = |set: &BTreeSet<String>, if_present, if_absent| {
                if set.contains(name) { if_present } else { if_absent }
            };
            let mut config = json!({
                "TrainingInputMode": choose(&self.pipe_channels, "Pipe", "File"),
                "S3DistributionType": choose(&self.sharded_channels, "ShardedByS3Key", "FullyReplicated"),
                "RecordWrapperType": "None",
            });

            let mut requested_channels =
                self.request["InputDataConfig"].as_array().into_iter().flatten();
            let requested_channel =
                requested_channels.find(|channel| channel["ChannelName"] == **name);
            if let Some(content_type) =
                requested_channel.and_then(|channel| channel["ContentType"].as_str())
            {
                config["ContentType"] = content_type.into();
            }
            (name.clone(), config)
        };

        channels.keys().map(channel_config).collect::<Map<String, Value>>().into()
    }
}
