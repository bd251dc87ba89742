//! Work that waits for both the store and a disk.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::confined::{self, Confinement};

/// Runs a future that may block on a thread of its own. If the caller is cancelled, it ends at its next `await`.
pub async fn off_runtime<T: Send + 'static, Work: Future<Output = T>>(
    work: impl FnOnce() -> Work + Send + 'static,
) -> T {
    off_runtime_in(confined::current(), work).await
}

/// The same for a task of the leader. What it runs with [`off_runtime`] has its confinement, too.
pub async fn off_runtime_in<T: Send + 'static, Work: Future<Output = T>>(
    confinement: Option<Arc<Confinement>>,
    work: impl FnOnce() -> Work + Send + 'static,
) -> T {
    let ((_is_wanted, cancelled), runtime) = (oneshot::channel::<()>(), Handle::current());
    let thread = tokio::task::spawn_blocking(move || {
        let run = async {
            tokio::select! {
                biased;
                _ = cancelled => None,
                done = work() => Some(done),
            }
        };
        confined::within(confinement, || runtime.block_on(run))
    });
    match thread.await {
        Ok(Some(done)) => done,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime shuts down.
        _ => std::future::pending().await,
    }
}

/// Runs work that blocks on a thread for that.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)?
}
