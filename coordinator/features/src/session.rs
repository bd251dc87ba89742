//! A feature group session, which serves requests from the moment this leader fences the journal
//! until something fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use coordinator_core::kinds::feature_group::{Backlog, Flushed, Ids, READ_IDS_MAX, Written};
use serde_json::value::RawValue;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::error::{Error, Result};
use crate::journal::Entry;
use crate::online::Online;
use crate::schema::{Checked, Schema};
use crate::tail::Tail;

/// How long a flush request waits before the caller has to poll again.
const FLUSH_WAIT: Duration = Duration::from_secs(4);
/// The largest response to a read.
const READ_BYTES_MAX: usize = 32 << 20;

/// The state shared by request handlers, the writer and the flusher.
pub(crate) struct Session {
    pub(crate) online: Online,
    pub(crate) tail: Mutex<Tail>,
    pub(crate) jobs: mpsc::Sender<Job>,
    /// The last time at which no other leader had started. `None` if there is no other coordinator.
    pub(crate) confirmed: Option<watch::Receiver<Instant>>,
    pub(crate) progress: watch::Receiver<Progress>,
    /// The error that keeps the writer waiting for the store.
    pub(crate) problem: Mutex<Option<Error>>,
    /// Receives online store errors, which end the session.
    pub(crate) failures: mpsc::Sender<Error>,
    pub(crate) wants_lease: Notify,
    pub(crate) wants_flush: Notify,
    pub(crate) has_written: Notify,
}

pub(crate) fn now_ms() -> i64 {
    api::now_ms().cast_signed()
}

impl Session {
    /// Waits until it is certain that no other leader acknowledged a write before this call.
    async fn confirm(&self) -> Result<()> {
        let Some(confirmed) = &self.confirmed else { return Ok(()) };
        let now = Instant::now();
        let age = now.duration_since(*confirmed.borrow());

        // Renew early, so that a steady stream of reads never waits.
        if age >= LEASE / 2 {
            self.wants_lease.notify_one();
        }
        if age < LEASE {
            return Ok(());
        }

        let mut confirmed = confirmed.clone();
        let renewed = confirmed.wait_for(|time| *time + LEASE > now).await;
        renewed.map(drop).map_err(|_| Error::replaced())
    }

    fn end(&self, error: &Error) {
        // One failure is enough to end the session, so a full channel does not matter.
        let _ = self.failures.try_send(error.clone());
    }

    pub(crate) async fn write(&self, schema: Arc<Schema>, request: Checked) -> Result<Written> {
        if lock(&self.tail).is_full() {
            let why = self.progress.borrow().problem.as_ref().map(ToString::to_string);
            let why = why.unwrap_or_else(|| "try again".to_owned());
            return Err(Error::Unavailable(format!("too many writes wait for a flush: {why}")));
        }

        let records = request.operations.len() as u64;
        let (reply, answer) = oneshot::channel();
        self.jobs
            .send(Job::Write { schema, request, reply })
            .await
            .map_err(|_| Error::replaced())?;
        let historic = answer.await.map_err(|_| Error::replaced())??;
        Ok(Written { records, historic })
    }

    /// Returns the records as JSON. They are stored as JSON, so most need no parsing.
    pub(crate) async fn read(&self, ids: Vec<String>, features: &[String]) -> Result<String> {
        self.confirm().await?;
        let entries = self.online.get(ids).await.inspect_err(|error| self.end(error))?;

        let (now_ms, mut json) = (now_ms(), String::from("["));
        for (place, entry) in entries.into_iter().enumerate() {
            json += if place > 0 { "," } else { "" };
            let Some(entry) = entry.filter(|it| !it.is_deleted && !it.has_expired(now_ms)) else {
                json += "null";
                continue;
            };

            let expires = entry.expires_ms.map_or_else(|| "null".into(), |time| time.to_string());
            json.extend([
                r#"{"values":"#,
                &chosen(entry, features)?,
                r#","expires_ms":"#,
                &expires,
                "}",
            ]);
            if json.len() > READ_BYTES_MAX {
                return Err(Error::Invalid(format!(
                    "the records have more than {READ_BYTES_MAX} bytes: read fewer at once"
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
    ) -> Result<Ids> {
        self.confirm().await?;
        let page = self.online.scan(cursor, limit.clamp(1, READ_IDS_MAX)).await;
        if let Err(error @ Error::Lost(_)) = &page {
            self.end(error);
        }

        let ((entries, cursor), now_ms) = (page?, now_ms());
        let counts =
            |entry: &Entry| (with_deleted || !entry.is_deleted) && !entry.has_expired(now_ms);
        let ids = entries.into_iter().filter(|(_, entry)| counts(entry)).map(|(id, _)| id);
        Ok(Ids { ids: ids.collect(), cursor })
    }

    pub(crate) async fn flush(&self, through: Option<u64>) -> Result<Flushed> {
        self.confirm().await?;
        let through = through.unwrap_or_else(|| lock(&self.tail).last_row);

        let mut progress = self.progress.clone();
        let done = async {
            while progress.borrow_and_update().flushed < through {
                self.wants_flush.notify_one();
                progress.changed().await.map_err(|_| Error::replaced())?;
                let Progress { flushed, problem } = progress.borrow().clone();
                if let Some(problem) = problem.filter(|_| flushed < through) {
                    return Err(problem);
                }
            }
            Ok(Flushed { through: None })
        };
        timeout(FLUSH_WAIT, done).await.unwrap_or(Ok(Flushed { through: Some(through) }))
    }

    pub(crate) fn backlog(&self) -> Backlog {
        let Progress { flushed, problem } = self.progress.borrow().clone();
        let rows = lock(&self.tail).rows_after(flushed);
        Backlog { rows, problem: problem.map(|error| error.to_string()) }
    }
}

/// Returns the named features as JSON, or all features if `features` is empty.
fn chosen(entry: Entry, features: &[String]) -> Result<String> {
    if features.is_empty() {
        return Ok(entry.values);
    }
    let all: BTreeMap<String, &RawValue> = entry.parse()?;
    let chosen: BTreeMap<_, _> = features.iter().filter_map(|it| all.get_key_value(it)).collect();
    serde_json::to_string(&chosen).map_err(|error| Error::Broken(error.to_string()))
}

/// How long a leader serves reads after it has seen that there is no later fence. The next leader
/// waits this long before it acknowledges a write.
pub(crate) const LEASE: Duration = Duration::from_secs(1);

pub(crate) type Reply = oneshot::Sender<Result<u64>>;

pub(crate) enum Job {
    /// The reply is the number of records that were too old for the online store.
    Write {
        schema: Arc<Schema>,
        request: Checked,
        reply: Reply,
    },
    /// Removes these records, if they have expired.
    Purge(Vec<String>),
    Cut(oneshot::Sender<()>),
}

/// The progress of flushing to the offline store.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// All rows up to this journal position are in the offline store.
    pub(crate) flushed: u64,
    /// The error, if the last flush failed.
    pub(crate) problem: Option<Error>,
}
