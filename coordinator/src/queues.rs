//! Connects the request queues of asynchronous endpoints (the `queue` crate) to the coordinator.
//! Queues read their endpoints from the records, and report demand and metrics to the leader.

mod backlog;
pub(crate) mod reporters;
pub(crate) mod reports;

use std::sync::Arc;

use api::config::ClusterConfig;
use api::records::{Desired, KIND_ENDPOINT, KIND_REPLICAS, ReplicasRecord};
use api::spec::serving::Demand;
use coordinator_core::filter::contains;
use coordinator_core::kinds::endpoint::{EndpointRecord, Variant, VariantState};
use coordinator_core::kinds::trigger::{DELIVER, Delivery, Source, Target, Trigger};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::{Input, Records, find};
use futures::future::{BoxFuture, join_all};
use queue::{Cluster, Endpoint, Figures, Known, Leader, Storage, Subscriber};
use serde::de::DeserializeOwned;
use store::{Store, StoreError, keys};
use tokio::sync::watch;

use crate::journal;
use crate::leader::attempts::retry;
use crate::leader::leadership::{LeaderInput, Leadership};
use crate::raft_node::RaftHandle;
use crate::task_handlers::TaskHandlers;

/// A JSON key that appears in the record of every endpoint with a queue.
const ASYNCHRONOUS: &str = "\"asynchronous\"";

/// Runs the endpoint queues on this coordinator.
#[derive(Clone)]
pub(crate) struct Queues {
    storage: Storage,
    config: Arc<ClusterConfig>,
}

impl Queues {
    pub(crate) fn new(config: &ClusterConfig) -> Result<Self, StoreError> {
        Ok(Self {
            storage: Storage::open(&config.store_section())?,
            config: Arc::new(config.clone()),
        })
    }

    fn view(&self, raft: watch::Receiver<RaftHandle>) -> View {
        View { raft, store_uri: self.config.store_uri() }
    }

    /// Returns the HTTP routes for asynchronous requests.
    pub(crate) fn routes(&self, raft: watch::Receiver<RaftHandle>) -> axum::Router {
        queue::routes(Arc::new(self.view(raft)), self.storage.clone())
    }

    /// Restores the idle-queue metrics that previous leaders buffered but never stored. See
    /// `backlog.rs`.
    pub(crate) fn restore(
        &self,
        raft: RaftHandle,
        leadership: Leadership,
        store: Store,
    ) -> BoxFuture<'static, ()> {
        let (view, storage) = (self.view(watch::channel(raft).1), self.storage.clone());
        Box::pin(async move {
            let Some(all) = view.folder() else { return };
            let (journal, over, store) = (&*leadership.journal, &leadership.over, &store);

            let mut restores = Vec::new();
            for endpoint in view.asynchronous() {
                let queue = storage.queue(endpoint.folder(&all));
                let what = format!("restore the metrics of the idle queue of `{}`", endpoint.name);
                restores.push(async move {
                    let attempt = || backlog::restore(journal, store, &endpoint, &queue);
                    // `retry` logs the error.
                    let _ = retry(&what, over, attempt).await;
                });
            }

            join_all(restores).await;
        })
    }

    /// Serves the queues until the term ends.
    pub(crate) fn lead(&self, raft: RaftHandle, leadership: Leadership, handlers: TaskHandlers) {
        let (over, view) = (leadership.over.clone(), self.view(watch::channel(raft).1));
        let term = Arc::new(Term { view, leadership, handlers, idle: backlog::Idle::default() });
        let (tls, drain) = (self.config.tls.clone(), self.config.serve.drain_timeout.0);
        let storage = self.storage.clone();

        tokio::spawn(over.run_until_cancelled_owned(async move {
            // Once the journal is replayed, `restore_idle_metrics` has finished too. If the store
            // is slow, requests go ahead without it.
            let _ = term.leadership.journal.replayed().await;
            queue::lead(term, storage, tls, drain).await;
        }));
    }
}

/// Returns the store folder from which a workload's replicas take requests, if its endpoint is
/// asynchronous.
pub(crate) fn folder_of(raft: RaftHandle, workload: &api::Name) -> Option<String> {
    let view = View { raft: watch::channel(raft).1, store_uri: String::new() };
    let records = view.records();
    let read = |kind: &str, id: &str| Some(records.get_live(kind, id)?.json.to_vec());
    let replicas: ReplicasRecord =
        serde_json::from_slice(&read(KIND_REPLICAS, workload.as_str())?).ok()?;
    let record = serde_json::from_slice(&read(KIND_ENDPOINT, &replicas.parent?.id)?).ok()?;
    Some(view.endpoint_of(&records, record)?.folder(&view.folder()?))
}

/// Looks up endpoints in the latest records.
struct View {
    raft: watch::Receiver<RaftHandle>,
    store_uri: String,
}

impl View {
    fn records(&self) -> Arc<Records> {
        self.raft.borrow().records()
    }

    fn asynchronous(&self) -> Vec<Endpoint> {
        let records = self.records();
        let all = with_word(&records, KIND_ENDPOINT, ASYNCHRONOUS).into_iter();
        let all = all.filter_map(|record| self.endpoint_of(&records, record));
        all.filter(|endpoint| endpoint.settings.is_some()).collect()
    }

    fn endpoint_of(&self, records: &Records, record: EndpointRecord) -> Option<Endpoint> {
        let routes = record.status.routes();
        let settings = routes.iter().find_map(|variant| variant.spec.serving.asynchronous.clone());
        let settings =
            settings.map(|it| queue::filled(it, &self.store_uri, record.project(), &record.name));

        let variant = |Variant { spec, workload, .. }: &Variant| {
            let found = find(records, KIND_REPLICAS, workload.as_str()).ok();
            let found = found.and_then(|key| records.get_live(KIND_REPLICAS, &key.id));
            let found =
                found.and_then(|found| serde_json::from_slice::<ReplicasRecord>(&found.json).ok());
            let is_own = |it: &ReplicasRecord| {
                it.parent.as_ref().is_some_and(|parent| parent.id == record.id)
            };
            let found = found.filter(|it| is_own(it) && !it.status.phase.is_terminal());
            let replicas =
                found.iter().flat_map(|it| it.status.replicas.values()).copied().collect();

            queue::Variant {
                workload: workload.clone(),
                id: found.map(|it| it.id),
                weight: spec.weight,
                replicas,
            }
        };

        let alive = routes.iter().filter(|variant| variant.state != VariantState::Failed);
        (record.desired == Desired::Running).then(|| Endpoint {
            name: record.name.clone(),
            title: record.spec.title.clone().unwrap_or_else(|| record.id.clone()),
            created_ms: record.created_ms,
            settings,
            reason: record.status.reason.clone(),
            variants: alive.map(variant).collect(),
        })
    }
}

impl Cluster for View {
    fn folder(&self) -> Option<String> {
        journal::name(&self.records()).map(|name| keys::queues(&name))
    }

    fn endpoint(&self, name: &str) -> Result<Known, String> {
        let has_caught_up = self.raft.borrow().status().has_caught_up;
        let records = self.records();
        let record = match records.get_live(KIND_ENDPOINT, name) {
            _ if !has_caught_up => {
                return Err("this coordinator has started and is catching up".into());
            }
            Some(found) => serde_json::from_slice(&found.json),
            None => Ok(None),
        };
        let record =
            record.map_err(|error| format!("the record of `{name}` cannot be read: {error}"))?;

        let endpoint = record.and_then(|record| self.endpoint_of(&records, record));
        Ok(Known { version: records.applied(), endpoint })
    }
}

/// Parses the records of one kind whose JSON contains `needle`. This is called often and few
/// records match, so the text search saves most of the parsing.
fn with_word<T: DeserializeOwned>(records: &Records, kind: &str, word: &str) -> Vec<T> {
    let all = records.live(kind, "").filter(|(_, found)| contains(&found.json, word));
    all.filter_map(|(_, found)| serde_json::from_slice(&found.json).ok()).collect()
}

/// The queues' interface to the leader during one term.
struct Term {
    view: View,
    leadership: Leadership,
    handlers: TaskHandlers,
    idle: backlog::Idle,
}

impl Cluster for Term {
    fn folder(&self) -> Option<String> {
        self.view.folder()
    }

    fn endpoint(&self, name: &str) -> Result<Known, String> {
        self.view.endpoint(name)
    }
}

impl Leader for Term {
    fn name_folder(&self) -> BoxFuture<'_, ()> {
        // The caller retries if this fails.
        Box::pin(async { drop(self.leadership.name_journal().await) })
    }

    fn asynchronous(&self) -> Vec<Endpoint> {
        self.view.asynchronous()
    }

    fn hears_all(&self) -> bool {
        self.leadership.reporters.hears_all(&self.view.raft.borrow())
    }

    fn demand<'a>(&'a self, endpoint: &'a Endpoint, backlog: u64) -> BoxFuture<'a, ()> {
        let demand = |waiting| Demand { waiting, ..Demand::default() };
        let demands =
            endpoint.shares(backlog).map(|(it, share)| (it.workload.clone(), demand(share)));
        let input = Input::Demand {
            source: format!("queue {}", endpoint.name),
            demands: demands.collect(),
        };

        // Sending fails only if the term has ended.
        Box::pin(async { drop(self.leadership.inputs.send(LeaderInput::Core(input)).await) })
    }

    fn measure<'a>(&'a self, endpoint: &'a Endpoint, figures: Figures) -> BoxFuture<'a, ()> {
        Box::pin(self.idle.measure(&self.leadership.journal, endpoint, figures))
    }

    fn subscribers(&self, topic: &str) -> Vec<Subscriber> {
        let subscriber =
            |RecordOf::<Trigger> { id, spec, desired, .. }| match (spec.source, spec.target) {
                (Source::Topic(own), Target::Webhook { url, secret })
                    if own == topic && desired == Desired::Running =>
                {
                    Some(Subscriber { name: id, url, secret, is_paused: spec.paused })
                }
                _ => None,
            };

        with_word(&self.view.records(), Trigger::NAME, "\"topic\"")
            .into_iter()
            .filter_map(subscriber)
            .collect()
    }

    fn deliver(
        &self,
        to: &Subscriber,
        id: String,
        body: String,
    ) -> BoxFuture<'_, Result<(), String>> {
        let rules = coordinator_core::kinds::team::webhooks::rules(&self.view.records());
        let delivery = Delivery { url: to.url.clone(), secret: to.secret.clone(), id, body, rules };
        let task = DELIVER.task("", &delivery);

        Box::pin(async move {
            self.handlers
                .run(task.work, task.input, None)
                .await
                .map(drop)
                .map_err(|error| error.message)
        })
    }
}
