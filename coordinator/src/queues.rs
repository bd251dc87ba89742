//! Tells the queues of asynchronous endpoints what the records say, and passes on what they report.

pub(crate) mod reporters;
pub(crate) mod reports;

use std::sync::Arc;

use api::config::{ClusterConfig, StoreSection};
use api::pb;
use api::records::{Desired, KIND_ENDPOINT, KIND_REPLICAS, ReplicasRecord};
use api::spec::serving::Demand;
use coordinator_core::kinds::endpoint::{EndpointRecord, Variant, VariantState};
use coordinator_core::kinds::trigger::{DELIVER, Delivery, Source, Target, Trigger};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::{Input, Records, find};
use futures::future::BoxFuture;
use queue::{Cluster, Endpoint, Figures, Known, Leader, Storage, Subscriber};
use serde::de::DeserializeOwned;
use store::{StoreError, keys};
use tokio::sync::watch;
use tracing::warn;

use crate::journal;
use crate::leader::leadership::{LeaderInput, Leadership};
use crate::raft_node::RaftHandle;
use crate::task_handlers::TaskHandlers;

/// A word in the record of every endpoint that has a queue.
const ASYNCHRONOUS: &str = "\"asynchronous\"";

/// What the queues need on this coordinator.
#[derive(Clone)]
pub(crate) struct Queues {
    storage: Storage,
    config: Arc<ClusterConfig>,
}

impl Queues {
    pub(crate) fn new(config: &ClusterConfig) -> Result<Self, StoreError> {
        let section = StoreSection { uri: config.store_uri(), ..config.store.clone() };
        Ok(Self { storage: Storage::open(&section)?, config: Arc::new(config.clone()) })
    }

    fn view(&self, raft: watch::Receiver<RaftHandle>) -> View {
        View { raft, store_uri: self.config.store_uri() }
    }

    /// The routes for callers.
    pub(crate) fn routes(&self, raft: watch::Receiver<RaftHandle>) -> axum::Router {
        queue::routes(Arc::new(self.view(raft)), self.storage.clone())
    }

    /// Serves the queues until the term ends.
    pub(crate) fn lead(&self, raft: RaftHandle, leadership: Leadership, handlers: TaskHandlers) {
        let (over, view) = (leadership.over.clone(), self.view(watch::channel(raft).1));
        let term = Arc::new(Term { view, leadership, handlers });
        let (tls, drain) = (self.config.tls.clone(), self.config.serve.drain_timeout.0);
        tokio::spawn(over.run_until_cancelled_owned(queue::lead(
            term,
            self.storage.clone(),
            tls,
            drain,
        )));
    }
}

struct View {
    raft: watch::Receiver<RaftHandle>,
    store_uri: String,
}

impl View {
    fn records(&self) -> Arc<Records> {
        self.raft.borrow().records()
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

/// The records of a kind in whose JSON a word occurs. It is asked often, and few have it.
fn with_word<T: DeserializeOwned>(records: &Records, kind: &str, word: &str) -> Vec<T> {
    let texts = records.live(kind, "").filter_map(|(_, found)| str::from_utf8(&found.json).ok());
    texts
        .filter(|text| text.contains(word))
        .filter_map(|text| serde_json::from_str(text).ok())
        .collect()
}

struct Term {
    view: View,
    leadership: Leadership,
    handlers: TaskHandlers,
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
        // It is asked again if this fails.
        Box::pin(async { drop(self.leadership.name_journal().await) })
    }

    fn asynchronous(&self) -> Vec<Endpoint> {
        let records = self.view.records();
        let all = with_word(&records, KIND_ENDPOINT, ASYNCHRONOUS).into_iter();
        let all = all.filter_map(|record| self.view.endpoint_of(&records, record));
        all.filter(|endpoint| endpoint.settings.is_some()).collect()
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
        // It fails only when the term has ended.
        Box::pin(async { drop(self.leadership.inputs.send(LeaderInput::Core(input)).await) })
    }

    fn measure<'a>(&'a self, endpoint: &'a Endpoint, figures: Figures) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // The variants share one queue, so the first one has its points.
            let Some(workload) = endpoint.variants.iter().find_map(|it| it.id.as_ref()) else {
                return;
            };
            let replicas: usize =
                endpoint.variants.iter().map(|variant| variant.replicas.len()).sum();
            let (now, size) = (api::now_ms(), figures.size as f64);
            let values = [
                ("backlog:size", size),
                ("backlog:per_replica", size / replicas.max(1) as f64),
                ("backlog:without_capacity", f64::from(figures.size > 0 && replicas == 0)),
                ("backlog:age", now.saturating_sub(figures.oldest_ms.unwrap_or(now)) as f64 / 1e3),
                ("backlog:expired", figures.expired as f64),
            ];
            let time_ms = now.cast_signed();
            let point = |(metric, value): (&str, f64)| pb::LoggedPoint {
                metric: metric.into(),
                step: time_ms / 1000,
                time_ms,
                value_bits: value.to_bits(),
            };
            let run = pb::RunPoints { run: workload.to_string(), points: values.map(point).into() };
            // The zeros of an idle queue are not worth a write of their own.
            if figures == Figures::default() {
                return self.leadership.journal.hold(run);
            }
            let runs = vec![run];
            if let Err(status) = self.leadership.journal.append(pb::LogPointsRequest { runs }).await
            {
                warn!(endpoint = %endpoint.name, "cannot store the metrics of a backlog: {}", status.message());
            }
        })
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
        let delivery = Delivery { url: to.url.clone(), secret: to.secret.clone(), id, body };
        let task = DELIVER.task("", &delivery);
        Box::pin(async move {
            self.handlers.run(task.work, task.input).await.map(drop).map_err(|error| error.message)
        })
    }
}
