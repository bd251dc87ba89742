//! Removes the files of an earlier run that this one has not written, such as a flow's `validation.csv`.
//!
//! A command asks for that with a [`Claim`] among its files. At the address, the file of that name lists what each run has
//! published. So a file is deleted only if an earlier run has written exactly these bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use serde::Deserialize;

use super::{PART_BYTES, Publisher, Target, below};
use crate::confined;
use crate::error::StoreError;
use crate::store::with_retries;
use crate::trees::tree::Tree;

/// `python/cohort/flows` writes it.
const FILE: &str = ".published.json";

/// Files that belong together. They replace those of a run with the same name, or with one of the same files.
#[derive(Deserialize)]
struct Claim {
    name: String,
    files: BTreeSet<String>,
    /// Files at the address that the run has read.
    kept: BTreeSet<String>,
}

/// By the names of runs, the hashes of their files.
type Listing = BTreeMap<String, BTreeMap<String, String>>;

impl Publisher {
    /// Deletes what the claim among the `staged` files replaces, and puts the new listing in its place.
    pub(super) async fn apply_claim(
        &self,
        tree: &Tree,
        staged: &Path,
        uri: &str,
    ) -> Result<(), StoreError> {
        let path = staged.join(FILE);
        let claim = fs::read(&path).ok().and_then(|it| serde_json::from_slice::<Claim>(&it).ok());
        let Some(claim) = claim else { return Ok(()) };
        let target = self.open(uri)?;
        let former = target.read(FILE).await?.unwrap_or_default();
        let former: Listing = serde_json::from_slice(&former).unwrap_or_default();
        let (replaced, mut listing): (Listing, Listing) =
            former.into_iter().partition(|(name, files)| {
                *name == claim.name || files.keys().any(|it| claim.files.contains(it))
            });
        let mut gone = Vec::new();
        for (name, hash) in replaced.into_values().flatten() {
            let is_used = claim.files.contains(&name) || claim.kept.contains(&name);
            if !is_used && !name.contains('/') && target.hash(&name).await? == Some(hash) {
                gone.push((name, true));
            }
        }
        self.delete_paths(&target, gone).await?;
        let own = tree.files().filter(|(name, _)| claim.files.contains(*name));
        let own = own.map(|(name, file)| (name.clone(), file.hash().to_owned())).collect();
        listing.insert(claim.name, own);
        let written = fs::write(&path, serde_json::json!(listing).to_string());
        written.map_err(|error| StoreError::host(&path, &error))
    }
}

impl Target {
    async fn read(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        match self {
            Self::Folder(root, sandbox) => {
                let path = root.join(name);
                confined::check_path(&path)?;
                match sandbox.call(|| fs::read(&path)) {
                    Err(it)
                        if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
                    {
                        Ok(None)
                    }
                    read => read.map(Some).map_err(|error| StoreError::host(&path, &error)),
                }
            }
            Self::Server(bucket, key) => {
                let key = below(key, name);
                match with_retries(|| bucket.get_bounded(&key, PART_BYTES)).await {
                    Err(error) if error.is_not_found() => Ok(None),
                    read => read.map(|bytes| Some(bytes.to_vec())),
                }
            }
        }
    }

    /// As in a [`Tree`]; absent: there is no such file.
    async fn hash(&self, name: &str) -> Result<Option<String>, StoreError> {
        let mut hasher = blake3::Hasher::new();
        match self {
            Self::Folder(root, sandbox) => {
                let path = root.join(name);
                if confined::check_path(&path).is_err() || !path.is_file() {
                    return Ok(None);
                }
                let file = sandbox.call(|| File::open(&path));
                let read = file.and_then(|file| hasher.update_reader(file).map(drop));
                read.map_err(|error| StoreError::host(&path, &error))?;
            }
            Self::Server(bucket, key) => {
                let key = below(key, name);
                let bytes = match with_retries(|| bucket.size(&key)).await {
                    Err(error) if error.is_not_found() => return Ok(None),
                    size => size?,
                };
                for begin in (0..bytes).step_by(PART_BYTES as usize) {
                    let end = bytes.min(begin + PART_BYTES);
                    let part = with_retries(|| bucket.get_range(&key, begin..end, bytes)).await?;
                    hasher.update(&part);
                }
            }
        }
        Ok(Some(hasher.finalize().to_hex().to_string()))
    }
}
