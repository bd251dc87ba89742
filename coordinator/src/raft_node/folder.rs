//! Opens a Raft node's data folder: takes its lock, creates or upgrades its database, and checks
//! who owns it.
//!
//! Invariants:
//! - At most one process uses a folder.
//! - The database file is either complete or missing, because it is created under a temporary name.
//! - Only the node and cluster that created a folder can use it.
//! - The configured members must equal the initial members, unless Raft has since changed them.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use api::NodeId;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, SnapshotMetadata};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::options::RaftOptions;
use super::upgrade;

/// Named metadata values.
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Log entries by index, in the encoding of raft-rs.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The newest snapshot's data, under [`SNAPSHOT_ROW`]. This is a separate table, because in
/// [`META`] the data would be rewritten whenever Raft's hard state (term, vote and commit index)
/// changes.
pub(super) const SNAPSHOT: TableDefinition<'_, u8, &[u8]> = TableDefinition::new("snapshot");
/// The folder identity of each known peer.
pub(super) const PEERS: TableDefinition<'_, u64, u64> = TableDefinition::new("peers");

/// The only key of [`SNAPSHOT`].
pub(super) const SNAPSHOT_ROW: u8 = 0;

/// The format version of the tables and records. [`upgrade`] converts earlier versions.
pub(super) const FORMAT_VERSION: u64 = 4;
pub(super) const KEY_FORMAT: &str = "format";
const KEY_NODE: &str = "node";
const KEY_CLUSTER: &str = "cluster_id";
const KEY_IDENTITY: &str = "identity";
/// The [`META`] key of the initial members. Later memberships are stored with the snapshot.
pub(super) const KEY_CONF_STATE: &str = "conf_state";

const LOCK_FILE: &str = "lock";
pub(super) const DATABASE_FILE: &str = "raft.redb";
pub(super) const TEMP_DATABASE_FILE: &str = "raft.redb.new";

/// Size of redb's page cache. Only the end of the log is read often.
const CACHE_BYTES: usize = 4 << 20;

/// Why a raft folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RaftFolderError {
    /// The file system returned an error.
    #[error("Raft folder: cannot {action} `{}`: {cause}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// Why it failed.
        cause: std::io::Error,
    },
    /// Another process is using the folder.
    #[error(
        "Raft folder `{}` is in use by another process: stop that coordinator, or give this one \
         its own `cluster.dir`",
        path.display()
    )]
    InUse {
        /// The folder.
        path: PathBuf,
    },
    /// The database failed or its file is damaged.
    #[error("Raft log in `{}`: {cause}", path.display())]
    Database {
        /// The folder.
        path: PathBuf,
        /// The underlying redb error.
        cause: Box<redb::Error>,
    },
    /// A record or a log entry cannot be read.
    #[error(
        "Raft folder `{}` is damaged, or a newer release of `cluster` wrote it ({cause}): run that release, or \
         restore the folder from a backup",
        path.display()
    )]
    Unreadable {
        /// The folder.
        path: PathBuf,
        /// The unreadable item and the reason.
        cause: String,
    },
    /// The folder of an earlier release could not be upgraded.
    #[error(
        "cannot upgrade from format {found} to {FORMAT_VERSION}: {cause}; the stored data are \
         unchanged: fix the cause and start again, or run the previous release"
    )]
    Upgrade {
        /// The stored format.
        found: u64,
        /// The underlying error.
        cause: Box<RaftFolderError>,
    },
    /// The folder was written by a newer release or an unreleased version.
    #[error(
        "Raft folder `{}` has format {found}, but this release reads formats 1, 3 and {FORMAT_VERSION}; nothing was changed: \
         run the {} `cluster` that wrote it, or start with an empty `cluster.dir`",
        path.display(),
        if *found > FORMAT_VERSION { "newer release of" } else { "unreleased version of" }
    )]
    UnsupportedFormat {
        /// The folder.
        path: PathBuf,
        /// The stored format.
        found: u64,
    },
    /// The folder belongs to another node or cluster.
    #[error(
        "Raft folder `{}` belongs to {what} {found}, but the configuration says {expected}: {help}",
        path.display()
    )]
    Foreign {
        /// The folder.
        path: PathBuf,
        /// The setting that differs.
        what: &'static str,
        /// The stored value.
        found: String,
        /// The configured value.
        expected: String,
        /// Advice on how to fix the mismatch.
        help: &'static str,
    },
    /// A random identity for a new folder could not be generated.
    #[error("cannot create an identity for Raft folder `{}`: {cause}", path.display())]
    Identity {
        /// The folder.
        path: PathBuf,
        /// The underlying error.
        cause: api::random::RandomError,
    },
}

impl RaftFolderError {
    /// Returns whether freeing disk space could fix the error.
    pub fn is_disk_full(&self) -> bool {
        let error = match self {
            Self::Upgrade { cause, .. } => return cause.is_disk_full(),
            Self::Io { cause, .. } => cause,
            Self::Database { cause, .. } => match &**cause {
                redb::Error::Io(cause) => cause,
                _ => return false,
            },
            _ => return false,
        };
        matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
    }
}

/// An open Raft folder. No other process can use it until it is dropped.
pub(super) struct RaftFolder {
    path: PathBuf,
    /// The log and all state that must stay consistent with it.
    pub(super) database: Database,
    /// A random number chosen when the folder was created. A different number for the same node id
    /// means that the old folder was lost.
    pub(super) identity: u64,
    /// Holds the lock. It is the last field, so that it is dropped last.
    _lock: store::LockFile,
}

impl RaftFolder {
    /// Locks and opens the folder, and creates or upgrades it if necessary.
    pub(super) fn open(options: &RaftOptions) -> Result<Self, RaftFolderError> {
        let path = options.dir.clone();
        fs::create_dir_all(&path).map_err(io_error("create", &path))?;
        fs::set_permissions(&path, Permissions::from_mode(0o700))
            .map_err(io_error("protect", &path))?;

        let lock_path = path.join(LOCK_FILE);
        let lock = store::LockFile::open(&lock_path).map_err(io_error("open", &lock_path))?;
        if !lock.try_lock().map_err(io_error("lock", &lock_path))? {
            return Err(RaftFolderError::InUse { path });
        }

        let file = path.join(DATABASE_FILE);
        match file.try_exists().map_err(io_error("look for", &file))? {
            true => upgrade::upgrade_if_needed(&path, options)?,
            false => create_database(&path, options)?,
        }

        let database = open_database(&file).map_err(|cause| database_error(&path, cause))?;
        let identity = check_identity(&database, &path, options)?;
        Ok(Self { path, database, identity, _lock: lock })
    }

    /// Adds the folder's path to a database error.
    pub(super) fn wrap_error(&self, cause: redb::Error) -> RaftFolderError {
        database_error(&self.path, cause)
    }
}

/// Returns a closure that adds the action and path to an I/O error.
pub(super) fn io_error(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(std::io::Error) -> RaftFolderError {
    let path = path.to_owned();
    move |cause| RaftFolderError::Io { action, path, cause }
}

pub(super) fn database_error(path: &Path, cause: redb::Error) -> RaftFolderError {
    match cause {
        // The database was opened by a process that ignores our lock file.
        redb::Error::DatabaseAlreadyOpen => RaftFolderError::InUse { path: path.to_owned() },
        cause => RaftFolderError::Database { path: path.to_owned(), cause: Box::new(cause) },
    }
}

/// Returns a builder that verifies every page on open, so that a damaged file causes an error now
/// rather than a panic later. The log is short, so this is fast.
pub(super) fn database_builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

pub(super) fn open_database(file: &Path) -> Result<Database, redb::Error> {
    Ok(database_builder().create(file)?)
}

/// Syncs a folder's directory entries to disk.
pub(super) fn sync_folder(folder: &Path) -> Result<(), RaftFolderError> {
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    File::open(folder)
        .map_err(io_error("open", folder))?
        .sync_all()
        .map_err(io_error("sync", folder))
}

/// Creates the database under a temporary name and renames it, so that a crash never leaves an
/// incomplete database.
fn create_database(path: &Path, options: &RaftOptions) -> Result<(), RaftFolderError> {
    let identity = api::random::random_u64()
        .map_err(|cause| RaftFolderError::Identity { path: path.to_owned(), cause })?;

    let temp_path = path.join(TEMP_DATABASE_FILE);
    if temp_path.try_exists().map_err(io_error("look for", &temp_path))? {
        fs::remove_file(&temp_path).map_err(io_error("remove", &temp_path))?;
    }
    write_identity(&temp_path, options, identity).map_err(|cause| database_error(path, cause))?;

    let file = path.join(DATABASE_FILE);
    fs::rename(&temp_path, &file).map_err(io_error("rename", &temp_path))?;
    // Without this, the file and this node's votes could be lost in a power failure.
    [Some(path), path.parent()].into_iter().flatten().try_for_each(sync_folder)?;
    tracing::info!(node = %options.section.node, folder = %path.display(), "created a new Raft folder");
    Ok(())
}

fn write_identity(file: &Path, options: &RaftOptions, identity: u64) -> Result<(), redb::Error> {
    let database = open_database(file)?;
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        let members = ConfState { voters: options.initial_voters(), ..ConfState::default() };
        let members = members.write_to_bytes().map_err(|e| corruption_error(KEY_CONF_STATE, &e))?;
        meta.insert(KEY_FORMAT, FORMAT_VERSION.to_le_bytes().as_slice())?;
        meta.insert(KEY_NODE, options.section.node.0.to_le_bytes().as_slice())?;
        meta.insert(KEY_CLUSTER, options.cluster_id.as_bytes())?;
        meta.insert(KEY_IDENTITY, identity.to_le_bytes().as_slice())?;
        meta.insert(KEY_CONF_STATE, members.as_slice())?;

        // Create the tables now, so that readers always find them.
        transaction.open_table(LOG)?;
        transaction.open_table(SNAPSHOT)?;
        transaction.open_table(PEERS)?;
    }
    transaction.commit()?;
    Ok(())
}

/// Returns the error for a damaged stored value.
pub(super) fn corruption_error(key: &str, cause: &dyn std::fmt::Display) -> redb::Error {
    redb::Error::Corrupted(format!("stored `{key}` is damaged: {cause}"))
}

/// Decodes a required little-endian number.
pub(super) fn decode_u64(key: &str, value: Option<&[u8]>) -> Result<u64, redb::Error> {
    let value = value.ok_or_else(|| corruption_error(key, &"it is missing"))?;
    let bytes = value.try_into().map_err(|_| corruption_error(key, &"it is not a number"))?;
    Ok(u64::from_le_bytes(bytes))
}

struct StoredIdentity {
    node: u64,
    cluster_id: String,
    identity: u64,
    /// The initial voters. `None` if the node joined an existing group, or the members have
    /// changed.
    voters: Option<Vec<u64>>,
}

fn read_identity(database: &Database) -> Result<StoredIdentity, redb::Error> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    let read = |key| -> Result<Option<Vec<u8>>, redb::Error> {
        Ok(meta.get(key)?.map(|value| value.value().to_vec()))
    };

    let cluster_id = read(KEY_CLUSTER)?.unwrap_or_default();
    let members = read(KEY_CONF_STATE)?.unwrap_or_default();
    let members =
        ConfState::parse_from_bytes(&members).map_err(|e| corruption_error(KEY_CONF_STATE, &e))?;

    let snapshot = SnapshotMetadata::parse_from_bytes(&read(KEY_SNAPSHOT)?.unwrap_or_default());
    let mut snapshot_members =
        snapshot.map_err(|e| corruption_error(KEY_SNAPSHOT, &e))?.take_conf_state();
    snapshot_members.voters.sort_unstable();
    let has_initial_members = snapshot_members.voters.is_empty() || snapshot_members == members;

    Ok(StoredIdentity {
        node: decode_u64(KEY_NODE, read(KEY_NODE)?.as_deref())?,
        cluster_id: String::from_utf8(cluster_id).map_err(|e| corruption_error(KEY_CLUSTER, &e))?,
        identity: decode_u64(KEY_IDENTITY, read(KEY_IDENTITY)?.as_deref())?,
        voters: Some(members.voters).filter(|voters| has_initial_members && !voters.is_empty()),
    })
}

/// Checks that the folder belongs to the configured cluster, node and members. Returns the folder's
/// identity.
pub(super) fn check_identity(
    database: &Database,
    path: &Path,
    options: &RaftOptions,
) -> Result<u64, RaftFolderError> {
    let stored = read_identity(database).map_err(|cause| database_error(path, cause))?;
    let mismatch_error = |what, found: String, expected: String, help| RaftFolderError::Foreign {
        path: path.to_owned(),
        what,
        found,
        expected,
        help,
    };

    if stored.cluster_id != options.cluster_id {
        let help = "restore `cluster.id`, or give this coordinator an empty `cluster.dir`";
        let found = stored.cluster_id;
        let expected = options.cluster_id.clone();
        return Err(mismatch_error("cluster", format!("`{found}`"), format!("`{expected}`"), help));
    }

    if stored.node != options.section.node.0 {
        let help = "restore `coordinator.node`, or give this coordinator its own `cluster.dir`";
        let found = NodeId(stored.node);
        let expected = options.section.node;
        return Err(mismatch_error("node", found.to_string(), expected.to_string(), help));
    }

    if let Some(voters) =
        stored.voters.filter(|it| !options.section.join && *it != options.initial_voters())
    {
        let help = "restore `coordinator.members`, or `--coordinators` of `cluster up`. Only \
                    `cluster coordinator add` and `remove` change the members; if either has been \
                    run since, start with --join";
        let found = format_nodes(&voters);
        let expected = format_nodes(&options.initial_voters());
        return Err(mismatch_error("members", found, expected, help));
    }

    Ok(stored.identity)
}

/// Formats node ids as `n1, n2, n3`.
fn format_nodes(nodes: &[u64]) -> String {
    nodes.iter().map(|id| NodeId(*id).to_string()).collect::<Vec<_>>().join(", ")
}

/// The `META` key of the newest snapshot's metadata.
pub(super) const KEY_SNAPSHOT: &str = "snapshot";
