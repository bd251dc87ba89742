//! Connects the request queues of asynchronous endpoints (the `queue` crate) to the coordinator.
//! Queues read their endpoints from the records, and report demand and metrics to the leader.

mod backlog;
pub(crate) mod reporters;
pub(crate) mod reports;

use std::sync::Arc;

use api::config::ClusterConfig;
use api::records::{DesiredState, KIND_ENDPOINT, KIND_REPLICAS, ReplicasRecord};
use api::spec::serving::RequestLoad;
use coordinator_core::filter::contains;
use coordinator_core::kinds::endpoint::{EndpointRecord, Variant, VariantState};
use coordinator_core::kinds::trigger::{
    DELIVER_TASK, Trigger, TriggerSource, TriggerTarget, WebhookDelivery,
};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::{LeaderInput, Records, find_record};
use futures::future::{BoxFuture, join_all};
use queue::{
    BacklogStats, ClusterView, Endpoint, EndpointLookup, LeaderView, QueueStorage, Subscriber,
};
use serde::de::DeserializeOwned;
use store::{Store, StoreError, keys};
use tokio::sync::watch;

use crate::journal;
use crate::leader::attempts::retry;
use crate::leader::leadership::{LeaderHandle, LeaderLoopEvent};
use crate::raft_node::RaftHandle;
use crate::task_handlers::TaskHandlers;

/// A JSON key that appears in the record of every endpoint with a queue.
const ASYNC_JSON_KEY: &str = "\"asynchronous\"";

/// Runs the endpoint queues on this coordinator.
#[derive(Clone)]
pub(crate) struct EndpointQueues {
    storage: QueueStorage,
    config: Arc<ClusterConfig>,
}

impl EndpointQueues {
    pub(crate) fn new(config: &ClusterConfig) -> Result<Self, StoreError> {
        Ok(Self {
            storage: QueueStorage::open(&config.store_section())?,
            config: Arc::new(config.clone()),
        })
    }

    fn view(&self, raft: watch::Receiver<RaftHandle>) -> EndpointView {
        EndpointView { raft, store_uri: self.config.store_uri() }
    }

    /// Returns the HTTP routes for asynchronous requests.
    pub(crate) fn routes(&self, raft: watch::Receiver<RaftHandle>) -> axum::Router {
        queue::routes(Arc::new(self.view(raft)), self.storage.clone())
    }

    /// Restores the idle-queue metrics that previous leaders buffered but never stored. See
    /// `backlog.rs`.
    pub(crate) fn restore_idle_metrics(
        &self,
        raft: RaftHandle,
        leadership: LeaderHandle,
        store: Store,
    ) -> BoxFuture<'static, ()> {
        let view = self.view(watch::channel(raft).1);
        let storage = self.storage.clone();
        Box::pin(async move {
            let Some(root_folder) = view.queues_folder() else { return };
            let journal = &*leadership.journal;
            let term_ended = &leadership.term_ended;
            let store = &store;

            let mut restores = Vec::new();
            for endpoint in view.async_endpoints() {
                let queue = storage.queue(endpoint.queue_folder(&root_folder));
                let description =
                    format!("restore the metrics of the idle queue of `{}`", endpoint.name);
                restores.push(async move {
                    let attempt =
                        || backlog::restore_buffered_zeros(journal, store, &endpoint, &queue);
                    // `retry` logs the error.
                    let _ = retry(&description, term_ended, attempt).await;
                });
            }

            join_all(restores).await;
        })
    }

    /// Serves the queues until the term ends.
    pub(crate) fn serve_as_leader(
        &self,
        raft: RaftHandle,
        leadership: LeaderHandle,
        handlers: TaskHandlers,
    ) {
        let term_ended = leadership.term_ended.clone();
        let view = self.view(watch::channel(raft).1);
        let queue_leader = Arc::new(QueueLeader {
            view,
            leadership,
            handlers,
            backlog_recorder: backlog::BacklogRecorder::default(),
        });
        let tls = self.config.tls.clone();
        let drain_timeout = self.config.serve.drain_timeout.0;
        let storage = self.storage.clone();

        tokio::spawn(term_ended.run_until_cancelled_owned(async move {
            // Wait for the metrics journal's replay, which includes `restore_idle_metrics`. If the
            // store is slow, the wait times out and the queues are served anyway.
            let _ = queue_leader.leadership.journal.wait_for_replay().await;
            queue::run_queues(queue_leader, storage, tls, drain_timeout).await;
        }));
    }
}

/// Returns the store folder from which a workload's replicas take requests, if its endpoint is
/// asynchronous.
pub(crate) fn queue_folder_of(raft: RaftHandle, workload: &api::Name) -> Option<String> {
    let view = EndpointView { raft: watch::channel(raft).1, store_uri: String::new() };
    let records = view.records();
    let read = |kind: &str, id: &str| Some(records.get_live(kind, id)?.json.to_vec());
    let replicas: ReplicasRecord =
        serde_json::from_slice(&read(KIND_REPLICAS, workload.as_str())?).ok()?;
    let record = serde_json::from_slice(&read(KIND_ENDPOINT, &replicas.parent?.id)?).ok()?;
    Some(view.endpoint_from_record(&records, record)?.queue_folder(&view.queues_folder()?))
}

/// Looks up endpoints in the latest records.
struct EndpointView {
    raft: watch::Receiver<RaftHandle>,
    store_uri: String,
}

impl EndpointView {
    fn records(&self) -> Arc<Records> {
        self.raft.borrow().records()
    }

    fn async_endpoints(&self) -> Vec<Endpoint> {
        let records = self.records();
        let endpoint_records =
            parse_records_containing(&records, KIND_ENDPOINT, ASYNC_JSON_KEY).into_iter();
        let endpoints =
            endpoint_records.filter_map(|record| self.endpoint_from_record(&records, record));
        endpoints.filter(|endpoint| endpoint.settings.is_some()).collect()
    }

    fn endpoint_from_record(&self, records: &Records, record: EndpointRecord) -> Option<Endpoint> {
        let routed_variants = record.status.routed_variants();
        let settings =
            routed_variants.iter().find_map(|variant| variant.spec.serving.asynchronous.clone());
        let settings = settings.map(|it| {
            queue::with_default_output(it, &self.store_uri, record.project(), &record.name)
        });

        let to_queue_variant = |Variant { spec, workload, .. }: &Variant| {
            let key = find_record(records, KIND_REPLICAS, workload.as_str()).ok();
            let entry = key.and_then(|key| records.get_live(KIND_REPLICAS, &key.id));
            let replica_set =
                entry.and_then(|entry| serde_json::from_slice::<ReplicasRecord>(&entry.json).ok());
            let belongs_to_endpoint = |replica_set: &ReplicasRecord| {
                replica_set.parent.as_ref().is_some_and(|parent| parent.id == record.id)
            };
            let active_set =
                replica_set.filter(|it| belongs_to_endpoint(it) && !it.status.phase.is_terminal());
            let replicas =
                active_set.iter().flat_map(|it| it.status.replicas.values()).copied().collect();

            queue::Variant {
                workload: workload.clone(),
                id: active_set.map(|it| it.id),
                weight: spec.weight,
                replicas,
            }
        };

        let usable_variants =
            routed_variants.iter().filter(|variant| variant.state != VariantState::Failed);
        (record.desired_state == DesiredState::Running).then(|| Endpoint {
            name: record.name.clone(),
            title: record.spec.title.clone().unwrap_or_else(|| record.id.clone()),
            created_ms: record.created_ms,
            settings,
            reason: record.status.reason.clone(),
            variants: usable_variants.map(to_queue_variant).collect(),
        })
    }
}

impl ClusterView for EndpointView {
    fn queues_folder(&self) -> Option<String> {
        journal::folder_name(&self.records()).map(|name| keys::queues(&name))
    }

    fn endpoint(&self, name: &str) -> Result<EndpointLookup, String> {
        let has_caught_up = self.raft.borrow().status().has_caught_up;
        let records = self.records();
        let record = match records.get_live(KIND_ENDPOINT, name) {
            _ if !has_caught_up => {
                return Err("this coordinator has started and is catching up".into());
            }
            Some(entry) => serde_json::from_slice(&entry.json),
            None => Ok(None),
        };
        let record =
            record.map_err(|error| format!("the record of `{name}` cannot be read: {error}"))?;

        let endpoint = record.and_then(|record| self.endpoint_from_record(&records, record));
        Ok(EndpointLookup { version: records.applied_index(), endpoint })
    }
}

/// Parses the records of one kind whose JSON contains `needle`. This is called often and few
/// records match, so the text search saves most of the parsing.
fn parse_records_containing<T: DeserializeOwned>(
    records: &Records,
    kind: &str,
    needle: &str,
) -> Vec<T> {
    let matching_records =
        records.list_live(kind, "").filter(|(_, entry)| contains(&entry.json, needle));
    matching_records.filter_map(|(_, entry)| serde_json::from_slice(&entry.json).ok()).collect()
}

/// The queues' interface to the leader during one term.
struct QueueLeader {
    view: EndpointView,
    leadership: LeaderHandle,
    handlers: TaskHandlers,
    backlog_recorder: backlog::BacklogRecorder,
}

impl ClusterView for QueueLeader {
    fn queues_folder(&self) -> Option<String> {
        self.view.queues_folder()
    }

    fn endpoint(&self, name: &str) -> Result<EndpointLookup, String> {
        self.view.endpoint(name)
    }
}

impl LeaderView for QueueLeader {
    fn assign_queues_folder(&self) -> BoxFuture<'_, ()> {
        // The caller retries if this fails.
        Box::pin(async { drop(self.leadership.assign_journal_folder().await) })
    }

    fn async_endpoints(&self) -> Vec<Endpoint> {
        self.view.async_endpoints()
    }

    fn all_coordinators_report(&self) -> bool {
        self.leadership.reporters.all_are_reporting(&self.view.raft.borrow())
    }

    fn report_demand<'a>(&'a self, endpoint: &'a Endpoint, backlog: u64) -> BoxFuture<'a, ()> {
        let demand = |waiting| RequestLoad { waiting, ..RequestLoad::default() };
        let demands = endpoint
            .backlog_shares(backlog)
            .map(|(variant, share)| (variant.workload.clone(), demand(share)));
        let input = LeaderInput::Demand {
            source: format!("queue {}", endpoint.name),
            demands: demands.collect(),
        };

        // Sending fails only if the term has ended.
        Box::pin(async { drop(self.leadership.inputs.send(LeaderLoopEvent::Core(input)).await) })
    }

    fn record_metrics<'a>(
        &'a self,
        endpoint: &'a Endpoint,
        stats: BacklogStats,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.backlog_recorder.record_sample(&self.leadership.journal, endpoint, stats))
    }

    fn subscribers(&self, topic: &str) -> Vec<Subscriber> {
        let to_subscriber = |RecordOf::<Trigger> { id, spec, desired_state, .. }| match (
            spec.source,
            spec.target,
        ) {
            (TriggerSource::Topic(trigger_topic), TriggerTarget::Webhook { url, secret })
                if trigger_topic == topic && desired_state == DesiredState::Running =>
            {
                Some(Subscriber { name: id, url, secret, is_paused: spec.paused })
            }
            _ => None,
        };

        parse_records_containing(&self.view.records(), Trigger::NAME, "\"topic\"")
            .into_iter()
            .filter_map(to_subscriber)
            .collect()
    }

    fn deliver(
        &self,
        subscriber: &Subscriber,
        id: String,
        body: String,
    ) -> BoxFuture<'_, Result<(), String>> {
        let allowlist = coordinator_core::kinds::team::webhooks::allowlist(&self.view.records());
        let delivery = WebhookDelivery {
            url: subscriber.url.clone(),
            secret: subscriber.secret.clone(),
            id,
            body,
            allowlist,
        };
        let task = DELIVER_TASK.task("", &delivery);

        Box::pin(async move {
            self.handlers
                .run(task.work_type, task.input, None)
                .await
                .map(drop)
                .map_err(|error| error.message)
        })
    }
}
