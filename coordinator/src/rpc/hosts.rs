//! Inspects the hosts of this coordinator and its workers for `cluster doctor`. The results do not
//! affect the leader's decisions.
//!
//! The coordinator writes a probe object and each worker reads it, which shows that they all use
//! the same store and can access it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::config::ClusterConfig;
use api::diagnosis::host::{HostFacts, STORE_WAIT};
use api::diagnosis::settings::Settings;
use api::lock;
use coordinator_core::Records;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{self, Bucket, places};
use coordinator_core::moved::{Base, Move};
use store::{Buckets, Store};
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

/// Longer than the workers' own store timeout. Workers of earlier releases never respond.
const WORKERS_WAIT: Duration = Duration::from_secs(15);
/// The number of probes that can be queued for a session.
const QUESTIONS_MAX: usize = 8;

/// Sends probes to the workers and collects their reports.
pub(crate) struct Hosts {
    config: ClusterConfig,
    store: Store,
    /// Broadcasts each probe object's key to all worker sessions.
    pub(super) questions: broadcast::Sender<String>,
    /// The report channels of running probes, by object key.
    waiting: Mutex<BTreeMap<String, mpsc::UnboundedSender<HostFacts>>>,
}

impl Hosts {
    pub(super) fn new(config: &ClusterConfig, store: Store) -> Self {
        let (questions, _) = broadcast::channel(QUESTIONS_MAX);
        Self { config: config.clone(), store, questions, waiting: Mutex::default() }
    }

    /// Returns the key of the marker object by which workers recognise the store. Returns `None` if
    /// the configured store is not a copy of the cluster's, and so has no marker.
    pub(super) fn store_mark(&self, records: &Records) -> Option<String> {
        let base = Base::of(records)?;
        Move::between(&base.uri, &self.config.store_uri()).is_none().then(|| base.mark_key())
    }

    /// Returns a JSON report for each host, starting with this coordinator's.
    pub(super) async fn examine(self: &Arc<Self>, records: &Records) -> Vec<Vec<u8>> {
        // Spawn a task, so that the probe is cleaned up even if the caller disconnects.
        let all = tokio::spawn(Arc::clone(self).ask(Base::of(records))).await.unwrap_or_default();
        all.iter().filter_map(|facts| serde_json::to_vec(facts).ok()).collect()
    }

    async fn ask(self: Arc<Self>, base: Option<Base>) -> Vec<HostFacts> {
        let key = format!("probe/{}-doctor", store::nonce());
        let written = timeout(STORE_WAIT, self.store.put(&key, key.clone().into())).await;
        let mut error = match written {
            Ok(written) => written.err().map(|error| error.to_string()),
            Err(_) => Some(format!("no answer within {} s", STORE_WAIT.as_secs())),
        };

        let is_written = error.is_none();
        if is_written {
            error = match timeout(STORE_WAIT, self.store.list("probe")).await {
                Ok(Ok(all)) if all.iter().any(|it| it.key == key) => None,
                Ok(Ok(_)) => Some("its listing lacks an object that was just written".into()),
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some(format!("no listing within {} s", STORE_WAIT.as_secs())),
            };
        }

        let (sender, mut answers) = mpsc::unbounded_channel();
        lock(&self.waiting).insert(key.clone(), sender);
        let asked = self.questions.send(key.clone()).unwrap_or(0);

        let (mut workers, deadline) = (Vec::new(), Instant::now() + WORKERS_WAIT);
        while workers.len() < asked
            && let Ok(Some(mut facts)) = timeout_at(deadline, answers.recv()).await
        {
            if !is_written {
                // There was no probe object to read, so the worker's store result is meaningless.
                (facts.store_uri, facts.store_error) = (String::new(), None);
            }
            workers.push(facts);
        }

        lock(&self.waiting).remove(&key);
        if is_written && let Ok(Err(error)) = timeout(STORE_WAIT, self.store.delete(&key)).await {
            tracing::warn!(%error, "cannot delete the object with which the store was tested");
        }

        // The leader updates the records for a copied store, so a different URI there means that
        // this store is not a copy.
        let uri = self.config.store_uri();
        let mistaken = base.and_then(|base| Move::between(&base.uri, &uri)).map(|it| {
            format!("the cluster's files are in `{}`, and this is no copy of that", it.from)
        });

        let own = move || HostFacts {
            lacks_landlock: !store::confined::is_available(),
            ..HostFacts::gather(&self.config, &uri, error.or(mistaken))
        };
        let own = tokio::task::spawn_blocking(own).await;
        own.into_iter().chain(workers).collect()
    }

    /// Returns the URIs of the buckets that the default project can use without claiming them, or
    /// of all buckets if roles are disabled. Also returns why the list may be incomplete, or an
    /// empty string.
    pub(super) async fn open_buckets(&self, records: Arc<Records>) -> (Vec<String>, String) {
        if team::is_strict(&records) {
            return Default::default();
        }

        let store = self.config.store_section();
        let (mut names, error) = match timeout(STORE_WAIT, Buckets::of(&store).names()).await {
            Ok(Ok(names)) => (names, String::new()),
            Ok(Err(error)) => {
                (Default::default(), Settings::of(&self.config).hide(&error.to_string()))
            }
            Err(_) => (Default::default(), format!("no answer within {} s", STORE_WAIT.as_secs())),
        };

        let named = store.cloud_buckets.iter().chain([&store.uri]);
        let named = named.filter_map(|uri| uri.strip_prefix("s3://")?.split('/').next());
        names.extend(named.map(str::to_owned));

        let mut closed = places::all(&records);
        closed.push(places::plain(&store.uri));
        let shown = |name: String| {
            let uri = format!("s3://{name}");
            if !team::are_on(&records) {
                return Some(uri);
            }
            let is_claimed = records.get_live(Bucket::NAME, &name).is_some();
            if is_claimed || !team::is_open(&records, &name) || closed.contains(&uri) {
                return None;
            }

            let inside = format!("{uri}/");
            Some(
                match Vec::from_iter(closed.iter().filter_map(|it| it.strip_prefix(&inside)))[..] {
                    [] => uri,
                    [one] => format!("{uri} (except {one}/)"),
                    ref all => format!("{uri} (except {} closed places)", all.len()),
                },
            )
        };

        (names.into_iter().filter_map(shown).collect(), error)
    }

    /// Accepts a worker's report, which was sent at `time_ms` on the worker's clock.
    pub(super) fn answer(&self, key: &str, time_ms: u64, facts: HostFacts) {
        let ahead_ms = time_ms.wrapping_sub(api::now_ms()).cast_signed();
        if let Some(waiting) = lock(&self.waiting).get(key) {
            // The probe may have timed out.
            let _ = waiting.send(HostFacts { ahead_ms, ..facts });
        }
    }
}
