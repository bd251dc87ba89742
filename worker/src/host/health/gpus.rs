//! Tests the GPUs by running one `cluster self-test --gpu` process per GPU, concurrently.
//!
//! The driver initializes GPUs one at a time, so on a large host this can exceed the health check's
//! timeout. The test then continues, and the next check picks up its result.
//!
//! A temporary worker started for a single CLI command has no operator to repair its host. Instead
//! of failing the whole host, it tests each GPU on first use ([`LazyGpuTest`]).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::resources::HostResources;
use tokio::process::Command;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::self_test::{self, SelfTestError};
use crate::host::resources::device_environment;
use crate::tasks::ledger::Ledger;

/// The failure reported while the test is still running.
const STILL_RUNNING_MESSAGE: &str = "the self-test of the GPUs has not finished yet";
/// Set to `1` to skip the GPU tests. Otherwise one failing GPU keeps all work off its host.
pub(super) const SKIP_VARIABLE: &str = "COHORT_SKIP_GPU_TEST";
/// A GPU test that takes longer is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct GpuTest {
    binary: PathBuf,
    host: HostResources,
    ledger: Arc<Ledger>,
    running_test: Mutex<Option<AbortOnDropHandle<Vec<String>>>>,
}

impl GpuTest {
    pub(crate) fn new(binary: PathBuf, host: HostResources, ledger: Arc<Ledger>) -> Self {
        Self { binary, host, ledger, running_test: Mutex::default() }
    }

    /// Returns the GPU problems, waiting at most `time_limit`.
    pub(super) async fn run(&self, time_limit: Duration) -> Vec<String> {
        let mut running_test = self.running_test.lock().await;
        let Ok(result) =
            timeout(time_limit, running_test.get_or_insert_with(|| self.spawn_tests())).await
        else {
            return vec![STILL_RUNNING_MESSAGE.into()];
        };
        *running_test = None;
        result.unwrap_or_else(|_| vec!["the self-test of the GPUs crashed".into()])
    }

    fn spawn_tests(&self) -> AbortOnDropHandle<Vec<String>> {
        // Skip GPUs in use: a test takes a few hundred MiB, which the task may need.
        let busy_gpus = self.ledger.overview().gpus;
        let idle_gpus =
            self.host.gpus.iter().map(|gpu| gpu.id).filter(|id| !busy_gpus.contains(id));
        let test = |id: u32| {
            let binary = self.binary.clone();
            let host = self.host.clone();
            async move { test_gpu(&binary, &host, id).await }
        };

        let all_tests = futures::future::join_all(idle_gpus.map(test));
        AbortOnDropHandle::new(tokio::spawn(async {
            all_tests.await.into_iter().flatten().collect()
        }))
    }
}

/// Tests each GPU once, before the first task that uses it. The `Default` instance tests nothing.
#[derive(Default)]
pub(crate) struct LazyGpuTest {
    binary: PathBuf,
    host: HostResources,
    results: BTreeMap<u32, OnceCell<Option<String>>>,
}

impl LazyGpuTest {
    pub(crate) fn new(binary: PathBuf, host: HostResources) -> Self {
        let results = host.gpus.iter().map(|gpu| (gpu.id, OnceCell::new())).collect();
        Self { binary, host, results }
    }

    /// Tests these GPUs if necessary, and returns the first failure with advice.
    pub(crate) async fn find_problem(&self, gpus: &[u32]) -> Option<String> {
        let test = |&id: &u32| {
            Some(self.results.get(&id)?.get_or_init(move || test_gpu(&self.binary, &self.host, id)))
        };
        let problems = futures::future::join_all(gpus.iter().filter_map(test)).await;
        problems.into_iter().flatten().next().map(|problem| with_advice(problem))
    }
}

/// Tests the first GPU visible to this process. `binary` is the path of `cluster`.
///
/// # Errors
/// Returns the failure, with advice.
pub async fn test_first_gpu(binary: &Path) -> Result<(), GpuTestError> {
    let result = run_self_test(binary, Vec::new()).await;
    result.map_err(|source| GpuTestError::SelfTest { source })
}

fn with_advice(problem: &str) -> String {
    format!("{problem}; remove this GPU from CUDA_VISIBLE_DEVICES, and run `cluster check gpu`")
}

/// Tests one GPU and returns its problem, if any.
async fn test_gpu(binary: &Path, host: &HostResources, id: u32) -> Option<String> {
    let problem = run_self_test(binary, device_environment(host, &[id])).await.err()?;
    Some(format!("the self-test of GPU {id}: {problem}"))
}

async fn run_self_test(binary: &Path, variables: Vec<(&str, String)>) -> Result<(), SelfTestError> {
    if std::env::var_os(SKIP_VARIABLE).is_some_and(|value| value == "1") {
        return Ok(());
    }
    let mut command = Command::new(binary);
    command.args([self_test::SUBCOMMAND, "--gpu"]).envs(variables);
    self_test::run_command(command, HANG_TIMEOUT).await
}

/// A GPU is not fit for use.
#[derive(Debug, thiserror::Error)]
pub enum GpuTestError {
    /// The GPU's self-test did not succeed.
    #[error("{}", with_advice(&format!("the self-test of the GPU: {source}")))]
    SelfTest {
        /// The way in which the test failed.
        source: SelfTestError,
    },
}

api::error_into_message!(GpuTestError);

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use api::resources::GpuList;

    use super::*;

    #[tokio::test]
    async fn slow_test_continues_and_next_check_gets_result() {
        let folder = tempfile::tempdir().expect("a folder");
        let binary = folder.path().join("cluster");
        let dir = folder.path().display();
        let script = format!(
            "#!/bin/sh\necho >> {dir}/starts\nuntil [ -e {dir}/go ]; do sleep 0.01; done\n\
             echo wrong\n[ $CUDA_VISIBLE_DEVICES != 1 ]\n"
        );
        std::fs::write(&binary, script).expect("writes");
        std::fs::set_permissions(&binary, std::fs::Permissions::from_mode(0o755))
            .expect("executable");

        let host = HostResources { gpus: GpuList::Count(3).gpus(), ..HostResources::default() };
        let test = GpuTest::new(binary, host, Arc::new(Ledger::new()));
        assert_eq!(test.run(Duration::from_millis(20)).await, [STILL_RUNNING_MESSAGE]);

        std::fs::write(folder.path().join("go"), "").expect("writes");
        assert_eq!(test.run(HANG_TIMEOUT).await, ["the self-test of GPU 1: wrong"]);
        assert_eq!(std::fs::read(folder.path().join("starts")).expect("reads").len(), 3);
    }
}
