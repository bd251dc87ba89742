//! Turns a submitted replica spec into an endpoint update. Clients up to release 2e51e9c can deploy
//! only this way.

use std::num::NonZeroU32;

use api::protocol::command::ApplyRequest;
use api::records::{KIND_ENDPOINT, ReplicasSpec};
use serde_json::json;

use super::Leader;
use super::client::RecordOrigin;
use super::index::Workload;
use super::policy::validate_and_resolve_spec;
use crate::decision::Rejection;
use crate::draft::DecisionBuilder;
use crate::kinds::endpoint::{EndpointRecord, ReplicaCount};
use crate::records::Records;
use crate::transaction::RecordKey;

impl Leader {
    /// Creates or updates the endpoint named in `replicas_spec`. Returns the key of its first
    /// variant's workload, or of the endpoint if that workload does not exist.
    pub(super) fn deploy_replicas(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        replicas_spec: ReplicasSpec,
    ) -> Result<RecordKey, Rejection> {
        validate_and_resolve_spec(
            &records.scoped_to_project(origin.project()),
            &mut replicas_spec.clone().into(),
        )?;

        let ReplicasSpec { name, model, listen, replicas, .. } = replicas_spec;
        let endpoint = records.read::<EndpointRecord>(KIND_ENDPOINT, name.as_str());
        let endpoint = endpoint.map_err(|error| Rejection::Conflict(error.to_string()))?;
        let (mut spec, status) = endpoint.map(|(_, it)| (it.spec, it.status)).unwrap_or_default();

        let zero_replicas_error =
            || Rejection::Invalid("found 0 replicas, expected at least 1".into());
        let replicas = replicas
            .map(|count| NonZeroU32::new(count).ok_or_else(zero_replicas_error))
            .transpose()?;
        spec.deploy(&status, model, Some(listen), replicas.map(ReplicaCount::Fixed));

        let first_variant =
            status.newest_variants().first().map(|first_variant| first_variant.workload.clone());
        let key = self.apply(
            draft,
            records,
            origin,
            ApplyRequest::new(KIND_ENDPOINT, name, json!(spec)),
        )?;

        let is_first_variant = |workload: &&Workload| {
            workload.parent.as_ref().is_some_and(|parent| RecordKey::from(parent) == key)
                && first_variant
                    .as_ref()
                    .is_none_or(|first_variant| workload.name == *first_variant)
        };
        Ok(self.index.live().find(is_first_variant).map_or_else(|| key.clone(), Workload::key))
    }
}
