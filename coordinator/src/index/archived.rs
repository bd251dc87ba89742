//! The file with the records that have left Raft. It only repeats the segments in the store, so it is deleted if it is
//! damaged or has another layout.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::lock;
use coordinator_core::filter::Key;
use coordinator_core::kinds::KINDS;
use coordinator_core::{RecordKey, Versioned};
use rusqlite::{Connection, ErrorCode, OptionalExtension, TransactionBehavior, params};
use tokio::sync::watch;
use tonic::Status;
use tracing::warn;

use super::table::{self, Writer};

/// Grows with every change of the tables, or of the meaning of a cell.
const FORMAT: u32 = 5;
/// Free space below which no more records should be archived.
const ROOM_BYTES: u64 = 16 << 20;
/// Longest time that a request waits for segments.
const LOAD_WAIT: Duration = Duration::from_secs(8);

const SCHEMA: &str = "
    PRAGMA synchronous = OFF;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA journal_size_limit = 16777216;
    PRAGMA wal_autocheckpoint = 4000;
    CREATE TABLE IF NOT EXISTS documents (row INTEGER PRIMARY KEY, json BLOB);
    CREATE TABLE IF NOT EXISTS progress (layout TEXT, position INTEGER);";
/// For each connection.
const SETTINGS: &str = "PRAGMA temp_store = MEMORY; PRAGMA cache_size = -32768;";

/// Why the index cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IndexError {
    #[error("cannot use the index of the records: {0}")]
    Sql(#[from] rusqlite::Error),
    #[error("the index of the records is being built again: try again")]
    Moved,
    #[error("the index of the records was written by another release or cluster")]
    Foreign,
}

impl IndexError {
    fn is_damage(&self) -> bool {
        let damage = [ErrorCode::DatabaseCorrupt, ErrorCode::NotADatabase].map(Some);
        matches!(self, Self::Sql(error) if damage.contains(&error.sqlite_error_code()))
    }
}

impl From<IndexError> for Status {
    fn from(error: IndexError) -> Self {
        Self::unavailable(error.to_string())
    }
}

type Result<T> = std::result::Result<T, IndexError>;

#[derive(Debug, Default)]
struct Progress {
    position: u64,
    /// Why the next segment is not loaded.
    stall: Option<String>,
}

/// The archived records. All calls block, except [`Archived::reach`].
#[derive(Debug)]
pub(crate) struct Archived {
    path: PathBuf,
    layout: String,
    writer: Mutex<Connection>,
    /// For short reads, which must wait for nothing else.
    points: Mutex<Connection>,
    lists: Mutex<Connection>,
    progress: watch::Sender<Progress>,
}

impl Archived {
    pub(super) fn open(folder: &Path, cluster_id: &str) -> Result<Self> {
        let kinds: Vec<_> = KINDS.iter().map(|it| (it.name(), it.format(), it.columns())).collect();
        let (path, layout) =
            (folder.join("index.sqlite"), format!("{FORMAT} {cluster_id} {kinds:?}"));
        let (connections, position) = open(&path, &layout)?;
        let [writer, points, lists] = connections.map(Mutex::new);
        let progress = watch::Sender::new(Progress { position, stall: None });
        Ok(Self { path, layout, writer, points, lists, progress })
    }

    /// Up to where the segments are loaded; 0: none is.
    pub(crate) fn position(&self) -> u64 {
        self.progress.borrow().position
    }

    /// Applies the entries between two positions, all or none. `None` deletes a record.
    pub(crate) fn load(
        &self,
        from: u64,
        to: u64,
        entries: impl IntoIterator<Item = (RecordKey, Option<Versioned>)>,
    ) -> Result<()> {
        self.with(&self.writer, |db| {
            let db = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let found = position(&db)?;
            if found != from {
                self.progress.send_replace(Progress { position: found, stall: None });
                return Err(IndexError::Moved);
            }
            let mut writer = Writer::new(&db);
            for (key, record) in entries {
                if let Some((row, _)) = table::find(&db, &key.kind, &key.id)? {
                    writer.remove(row)?;
                    db.prepare_cached("DELETE FROM documents WHERE row = ?")?.execute([row])?;
                }
                let Some(mut record) = record else { continue };
                let row = writer.insert(&key, &mut record)?;
                let values = params![row, &*record.json];
                db.prepare_cached("INSERT INTO documents VALUES (?, ?)")?.execute(values)?;
            }
            writer.finish()?;
            db.execute("UPDATE progress SET position = ?", [to.cast_signed()])?;
            db.commit()?;
            self.progress.send_replace(Progress { position: to, stall: None });
            Ok(())
        })
    }

    pub(crate) fn get(&self, kind: &str, id: &str) -> Result<Option<Versioned>> {
        self.with(&self.points, |db| Ok(get(db, kind, id)?))
    }

    /// The first records of a kind whose ids begin with `id_prefix`.
    pub(crate) fn list(
        &self,
        kind: &str,
        id_prefix: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Versioned)>> {
        let is_long = id_prefix.is_empty() && limit == usize::MAX;
        self.with(if is_long { &self.lists } else { &self.points }, |db| {
            let mut found = Vec::new();
            each(db, kind, id_prefix, |id, record| {
                found.push((RecordKey::new(kind, id), record));
                found.len() < limit
            })?;
            Ok(found)
        })
    }

    /// Some records of any kind that have an id in a field, such as that of their parent.
    pub(crate) fn having(&self, field: &str, id: &str, limit: usize) -> Result<Vec<RecordKey>> {
        let text = "SELECT r.kind, r.id FROM fields f CROSS JOIN cells c INDEXED BY ordered ON c.field = f.field \
                    CROSS JOIN records r ON r.row = c.row WHERE f.name = ?4 AND f.kind = ?1 AND c.value = ?2 LIMIT ?3";
        let mut found = Vec::new();
        for kind in KINDS {
            let limit = sql_limit(limit - found.len());
            found.extend(
                self.keys(text, params![kind.name(), table::Stored(Key::parse(id)), limit, field])?,
            );
        }
        Ok(found)
    }

    /// The records of a kind that ended first, and before a time.
    pub(crate) fn ended_before(&self, kind: &str, ms: u64, limit: usize) -> Result<Vec<RecordKey>> {
        let text = "SELECT r.kind, r.id FROM cells c INDEXED BY ordered CROSS JOIN records r ON r.row = c.row \
                    WHERE c.field = (SELECT field FROM fields WHERE kind = ?1 AND name = 'ended') AND c.value < ?2 \
                    ORDER BY c.value LIMIT ?3";
        self.keys(text, params![kind, i64::try_from(ms).unwrap_or(i64::MAX), sql_limit(limit)])
    }

    fn keys(&self, text: &str, values: impl rusqlite::Params) -> Result<Vec<RecordKey>> {
        self.with(&self.points, |db| {
            let mut statement = db.prepare_cached(text)?;
            let key = |found: &rusqlite::Row<'_>| {
                Ok(RecordKey { kind: found.get(0)?, id: found.get(1)? })
            };
            Ok(statement.query_map(values, key)?.collect::<rusqlite::Result<_>>()?)
        })
    }

    /// For long reads. They see one state, which has at least the position `needed`.
    pub(super) fn read<T>(
        &self,
        needed: u64,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T> {
        self.with(&self.lists, |db| {
            let db = db.transaction()?;
            if position(&db)? < needed {
                return Err(IndexError::Moved);
            }
            Ok(read(&db)?)
        })
    }

    fn with<T>(
        &self,
        db: &Mutex<Connection>,
        work: impl FnOnce(&mut Connection) -> Result<T>,
    ) -> Result<T> {
        let result = work(&mut lock(db));
        if let Some(error) = result.as_ref().err().filter(|error| error.is_damage()) {
            warn!(%error, "the index is damaged, and is built again from the store");
            self.clear()?;
        }
        result
    }

    /// Forgets all records.
    pub(crate) fn clear(&self) -> Result<()> {
        let writer = lock(&self.writer);
        self.progress.send_replace(Progress::default());
        let mut all = [writer, lock(&self.lists), lock(&self.points)];
        for db in &mut all {
            // Without tables, so that reads fail if no new file can be opened.
            **db = Connection::open_in_memory()?;
        }
        remove(&self.path);
        let (connections, position) = open(&self.path, &self.layout)?;
        all.iter_mut().zip(connections).for_each(|(db, new)| **db = new);
        self.progress.send_replace(Progress { position, stall: None });
        Ok(())
    }

    /// While the disk is nearly full, records should stay in Raft, where lists find them without this file.
    pub(crate) fn has_room(&self) -> bool {
        let Some(Ok(disk)) = self.path.parent().map(nix::sys::statvfs::statvfs) else {
            return false;
        };
        u128::from(disk.blocks_available()) * u128::from(disk.fragment_size()) >= ROOM_BYTES.into()
    }

    /// Notes why the next segment cannot be loaded, for those who wait for it.
    pub(crate) fn stalls(&self, why: String) {
        self.progress.send_modify(|progress| progress.stall = Some(why));
    }

    /// Waits until the segments are loaded up to `position`.
    pub(crate) async fn reach(&self, position: u64) -> std::result::Result<(), Status> {
        let mut progress = self.progress.subscribe();
        let loaded = progress.wait_for(|progress| progress.position >= position);
        if tokio::time::timeout(LOAD_WAIT, loaded).await.is_ok() {
            return Ok(());
        }
        let progress = self.progress.borrow();
        Err(Status::unavailable(format!(
            "the leader has loaded {} of {position} segments of records that have ended: {}",
            progress.position,
            progress.stall.as_deref().unwrap_or("try again later")
        )))
    }
}

fn sql_limit(limit: usize) -> i64 {
    i64::try_from(limit).unwrap_or(-1)
}

fn position(db: &Connection) -> rusqlite::Result<u64> {
    db.query_row("SELECT position FROM progress", [], |found| found.get(0).map(i64::cast_unsigned))
}

fn versioned(found: &rusqlite::Row<'_>) -> rusqlite::Result<Versioned> {
    let json = found.get_ref(1)?.as_blob()?.into();
    Ok(Versioned { version: found.get::<_, i64>(0)?.cast_unsigned(), json })
}

pub(super) fn get(db: &Connection, kind: &str, id: &str) -> rusqlite::Result<Option<Versioned>> {
    let text =
        "SELECT version, json FROM records JOIN documents USING (row) WHERE kind = ? AND id = ?";
    db.prepare_cached(text)?.query_row([kind, id], versioned).optional()
}

/// Visits the records of a kind whose ids begin with `id_prefix`, in their order, as long as `visit` returns true.
pub(super) fn each(
    db: &Connection,
    kind: &str,
    id_prefix: &str,
    mut visit: impl FnMut(String, Versioned) -> bool,
) -> rusqlite::Result<()> {
    let text = "SELECT version, json, id FROM records JOIN documents USING (row) WHERE kind = ? AND id >= ? ORDER BY id";
    let mut statement = db.prepare_cached(text)?;
    let mut rows = statement.query([kind, id_prefix])?;
    while let Some(found) = rows.next()? {
        let id: String = found.get(2)?;
        if !id.starts_with(id_prefix) || !visit(id, versioned(found)?) {
            break;
        }
    }
    Ok(())
}

/// Opens the file, or else a database in memory: a coordinator with a full disk can still be read.
fn open(path: &Path, layout: &str) -> Result<([Connection; 3], u64)> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    // An absolute path is never taken for a URI.
    let file = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let opened = connect(&file, layout).or_else(|error| {
        if !error.is_damage() && !matches!(error, IndexError::Foreign) {
            return Err(error);
        }
        warn!(%error, "the index is built again from the store");
        remove(path);
        connect(&file, layout)
    });
    opened.or_else(|error| {
        warn!(%error, path = %path.display(), "the index is kept in memory until the next start");
        let name = format!("file:/index-{}?vfs=memdb", NUMBER.fetch_add(1, Ordering::Relaxed));
        connect(Path::new(&name), layout)
    })
}

fn connect(path: &Path, layout: &str) -> Result<([Connection; 3], u64)> {
    let connection = || {
        let db = Connection::open(path)?;
        db.execute_batch(SETTINGS).map(|()| db)
    };
    let writer = connection()?;
    writer.execute_batch(SCHEMA)?;
    let found =
        writer.query_row("SELECT layout FROM progress", [], |found| found.get::<_, String>(0));
    match found.optional()? {
        Some(found) if found == layout => {}
        Some(_) => return Err(IndexError::Foreign),
        None => {
            table::create(&writer)?;
            writer.execute("INSERT INTO progress VALUES (?, 0)", [layout])?;
        }
    }
    let position = position(&writer)?;
    Ok(([writer, connection()?, connection()?], position))
}

fn remove(path: &Path) {
    for ending in ["sqlite-wal", "sqlite-shm", "sqlite"] {
        // If a file stays, opening it reports what is wrong with it.
        let _ = std::fs::remove_file(path.with_extension(ending));
    }
}
