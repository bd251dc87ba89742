//! Submitting replicas changes their endpoint. Clients of the releases up to 2e51e9c know nothing else.

use std::num::NonZeroU32;

use api::protocol::command::Apply;
use api::records::{KIND_ENDPOINT, ReplicasSpec};
use serde_json::json;

use super::Leader;
use super::client::Origin;
use super::index::Workload;
use super::policy::check;
use crate::decision::Refusal;
use crate::draft::Draft;
use crate::kinds::endpoint::{Count, EndpointRecord};
use crate::records::Records;
use crate::transaction::RecordKey;

impl Leader {
    /// Creates or changes the endpoint with the name of these replicas. Returns their workload.
    pub(super) fn deploy(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        asked: ReplicasSpec,
    ) -> Result<RecordKey, Refusal> {
        check(&records.of_project(origin.project()), &mut asked.clone().into())?;
        let ReplicasSpec { name, model, listen, replicas, .. } = asked;
        let found = records.read::<EndpointRecord>(KIND_ENDPOINT, name.as_str());
        let found = found.map_err(|error| Refusal::Conflict(error.to_string()))?;
        let (mut spec, status) = found.map(|(_, it)| (it.spec, it.status)).unwrap_or_default();
        let none = || Refusal::Invalid("found 0 replicas, expected at least 1".into());
        let replicas = replicas.map(|count| NonZeroU32::new(count).ok_or_else(none)).transpose()?;
        spec.deploy(&status, model, Some(listen), replicas.map(Count::Fixed));
        let first = status.newest_variants().first().map(|first| first.workload.clone());
        let key =
            self.apply(draft, records, origin, Apply::new(KIND_ENDPOINT, name, json!(spec)))?;
        let is_first = |live: &&Workload| {
            live.parent.as_ref().is_some_and(|parent| RecordKey::from(parent) == key)
                && first.as_ref().is_none_or(|first| live.name == *first)
        };
        Ok(self.index.live().find(is_first).map_or_else(|| key.clone(), Workload::key))
    }
}
