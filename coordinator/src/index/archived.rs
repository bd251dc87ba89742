//! The index file for records that have left Raft. The file only mirrors the archive segments in
//! the store, so it is deleted if it is damaged or has another layout.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::lock;
use coordinator_core::filter::{Cell, Key, Predicate, Test};
use coordinator_core::kinds::KINDS;
use coordinator_core::{RecordKey, Versioned};
use rusqlite::{Connection, ErrorCode, OptionalExtension, TransactionBehavior};
use tokio::sync::watch;
use tonic::Status;
use tracing::warn;

use super::documents::{self, Dictionaries, Packed};
use super::select::Selection;
use super::table::{self, Listing};

/// Increase this whenever the tables or the meaning of a cell change.
const FORMAT: u32 = 6;
/// Free space below which no more records should be archived.
const ROOM_BYTES: u64 = 16 << 20;
/// How long a request waits for segments to load.
const LOAD_WAIT: Duration = Duration::from_secs(8);
/// Parsing a record takes longer than storing it, so parsing uses up to this many threads.
const THREADS_MAX: usize = 4;
/// The fewest records that justify an extra thread.
const SHARE_MIN: usize = if cfg!(test) { 4 } else { 256 };

const SCHEMA: &str = "
    PRAGMA page_size = 16384;
    PRAGMA synchronous = OFF;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA journal_size_limit = 16777216;
    PRAGMA wal_autocheckpoint = 1000;
    PRAGMA cache_size = -32768;
    CREATE TABLE IF NOT EXISTS progress (layout TEXT, position INTEGER);";
/// The cache is small, because the kernel caches the file and a larger cache would grow with the
/// history.
const SETTINGS: &str = "PRAGMA temp_store = MEMORY; PRAGMA cache_size = -2048;";

/// The reason that the index cannot be used.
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
    /// The reason that the next segment cannot be loaded.
    stall: Option<String>,
}

/// The index of archived records. All calls block, except [`ArchiveIndex::wait_for_position`].
#[derive(Debug)]
pub(crate) struct Archived {
    path: PathBuf,
    layout: String,
    writer: Mutex<Connection>,
    /// The connection for short reads, which must not wait behind long ones.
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

    /// Returns the position up to which segments are loaded, or 0 if none is.
    pub(crate) fn position(&self) -> u64 {
        self.progress.borrow().position
    }

    /// Atomically applies the entries between two positions. `None` deletes a record.
    pub(crate) fn load(
        &self,
        from: u64,
        to: u64,
        entries: impl IntoIterator<Item = (RecordKey, Option<Versioned>)>,
    ) -> Result<()> {
        let mut entries = Vec::from_iter(entries);
        self.with(&self.writer, |connection| {
            let db = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let found = position(&db)?;
            if found != from {
                self.progress.send_replace(Progress { position: found, stall: None });
                return Err(IndexError::Moved);
            }

            let mut dictionaries = Dictionaries::default();
            for (key, record) in &entries {
                record
                    .as_ref()
                    .map(|it| dictionaries.provide(&db, &key.kind, &it.json))
                    .transpose()?;
            }
            let prepared = prepare(&mut entries, &dictionaries);

            let mut table = table::Writer::new(&db);
            let mut documents = documents::Writer::new(&db, &dictionaries);
            for ((key, _), prepared) in entries.into_iter().zip(prepared) {
                if let Some((row, _)) = table::find(&db, &key.kind, &key.id)? {
                    table.remove(&key.kind, row)?;
                    documents.remove(row)?;
                }
                if let Some((version, listing, packed)) = prepared {
                    documents.insert(table.insert(key, version, listing)?, packed)?;
                }
            }

            table.finish()?;
            documents.finish()?;
            db.execute("UPDATE progress SET position = ?", [to.cast_signed()])?;
            db.commit()?;

            self.progress.send_replace(Progress { position: to, stall: None });
            // The writer's page cache is useful only within one batch.
            Ok(connection.execute_batch("PRAGMA shrink_memory")?)
        })
    }

    pub(crate) fn get(&self, kind: &str, id: &str) -> Result<Option<Versioned>> {
        self.with(&self.points, |db| Ok(get(db, kind, id)?))
    }

    /// Returns up to `limit` records of a kind whose ids begin with `id_prefix`, starting at the id
    /// `from`.
    pub(crate) fn list(
        &self,
        kind: &str,
        id_prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Versioned)>> {
        self.with(&self.points, |db| {
            let mut found = Vec::new();
            each(db, kind, id_prefix, from, |id, record| {
                found.push((RecordKey::new(kind, id), record));
                found.len() < limit
            })?;
            Ok(found)
        })
    }

    /// Returns the keys of up to `limit` records of any kind whose `field` (such as the parent)
    /// equals `id`.
    pub(crate) fn having(&self, field: &str, id: &str, limit: usize) -> Result<Vec<RecordKey>> {
        let predicate = Predicate::OneOf(vec![Cell { key: Key::parse(id), text: None }]);
        let test = Test { field: field.to_owned(), predicate, is_negated: false };
        self.keys(KINDS.iter().map(|kind| Selection::of(kind.name(), &test)), limit)
    }

    /// Returns the keys of up to `limit` records of a kind that ended before `cutoff_ms`, earliest
    /// first.
    pub(crate) fn ended_before(&self, kind: &str, ms: u64, limit: usize) -> Result<Vec<RecordKey>> {
        let predicate = Predicate::Compares("<", Key::Integer(ms.try_into().unwrap_or(i64::MAX)));
        let test = Test { field: "ended".to_owned(), predicate, is_negated: false };
        self.keys([Selection { order: Some("ended"), ..Selection::of(kind, &test) }], limit)
    }

    fn keys<'a>(
        &self,
        selections: impl IntoIterator<Item = Selection<'a>>,
        limit: usize,
    ) -> Result<Vec<RecordKey>> {
        self.with(&self.points, |db| {
            let (db, mut keys) = (db.transaction()?, Vec::new());
            for selection in selections {
                let places = selection.run(&db, None, limit - keys.len())?;
                keys.extend(places.into_iter().map(|it| RecordKey { kind: it.kind, id: it.id }));
            }
            Ok(keys)
        })
    }

    /// Runs a long read on a consistent snapshot that has reached at least `min_position`.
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
            // The placeholder has no tables, so reads fail if no new file can be opened.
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

    /// Records why the next segment cannot be loaded, so that waiting requests can report it.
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

/// Computes each entry's version, cells and compressed document, in parallel. Deletions give
/// `None`.
fn prepare(
    entries: &mut [(RecordKey, Option<Versioned>)],
    dictionaries: &Dictionaries,
) -> Vec<Option<(u64, Option<Listing>, Packed)>> {
    let work = |share: &mut [(RecordKey, Option<Versioned>)]| {
        let mut pack = dictionaries.packer();
        Vec::from_iter(share.iter_mut().map(|(key, record)| {
            let mut record = record.take()?;
            let listing = Listing::of(key, &mut record);
            Some((record.version, listing, pack(key, &record.json)))
        }))
    };

    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let length = entries.len().div_ceil(threads).max(SHARE_MIN);
    std::thread::scope(|scope| {
        let mut shares = entries.chunks_mut(length);
        let own = shares.next();
        let others = Vec::from_iter(shares.map(|share| scope.spawn(move || work(share))));
        let mut all = own.map(work).unwrap_or_default();
        for other in others {
            all.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        all
    })
}

fn position(db: &Connection) -> rusqlite::Result<u64> {
    db.query_row("SELECT position FROM progress", [], |found| found.get(0).map(i64::cast_unsigned))
}

pub(super) fn get(db: &Connection, kind: &str, id: &str) -> rusqlite::Result<Option<Versioned>> {
    let text = format!("{} WHERE records.kind = ? AND id = ?", documents::SELECT);
    db.prepare_cached(&text)?.query_row([kind, id], documents::read).optional()
}

/// Visits the records of a kind whose ids begin with `id_prefix`, in id order starting at `from`,
/// until `visit` returns `false`.
pub(super) fn each(
    db: &Connection,
    kind: &str,
    id_prefix: &str,
    from: &str,
    mut visit: impl FnMut(String, Versioned) -> bool,
) -> rusqlite::Result<()> {
    let text = format!("{} WHERE records.kind = ? AND id >= ? ORDER BY id", documents::SELECT);
    let mut statement = db.prepare_cached(&text)?;
    let mut rows = statement.query([kind, id_prefix.max(from)])?;
    while let Some(found) = rows.next()? {
        let id: String = found.get(3)?;
        if !id.starts_with(id_prefix) || !visit(id, documents::read(found)?) {
            break;
        }
    }
    Ok(())
}

/// Opens the file, falling back to an in-memory database so that a coordinator with a full disk can
/// still be read.
fn open(path: &Path, layout: &str) -> Result<([Connection; 3], u64)> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    // SQLite never mistakes an absolute path for a URI.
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
        db.set_prepared_statement_cache_capacity(table::STATEMENTS_MAX);
        db.execute_batch(SETTINGS).map(|()| db)
    };
    let writer = connection()?;
    writer.execute_batch(SCHEMA)?;

    let stored_layout =
        writer.query_row("SELECT layout FROM progress", [], |row| row.get::<_, String>(0));
    match stored_layout.optional()? {
        Some(stored) if stored == layout => {}
        Some(_) => return Err(IndexError::Foreign),
        // The process that created the tables was killed part-way, and may have been another
        // release.
        None if writer.table_exists(None::<&str>, "documents")? => return Err(IndexError::Foreign),
        None => {
            table::create(&writer)?;
            writer.execute_batch(documents::SCHEMA)?;
            writer.execute("INSERT INTO progress VALUES (?, 0)", [layout])?;
        }
    }

    let position = position(&writer)?;
    Ok(([writer, connection()?, connection()?], position))
}

fn remove(path: &Path) {
    for ending in ["sqlite-wal", "sqlite-shm", "sqlite"] {
        // If a file cannot be removed, opening it later reports the problem.
        let _ = std::fs::remove_file(path.with_extension(ending));
    }
}
