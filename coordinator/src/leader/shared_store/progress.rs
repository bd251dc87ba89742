//! What a leader remembers of its adoptions between two requests of a client.

use std::collections::BTreeMap;
use std::sync::Mutex;

use api::protocol::stored::AdoptProgress;
use tokio::sync::watch;
use tonic::Status;

/// The answer to the next request about one adoption.
pub(super) type Progress = watch::Sender<Result<AdoptProgress, Status>>;

/// The adoptions of one term.
#[derive(Default)]
pub(crate) struct Adoptions {
    pub(super) by_request_id: Mutex<BTreeMap<String, Progress>>,
    /// The number in the last id that was chosen.
    pub(super) last_number: Mutex<u64>,
}
