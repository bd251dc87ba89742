//! Threads of the worker that have the rights of a project's user, and its view of the files.
//!
//! The worker restores, saves, reads and deletes files in folders where a program can put links at any moment. As root, it
//! could be led to any file of the host. So all this work runs on a runtime whose threads are the user's. They must start
//! no program, because their real user is still root.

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

use super::jail::{Jail, User};

/// Who works with the files of a task: by default the worker itself.
#[derive(Clone, Default)]
pub(crate) struct Acting(Option<Arc<Threads>>);

struct Threads {
    jail: Jail,
    runtime: Handle,
    /// That of the worker.
    main: Handle,
    _stop: DropGuard,
}

impl Acting {
    pub(crate) async fn start(jail: Jail) -> io::Result<Self> {
        let entered = jail.clone();
        let stop = CancellationToken::new();
        let ((tell, told), stopped) = (oneshot::channel(), stop.clone());
        // The runtime's further threads are started by this one, and inherit all that it has changed.
        std::thread::Builder::new().name("worker-user".into()).spawn(move || {
            let changed = jail.enter(&[]).and_then(|()| {
                act_as(&jail.user).map_err(|error| jail.refusal(&error.to_string()))
            });
            match changed.and_then(|()| Builder::new_current_thread().enable_all().build()) {
                Ok(runtime) => {
                    drop(tell.send(Ok(runtime.handle().clone())));
                    runtime.block_on(stopped.cancelled());
                    runtime.shutdown_background();
                }
                Err(error) => drop(tell.send(Err(error))),
            }
        })?;
        let _stop = stop.drop_guard();
        let runtime = told.await.map_err(io::Error::other)??;
        Ok(Self(Some(Arc::new(Threads { jail: entered, runtime, main: Handle::current(), _stop }))))
    }

    /// The number of the user, unless that is the worker's own.
    pub(crate) fn user(&self) -> Option<u32> {
        self.0.as_ref().map(|threads| threads.jail.user.id)
    }

    /// What [`Self::start`] needs to act as the same user again.
    pub(crate) fn jail(&self) -> Option<Jail> {
        self.0.as_ref().map(|threads| threads.jail.clone())
    }

    /// The store, for work that runs here.
    pub(crate) fn store(&self, store: &Store) -> Store {
        self.0.as_ref().map_or_else(|| store.clone(), |it| store.on_runtime(it.main.clone()))
    }

    /// Runs a future, and the tasks and threads that it starts.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let Some(threads) = &self.0 else { return work.await };
        match AbortOnDropHandle::new(threads.runtime.spawn(work)).await {
            Ok(done) => done,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // Cannot happen: the runtime lives as long as `self`.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Changes the effective user of this thread only. With another real user, the user's programs could kill the worker.
fn act_as(user: &User) -> Result<(), Errno> {
    let (same, id, group): (c_long, _, _) = (-1, c_long::from(user.id), c_long::from(user.group));
    // SAFETY: the first call reads as many numbers as `groups` has. The others take only numbers.
    unsafe {
        Errno::result(libc::syscall(libc::SYS_setgroups, user.groups.len(), user.groups.as_ptr()))?;
        Errno::result(libc::syscall(libc::SYS_setresgid, same, group, same))?;
        Errno::result(libc::syscall(libc::SYS_setresuid, same, id, same)).map(drop)
    }
}
