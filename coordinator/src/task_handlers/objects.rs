//! Scans a bucket or folder for objects that a trigger has not fired for yet. An object has
//! *settled* once it has stayed unchanged for the trigger's `settle` time.
//!
//! The objects seen so far are kept as a list in the store, with a hash of each object's key and
//! version. These lists are immutable: the leader commits a new list's key together with the
//! trigger's events.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{bucket_and_key, bucket_uri};
use coordinator_core::kinds::starter::Facts;
use coordinator_core::kinds::trigger::{Look, Looked, Objects};
use serde_json::json;
use sha2::{Digest, Sha256};
use store::buckets::{find_keys, folder_of, path_of};
use store::confined::{self, Sandbox};
use store::{Bucket, Buckets, Object, Store, StoreError};

/// The first byte of a stored list.
const FORMAT: u8 = 1;
/// A list entry is a 16-byte hash and an 8-byte timestamp.
const ENTRY_BYTES: usize = 24;
/// Matches the limit on S3 listings.
const OBJECTS_MAX: usize = 1_000_000;
const EVENTS_MAX: usize = 100;
/// Limits the JSON size of one event's URIs, since an environment variable can hold only 128 KiB.
const BATCH_BYTES_MAX: usize = 48 << 10;
/// Limits the URIs of all events from one scan, which are committed in one transaction.
const LOOK_BYTES_MAX: usize = 128 << 10;
/// While objects keep arriving, settled ones wait for the others for up to this many settle
/// periods.
const PATIENCE: u64 = 10;
/// Suffixes of files that are still being written.
const UNFINISHED: [&str; 4] = [".tmp", ".part", ".partial", ".crdownload"];

/// Maps each object version's hash to the time it was first seen, or to 0 once it is no longer new.
type Known = BTreeMap<[u8; 16], u64>;

/// Handles [`LOOK`](coordinator_core::kinds::trigger::LOOK). Does blocking I/O.
pub(super) async fn look(section: &StoreSection, request: Look) -> Result<Looked, StoreError> {
    let Look { objects, folder, seen, number } = request;
    let store = Store::open(section, &section.uri)?;
    let known = match &seen {
        Some(key) => Some(read(&store, key).await?),
        None => None,
    };

    let began = api::now_ms();
    let (place, listed) = list(section, &objects).await?;
    let Change { known, batches, next_ms } =
        compare(&objects, &place.uri, listed, known, (began, api::now_ms()));
    let Some(known) = known else { return Ok(Looked { next_ms, ..Looked::default() }) };

    let entries =
        known.iter().flat_map(|(hash, since)| hash.iter().copied().chain(since.to_le_bytes()));
    let key = format!("{folder}/{}-{}", number + 1, store::nonce());
    store.put(&key, [FORMAT].into_iter().chain(entries).collect()).await?;

    // A replaced leader has an older list number, so it cannot delete a list that is still needed.
    let number_of = |key: &str| key.rsplit('/').next()?.split('-').next()?.parse::<u64>().ok();
    store.delete_below(&folder, |key| number_of(key).is_none_or(|it| it >= number)).await?;

    let events = batches.iter().map(|batch| facts(&objects, &place, batch)).collect();
    Ok(Looked { seen: Some(key), events, next_ms })
}

async fn read(store: &Store, key: &str) -> Result<Known, StoreError> {
    let bytes = store.get_bounded(key, (1 + ENTRY_BYTES * OBJECTS_MAX) as u64).await?;
    let entries = bytes.strip_prefix(&[FORMAT]).map(<[u8]>::as_chunks::<ENTRY_BYTES>);
    let Some((entries, [])) = entries else {
        let text =
            format!("`{key}` in the store is damaged: delete the trigger, and create it again");
        return Err(StoreError::Address(text));
    };

    let entry =
        |it: &[u8; ENTRY_BYTES]| Some((*it.first_chunk()?, u64::from_le_bytes(*it.last_chunk()?)));
    Ok(entries.iter().filter_map(entry).collect())
}

/// The location that a listing's keys are relative to.
struct Place {
    /// Ends with a slash.
    uri: String,
    /// The local path, if the objects are files on this host.
    folder: Option<PathBuf>,
}

/// Lists the objects that can fire the trigger.
async fn list(
    section: &StoreSection,
    objects: &Objects,
) -> Result<(Place, Vec<Object>), StoreError> {
    let absent =
        |what: &str| StoreError::Address(format!("there is no {what} on the leader's host"));
    let (place, prefix) = match bucket_and_key(&objects.uri) {
        Some((bucket, prefix)) => {
            let uri = format!("{}/", bucket_uri(bucket));
            // This creates the cluster's own bucket, which is the only one of a new project.
            folder_of(&uri, section);
            let folder = match Buckets::at(section, &uri) {
                Buckets::Folder(all) => {
                    Some(path_of(&all, &uri).ok_or_else(|| absent(&format!("bucket `{bucket}`")))?)
                }
                Buckets::Server(_) => None,
            };
            (Place { uri, folder }, prefix)
        }
        None => {
            let path = objects.uri.trim_start_matches("file://");
            confined::check_path(Path::new(path))?;
            if !Path::new(path).is_dir() {
                return Err(absent(&format!("folder `{path}`")));
            }
            (
                Place {
                    uri: format!("{}/", path.trim_end_matches('/')),
                    folder: Some(path.into()),
                },
                "",
            )
        }
    };

    let start = prefix.rfind('/').map_or(0, |slash| slash + 1);
    let counts = |key: &str| {
        let is_hidden =
            key.get(start..).unwrap_or_default().split('/').any(|it| it.starts_with('.'));
        let is_unfinished =
            objects.suffix.is_empty() && UNFINISHED.iter().any(|it| key.ends_with(it));
        key.ends_with(&objects.suffix) && !key.ends_with('/') && !is_hidden && !is_unfinished
    };

    let listed = match &place.folder {
        Some(folder) => files(folder, prefix, counts)?,
        None => {
            let (bucket, _) = bucket_and_key(&place.uri).unwrap_or_default();
            let all = Bucket::open(section, bucket)?.list(prefix).await?;
            all.into_iter().filter(|it| counts(&it.key)).collect()
        }
    };
    Ok((place, listed))
}

fn files(
    folder: &Path,
    prefix: &str,
    counts: impl Fn(&str) -> bool,
) -> Result<Vec<Object>, StoreError> {
    let failed = |path: &Path, problem: String| StoreError::Host {
        path: path.display().to_string(),
        problem,
    };

    let (mut keys, mut files) = (Vec::new(), Vec::new());
    let found = Sandbox::listing(folder)?.call(|| find_keys(folder, "", prefix, &mut keys));
    found.map_err(|error| failed(folder, error.to_string()))?;
    if keys.len() > OBJECTS_MAX {
        return Err(failed(
            folder,
            format!("it has more than {OBJECTS_MAX} files: move old ones away"),
        ));
    }

    for key in keys.into_iter().filter(|key| counts(key)) {
        let path = folder.join(&key);
        if confined::is_confined() && path.is_symlink() {
            confined::check_path(&path)?;
        }
        match path.metadata() {
            // The version omits the inode, which would change if the folder were copied.
            Ok(found) if found.is_file() => {
                let etag = format!("{} {}", found.mtime(), found.mtime_nsec());
                files.push(Object { key, bytes: store::bucket_files::size(&path, &found), etag });
            }
            // Fail rather than skip the file, or it would look new on the next scan.
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(failed(&path, error.to_string()));
            }
            _ => {}
        }
    }
    Ok(files)
}

struct Change {
    /// The updated list, or `None` if the stored one can stay.
    known: Option<Known>,
    batches: Vec<Vec<Object>>,
    next_ms: u64,
}

/// Compares a listing with the previously seen objects, and batches the new ones that have settled.
/// `root` is the common URI prefix. The listing was made between `started_ms` and `ended_ms`.
fn compare(
    objects: &Objects,
    root: &str,
    listed: Vec<Object>,
    former: Option<Known>,
    (began, ended): (u64, u64),
) -> Change {
    let (every, settle) = (objects.every.as_millis(), objects.settle.as_millis());
    let (mut known, mut new, mut has_changed) = (Known::new(), Vec::new(), former.is_none());
    for object in listed {
        let digest = Sha256::digest(format!("{} {:?} {}", object.bytes, object.etag, object.key));
        let hash = digest.first_chunk().copied().unwrap_or_default();
        let since =
            former.as_ref().map_or((!objects.existing).then_some(0), |it| it.get(&hash).copied());
        has_changed |= since.is_none();
        let since = since.unwrap_or(ended);
        known.insert(hash, since);
        new.extend((since > 0).then_some((since, object, hash)));
    }

    new.sort();
    let settled = new.partition_point(|(since, ..)| settle == 0 || since + settle <= began);
    // Emit only full batches until a burst is over, so that it causes as few events as possible.
    let is_over = settled == new.len() || new[0].0 + PATIENCE * settle <= began;
    let batch = objects.batch as usize;
    let ready = if is_over { settled } else { settled - settled % batch };
    let mut next_ms = ended + if ready < new.len() { every.min(settle) } else { every };

    let (mut batches, mut batch_bytes, mut bytes) = (Vec::<Vec<Object>>::new(), 0, 0);
    for (_, object, hash) in new.into_iter().take(ready) {
        let size = root.len() + json!(object.key).to_string().len() + 1;
        if batches.last().is_none_or(|last| last.len() == batch)
            || batch_bytes + size > BATCH_BYTES_MAX
        {
            if batches.len() == EVENTS_MAX || bytes > LOOK_BYTES_MAX {
                next_ms = ended;
                break;
            }
            batches.push(Vec::new());
            batch_bytes = 0;
        }
        (batch_bytes, bytes) = (batch_bytes + size, bytes + size);
        known.insert(hash, 0);
        batches.last_mut().into_iter().for_each(|last| last.push(object.clone()));
    }

    Change { known: (has_changed || !batches.is_empty()).then_some(known), batches, next_ms }
}

fn facts(objects: &Objects, place: &Place, batch: &[Object]) -> Facts {
    let uri = |object: &Object| format!("{}{}", place.uri, object.key);
    let mut facts = vec![
        ("prefix", json!(objects.uri.trim_start_matches("file://"))),
        ("uris", batch.iter().map(uri).collect()),
        ("count", batch.len().into()),
        ("bytes", batch.iter().map(|object| object.bytes).sum::<u64>().into()),
    ];

    if let ([only], 1) = (batch, objects.batch) {
        facts.extend([("uri", json!(uri(only))), ("key", json!(only.key))]);
        facts.extend(
            place.folder.iter().map(|it| ("path", json!(it.join(&only.key).to_string_lossy()))),
        );
    }
    facts.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use api::units::Span;

    use super::*;

    /// Objects are written in pieces, and the leader loses some results before it has committed them.
    #[test]
    fn each_version_that_stays_fires_once_and_none_while_it_is_written() {
        let mut seed = 3_u64;
        let mut below = |end: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % end
        };

        for batch in [1, 3, 1_000] {
            let (every, settle, uri) = (Span::seconds(1), Span::seconds(3), String::new());
            let objects =
                Objects { uri, suffix: String::new(), every, settle, batch, existing: false };
            let mut written: BTreeMap<String, u64> =
                (0..50).map(|it| (format!("old{it}"), 0)).collect();
            let (mut known, mut fired) = (None, BTreeMap::new());

            for second in 1..200 {
                let now = second * 1_000;
                for _ in 0..if (2..150).contains(&second) { below(8) } else { 0 } {
                    written.insert(format!("new{}", below(120)), now);
                }

                let object = |(key, time): (&String, &u64)| Object {
                    key: key.clone(),
                    bytes: *time,
                    etag: String::new(),
                };
                let listed = written.iter().map(object).collect();
                let change = compare(&objects, "", listed, known.clone(), (now, now + 10));
                if second > 1 && below(4) == 0 {
                    continue;
                }

                known = change.known.or(known);
                assert!(change.batches.iter().all(|it| (1..=batch as usize).contains(&it.len())));
                for Object { key, bytes: time, .. } in change.batches.concat() {
                    assert!(time + 3_000 <= now, "{key} of {time} at {now}");
                    assert_ne!(fired.insert(key.clone(), time), Some(time), "{key} fired twice");
                }
            }

            written.retain(|key, _| key.starts_with("new"));
            assert_eq!(fired, written, "batches of {batch}");
        }
    }
}
