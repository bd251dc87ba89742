//! The index file for records that have left Raft. The file only mirrors the archive segments in
//! the store, so it is deleted if it is damaged or has another layout.
//!
//! The index's *position* is the number of the last archive batch that it has loaded. A *cell* is
//! an indexed field value.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::lock;
use coordinator_core::filter::{Cell, CellKey, FieldFilter, Predicate};
use coordinator_core::kinds::KINDS;
use coordinator_core::migrate::migrate_templates;
use coordinator_core::{RecordKey, VersionedRecord};
use rusqlite::{Connection, ErrorCode, OptionalExtension, TransactionBehavior};
use tokio::sync::watch;
use tonic::Status;
use tracing::warn;

use super::documents::{self, BatchDictionaries, StoredDocument};
use super::select::RecordSelection;
use super::table::{self, EncodedCells};

/// Increase this whenever the tables, the meaning of a cell or the migration of records change.
const INDEX_FORMAT: u32 = 7;
/// Free space below which no more records should be archived.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// How long a request waits for segments to load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(8);
/// Parsing a record takes longer than storing it, so parsing uses up to this many threads.
const MAX_THREADS: usize = 4;
/// Minimum number of records that justifies an extra thread.
const MIN_RECORDS_PER_THREAD: usize = if cfg!(test) { 4 } else { 256 };

const SCHEMA: &str = "
    PRAGMA page_size = 16384;
    PRAGMA synchronous = OFF;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA journal_size_limit = 16777216;
    PRAGMA wal_autocheckpoint = 1000;
    PRAGMA cache_size = -32768;
    CREATE TABLE IF NOT EXISTS progress (layout TEXT, position INTEGER);";
/// Settings for every connection. SQLite's page cache is kept small, because the kernel already
/// caches the file, and memory use should not grow with the archive.
const CONNECTION_PRAGMAS: &str = "PRAGMA temp_store = MEMORY; PRAGMA cache_size = -2048;";

/// The reason that the index cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IndexError {
    #[error("cannot use the record index: {0}")]
    Sql(#[from] rusqlite::Error),
    #[error("the index of the records is being rebuilt: try again")]
    Rebuilding,
    #[error("the index of the records was written by another release or cluster")]
    Incompatible,
}

impl IndexError {
    fn is_corruption(&self) -> bool {
        let corruption_codes = [ErrorCode::DatabaseCorrupt, ErrorCode::NotADatabase].map(Some);
        matches!(self, Self::Sql(error) if corruption_codes.contains(&error.sqlite_error_code()))
    }
}

impl From<IndexError> for Status {
    fn from(error: IndexError) -> Self {
        Self::unavailable(error.to_string())
    }
}

type Result<T> = std::result::Result<T, IndexError>;

#[derive(Debug, Default)]
struct LoadProgress {
    position: u64,
    /// The reason that the next segment cannot be loaded.
    stall_reason: Option<String>,
}

/// The index of archived records. All calls block, except [`ArchiveIndex::wait_for_position`].
#[derive(Debug)]
pub(crate) struct ArchiveIndex {
    path: PathBuf,
    /// Identifies the index format, the cluster and each kind's columns.
    layout: String,
    writer: Mutex<Connection>,
    /// The connection for short reads, which must not wait behind long ones.
    lookup_reader: Mutex<Connection>,
    scan_reader: Mutex<Connection>,
    progress: watch::Sender<LoadProgress>,
}

impl ArchiveIndex {
    pub(super) fn open(folder: &Path, cluster_id: &str) -> Result<Self> {
        let kinds: Vec<_> = KINDS.iter().map(|it| (it.name(), it.format(), it.columns())).collect();
        let path = folder.join("index.sqlite");
        let layout = format!("{INDEX_FORMAT} {cluster_id} {kinds:?}");
        let (connections, position) = open_connections(&path, &layout)?;
        let [writer, lookup_reader, scan_reader] = connections.map(Mutex::new);
        let progress = watch::Sender::new(LoadProgress { position, stall_reason: None });
        Ok(Self { path, layout, writer, lookup_reader, scan_reader, progress })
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
        entries: impl IntoIterator<Item = (RecordKey, Option<VersionedRecord>)>,
    ) -> Result<()> {
        let mut entries = Vec::from_iter(entries);
        self.with_connection(&self.writer, |connection| {
            let db = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let stored_position = read_position(&db)?;
            if stored_position != from {
                self.progress
                    .send_replace(LoadProgress { position: stored_position, stall_reason: None });
                return Err(IndexError::Rebuilding);
            }

            let mut dictionaries = BatchDictionaries::default();
            for (key, record) in &entries {
                record
                    .as_ref()
                    .map(|it| dictionaries.ensure_dictionary(&db, &key.kind, &it.json))
                    .transpose()?;
            }
            let encoded_entries = encode_entries(&mut entries, &dictionaries);

            let mut table = table::TableWriter::new(&db);
            let mut documents = documents::DocumentWriter::new(&db, &dictionaries);
            for ((key, _), encoded_entry) in entries.into_iter().zip(encoded_entries) {
                if let Some((row, _)) = table::find(&db, &key.kind, &key.id)? {
                    table.remove(&key.kind, row)?;
                    documents.remove(row)?;
                }
                if let Some((version, cells, document)) = encoded_entry {
                    documents.insert(table.insert(key, version, cells)?, document)?;
                }
            }

            table.finish()?;
            documents.finish()?;
            db.execute("UPDATE progress SET position = ?", [to.cast_signed()])?;
            db.commit()?;

            self.progress.send_replace(LoadProgress { position: to, stall_reason: None });
            // The writer's page cache is useful only within one batch.
            Ok(connection.execute_batch("PRAGMA shrink_memory")?)
        })
    }

    pub(crate) fn get(&self, kind: &str, id: &str) -> Result<Option<VersionedRecord>> {
        self.with_connection(&self.lookup_reader, |db| Ok(get(db, kind, id)?))
    }

    /// Returns up to `limit` records of a kind whose ids begin with `id_prefix`, starting at the id
    /// `from`.
    pub(crate) fn list(
        &self,
        kind: &str,
        id_prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, VersionedRecord)>> {
        self.with_connection(&self.lookup_reader, |db| {
            let mut records = Vec::new();
            for_each_record(db, kind, id_prefix, from, |id, record| {
                records.push((RecordKey::new(kind, id), record));
                records.len() < limit
            })?;
            Ok(records)
        })
    }

    /// Returns the keys of up to `limit` records of any kind whose `field` (such as the parent)
    /// equals `id`.
    pub(crate) fn keys_where(&self, field: &str, id: &str, limit: usize) -> Result<Vec<RecordKey>> {
        let predicate = Predicate::OneOf(vec![Cell { key: CellKey::parse(id), text: None }]);
        let condition = FieldFilter { field: field.to_owned(), predicate, is_negated: false };
        self.select_keys(
            KINDS.iter().map(|kind| RecordSelection::matching(kind.name(), &condition)),
            limit,
        )
    }

    /// Returns the keys of up to `limit` records of a kind that ended before `cutoff_ms`, earliest
    /// first.
    pub(crate) fn ended_before(
        &self,
        kind: &str,
        cutoff_ms: u64,
        limit: usize,
    ) -> Result<Vec<RecordKey>> {
        let predicate =
            Predicate::Comparison("<", CellKey::Integer(cutoff_ms.try_into().unwrap_or(i64::MAX)));
        let condition = FieldFilter { field: "ended".to_owned(), predicate, is_negated: false };
        self.select_keys(
            [RecordSelection {
                order: Some("ended"),
                ..RecordSelection::matching(kind, &condition)
            }],
            limit,
        )
    }

    fn select_keys<'a>(
        &self,
        selections: impl IntoIterator<Item = RecordSelection<'a>>,
        limit: usize,
    ) -> Result<Vec<RecordKey>> {
        self.with_connection(&self.lookup_reader, |db| {
            let db = db.transaction()?;
            let mut keys = Vec::new();
            for selection in selections {
                let hits = selection.run(&db, None, limit - keys.len())?;
                keys.extend(hits.into_iter().map(|it| RecordKey { kind: it.kind, id: it.id }));
            }
            Ok(keys)
        })
    }

    /// Runs a long read on a consistent snapshot that has reached at least `min_position`.
    pub(super) fn read_snapshot<T>(
        &self,
        min_position: u64,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T> {
        self.with_connection(&self.scan_reader, |db| {
            let db = db.transaction()?;
            if read_position(&db)? < min_position {
                return Err(IndexError::Rebuilding);
            }
            Ok(read(&db)?)
        })
    }

    fn with_connection<T>(
        &self,
        db: &Mutex<Connection>,
        work: impl FnOnce(&mut Connection) -> Result<T>,
    ) -> Result<T> {
        let result = work(&mut lock(db));
        if let Some(error) = result.as_ref().err().filter(|error| error.is_corruption()) {
            warn!(%error, "the index is damaged, and is built again from the store");
            self.clear()?;
        }
        result
    }

    /// Forgets all records.
    pub(crate) fn clear(&self) -> Result<()> {
        let writer = lock(&self.writer);
        self.progress.send_replace(LoadProgress::default());
        let mut guards = [writer, lock(&self.scan_reader), lock(&self.lookup_reader)];
        for db in &mut guards {
            // The placeholder has no tables, so reads fail if no new file can be opened.
            **db = Connection::open_in_memory()?;
        }

        remove_files(&self.path);
        let (connections, position) = open_connections(&self.path, &self.layout)?;
        guards.iter_mut().zip(connections).for_each(|(db, connection)| **db = connection);
        self.progress.send_replace(LoadProgress { position, stall_reason: None });
        Ok(())
    }

    /// Returns whether the disk has space for more records. If not, they should stay in Raft, where
    /// lists find them without this file.
    pub(crate) fn has_disk_space(&self) -> bool {
        let Some(Ok(disk)) = self.path.parent().map(nix::sys::statvfs::statvfs) else {
            return false;
        };
        u128::from(disk.blocks_available()) * u128::from(disk.fragment_size())
            >= MIN_FREE_BYTES.into()
    }

    /// Records why the next segment cannot be loaded, so that waiting requests can report it.
    pub(crate) fn report_stall(&self, reason: String) {
        self.progress.send_modify(|progress| progress.stall_reason = Some(reason));
    }

    /// Waits until the segments are loaded up to `position`.
    pub(crate) async fn wait_for_position(&self, position: u64) -> std::result::Result<(), Status> {
        let mut progress = self.progress.subscribe();
        let loaded = progress.wait_for(|progress| progress.position >= position);
        if tokio::time::timeout(LOAD_TIMEOUT, loaded).await.is_ok() {
            return Ok(());
        }

        let progress = self.progress.borrow();
        let status = Status::unavailable(format!(
            "the leader has loaded {} of {position} segments of archived records: {}",
            progress.position,
            progress.stall_reason.as_deref().unwrap_or("try again later")
        ));
        match progress.stall_reason {
            Some(_) => Err(status),
            None => Err(crate::rpc::status::mark_busy(status)),
        }
    }
}

/// Computes each entry's version, cells and compressed document, in parallel. Deletions give
/// `None`.
fn encode_entries(
    entries: &mut [(RecordKey, Option<VersionedRecord>)],
    dictionaries: &BatchDictionaries,
) -> Vec<Option<(u64, Option<EncodedCells>, StoredDocument)>> {
    let encode_chunk = |chunk: &mut [(RecordKey, Option<VersionedRecord>)]| {
        let mut compress = dictionaries.compressor();
        Vec::from_iter(chunk.iter_mut().map(|(key, record)| {
            let mut record = record.take()?;
            // The leader migrates only the records in Raft. A damaged record is kept as it is, and
            // its readers get the error.
            if let Ok(Some(json)) = migrate_templates(&key.kind, &record.json) {
                record.json = json.into();
            }
            let cells = EncodedCells::from_record(key, &mut record);
            Some((record.version, cells, compress(key, &record.json)))
        }))
    };

    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    let chunk_len = entries.len().div_ceil(threads).max(MIN_RECORDS_PER_THREAD);
    std::thread::scope(|scope| {
        let mut chunks = entries.chunks_mut(chunk_len);
        let first_chunk = chunks.next();
        let handles = Vec::from_iter(chunks.map(|chunk| scope.spawn(move || encode_chunk(chunk))));
        let mut results = first_chunk.map(encode_chunk).unwrap_or_default();
        for handle in handles {
            results.extend(handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        results
    })
}

fn read_position(db: &Connection) -> rusqlite::Result<u64> {
    db.query_row("SELECT position FROM progress", [], |row| row.get(0).map(i64::cast_unsigned))
}

pub(super) fn get(
    db: &Connection,
    kind: &str,
    id: &str,
) -> rusqlite::Result<Option<VersionedRecord>> {
    let sql = format!("{} WHERE records.kind = ? AND id = ?", documents::SELECT_DOCUMENT);
    db.prepare_cached(&sql)?.query_row([kind, id], documents::parse_document).optional()
}

/// Visits the records of a kind whose ids begin with `id_prefix`, in id order starting at `from`,
/// until `visit` returns `false`.
pub(super) fn for_each_record(
    db: &Connection,
    kind: &str,
    id_prefix: &str,
    from: &str,
    mut visit: impl FnMut(String, VersionedRecord) -> bool,
) -> rusqlite::Result<()> {
    let sql =
        format!("{} WHERE records.kind = ? AND id >= ? ORDER BY id", documents::SELECT_DOCUMENT);
    let mut statement = db.prepare_cached(&sql)?;
    let mut rows = statement.query([kind, id_prefix.max(from)])?;
    while let Some(row) = rows.next()? {
        // Column 3 of `SELECT_DOCUMENT` is the id.
        let id: String = row.get(3)?;
        if !id.starts_with(id_prefix) || !visit(id, documents::parse_document(row)?) {
            break;
        }
    }
    Ok(())
}

/// Opens the file, falling back to an in-memory database so that a coordinator with a full disk can
/// still be read.
fn open_connections(path: &Path, layout: &str) -> Result<([Connection; 3], u64)> {
    static NEXT_MEMORY_DB: AtomicU64 = AtomicU64::new(0);
    // SQLite never mistakes an absolute path for a URI.
    let file = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let result = connect(&file, layout).or_else(|error| {
        if !error.is_corruption() && !matches!(error, IndexError::Incompatible) {
            return Err(error);
        }
        warn!(%error, "the index is being built again from the store");
        remove_files(path);
        connect(&file, layout)
    });

    result.or_else(|error| {
        warn!(%error, path = %path.display(), "the index is kept in memory until the next start");
        let name =
            format!("file:/index-{}?vfs=memdb", NEXT_MEMORY_DB.fetch_add(1, Ordering::Relaxed));
        connect(Path::new(&name), layout)
    })
}

fn connect(path: &Path, layout: &str) -> Result<([Connection; 3], u64)> {
    let connection = || {
        let db = Connection::open(path)?;
        db.set_prepared_statement_cache_capacity(table::STATEMENT_CACHE_SIZE);
        db.execute_batch(CONNECTION_PRAGMAS).map(|()| db)
    };
    let writer = connection()?;
    writer.execute_batch(SCHEMA)?;

    let stored_layout =
        writer.query_row("SELECT layout FROM progress", [], |row| row.get::<_, String>(0));
    match stored_layout.optional()? {
        Some(stored) if stored == layout => {}
        Some(_) => return Err(IndexError::Incompatible),
        // Tables without a layout row mean that their creation was interrupted, possibly in another
        // release.
        None if writer.table_exists(None::<&str>, "documents")? => {
            return Err(IndexError::Incompatible);
        }
        None => {
            table::create(&writer)?;
            writer.execute_batch(documents::SCHEMA)?;
            writer.execute("INSERT INTO progress VALUES (?, 0)", [layout])?;
        }
    }

    let position = read_position(&writer)?;
    Ok(([writer, connection()?, connection()?], position))
}

fn remove_files(path: &Path) {
    for extension in ["sqlite-wal", "sqlite-shm", "sqlite"] {
        // If a file cannot be removed, opening it later reports the problem.
        let _ = std::fs::remove_file(path.with_extension(extension));
    }
}
