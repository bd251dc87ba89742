//! What the queues need of a coordinator.

use std::net::SocketAddr;

use api::Name;
use api::spec::serving::Asynchronous;
use futures::future::BoxFuture;

/// The records, as one coordinator knows them.
pub trait Cluster: Send + Sync {
    /// The folder of this cluster's queues in the store, once it has one.
    fn folder(&self) -> Option<String>;
    /// The endpoint with this name, which may be any text. The error says why that is not known.
    fn endpoint(&self, name: &str) -> Result<Known, String>;
}

/// A coordinator during its term as leader.
pub trait Leader: Cluster {
    /// Gives the queues a folder.
    fn name_folder(&self) -> BoxFuture<'_, ()>;
    /// The endpoints that take asynchronous requests.
    fn asynchronous(&self) -> Vec<Endpoint>;
    /// Whether all other coordinators report the requests that they store.
    fn hears_all(&self) -> bool;
    /// Tells the autoscaler about a backlog.
    fn demand<'a>(&'a self, endpoint: &'a Endpoint, backlog: u64) -> BoxFuture<'a, ()>;
    /// Adds points to the metrics of an endpoint.
    fn measure<'a>(&'a self, endpoint: &'a Endpoint, figures: Figures) -> BoxFuture<'a, ()>;
    /// The triggers that listen to a topic.
    fn subscribers(&self, topic: &str) -> Vec<Subscriber>;
    /// Makes one attempt to call a webhook. `id` is the same for all attempts.
    fn deliver(
        &self,
        to: &Subscriber,
        id: String,
        body: String,
    ) -> BoxFuture<'_, Result<(), String>>;
}

/// What one version of the records says about a name.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// It grows with each change of any record, and is the same on all coordinators.
    pub version: u64,
    /// Absent: there is none, or it is stopping.
    pub endpoint: Option<Endpoint>,
}

/// An endpoint that runs.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Its name.
    pub name: Name,
    /// The same as SageMaker's API shows it.
    pub title: String,
    /// It tells it from others that had its name.
    pub created_ms: u64,
    /// Absent: it takes no asynchronous requests. Those that it has taken before are still answered.
    pub settings: Option<Asynchronous>,
    /// What it does, or why it has failed.
    pub reason: String,
    /// Those that get requests and have not failed.
    pub variants: Vec<Variant>,
}

/// A variant and its replicas.
#[derive(Clone, Debug)]
pub struct Variant {
    /// The name of its workload.
    pub workload: Name,
    /// The id of its workload, once there is one.
    pub id: Option<Name>,
    /// Its share is its weight divided by the sum of all.
    pub weight: f64,
    /// Those that are ready.
    pub replicas: Vec<SocketAddr>,
}

/// A backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Requests that wait or are being answered.
    pub size: u64,
    /// When the oldest of them came.
    pub oldest_ms: Option<u64>,
    /// Requests that have expired since the last points.
    pub expired: u64,
}

/// A trigger that listens to a topic.
#[derive(Clone, Debug)]
pub struct Subscriber {
    /// Its name.
    pub name: String,
    /// The address of its webhook.
    pub url: String,
    /// The encrypted key for signatures.
    pub secret: String,
    /// Its notifications wait.
    pub is_paused: bool,
}

impl Endpoint {
    /// The folder of its queue. `all`: that of the cluster's queues.
    pub fn folder(&self, all: &str) -> String {
        format!("{all}/{}-{}", self.name, self.created_ms)
    }

    /// The part of a backlog that each variant gets, rounded up.
    pub fn shares(&self, backlog: u64) -> impl Iterator<Item = (&Variant, u64)> {
        let sum: f64 = self.variants.iter().map(|variant| variant.weight).sum();
        let share = move |weight: f64| (backlog as f64 * (weight / sum)).ceil() as u64;
        self.variants.iter().map(move |variant| (variant, share(variant.weight)))
    }
}

/// The settings of an endpoint with the default place of its outputs, which depends on the store.
pub fn filled(
    mut settings: Asynchronous,
    store_uri: &str,
    project: &str,
    endpoint: &Name,
) -> Asynchronous {
    if settings.output.is_empty() {
        let folder = api::records::place(project, &format!("async/{endpoint}"));
        settings.output = store::buckets::default_uri(store_uri, &folder);
    }
    settings
}

/// The endpoint whose queue is in a folder.
pub(crate) fn owner(cluster: &dyn Cluster, folder: &str) -> Result<Known, String> {
    let (all, own) = folder.rsplit_once('/').unwrap_or_default();
    let mut known = cluster.endpoint(own.rsplit_once('-').unwrap_or_default().0)?;
    known.endpoint.take_if(|endpoint| endpoint.folder(all) != folder);
    Ok(known)
}
