//! Gathers facts about this host when the leader requests them for `cluster doctor`.

use std::path::PathBuf;
use std::sync::Arc;

use api::config::ClusterConfig;
use api::diagnosis::host::{HostFacts, STORE_TEST_TIMEOUT};
use api::protocol::capabilities::MissingCapability;
use api::protocol::session::WorkerMessage;
use api::protocol::tenant::IsolationSupport;
use store::{Store, StoreError};

use crate::tasks::ledger::Ledger;
use crate::worker::WorkerOptions;

/// The probe object contains only its own key.
const MAX_PROBE_BYTES: u64 = 4_096;

#[derive(Clone)]
pub(crate) struct HostInspector {
    config: Arc<ClusterConfig>,
    config_file: Option<PathBuf>,
    store: Store,
    worker: String,
    version: String,
    isolation: IsolationSupport,
    /// As reported to the leader, so that the doctor explains the leader's decisions.
    missing_capabilities: Option<Vec<MissingCapability>>,
}

impl HostInspector {
    pub(crate) fn new(
        options: &WorkerOptions,
        store: Store,
        isolation: IsolationSupport,
        missing_capabilities: Option<Vec<MissingCapability>>,
    ) -> Self {
        let worker = options.name.to_string();
        let version = options.version.clone();
        let config = Arc::new(options.config.clone());
        let config_file = options.config_file.clone();
        Self { config, config_file, store, worker, version, isolation, missing_capabilities }
    }

    /// Sends the host's facts to the leader. `key` names a probe object that the leader has just
    /// written to the store.
    pub(crate) async fn report_facts(self, key: String, ledger: Arc<Ledger>) {
        let Self { config, config_file, store, worker, version, isolation, missing_capabilities } =
            self;
        let deadline = tokio::time::Instant::now() + STORE_TEST_TIMEOUT;
        let packages = config.worker.packages.clone();
        let python_check =
            tokio::task::spawn_blocking(move || crate::check_python_support(packages.as_deref()));

        let probe_result =
            tokio::time::timeout(STORE_TEST_TIMEOUT, store.get_bounded(&key, MAX_PROBE_BYTES))
                .await;
        let store_error = match probe_result {
            Ok(Ok(_)) => None,
            Ok(Err(StoreError::NotFound { .. })) => Some(
                "it lacks an object that the leader has just written, so it is another store"
                    .into(),
            ),
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no response within {} s", STORE_TEST_TIMEOUT.as_secs())),
        };

        let gather_facts = move || {
            let mut host_facts = HostFacts::gather(&config, &config.store_uri(), store_error);
            host_facts.check_config_file(&config, config_file.as_deref());
            host_facts
        };
        let Ok(host_facts) = tokio::task::spawn_blocking(gather_facts).await else { return };

        // Do not wait past the deadline for the Python check, or the leader would give up on the
        // other, more important facts.
        let (pythons, python_problems) = match tokio::time::timeout_at(deadline, python_check).await
        {
            Ok(Ok(support)) => (support.interpreters, support.problems),
            _ => {
                let seconds = STORE_TEST_TIMEOUT.as_secs();
                (
                    Vec::new(),
                    vec![format!(
                        "its Python interpreters did not respond within {seconds} s: check again"
                    )],
                )
            }
        };

        let facts = Box::new(HostFacts {
            worker,
            version,
            isolation,
            missing_capabilities,
            pythons,
            python_problems,
            ..host_facts
        });
        ledger.queue_response(&WorkerMessage::Examined { key, time_ms: api::now_ms(), facts });
    }
}
