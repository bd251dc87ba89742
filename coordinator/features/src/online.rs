//! A feature group's online store: a map from ids to records. It can be rebuilt from the group's
//! journal (its write log in the object store), so any error is handled by reopening it.

mod connection;
mod embedded;
mod valkey;

pub use self::connection::ValkeyAddress;
use self::embedded::SqliteStore;
use self::valkey::ValkeyStore;
use crate::error::{FeatureStoreError, Result};
use crate::journal::{FeatureRecord, OnlineEdit, from_bincode};
use crate::options::FeatureStoreConfig;
use crate::schema::GroupSchema;

/// Records with their ids, and the cursor for the next page.
type ScanPage<T> = (Vec<(String, T)>, Option<String>);

pub(crate) enum OnlineStore {
    Embedded(SqliteStore),
    Valkey(ValkeyStore),
}

fn valkey_address<'a>(
    config: &'a FeatureStoreConfig,
    schema: &GroupSchema,
) -> Option<&'a ValkeyAddress> {
    config.valkey.as_ref().filter(|_| schema.group.spec.online)
}

impl OnlineStore {
    /// Opens the store, and also returns the journal position that it has reached. If that is 0,
    /// the caller must clear the store.
    pub(crate) async fn open(
        config: &FeatureStoreConfig,
        schema: &GroupSchema,
    ) -> Result<(Self, u64)> {
        let Some(address) = valkey_address(config, schema) else {
            return Ok((Self::Embedded(SqliteStore::create(config.folder.clone()).await?), 0));
        };
        let valkey = ValkeyStore::new(address.clone(), &schema.folder());
        let position = valkey.claim().await?;
        Ok((Self::Valkey(valkey), position))
    }

    pub(crate) async fn erase(config: &FeatureStoreConfig, schema: &GroupSchema) -> Result<()> {
        match valkey_address(config, schema) {
            Some(address) => ValkeyStore::new(address.clone(), &schema.folder()).erase().await,
            None => Ok(()),
        }
    }

    /// Empties a store that was just opened.
    pub(crate) async fn clear(&self) -> Result<()> {
        match self {
            Self::Embedded(_) => Ok(()),
            Self::Valkey(valkey) => valkey.clear().await,
        }
    }

    /// Applies all edits atomically, and advances the store to `position`.
    pub(crate) async fn apply(&self, edits: Vec<OnlineEdit>, position: u64) -> Result<()> {
        match self {
            Self::Embedded(_) if edits.is_empty() => Ok(()),
            Self::Embedded(embedded) => embedded.apply(edits).await,
            Self::Valkey(valkey) => valkey.apply(edits, position).await,
        }
    }

    pub(crate) async fn get(&self, ids: Vec<String>) -> Result<Vec<Option<FeatureRecord>>> {
        let records = match self {
            Self::Embedded(embedded) => embedded.get(ids).await?,
            Self::Valkey(valkey) => valkey.get(ids).await?,
        };
        records.iter().map(|bytes| bytes.as_deref().map(decode_record).transpose()).collect()
    }

    /// Returns one page of records. A full scan includes every record that exists throughout the
    /// scan.
    pub(crate) async fn scan(
        &self,
        cursor: Option<String>,
        limit: usize,
    ) -> Result<ScanPage<FeatureRecord>> {
        let (records, cursor) = match self {
            Self::Embedded(embedded) => embedded.scan(cursor, limit).await?,
            Self::Valkey(valkey) => valkey.scan(cursor, limit).await?,
        };
        let records =
            records.into_iter().map(|(id, bytes)| decode_record(&bytes).map(|entry| (id, entry)));
        Ok((records.collect::<Result<_>>()?, cursor))
    }
}

fn decode_record(bytes: &[u8]) -> Result<FeatureRecord> {
    from_bincode(bytes).ok_or_else(|| {
        FeatureStoreError::SessionLost("a record in the online store is damaged".into())
    })
}

/// Work on more records than this runs on a separate thread.
pub(crate) const MAX_INLINE_RECORDS: usize = 32;
