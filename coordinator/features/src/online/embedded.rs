//! The SQLite online store. The database file is unlinked right away, so it disappears with the
//! session and a crash cannot leave a damaged file.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use api::lock;
use rusqlite::{Connection, OptionalExtension, Row};
use tokio::sync::RwLock;

use super::{Page, SHORT_RECORDS};
use crate::error::{Error, Result, compute};
use crate::journal::Edit;

const SETUP: &str = "
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA cache_size = -16384;
    CREATE TABLE records (id TEXT PRIMARY KEY, entry BLOB NOT NULL) WITHOUT ROWID;";

/// Long operations hold the outer lock exclusively, so the inner mutex never blocks a runtime
/// thread for long.
pub(crate) struct Embedded(Arc<RwLock<Mutex<Connection>>>);

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Lost(format!("the online store on the leader's disk has failed: {error}"))
}

impl Embedded {
    pub(super) async fn create(folder: PathBuf) -> Result<Self> {
        compute(true, move || -> Result<Self> {
            let path = folder.join(format!("features-{}.sqlite", store::nonce()));
            let opened =
                Connection::open(&path).and_then(|db| db.execute_batch(SETUP).map(|()| db));
            let removed = std::fs::remove_file(&path);
            let db = opened.map_err(failed)?;
            removed.map_err(failed)?;
            Ok(Self(Arc::new(RwLock::new(Mutex::new(db)))))
        })
        .await
    }

    /// Runs `work` on the database. Small operations run inline, because switching threads would
    /// take longer than they do.
    async fn run<T: Send + 'static>(
        &self,
        records: usize,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        if records <= SHORT_RECORDS {
            let db = self.0.read().await;
            return work(&mut lock(&db)).map_err(failed);
        }

        let db = Arc::clone(&self.0).write_owned().await;
        compute(true, move || work(&mut lock(&db)).map_err(failed)).await
    }

    pub(super) async fn apply(&self, edits: Vec<Edit>) -> Result<()> {
        self.run(edits.len(), move |db| {
            let all = db.transaction()?;
            {
                let mut set = all.prepare_cached("REPLACE INTO records VALUES (?, ?)")?;
                let mut remove = all.prepare_cached("DELETE FROM records WHERE id = ?")?;
                for (id, entry) in edits {
                    match entry {
                        Some(entry) => set.execute((id, entry))?,
                        None => remove.execute([id])?,
                    };
                }
            }
            all.commit()
        })
        .await
    }

    pub(super) async fn get(&self, ids: Vec<String>) -> Result<Vec<Option<Vec<u8>>>> {
        self.run(ids.len(), move |db| {
            let mut select = db.prepare_cached("SELECT entry FROM records WHERE id = ?")?;
            let mut found = Vec::new();
            for id in ids {
                found.push(select.query_row([id], |row| row.get::<_, Vec<u8>>(0)).optional()?);
            }
            Ok(found)
        })
        .await
    }

    pub(super) async fn scan(&self, after: Option<String>, limit: usize) -> Result<Page<Vec<u8>>> {
        self.run(limit, move |db| {
            let mut select = db
                .prepare_cached("SELECT id, entry FROM records WHERE id > ? ORDER BY id LIMIT ?")?;
            let pair = |row: &Row<'_>| Ok((row.get::<_, String>(0)?, row.get::<_, Vec<u8>>(1)?));
            let rows = select.query_map((after.unwrap_or_default(), limit as i64), pair)?;
            let found = rows.collect::<rusqlite::Result<Vec<_>>>()?;
            let cursor = found.last().filter(|_| found.len() == limit).map(|(id, _)| id.clone());
            Ok((found, cursor))
        })
        .await
    }
}
