//! Tests the GPUs: `cluster self-test --gpu`, in a process for each, all at once.
//!
//! The driver starts them one after another, so on a large host this can take longer than a check may. Then the test goes
//! on, and the next check takes its result.
//!
//! A worker that serves only one command has nobody to repair its host. It tests a GPU at its [`FirstUse`] instead.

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

/// Why a check fails that has found nothing wrong so far.
const GPU_TEST_GOES_ON: &str = "the self-test of the GPUs has not ended yet";
/// If it is `1`, no GPU is tested. One that fails would otherwise keep all work from its host.
pub(super) const SKIP_VARIABLE: &str = "COHORT_SKIP_GPU_TEST";
/// After this time, the test of a GPU hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct GpuTest {
    program: PathBuf,
    host: HostResources,
    ledger: Arc<Ledger>,
    running: Mutex<Option<AbortOnDropHandle<Vec<String>>>>,
}

impl GpuTest {
    pub(crate) fn new(program: PathBuf, host: HostResources, ledger: Arc<Ledger>) -> Self {
        Self { program, host, ledger, running: Mutex::default() }
    }

    /// What is wrong with the GPUs, within `limit`.
    pub(super) async fn run(&self, limit: Duration) -> Vec<String> {
        let mut running = self.running.lock().await;
        let Ok(ended) = timeout(limit, running.get_or_insert_with(|| self.begin())).await else {
            return vec![GPU_TEST_GOES_ON.into()];
        };
        *running = None;
        ended.unwrap_or_else(|_| vec!["the self-test of the GPUs crashed".into()])
    }

    fn begin(&self) -> AbortOnDropHandle<Vec<String>> {
        // A test takes some hundred MiB of its GPU, which a task may need.
        let used = self.ledger.overview().gpus;
        let free = self.host.gpus.iter().map(|gpu| gpu.id).filter(|id| !used.contains(id));
        let test = |id: u32| {
            let (program, host) = (self.program.clone(), self.host.clone());
            async move { test_one(&program, &host, id).await }
        };
        let all = futures::future::join_all(free.map(test));
        AbortOnDropHandle::new(tokio::spawn(async { all.await.into_iter().flatten().collect() }))
    }
}

/// Tests each GPU once, before the first task that gets it. The default tests none.
#[derive(Default)]
pub(crate) struct FirstUse {
    program: PathBuf,
    host: HostResources,
    results: BTreeMap<u32, OnceCell<Option<String>>>,
}

impl FirstUse {
    pub(crate) fn new(program: PathBuf, host: HostResources) -> Self {
        let results = host.gpus.iter().map(|gpu| (gpu.id, OnceCell::new())).collect();
        Self { program, host, results }
    }

    /// Why a task must not use these GPUs, and what to do.
    pub(crate) async fn refusal(&self, gpus: &[u32]) -> Option<String> {
        let test = |&id: &u32| {
            Some(
                self.results.get(&id)?.get_or_init(move || test_one(&self.program, &self.host, id)),
            )
        };
        let all = futures::future::join_all(gpus.iter().filter_map(test)).await;
        all.into_iter().flatten().next().map(|wrong| advised(wrong))
    }
}

/// Tests the first GPU that this process sees. `program` is the `cluster` binary.
///
/// # Errors
/// What is wrong, and what to do.
pub async fn test_first_gpu(program: &Path) -> Result<(), GpuTestError> {
    let tested = test(program, Vec::new()).await;
    tested.map_err(|source| GpuTestError::SelfTest { source })
}

fn advised(wrong: &str) -> String {
    format!("{wrong}; leave this GPU out of CUDA_VISIBLE_DEVICES, and run `cluster check gpu`")
}

/// What is wrong with one GPU of a worker.
async fn test_one(program: &Path, host: &HostResources, id: u32) -> Option<String> {
    let wrong = test(program, device_environment(host, &[id])).await.err()?;
    Some(format!("the self-test of GPU {id}: {wrong}"))
}

async fn test(program: &Path, variables: Vec<(&str, String)>) -> Result<(), SelfTestError> {
    if std::env::var_os(SKIP_VARIABLE).is_some_and(|value| value == "1") {
        return Ok(());
    }
    let mut command = Command::new(program);
    command.args([self_test::COMMAND, "--gpu"]).envs(variables);
    self_test::run_command(command, HANG_TIMEOUT).await
}

/// A GPU is not fit for use.
#[derive(Debug, thiserror::Error)]
pub enum GpuTestError {
    /// The GPU's self-test did not succeed.
    #[error("{}", advised(&format!("the self-test of the GPU: {source}")))]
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
    async fn a_slow_test_goes_on_and_the_next_check_takes_its_result() {
        let folder = tempfile::tempdir().expect("a folder");
        let (program, at) = (folder.path().join("cluster"), folder.path().display());
        let script = format!(
            "#!/bin/sh\necho >> {at}/starts\nuntil [ -e {at}/go ]; do sleep 0.01; done\n\
             echo wrong\n[ $CUDA_VISIBLE_DEVICES != 1 ]\n"
        );
        std::fs::write(&program, script).expect("writes");
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))
            .expect("executable");
        let host = HostResources { gpus: GpuList::Count(3).gpus(), ..HostResources::default() };
        let test = GpuTest::new(program, host, Arc::new(Ledger::new()));
        assert_eq!(test.run(Duration::from_millis(20)).await, [GPU_TEST_GOES_ON]);
        std::fs::write(folder.path().join("go"), "").expect("writes");
        assert_eq!(test.run(HANG_TIMEOUT).await, ["the self-test of GPU 1: wrong"]);
        assert_eq!(std::fs::read(folder.path().join("starts")).expect("reads").len(), 3);
    }
}
