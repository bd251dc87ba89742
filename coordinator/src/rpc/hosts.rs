//! Inspects the hosts of this coordinator and its workers for `cluster doctor`. The results do not
//! affect the leader's decisions.
//!
//! The coordinator writes a probe object and each worker reads it, which shows that they all use
//! the same store and can access it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::config::ClusterConfig;
use api::diagnosis::host::{HostFacts, STORE_TEST_TIMEOUT};
use api::diagnosis::settings::RedactedSettings;
use api::lock;
use coordinator_core::Records;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{self, Bucket, closed_locations};
use coordinator_core::store_move::{StoreBase, StoreMove};
use store::{BucketBackend, Store};
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

/// Longer than the workers' own store timeout.
const WORKER_REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of probes that can be queued for a session.
const MAX_QUEUED_PROBES: usize = 8;

/// Sends probes to the workers and collects their reports.
pub(crate) struct HostInspector {
    config: ClusterConfig,
    store: Store,
    /// Broadcasts each probe object's key to all worker sessions.
    pub(super) probe_requests: broadcast::Sender<String>,
    /// The report channels of running probes, by object key.
    report_channels: Mutex<BTreeMap<String, mpsc::UnboundedSender<HostFacts>>>,
}

impl HostInspector {
    pub(super) fn new(config: &ClusterConfig, store: Store) -> Self {
        let (probe_requests, _) = broadcast::channel(MAX_QUEUED_PROBES);
        Self { config: config.clone(), store, probe_requests, report_channels: Mutex::default() }
    }

    /// Returns the key of the marker object by which workers recognise the cluster's store. Returns
    /// `None` if `store.uri` points to an unrelated store, which has no such marker.
    pub(super) fn store_marker_key(&self, records: &Records) -> Option<String> {
        let store_base = StoreBase::from_records(records)?;
        StoreMove::between(&store_base.uri, &self.config.store_uri())
            .is_none()
            .then(|| store_base.marker_key())
    }

    /// Returns a JSON report for each host, starting with this coordinator's.
    pub(super) async fn inspect_hosts(self: &Arc<Self>, records: &Records) -> Vec<Vec<u8>> {
        // Spawn a task, so that the probe is cleaned up even if the caller disconnects.
        let reports = tokio::spawn(Arc::clone(self).run_probe(StoreBase::from_records(records)))
            .await
            .unwrap_or_default();
        reports.iter().filter_map(|facts| serde_json::to_vec(facts).ok()).collect()
    }

    async fn run_probe(self: Arc<Self>, store_base: Option<StoreBase>) -> Vec<HostFacts> {
        let key = format!("probe/{}-doctor", store::nonce());
        let write_result =
            timeout(STORE_TEST_TIMEOUT, self.store.put(&key, key.clone().into())).await;
        let mut error = match write_result {
            Ok(write_result) => write_result.err().map(|error| error.to_string()),
            Err(_) => Some(format!("no response within {} s", STORE_TEST_TIMEOUT.as_secs())),
        };

        let is_written = error.is_none();
        if is_written {
            error = match timeout(STORE_TEST_TIMEOUT, self.store.list("probe")).await {
                Ok(Ok(objects)) if objects.iter().any(|it| it.key == key) => None,
                Ok(Ok(_)) => Some("its listing is missing an object that was just written".into()),
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some(format!("no listing within {} s", STORE_TEST_TIMEOUT.as_secs())),
            };
        }

        let (sender, mut reports) = mpsc::unbounded_channel();
        lock(&self.report_channels).insert(key.clone(), sender);
        let worker_count = self.probe_requests.send(key.clone()).unwrap_or(0);

        let mut worker_reports = Vec::new();
        let deadline = Instant::now() + WORKER_REPORT_TIMEOUT;
        while worker_reports.len() < worker_count
            && let Ok(Some(mut facts)) = timeout_at(deadline, reports.recv()).await
        {
            if !is_written {
                // There was no probe object to read, so the worker's store result is meaningless.
                facts.store_uri = String::new();
                facts.store_error = None;
            }
            worker_reports.push(facts);
        }

        lock(&self.report_channels).remove(&key);
        if is_written
            && let Ok(Err(error)) = timeout(STORE_TEST_TIMEOUT, self.store.delete(&key)).await
        {
            tracing::warn!(%error, "cannot delete the store test object");
        }

        // When the store is copied to a new URI, the leader records that URI. If the recorded URI
        // still differs from the configured one, the configured store is therefore not a copy.
        let uri = self.config.store_uri();
        let wrong_store_error = store_base
            .and_then(|store_base| StoreMove::between(&store_base.uri, &uri))
            .map(|relocation| {
                format!(
                    "the cluster's files are in `{}`, and this is not a copy of that store",
                    relocation.from
                )
            });

        let gather_local_facts = move || HostFacts {
            lacks_landlock: !store::confined::is_available(),
            ..HostFacts::gather(&self.config, &uri, error.or(wrong_store_error))
        };
        let local_facts = tokio::task::spawn_blocking(gather_local_facts).await;
        local_facts.into_iter().chain(worker_reports).collect()
    }

    /// Returns the URIs of the buckets that belong to no project and that the default project can
    /// use. If roles are disabled, returns all buckets. The second value is the listing error, or
    /// an empty string if the list is complete.
    pub(super) async fn list_unrestricted_buckets(
        &self,
        records: Arc<Records>,
    ) -> (Vec<String>, String) {
        if team::is_strict(&records) {
            return Default::default();
        }

        let store = self.config.store_section();
        let (mut names, error) = match timeout(
            STORE_TEST_TIMEOUT,
            BucketBackend::from_config(&store).list_names(),
        )
        .await
        {
            Ok(Ok(names)) => (names, String::new()),
            Ok(Err(error)) => (
                Default::default(),
                RedactedSettings::from_config(&self.config).redact(&error.to_string()),
            ),
            Err(_) => (
                Default::default(),
                format!("no response within {} s", STORE_TEST_TIMEOUT.as_secs()),
            ),
        };

        let configured_uris = store.cloud_buckets.iter().chain([&store.uri]);
        let configured_buckets =
            configured_uris.filter_map(|uri| uri.strip_prefix("s3://")?.split('/').next());
        names.extend(configured_buckets.map(str::to_owned));

        let mut restricted_uris = closed_locations::list(&records);
        restricted_uris.push(closed_locations::normalize_uri(&store.uri));
        let describe_if_open = |name: String| {
            let uri = format!("s3://{name}");
            if !team::roles_enabled(&records) {
                return Some(uri);
            }
            let is_claimed = records.get_live(Bucket::NAME, &name).is_some();
            if is_claimed
                || !team::is_open_to_default_project(&records, &name)
                || restricted_uris.contains(&uri)
            {
                return None;
            }

            let bucket_prefix = format!("{uri}/");
            Some(
                match Vec::from_iter(
                    restricted_uris.iter().filter_map(|it| it.strip_prefix(&bucket_prefix)),
                )[..]
                {
                    [] => uri,
                    [prefix] => format!("{uri} (except {prefix}/)"),
                    ref prefixes => format!("{uri} (except {} closed locations)", prefixes.len()),
                },
            )
        };

        (names.into_iter().filter_map(describe_if_open).collect(), error)
    }

    /// Accepts a worker's report, which was sent at `time_ms` on the worker's clock.
    pub(super) fn submit_report(&self, key: &str, time_ms: u64, facts: HostFacts) {
        let clock_offset_ms = time_ms.wrapping_sub(api::now_ms()).cast_signed();
        if let Some(sender) = lock(&self.report_channels).get(key) {
            // The probe may have timed out.
            let _ = sender.send(HostFacts { clock_offset_ms, ..facts });
        }
    }
}
