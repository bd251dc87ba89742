//! The interface through which asynchronous inference queues access a coordinator.

use std::net::SocketAddr;

use api::Name;
use api::spec::serving::AsyncInferenceConfig;
use futures::future::BoxFuture;

/// One coordinator's view of the cluster's records.
pub trait ClusterView: Send + Sync {
    /// Returns the store folder that holds this cluster's queues, once it is assigned.
    fn queues_folder(&self) -> Option<String>;
    /// Looks up an endpoint by name, which may be any string. The error explains why the lookup is
    /// not possible.
    fn endpoint(&self, name: &str) -> Result<EndpointLookup, String>;
}

/// A coordinator during its term as leader.
pub trait LeaderView: ClusterView {
    /// Assigns the store folder for the cluster's queues.
    fn assign_queues_folder(&self) -> BoxFuture<'_, ()>;
    /// Returns the endpoints that accept asynchronous requests.
    fn async_endpoints(&self) -> Vec<Endpoint>;
    /// Returns whether all other coordinators notify the leader of the requests that they store.
    fn all_coordinators_report(&self) -> bool;
    /// Reports a backlog to the autoscaler.
    fn report_demand<'a>(&'a self, endpoint: &'a Endpoint, backlog: u64) -> BoxFuture<'a, ()>;
    /// Adds backlog statistics to an endpoint's metrics.
    fn record_metrics<'a>(
        &'a self,
        endpoint: &'a Endpoint,
        stats: BacklogStats,
    ) -> BoxFuture<'a, ()>;
    /// Returns the triggers subscribed to a topic.
    fn subscribers(&self, topic: &str) -> Vec<Subscriber>;
    /// Makes one attempt to call a webhook. `id` is the same for all attempts.
    fn deliver(
        &self,
        subscriber: &Subscriber,
        id: String,
        body: String,
    ) -> BoxFuture<'_, Result<(), String>>;
}

/// The result of looking up an endpoint in one version of the records.
#[derive(Clone, Debug, Default)]
pub struct EndpointLookup {
    /// The version of the records. Increases with every change, and is consistent across
    /// coordinators.
    pub version: u64,
    /// `None` if the endpoint does not exist or is stopping.
    pub endpoint: Option<Endpoint>,
}

/// A running endpoint.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The endpoint's name.
    pub name: Name,
    /// The name as the SageMaker API shows it.
    pub title: String,
    /// The creation time, which distinguishes endpoints that have had the same name.
    pub created_ms: u64,
    /// `None` if the endpoint accepts no asynchronous requests. Requests accepted earlier are still
    /// processed.
    pub settings: Option<AsyncInferenceConfig>,
    /// The endpoint's current activity, or the reason why it failed.
    pub reason: String,
    /// The variants that receive traffic and have not failed.
    pub variants: Vec<Variant>,
}

/// A variant and its replicas.
#[derive(Clone, Debug)]
pub struct Variant {
    /// The name of the variant's workload.
    pub workload: Name,
    /// The workload's ID, once it exists.
    pub id: Option<Name>,
    /// The variant's traffic share is this weight divided by the total.
    pub weight: f64,
    /// The ready replicas.
    pub replicas: Vec<SocketAddr>,
}

/// Statistics about a queue's backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogStats {
    /// The number of requests that are waiting or in progress.
    pub size: u64,
    /// When the oldest request arrived.
    pub oldest_ms: Option<u64>,
    /// The number of requests that expired since metrics were last recorded.
    pub expired: u64,
}

/// A trigger that listens to a topic.
#[derive(Clone, Debug)]
pub struct Subscriber {
    /// The trigger's name.
    pub name: String,
    /// The webhook URL.
    pub url: String,
    /// The encrypted key for signatures.
    pub secret: String,
    /// Whether notifications are being held back.
    pub is_paused: bool,
}

impl Endpoint {
    /// Returns the folder of this endpoint's queue under `queues_folder`.
    pub fn queue_folder(&self, queues_folder: &str) -> String {
        format!("{queues_folder}/{}-{}", self.name, self.created_ms)
    }

    /// Returns each variant's share of a backlog, rounded up.
    pub fn backlog_shares(&self, backlog: u64) -> impl Iterator<Item = (&Variant, u64)> {
        let sum: f64 = self.variants.iter().map(|variant| variant.weight).sum();
        let share = move |weight: f64| (backlog as f64 * (weight / sum)).ceil() as u64;
        self.variants.iter().map(move |variant| (variant, share(variant.weight)))
    }
}

/// Fills in an endpoint's default output location, which depends on the store.
pub fn with_default_output(
    mut settings: AsyncInferenceConfig,
    store_uri: &str,
    project: &str,
    endpoint: &Name,
) -> AsyncInferenceConfig {
    if settings.output.is_empty() {
        let folder = api::records::project_folder(project, &format!("async/{endpoint}"));
        settings.output = store::buckets::default_uri(store_uri, &folder);
    }
    settings
}

/// Looks up the endpoint whose queue is in `folder`.
pub(crate) fn find_queue_owner(
    cluster: &dyn ClusterView,
    folder: &str,
) -> Result<EndpointLookup, String> {
    // A queue's folder is `QUEUES_FOLDER/NAME-CREATED_MS`.
    let (queues_folder, queue_name) = folder.rsplit_once('/').unwrap_or_default();
    let mut lookup = cluster.endpoint(queue_name.rsplit_once('-').unwrap_or_default().0)?;
    lookup.endpoint.take_if(|endpoint| endpoint.queue_folder(queues_folder) != folder);
    Ok(lookup)
}
