//! One feature group's online store: a map from ids to records. The store is only a copy of the
//! journal, so it is reopened after any error.

mod embedded;
mod resp;
mod valkey;

use self::embedded::Embedded;
pub use self::resp::ValkeyAddress;
use self::valkey::Valkey;
use crate::error::{Error, Result};
use crate::journal::{Edit, Entry, unpack};
use crate::options::Options;
use crate::schema::Schema;

/// Records with their ids, and the cursor for the next page.
type Page<T> = (Vec<(String, T)>, Option<String>);

pub(crate) enum Online {
    Embedded(Embedded),
    Valkey(Valkey),
}

fn server<'a>(options: &'a Options, schema: &Schema) -> Option<&'a ValkeyAddress> {
    options.valkey.as_ref().filter(|_| schema.group.spec.online)
}

impl Online {
    /// Opens the store, and also returns the journal position that it has reached. If that is 0,
    /// the caller must clear the store.
    pub(crate) async fn open(options: &Options, schema: &Schema) -> Result<(Self, u64)> {
        let Some(address) = server(options, schema) else {
            return Ok((Self::Embedded(Embedded::create(options.folder.clone()).await?), 0));
        };
        let valkey = Valkey::new(address.clone(), &schema.folder());
        let position = valkey.claim().await?;
        Ok((Self::Valkey(valkey), position))
    }

    pub(crate) async fn erase(options: &Options, schema: &Schema) -> Result<()> {
        match server(options, schema) {
            Some(address) => Valkey::new(address.clone(), &schema.folder()).erase().await,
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
    pub(crate) async fn apply(&self, edits: Vec<Edit>, position: u64) -> Result<()> {
        match self {
            Self::Embedded(_) if edits.is_empty() => Ok(()),
            Self::Embedded(embedded) => embedded.apply(edits).await,
            Self::Valkey(valkey) => valkey.apply(edits, position).await,
        }
    }

    pub(crate) async fn get(&self, ids: Vec<String>) -> Result<Vec<Option<Entry>>> {
        let found = match self {
            Self::Embedded(embedded) => embedded.get(ids).await?,
            Self::Valkey(valkey) => valkey.get(ids).await?,
        };
        found.iter().map(|bytes| bytes.as_deref().map(entry).transpose()).collect()
    }

    /// Returns one page of records. A full scan includes every record that exists throughout the
    /// scan.
    pub(crate) async fn scan(&self, cursor: Option<String>, limit: usize) -> Result<Page<Entry>> {
        let (found, cursor) = match self {
            Self::Embedded(embedded) => embedded.scan(cursor, limit).await?,
            Self::Valkey(valkey) => valkey.scan(cursor, limit).await?,
        };
        let found = found.into_iter().map(|(id, bytes)| entry(&bytes).map(|entry| (id, entry)));
        Ok((found.collect::<Result<_>>()?, cursor))
    }
}

fn entry(bytes: &[u8]) -> Result<Entry> {
    unpack(bytes).ok_or_else(|| Error::Lost("a record in the online store is damaged".into()))
}

/// Work on more records than this runs on a separate thread.
pub(crate) const SHORT_RECORDS: usize = 32;
