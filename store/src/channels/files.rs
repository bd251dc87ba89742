//! The files that a transform reads and writes, in folders and buckets. None is copied to this host or held in memory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{Rule, Selection};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};

use super::bucket::Object;
use super::select::{Source, object_of, select};
use crate::broker;
use crate::buckets::{find_keys, folder_of, make_room, path_of, split};
use crate::confined::{self, Sandbox};
use crate::encryption::bucket_files::Reader;
use crate::error::{Place, StoreError};
use crate::nonce::nonce;
use crate::publish::{below, move_file};
use crate::store::Store;

/// The folder among the buckets for files that are not complete.
const UNFINISHED: &str = ".transforms";
/// What Spark, macOS and Windows put beside data.
const LITTER: [&str; 4] = ["_SUCCESS", "__MACOSX", "Thumbs.db", "desktop.ini"];

/// The bucket or folder with the files of an address.
#[derive(Debug)]
pub struct Inputs {
    source: Source,
    /// What precedes a key in its address.
    root: String,
}

impl Inputs {
    /// Finds the files, by their paths below the address. Without a rule, the address is exactly one file or folder, and
    /// hidden files in the folder are left out.
    pub async fn list(
        uri: &str,
        rule: Option<Rule>,
        section: &StoreSection,
    ) -> Result<(Self, Vec<(String, Object)>), StoreError> {
        let buckets = folder_of(uri, section);
        let path = uri.strip_prefix("file://").map(Path::new);
        let (source, key, root) = match path {
            Some(path) => {
                let found = path.metadata().map_err(|error| StoreError::host(path, &error))?;
                let name = path.file_name().filter(|_| !found.is_dir()).unwrap_or_default();
                let folder = path.parent().filter(|_| !found.is_dir()).unwrap_or(path);
                let root = format!("file://{}", folder.display());
                (Source::Folder(folder.to_owned()), name.to_string_lossy().into_owned(), root)
            }
            None => {
                let (source, key) = Source::open(uri, buckets.as_deref(), section)?;
                (source, key, uri.splitn(4, '/').take(3).collect::<Vec<_>>().join("/"))
            }
        };
        let is_folder = key.is_empty() || key.ends_with('/');
        let only = if rule.is_some() || is_folder { None } else { source.find(&key).await? };
        let (source, mut files): (_, Vec<(String, Object)>) = match (only, path) {
            (Some(object), _) => {
                (source, vec![(key.rsplit('/').next().unwrap_or(&key).into(), object)])
            }
            (None, Some(path)) => (source, if is_folder { files_in(path)? } else { Vec::new() }),
            (None, None) => {
                let slash = if rule.is_some() || uri.ends_with('/') { "" } else { "/" };
                let selection = Selection { rule: rule.unwrap_or(Rule::Prefix), buckets };
                let found =
                    select(&format!("{uri}{slash}"), &selection, section, usize::MAX).await?;
                let named = |(place, object): (PathBuf, _)| (place.display().to_string(), object);
                (found.source, found.objects.into_iter().map(named).collect())
            }
        };
        files.retain(|(name, object)| rule.is_some() || object.key == key || !is_hidden(name));
        Ok((Self { source, root }, files))
    }

    /// The address of a file, unless a manifest has named it.
    pub fn uri(&self, object: &Object) -> String {
        format!("{}/{}", self.root.trim_end_matches('/'), object.key)
    }

    /// Reads a range of a file. An error if it is no longer the one that was listed. It blocks.
    pub async fn read(&self, object: &Object, range: Range<u64>) -> Result<Bytes, StoreError> {
        let folder = match &self.source {
            Source::Folder(folder) => folder,
            Source::Server(bucket) => return bucket.read(object, range).await,
        };
        let path = folder.join(&object.key);
        let read = Reader::open(&path).and_then(|file| file.read(range));
        if object_of(folder, &object.key).as_ref() != Some(object) {
            let (key, place) = (object.key.clone(), Place::Folder(folder.clone()));
            return Err(StoreError::Changed { key, place });
        }
        read.map_err(|error| StoreError::host(&path, &error))
    }
}

fn is_hidden(name: &str) -> bool {
    name.split('/').any(|part| part.starts_with('.') || LITTER.contains(&part))
}

/// The files below a folder. One that cannot be reached is an error, as it would get no answers.
fn files_in(folder: &Path) -> Result<Vec<(String, Object)>, StoreError> {
    let mut keys = Vec::new();
    find_keys(folder, "", "", &mut keys).map_err(|error| StoreError::host(folder, &error))?;
    keys.sort();
    let found = |key: String| match object_of(folder, &key) {
        Some(object) => Ok((key, object)),
        None => Err(StoreError::Address(format!(
            "{}: found a broken link or a name that cannot be read, expected a file: mend it, or move it away",
            folder.join(key).display()
        ))),
    };
    keys.into_iter().filter(|key| !is_hidden(key)).map(found).collect()
}

/// A folder for results.
#[derive(Debug)]
pub enum Outputs {
    /// On this host.
    Folder {
        /// Its path.
        root: PathBuf,
        /// Where files are while they are written.
        unfinished: PathBuf,
    },
    /// A bucket of a server, and a key in it.
    Server(Store, String),
}

impl Outputs {
    /// Opens an address, and creates the folder.
    pub fn open(uri: &str, section: &StoreSection) -> Result<Self, StoreError> {
        let wrong =
            || StoreError::Address(format!("{uri}: expected a folder or `s3://bucket/key`"));
        let (root, unfinished) = match (uri.strip_prefix("file://"), folder_of(uri, section)) {
            (Some(path), _) => (PathBuf::from(path), PathBuf::from(path)),
            (None, Some(all)) => (path_of(&all, uri).ok_or_else(wrong)?, all.join(UNFINISHED)),
            (None, None) => {
                let (name, key) = split(uri).ok_or_else(wrong)?;
                return Ok(Self::Server(Store::bucket(section, name)?, key.into()));
            }
        };
        // A confined task must create it in this way.
        Sandbox::writing(&root, None)?;
        for folder in [&root, &unfinished].into_iter().filter(|it| broker::key_of(it).is_none()) {
            fs::create_dir_all(folder).map_err(|error| StoreError::host(folder, &error))?;
        }
        Ok(Self::Folder { root, unfinished })
    }

    /// Writes a file of so many bytes. Readers see all of it or nothing. `id`: a word for what it contains. It blocks.
    pub async fn write(
        &self,
        name: &str,
        id: &str,
        bytes: u64,
        content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    ) -> Result<(), StoreError> {
        let (root, unfinished) = match self {
            Self::Folder { root, unfinished } => (root, unfinished),
            Self::Server(bucket, key) => {
                return bucket.put_stream(&below(key, name), Some(bytes), content).await;
            }
        };
        let (from, to) = (unfinished.join(format!(".{id}-{}", nonce())), root.join(name));
        let failed = |error: io::Error| StoreError::host(&to, &error);
        if let Some(key) = broker::key_of(&to) {
            return broker::written::write((&to, key), (None, true), content, failed).await;
        }
        let sandbox = Sandbox::writing(root, None)?;
        confined::check_path(to.parent().unwrap_or(root))?;
        let written = async {
            let mut file = sandbox.call(|| File::create(&from)).map_err(failed)?;
            let mut content = Box::pin(content);
            while let Some(part) = content.try_next().await? {
                file.write_all(&part).map_err(failed)?;
            }
            let finish = || {
                make_room(&to).and_then(|()| move_file(&from, &to))?;
                File::open(to.parent().unwrap_or(root))?.sync_all()
            };
            sandbox.call(finish).map_err(failed)
        };
        written.await.inspect_err(|_| drop(fs::remove_file(&from)))
    }

    /// Deletes what killed processes have left of the files with such an `id`.
    pub fn remove_unfinished(&self, is_meant: impl Fn(&str) -> bool) {
        let Self::Folder { unfinished, .. } = self else { return };
        for entry in fs::read_dir(unfinished).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = name.strip_prefix('.').and_then(|rest| rest.split_once('-'));
            if id.is_some_and(|(id, _)| is_meant(id)) {
                // It is only in the way.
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
    fn no_file_is_left_out_in_silence() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path();
        fs::write(path.join("a.csv"), "1").expect("written");
        symlink("gone", path.join(".hidden")).expect("linked");
        assert_eq!(files_in(path).expect("listed").len(), 1);
        symlink("gone", path.join("b.csv")).expect("linked");
        let error = files_in(path).expect_err("broken").to_string();
        assert!(error.contains("b.csv: found a broken link"), "{error}");
    }
}
