//! Checks, when the leader asks, whether a rank could run on this host.
//!
//! These are checked at the same time: the data folder, the store, the address on which ranks listen,
//! and, in processes of their own, memory, arithmetic and GPUs, so that a broken device cannot
//! crash the worker. A check that hangs counts as failed, and is not started again before it has
//! ended.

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

pub(crate) use self::gpus::{FirstUse, GpuTest};
pub use self::gpus::{GpuTestError, test_first_gpu};
pub use self::self_test::SelfTestError;
use crate::host::store_check::StoreCheck;
use crate::tasks::ledger::Ledger;

/// One thing that a rank needs of its host.
struct Need {
    /// Stands before what is wrong, such as "the data folder".
    name: &'static str,
    /// Checks it and returns what is wrong. Blocks for as long as that takes.
    check: Arc<dyn Fn() -> Result<(), String> + Send + Sync>,
    is_busy: Arc<AtomicBool>,
}

/// The checks of one host.
pub(crate) struct HostCheck {
    needs: Vec<Need>,
    program: PathBuf,
    gpus: GpuTest,
    store: StoreCheck,
    limit: Duration,
}

impl HostCheck {
    /// Checks of the host with this data folder, address for ranks and `cluster` binary.
    pub(crate) fn new(
        folder: PathBuf,
        address: IpAddr,
        program: PathBuf,
        gpus: GpuTest,
        store: StoreCheck,
    ) -> Self {
        let needs = vec![
            Need::new("the data folder", move || folder::check(&folder)),
            Need::new("the address of its ranks", move || loopback::check(address)),
        ];
        Self { needs, program, gpus, store, limit: CHECK_TIMEOUT }
    }

    /// Everything that is wrong with the host, within [`CHECK_TIMEOUT`].
    pub(crate) async fn run(&self) -> Vec<String> {
        let checks = futures::future::join_all(self.needs.iter().map(|need| need.run(self.limit)));
        let test = self_test::run(&self.program, self.limit);
        let (checks, test, gpus, store) =
            tokio::join!(checks, test, self.gpus.run(self.limit), self.store.run(self.limit));
        let store = store.map_err(|wrong| format!("the store: {wrong}"));
        let test = test.map_err(|wrong| format!("the self-test: {wrong}"));
        checks.into_iter().chain([store, test]).filter_map(Result::err).chain(gpus).collect()
    }
}

/// Runs the checks that the leader asks for.
pub(crate) struct Checks {
    check: Arc<HostCheck>,
    ledger: Arc<Ledger>,
    /// The request that the running check will answer: the last one.
    asked: Arc<Mutex<Option<u64>>>,
    running: Option<AbortOnDropHandle<()>>,
}

impl Checks {
    pub(crate) fn new(check: HostCheck, ledger: Arc<Ledger>) -> Self {
        Self { check: Arc::new(check), ledger, asked: Arc::default(), running: None }
    }

    /// Tests the GPUs before the worker takes work. Unless they pass, the leader will ask for checks until they do.
    pub(crate) async fn before_work(&self) {
        let failed = self.check.gpus.run(self.check.limit).await.join("; ");
        if !failed.is_empty() {
            warn!(
                failed,
                "the host gets no work until its GPUs pass: run `cluster check gpu`, or start the worker with {}=1",
                gpus::SKIP_VARIABLE
            );
            self.ledger.set_unhealthy(Some("its GPUs did not pass at its start".into()));
        }
    }

    /// Starts a check, unless one is running: then that one answers this request instead of the
    /// former.
    pub(crate) fn begin(&mut self, request: u64, reason: &str) {
        if lock(&self.asked).replace(request).is_some() {
            return;
        }
        info!(reason, "the host is checked");
        self.ledger.set_unhealthy(Some(format!("its check was not done: {reason}")));
        let (check, ledger) = (Arc::clone(&self.check), Arc::clone(&self.ledger));
        let asked = Arc::clone(&self.asked);
        self.running = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let failed = check.run().await;
            let words = (!failed.is_empty()).then(|| failed.join("; "));
            match &words {
                Some(failed) => warn!(failed, "the host failed its check and gets no ranks"),
                None => info!("the host passed its check"),
            }
            ledger.set_unhealthy(words.map(|failed| format!("it failed its last check: {failed}")));
            if let Some(request) = lock(&asked).take() {
                ledger.answer(&WorkerMessage::Checked { request, failed });
            }
        })));
    }
}

impl Need {
    fn new(
        name: &'static str,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { name, check: Arc::new(check), is_busy: Arc::default() }
    }

    /// Checks it in a thread of its own, because a disk that hangs must not block the runtime or
    /// its end.
    async fn run(&self, limit: Duration) -> Result<(), String> {
        let name = self.name;
        if self.is_busy.swap(true, Ordering::AcqRel) {
            return Err(format!("{name}: the last check still hangs"));
        }
        let (sender, answer) = oneshot::channel();
        let (check, is_busy) = (Arc::clone(&self.check), Arc::clone(&self.is_busy));
        let run = move || {
            let found = check();
            is_busy.store(false, Ordering::Release);
            // Nobody waits any more if it took too long.
            let _ = sender.send(found);
        };
        if let Err(error) = std::thread::Builder::new().name("health".into()).spawn(run) {
            self.is_busy.store(false, Ordering::Release);
            return Err(format!("{name}: cannot start a thread: {error}"));
        }
        match timeout(limit, answer).await {
            Ok(Ok(found)) => found.map_err(|found| format!("{name}: {found}")),
            Ok(Err(_)) => Err(format!("{name}: the check crashed")),
            Err(_) => Err(format!("{name}: no answer within {} s", limit.as_secs())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn a_check_that_hangs_fails_and_is_not_started_twice() {
        let (go_on, wait) = channel();
        let wait = Mutex::new(wait);
        let hang = move || wait.lock().expect("whole").recv().map_err(|error| error.to_string());
        let need = Need::new("the disk", hang);
        let limit = Duration::from_millis(20);
        assert_eq!(need.run(limit).await, Err("the disk: no answer within 0 s".into()));
        assert_eq!(need.run(limit).await, Err("the disk: the last check still hangs".into()));
        go_on.send(()).expect("it waits");
        while need.is_busy.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
        go_on.send(()).expect("it will wait");
        assert_eq!(need.run(Duration::from_secs(60)).await, Ok(()));
    }
}
