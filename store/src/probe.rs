//! Tests whether a store can hold checkpoints: when several writers create the same key at once,
//! exactly one must succeed. Also checks that the store is encrypted under the configured key.

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::local;
use crate::nonce::nonce;
use crate::store::{Store, retry, with_retries};

/// Races per test. More races find more of the stores where two writers succeed only now and then.
const ROUNDS: usize = 3;
/// Writers per race.
const CONTENDERS: usize = 12;

/// An object that is not encrypted and contains the id of the store's key.
const MARK: &str = "encryption.json";
/// Largest size of this object.
const MARK_BYTES_MAX: u64 = 4096;
/// The current version of its format.
const MARK_VERSION: u32 = 1;

/// The content of [`MARK`].
#[derive(Serialize, Deserialize)]
struct Mark {
    version: u32,
    key_id: String,
}

impl Store {
    /// Checks that the configured key is the one that the store is encrypted under, or that there is
    /// neither. Must be called before anything is written, so that all hosts can read it.
    pub async fn check_key(&self) -> Result<(), StoreError> {
        let wrong = |problem: String| Err(self.attempt("read", MARK).encryption(problem));
        match (self.mark().await?, self.key_id()) {
            (None, None) => Ok(()),
            (Some(found), None) => {
                wrong(format!("the store is encrypted under key `{found}`, no key is configured"))
            }
            (Some(found), Some(own)) if found == own => Ok(()),
            (Some(found), Some(own)) => wrong(format!(
                "the store is encrypted under key `{found}`, the configured key is `{own}`"
            )),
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

    async fn mark(&self) -> Result<Option<String>, StoreError> {
        let bytes = match with_retries(|| self.get_bounded(MARK, MARK_BYTES_MAX)).await {
            Err(StoreError::NotFound { .. }) => return Ok(None),
            bytes => bytes?,
        };
        let unusable = |problem: String| StoreError::corrupt(MARK, problem);
        let mark: Mark = serde_json::from_slice(&bytes).map_err(|error| {
            unusable(format!("it does not contain the id of the store's key: {error}"))
        })?;
        match mark.version {
            MARK_VERSION => Ok(Some(mark.key_id)),
            found => Err(unusable(format!(
                "it has version {found}, this release knows version {MARK_VERSION}"
            ))),
        }
    }

    async fn make_mark(&self, key_id: &str) -> Result<(), StoreError> {
        let mark = Mark { version: MARK_VERSION, key_id: key_id.to_owned() };
        let bytes = serde_json::to_vec(&mark)
            .map_err(|error| StoreError::Host { path: MARK.into(), problem: error.to_string() })?;
        // Another host may write the same bytes first, which counts as success.
        let bytes = Bytes::from(bytes);
        if with_retries(|| self.put_if_absent(MARK, bytes.clone())).await? {
            return Ok(());
        }
        let found = self.mark().await?.unwrap_or_default();
        let problem = format!(
            "the store has just been encrypted under key `{found}`, the configured key is `{key_id}`"
        );
        Err(self.attempt("read", MARK).encryption(problem))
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
        for round in 0..ROUNDS {
            let key = format!("probe/{}-{round}", nonce());
            let raced = self.race(&key).await;
            let cleaned = match &raced {
                Err(error) if error.has_no_side_effects() => Ok(()),
                _ => self.delete(&key).await,
            };
            raced.and(cleaned)?;
        }
        self.check_key().await
    }

    async fn race(&self, key: &str) -> Result<(), StoreError> {
        let wrong = |problem| StoreError::Unsafe { place: self.place().clone(), problem };
        let bodies: Vec<Bytes> =
            (0..CONTENDERS).map(|i| Bytes::from(format!("{key} contender {i}"))).collect();
        // The late writer below tests that the disk can sync.
        let racing = self.unsynced();
        let writes = bodies.iter().map(|body| racing.put_if_absent(key, body.clone()));
        let outcomes: Result<Vec<bool>, StoreError> = join_all(writes).await.into_iter().collect();
        let outcomes = outcomes.map_err(|error| match error {
            // Servers without conditional writes reject them in various ways.
            StoreError::Refused { problem, .. } => wrong(format!(
                "it refuses to create an object only if absent (`If-None-Match: *`): it answered \
                 {problem}"
            )),
            other => other,
        })?;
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
