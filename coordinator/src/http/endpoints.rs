//! Resolves endpoint names to replicas for the gateway. Lookups use this coordinator's records, so
//! they need no leader.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::records::{DesiredState, KIND_ENDPOINT, KIND_REPLICAS, Phase, ReplicasRecord};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::endpoint::{EndpointRecord, VariantState};
use coordinator_core::kinds::feature_group::{FeatureGroup, FeatureGroupRecord, name_from_title};
use coordinator_core::permissions::roles_enabled;
use coordinator_core::{Records, VersionedRecord, full_name, locate_record, not_found_hint};
use futures::future::BoxFuture;
use gate::AccessGate;
use gateway::{
    BodyTransform, DemandTracker, EndpointDirectory, ProofResult, Replica, ReplicaLookup,
    ScalingInfo, VariantChoice,
};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::{feature_lookup, guard};
use crate::features::FeatureStoreClient;
use crate::raft_node::RaftHandle;

/// Maximum number of records in each cache.
const MAX_CACHE_ENTRIES: usize = 1_024;

/// A waiting request repeats its lookup at least this often, because the Raft node may have
/// restarted or caught up.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A cache of parsed records, each with its version.
struct ParsedRecordCache<T>(Mutex<HashMap<String, (u64, Arc<T>)>>);

impl<T: DeserializeOwned> ParsedRecordCache<T> {
    fn get(&self, id: &str, stored_record: &VersionedRecord) -> Result<Arc<T>, ReplicaLookup> {
        let mut cache = lock(&self.0);
        if let Some((_, record)) =
            cache.get(id).filter(|(version, _)| *version == stored_record.version)
        {
            return Ok(Arc::clone(record));
        }

        // A record from an earlier release becomes readable once a leader has upgraded it.
        let parse_error = |error| ReplicaLookup::NotReady {
            reason: format!("its record cannot be read: {error}"),
        };
        let record = Arc::new(serde_json::from_slice(&stored_record.json).map_err(parse_error)?);

        if cache.len() >= MAX_CACHE_ENTRIES {
            cache.clear();
        }
        cache.insert(id.to_owned(), (stored_record.version, Arc::clone(&record)));
        Ok(record)
    }
}

/// Caches the record that each name resolves to at one log index. Resolving the name for every
/// request would take a tenth of the request's time.
struct NameCache<T>(Mutex<(u64, HashMap<String, Arc<T>>)>);

impl<T> NameCache<T> {
    fn get(&self, index: u64, name: &str) -> Option<Arc<T>> {
        let guard = lock(&self.0);
        let (cached_index, records) = &*guard;
        records.get(name).filter(|_| *cached_index == index).cloned()
    }

    fn insert(&self, index: u64, name: &str, record: &Arc<T>) {
        let mut guard = lock(&self.0);
        let (cached_index, records) = &mut *guard;
        if *cached_index != index || records.len() >= MAX_CACHE_ENTRIES {
            *cached_index = index;
            *records = HashMap::new();
        }
        records.insert(name.to_owned(), Arc::clone(record));
    }
}

/// The records for one request. They are fetched only if needed, and are then at least as new as
/// the Raft log index `index`.
struct LazySnapshot<'a> {
    raft: &'a RaftHandle,
    index: u64,
    records: OnceCell<Arc<Records>>,
}

impl<'a> LazySnapshot<'a> {
    fn new(raft: &'a RaftHandle) -> Self {
        Self { raft, index: raft.records_index(), records: OnceCell::new() }
    }

    fn records(&self) -> &Records {
        self.records.get_or_init(|| self.raft.records())
    }
}

/// The gateway's directory of endpoints, backed by the records.
pub(super) struct ClusterEndpointDirectory {
    raft: watch::Receiver<RaftHandle>,
    endpoints: ParsedRecordCache<EndpointRecord>,
    workloads: ParsedRecordCache<ReplicasRecord>,
    endpoints_by_name: NameCache<EndpointRecord>,
    workloads_by_name: NameCache<ReplicasRecord>,
    groups: ParsedRecordCache<FeatureGroupRecord>,
    features: FeatureStoreClient,
    gate: AccessGate,
    pub(super) demands: DemandTracker,
}

impl ClusterEndpointDirectory {
    pub(super) fn new(
        raft: watch::Receiver<RaftHandle>,
        features: FeatureStoreClient,
        gate: AccessGate,
    ) -> Self {
        Self {
            raft,
            endpoints: ParsedRecordCache(Mutex::default()),
            workloads: ParsedRecordCache(Mutex::default()),
            endpoints_by_name: NameCache(Mutex::default()),
            workloads_by_name: NameCache(Mutex::default()),
            groups: ParsedRecordCache(Mutex::default()),
            features,
            gate,
            demands: DemandTracker::default(),
        }
    }

    /// Finds the replicas for a request. `Err` only allows early returns with `?`, and the caller
    /// treats it like `Ok`.
    fn look_up(
        &self,
        snapshot: &LazySnapshot<'_>,
        name: &str,
        choice: VariantChoice<'_>,
    ) -> Result<ReplicaLookup, ReplicaLookup> {
        let Some(endpoint) = self.live_endpoint(snapshot, name)? else {
            // The name may refer to one variant's workload, or to the workload of a stopped
            // endpoint.
            let workload = self.find_workload(snapshot, name)?;
            return Ok(match workload.status.phase.is_terminal() {
                true => ReplicaLookup::Stopped {
                    reason: describe_state(workload.status.phase, &workload.status.reason),
                },
                false => ready_replicas_of(&workload),
            });
        };

        let status = &endpoint.status;
        let variant_shares = endpoint.status.traffic_shares();
        if endpoint.desired_state != DesiredState::Running || variant_shares.is_empty() {
            return Ok(ReplicaLookup::Stopped {
                reason: describe_state(status.phase, &status.reason),
            });
        }

        let shares =
            variant_shares.iter().map(|(variant, share)| (variant.spec.name.as_str(), *share));
        let Some(variant) =
            choice.select(shares.clone()).map(|position| variant_shares[position].0)
        else {
            return Ok(ReplicaLookup::NoVariant {
                variants: shares.map(|(name, _)| name.into()).collect(),
            });
        };

        if variant.state == VariantState::Failed && status.change.is_none() {
            let name = &variant.spec.name;
            let reason = status.failure.as_deref().unwrap_or_default();
            return Ok(ReplicaLookup::Stopped {
                reason: format!("its variant {name} has ended: {reason}"),
            });
        }
        if variant.is_disabled(&endpoint.spec) && status.change.is_none() {
            let name = &variant.spec.name;
            let reason = format!(
                "its variant {name} may have 0 replicas now: see `cluster scale {}`",
                endpoint.id
            );
            return Ok(ReplicaLookup::Stopped { reason });
        }

        let belongs_to_endpoint = |candidate: &Arc<ReplicasRecord>| {
            candidate.parent.as_ref().is_some_and(|it| it.id == endpoint.id)
        };
        let Some(workload) = self
            .find_workload(snapshot, variant.workload.as_str())
            .ok()
            .filter(belongs_to_endpoint)
        else {
            return Ok(ReplicaLookup::NotReady {
                reason: describe_state(status.phase, &status.reason),
            });
        };

        let mut result = ready_replicas_of(&workload);
        if let ReplicaLookup::Ready(replicas) = &mut result {
            // While the endpoint is being updated, the workload may already carry the new variant's
            // name. Report the variant that was selected.
            replicas.iter_mut().for_each(|replica| replica.variant.clone_from(&variant.spec.name));
        }

        let is_scaled = variant.spec.serving.serverless.is_some()
            || endpoint.spec.scaling.contains_key(&variant.spec.name);
        Ok(if is_scaled { with_scaling(&workload, result) } else { result })
    }

    /// Looks up a live endpoint, and applies `pick` to it.
    fn with_endpoint<T>(
        &self,
        name: &str,
        pick: impl FnOnce(&LazySnapshot<'_>, &EndpointRecord) -> Option<T>,
    ) -> Option<T> {
        let raft = self.raft.borrow();
        let snapshot = LazySnapshot::new(&raft);
        let endpoint = self.live_endpoint(&snapshot, name).ok()??;
        pick(&snapshot, &endpoint)
    }

    fn live_endpoint(
        &self,
        snapshot: &LazySnapshot<'_>,
        name: &str,
    ) -> Result<Option<Arc<EndpointRecord>>, ReplicaLookup> {
        if let Some(cached_record) = self.endpoints_by_name.get(snapshot.index, name) {
            return Ok(Some(cached_record));
        }

        let Some(stored_record) = snapshot.records().get_live(KIND_ENDPOINT, name) else {
            return Ok(None);
        };
        let endpoint = self.endpoints.get(name, stored_record)?;
        self.endpoints_by_name.insert(snapshot.index, name, &endpoint);
        Ok(Some(endpoint))
    }

    fn find_workload(
        &self,
        snapshot: &LazySnapshot<'_>,
        name: &str,
    ) -> Result<Arc<ReplicasRecord>, ReplicaLookup> {
        if let Some(cached_record) = self.workloads_by_name.get(snapshot.index, name) {
            return Ok(cached_record);
        }

        let index = snapshot.index;
        let records = snapshot.records();
        let key = locate_record(records, KIND_REPLICAS, name);
        records
            .check_archive_reads()
            .map_err(|error| ReplicaLookup::NotReady { reason: error.to_string() })?;
        let key = key.ok_or_else(|| {
            let suggestion = not_found_hint(records, KIND_REPLICAS, name).suggestion;
            let nearest =
                suggestion.filter(|(kind, _)| *kind == KIND_REPLICAS).map(|(_, name)| name);
            ReplicaLookup::Unknown { nearest }
        })?;

        let stored_record =
            records.get(KIND_REPLICAS, &key.id).ok_or(ReplicaLookup::Unknown { nearest: None })?;
        let workload = self.workloads.get(&key.id, &stored_record)?;
        self.workloads_by_name.insert(index, name, &workload);
        Ok(workload)
    }
}

impl EndpointDirectory for ClusterEndpointDirectory {
    fn check_access<'a>(
        &'a self,
        head: &'a mut Parts,
        credentials: ProofResult,
    ) -> BoxFuture<'a, Option<Response>> {
        Box::pin(guard::check_request(&self.gate, head, credentials))
    }

    fn rewrite_uri(&self, uri: &Uri, headers: &HeaderMap) -> Option<Uri> {
        guard::qualify_uri(&self.gate, uri, headers)
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let mut applied = self.raft.borrow().watch_applied();
        Box::pin(async move {
            let _ = tokio::time::timeout(RECHECK_INTERVAL, applied.changed()).await;
        })
    }

    fn demand_tracker(&self) -> DemandTracker {
        self.demands.clone()
    }

    fn workload_id(&self, name: &str, choice: VariantChoice<'_>) -> Option<String> {
        self.with_endpoint(name, |snapshot, endpoint| {
            let shares = endpoint.status.traffic_shares();
            let position =
                choice.select(shares.iter().map(|(it, share)| (it.spec.name.as_str(), *share)));
            let (variant, _) = shares.get(position.unwrap_or_default())?;
            Some(self.find_workload(snapshot, variant.workload.as_str()).ok()?.id.to_string())
        })
    }

    fn body_transform(&self, name: &str, choice: VariantChoice<'_>) -> Option<BodyTransform> {
        let sources = self.with_endpoint(name, |snapshot, endpoint| {
            let status = &endpoint.status;
            // Return early unless some variant looks up features.
            status.all_variants().find(|it| !it.spec.serving.features.is_empty())?;
            let shares = status.traffic_shares();
            let position =
                choice.select(shares.iter().map(|(it, share)| (it.spec.name.as_str(), *share)));
            let (variant, _) = shares.get(position?)?;

            // While the endpoint is being updated, a workload has replicas of the old and the new
            // model, so look up the features of both.
            let next_variants =
                status.newest_variants().iter().filter(|it| it.workload == variant.workload);
            let mut feature_specs = Vec::from_iter(&variant.spec.serving.features);
            let added_specs = next_variants.flat_map(|it| &it.spec.serving.features);
            feature_specs
                .extend(added_specs.filter(|it| !variant.spec.serving.features.contains(it)));

            let source = |feature_spec: &String| {
                // A spec is `GROUP` or `GROUP=FIELD`, where `FIELD` holds the record id.
                let (name, key) = feature_spec.split_once('=').unzip();
                let name = name.unwrap_or(feature_spec);
                let all_records = snapshot.records();
                let project = endpoint.project();
                let id = full_name::resolve_live_id(
                    all_records,
                    FeatureGroup::NAME,
                    name_from_title(name).as_str(),
                    project,
                );
                let stored_record = snapshot.records().get_live(FeatureGroup::NAME, id.as_str());
                let group = stored_record
                    .and_then(|stored_record| self.groups.get(id.as_str(), stored_record).ok());
                // The group may have been deleted, and its name taken by another project.
                let group = group.filter(|it| {
                    it.project() == endpoint.project() || !roles_enabled(snapshot.records())
                });
                feature_lookup::FeatureSource {
                    name: name.to_owned(),
                    key: key.map(str::to_owned),
                    group,
                }
            };
            (!feature_specs.is_empty())
                .then(|| Vec::from_iter(feature_specs.into_iter().map(source)))
        })?;

        let features = self.features.clone();
        Some(Box::new(move |body| Box::pin(feature_lookup::add_features(features, sources, body))))
    }

    fn shadow(&self, name: &str) -> Option<gateway::ShadowVariant> {
        self.with_endpoint(name, |snapshot, endpoint| {
            let (shadow, share) = endpoint
                .status
                .shadow_share()
                .filter(|(variant, _)| variant.state != VariantState::Failed)?;
            let workload = self.find_workload(snapshot, shadow.workload.as_str()).ok()?;
            let replicas =
                if let ReplicaLookup::Ready(ready_replicas) = ready_replicas_of(&workload) {
                    ready_replicas
                } else {
                    Vec::new()
                };
            Some(gateway::ShadowVariant { workload: workload.id.to_string(), share, replicas })
        })
    }

    fn endpoint(&self, name: &str, choice: VariantChoice<'_>) -> ReplicaLookup {
        let raft = self.raft.borrow();
        let has_caught_up = raft.status().has_caught_up;
        let snapshot = LazySnapshot::new(&raft);
        match self.look_up(&snapshot, name, choice).unwrap_or_else(|failure| failure) {
            ReplicaLookup::Unknown { .. }
            | ReplicaLookup::NoVariant { .. }
            | ReplicaLookup::Stopped { .. }
                if !has_caught_up =>
            {
                ReplicaLookup::NotReady {
                    reason: "this coordinator has started and is catching up".into(),
                }
            }
            result => result,
        }
    }
}

/// Wraps the lookup result for a workload that scales with its request load.
fn with_scaling(workload: &ReplicasRecord, result: ReplicaLookup) -> ReplicaLookup {
    let spec = &workload.spec;
    let status = &workload.status;
    // A healthy workload can have no ready replica while one is starting for a request, or
    // stopping.
    let is_healthy_without_replicas =
        status.phase == Phase::Running && status.replicas.is_empty() && status.failures == 0;
    let scaling = ScalingInfo {
        workload: workload.name.clone(),
        limit: spec.serving.serverless.as_ref().map(|it| it.max_concurrency),
        is_idle: spec.replicas() == 0 || is_healthy_without_replicas,
    };
    ReplicaLookup::Scaled(scaling, Box::new(result))
}

fn describe_state(phase: Phase, reason: &str) -> String {
    format!("it is {phase}: {reason}")
}

fn ready_replicas_of(workload: &ReplicasRecord) -> ReplicaLookup {
    let status = &workload.status;
    if status.replicas.is_empty() || status.phase.is_terminal() {
        return ReplicaLookup::NotReady { reason: describe_state(status.phase, &status.reason) };
    }

    let replica = |(rank, address): (&api::Rank, &std::net::SocketAddr)| {
        let placement = status.gang.iter().find(|placement| placement.rank == *rank);
        let task =
            placement.map(|placement| placement.task(&workload.id, status.generation).to_string());
        Replica {
            address: *address,
            id: task.unwrap_or_default(),
            workload: workload.name.to_string(),
            variant: workload.spec.variant.clone().unwrap_or_default(),
        }
    };
    ReplicaLookup::Ready(status.replicas.iter().map(replica).collect())
}
