//! Tests whether a store can hold checkpoints: when several writers create the same key at once,
//! exactly one must succeed. Also checks that the store is encrypted under the configured key.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::encryption::keyring::{ENCRYPTION_MARKER, EncryptionMarker, Keyring, MAX_PREVIOUS_KEYS};
use crate::encryption::sealing::EncryptionError;
use crate::error::StoreError;
use crate::local;
use crate::nonce::nonce;
use crate::store::{Store, retry_for, with_retries};

/// Races per probe. In a race, several writers try to create the same key. Repeating it helps to
/// catch stores that only occasionally let two writers succeed.
const RACE_COUNT: usize = 3;
/// Writers per race.
const WRITERS_PER_RACE: usize = 12;
/// The next race starts after this long even if writers are still waiting, because SeaweedFS
/// responds to only one of these writers per second.
const RACE_INTERVAL: Duration = Duration::from_secs(1);
/// A probe that takes longer than this logs what it is waiting for.
const SLOW_WARNING_DELAY: Duration = Duration::from_secs(5);

/// Maximum size of [`ENCRYPTION_MARKER`].
const MAX_MARKER_BYTES: u64 = 4096 + 64 * MAX_PREVIOUS_KEYS as u64;

impl Store {
    /// Checks that the configured key matches the store's, or that neither exists. Must be called
    /// before the first write, so that all hosts can read what is written.
    pub async fn check_encryption_key(&self) -> Result<(), StoreError> {
        let key_error = |problem: String| {
            Err(self.error_context("read", ENCRYPTION_MARKER).encryption_error(problem))
        };
        match (self.read_encryption_marker().await?, &self.keyring) {
            (None, None) => Ok(()),
            (Some(EncryptionMarker { key_id, .. }), None) => key_error(format!(
                "the store is encrypted under key `{key_id}`, no key is configured"
            )),
            (Some(marker), Some(keyring)) => keyring.apply_marker(&marker).or_else(key_error),
            (None, Some(keyring)) => {
                if self.has_objects("jobs").await? {
                    return key_error(
                        "a key is configured, but the store contains jobs that are not encrypted: \
                         use an empty folder or prefix for an encrypted store; if these jobs are \
                         encrypted, the object `encryption.json` is missing: restore it from a \
                         backup"
                            .into(),
                    );
                }
                self.create_encryption_marker(keyring).await
            }
        }
    }

    /// Checks the key once per process, retrying for as long as the following write would.
    ///
    /// An unreachable store is not an error here. This process may hold the only copy of a job's
    /// state, so it must still attempt the write. The next write checks the key again.
    pub async fn check_encryption_key_once(&self) -> Result<(), StoreError> {
        let check = || retry_for(self.retry_window, || self.check_encryption_key());
        match self.key_checked.get_or_try_init(check).await {
            Ok(()) => Ok(()),
            Err(error)
                if error.is_encryption_key_error()
                    || matches!(error, StoreError::Corrupt { .. }) =>
            {
                Err(error)
            }
            Err(error) => {
                tracing::warn!(%error, "the store does not say under which key it is encrypted");
                Ok(())
            }
        }
    }

    async fn read_encryption_marker(&self) -> Result<Option<EncryptionMarker>, StoreError> {
        let bytes =
            match with_retries(|| self.get_bounded(ENCRYPTION_MARKER, MAX_MARKER_BYTES)).await {
                Err(StoreError::NotFound { .. }) => return Ok(None),
                bytes => bytes?,
            };

        let corrupt_error = |problem: String| StoreError::corrupt(ENCRYPTION_MARKER, problem);
        let marker: EncryptionMarker = serde_json::from_slice(&bytes).map_err(|error| {
            corrupt_error(format!("it does not contain the id of the store's key: {error}"))
        })?;

        match marker.version {
            1..=EncryptionMarker::VERSION => Ok(Some(marker)),
            version => Err(corrupt_error(format!(
                "it has version {version}, but this release supports versions 1 to {}",
                EncryptionMarker::VERSION
            ))),
        }
    }

    async fn create_encryption_marker(&self, keyring: &Keyring) -> Result<(), StoreError> {
        let bytes = self.encode_marker(EncryptionMarker::new(&keyring.current_key(), &[]))?;
        // Another host may write the same bytes first, which counts as success.
        if with_retries(|| self.put_if_absent(ENCRYPTION_MARKER, bytes.clone())).await? {
            return Ok(());
        }

        let existing_marker =
            self.read_encryption_marker().await?.ok_or_else(|| "it was deleted".to_owned());
        let result = existing_marker.and_then(|marker| keyring.apply_marker(&marker));
        result.map_err(|problem| {
            self.error_context("read", ENCRYPTION_MARKER).encryption_error(problem)
        })
    }

    pub(crate) fn encode_marker(
        &self,
        marker: Result<EncryptionMarker, EncryptionError>,
    ) -> Result<Bytes, StoreError> {
        let marker = marker.map_err(|error| {
            self.error_context("write", ENCRYPTION_MARKER).convert_error(error.into())
        })?;
        Ok(serde_json::to_vec(&marker).unwrap_or_default().into())
    }

    /// Tests the store with objects under `probe/` and checks the encryption key. This also
    /// surfaces wrong credentials and a missing bucket. In a local store, it removes files left by
    /// killed writers.
    pub async fn probe(&self) -> Result<(), StoreError> {
        if let Some(folder) = self.folder() {
            let folder = folder.to_owned();
            let cleanup_result =
                tokio::task::spawn_blocking(move || local::remove_old_staging_files(&folder)).await;
            if let Err(error) = cleanup_result {
                tracing::warn!(%error, "cleaning the store was interrupted");
            }
        }

        let mut races = Box::pin(self.run_races());
        match timeout(SLOW_WARNING_DELAY, &mut races).await {
            Ok(outcome) => outcome?,
            Err(_) => {
                let location = self.location();
                tracing::warn!(
                    "{location} is slow or does not respond; still testing whether it can hold checkpoints"
                );
                races.await?;
            }
        }

        self.check_encryption_key().await
    }

    /// Runs the races one after another. Later races reuse connections, so their writes arrive
    /// closer together and are more likely to collide. Every race that starts is awaited.
    async fn run_races(&self) -> Result<(), StoreError> {
        let mut running_races = FuturesUnordered::new();
        let mut outcome = Ok(());
        for race_index in 0..RACE_COUNT {
            running_races.push(async move {
                let key = format!("probe/{}-{race_index}", nonce());
                let race_result = self.run_race(&key).await;
                let cleanup_result = match &race_result {
                    Err(error) if error.has_no_side_effects() => Ok(()),
                    _ => self.delete(&key).await,
                };
                race_result.and(cleanup_result)
            });
            if let Ok(Some(Err(error))) = timeout(RACE_INTERVAL, running_races.next()).await {
                outcome = Err(error);
                break;
            }
        }

        while let Some(result) = running_races.next().await {
            outcome = outcome.and(result);
        }
        outcome
    }

    async fn run_race(&self, key: &str) -> Result<(), StoreError> {
        let unsafe_store_error =
            |problem| StoreError::Unsafe { location: self.location().clone(), problem };
        let bodies: Vec<Bytes> =
            (0..WRITERS_PER_RACE).map(|i| Bytes::from(format!("{key} contender {i}"))).collect();

        // Skip fsync for the race. The last write in this function uses fsync, and so tests that
        // the disk supports it.
        let unsynced_store = self.without_fsync();
        let writes = bodies.iter().map(|body| unsynced_store.put_if_absent(key, body.clone()));
        let outcomes: Result<Vec<bool>, StoreError> = join_all(writes).await.into_iter().collect();
        let outcomes = match outcomes {
            // Servers without conditional writes reject them in various ways.
            Err(StoreError::Rejected { problem, .. }) => {
                let rejected_operation = match unsynced_store.put(key, bodies[0].clone()).await {
                    Ok(()) => "to create an object only if absent (`If-None-Match: *`)",
                    Err(_) => "every write, so check the uri and the `endpoint` first",
                };
                return Err(unsafe_store_error(format!(
                    "it refuses {rejected_operation}: it responded {problem}"
                )));
            }
            outcomes => outcomes?,
        };

        let winners: Vec<usize> = (0..WRITERS_PER_RACE).filter(|index| outcomes[*index]).collect();
        let [winner] = winners[..] else {
            return Err(unsafe_store_error(format!(
                "{} of {WRITERS_PER_RACE} writers that created the same object concurrently were \
                 told that they succeeded, expected exactly one (put-if-absent, `If-None-Match: \
                 *`)",
                winners.len()
            )));
        };

        if self.get(key).await? != bodies[winner] {
            return Err(unsafe_store_error(
                "the stored object differs from what the successful writer wrote".into(),
            ));
        }
        if self.put_if_absent(key, Bytes::from(format!("{key} late"))).await? {
            return Err(unsafe_store_error(
                "a second writer could create an object that already existed".into(),
            ));
        }
        Ok(())
    }
}
