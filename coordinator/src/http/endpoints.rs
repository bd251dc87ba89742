//! Resolves endpoint names to replicas for the gateway. Lookups use this coordinator's records, so
//! they need no leader.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::records::{Desired, KIND_ENDPOINT, KIND_REPLICAS, Phase, ReplicasRecord};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::endpoint::{EndpointRecord, VariantState};
use coordinator_core::kinds::feature_group::{FeatureGroup, FeatureGroupRecord, name_of};
use coordinator_core::rights::are_on;
use coordinator_core::{Records, Versioned, full_name, locate, miss};
use futures::future::BoxFuture;
use gate::Gate;
use gateway::{Choice, Completion, Demands, Directory, Lookup, Replica, Scaled, Shown};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::{guard, lookup};
use crate::features::Access;
use crate::raft_node::RaftHandle;

/// The most records that one cache holds.
const KNOWN_MAX: usize = 1_024;

/// A waiting request repeats its lookup at least this often, because the Raft node may have
/// restarted or caught up.
const CHANGE_WAIT: Duration = Duration::from_secs(1);

/// A cache of parsed records, each with its version.
struct Parsed<T>(Mutex<HashMap<String, (u64, Arc<T>)>>);

impl<T: DeserializeOwned> Parsed<T> {
    fn get(&self, id: &str, found: &Versioned) -> Result<Arc<T>, Lookup> {
        let mut known = lock(&self.0);
        if let Some((_, record)) = known.get(id).filter(|(version, _)| *version == found.version) {
            return Ok(Arc::clone(record));
        }

        // A record from an earlier release becomes readable once a leader has upgraded it.
        let unreadable =
            |error| Lookup::NotReady { reason: format!("its record cannot be read: {error}") };
        let record = Arc::new(serde_json::from_slice(&found.json).map_err(unreadable)?);

        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(id.to_owned(), (found.version, Arc::clone(&record)));
        Ok(record)
    }
}

/// Caches the record that each name resolves to at one log index. Resolving the name for every
/// request would take a tenth of the request's time.
struct Recent<T>(Mutex<(u64, HashMap<String, Arc<T>>)>);

impl<T> Recent<T> {
    fn get(&self, index: u64, name: &str) -> Option<Arc<T>> {
        let guard = lock(&self.0);
        let (cached_index, records) = &*guard;
        records.get(name).filter(|_| *cached_index == index).cloned()
    }

    fn keep(&self, index: u64, name: &str, record: &Arc<T>) {
        let mut guard = lock(&self.0);
        let (cached_index, records) = &mut *guard;
        if *cached_index != index || records.len() >= KNOWN_MAX {
            *cached_index = index;
            *records = HashMap::new();
        }
        records.insert(name.to_owned(), Arc::clone(record));
    }
}

/// The records for one request. They are fetched only if needed, and are then at least as new as
/// `index`.
struct Snapshot<'a> {
    raft: &'a RaftHandle,
    index: u64,
    records: OnceCell<Arc<Records>>,
}

impl<'a> Snapshot<'a> {
    fn of(raft: &'a RaftHandle) -> Self {
        Self { raft, index: raft.records_index(), records: OnceCell::new() }
    }

    fn all(&self) -> &Records {
        self.records.get_or_init(|| self.raft.records())
    }
}

/// The gateway's directory of endpoints, backed by the records.
pub(super) struct Endpoints {
    raft: watch::Receiver<RaftHandle>,
    endpoints: Parsed<EndpointRecord>,
    workloads: Parsed<ReplicasRecord>,
    recent_endpoints: Recent<EndpointRecord>,
    recent_workloads: Recent<ReplicasRecord>,
    groups: Parsed<FeatureGroupRecord>,
    features: Access,
    gate: Gate,
    pub(super) demands: Demands,
}

impl Endpoints {
    pub(super) fn new(raft: watch::Receiver<RaftHandle>, features: Access, gate: Gate) -> Self {
        Self {
            raft,
            endpoints: Parsed(Mutex::default()),
            workloads: Parsed(Mutex::default()),
            recent_endpoints: Recent(Mutex::default()),
            recent_workloads: Recent(Mutex::default()),
            groups: Parsed(Mutex::default()),
            features,
            gate,
            demands: Demands::default(),
        }
    }

    fn look_up(
        &self,
        records: &Snapshot<'_>,
        name: &str,
        choice: Choice<'_>,
    ) -> Result<Lookup, Lookup> {
        let Some(endpoint) = self.live(records, name)? else {
            // The name may refer to one variant's workload, or to the workload of a stopped
            // endpoint.
            let workload = self.workload(records, name)?;
            return Ok(match workload.status.phase.is_terminal() {
                true => {
                    Lookup::Ended { reason: state(workload.status.phase, &workload.status.reason) }
                }
                false => replicas(&workload),
            });
        };

        let (status, routes) = (&endpoint.status, endpoint.status.shares());
        if endpoint.desired != Desired::Running || routes.is_empty() {
            return Ok(Lookup::Ended { reason: state(status.phase, &status.reason) });
        }

        let shares = routes.iter().map(|(variant, share)| (variant.spec.name.as_str(), *share));
        let Some(variant) = choice.among(shares.clone()).map(|position| routes[position].0) else {
            return Ok(Lookup::NoVariant {
                variants: shares.map(|(name, _)| name.into()).collect(),
            });
        };

        if variant.state == VariantState::Failed && status.change.is_none() {
            let (name, why) = (&variant.spec.name, status.failure.as_deref().unwrap_or_default());
            return Ok(Lookup::Ended { reason: format!("its variant {name} has ended: {why}") });
        }
        if variant.is_off(&endpoint.spec) && status.change.is_none() {
            let name = &variant.spec.name;
            let reason = format!(
                "its variant {name} may have 0 replicas now: see `cluster scale {}`",
                endpoint.id
            );
            return Ok(Lookup::Ended { reason });
        }

        let is_own = |found: &Arc<ReplicasRecord>| {
            found.parent.as_ref().is_some_and(|it| it.id == endpoint.id)
        };
        let Some(workload) = self.workload(records, variant.workload.as_str()).ok().filter(is_own)
        else {
            return Ok(Lookup::NotReady { reason: state(status.phase, &status.reason) });
        };

        let mut found = replicas(&workload);
        if let Lookup::Ready(replicas) = &mut found {
            // During a change, the workload may already have the name of the next variant.
            replicas.iter_mut().for_each(|replica| replica.variant.clone_from(&variant.spec.name));
        }

        let is_scaled = variant.spec.serving.serverless.is_some()
            || endpoint.spec.scaling.contains_key(&variant.spec.name);
        Ok(if is_scaled { scaled(&workload, found) } else { found })
    }

    /// Looks up a live endpoint, and applies `pick` to it.
    fn read<T>(
        &self,
        name: &str,
        pick: impl FnOnce(&Snapshot<'_>, &EndpointRecord) -> Option<T>,
    ) -> Option<T> {
        let raft = self.raft.borrow();
        let records = Snapshot::of(&raft);
        let endpoint = self.live(&records, name).ok()??;
        pick(&records, &endpoint)
    }

    fn live(
        &self,
        records: &Snapshot<'_>,
        name: &str,
    ) -> Result<Option<Arc<EndpointRecord>>, Lookup> {
        if let Some(known) = self.recent_endpoints.get(records.index, name) {
            return Ok(Some(known));
        }

        let Some(found) = records.all().get_live(KIND_ENDPOINT, name) else { return Ok(None) };
        let endpoint = self.endpoints.get(name, found)?;
        self.recent_endpoints.keep(records.index, name, &endpoint);
        Ok(Some(endpoint))
    }

    fn workload(&self, records: &Snapshot<'_>, name: &str) -> Result<Arc<ReplicasRecord>, Lookup> {
        if let Some(known) = self.recent_workloads.get(records.index, name) {
            return Ok(known);
        }

        let (index, records) = (records.index, records.all());
        let key = locate(records, KIND_REPLICAS, name);
        records.sound().map_err(|fault| Lookup::NotReady { reason: fault.to_string() })?;
        let key = key.ok_or_else(|| {
            let suggestion = miss(records, KIND_REPLICAS, name).meant;
            let nearest = suggestion.filter(|(kind, _)| *kind == KIND_REPLICAS).map(|(_, name)| name);
            Lookup::Unknown { nearest }
        })?;

        let found = records.get(KIND_REPLICAS, &key.id).ok_or(Lookup::Unknown { nearest: None })?;
        let workload = self.workloads.get(&key.id, &found)?;
        self.recent_workloads.keep(index, name, &workload);
        Ok(workload)
    }
}

impl Directory for Endpoints {
    fn refusal<'a>(&'a self, head: &'a mut Parts, shown: Shown) -> BoxFuture<'a, Option<Response>> {
        Box::pin(guard::check(&self.gate, head, shown))
    }

    fn meant(&self, uri: &Uri, headers: &HeaderMap) -> Option<Uri> {
        guard::meant(&self.gate, uri, headers)
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let mut applied = self.raft.borrow().watch_applied();
        Box::pin(async move {
            let _ = tokio::time::timeout(CHANGE_WAIT, applied.changed()).await;
        })
    }

    fn demands(&self) -> Demands {
        self.demands.clone()
    }

    fn workload_id(&self, name: &str, choice: Choice<'_>) -> Option<String> {
        self.read(name, |records, endpoint| {
            let all = endpoint.status.shares();
            let position =
                choice.among(all.iter().map(|(it, share)| (it.spec.name.as_str(), *share)));
            let (variant, _) = all.get(position.unwrap_or_default())?;
            Some(self.workload(records, variant.workload.as_str()).ok()?.id.to_string())
        })
    }

    fn completion(&self, name: &str, choice: Choice<'_>) -> Option<Completion> {
        let sources = self.read(name, |records, endpoint| {
            let status = &endpoint.status;
            status.all_variants().find(|it| !it.spec.serving.features.is_empty())?;
            let all = status.shares();
            let position =
                choice.among(all.iter().map(|(it, share)| (it.spec.name.as_str(), *share)));
            let (variant, _) = all.get(position?)?;

            // During a change, a workload has replicas of two models.
            let next = status.newest_variants().iter().filter(|it| it.workload == variant.workload);
            let mut wanted = Vec::from_iter(&variant.spec.serving.features);
            let added = next.flat_map(|it| &it.spec.serving.features);
            wanted.extend(added.filter(|it| !variant.spec.serving.features.contains(it)));

            let source = |text: &String| {
                let (name, key) = text.split_once('=').unzip();
                let name = name.unwrap_or(text);
                let (all, project) = (records.all(), endpoint.project());
                let id = full_name::live(all, FeatureGroup::NAME, name_of(name).as_str(), project);
                let found = records.all().get_live(FeatureGroup::NAME, id.as_str());
                let group = found.and_then(|found| self.groups.get(id.as_str(), found).ok());
                // The group may have been deleted, and its name taken by another project.
                let group =
                    group.filter(|it| it.project() == endpoint.project() || !are_on(records.all()));
                lookup::Source { name: name.to_owned(), key: key.map(str::to_owned), group }
            };
            (!wanted.is_empty()).then(|| Vec::from_iter(wanted.into_iter().map(source)))
        })?;

        let features = self.features.clone();
        Some(Box::new(move |body| Box::pin(lookup::complete(features, sources, body))))
    }

    fn shadow(&self, name: &str) -> Option<gateway::Shadow> {
        self.read(name, |records, endpoint| {
            let (shadow, share) =
                endpoint.status.mirrored().filter(|(variant, _)| variant.state != VariantState::Failed)?;
            let workload = self.workload(records, shadow.workload.as_str()).ok()?;
            let replicas =
                if let Lookup::Ready(all) = replicas(&workload) { all } else { Vec::new() };
            Some(gateway::Shadow { workload: workload.id.to_string(), share, replicas })
        })
    }

    fn endpoint(&self, name: &str, choice: Choice<'_>) -> Lookup {
        let raft = self.raft.borrow();
        let (has_caught_up, records) = (raft.status().has_caught_up, Snapshot::of(&raft));
        match self.look_up(&records, name, choice).unwrap_or_else(|obstacle| obstacle) {
            Lookup::Unknown { .. } | Lookup::NoVariant { .. } | Lookup::Ended { .. }
                if !has_caught_up =>
            {
                Lookup::NotReady {
                    reason: "this coordinator has started and is catching up".into(),
                }
            }
            found => found,
        }
    }
}

/// Wraps the lookup result for a workload that scales with its request load.
fn scaled(workload: &ReplicasRecord, found: Lookup) -> Lookup {
    let (spec, status) = (&workload.spec, &workload.status);
    // A healthy workload can have no ready replica while one is starting for a request, or
    // stopping.
    let is_well =
        status.phase == Phase::Running && status.replicas.is_empty() && status.failures == 0;
    let scaled = Scaled {
        workload: workload.name.clone(),
        limit: spec.serving.serverless.as_ref().map(|it| it.max_concurrency),
        is_idle: spec.replicas() == 0 || is_well,
    };
    Lookup::Scaled(scaled, Box::new(found))
}

fn state(phase: Phase, reason: &str) -> String {
    format!("it is {phase}: {reason}")
}

fn replicas(workload: &ReplicasRecord) -> Lookup {
    let status = &workload.status;
    if status.replicas.is_empty() || status.phase.is_terminal() {
        return Lookup::NotReady { reason: state(status.phase, &status.reason) };
    }

    let replica = |(rank, address): (&api::Rank, &std::net::SocketAddr)| {
        let place = status.gang.iter().find(|place| place.rank == *rank);
        let task = place.map(|place| place.task(&workload.id, status.generation).to_string());
        Replica {
            address: *address,
            id: task.unwrap_or_default(),
            workload: workload.name.to_string(),
            variant: workload.spec.variant.clone().unwrap_or_default(),
        }
    };
    Lookup::Ready(status.replicas.iter().map(replica).collect())
}
