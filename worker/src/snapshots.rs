//! Keeps *snapshots*: checkpoints that live in the workers' memory instead of the store.
//!
//! Each rank gives its shard to its worker, which copies it to a *neighbor*, the next worker of the
//! same command. To a worker, a shard is only a sequence of checksummed blocks. The ranks know what
//! the blocks mean, and decide which snapshot to load (`python/cohort/torch/snapshots.py`).
//!
//! - `cache` holds one command's shards, and evicts old ones.
//! - `command` has the operations that a program can request.
//! - `server` responds to other workers, using the protocol in `wire`.

mod cache;
mod command;
mod server;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::protocol::data_plane::DataPlane;
use api::spec::command::SnapshotPeers;
use api::units::ByteSize;
use api::{Name, Secret, Step, lock};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use self::cache::MemoryBudget;
pub(crate) use self::cache::{ShardId, SnapshotId};
pub(crate) use self::command::CommandSnapshots;
use self::wire::{Credentials, Transport};

/// How long shards are kept for a command that has no process on this worker.
const SHARD_LIFETIME: Duration = Duration::from_secs(600);
/// How long such a command stays registered. Its process may still be waiting for its files.
const REGISTRATION_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

/// The snapshots of all commands on this worker. The default value keeps none.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// Where other workers connect. `None` if snapshots are turned off.
    pub(crate) address: Option<SocketAddr>,
    transport: Transport,
    budget: MemoryBudget,
    commands: Mutex<BTreeMap<Name, Registration>>,
}

struct Registration {
    snapshots: Arc<CommandSnapshots>,
    last_used: Instant,
    /// The step of the last snapshot before a resume, until the user has been told about it.
    discarded_step: Option<Step>,
}

impl Snapshots {
    /// Listens for other workers until the returned handle is dropped.
    pub(crate) async fn start(
        data_plane: &DataPlane,
        port: u16,
        memory: ByteSize,
    ) -> io::Result<(Arc<Self>, AbortOnDropHandle<()>)> {
        let listener = TcpListener::bind((data_plane.address, port)).await?;
        let snapshots = Arc::new(Self {
            address: Some(listener.local_addr()?),
            transport: Transport::new(data_plane.tls.as_ref()).map_err(io::Error::other)?,
            budget: MemoryBudget::new(memory),
            commands: Mutex::default(),
        });

        let server = Arc::clone(&snapshots).run(listener);
        Ok((snapshots, AbortOnDropHandle::new(tokio::spawn(server))))
    }

    async fn run(self: Arc<Self>, listener: TcpListener) {
        let expire_periodically = async {
            let mut interval = tokio::time::interval(EXPIRY_INTERVAL);
            loop {
                self.expire(interval.tick().await.into_std());
            }
        };

        let snapshots = Arc::clone(&self);
        let find_command = move |name: &Name| snapshots.command(name);
        tokio::select! {
            () = server::serve(listener, self.transport.clone(), find_command) => {}
            () = expire_periodically => {}
        }
    }

    /// Records the peers of a command whose process is about to start.
    pub(crate) fn register(&self, name: &Name, peers: &SnapshotPeers, secret: &Secret) {
        let Some(address) = self.address.filter(|_| !secret.reveal().is_empty()) else { return };
        let credentials =
            Credentials { command: name.clone(), epoch: peers.epoch, secret: secret.clone() };

        let mut commands = lock(&self.commands);
        if let Some(existing) = commands.get_mut(name)
            && existing.snapshots.credentials == credentials
        {
            existing.snapshots.set_peers(peers.clone());
            existing.last_used = Instant::now();
            return;
        }

        // A resumed command, or a new one of the same name, must not find the earlier shards.
        let discarded_step =
            commands.get(name).and_then(|earlier| *lock(&earlier.snapshots.last_saved_step));
        let snapshots = Arc::new(CommandSnapshots::new(
            address,
            credentials,
            self.transport.clone(),
            self.budget.clone(),
        ));

        snapshots.set_peers(peers.clone());
        let registration = Registration { snapshots, last_used: Instant::now(), discarded_step };
        commands.insert(name.clone(), registration);
    }

    /// Returns a warning, once, if a resumed command had a snapshot newer than its last upload.
    pub(crate) fn take_resume_warning(&self, name: &Name, uploaded_step: Step) -> Option<String> {
        let discarded_step = lock(&self.commands).get_mut(name)?.discarded_step.take()?;
        (discarded_step > uploaded_step).then(|| {
            format!(
                "warning: resuming from step {}, because the checkpoint of step {} was only in \
                 memory when the command ended",
                uploaded_step.0, discarded_step.0
            )
        })
    }

    /// Returns a command's snapshots. They do not expire while the caller holds them.
    pub(crate) fn command(&self, name: &Name) -> Option<Arc<CommandSnapshots>> {
        lock(&self.commands).get(name).map(|registration| Arc::clone(&registration.snapshots))
    }

    /// Frees the shards of a command that has finished.
    pub(crate) fn release(&self, name: &Name) {
        if let Some(snapshots) = self.command(name) {
            lock(&snapshots.cache).clear();
        }
    }

    fn expire(&self, now: Instant) {
        lock(&self.commands).retain(|_, registration| {
            if Arc::strong_count(&registration.snapshots) > 1 {
                registration.last_used = now;
            }

            let idle_time = now.saturating_duration_since(registration.last_used);
            if idle_time >= SHARD_LIFETIME {
                lock(&registration.snapshots.cache).clear();
            }
            idle_time < REGISTRATION_LIFETIME
        });
    }
}
