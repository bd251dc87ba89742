//! Examines this coordinator's host and those of its workers, for `cluster doctor`. The leader's decisions see nothing of it.
//!
//! The coordinator writes an object and each worker reads it. That shows that they have the same store, and may use it.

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

/// Time for the workers to answer: longer than they wait for the store. Those of earlier releases never answer.
const WORKERS_WAIT: Duration = Duration::from_secs(15);
/// Questions that can wait for a session.
const QUESTIONS_MAX: usize = 8;

/// Asks the workers, and collects their answers.
pub(crate) struct Hosts {
    config: ClusterConfig,
    store: Store,
    /// The key of the object, for every session.
    pub(super) questions: broadcast::Sender<String>,
    /// By these keys.
    waiting: Mutex<BTreeMap<String, mpsc::UnboundedSender<HostFacts>>>,
}

impl Hosts {
    pub(super) fn new(config: &ClusterConfig, store: Store) -> Self {
        let (questions, _) = broadcast::channel(QUESTIONS_MAX);
        Self { config: config.clone(), store, questions, waiting: Mutex::default() }
    }

    /// The key of the object by which workers recognise the store. `None`: this coordinator's store is no copy of the
    /// cluster's, so it gets no mark.
    pub(super) fn store_mark(&self, records: &Records) -> Option<String> {
        let base = Base::of(records)?;
        Move::between(&base.uri, &self.config.store_uri()).is_none().then(|| base.mark_key())
    }

    /// The facts as JSON: first those of this coordinator.
    pub(super) async fn examine(self: &Arc<Self>, records: &Records) -> Vec<Vec<u8>> {
        // It cleans up also if the caller leaves.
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
                // They had nothing to read.
                (facts.store_uri, facts.store_error) = (String::new(), None);
            }
            workers.push(facts);
        }
        lock(&self.waiting).remove(&key);
        if is_written && let Ok(Err(error)) = timeout(STORE_WAIT, self.store.delete(&key)).await {
            tracing::warn!(%error, "cannot delete the object with which the store was tested");
        }
        // A leader follows a copy of the store, so the records name another one only if this is none.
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

    /// The addresses of the buckets that the default project can use without a claim, or of all while roles are off. Then why
    /// some may be missing, or nothing.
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

    /// Takes the answer of a worker, which it has sent at `time_ms` by its clock.
    pub(super) fn answer(&self, key: &str, time_ms: u64, facts: HostFacts) {
        let ahead_ms = time_ms.wrapping_sub(api::now_ms()).cast_signed();
        if let Some(waiting) = lock(&self.waiting).get(key) {
            // The time may be up.
            let _ = waiting.send(HostFacts { ahead_ms, ..facts });
        }
    }
}
