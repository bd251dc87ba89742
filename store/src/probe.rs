//! Tests whether a store can hold checkpoints: when several writers create the same key at once,
//! exactly one must succeed. Also checks that the store is encrypted under the configured key.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::encryption::keyring::{FORMER_MAX, Keyring, MARK, Mark};
use crate::encryption::sealing::SealError;
use crate::error::StoreError;
use crate::local;
use crate::nonce::nonce;
use crate::store::{Store, retry, with_retries};

/// Races per test. More races find more of the stores where two writers succeed only now and then.
const RACES: usize = 3;
/// Writers per race.
const CONTENDERS: usize = 12;
/// The next race begins after this time, even if writers still wait: SeaweedFS answers only one of them per second.
const HEAD_START: Duration = Duration::from_secs(1);
/// A test that takes longer says what it waits for.
const QUIET: Duration = Duration::from_secs(5);

/// Largest size of [`MARK`].
const MARK_BYTES_MAX: u64 = 4096 + 64 * FORMER_MAX as u64;

impl Store {
    /// Checks that the configured key is the one that the store is encrypted under, or that there is
    /// neither. Must be called before anything is written, so that all hosts can read it.
    pub async fn check_key(&self) -> Result<(), StoreError> {
        let wrong = |problem: String| Err(self.attempt("read", MARK).encryption(problem));
        match (self.mark().await?, &self.keys) {
            (None, None) => Ok(()),
            (Some(Mark { key_id, .. }), None) => {
                wrong(format!("the store is encrypted under key `{key_id}`, no key is configured"))
            }
            (Some(mark), Some(own)) => own.follow(&mark).or_else(wrong),
            (None, Some(own)) => {
                if self.list_any("jobs").await? {
                    return wrong(
                        "a key is configured, but the store holds jobs that are not encrypted: use an \
                         empty folder or prefix for an encrypted store; if these jobs are encrypted, \
                         the object `encryption.json` is missing: restore it from a backup"
                            .into(),
                    );
                }
                self.make_mark(own).await
            }
        }
    }

    /// The same, but only once per process, and repeated as patiently as the write that follows. If the
    /// store does not answer, that is no error here, because the process may hold the only copy of a
    /// job's state: the write either succeeds or fails itself, and the next one checks again.
    pub async fn check_key_once(&self) -> Result<(), StoreError> {
        let check = || retry(self.patience, || self.check_key());
        match self.key_checked.get_or_try_init(check).await {
            Ok(()) => Ok(()),
            Err(error) if error.is_key_mistake() || matches!(error, StoreError::Corrupt { .. }) => {
                Err(error)
            }
            Err(error) => {
                tracing::warn!(%error, "the store does not say under which key it is encrypted");
                Ok(())
            }
        }
    }

    async fn mark(&self) -> Result<Option<Mark>, StoreError> {
        let bytes = match with_retries(|| self.get_bounded(MARK, MARK_BYTES_MAX)).await {
            Err(StoreError::NotFound { .. }) => return Ok(None),
            bytes => bytes?,
        };
        let unusable = |problem: String| StoreError::corrupt(MARK, problem);
        let mark: Mark = serde_json::from_slice(&bytes).map_err(|error| {
            unusable(format!("it does not contain the id of the store's key: {error}"))
        })?;
        match mark.version {
            1..=Mark::VERSION => Ok(Some(mark)),
            found => Err(unusable(format!(
                "it has version {found}, this release knows versions 1 to {}",
                Mark::VERSION
            ))),
        }
    }

    async fn make_mark(&self, keys: &Keyring) -> Result<(), StoreError> {
        let bytes = self.encode(Mark::new(&keys.current(), &[]))?;
        // Another host may write the same bytes first, which counts as success.
        if with_retries(|| self.put_if_absent(MARK, bytes.clone())).await? {
            return Ok(());
        }
        let found = self.mark().await?.ok_or_else(|| "it was deleted".to_owned());
        let followed = found.and_then(|mark| keys.follow(&mark));
        followed.map_err(|problem| self.attempt("read", MARK).encryption(problem))
    }

    pub(crate) fn encode(&self, mark: Result<Mark, SealError>) -> Result<Bytes, StoreError> {
        let mark = mark.map_err(|error| self.attempt("write", MARK).failed(error.into()))?;
        Ok(serde_json::to_vec(&mark).unwrap_or_default().into())
    }

    /// Tests the store with objects under `probe/`, and checks the encryption key. Wrong credentials
    /// and a missing bucket are reported, too. In a folder it also removes files that killed writers
    /// have left.
    pub async fn probe(&self) -> Result<(), StoreError> {
        if let Some(folder) = self.folder() {
            let folder = folder.to_owned();
            let cleaned = tokio::task::spawn_blocking(move || local::clean_old(&folder)).await;
            if let Err(error) = cleaned {
                tracing::warn!(%error, "cleaning the store was interrupted");
            }
        }
        let mut races = Box::pin(self.races());
        match timeout(QUIET, &mut races).await {
            Ok(outcome) => outcome?,
            Err(_) => {
                let place = self.place();
                tracing::warn!(
                    "{place} is slow or does not answer; still testing whether it can hold checkpoints"
                );
                races.await?;
            }
        }
        self.check_key().await
    }

    /// One after another, because writers that reuse connections arrive closer together. Each that has begun also ends.
    async fn races(&self) -> Result<(), StoreError> {
        let (mut running, mut outcome) = (FuturesUnordered::new(), Ok(()));
        for race in 0..RACES {
            running.push(async move {
                let key = format!("probe/{}-{race}", nonce());
                let raced = self.race(&key).await;
                let cleaned = match &raced {
                    Err(error) if error.has_no_side_effects() => Ok(()),
                    _ => self.delete(&key).await,
                };
                raced.and(cleaned)
            });
            if let Ok(Some(Err(error))) = timeout(HEAD_START, running.next()).await {
                outcome = Err(error);
                break;
            }
        }
        while let Some(ended) = running.next().await {
            outcome = outcome.and(ended);
        }
        outcome
    }

    async fn race(&self, key: &str) -> Result<(), StoreError> {
        let wrong = |problem| StoreError::Unsafe { place: self.place().clone(), problem };
        let bodies: Vec<Bytes> =
            (0..CONTENDERS).map(|i| Bytes::from(format!("{key} contender {i}"))).collect();
        // The late writer below tests that the disk can sync.
        let racing = self.unsynced();
        let writes = bodies.iter().map(|body| racing.put_if_absent(key, body.clone()));
        let outcomes: Result<Vec<bool>, StoreError> = join_all(writes).await.into_iter().collect();
        let outcomes = match outcomes {
            // Servers without conditional writes reject them in various ways.
            Err(StoreError::Refused { problem, .. }) => {
                let refused = match racing.put(key, bodies[0].clone()).await {
                    Ok(()) => "to create an object only if absent (`If-None-Match: *`)",
                    Err(_) => "every write, so check the uri and the `endpoint` first",
                };
                return Err(wrong(format!("it refuses {refused}: it answered {problem}")));
            }
            outcomes => outcomes?,
        };
        let winners: Vec<usize> = (0..CONTENDERS).filter(|index| outcomes[*index]).collect();
        let [winner] = winners[..] else {
            return Err(wrong(format!(
                "{} of {CONTENDERS} writers that created one object at once were told that they \
                 succeeded, expected exactly one (put-if-absent, `If-None-Match: *`)",
                winners.len()
            )));
        };
        if self.get(key).await? != bodies[winner] {
            return Err(wrong("it holds another object than that of the successful writer".into()));
        }
        if self.put_if_absent(key, Bytes::from(format!("{key} late"))).await? {
            return Err(wrong("a second writer could create an object that existed".into()));
        }
        Ok(())
    }
}
