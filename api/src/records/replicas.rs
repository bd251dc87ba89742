//! The specification of the replicas that serve an endpoint variant.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Deserializer, Serialize};

use super::placement::Placement;
use crate::ids::{ModelId, Name, Rank};
use crate::resources::InstanceType;
use crate::spec::serving::ServingOptions;

/// The processes that serve one variant of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicasSpec {
    /// The workload's name. The first variant uses its endpoint's name.
    pub name: Name,
    /// The model. Without a version, this means the newest at the time of the request.
    pub model: ModelId,
    /// The address on which a replica listens. Port 0 picks any free port.
    pub listen: SocketAddr,
    /// Number of replicas. Defaults to the current number, or 1 for a new endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// The name of the variant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
    /// The preferred instance type of each replica. Defaults to that of the model's program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceType>,
    /// The time within which the model's program must be ready. A timeout in the program's own spec
    /// takes precedence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ping_seconds: Option<u64>,
    /// The GPUs that each replica needs. By default, the instance type or the model's program
    /// decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
    /// The serving options.
    #[serde(default, skip_serializing_if = "ServingOptions::is_default")]
    pub serving: ServingOptions,
}

impl ReplicasSpec {
    /// Creates a spec with defaults for all optional settings.
    pub fn new(name: Name, model: ModelId, listen: SocketAddr) -> Self {
        Self {
            name,
            model,
            listen,
            replicas: None,
            variant: None,
            instance: None,
            ping_seconds: None,
            gpus: None,
            serving: ServingOptions::default(),
        }
    }

    /// Records this spec's model, instance type and serving options in a new replica's placement.
    pub fn apply_to_placement(&self, placement: &mut Placement) {
        placement.model = Some(self.model.clone());
        placement.instance = self.instance.as_ref().map(|instance| instance.name.clone());
        placement.serving = (!self.serving.is_default()).then(|| Box::new(self.serving.clone()));
    }

    /// Returns whether a replica has this spec's model, instance type, serving options and GPU
    /// count. Replicas that do not are replaced.
    pub fn matches_placement(&self, placement: &Placement) -> bool {
        placement.model.as_ref() == Some(&self.model)
            && placement.instance.as_ref() == self.instance.as_ref().map(|instance| &instance.name)
            && placement
                .serving
                .as_deref()
                .map_or(self.serving.is_default(), |it| *it == self.serving)
            && self.gpus.is_none_or(|gpus| placement.gpus.len() == gpus as usize)
    }

    /// Returns the number of replicas.
    pub fn replicas(&self) -> u32 {
        self.replicas.unwrap_or(1)
    }
}

/// Reads the replicas' addresses. Inside a tagged enum, such as an event, serde does not convert
/// JSON's keys to numbers itself.
pub(super) fn deserialize_addresses<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<Rank, SocketAddr>, D::Error> {
    let parse_entry = |(key, address): (String, SocketAddr)| {
        let rank = key.parse().map_err(serde::de::Error::custom)?;
        Ok((Rank(rank), address))
    };
    BTreeMap::deserialize(deserializer)?.into_iter().map(parse_entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::events::JobEvent;
    use crate::records::JobStatus;

    #[test]
    fn a_status_event_keeps_the_addresses_of_replicas() {
        let replicas = BTreeMap::from([(Rank(10), SocketAddr::from(([127, 0, 0, 1], 80)))]);
        let event = JobEvent::Status(Box::new(JobStatus { replicas, ..JobStatus::default() }));

        let json = serde_json::to_string(&event).expect("JSON");
        assert_eq!(serde_json::from_str::<JobEvent>(&json).expect("an event"), event);
    }
}
