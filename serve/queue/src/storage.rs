//! Stores a request queue, and guarantees that each request gets exactly one result.
//!
//! | key | content |
//! |---|---|
//! | `open/ID` | the *ticket*: an unfinished request |
//! | `done/ID` | its outcome |
//! | `data/ID/…` | the pieces of large bodies |
//! | `open/ID.notice` | its notification, until all webhooks have received it |
//!
//! Several processes may complete a request concurrently, including one that was suspended for days. Invariants:
//! - An outcome is written only if none exists, and is deleted only after its ticket. So if the ticket still exists after
//!   an outcome was read, that outcome is the first one. Only the first outcome is published.
//! - The ticket is deleted after the result and the notification are written. Until then, any process may rewrite them
//!   with the same content.

use std::time::Duration;

use api::config::StoreSection;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use store::objects::ObjectClient;
use store::{Store, StoreError, with_retries};
use tracing::error;

use crate::notices::Notice;
use crate::ticket::{Payload, RequestId, RequestInput, RequestOutcome, TICKET_FORMAT, Ticket};

/// A queue's subfolders.
pub(crate) const OPEN_FOLDER: &str = "open";
pub(crate) const DONE_FOLDER: &str = "done";
pub(crate) const DATA_FOLDER: &str = "data";
const NOTICE_SUFFIX: &str = ".notice";
/// The size limit for a ticket, outcome or notification.
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;

/// The store and its buckets.
#[derive(Clone, Debug)]
pub struct QueueStorage {
    pub(crate) store: Store,
    /// The buckets that hold inputs and results.
    pub objects: ObjectClient,
}

impl QueueStorage {
    /// Opens the store without sending any request.
    pub fn open(config: &StoreSection) -> Result<Self, StoreError> {
        Ok(Self {
            store: Store::open(config, &config.uri)?,
            objects: ObjectClient::from_config(config),
        })
    }

    /// Returns the queue in a store folder.
    pub fn queue(&self, folder: String) -> Queue {
        Queue { storage: self.clone(), folder }
    }
}

/// An endpoint's request queue.
#[derive(Clone, Debug)]
pub struct Queue {
    storage: QueueStorage,
    pub(crate) folder: String,
}

/// The unfinished requests and undelivered notifications, oldest first.
#[derive(Debug, Default)]
pub(crate) struct QueueListing {
    pub(crate) requests: Vec<RequestId>,
    pub(crate) notices: Vec<RequestId>,
}

impl Queue {
    pub(crate) fn store(&self) -> &Store {
        &self.storage.store
    }

    pub(crate) fn ticket_key(&self, id: RequestId) -> String {
        format!("{}/{OPEN_FOLDER}/{id}", self.folder)
    }

    pub(crate) fn notice_key(&self, id: RequestId) -> String {
        self.ticket_key(id) + NOTICE_SUFFIX
    }

    pub(crate) fn data_prefix(&self, id: RequestId) -> String {
        format!("{}/{DATA_FOLDER}/{id}", self.folder)
    }

    fn outcome_key(&self, id: RequestId) -> String {
        format!("{}/{DONE_FOLDER}/{id}", self.folder)
    }

    pub(crate) async fn list(&self) -> Result<QueueListing, StoreError> {
        let mut listing = QueueListing::default();
        for object in self.store().list(&format!("{}/{OPEN_FOLDER}", self.folder)).await? {
            let name = object.key.rsplit('/').next().unwrap_or_default();
            match name.strip_suffix(NOTICE_SUFFIX) {
                Some(id) => listing.notices.extend(id.parse::<RequestId>()),
                None => listing.requests.extend(name.parse::<RequestId>()),
            }
        }
        Ok(listing)
    }

    /// Returns when the oldest unfinished request arrived.
    pub async fn oldest_ms(&self) -> Result<Option<u64>, StoreError> {
        Ok(self.list().await?.requests.into_iter().map(RequestId::received_ms).min())
    }

    pub(crate) async fn put(&self, key: &str, document: &impl Serialize) -> Result<(), StoreError> {
        self.store().put(key, json!(document).to_string().into()).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<T>, StoreError> {
        let bytes = match with_retries(|| self.store().get_bounded(key, MAX_DOCUMENT_BYTES)).await {
            Err(StoreError::NotFound { .. }) => return Ok(None),
            bytes => bytes?,
        };
        serde_json::from_slice(&bytes).map_err(|error| StoreError::corrupt(key, error.to_string()))
    }

    /// Returns whether a request is unfinished.
    pub(crate) async fn is_pending(&self, id: RequestId) -> Result<bool, StoreError> {
        let key = self.ticket_key(id);
        match with_retries(|| self.store().size(&key)).await {
            Err(StoreError::NotFound { .. }) => Ok(false),
            size => size.map(|_| true),
        }
    }

    /// Returns a request's ticket, or `None` if it has finished.
    pub async fn ticket(&self, id: RequestId) -> Result<Option<Ticket>, StoreError> {
        match self.get::<Ticket>(&self.ticket_key(id)).await? {
            Some(Ticket { format, .. }) if format > TICKET_FORMAT => {
                let problem = format!("it has format {format}, expected at most {TICKET_FORMAT}");
                Err(StoreError::corrupt(&self.ticket_key(id), problem))
            }
            ticket => Ok(ticket),
        }
    }

    /// Returns a request's outcome, if one has been recorded.
    pub async fn outcome(&self, id: RequestId) -> Result<Option<RequestOutcome>, StoreError> {
        self.get(&self.outcome_key(id)).await
    }

    /// Completes a request with `proposed_outcome`, unless it already has an outcome. Returns
    /// whether the proposed outcome was used.
    ///
    /// If the bucket permanently rejects the output and `is_last_attempt` is set, the request
    /// completes as a failure. Otherwise the error is returned.
    pub async fn complete_request(
        &self,
        ticket: &Ticket,
        proposed_outcome: &RequestOutcome,
        is_last_attempt: bool,
    ) -> Result<bool, StoreError> {
        let id = ticket.id;
        let store = self.store();
        let is_first = store
            .put_if_absent(&self.outcome_key(id), json!(proposed_outcome).to_string().into())
            .await?;
        let outcome =
            if is_first { Some(proposed_outcome.clone()) } else { self.outcome(id).await? };
        let Some(mut outcome) = outcome else { return Ok(false) };
        if !self.is_pending(id).await? {
            return Ok(false);
        }

        let is_large = |payload: &Payload| matches!(payload, Payload::Pieces { .. });
        let has_pieces = matches!(&ticket.input, RequestInput::Sent(input) if is_large(input))
            || is_large(&outcome.body)
            || is_large(&proposed_outcome.body);

        match self.publish(ticket, &outcome).await {
            Err(error) if is_last_attempt && !error.is_retryable() => {
                outcome = RequestOutcome::failure(format!("its result cannot be written: {error}"));
                if let Err(error) = self.publish(ticket, &outcome).await {
                    error!(endpoint = ticket.endpoint, %id, %error, "a request finished without a result");
                }
            }
            result => result?,
        }

        if let Some(notice) = Notice::for_outcome(ticket, &outcome) {
            self.put(&self.notice_key(id), &notice).await?;
        }
        store.delete(&self.ticket_key(id)).await?;
        if has_pieces {
            self.delete_pieces(id).await;
        }
        Ok(is_first)
    }

    async fn publish(&self, ticket: &Ticket, outcome: &RequestOutcome) -> Result<(), StoreError> {
        let uri = if outcome.reason.is_some() { &ticket.failure } else { &ticket.output };
        let objects = &self.storage.objects;
        let (_, content) = self.read_payload(ticket.id, &outcome.body)?;
        match objects.put(uri, outcome.content_type.as_deref(), content).await {
            // Another process may already have published the result and deleted the pieces.
            Err(not_found @ StoreError::NotFound { .. }) => match objects.open(uri).await {
                Err(error) if error.is_not_found() => Err(not_found),
                result => result.map(drop),
            },
            result => result,
        }
    }

    /// Deletes the pieces of a finished or rejected request. The leader cleans up any that remain.
    pub(crate) async fn delete_pieces(&self, id: RequestId) {
        let _ = self.store().delete_prefix(&self.data_prefix(id), |_| false).await;
    }
}

/// Returns the minimum time between listings of a queue. Listings cost money on S3, and listing a
/// long queue uses a lot of CPU.
pub(crate) fn min_listing_interval(queue: &Queue, listing_time: Duration) -> Duration {
    // A store in a local folder can be listed more often.
    let min_ms = if queue.store().folder().is_some() { 250 } else { 1_000 };
    (listing_time * 10).clamp(Duration::from_millis(min_ms), Duration::from_secs(30))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use api::spec::serving::NotificationTopics;
    use axum::body::Body;
    use futures::future::join_all;

    use super::*;

    fn queue(folder: &tempfile::TempDir) -> Queue {
        let uri = format!("file://{}", folder.path().display());
        let storage = QueueStorage::open(&StoreSection { uri, ..StoreSection::default() });
        storage.expect("a store").queue("queues/test/echo-1".into())
    }

    async fn store_ticket(queue: &Queue, number: u64) -> Ticket {
        let ticket = Ticket {
            format: TICKET_FORMAT,
            id: RequestId::new(number, 60, number),
            version: 0,
            endpoint: "echo".into(),
            region: None,
            headers: [].into(),
            input: RequestInput::Sent(Payload::inline(b"")),
            timeout_seconds: 1,
            output: format!("s3://results/{number}/out"),
            failure: format!("s3://results/{number}/error"),
            topics: NotificationTopics {
                success: Some("good".into()),
                ..NotificationTopics::default()
            },
        };
        queue.put(&queue.ticket_key(ticket.id), &ticket).await.expect("stored");
        ticket
    }

    /// The names and contents of the results of a request.
    fn results(folder: &tempfile::TempDir, number: u64) -> Vec<(String, Vec<u8>)> {
        let entries = std::fs::read_dir(folder.path().join(format!("buckets/results/{number}")));
        let read = |file: std::fs::DirEntry| {
            (file.file_name().display().to_string(), std::fs::read(file.path()).expect("read"))
        };
        entries.into_iter().flatten().flatten().map(read).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_one_of_several_concurrent_or_late_outcomes_counts() {
        let folder = tempfile::tempdir().expect("a folder");
        let queue = queue(&folder);
        for number in 0..12 {
            let ticket = store_ticket(&queue, number).await;
            // Some outcomes have pieces, which the first completion deletes.
            let contents = [vec![1; 10], vec![2; (number as usize % 3) << 21], b"late".to_vec()];
            let mut outcomes = Vec::new();
            for content in &contents[..2] {
                let saved =
                    queue.save_payload(ticket.id, Body::from(content.clone()), Duration::MAX).await;
                outcomes.push(RequestOutcome::from_response(None, None, saved.expect("saved")));
            }
            outcomes.push(RequestOutcome::failure("late".into()));

            let completions =
                (0..3).map(|offset| (offset + number as usize / 3) % 3).map(async |index| {
                    (
                        index,
                        queue
                            .complete_request(&ticket, &outcomes[index], true)
                            .await
                            .expect("concluded"),
                    )
                });
            join_all(completions).await;

            let winner = queue.outcome(ticket.id).await.expect("read");
            let index = outcomes.iter().position(|it| Some(it) == winner.as_ref()).expect("one");
            let expected = [(["out", "out", "error"][index].to_owned(), contents[index].clone())];
            assert!(results(&folder, number) == expected, "request {number}");
            let listing = queue.list().await.expect("listed");
            assert_eq!(
                (listing.requests.len(), listing.notices.contains(&ticket.id)),
                (0, index < 2)
            );

            queue.store().delete(&queue.outcome_key(ticket.id)).await.expect("deleted");
            let result = queue.complete_request(&ticket, &outcomes[(index + 2) % 3], true).await;
            assert!(result == Ok(false) && results(&folder, number) == expected);
        }
    }

    #[tokio::test]
    async fn an_outcome_that_could_not_be_published_is_kept_until_the_last_attempt() {
        let folder = tempfile::tempdir().expect("a folder");
        let queue = queue(&folder);
        let success = RequestOutcome::from_response(None, None, Payload::inline(b"42"));
        for (number, is_fixed) in [(1, true), (2, false)] {
            let ticket = store_ticket(&queue, number).await;
            let output = folder.path().join(format!("buckets/results/{number}/out"));
            std::fs::create_dir_all(&output).expect("a folder in its place");
            std::fs::write(output.join("file"), "").expect("written");

            assert!(queue.complete_request(&ticket, &success, false).await.is_err());
            assert_eq!(queue.is_pending(ticket.id).await, Ok(true));
            if is_fixed {
                std::fs::remove_dir_all(&output).expect("removed");
            }

            let expired = RequestOutcome::failure("expired".into());
            assert_eq!(queue.complete_request(&ticket, &expired, true).await, Ok(false));
            let failure = std::fs::read_to_string(output.with_file_name("error")).ok();
            assert_eq!(std::fs::read(&output).ok(), is_fixed.then(|| b"42".to_vec()));
            assert_eq!(failure.is_some_and(|it| it.contains("cannot be written")), !is_fixed);
        }
    }
}
