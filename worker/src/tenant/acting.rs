//! Worker threads that act as a project's user, with that user's permissions and view of the file
//! system.
//!
//! The worker restores, saves, reads and deletes files in folders where a program can create
//! symlinks at any time. As root, the worker could be tricked into touching any host file, so this
//! work runs on a runtime whose threads belong to the user. Only their effective user ID changes.
//! A process that these threads spawn inherits root as its real user ID, and must drop it before
//! `exec`, as `provenance/git.rs` does.

#![allow(
    unsafe_code,
    reason = "the safe forms of these system calls change all threads of a process"
)]

use std::io;
use std::sync::Arc;

use libc::c_long;
use nix::errno::Errno;
use store::Store;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::jail::{Jail, ProjectUser};

/// The identity used to access a task's files. Defaults to the worker's own.
#[derive(Clone, Default)]
pub(crate) struct FileIdentity(Option<Arc<UserRuntime>>);

struct UserRuntime {
    jail: Jail,
    runtime: Handle,
    /// The worker's own runtime.
    main_runtime: Handle,
    _shutdown_guard: DropGuard,
}

impl FileIdentity {
    pub(crate) async fn start(jail: Jail) -> io::Result<Self> {
        let stored_jail = jail.clone();
        let shutdown = CancellationToken::new();
        let (handle_sender, handle_receiver) = oneshot::channel();
        let shutdown_signal = shutdown.clone();

        // This thread spawns the runtime's other threads, which inherit its identity and mounts.
        std::thread::Builder::new().name("worker-user".into()).spawn(move || {
            let switch_result = jail.enter(&[]).and_then(|()| {
                set_thread_user(&jail.user).map_err(|error| jail.user_error(&error.to_string()))
            });
            match switch_result.and_then(|()| Builder::new_current_thread().enable_all().build()) {
                Ok(runtime) => {
                    drop(handle_sender.send(Ok(runtime.handle().clone())));
                    runtime.block_on(shutdown_signal.cancelled());
                    runtime.shutdown_background();
                }
                Err(error) => drop(handle_sender.send(Err(error))),
            }
        })?;

        let _shutdown_guard = shutdown.drop_guard();
        let runtime = handle_receiver.await.map_err(io::Error::other)??;
        Ok(Self(Some(Arc::new(UserRuntime {
            jail: stored_jail,
            runtime,
            main_runtime: Handle::current(),
            _shutdown_guard,
        }))))
    }

    /// Returns the user ID, or `None` for the worker's own identity.
    pub(crate) fn uid(&self) -> Option<u32> {
        self.0.as_ref().map(|user_runtime| user_runtime.jail.user.id)
    }

    /// Returns the jail (the project's sandbox) that [`Self::start`] needs to act as the same user
    /// again.
    pub(crate) fn jail(&self) -> Option<Jail> {
        self.0.as_ref().map(|user_runtime| user_runtime.jail.clone())
    }

    /// Returns a store handle for futures that run under this identity.
    pub(crate) fn store(&self, store: &Store) -> Store {
        self.0
            .as_ref()
            .map_or_else(|| store.clone(), |it| store.on_runtime(it.main_runtime.clone()))
    }

    /// Runs a future under this identity, including any tasks and threads that it spawns.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let Some(user_runtime) = &self.0 else { return work.await };
        match AbortOnDropHandle::new(user_runtime.runtime.spawn(work)).await {
            Ok(output) => output,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // Unreachable: the runtime lives as long as `self`.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Changes the effective user of this thread only. Changing the real user would let the user's
/// programs kill the worker.
fn set_thread_user(user: &ProjectUser) -> Result<(), Errno> {
    let unchanged: c_long = -1;
    let uid = c_long::from(user.id);
    let gid = c_long::from(user.group);
    // SAFETY: the first call reads exactly `groups.len()` IDs. The other calls take only integers.
    unsafe {
        Errno::result(libc::syscall(libc::SYS_setgroups, user.groups.len(), user.groups.as_ptr()))?;
        Errno::result(libc::syscall(libc::SYS_setresgid, unchanged, gid, unchanged))?;
        Errno::result(libc::syscall(libc::SYS_setresuid, unchanged, uid, unchanged)).map(drop)
    }
}
