//! Selects the objects of a data channel (a job's named input) by prefix or manifest, and assigns
//! their paths within the channel. The rules depend only on keys, so local and S3 buckets behave
//! the same.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{ObjectSelection, SelectionRule, bucket_uri, is_outside_s3};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use crate::buckets::{
    BucketBackend, buckets_root_for, find_keys, has_files, is_valid_path, object_local_path,
    resolve_selection,
};
use crate::channels::bucket::{BucketObject, BucketReader, ListOptions};
use crate::channels::cache::{SourceCache, pin_version};
use crate::channels::download::{
    DownloadProgress, LocalCopy, content_id, folder_name, version_name,
};
use crate::channels::file_list::{ChannelFile, FileList, FilePaths, ObjectList};
use crate::channels::listing::ChannelListing;
use crate::channels::local_names::{LocalNameMapper, parent_key};
use crate::encryption::bucket_files::{self, BucketFileReader};
use crate::error::{StoreError, StoreLocation};

/// Largest manifest: about a million keys.
const MAX_MANIFEST_BYTES: u64 = 64 << 20;
/// The number of objects that are checked when a job is submitted. The job's processes later look
/// up all objects.
const MAX_VALIDATED_OBJECTS: usize = 1_000;
pub(super) const LOOKUP_CONCURRENCY: usize = 32;

/// Rejects a URI that selects nothing, or an invalid manifest. This call blocks.
pub async fn check_selection(
    uri: &str,
    selection: &ObjectSelection,
    store: &StoreSection,
) -> Result<(), StoreError> {
    if direct_local_path(uri, selection).is_none() {
        let options = ListOptions { min_objects: MAX_VALIDATED_OBJECTS, ..ListOptions::compact() };
        select_objects(uri, selection, store, options).await?;
    }
    Ok(())
}

/// Lists the selected objects. Also returns a warning if the selection may surprise the user.
pub(super) async fn list_selection(
    uri: &str,
    selection: &ObjectSelection,
    store: &StoreSection,
    options: ListOptions<'_>,
) -> Result<(ChannelListing, Option<String>), StoreError> {
    let selection = &resolve_selection(selection, uri, store);
    let SelectedObjects { source, key, files, warning } =
        select_objects(uri, selection, store, options).await?;
    let is_file = selection.rule != SelectionRule::Manifest
        && files.iter().all(|file| file.object.key == key);

    let listing = ChannelListing {
        source,
        folder_name: (!is_file).then(|| folder_name(&key).to_owned()),
        cache_key: key,
        files: files.into(),
        folder_markers: Vec::new().into(),
    };
    Ok((listing, warning))
}

/// Returns the file or folder in a local bucket that exactly matches a prefix selection, and so
/// needs no listing or copying.
pub(super) fn direct_local_path(uri: &str, selection: &ObjectSelection) -> Option<PathBuf> {
    let buckets = selection.buckets.as_ref().filter(|_| selection.rule == SelectionRule::Prefix)?;
    let path = object_local_path(buckets, uri)?;
    let (_, key) = parse_bucket_uri(uri).ok()?;
    let name_prefix = &key[parent_key(key).len()..];
    if name_prefix.is_empty() {
        return has_files(&path).then_some(path);
    }

    let mut siblings = fs::read_dir(path.parent()?).ok()?.flatten().map(|entry| entry.file_name());
    let has_other_matches =
        siblings.any(|name| name != name_prefix && name.to_string_lossy().starts_with(name_prefix));
    (!has_other_matches && (path.is_file() || has_files(&path))).then_some(path)
}

/// Returns a path that user code can read: `path` itself, or a decrypted copy if it is in an
/// encrypted bucket.
///
/// The files must not be modified. They exist for as long as this process runs. This call blocks.
pub(super) fn plaintext_path(
    path: &Path,
    store: &StoreSection,
    cache_root: &Path,
    on_progress: &mut dyn FnMut(DownloadProgress),
) -> Result<PathBuf, StoreError> {
    // Called for its side effect of registering whether the buckets folder is encrypted.
    BucketBackend::from_config(store);
    let (Some(parent), Some(name)) = (path.parent(), path.file_name().and_then(|it| it.to_str()))
    else {
        return Ok(path.to_owned());
    };
    if !bucket_files::is_encrypted(path) {
        return Ok(path.to_owned());
    }

    let mut keys = Vec::from_iter(path.is_file().then(|| name.to_owned()));
    if path.is_dir() {
        find_keys(path, &format!("{name}/"), "", &mut keys)
            .map_err(|error| StoreError::from_local_io(path, &error))?;
    }
    keys.sort();
    let mut objects: Vec<BucketObject> =
        keys.iter().filter_map(|key| stat_local_object(parent, key)).collect();
    if !objects.iter().any(|it| is_object_encrypted(parent, it)) {
        return Ok(path.to_owned());
    }

    objects.retain(|object| parent.join(&object.key).is_file());
    let to_local_copy = |object| LocalCopy {
        object,
        relative_path: PathBuf::from(&object.key),
        id: Some(content_id(object)),
    };
    let copies: Vec<LocalCopy<'_>> = objects.iter().map(to_local_copy).collect();
    Ok(link_into_cache(parent, name, &copies, cache_root, on_progress)?.join(name))
}

/// Returns whether a file is encrypted, in which case its plaintext size differs from its size on
/// disk.
fn is_object_encrypted(bucket: &Path, object: &BucketObject) -> bool {
    let path = bucket.join(&object.key);
    path.metadata()
        .is_ok_and(|metadata| bucket_files::plaintext_size(&path, &metadata) != metadata.len())
}

/// Adds local objects to this host's cache, hard-linking them where possible and decrypting them
/// where needed.
pub(super) fn link_into_cache(
    bucket: &Path,
    key: &str,
    copies: &[LocalCopy<'_>],
    cache_root: &Path,
    on_progress: &mut dyn FnMut(DownloadProgress),
) -> Result<PathBuf, StoreError> {
    let source = format!("{} {key}", bucket.display());
    let cache = SourceCache::open(cache_root, &source, || on_progress(DownloadProgress::Waiting))?;
    let name = version_name(copies);

    let version = match cache.find_version(&name) {
        Some(version) => version,
        None => {
            cache.evict_unused(&|_| false)?;

            let device_of = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
            let cache_device = device_of(cache_root);
            let needs_copy = |copy: &&LocalCopy<'_>| {
                device_of(&bucket.join(&copy.object.key)) != cache_device
                    || is_object_encrypted(bucket, copy.object)
            };
            // Request at least one byte, so that eviction runs even if everything is hard-linked.
            // Old links in the cache may be holding the disk space of deleted objects.
            cache.ensure_free_space(
                copies.iter().filter(needs_copy).map(|it| it.object.bytes).chain([1]),
            )?;

            let mut files = Vec::new();
            for LocalCopy { object, relative_path, .. } in copies {
                let mut file = bucket.join(&object.key);
                if is_object_encrypted(bucket, object) {
                    let decrypted_path = cache.object_path_and_size(&content_id(object)).0;
                    // Unlink instead of overwriting, because another version may link to a previous
                    // copy.
                    let _ = fs::remove_file(&decrypted_path);
                    let result = BucketFileReader::open(&file)
                        .and_then(|reader| reader.copy_to(&decrypted_path));
                    result.map_err(|error| StoreError::from_local_io(&file, &error))?;
                    file = decrypted_path;
                } else if file.is_symlink() {
                    // A relative link would lead nowhere from the cache.
                    let target = file.canonicalize();
                    file = target.map_err(|error| StoreError::from_local_io(&file, &error))?;
                }
                files.push((relative_path.as_path(), Some(file)));
            }
            cache.build_version(&name, files.into_iter())?
        }
    };

    pin_version(&version)?;
    Ok(version)
}

/// The objects of a channel.
pub(super) struct SelectedObjects {
    pub(super) source: BucketSource,
    /// The common key prefix.
    key: String,
    /// Never empty.
    pub(super) files: FileList,
    warning: Option<String>,
}

/// Selects the objects at `uri`.
pub(super) fn select_objects<'a>(
    uri: &'a str,
    selection: &'a ObjectSelection,
    store: &'a StoreSection,
    options: ListOptions<'a>,
) -> BoxFuture<'a, Result<SelectedObjects, StoreError>> {
    Box::pin(async move {
        let (source, key) = BucketSource::open(uri, selection.buckets.as_deref(), store)?;
        let selected = match selection.rule {
            SelectionRule::Prefix => select_by_prefix(uri, source, key, options).await?,
            SelectionRule::Object | SelectionRule::Augmented => {
                let path = PathBuf::from(&key[parent_key(&key).len()..]);
                let file =
                    source.find_object(&key).await?.map(|object| ChannelFile { path, object });
                SelectedObjects { source, key, files: FileList::from_iter(file), warning: None }
            }
            SelectionRule::Manifest => {
                let manifest_error =
                    |problem| StoreError::InvalidAddress(format!("the manifest {uri}: {problem}"));
                let (prefix, mut names) =
                    read_manifest(&source, &key).await?.map_err(manifest_error)?;
                names.truncate(options.min_objects);

                // A manifest at Google or Azure can name objects in the cluster's own buckets.
                let buckets = match is_outside_s3(uri) {
                    true => buckets_root_for(&prefix, store),
                    false => selection.buckets.clone(),
                };
                let (source, key) = BucketSource::open(&prefix, buckets.as_deref(), store)?;
                let (bucket, _) = parse_bucket_uri(&prefix)?;

                let look_up_entry = async |name: &String| {
                    let relative_path = name.trim_start_matches('/');
                    let key = format!("{key}{name}");
                    // If the prefix is just `s3://bucket`, the name is the whole key.
                    let key = if prefix.matches('/').count() == 2 { relative_path } else { &key };
                    crate::access_scope::check_manifest_uri(&format!(
                        "{}/{key}",
                        bucket_uri(bucket)
                    ))?;
                    let object = if is_valid_path(relative_path) {
                        source.find_object(key).await?
                    } else {
                        None
                    };
                    let not_found_error =
                        || manifest_error(format!("there is no object {prefix}{name}"));
                    Ok::<_, StoreError>((
                        PathBuf::from(relative_path),
                        object.ok_or_else(not_found_error)?,
                    ))
                };

                let lookups = stream::iter(&names).map(look_up_entry).buffered(LOOKUP_CONCURRENCY);
                let lookups = lookups.enumerate().map(|(position, result)| {
                    (options.on_progress)(position + 1);
                    result
                });
                // A manifest may name an object twice.
                let objects: BTreeMap<PathBuf, BucketObject> = lookups.try_collect().await?;
                let files = objects
                    .into_iter()
                    .map(|(path, object)| ChannelFile { path, object })
                    .collect();
                SelectedObjects { source, key, files, warning: None }
            }
        };

        // Detect a path that occurs twice, or is both a file and a folder. In sorted order, the
        // folder's contents directly follow the file.
        let files = &selected.files;
        let conflict =
            (1..files.len()).find(|next| files.path(*next).starts_with(files.path(next - 1)));
        match conflict {
            Some(next) => Err(duplicate_path_error(uri, &files.path(next - 1))),
            None if files.is_empty() => Err(StoreError::InvalidAddress(format!(
                "No S3 objects found under S3 URL \"{uri}\" given in input data source."
            ))),
            None => Ok(selected),
        }
    })
}

/// Selects objects by key prefix. With the prefix `data/train`, `data/train/1` gets the path `1`,
/// and `data/train-2` gets `train-2`.
async fn select_by_prefix(
    uri: &str,
    source: BucketSource,
    key: String,
    options: ListOptions<'_>,
) -> Result<SelectedObjects, StoreError> {
    let (listing, mut warning) = match (source.list(&key, options).await, &source) {
        // Policies often allow only `folder/*`, or no listing.
        (Err(StoreError::Denied { .. }), BucketSource::Server(bucket)) => {
            let (object, children) = bucket.object_and_children_with(&key, options).await?;
            let warning = format!(
                "{uri}: listing is denied, so only the folder or object with this name is read"
            );
            let objects = ObjectList::from_iter(object.into_iter().chain(children.iter()));
            (objects, Some(warning))
        }
        (listing, _) => (listing?, None),
    };

    let mut name_mapper = LocalNameMapper::new(&listing, parent_key(&key));
    let mut paths = FilePaths::default();
    let name_prefix = &key[parent_key(&key).len()..];
    for position in 0..listing.len() {
        let object_key = listing.key(position);
        if name_mapper.is_folder(position, &object_key) {
            continue;
        }

        let path = name_mapper.assign_path(position, &object_key);
        let nested_path =
            path.strip_prefix(name_prefix).ok().filter(|rest| !rest.as_os_str().is_empty());
        let relative_path = nested_path.unwrap_or(&path).to_owned();
        if warning.is_none() && !path.starts_with(name_prefix) {
            let relative_path = relative_path.display();
            warning = Some(format!(
                "{uri} selects every key that begins with it, such as `{relative_path}`"
            ));
        }
        paths.add(position, &object_key, relative_path);
    }

    let files = FileList::new(listing, paths);
    Ok(SelectedObjects { source, key, files, warning })
}

fn duplicate_path_error(uri: &str, relative_path: &Path) -> StoreError {
    let relative_path = relative_path.display();
    StoreError::InvalidAddress(format!(
        "{uri}: two objects would map to `{relative_path}` in the channel; rename one, or end a prefix with `/`"
    ))
}

/// Reads a manifest's prefix and object names. The inner error describes an invalid manifest.
async fn read_manifest(
    source: &BucketSource,
    key: &str,
) -> Result<Result<(String, Vec<String>), String>, StoreError> {
    let content = match source.find_object(key).await? {
        None => return Ok(Err("there is no such object".into())),
        Some(object) if object.bytes > MAX_MANIFEST_BYTES => {
            return Ok(Err(format!("it has more than {MAX_MANIFEST_BYTES} bytes; use S3Prefix")));
        }
        Some(object) => source.read(&object).await?,
    };

    let parse = || {
        let entries: Vec<Value> = serde_json::from_slice(&content).ok()?;
        let (header, names) = entries.split_first()?;
        let names = names.iter().map(|name| name.as_str().map(str::to_owned));
        Some((header["prefix"].as_str()?.to_owned(), names.collect::<Option<_>>()?))
    };
    Ok(parse().ok_or_else(|| r#"expected [{"prefix": "s3://bucket/folder/"}, "key", …]"#.into()))
}

fn parse_bucket_uri(uri: &str) -> Result<(&str, &str), StoreError> {
    let invalid_uri_error = |problem| StoreError::InvalidAddress(format!("{uri}: {problem}"));
    let parts = api::spec::buckets::bucket_and_key(uri);
    let parts = parts.ok_or_else(|| invalid_uri_error("expected `s3://bucket/key`"))?;
    if uri.split('/').any(|part| matches!(part, "." | "..")) {
        return Err(invalid_uri_error("`.` and `..` are not allowed"));
    }
    Ok(parts)
}

/// A local or remote bucket.
#[derive(Clone, Debug)]
pub(super) enum BucketSource {
    Folder(PathBuf),
    Server(BucketReader),
}

impl BucketSource {
    /// Opens the bucket in `uri` and returns it with the key.
    pub(super) fn open(
        uri: &str,
        buckets: Option<&Path>,
        store: &StoreSection,
    ) -> Result<(Self, String), StoreError> {
        let (name, key) = parse_bucket_uri(uri)?;
        let not_found_error =
            || StoreError::InvalidAddress(format!("{uri}: there is no such bucket here"));
        let source = match buckets.filter(|_| !is_outside_s3(uri)) {
            Some(buckets_root) => Self::Folder(
                object_local_path(buckets_root, &format!("s3://{name}"))
                    .ok_or_else(not_found_error)?,
            ),
            None => Self::Server(BucketReader::open(store, name)?),
        };
        Ok((source, key.to_owned()))
    }

    /// Lists the objects whose keys start with `prefix`, sorted by key.
    pub(super) async fn list(
        &self,
        prefix: &str,
        options: ListOptions<'_>,
    ) -> Result<ObjectList, StoreError> {
        let bucket = match self {
            Self::Folder(bucket) => bucket,
            Self::Server(bucket) => return bucket.list_with(prefix, options).await,
        };

        let mut keys = Vec::new();
        find_keys(bucket, "", prefix, &mut keys)
            .map_err(|error| StoreError::from_local_io(bucket, &error))?;
        keys.sort();

        let mut objects = ObjectList::default();
        for object in
            keys.iter().take(options.min_objects).filter_map(|key| stat_local_object(bucket, key))
        {
            objects.push(&object);
            (options.on_progress)(objects.len());
        }
        Ok(objects)
    }

    pub(super) async fn find_object(&self, key: &str) -> Result<Option<BucketObject>, StoreError> {
        match self {
            Self::Folder(bucket) => {
                Ok(stat_local_object(bucket, key).filter(|_| bucket.join(key).is_file()))
            }
            Self::Server(bucket) => bucket.head_object(key).await,
        }
    }

    async fn read(&self, object: &BucketObject) -> Result<Vec<u8>, StoreError> {
        match self {
            Self::Folder(bucket) => {
                let path = bucket.join(&object.key);
                let result =
                    BucketFileReader::open(&path).and_then(|file| file.read(0..file.bytes));
                result.map(Vec::from).map_err(|error| StoreError::from_local_io(&path, &error))
            }
            Self::Server(_) if object.bytes == 0 => Ok(Vec::new()),
            Self::Server(bucket) => Ok(bucket.read(object, 0..object.bytes).await?.into()),
        }
    }
}

/// Reads a byte range of a file in `folder`. Fails if the file has changed since it was listed.
pub(super) fn read_local_range(
    folder: &Path,
    object: &BucketObject,
    range: Range<u64>,
) -> Result<Bytes, StoreError> {
    let path = folder.join(&object.key);
    let to_store_error = |error| StoreError::from_local_io(&path, &error);
    let changed_error = || StoreError::Changed {
        key: object.key.clone(),
        location: StoreLocation::Folder(folder.to_owned()),
    };

    let file = match BucketFileReader::open(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            // A folder that is no longer mounted says nothing about the file.
            folder.metadata().map_err(|error| StoreError::from_local_io(folder, &error))?;
            return Err(changed_error());
        }
        result => result.map_err(to_store_error)?,
    };
    let content = file.read(range);

    // Check the file that was read: by now, its path may lead to another one.
    let metadata = file.current_metadata().map_err(to_store_error)?;
    let has_same_size = file.bytes == object.bytes && metadata.len() == file.metadata.len();
    if !has_same_size || local_etag(&metadata) != object.etag {
        return Err(changed_error());
    }
    content.map_err(to_store_error)
}

fn local_etag(metadata: &fs::Metadata) -> String {
    format!("{} {} {}", metadata.ino(), metadata.mtime(), metadata.mtime_nsec())
}

/// Extracts the modification time, in seconds, from a local object's ETag.
pub(super) fn local_modification_time(object: &BucketObject) -> &str {
    object.etag.split(' ').nth(1).unwrap_or_default()
}

pub(super) fn stat_local_object(bucket: &Path, key: &str) -> Option<BucketObject> {
    let path = bucket.join(key);
    let metadata = path.metadata().ok().filter(|_| is_valid_path(key))?;
    let etag = local_etag(&metadata);
    Some(BucketObject {
        key: key.to_owned(),
        bytes: bucket_files::plaintext_size(&path, &metadata),
        etag,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_read_tells_a_changed_file_from_an_unreadable_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        fs::write(&path, "old").unwrap();
        let object = stat_local_object(folder.path(), "a").unwrap();
        let read = || read_local_range(folder.path(), &object, 1..3);
        assert_eq!(read().unwrap(), "ld");

        fs::rename(&path, folder.path().join("moved")).unwrap();
        assert!(matches!(read(), Err(StoreError::Changed { .. })));
        fs::write(&path, "new").unwrap();
        assert!(matches!(read(), Err(StoreError::Changed { .. })));

        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink("a", &path).unwrap();
        assert!(matches!(read(), Err(StoreError::Host { .. })));
    }
}
