//! A queue in the store, and how each of its requests gets exactly one result.
//!
//! | key | content |
//! |---|---|
//! | `open/ID` | the ticket of a request that has not ended |
//! | `done/ID` | its outcome |
//! | `data/ID/…` | the pieces of large bodies |
//! | `open/ID.notice` | its notification, until all webhooks have it |
//!
//! Several processes may end a request at the same time, also one that was paused for days. Invariants:
//! - an outcome is written only if there is none, and is deleted only after its ticket. So an outcome that is read before the
//!   ticket is seen is the first one, and only that is published;
//! - the ticket is deleted after the result and the notice are written. Until then anybody can write them again, with the
//!   same content.

use std::time::Duration;

use api::config::StoreSection;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use store::objects::Objects;
use store::{Store, StoreError, with_retries};
use tracing::error;

use crate::notices::Notice;
use crate::ticket::{FORMAT, Id, Input, Outcome, Payload, Ticket};

/// The folders of a queue.
pub(crate) const OPEN: &str = "open";
pub(crate) const DONE: &str = "done";
pub(crate) const DATA: &str = "data";
/// The end of the name of a notice.
const NOTICE: &str = ".notice";
/// Largest ticket, outcome or notice.
const DOCUMENT_BYTES_MAX: u64 = 1 << 20;

/// The store and its buckets.
#[derive(Clone, Debug)]
pub struct Storage {
    pub(crate) store: Store,
    /// Where inputs and results are.
    pub objects: Objects,
}

impl Storage {
    /// Sends no request.
    pub fn open(section: &StoreSection) -> Result<Self, StoreError> {
        Ok(Self { store: Store::open(section, &section.uri)?, objects: Objects::of(section) })
    }

    /// The queue in a folder of the store.
    pub fn queue(&self, folder: String) -> Queue {
        Queue { storage: self.clone(), folder }
    }
}

/// The queue of an endpoint.
#[derive(Clone, Debug)]
pub struct Queue {
    storage: Storage,
    pub(crate) folder: String,
}

/// What has not ended, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Open {
    pub(crate) requests: Vec<Id>,
    pub(crate) notices: Vec<Id>,
}

impl Queue {
    pub(crate) fn store(&self) -> &Store {
        &self.storage.store
    }

    pub(crate) fn open(&self, id: Id) -> String {
        format!("{}/{OPEN}/{id}", self.folder)
    }

    pub(crate) fn notice(&self, id: Id) -> String {
        self.open(id) + NOTICE
    }

    pub(crate) fn data(&self, id: Id) -> String {
        format!("{}/{DATA}/{id}", self.folder)
    }

    fn done(&self, id: Id) -> String {
        format!("{}/{DONE}/{id}", self.folder)
    }

    pub(crate) async fn list(&self) -> Result<Open, StoreError> {
        let mut open = Open::default();
        for object in self.store().list(&format!("{}/{OPEN}", self.folder)).await? {
            let name = object.key.rsplit('/').next().unwrap_or_default();
            match name.strip_suffix(NOTICE) {
                Some(id) => open.notices.extend(id.parse::<Id>()),
                None => open.requests.extend(name.parse::<Id>()),
            }
        }
        Ok(open)
    }

    /// When the oldest request came that has not ended.
    pub async fn oldest_ms(&self) -> Result<Option<u64>, StoreError> {
        Ok(self.list().await?.requests.into_iter().map(Id::received_ms).min())
    }

    pub(crate) async fn put(&self, key: &str, document: &impl Serialize) -> Result<(), StoreError> {
        self.store().put(key, json!(document).to_string().into()).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<T>, StoreError> {
        let bytes = match with_retries(|| self.store().get_bounded(key, DOCUMENT_BYTES_MAX)).await {
            Err(StoreError::NotFound { .. }) => return Ok(None),
            bytes => bytes?,
        };
        serde_json::from_slice(&bytes).map_err(|error| StoreError::corrupt(key, error.to_string()))
    }

    /// Whether a request has not ended.
    pub(crate) async fn has(&self, id: Id) -> Result<bool, StoreError> {
        let key = self.open(id);
        match with_retries(|| self.store().size(&key)).await {
            Err(StoreError::NotFound { .. }) => Ok(false),
            size => size.map(|_| true),
        }
    }

    /// The ticket of a request that has not ended.
    pub async fn ticket(&self, id: Id) -> Result<Option<Ticket>, StoreError> {
        match self.get::<Ticket>(&self.open(id)).await? {
            Some(Ticket { format, .. }) if format > FORMAT => {
                let problem = format!("it has format {format}, expected at most {FORMAT}");
                Err(StoreError::corrupt(&self.open(id), problem))
            }
            ticket => Ok(ticket),
        }
    }

    /// The outcome of a request, if somebody has found one already.
    pub async fn outcome(&self, id: Id) -> Result<Option<Outcome>, StoreError> {
        self.get(&self.done(id)).await
    }

    /// Ends a request, with this outcome unless it has one. Returns whether this one counts. `is_last`: nobody tries it again,
    /// so an output that its bucket refuses becomes a failure.
    pub async fn conclude(
        &self,
        ticket: &Ticket,
        proposed: &Outcome,
        is_last: bool,
    ) -> Result<bool, StoreError> {
        let (id, store) = (ticket.id, self.store());
        let is_first =
            store.put_if_absent(&self.done(id), json!(proposed).to_string().into()).await?;
        let outcome = if is_first { Some(proposed.clone()) } else { self.outcome(id).await? };
        let Some(mut outcome) = outcome else { return Ok(false) };
        if !self.has(id).await? {
            return Ok(false);
        }
        let is_large = |payload: &Payload| matches!(payload, Payload::Pieces { .. });
        let has_pieces = matches!(&ticket.input, Input::Sent(input) if is_large(input))
            || is_large(&outcome.body)
            || is_large(&proposed.body);
        match self.publish(ticket, &outcome).await {
            Err(error) if is_last && !error.is_retryable() => {
                outcome = Outcome::failure(format!("its result cannot be written: {error}"));
                if let Err(error) = self.publish(ticket, &outcome).await {
                    error!(endpoint = ticket.endpoint, %id, %error, "a request ends without a result");
                }
            }
            published => published?,
        }
        if let Some(notice) = Notice::of(ticket, &outcome) {
            self.put(&self.notice(id), &notice).await?;
        }
        store.delete(&self.open(id)).await?;
        if has_pieces {
            self.discard(id).await;
        }
        Ok(is_first)
    }

    async fn publish(&self, ticket: &Ticket, outcome: &Outcome) -> Result<(), StoreError> {
        let uri = if outcome.reason.is_some() { &ticket.failure } else { &ticket.output };
        let (objects, (_, content)) = (&self.storage.objects, self.read(ticket.id, &outcome.body)?);
        match objects.put(uri, outcome.content_type.as_deref(), content).await {
            // Somebody else has published it, and deleted the pieces.
            Err(missing @ StoreError::NotFound { .. }) => match objects.open(uri).await {
                Err(error) if error.is_not_found() => Err(missing),
                opened => opened.map(drop),
            },
            written => written,
        }
    }

    /// Deletes the pieces of a request that has ended or was refused. The leader finds those that stay.
    pub(crate) async fn discard(&self, id: Id) {
        let _ = self.store().delete_below(&self.data(id), |_| false).await;
    }
}

/// The shortest time between two listings. Each costs money on S3, and a long one takes much processor time.
pub(crate) fn pause(queue: &Queue, took: Duration) -> Duration {
    let least = if queue.store().folder().is_some() { 250 } else { 1_000 };
    (took * 10).clamp(Duration::from_millis(least), Duration::from_secs(30))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use api::spec::serving::Topics;
    use axum::body::Body;
    use futures::future::join_all;

    use super::*;

    fn queue(folder: &tempfile::TempDir) -> Queue {
        let uri = format!("file://{}", folder.path().display());
        let storage = Storage::open(&StoreSection { uri, ..StoreSection::default() });
        storage.expect("a store").queue("queues/test/echo-1".into())
    }

    async fn accepted(queue: &Queue, number: u64) -> Ticket {
        let ticket = Ticket {
            format: FORMAT,
            id: Id::new(number, 60, number),
            version: 0,
            endpoint: "echo".into(),
            region: None,
            headers: [].into(),
            input: Input::Sent(Payload::inline(b"")),
            timeout_seconds: 1,
            output: format!("s3://results/{number}/out"),
            failure: format!("s3://results/{number}/error"),
            topics: Topics { success: Some("good".into()), ..Topics::default() },
        };
        queue.put(&queue.open(ticket.id), &ticket).await.expect("stored");
        ticket
    }

    /// The names and contents of the results of a request.
    fn results(folder: &tempfile::TempDir, number: u64) -> Vec<(String, Vec<u8>)> {
        let found = std::fs::read_dir(folder.path().join(format!("buckets/results/{number}")));
        let read = |file: std::fs::DirEntry| {
            (file.file_name().display().to_string(), std::fs::read(file.path()).expect("read"))
        };
        found.into_iter().flatten().flatten().map(read).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn of_several_outcomes_at_once_or_much_later_only_one_counts() {
        let folder = tempfile::tempdir().expect("a folder");
        let queue = queue(&folder);
        for number in 0..12 {
            let ticket = accepted(&queue, number).await;
            // Some of them have pieces, which the first to finish deletes.
            let contents = [vec![1; 10], vec![2; (number as usize % 3) << 21], b"late".to_vec()];
            let mut outcomes = Vec::new();
            for content in &contents[..2] {
                let saved = queue.save(ticket.id, Body::from(content.clone()), Duration::MAX).await;
                outcomes.push(Outcome::answer(None, None, saved.expect("saved")));
            }
            outcomes.push(Outcome::failure("late".into()));
            let ends = (0..3).map(|turn| (turn + number as usize / 3) % 3).map(async |place| {
                (place, queue.conclude(&ticket, &outcomes[place], true).await.expect("concluded"))
            });
            join_all(ends).await;
            let counted = queue.outcome(ticket.id).await.expect("read");
            let place = outcomes.iter().position(|it| Some(it) == counted.as_ref()).expect("one");
            let expected = [(["out", "out", "error"][place].to_owned(), contents[place].clone())];
            assert!(results(&folder, number) == expected, "request {number}");
            let open = queue.list().await.expect("listed");
            assert_eq!((open.requests.len(), open.notices.contains(&ticket.id)), (0, place < 2));

            queue.store().delete(&queue.done(ticket.id)).await.expect("deleted");
            let counts = queue.conclude(&ticket, &outcomes[(place + 2) % 3], true).await;
            assert!(counts == Ok(false) && results(&folder, number) == expected);
        }
    }

    #[tokio::test]
    async fn an_outcome_that_could_not_be_published_is_kept_until_the_last_attempt() {
        let folder = tempfile::tempdir().expect("a folder");
        let queue = queue(&folder);
        let answer = Outcome::answer(None, None, Payload::inline(b"42"));
        for (number, is_mended) in [(1, true), (2, false)] {
            let ticket = accepted(&queue, number).await;
            let output = folder.path().join(format!("buckets/results/{number}/out"));
            std::fs::create_dir_all(&output).expect("a folder in its place");
            std::fs::write(output.join("file"), "").expect("written");
            assert!(queue.conclude(&ticket, &answer, false).await.is_err());
            assert_eq!(queue.has(ticket.id).await, Ok(true));
            if is_mended {
                std::fs::remove_dir_all(&output).expect("removed");
            }
            let expired = Outcome::failure("expired".into());
            assert_eq!(queue.conclude(&ticket, &expired, true).await, Ok(false));
            let failure = std::fs::read_to_string(output.with_file_name("error")).ok();
            assert_eq!(std::fs::read(&output).ok(), is_mended.then(|| b"42".to_vec()));
            assert_eq!(failure.is_some_and(|it| it.contains("cannot be written")), !is_mended);
        }
    }
}
