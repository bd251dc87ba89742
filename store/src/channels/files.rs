//! Streams the input and output files of a batch transform job, in folders or buckets. No file is
//! copied to this host or held in memory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::config::StoreSection;
use api::spec::buckets::{ObjectSelection, SelectionRule};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};

use super::bucket::{BucketObject, ListOptions};
use super::file_list::{ChannelFile, FileList};
use super::listing::ChannelListing;
use super::reader::ChannelReader;
use super::select::{BucketSource, read_local_range, select_objects, stat_local_object};
use crate::broker;
use crate::buckets::{
    buckets_root_for, find_keys, object_local_path, prepare_object_path, split_uri,
};
use crate::confined::{self, Sandbox};
use crate::error::StoreError;
use crate::nonce::nonce;
use crate::publish::{join_key, move_file};
use crate::store::Store;

/// The folder, next to the buckets, for files that are still being written.
const STAGING_FOLDER: &str = ".transforms";
/// Metadata files that Spark, macOS and Windows leave next to data.
const IGNORED_NAMES: [&str; 4] = ["_SUCCESS", "__MACOSX", "Thumbs.db", "desktop.ini"];

/// The bucket or folder that holds a transform's input files.
#[derive(Debug)]
pub struct TransformInputs {
    source: BucketSource,
    /// The prefix that turns a key into a URI.
    base_uri: String,
}

impl TransformInputs {
    /// Lists the files with their paths relative to `uri`. Without a `rule`, `uri` names exactly
    /// one file or folder, and hidden files in the folder are skipped.
    pub async fn list(
        uri: &str,
        rule: Option<SelectionRule>,
        config: &StoreSection,
    ) -> Result<(Self, Vec<(String, BucketObject)>), StoreError> {
        let buckets = buckets_root_for(uri, config);
        let path = uri.strip_prefix("file://").map(Path::new);
        let (source, key, base_uri) = match path {
            Some(path) => {
                let metadata =
                    path.metadata().map_err(|error| StoreError::from_local_io(path, &error))?;
                let name = path.file_name().filter(|_| !metadata.is_dir()).unwrap_or_default();
                let folder = path.parent().filter(|_| !metadata.is_dir()).unwrap_or(path);
                let base_uri = format!("file://{}", folder.display());
                (
                    BucketSource::Folder(folder.to_owned()),
                    name.to_string_lossy().into_owned(),
                    base_uri,
                )
            }
            None => {
                let (source, key) = BucketSource::open(uri, buckets.as_deref(), config)?;
                (source, key, uri.splitn(4, '/').take(3).collect::<Vec<_>>().join("/"))
            }
        };

        let is_folder = key.is_empty() || key.ends_with('/');
        let single_object =
            if rule.is_some() || is_folder { None } else { source.find_object(&key).await? };
        let (source, mut files): (_, Vec<(String, BucketObject)>) = match (single_object, path) {
            (Some(object), _) => {
                (source, vec![(key.rsplit('/').next().unwrap_or(&key).into(), object)])
            }
            (None, Some(path)) => {
                (source, if is_folder { list_folder_files(path)? } else { Vec::new() })
            }
            (None, None) => {
                let slash = if rule.is_some() || uri.ends_with('/') { "" } else { "/" };
                let selection =
                    ObjectSelection { rule: rule.unwrap_or(SelectionRule::Prefix), buckets };
                let selected = select_objects(
                    &format!("{uri}{slash}"),
                    &selection,
                    config,
                    ListOptions::expanded(),
                )
                .await?;
                let entries = selected
                    .files
                    .iter()
                    .map(|file| (file.path.display().to_string(), file.object));
                (selected.source, entries.collect())
            }
        };

        files.retain(|(name, object)| rule.is_some() || object.key == key || !is_hidden(name));
        Ok((Self { source, base_uri }, files))
    }

    /// Returns a file's URI. Not valid for files that were selected by a manifest.
    pub fn uri(&self, object: &BucketObject) -> String {
        format!("{}/{}", self.base_uri.trim_end_matches('/'), object.key)
    }

    /// Returns a reader whose file number 0 is `object`. It reads through this host's block cache.
    pub fn stream(&self, object: &BucketObject) -> Result<Arc<ChannelReader>, StoreError> {
        let file = ChannelFile { path: PathBuf::from(&object.key), object: object.clone() };
        ChannelReader::new(ChannelListing {
            source: self.source.clone(),
            cache_key: object.key.clone(),
            folder_name: None,
            files: Arc::new(FileList::from_iter([file])),
            folder_markers: Arc::default(),
        })
    }

    /// Reads a byte range of a file. Fails if the file has changed since it was listed. This call
    /// blocks.
    pub async fn read(
        &self,
        object: &BucketObject,
        range: Range<u64>,
    ) -> Result<Bytes, StoreError> {
        match &self.source {
            BucketSource::Folder(folder) => read_local_range(folder, object, range),
            BucketSource::Server(bucket) => bucket.read(object, range).await,
        }
    }
}

fn is_hidden(name: &str) -> bool {
    name.split('/')
        .any(|component| component.starts_with('.') || IGNORED_NAMES.contains(&component))
}

/// Lists the files under a folder. An inaccessible file is an error, because skipping it would
/// silently leave it without predictions.
fn list_folder_files(folder: &Path) -> Result<Vec<(String, BucketObject)>, StoreError> {
    let mut keys = Vec::new();
    find_keys(folder, "", "", &mut keys)
        .map_err(|error| StoreError::from_local_io(folder, &error))?;
    keys.sort();

    let to_entry = |key: String| match stat_local_object(folder, &key) {
        Some(object) => Ok((key, object)),
        None => Err(StoreError::InvalidAddress(format!(
            "{}: found a broken link or a name that cannot be read, expected a file: fix it, or move it elsewhere",
            folder.join(key).display()
        ))),
    };
    keys.into_iter().filter(|key| !is_hidden(key)).map(to_entry).collect()
}

/// The destination for a transform's results.
#[derive(Debug)]
pub enum TransformOutputs {
    /// A local folder.
    Folder {
        /// The output folder.
        root: PathBuf,
        /// Holds files while they are being written.
        staging_folder: PathBuf,
    },
    /// A remote bucket and a key prefix in it.
    Server(Store, String),
}

impl TransformOutputs {
    /// Opens the destination at `uri`, creating the folder if necessary.
    pub fn open(uri: &str, config: &StoreSection) -> Result<Self, StoreError> {
        let invalid_uri_error =
            || StoreError::InvalidAddress(format!("{uri}: expected a folder or `s3://bucket/key`"));
        let (root, staging_folder) =
            match (uri.strip_prefix("file://"), buckets_root_for(uri, config)) {
                (Some(path), _) => (PathBuf::from(path), PathBuf::from(path)),
                (None, Some(buckets_root)) => (
                    object_local_path(&buckets_root, uri).ok_or_else(invalid_uri_error)?,
                    buckets_root.join(STAGING_FOLDER),
                ),
                (None, None) => {
                    let (name, key) = split_uri(uri).ok_or_else(invalid_uri_error)?;
                    return Ok(Self::Server(Store::open_bucket(config, name)?, key.into()));
                }
            };

        // For a task that is confined to a project, this call checks access and creates the folder.
        Sandbox::for_writing(&root, None)?;
        for folder in
            [&root, &staging_folder].into_iter().filter(|it| broker::brokered_key(it).is_none())
        {
            fs::create_dir_all(folder)
                .map_err(|error| StoreError::from_local_io(folder, &error))?;
        }
        Ok(Self::Folder { root, staging_folder })
    }

    /// Atomically writes a file of size `bytes`. `id` is a single word that identifies the content
    /// and names the staging file. This call blocks.
    pub async fn write(
        &self,
        name: &str,
        id: &str,
        bytes: u64,
        content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    ) -> Result<(), StoreError> {
        let (root, staging_folder) = match self {
            Self::Folder { root, staging_folder } => (root, staging_folder),
            Self::Server(bucket, key) => {
                return bucket.put_stream(&join_key(key, name), Some(bytes), content).await;
            }
        };

        let staging_path = staging_folder.join(format!(".{id}-{}", nonce()));
        let destination = root.join(name);
        let to_store_error = |error: io::Error| StoreError::from_local_io(&destination, &error);
        if let Some(key) = broker::brokered_key(&destination) {
            // Store no content type, and replace any existing file.
            return broker::file_writer::write_file(
                &destination,
                key,
                None,
                true,
                content,
                to_store_error,
            )
            .await;
        }

        let sandbox = Sandbox::for_writing(root, None)?;
        confined::check_path(destination.parent().unwrap_or(root))?;
        let write_file = async {
            let mut file =
                sandbox.run_blocking(|| File::create(&staging_path)).map_err(to_store_error)?;
            let mut content = Box::pin(content);
            while let Some(chunk) = content.try_next().await? {
                file.write_all(&chunk).map_err(to_store_error)?;
            }

            let finish = || {
                prepare_object_path(&destination)
                    .and_then(|()| move_file(&staging_path, &destination))?;
                File::open(destination.parent().unwrap_or(root))?.sync_all()
            };
            sandbox.run_blocking(finish).map_err(to_store_error)
        };
        write_file.await.inspect_err(|_| drop(fs::remove_file(&staging_path)))
    }

    /// Deletes staging files left by killed processes, if their ID matches.
    pub fn remove_unfinished(&self, matches_id: impl Fn(&str) -> bool) {
        let Self::Folder { staging_folder, .. } = self else { return };
        for entry in fs::read_dir(staging_folder).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = name.strip_prefix('.').and_then(|rest| rest.split_once('-'));
            if id.is_some_and(|(id, _)| matches_id(id)) {
                // Best effort: a leftover file is only clutter.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn unreadable_files_are_reported_instead_of_skipped() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path();
        fs::write(path.join("a.csv"), "1").expect("written");
        symlink("gone", path.join(".hidden")).expect("linked");
        assert_eq!(list_folder_files(path).expect("listed").len(), 1);

        symlink("gone", path.join("b.csv")).expect("linked");
        let error = list_folder_files(path).expect_err("broken").to_string();
        assert!(error.contains("b.csv: found a broken link"), "{error}");
    }
}
