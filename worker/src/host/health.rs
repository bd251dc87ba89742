//! Checks, at the leader's request, whether this host can run a rank (a training process).
//!
//! The checks run concurrently and cover the data folder, the store, the address that ranks listen
//! on, memory, arithmetic and the GPUs. The last three run in child processes, so that a broken
//! device cannot crash the worker. A check that hangs counts as failed, and is not restarted until
//! it finishes.

mod folder;
mod gpus;
mod loopback;
mod self_test;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::protocol::health::CHECK_TIMEOUT;
use api::protocol::session::WorkerMessage;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

pub(crate) use self::gpus::{GpuTest, LazyGpuTest};
pub use self::gpus::{GpuTestError, test_first_gpu};
pub use self::self_test::SelfTestError;
use crate::host::store_check::StoreCheck;
use crate::tasks::ledger::Ledger;

/// A check that may block indefinitely.
struct BlockingCheck {
    /// The prefix of its error messages, such as "the data folder".
    name: &'static str,
    /// Runs the check and returns the problem, if any.
    check: Arc<dyn Fn() -> Result<(), String> + Send + Sync>,
    is_busy: Arc<AtomicBool>,
}

/// The checks of one host.
pub(crate) struct HostCheck {
    blocking_checks: Vec<BlockingCheck>,
    binary: PathBuf,
    gpus: GpuTest,
    store: StoreCheck,
    time_limit: Duration,
}

impl HostCheck {
    /// Creates the checks for a data folder, the ranks' listen address and the `cluster` binary.
    pub(crate) fn new(
        folder: PathBuf,
        address: IpAddr,
        binary: PathBuf,
        gpus: GpuTest,
        store: StoreCheck,
    ) -> Self {
        let blocking_checks = vec![
            BlockingCheck::new("the data folder", move || folder::check(&folder)),
            BlockingCheck::new("the address of its ranks", move || loopback::check(address)),
        ];
        Self { blocking_checks, binary, gpus, store, time_limit: CHECK_TIMEOUT }
    }

    /// Runs all checks and returns the problems found within [`CHECK_TIMEOUT`].
    pub(crate) async fn run(&self) -> Vec<String> {
        let checks = futures::future::join_all(
            self.blocking_checks.iter().map(|blocking_check| blocking_check.run(self.time_limit)),
        );
        let self_test_run = self_test::run(&self.binary, self.time_limit);
        let (checks, self_test_result, gpus, store) = tokio::join!(
            checks,
            self_test_run,
            self.gpus.run(self.time_limit),
            self.store.run(self.time_limit)
        );

        let store = store.map_err(|problem| format!("the store: {problem}"));
        let self_test_result =
            self_test_result.map_err(|problem| format!("the self-test: {problem}"));
        checks
            .into_iter()
            .chain([store, self_test_result])
            .filter_map(Result::err)
            .chain(gpus)
            .collect()
    }
}

/// Runs the checks that the leader asks for.
pub(crate) struct HealthCheckRunner {
    check: Arc<HostCheck>,
    ledger: Arc<Ledger>,
    /// The ID of the latest request, which the running check will respond to.
    pending_request_id: Arc<Mutex<Option<u64>>>,
    running_check: Option<AbortOnDropHandle<()>>,
}

impl HealthCheckRunner {
    pub(crate) fn new(check: HostCheck, ledger: Arc<Ledger>) -> Self {
        Self {
            check: Arc::new(check),
            ledger,
            pending_request_id: Arc::default(),
            running_check: None,
        }
    }

    /// Tests the GPUs before the worker accepts tasks. If they fail, the leader keeps requesting
    /// checks until they pass.
    pub(crate) async fn check_gpus_at_startup(&self) {
        let failures = self.check.gpus.run(self.check.time_limit).await.join("; ");
        if !failures.is_empty() {
            warn!(
                failed = failures,
                "the host gets no work until its GPUs pass the check: run `cluster check gpu`, or start the worker with {}=1",
                gpus::SKIP_VARIABLE
            );
            self.ledger.set_unhealthy(Some("its GPUs did not pass the check at startup".into()));
        }
    }

    /// Starts a check. If a check is already running, its result answers the new request instead of
    /// the earlier request.
    pub(crate) fn start_check(&mut self, request_id: u64, reason: &str) {
        if lock(&self.pending_request_id).replace(request_id).is_some() {
            return;
        }

        info!(reason, "checking the host");
        self.ledger.set_unhealthy(Some(format!("its health check has not completed: {reason}")));

        let check = Arc::clone(&self.check);
        let ledger = Arc::clone(&self.ledger);
        let pending_request_id = Arc::clone(&self.pending_request_id);
        self.running_check = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let failures = check.run().await;
            let summary = (!failures.is_empty()).then(|| failures.join("; "));
            match &summary {
                Some(failures) => {
                    warn!(failed = failures, "the host failed its check and gets no ranks")
                }
                None => info!("the host passed its check"),
            }

            ledger.set_unhealthy(
                summary.map(|failures| format!("it failed its last check: {failures}")),
            );
            if let Some(request_id) = lock(&pending_request_id).take() {
                ledger.queue_response(&WorkerMessage::Checked { request: request_id, failures });
            }
        })));
    }
}

impl BlockingCheck {
    fn new(
        name: &'static str,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { name, check: Arc::new(check), is_busy: Arc::default() }
    }

    /// Runs the check on a dedicated thread, so that a hung disk blocks neither the runtime nor its
    /// shutdown.
    async fn run(&self, time_limit: Duration) -> Result<(), String> {
        let name = self.name;
        if self.is_busy.swap(true, Ordering::AcqRel) {
            return Err(format!("{name}: the previous check is still hanging"));
        }

        let (sender, receiver) = oneshot::channel();
        let check = Arc::clone(&self.check);
        let is_busy = Arc::clone(&self.is_busy);
        let run = move || {
            let result = check();
            is_busy.store(false, Ordering::Release);
            // The receiver is gone if the check timed out.
            let _ = sender.send(result);
        };
        if let Err(error) = std::thread::Builder::new().name("health".into()).spawn(run) {
            self.is_busy.store(false, Ordering::Release);
            return Err(format!("{name}: cannot start a thread: {error}"));
        }

        match timeout(time_limit, receiver).await {
            Ok(Ok(result)) => result.map_err(|problem| format!("{name}: {problem}")),
            Ok(Err(_)) => Err(format!("{name}: the check crashed")),
            Err(_) => Err(format!("{name}: no response within {} s", time_limit.as_secs())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn a_check_that_hangs_fails_and_is_not_started_twice() {
        let (unblock, blocker) = channel();
        let blocker = Mutex::new(blocker);
        let hang = move || blocker.lock().expect("whole").recv().map_err(|error| error.to_string());
        let blocking_check = BlockingCheck::new("the disk", hang);
        let time_limit = Duration::from_millis(20);

        assert_eq!(
            blocking_check.run(time_limit).await,
            Err("the disk: no response within 0 s".into())
        );
        assert_eq!(
            blocking_check.run(time_limit).await,
            Err("the disk: the previous check is still hanging".into())
        );

        unblock.send(()).expect("it waits");
        while blocking_check.is_busy.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
        unblock.send(()).expect("it will wait");
        assert_eq!(blocking_check.run(Duration::from_secs(60)).await, Ok(()));
    }
}
