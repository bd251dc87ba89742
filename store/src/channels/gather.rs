//! Puts an augmented manifest and the files that it names into one folder of this host.
//!
//! The manifest stays as it is. Its readers report wrong lines and missing files, because only they know which lines count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{Gathered, GatheredFile, REFERENCE_SUFFIX};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value};
use sniff::Content;

use crate::buckets::{local_path, split};
use crate::channels::bucket::{Bucket, Object};
use crate::channels::copies::short_digest;
use crate::channels::download::{Copy, Progress, content_id};
use crate::channels::local_names::parent;
use crate::channels::select::{LOOK_UPS_AT_ONCE, link, object_of};
use crate::error::StoreError;

/// Largest manifest: about a million lines of Ground Truth.
const BYTES_MAX: u64 = 512 << 20;

/// The folder that [`Gathered`] describes. `manifest` is the local copy of `uri`, and is the result if it is a folder or names
/// no file. The files must not be changed, and exist as long as this process runs. It blocks.
pub async fn gather(
    uri: &str,
    manifest: &Path,
    store: &StoreSection,
    scratch: &Path,
    tell: &mut dyn FnMut(Progress),
) -> Result<PathBuf, StoreError> {
    let written = if manifest.is_file() { references(uri, manifest)? } else { BTreeSet::new() };
    if written.is_empty() {
        return Ok(manifest.to_owned());
    }
    let uris: BTreeMap<String, String> =
        written.into_iter().map(|it| (it.clone(), absolute(&it, uri))).collect();
    uris.values().map(String::as_str).chain([uri]).try_for_each(crate::reach::check_named)?;
    let local =
        fetch(uri, uris.values().map(String::as_str).collect(), store, scratch, tell).await?;

    let name = manifest.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let own = file_at(manifest)
        .ok_or_else(|| StoreError::Address(format!("the manifest {uri} cannot be read")))?;
    let mut files = vec![(PathBuf::from(&name), own)];
    let mut index = Gathered { manifest: name.clone(), files: BTreeMap::new() };
    for (number, (written, address)) in uris.iter().enumerate() {
        let path = local.get(address.as_str()).and_then(|path| file_at(path)).map(|file| {
            let place = format!("{name}.files/{number}{}", extension(address));
            files.push((PathBuf::from(&place), file));
            place
        });
        index.files.insert(written.clone(), GatheredFile { uri: address.clone(), path });
    }

    let failed = |error: std::io::Error| StoreError::host(scratch, &error);
    let text = serde_json::json!(index).to_string();
    fs::create_dir_all(scratch).map_err(failed)?;
    let temporary = tempfile::NamedTempFile::new_in(scratch).map_err(failed)?;
    fs::write(temporary.path(), &text).map_err(failed)?;
    // The user of a container must be able to read it.
    fs::set_permissions(temporary.path(), fs::Permissions::from_mode(0o644)).map_err(failed)?;
    let key = std::path::absolute(temporary.path()).map_err(failed)?.display().to_string();
    let listing = Object { key, bytes: text.len() as u64, etag: String::new() };
    let mut copies: Vec<Copy<'_>> = files
        .iter()
        .map(|(place, object)| Copy { object, place: place.clone(), id: Some(content_id(object)) })
        .collect();
    let id = Some(short_digest(&text));
    copies.push(Copy { object: &listing, place: Gathered::FILE.into(), id });
    link(Path::new("/"), uri, &copies, scratch, tell)
}

/// The values of all attributes that name a file.
fn references(uri: &str, manifest: &Path) -> Result<BTreeSet<String>, StoreError> {
    let failed = |error: std::io::Error| StoreError::host(manifest, &error);
    let wrong = |problem: String| StoreError::Address(format!("the manifest {uri}: {problem}"));
    if manifest.metadata().map_err(failed)?.len() > BYTES_MAX {
        return Err(wrong(format!("it has more than {BYTES_MAX} bytes; divide it")));
    }
    let text = match sniff::decode(fs::read(manifest).map_err(failed)?) {
        Content::Text(text, _) => text,
        // It may be packed or partly readable. Its reader says what is wrong.
        Content::NotText | Content::Damaged(_) => String::new(),
    };
    let lines = text.split(['\n', '\r']);
    let attributes =
        lines.filter_map(|line| serde_json::from_str::<Map<String, Value>>(line).ok()).flatten();
    let files = attributes.filter(|(name, _)| name.ends_with(REFERENCE_SUFFIX));
    Ok(files.filter_map(|(_, value)| value.as_str().map(str::to_owned)).collect())
}

/// A relative path starts at the folder of the manifest.
fn absolute(written: &str, manifest: &str) -> String {
    let mut rest = written.trim();
    if rest.contains("://") {
        return rest.to_owned();
    }
    if rest.starts_with('/') {
        return format!("file://{rest}");
    }
    let mut folder = parent(manifest);
    while let Some((dots @ ("." | ".."), after)) = rest.split_once('/') {
        // Only below the bucket or the root.
        if dots == ".." && folder.matches('/').count() <= 3 {
            break;
        }
        if dots == ".." {
            folder = parent(&folder[..folder.len() - 1]);
        }
        rest = after;
    }
    format!("{folder}{rest}")
}

/// The paths of addresses on this host. Objects of an S3 server are downloaded.
async fn fetch<'a>(
    manifest: &str,
    uris: BTreeSet<&'a str>,
    store: &StoreSection,
    scratch: &Path,
    tell: &mut dyn FnMut(Progress),
) -> Result<BTreeMap<&'a str, PathBuf>, StoreError> {
    let mut local: BTreeMap<&'a str, PathBuf> = BTreeMap::new();
    let mut remote: BTreeMap<&str, Vec<(&'a str, &str)>> = BTreeMap::new();
    for uri in uris {
        match (local_path(uri, store), split(uri)) {
            (Ok(Some(path)), _) => local.extend([(uri, path)]),
            (Ok(None), Some((name, key))) if !key.is_empty() => {
                remote.entry(name).or_default().push((uri, key));
            }
            // No file can have this address.
            _ => {}
        }
    }
    for (name, keys) in remote {
        let bucket = Bucket::open(store, name)?;
        let look_ups = keys.iter().map(|(_, key)| bucket.find(key));
        let objects: Vec<Option<Object>> =
            stream::iter(look_ups).buffered(LOOK_UPS_AT_ONCE).try_collect().await?;
        let (mut addresses, mut copies) = (Vec::new(), Vec::new());
        for ((uri, _), object) in keys.iter().zip(&objects) {
            let Some(object) = object else { continue };
            let place = PathBuf::from(copies.len().to_string());
            copies.push(Copy { object, place, id: Some(content_id(object)) });
            addresses.push(*uri);
        }
        let folder =
            bucket.version(&format!("files of {manifest}"), &copies, scratch, tell).await?;
        local.extend(addresses.into_iter().zip(copies.iter().map(|it| folder.join(&it.place))));
    }
    Ok(local)
}

/// A file as an object of the root folder. A hard link to a symbolic link could lead nowhere.
fn file_at(path: &Path) -> Option<Object> {
    let path = path.canonicalize().ok().filter(|path| path.is_file())?;
    object_of(Path::new("/"), path.to_str()?.trim_start_matches('/'))
}

/// With its dot, or nothing.
fn extension(uri: &str) -> &str {
    let end = uri.rfind('.').map_or("", |at| &uri[at..]);
    let is_plain = end.bytes().skip(1).all(|byte| byte.is_ascii_alphanumeric());
    if is_plain && end.len() <= 8 { end } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_path_starts_at_the_manifest() {
        for (written, manifest, expected) in [
            ("a.png", "s3://b/in/m", "s3://b/in/a.png"),
            ("./../x/a.png ", "s3://b/in/m", "s3://b/x/a.png"),
            ("../../a.png", "s3://b/in/m", "s3://b/../a.png"),
            ("../a.png", "file:///in/m", "file:///a.png"),
            ("/a.png", "s3://b/m", "file:///a.png"),
            ("s3://c/a", "file:///m", "s3://c/a"),
        ] {
            assert_eq!(absolute(written, manifest), expected);
        }
        assert_eq!(["a.b/c.PNG", "a.b/c", "c"].map(extension), [".PNG", "", ""]);
    }
}
