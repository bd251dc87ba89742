//! The SQLite online store. The database file is unlinked right away, so it disappears with the
//! session and a crash cannot leave a damaged file.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use api::lock;
use rusqlite::{Connection, OptionalExtension, Row};
use tokio::sync::RwLock;

use super::{MAX_INLINE_RECORDS, ScanPage};
use crate::error::{FeatureStoreError, Result, run_on_thread_if};
use crate::journal::OnlineEdit;

const SETUP_SQL: &str = "
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA cache_size = -16384;
    CREATE TABLE records (id TEXT PRIMARY KEY, entry BLOB NOT NULL) WITHOUT ROWID;";

/// An online store in SQLite. Short operations run on a runtime thread and share the outer async
/// lock. Long operations take that lock exclusively, so short ones wait asynchronously instead of
/// blocking on the inner mutex.
pub(crate) struct SqliteStore(Arc<RwLock<Mutex<Connection>>>);

fn sqlite_error(error: impl std::fmt::Display) -> FeatureStoreError {
    FeatureStoreError::SessionLost(format!(
        "the online store on the leader's disk has failed: {error}"
    ))
}

impl SqliteStore {
    pub(super) async fn create(folder: PathBuf) -> Result<Self> {
        // `true`: always do this file I/O on a separate thread.
        run_on_thread_if(true, move || -> Result<Self> {
            let path = folder.join(format!("features-{}.sqlite", store::nonce()));
            let open_result =
                Connection::open(&path).and_then(|db| db.execute_batch(SETUP_SQL).map(|()| db));
            let unlink_result = std::fs::remove_file(&path);
            let db = open_result.map_err(sqlite_error)?;
            unlink_result.map_err(sqlite_error)?;
            Ok(Self(Arc::new(RwLock::new(Mutex::new(db)))))
        })
        .await
    }

    /// Runs `work` on the database. Small operations run inline, because switching threads would
    /// take longer than they do.
    async fn with_connection<T: Send + 'static>(
        &self,
        record_count: usize,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        if record_count <= MAX_INLINE_RECORDS {
            let db = self.0.read().await;
            return work(&mut lock(&db)).map_err(sqlite_error);
        }

        let db = Arc::clone(&self.0).write_owned().await;
        run_on_thread_if(true, move || work(&mut lock(&db)).map_err(sqlite_error)).await
    }

    pub(super) async fn apply(&self, edits: Vec<OnlineEdit>) -> Result<()> {
        self.with_connection(edits.len(), move |db| {
            let transaction = db.transaction()?;
            {
                let mut upsert =
                    transaction.prepare_cached("REPLACE INTO records VALUES (?, ?)")?;
                let mut remove = transaction.prepare_cached("DELETE FROM records WHERE id = ?")?;
                for (id, entry) in edits {
                    match entry {
                        Some(entry) => upsert.execute((id, entry))?,
                        None => remove.execute([id])?,
                    };
                }
            }
            transaction.commit()
        })
        .await
    }

    pub(super) async fn get(&self, ids: Vec<String>) -> Result<Vec<Option<Vec<u8>>>> {
        self.with_connection(ids.len(), move |db| {
            let mut select = db.prepare_cached("SELECT entry FROM records WHERE id = ?")?;
            let mut results = Vec::new();
            for id in ids {
                results.push(select.query_row([id], |row| row.get::<_, Vec<u8>>(0)).optional()?);
            }
            Ok(results)
        })
        .await
    }

    pub(super) async fn scan(
        &self,
        after_id: Option<String>,
        limit: usize,
    ) -> Result<ScanPage<Vec<u8>>> {
        self.with_connection(limit, move |db| {
            let mut select = db
                .prepare_cached("SELECT id, entry FROM records WHERE id > ? ORDER BY id LIMIT ?")?;
            let read_row =
                |row: &Row<'_>| Ok((row.get::<_, String>(0)?, row.get::<_, Vec<u8>>(1)?));
            let rows = select.query_map((after_id.unwrap_or_default(), limit as i64), read_row)?;
            let results = rows.collect::<rusqlite::Result<Vec<_>>>()?;
            let cursor =
                results.last().filter(|_| results.len() == limit).map(|(id, _)| id.clone());
            Ok((results, cursor))
        })
        .await
    }
}
