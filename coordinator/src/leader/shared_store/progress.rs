//! Tracks the progress of adoptions (taking over another cluster's run) between a client's polls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use api::Name;
use api::protocol::stored::AdoptProgress;
use tokio::sync::watch;
use tonic::Status;

/// Holds an adoption's latest status, which the next poll returns.
pub(super) type ProgressSender = watch::Sender<Result<AdoptProgress, Status>>;

/// The adoptions started during one leader term.
#[derive(Default)]
pub(crate) struct AdoptionTracker {
    pub(super) by_request_id: Mutex<BTreeMap<String, ProgressSender>>,
    /// The number in the most recently chosen run id.
    pub(super) last_number: Mutex<u64>,
    /// The ids chosen for the copies.
    pub(super) copy_ids: Mutex<BTreeSet<Name>>,
}
