//! Starts a Raft node: opens its folder, configures raft-rs, sets up the peer connections and
//! spawns the Raft thread. The thread's loop is in `driver`.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use api::NodeId;
use api::config::ConfigError;
use coordinator_core::Records;
use raft::RawNode;
use tokio::sync::{Semaphore, watch};

use super::driver::{DriverParts, RaftDriver};
use super::fatal_error::FatalError;
use super::folder::{DATABASE_FILE, RaftFolderError};
use super::handle::{
    INPUT_CHANNEL_CAPACITY, MAX_PROPOSALS, MESSAGE_CAPACITY_UNITS, RaftHandle, RaftInput,
    RaftStatus, SharedRaftState, StopReason,
};
use super::logger::logger;
use super::membership;
use super::options::RaftOptions;
use super::service::RaftService;
use super::storage::LogStore;
use super::transport::Transport;

/// The size limit for a message with several entries. A larger entry is sent alone. Both ends of a
/// stream keep a buffer of this size.
const MAX_APPEND_BYTES: u64 = 256 << 10;
/// The limit on unacknowledged append messages per peer, which is below the outbox capacity.
const MAX_APPENDS_IN_FLIGHT: usize = 128;
/// The leader rejects new proposals once the uncommitted ones reach this size.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Limits how much is applied at once, so that heartbeats can be sent in between.
const MAX_APPLY_BYTES: u64 = 16 << 20;

/// Why a Raft node did not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    /// The options are not valid.
    #[error(transparent)]
    Options(#[from] ConfigError),
    /// The folder cannot be used.
    #[error(transparent)]
    Folder(#[from] RaftFolderError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Connect(#[from] api::protocol::connect::ConnectError),
    /// According to the records, this node's token was retired.
    #[error("{}", super::TOKEN_RETIRED_MESSAGE)]
    RetiredToken,
    /// raft-rs rejects the stored state.
    #[error("the stored Raft state is not valid: {0}")]
    Raft(#[from] raft::Error),
    /// The thread cannot be started.
    #[error("cannot start the Raft thread: {0}")]
    Thread(std::io::Error),
    /// There is no tokio runtime, which the connections need.
    #[error("a Raft node must be started inside a tokio runtime")]
    NoRuntime,
}

/// A member of the Raft group.
#[derive(Debug)]
pub struct RaftNode;

impl RaftNode {
    /// Opens the folder and starts the Raft thread.
    ///
    /// Blocks while the log is opened. The records start at the last snapshot, and the thread then
    /// applies the later entries.
    ///
    /// # Errors
    /// If the options are not valid, the folder is in use or belongs to another node, or there is no tokio
    /// runtime.
    pub fn start(options: RaftOptions) -> Result<(RaftHandle, RaftService), RaftStartError> {
        options.section.validate()?;
        if !options.dir.join(DATABASE_FILE).exists() {
            options.section.validate_bootstrap()?;
        }

        let runtime =
            tokio::runtime::Handle::try_current().map_err(|_| RaftStartError::NoRuntime)?;
        let (store, records) = LogStore::open(&options)?;
        let folder_identity = store.identity();
        let (shared, inputs) = create_shared_state(&options, &store, records);
        let raw_node = RawNode::new(&raft_config(&options, &store), store, &logger())?;

        // Check the certificates now. Later, an error in them would look like unreachable peers.
        for member in &options.section.members {
            api::protocol::connect::endpoint(&member.address, &options.tls)?;
        }

        let transport =
            Transport::new(options.clone(), Arc::clone(&shared), folder_identity, runtime);
        let service = RaftService::new(Arc::clone(&shared), &options);
        let handle = RaftHandle::new(Arc::clone(&shared));
        let mut driver = RaftDriver::new(DriverParts {
            options,
            raw_node,
            shared: Arc::clone(&shared),
            transport,
            inputs,
        });
        driver.load_keys().map_err(|_| RaftStartError::RetiredToken)?;

        std::thread::Builder::new()
            .name("raft".into())
            .spawn(move || supervise(driver, &shared))
            .map_err(RaftStartError::Thread)?;
        Ok((handle, service))
    }
}

fn create_shared_state(
    options: &RaftOptions,
    store: &LogStore,
    records: Records,
) -> (Arc<SharedRaftState>, Receiver<RaftInput>) {
    let snapshot_position = store.snapshot_position();
    let status = RaftStatus {
        node: options.section.node,
        commit_index: snapshot_position.index,
        applied_index: snapshot_position.index,
        first_index: store.first_entry_index(),
        voters: store.conf_state().voters.len(),
        ..RaftStatus::default()
    };

    let (sender, inputs) = sync_channel(INPUT_CHANNEL_CAPACITY);
    let configured_members = options.section.members.clone();
    let shared = SharedRaftState {
        members: watch::Sender::new(membership::current_members(
            &records,
            store,
            &configured_members,
        )),
        configured_members,
        keys: options.keys.clone(),
        last_leader_contact: Mutex::new(std::time::Instant::now()),
        cut_off_after: options.section.cut_off_after.map(|span| span.0),
        announced_addresses: Mutex::default(),
        requested_check: AtomicU64::new(0),
        confirmed_check: watch::Sender::new(0),
        successor: AtomicU64::new(0),
        is_wake_pending: AtomicBool::new(false),
        change_log: Mutex::new(super::change_log::ChangeLog::starting_after(
            records.applied_index(),
        )),
        records: RwLock::new(Arc::new(records)),
        status: watch::Sender::new(status),
        applied_index: watch::Sender::new(snapshot_position.index),
        stopping: AtomicBool::new(false),
        failure: OnceLock::new(),
        archive: OnceLock::new(),
        stop_reason: watch::Sender::new(None),
        peer_identities: Mutex::new(store.peers().clone()),
        inputs: sender,
        proposal_permits: Arc::new(Semaphore::new(MAX_PROPOSALS)),
        message_permits: Arc::new(Semaphore::new(MESSAGE_CAPACITY_UNITS as usize)),
    };
    (Arc::new(shared), inputs)
}

/// Builds the raft-rs configuration, with one tick per heartbeat. `pre_vote` keeps a reconnecting
/// node from disrupting the group, and `check_quorum` makes a leader without a majority step down.
fn raft_config(options: &RaftOptions, store: &LogStore) -> raft::Config {
    raft::Config {
        id: options.section.node.0,
        election_tick: options.election_ticks(),
        heartbeat_tick: 1,
        // The records reflect only the snapshot, so raft-rs must replay the committed entries after
        // it.
        applied: store.snapshot_position().index,
        max_size_per_msg: MAX_APPEND_BYTES,
        max_inflight_msgs: MAX_APPENDS_IN_FLIGHT,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
        max_committed_size_per_ready: MAX_APPLY_BYTES,
        ..raft::Config::default()
    }
}

/// Runs the driver and reports why it ended. raft-rs panics on impossible input, so panics are
/// caught: only the node stops, and the process can report the error.
fn supervise(driver: RaftDriver, shared: &SharedRaftState) {
    let node = shared.status.borrow().node;
    // The closure drops the driver, which unlocks the folder before the stop is reported.
    let result = catch_unwind(AssertUnwindSafe(move || driver.run()));
    let reason = match result {
        Ok(Ok(())) => {
            shared.failure.get().cloned().map_or(StopReason::Requested, StopReason::Failed)
        }
        Ok(Err(fatal_error)) => match &fatal_error {
            FatalError::Folder(error) if error.is_disk_full() => {
                StopReason::DiskFull(fatal_error.to_string())
            }
            FatalError::Removed => StopReason::Removed,
            _ => StopReason::Failed(fatal_error.to_string()),
        },
        Err(panic) => StopReason::Failed(format_panic(node, panic.as_ref())),
    };

    if let StopReason::Failed(cause) = &reason {
        tracing::error!(%node, %cause, "the Raft node cannot continue");
    }
    shared.mark_stopped(reason);
}

fn format_panic(node: NodeId, panic: &(dyn Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message");
    format!(
        "Raft found an impossible state ({text}). If the folder of {node} was lost, replaced or restored \
         from a copy, the coordinator must not be used with its old id"
    )
}
