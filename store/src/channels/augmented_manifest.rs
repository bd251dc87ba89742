//! Collects an augmented manifest (JSON lines with labels and file references) and the files it
//! refers to into one local folder.
//!
//! The manifest is not modified or validated. Its readers report invalid lines and missing files,
//! because only they know which lines matter.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{ManifestFile, ManifestIndex, REFERENCE_SUFFIX};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value};
use table_reader::DecodedContent;

use crate::buckets::{local_path, split_uri};
use crate::channels::bucket::{BucketObject, BucketReader};
use crate::channels::cache::short_digest;
use crate::channels::download::{DownloadProgress, LocalCopy, content_id};
use crate::channels::local_names::parent_key;
use crate::channels::select::{LOOKUP_CONCURRENCY, link_into_cache, stat_local_object};
use crate::error::StoreError;

/// Maximum manifest size, about a million lines of SageMaker Ground Truth output.
const MAX_MANIFEST_BYTES: u64 = 512 << 20;

/// Builds the folder that [`ManifestIndex`] describes and returns its path. `manifest` is the local copy
/// of `uri`, and is returned as is if it is a folder or refers to no files.
///
/// The files must not be modified. They exist for as long as this process runs. This call blocks.
pub(super) async fn gather_manifest_files(
    uri: &str,
    manifest: &Path,
    store: &StoreSection,
    scratch_folder: &Path,
    on_progress: &mut dyn FnMut(DownloadProgress),
) -> Result<PathBuf, StoreError> {
    let file_references =
        if manifest.is_file() { read_references(uri, manifest)? } else { BTreeSet::new() };
    if file_references.is_empty() {
        return Ok(manifest.to_owned());
    }

    let uris: BTreeMap<String, String> =
        file_references.into_iter().map(|it| (it.clone(), resolve_reference(&it, uri))).collect();
    uris.values()
        .map(String::as_str)
        .chain([uri])
        .try_for_each(crate::access_scope::check_manifest_uri)?;
    let local_paths = fetch_files(
        uri,
        uris.values().map(String::as_str).collect(),
        store,
        scratch_folder,
        on_progress,
    )
    .await?;

    let name = manifest.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let manifest_object = object_for_file(manifest)
        .ok_or_else(|| StoreError::InvalidAddress(format!("the manifest {uri} cannot be read")))?;
    let mut files = vec![(PathBuf::from(&name), manifest_object)];
    let mut index = ManifestIndex { manifest: name.clone(), files: BTreeMap::new() };
    for (number, (reference, file_uri)) in uris.iter().enumerate() {
        let path =
            local_paths.get(file_uri.as_str()).and_then(|path| object_for_file(path)).map(|file| {
                let relative_path = format!("{name}.files/{number}{}", extension(file_uri));
                files.push((PathBuf::from(&relative_path), file));
                relative_path
            });
        index.files.insert(reference.clone(), ManifestFile { uri: file_uri.clone(), path });
    }

    let to_store_error = |error: std::io::Error| StoreError::from_local_io(scratch_folder, &error);
    let index_json = serde_json::json!(index).to_string();
    fs::create_dir_all(scratch_folder).map_err(to_store_error)?;
    let index_file = tempfile::NamedTempFile::new_in(scratch_folder).map_err(to_store_error)?;
    fs::write(index_file.path(), &index_json).map_err(to_store_error)?;
    // The index must be readable by a container's user.
    fs::set_permissions(index_file.path(), fs::Permissions::from_mode(0o644))
        .map_err(to_store_error)?;

    let key = std::path::absolute(index_file.path()).map_err(to_store_error)?.display().to_string();
    let index_object = BucketObject { key, bytes: index_json.len() as u64, etag: String::new() };
    let mut copies: Vec<LocalCopy<'_>> = files
        .iter()
        .map(|(relative_path, object)| LocalCopy {
            object,
            relative_path: relative_path.clone(),
            id: Some(content_id(object)),
        })
        .collect();
    let id = Some(short_digest(&index_json));
    copies.push(LocalCopy { object: &index_object, relative_path: ManifestIndex::FILE.into(), id });
    link_into_cache(Path::new("/"), uri, &copies, scratch_folder, on_progress)
}

/// Returns the values of all attributes that refer to a file.
fn read_references(uri: &str, manifest: &Path) -> Result<BTreeSet<String>, StoreError> {
    let to_store_error = |error: std::io::Error| StoreError::from_local_io(manifest, &error);
    let manifest_error =
        |problem: String| StoreError::InvalidAddress(format!("the manifest {uri}: {problem}"));
    if manifest.metadata().map_err(to_store_error)?.len() > MAX_MANIFEST_BYTES {
        return Err(manifest_error(format!(
            "it has more than {MAX_MANIFEST_BYTES} bytes; split it"
        )));
    }

    let text = match table_reader::decode(fs::read(manifest).map_err(to_store_error)?) {
        DecodedContent::Text(text, _) => text,
        // The manifest may be compressed or partly readable. Its reader reports any problem.
        DecodedContent::NotText | DecodedContent::Damaged(_) => String::new(),
    };

    let lines = text.split(['\n', '\r']);
    let attributes =
        lines.filter_map(|line| serde_json::from_str::<Map<String, Value>>(line).ok()).flatten();
    let files = attributes.filter(|(name, _)| name.ends_with(REFERENCE_SUFFIX));
    Ok(files.filter_map(|(_, value)| value.as_str().map(str::to_owned)).collect())
}

/// Converts a reference to a URI. Relative paths start at the manifest's folder.
fn resolve_reference(reference: &str, manifest_uri: &str) -> String {
    let mut rest = reference.trim();
    if rest.contains("://") {
        return rest.to_owned();
    }
    if rest.starts_with('/') {
        return format!("file://{rest}");
    }

    let mut folder = parent_key(manifest_uri);
    while let Some((dots @ ("." | ".."), tail)) = rest.split_once('/') {
        // Never go above the bucket or the file system root. Both `s3://b/` and `file:///` have
        // three slashes.
        if dots == ".." && folder.matches('/').count() <= 3 {
            break;
        }
        if dots == ".." {
            folder = parent_key(&folder[..folder.len() - 1]);
        }
        rest = tail;
    }
    format!("{folder}{rest}")
}

/// Maps each URI to a local path, downloading remote objects.
async fn fetch_files<'a>(
    manifest_uri: &str,
    uris: BTreeSet<&'a str>,
    store: &StoreSection,
    scratch_folder: &Path,
    on_progress: &mut dyn FnMut(DownloadProgress),
) -> Result<BTreeMap<&'a str, PathBuf>, StoreError> {
    let mut local_paths: BTreeMap<&'a str, PathBuf> = BTreeMap::new();
    let mut keys_by_bucket: BTreeMap<&str, Vec<(&'a str, &str)>> = BTreeMap::new();
    for uri in uris {
        match (local_path(uri, store), split_uri(uri)) {
            (Ok(Some(path)), _) => local_paths.extend([(uri, path)]),
            (Ok(None), Some((name, key))) if !key.is_empty() => {
                keys_by_bucket.entry(name).or_default().push((uri, key));
            }
            // The URI cannot name a file.
            _ => {}
        }
    }

    for (name, keys) in keys_by_bucket {
        let bucket = BucketReader::open(store, name)?;
        let lookups = keys.iter().map(|(_, key)| bucket.head_object(key));
        let objects: Vec<Option<BucketObject>> =
            stream::iter(lookups).buffered(LOOKUP_CONCURRENCY).try_collect().await?;

        let mut found_uris = Vec::new();
        let mut copies = Vec::new();
        for ((uri, _), object) in keys.iter().zip(&objects) {
            let Some(object) = object else { continue };
            let relative_path = PathBuf::from(copies.len().to_string());
            copies.push(LocalCopy { object, relative_path, id: Some(content_id(object)) });
            found_uris.push(*uri);
        }

        let folder = bucket
            .ensure_version(
                &format!("files of {manifest_uri}"),
                &copies,
                scratch_folder,
                on_progress,
            )
            .await?;
        local_paths.extend(
            found_uris.into_iter().zip(copies.iter().map(|it| folder.join(&it.relative_path))),
        );
    }
    Ok(local_paths)
}

/// Describes a local file as an object in a bucket rooted at `/`. Symlinks are resolved first,
/// because the file is later hard-linked into the cache, where a symlink could dangle.
fn object_for_file(path: &Path) -> Option<BucketObject> {
    let path = path.canonicalize().ok().filter(|path| path.is_file())?;
    stat_local_object(Path::new("/"), path.to_str()?.trim_start_matches('/'))
}

/// Returns the file extension with its dot, or an empty string.
fn extension(uri: &str) -> &str {
    let suffix = uri.rfind('.').map_or("", |index| &uri[index..]);
    let is_alphanumeric = suffix.bytes().skip(1).all(|byte| byte.is_ascii_alphanumeric());
    if is_alphanumeric && suffix.len() <= 8 { suffix } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_references_resolve_against_the_manifest_folder() {
        for (reference, manifest, expected) in [
            ("a.png", "s3://b/in/m", "s3://b/in/a.png"),
            ("./../x/a.png ", "s3://b/in/m", "s3://b/x/a.png"),
            ("../../a.png", "s3://b/in/m", "s3://b/../a.png"),
            ("../a.png", "file:///in/m", "file:///a.png"),
            ("/a.png", "s3://b/m", "file:///a.png"),
            ("s3://c/a", "file:///m", "s3://c/a"),
        ] {
            assert_eq!(resolve_reference(reference, manifest), expected);
        }
        assert_eq!(["a.b/c.PNG", "a.b/c", "c"].map(extension), [".PNG", "", ""]);
    }
}
