//! A feature group session, which serves requests until something fails. It starts when this leader
//! appends a *fence* to the group's journal: a step that blocks the previous leader's writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use coordinator_core::kinds::feature_group::{
    FlushProgress, IdPage, MAX_READ_IDS, OfflineBacklog, WriteSummary,
};
use serde_json::value::RawValue;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::error::{FeatureStoreError, Result};
use crate::journal::FeatureRecord;
use crate::online::OnlineStore;
use crate::schema::{GroupSchema, ValidatedWrites};
use crate::tail::JournalTail;

/// How long a flush request waits before the caller has to poll again.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// The largest response to a read.
const MAX_READ_BYTES: usize = 32 << 20;

/// The state shared by request handlers, the writer and the flusher.
pub(crate) struct GroupSession {
    pub(crate) online: OnlineStore,
    pub(crate) tail: Mutex<JournalTail>,
    pub(crate) jobs: mpsc::Sender<WriterJob>,
    /// When this leader last confirmed that no other leader had taken over. `None` if there is no
    /// other coordinator.
    pub(crate) lease_confirmed_at: Option<watch::Receiver<Instant>>,
    pub(crate) progress: watch::Receiver<FlushState>,
    /// The store error that the writer is currently retrying, if any.
    pub(crate) writer_error: Mutex<Option<FeatureStoreError>>,
    /// Receives online store errors, which end the session.
    pub(crate) failures: mpsc::Sender<FeatureStoreError>,
    pub(crate) lease_requested: Notify,
    pub(crate) flush_requested: Notify,
    pub(crate) step_written: Notify,
}

pub(crate) fn now_ms() -> i64 {
    api::now_ms().cast_signed()
}

impl GroupSession {
    /// Waits until it is certain that no other leader acknowledged a write before this call.
    async fn confirm_lease(&self) -> Result<()> {
        let Some(lease_confirmed_at) = &self.lease_confirmed_at else { return Ok(()) };
        let now = Instant::now();
        let age = now.duration_since(*lease_confirmed_at.borrow());

        // Renew early, so that a steady stream of reads never waits.
        if age >= READ_LEASE / 2 {
            self.lease_requested.notify_one();
        }
        if age < READ_LEASE {
            return Ok(());
        }

        let mut lease_confirmed_at = lease_confirmed_at.clone();
        let renewal = lease_confirmed_at.wait_for(|time| *time + READ_LEASE > now).await;
        renewal.map(drop).map_err(|_| FeatureStoreError::leader_replaced())
    }

    fn fail_session(&self, error: &FeatureStoreError) {
        // A single failure ends the session, so a full channel does not matter.
        let _ = self.failures.try_send(error.clone());
    }

    pub(crate) async fn write(
        &self,
        schema: Arc<GroupSchema>,
        request: ValidatedWrites,
    ) -> Result<WriteSummary> {
        if lock(&self.tail).is_full() {
            let reason = self.progress.borrow().last_error.as_ref().map(ToString::to_string);
            let reason = reason.unwrap_or_else(|| "try again".to_owned());
            return Err(FeatureStoreError::Unavailable(format!(
                "too many writes are waiting for a flush: {reason}"
            )));
        }

        let records = request.operations.len() as u64;
        let (reply, response) = oneshot::channel();
        self.jobs
            .send(WriterJob::Write { schema, request, reply })
            .await
            .map_err(|_| FeatureStoreError::leader_replaced())?;
        let superseded_count =
            response.await.map_err(|_| FeatureStoreError::leader_replaced())??;
        Ok(WriteSummary { records, superseded_records: superseded_count })
    }

    /// Returns the records as JSON. They are stored as JSON, so most need no parsing.
    pub(crate) async fn read(&self, ids: Vec<String>, features: &[String]) -> Result<String> {
        self.confirm_lease().await?;
        let entries = self.online.get(ids).await.inspect_err(|error| self.fail_session(error))?;

        let now_ms = now_ms();
        let mut json = String::from("[");
        for (index, entry) in entries.into_iter().enumerate() {
            json += if index > 0 { "," } else { "" };
            let Some(entry) = entry.filter(|it| !it.is_deleted && !it.has_expired(now_ms)) else {
                json += "null";
                continue;
            };

            let expires = entry.expires_ms.map_or_else(|| "null".into(), |time| time.to_string());
            json.extend([
                r#"{"values":"#,
                &select_features(entry, features)?,
                r#","expires_ms":"#,
                &expires,
                "}",
            ]);
            if json.len() > MAX_READ_BYTES {
                return Err(FeatureStoreError::Invalid(format!(
                    "the records have more than {MAX_READ_BYTES} bytes: read fewer at once"
                )));
            }
        }
        Ok(json + "]")
    }

    pub(crate) async fn list(
        &self,
        cursor: Option<String>,
        limit: usize,
        with_deleted: bool,
    ) -> Result<IdPage> {
        self.confirm_lease().await?;
        let page = self.online.scan(cursor, limit.clamp(1, MAX_READ_IDS)).await;
        if let Err(error @ FeatureStoreError::SessionLost(_)) = &page {
            self.fail_session(error);
        }

        let (entries, cursor) = page?;
        let now_ms = now_ms();
        let is_listed = |entry: &FeatureRecord| {
            (with_deleted || !entry.is_deleted) && !entry.has_expired(now_ms)
        };
        let ids = entries.into_iter().filter(|(_, entry)| is_listed(entry)).map(|(id, _)| id);
        Ok(IdPage { ids: ids.collect(), cursor })
    }

    /// Flushes the rows up to journal position `through` (by default, all current rows) to the
    /// offline store. If that takes too long, the result holds the position to poll again with.
    pub(crate) async fn flush(&self, through: Option<u64>) -> Result<FlushProgress> {
        self.confirm_lease().await?;
        let through = through.unwrap_or_else(|| lock(&self.tail).last_offline_position);

        let mut progress = self.progress.clone();
        let wait_for_flush = async {
            while progress.borrow_and_update().flushed_position < through {
                self.flush_requested.notify_one();
                progress.changed().await.map_err(|_| FeatureStoreError::leader_replaced())?;
                let FlushState { flushed_position, last_error: flush_error } =
                    progress.borrow().clone();
                if let Some(flush_error) = flush_error.filter(|_| flushed_position < through) {
                    return Err(flush_error);
                }
            }
            Ok(FlushProgress { through: None })
        };
        timeout(FLUSH_TIMEOUT, wait_for_flush)
            .await
            .unwrap_or(Ok(FlushProgress { through: Some(through) }))
    }

    /// Waits until the flusher has written the checkpoints of all flushed rows, or has failed.
    pub(crate) async fn wait_for_checkpoints(&self) {
        let is_idle =
            |state: &FlushState| state.last_error.is_some() || lock(&self.tail).batches.is_empty();
        // An error means that the session has ended.
        let _ = self.progress.clone().wait_for(is_idle).await;
    }

    pub(crate) fn backlog(&self) -> OfflineBacklog {
        let FlushState { flushed_position, last_error: flush_error } =
            self.progress.borrow().clone();
        let rows = lock(&self.tail).rows_after(flushed_position);
        OfflineBacklog { rows, problem: flush_error.map(|error| error.to_string()) }
    }
}

/// Returns the named features as JSON, or all features if `features` is empty.
fn select_features(entry: FeatureRecord, features: &[String]) -> Result<String> {
    if features.is_empty() {
        return Ok(entry.values);
    }
    let all_values: BTreeMap<String, &RawValue> = entry.parse_values()?;
    let selected_values: BTreeMap<_, _> =
        features.iter().filter_map(|it| all_values.get_key_value(it)).collect();
    serde_json::to_string(&selected_values)
        .map_err(|error| FeatureStoreError::Broken(error.to_string()))
}

/// How long a leader serves reads after it has seen that there is no later fence. The next leader
/// waits this long before it acknowledges a write.
pub(crate) const READ_LEASE: Duration = Duration::from_secs(1);

pub(crate) type WriteReplySender = oneshot::Sender<Result<u64>>;

pub(crate) enum WriterJob {
    /// The reply is the number of records that were too old for the online store.
    Write { schema: Arc<GroupSchema>, request: ValidatedWrites, reply: WriteReplySender },
    /// Removes these records, if they have expired.
    Purge(Vec<String>),
    /// Appends a flush boundary to the journal, and replies once it is written.
    Cut(oneshot::Sender<()>),
}

/// The progress of flushing to the offline store.
#[derive(Clone, Debug)]
pub(crate) struct FlushState {
    /// All rows up to this journal position are in the offline store.
    pub(crate) flushed_position: u64,
    /// The error, if the last flush failed.
    pub(crate) last_error: Option<FeatureStoreError>,
}
