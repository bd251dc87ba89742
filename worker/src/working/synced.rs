//! The files that a run has published or received while it runs. Its merge must not take them for new changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{Found, Start, key};

const FILE: &str = "synced.json";

/// The ledger must be locked from reading it to writing it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Synced {
    files: BTreeMap<String, SyncedFile>,
    /// The files of other trials that the run has overwritten without reading them (`reads.rs`).
    pub(super) overwritten: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct SyncedFile {
    /// The run's file at that time.
    own: Found,
    /// The digest of its content. Empty for a link.
    digest: String,
    /// The file in the user's folder at that time. `None`: it came from another run.
    real: Option<Found>,
}

impl Synced {
    /// `own`: the run's folder in the ledger.
    pub(super) fn read(own: &Path) -> Self {
        serde_json::from_slice(&fs::read(own.join(FILE)).unwrap_or_default()).unwrap_or_default()
    }

    pub(super) fn write(&self, own: &Path) -> io::Result<()> {
        let draft = own.join("synced.new");
        fs::write(&draft, serde_json::to_vec(self)?)?;
        fs::rename(draft, own.join(FILE))
    }

    /// `content`: a file that has what the run has at `path`.
    pub(super) fn record(
        &mut self,
        path: &Path,
        content: &Path,
        own: &Metadata,
        real: Option<&Metadata>,
    ) -> io::Result<()> {
        let digest = if own.is_file() { digest_of(content, own.len())? } else { String::new() };
        self.files.insert(
            key(path),
            SyncedFile { own: Found::of(own), digest, real: real.map(Found::of) },
        );
        Ok(())
    }

    pub(super) fn forget(&mut self, path: &Path) {
        self.files.remove(&key(path));
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        self.files.contains_key(&key(path))
    }

    /// The files that the user's folder has, too.
    pub(super) fn published(&self) -> Vec<PathBuf> {
        self.files.iter().filter(|(_, it)| it.real.is_some()).map(|(path, _)| path.into()).collect()
    }

    /// The file in the user's folder when it was synced.
    pub(super) fn real(&self, path: &Path) -> Option<&Found> {
        self.files.get(&key(path))?.real.as_ref()
    }

    /// The same, unless it also had the lines of other runs.
    pub(super) fn mirrored(&self, path: &Path) -> Option<&Found> {
        let synced = self.files.get(&key(path))?;
        synced.real.as_ref().filter(|real| real.bytes == synced.own.bytes)
    }

    /// Whether the run has this file from another run, and has not changed it.
    pub(super) fn is_received(&self, path: &Path, own: &Metadata) -> bool {
        self.files.get(&key(path)).is_some_and(|it| it.real.is_none() && it.own.is_like(own))
    }

    /// Whether the run's file is as it was synced, or as it was copied at the start.
    pub(super) fn is_untouched(&self, start: &Start, path: &Path, own: &Metadata) -> bool {
        if let Some(synced) = self.files.get(&key(path)) {
            return synced.own.is_like(own);
        }
        let Some(found) = start.found.get(&key(path)) else { return false };
        found.copy.is_some_and(|(inode, modified)| {
            inode == own.ino() && (own.is_dir() || Found { modified, ..*found }.is_like(own))
        })
    }

    /// The length that was synced, if the run's file still begins with those bytes.
    pub(super) fn unchanged_prefix(&self, path: &Path, own: &Path) -> io::Result<Option<u64>> {
        let Some(synced) = self.files.get(&key(path)) else { return Ok(None) };
        Ok((digest_of(own, synced.own.bytes)? == synced.digest).then_some(synced.own.bytes))
    }
}

fn digest_of(file: &Path, bytes: u64) -> io::Result<String> {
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
