//! Helpers for work that mixes async store requests with blocking disk I/O.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::confined::{self, Confinement};

/// Runs a future on a dedicated thread, where it is allowed to block. If the caller is cancelled,
/// the future stops at its next `await`.
pub async fn run_off_runtime<T: Send + 'static, Work: Future<Output = T>>(
    work: impl FnOnce() -> Work + Send + 'static,
) -> T {
    run_off_runtime_confined(confined::current_confinement(), work).await
}

/// Runs a future on a dedicated thread. `confinement` limits a task on the leader to the data of
/// its project. Nested calls to [`run_off_runtime`] inherit the confinement.
pub async fn run_off_runtime_confined<T: Send + 'static, Work: Future<Output = T>>(
    confinement: Option<Arc<Confinement>>,
    work: impl FnOnce() -> Work + Send + 'static,
) -> T {
    let (_cancel_on_drop, cancelled) = oneshot::channel::<()>();
    let runtime = Handle::current();
    let thread = tokio::task::spawn_blocking(move || {
        let cancellable_work = async {
            tokio::select! {
                biased;
                _ = cancelled => None,
                output = work() => Some(output),
            }
        };
        confined::with_confinement(confinement, || runtime.block_on(cancellable_work))
    });

    match thread.await {
        Ok(Some(output)) => output,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        _ => std::future::pending().await,
    }
}

/// Runs `work` on the blocking thread pool.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)?
}
