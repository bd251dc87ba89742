//! The JSON files in `/opt/ml`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde_json::{Map, Value, json};

use super::OptMl;
use crate::host::network::interface_of;

/// SageMaker's name for the instances of a job that has only one kind.
const GROUP: &str = "homogeneousCluster";

impl OptMl {
    /// The paths of the files below `/opt/ml`, and their content.
    pub(super) fn config_files(
        &self,
        hyperparameters: &BTreeMap<String, String>,
        channels: &BTreeMap<String, PathBuf>,
    ) -> Vec<(&'static str, Value)> {
        let mut files = vec![
            ("input/config/hyperparameters.json", json!(hyperparameters)),
            ("input/config/inputdataconfig.json", self.input_data(channels)),
            ("input/config/resourceconfig.json", self.resources()),
        ];
        if let Some(uri) = self.request["CheckpointConfig"]["S3Uri"].as_str() {
            let config = json!({ "LocalPath": "/opt/ml/checkpoints", "S3Uri": uri });
            files.push(("input/config/checkpointconfig.json", config));
        }
        if self.processing.is_some() {
            files.push(("config/processingjobconfig.json", self.request.clone()));
            files.push(("config/resourceconfig.json", self.resources()));
        }
        files
    }

    /// What `resourceconfig.json` contains.
    pub(super) fn resources(&self) -> Value {
        // SageMaker sorts them as texts.
        let hosts: BTreeSet<_> =
            (1..=self.addresses.len()).map(|at| format!("algo-{at}")).collect();
        let kind = &self.instance_type;
        json!({
            "current_host": format!("algo-{}", self.rank + 1),
            "current_instance_type": kind,
            "current_group_name": GROUP,
            "hosts": hosts,
            "instance_groups": [{ "instance_group_name": GROUP, "instance_type": kind, "hosts": hosts }],
            "network_interface_name": self.interface(),
        })
    }

    /// The network interface with the address of this process.
    fn interface(&self) -> String {
        let own = self.addresses.get(self.rank as usize);
        let found = self.interface.clone().or_else(|| interface_of(*own?));
        found.unwrap_or_else(|| "lo".to_owned())
    }

    /// What `inputdataconfig.json` contains.
    pub(super) fn input_data(&self, channels: &BTreeMap<String, PathBuf>) -> Value {
        let config = |name: &String| {
            let choose =
                |set: &BTreeSet<String>, yes, no| if set.contains(name) { yes } else { no };
            let mut config = json!({
                "TrainingInputMode": choose(&self.pipes, "Pipe", "File"),
                "S3DistributionType": choose(&self.sharded, "ShardedByS3Key", "FullyReplicated"),
                "RecordWrapperType": "None",
            });
            let mut asked = self.request["InputDataConfig"].as_array().into_iter().flatten();
            let asked = asked.find(|channel| channel["ChannelName"] == **name);
            if let Some(kind) = asked.and_then(|channel| channel["ContentType"].as_str()) {
                config["ContentType"] = kind.into();
            }
            (name.clone(), config)
        };
        channels.keys().map(config).collect::<Map<String, Value>>().into()
    }
}
