//! Selects the objects of a channel by a prefix or a manifest, and gives them their paths in it. The rules see only keys, so
//! they are the same for buckets in a folder and on an S3 server.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{Rule, Selection, bucket_uri, is_outside_s3};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use crate::buckets::{Buckets, find_keys, folder_of, has_files, is_path, located, path_of};
use crate::channels::bucket::{Bucket, Object};
use crate::channels::copies::{Copies, keep_for_life};
use crate::channels::download::{Copy, Progress, content_id, folder_name, version_name};
use crate::channels::local_names::{LocalNames, parent};
use crate::encryption::bucket_files::{self, Reader};
use crate::error::StoreError;

/// Largest manifest: about a million keys.
const MANIFEST_BYTES_MAX: u64 = 64 << 20;
/// So many objects are looked up before a command is accepted. Its processes look up all of them.
const CHECKED_MAX: usize = 1_000;
pub(super) const LOOK_UPS_AT_ONCE: usize = 32;

/// Refuses an address that selects nothing, and a wrong manifest. It blocks.
pub async fn check_selection(
    uri: &str,
    selection: &Selection,
    store: &StoreSection,
) -> Result<(), StoreError> {
    if in_place(uri, selection).is_none() {
        select(uri, selection, store, CHECKED_MAX).await?;
    }
    Ok(())
}

/// The file or folder of this host with the selected objects, and a note if these are not what the user may expect. The
/// files must not be changed, and exist as long as this process runs. It blocks.
pub async fn fetch_selection(
    uri: &str,
    selection: &Selection,
    store: &StoreSection,
    scratch: &Path,
    tell: &mut dyn FnMut(Progress),
) -> Result<(PathBuf, Option<String>), StoreError> {
    let selection = &located(selection, uri, store);
    if let Some(path) = in_place(uri, selection) {
        return Ok((path, None));
    }
    let Selected { source, key, objects, note } = select(uri, selection, store, usize::MAX).await?;
    let is_file = selection.rule != Rule::Manifest && objects.values().all(|only| only.key == key);
    let root = Path::new(if is_file { "" } else { folder_name(&key) });
    let copies = objects.iter().map(|(place, object)| Copy {
        object,
        place: root.join(place),
        id: Some(content_id(object)),
    });
    let copies: Vec<Copy<'_>> = copies.collect();
    let version = match &source {
        Source::Server(bucket) => bucket.version(&key, &copies, scratch, tell).await?,
        Source::Folder(bucket) => link(bucket, &key, &copies, scratch, tell)?,
    };
    Ok((version.join(if is_file { &copies[0].place } else { root }), note))
}

/// The file or folder of a bucket that is exactly what a prefix selects. It needs no listing and no copy.
pub(super) fn in_place(uri: &str, selection: &Selection) -> Option<PathBuf> {
    let buckets = selection.buckets.as_ref().filter(|_| selection.rule == Rule::Prefix)?;
    let (path, (_, key)) = (path_of(buckets, uri)?, bucket_and_key(uri).ok()?);
    let start = &key[parent(key).len()..];
    if start.is_empty() {
        return has_files(&path).then_some(path);
    }
    let mut beside = fs::read_dir(path.parent()?).ok()?.flatten().map(|entry| entry.file_name());
    let has_more = beside.any(|name| name != start && name.to_string_lossy().starts_with(start));
    (!has_more && (path.is_file() || has_files(&path))).then_some(path)
}

/// A file or folder that programs can read: `path` itself, or a copy if it is in an encrypted bucket. The files must not be
/// changed, and exist as long as this process runs. It blocks.
pub fn decrypted(
    path: &Path,
    store: &StoreSection,
    scratch: &Path,
    tell: &mut dyn FnMut(Progress),
) -> Result<PathBuf, StoreError> {
    // This notes whether the folder is encrypted.
    Buckets::of(store);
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
            .map_err(|it| StoreError::host(path, &it))?;
    }
    keys.sort();
    let mut objects: Vec<Object> = keys.iter().filter_map(|key| object_of(parent, key)).collect();
    if !objects.iter().any(|it| is_sealed(parent, it)) {
        return Ok(path.to_owned());
    }
    objects.retain(|object| parent.join(&object.key).is_file());
    let copy =
        |object| Copy { object, place: PathBuf::from(&object.key), id: Some(content_id(object)) };
    let copies: Vec<Copy<'_>> = objects.iter().map(copy).collect();
    Ok(link(parent, name, &copies, scratch, tell)?.join(name))
}

fn is_sealed(bucket: &Path, object: &Object) -> bool {
    let path = bucket.join(&object.key);
    path.metadata().is_ok_and(|found| bucket_files::size(&path, &found) != found.len())
}

/// Puts objects of a folder among the copies of this host, as hard links if that is possible, and decrypted.
pub(super) fn link(
    bucket: &Path,
    key: &str,
    copies: &[Copy<'_>],
    scratch: &Path,
    tell: &mut dyn FnMut(Progress),
) -> Result<PathBuf, StoreError> {
    let source = format!("{} {key}", bucket.display());
    let (held, name) =
        (Copies::open(scratch, &source, || tell(Progress::Waiting))?, version_name(copies));
    let version = match held.version(&name) {
        Some(version) => version,
        None => {
            held.remove_old(&|_| false)?;
            let disk = |path: &Path| path.metadata().ok().map(|found| found.dev());
            let own = disk(scratch);
            let is_copied = |copy: &&Copy<'_>| {
                disk(&bucket.join(&copy.object.key)) != own || is_sealed(bucket, copy.object)
            };
            // Links need no room, but those of other sources may hold objects that were deleted.
            held.make_room(copies.iter().filter(is_copied).map(|it| it.object.bytes).chain([1]))?;
            let mut files = Vec::new();
            for Copy { object, place, .. } in copies {
                let mut file = bucket.join(&object.key);
                if is_sealed(bucket, object) {
                    let plain = held.object(&content_id(object)).0;
                    // Another version may have a link to a former copy.
                    let _ = fs::remove_file(&plain);
                    let copied = Reader::open(&file).and_then(|reader| reader.copy_to(&plain));
                    copied.map_err(|error| StoreError::host(&file, &error))?;
                    file = plain;
                }
                files.push((place.as_path(), Some(file)));
            }
            held.build(&name, files.into_iter())?
        }
    };
    keep_for_life(&version)?;
    Ok(version)
}

/// The objects of a channel.
pub(super) struct Selected {
    pub(super) source: Source,
    /// What their keys begin with.
    key: String,
    /// By their paths in the channel. There is at least one.
    pub(super) objects: BTreeMap<PathBuf, Object>,
    note: Option<String>,
}

/// It may end when it has `enough` objects.
pub(super) fn select<'a>(
    uri: &'a str,
    selection: &'a Selection,
    store: &'a StoreSection,
    enough: usize,
) -> BoxFuture<'a, Result<Selected, StoreError>> {
    Box::pin(async move {
        let (source, key) = Source::open(uri, selection.buckets.as_deref(), store)?;
        let selected = match selection.rule {
            Rule::Prefix => by_prefix(uri, source, key, enough).await?,
            Rule::Object | Rule::Augmented => {
                let place = PathBuf::from(&key[parent(&key).len()..]);
                let objects = source.find(&key).await?.map(|object| (place, object));
                Selected { source, key, objects: objects.into_iter().collect(), note: None }
            }
            Rule::Manifest => {
                let wrong = |problem| StoreError::Address(format!("the manifest {uri}: {problem}"));
                let (prefix, mut names) = manifest(&source, &key).await?.map_err(wrong)?;
                names.truncate(enough);
                // A manifest at Google or Azure can name objects in the cluster's own buckets.
                let buckets = match is_outside_s3(uri) {
                    true => folder_of(&prefix, store),
                    false => selection.buckets.clone(),
                };
                let (source, key) = Source::open(&prefix, buckets.as_deref(), store)?;
                let (bucket, _) = bucket_and_key(&prefix)?;
                let find = async |name: &String| {
                    let (place, key) = (name.trim_start_matches('/'), format!("{key}{name}"));
                    // The prefix can be a bucket without a slash.
                    let key = if prefix.matches('/').count() == 2 { place } else { &key };
                    crate::reach::check_named(&format!("{}/{key}", bucket_uri(bucket)))?;
                    let found = if is_path(place) { source.find(key).await? } else { None };
                    let missing = || wrong(format!("there is no object {prefix}{name}"));
                    Ok::<_, StoreError>((PathBuf::from(place), found.ok_or_else(missing)?))
                };
                let found = stream::iter(&names).map(find).buffered(LOOK_UPS_AT_ONCE);
                let objects = found.try_collect().await?;
                Selected { source, key, objects, note: None }
            }
        };
        // What is in a folder directly follows a file of its name.
        let places = || selected.objects.keys();
        match places().zip(places().skip(1)).find(|(file, next)| next.starts_with(file)) {
            Some((place, _)) => Err(twice(uri, place)),
            None if selected.objects.is_empty() => Err(StoreError::Address(format!(
                "No S3 objects found under S3 URL \"{uri}\" given in input data source."
            ))),
            None => Ok(selected),
        }
    })
}

/// With the prefix `data/train`, the object `data/train/1` is `1`, and `data/train-2` is `train-2`.
async fn by_prefix(
    uri: &str,
    source: Source,
    key: String,
    enough: usize,
) -> Result<Selected, StoreError> {
    let (listed, mut note) = match (source.list(&key, enough).await, &source) {
        // Policies often allow only `folder/*`, or no listing.
        (Err(StoreError::Denied { .. }), Source::Server(bucket)) => {
            let (object, below) = bucket.at(&key).await?;
            let note = format!(
                "{uri}: listing is denied, so only the folder or object with this name is read"
            );
            (object.into_iter().chain(below).collect(), Some(note))
        }
        (listed, _) => (listed?, None),
    };
    let (mut names, mut objects) = (LocalNames::new(&listed, parent(&key)), BTreeMap::new());
    let start = &key[parent(&key).len()..];
    for object in &listed {
        if names.is_folder(object) {
            continue;
        }
        let path = names.path(object);
        let inside = path.strip_prefix(start).ok().filter(|rest| !rest.as_os_str().is_empty());
        let place = inside.unwrap_or(&path).to_owned();
        if note.is_none() && !path.starts_with(start) {
            let place = place.display();
            note = Some(format!("{uri} selects every key that begins with it, such as `{place}`"));
        }
        if objects.insert(place.clone(), object.clone()).is_some() {
            return Err(twice(uri, &place));
        }
    }
    Ok(Selected { source, key, objects, note })
}

fn twice(uri: &str, place: &Path) -> StoreError {
    let place = place.display();
    StoreError::Address(format!(
        "{uri}: two objects would be `{place}` in the channel; rename one, or end a prefix with `/`"
    ))
}

/// The prefix and the names in a manifest, or what is wrong with it.
async fn manifest(
    source: &Source,
    key: &str,
) -> Result<Result<(String, Vec<String>), String>, StoreError> {
    let content = match source.find(key).await? {
        None => return Ok(Err("there is no such object".into())),
        Some(object) if object.bytes > MANIFEST_BYTES_MAX => {
            return Ok(Err(format!("it has more than {MANIFEST_BYTES_MAX} bytes; use S3Prefix")));
        }
        Some(object) => source.read(&object).await?,
    };
    let parse = || {
        let entries: Vec<Value> = serde_json::from_slice(&content).ok()?;
        let (first, names) = entries.split_first()?;
        let names = names.iter().map(|name| name.as_str().map(str::to_owned));
        Some((first["prefix"].as_str()?.to_owned(), names.collect::<Option<_>>()?))
    };
    Ok(parse().ok_or_else(|| r#"expected [{"prefix": "s3://bucket/folder/"}, "key", …]"#.into()))
}

fn bucket_and_key(uri: &str) -> Result<(&str, &str), StoreError> {
    let wrong = |problem| StoreError::Address(format!("{uri}: {problem}"));
    let found = api::spec::buckets::bucket_and_key(uri);
    let found = found.ok_or_else(|| wrong("expected `s3://bucket/key`"))?;
    if uri.split('/').any(|part| matches!(part, "." | "..")) {
        return Err(wrong("`.` and `..` are not allowed"));
    }
    Ok(found)
}

/// A bucket on any store.
#[derive(Debug)]
pub(super) enum Source {
    Folder(PathBuf),
    Server(Bucket),
}

impl Source {
    /// The bucket of an address, and the key in it.
    pub(super) fn open(
        uri: &str,
        buckets: Option<&Path>,
        store: &StoreSection,
    ) -> Result<(Self, String), StoreError> {
        let (name, key) = bucket_and_key(uri)?;
        let missing = || StoreError::Address(format!("{uri}: there is no such bucket here"));
        let source = match buckets.filter(|_| !is_outside_s3(uri)) {
            Some(all) => Self::Folder(path_of(all, &format!("s3://{name}")).ok_or_else(missing)?),
            None => Self::Server(Bucket::open(store, name)?),
        };
        Ok((source, key.to_owned()))
    }

    /// Objects whose keys begin with `prefix`, sorted by key.
    pub(super) async fn list(
        &self,
        prefix: &str,
        enough: usize,
    ) -> Result<Vec<Object>, StoreError> {
        let bucket = match self {
            Self::Folder(bucket) => bucket,
            Self::Server(bucket) => return bucket.list_some(prefix, enough).await,
        };
        let mut keys = Vec::new();
        find_keys(bucket, "", prefix, &mut keys)
            .map_err(|error| StoreError::host(bucket, &error))?;
        keys.sort();
        Ok(keys.iter().take(enough).filter_map(|key| object_of(bucket, key)).collect())
    }

    pub(super) async fn find(&self, key: &str) -> Result<Option<Object>, StoreError> {
        match self {
            Self::Folder(bucket) => {
                Ok(object_of(bucket, key).filter(|_| bucket.join(key).is_file()))
            }
            Self::Server(bucket) => bucket.find(key).await,
        }
    }

    async fn read(&self, object: &Object) -> Result<Vec<u8>, StoreError> {
        match self {
            Self::Folder(bucket) => {
                let path = bucket.join(&object.key);
                let read = Reader::open(&path).and_then(|file| file.read(0..file.bytes));
                read.map(Vec::from).map_err(|error| StoreError::host(&path, &error))
            }
            Self::Server(_) if object.bytes == 0 => Ok(Vec::new()),
            Self::Server(bucket) => Ok(bucket.read(object, 0..object.bytes).await?.into()),
        }
    }
}

pub(super) fn object_of(bucket: &Path, key: &str) -> Option<Object> {
    let path = bucket.join(key);
    let found = path.metadata().ok().filter(|_| is_path(key))?;
    let etag = format!("{} {} {}", found.ino(), found.mtime(), found.mtime_nsec());
    Some(Object { key: key.to_owned(), bytes: bucket_files::size(&path, &found), etag })
}
