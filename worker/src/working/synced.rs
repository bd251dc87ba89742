//! Tracks the files that a run has published or received while running, so that its merge does not
//! treat them as new changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{FileSnapshot, StartSnapshot, path_key};

const SYNCED_FILE: &str = "synced.json";

/// A run's synced files. Hold the working folder's lock from reading this state until writing it
/// back.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct SyncState {
    files: BTreeMap<String, SyncedFile>,
    /// The files of other trials that the run has overwritten without reading them (`reads.rs`).
    pub(super) overwritten: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct SyncedFile {
    /// The run's file at the time of the sync.
    #[serde(rename = "own")]
    run_snapshot: FileSnapshot,
    /// The digest of the file's content. Empty for a symlink.
    digest: String,
    /// The file in the user's folder at the time of the sync. `None` if a worker of release 749135a6
    /// copied it from another run.
    #[serde(rename = "real")]
    user_snapshot: Option<FileSnapshot>,
}

impl SyncState {
    /// Reads the state from a run's bookkeeping directory.
    pub(super) fn read(run_dir: &Path) -> Self {
        serde_json::from_slice(&fs::read(run_dir.join(SYNCED_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    pub(super) fn write(&self, run_dir: &Path) -> io::Result<()> {
        let temp_path = run_dir.join("synced.new");
        fs::write(&temp_path, serde_json::to_vec(self)?)?;
        fs::rename(temp_path, run_dir.join(SYNCED_FILE))
    }

    /// Records that `path` was synced. `content_path` is any file with the same content as the
    /// run's version.
    pub(super) fn record(
        &mut self,
        path: &Path,
        content_path: &Path,
        run_metadata: &Metadata,
        user_metadata: &Metadata,
    ) -> io::Result<()> {
        let digest = if run_metadata.is_file() {
            hash_prefix(content_path, run_metadata.len())?
        } else {
            String::new()
        };
        self.files.insert(
            path_key(path),
            SyncedFile {
                run_snapshot: FileSnapshot::from_metadata(run_metadata),
                digest,
                user_snapshot: Some(FileSnapshot::from_metadata(user_metadata)),
            },
        );
        Ok(())
    }

    pub(super) fn forget(&mut self, path: &Path) {
        self.files.remove(&path_key(path));
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        self.files.contains_key(&path_key(path))
    }

    /// Returns the synced files that are also in the user's folder.
    pub(super) fn published_paths(&self) -> Vec<PathBuf> {
        self.files
            .iter()
            .filter(|(_, it)| it.user_snapshot.is_some())
            .map(|(path, _)| path.into())
            .collect()
    }

    /// Returns the state of the user's file at the time of the sync.
    pub(super) fn user_snapshot(&self, path: &Path) -> Option<&FileSnapshot> {
        self.files.get(&path_key(path))?.user_snapshot.as_ref()
    }

    /// Returns the state of the user's file at the time of the sync, if it had the same size as the
    /// run's version. Another size means that it also held other runs' lines.
    pub(super) fn mirrored_snapshot(&self, path: &Path) -> Option<&FileSnapshot> {
        let synced = self.files.get(&path_key(path))?;
        synced
            .user_snapshot
            .as_ref()
            .filter(|user_snapshot| user_snapshot.bytes == synced.run_snapshot.bytes)
    }

    /// Returns whether the run's file is unchanged since it was synced, or since it was copied at
    /// the start.
    pub(super) fn is_untouched(
        &self,
        start: &StartSnapshot,
        path: &Path,
        run_metadata: &Metadata,
    ) -> bool {
        if let Some(synced) = self.files.get(&path_key(path)) {
            return synced.run_snapshot.has_same_size_and_mtime(run_metadata);
        }

        let Some(snapshot) = start.files.get(&path_key(path)) else { return false };
        snapshot.copy.is_some_and(|(inode, modified)| {
            inode == run_metadata.ino()
                && (run_metadata.is_dir()
                    || FileSnapshot { modified, ..*snapshot }.has_same_size_and_mtime(run_metadata))
        })
    }

    /// Returns the synced length, if the run's file still starts with the synced bytes.
    pub(super) fn unchanged_prefix_len(
        &self,
        path: &Path,
        run_file: &Path,
    ) -> io::Result<Option<u64>> {
        let Some(synced) = self.files.get(&path_key(path)) else { return Ok(None) };
        Ok((hash_prefix(run_file, synced.run_snapshot.bytes)? == synced.digest)
            .then_some(synced.run_snapshot.bytes))
    }
}

fn hash_prefix(file: &Path, bytes: u64) -> io::Result<String> {
    let mut reader = BufReader::with_capacity(1 << 16, File::open(file)?.take(bytes));
    let mut digest = Sha256::new();
    loop {
        let chunk = reader.fill_buf()?;
        let length = chunk.len();
        if length == 0 {
            return Ok(api::hex(digest.finalize()));
        }
        digest.update(chunk);
        reader.consume(length);
    }
}
