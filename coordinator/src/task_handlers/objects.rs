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
use coordinator_core::kinds::starter::EventFields;
use coordinator_core::kinds::trigger::{ObjectWatch, ScanRequest, ScanResult};
use serde_json::json;
use sha2::{Digest, Sha256};
use store::buckets::{buckets_root_for, find_keys, object_local_path};
use store::confined::{self, Sandbox};
use store::{BucketBackend, BucketObject, BucketReader, Store, StoreError};

/// The first byte of a stored list.
const FORMAT_VERSION: u8 = 1;
/// A list entry is a 16-byte hash and an 8-byte timestamp.
const ENTRY_BYTES: usize = 24;
/// Matches the limit on S3 listings.
const MAX_OBJECTS: usize = 1_000_000;
const MAX_EVENTS: usize = 100;
/// Limits the JSON size of one event's URIs, since an environment variable can hold only 128 KiB.
const MAX_BATCH_BYTES: usize = 48 << 10;
/// Limits the URIs of all events from one scan, which are committed in one transaction.
const MAX_SCAN_BYTES: usize = 128 << 10;
/// While objects keep arriving, settled ones wait for the others for up to this many settle
/// periods.
const MAX_SETTLE_PERIODS: u64 = 10;
/// Suffixes of files that are still being written.
const PARTIAL_FILE_SUFFIXES: [&str; 4] = [".tmp", ".part", ".partial", ".crdownload"];

/// Maps each object version's hash to the time it was first seen. The time is 0 if the trigger has
/// already fired for it, or ignores it as pre-existing.
type SeenObjects = BTreeMap<[u8; 16], u64>;

/// Handles [`SCAN_TASK`](coordinator_core::kinds::trigger::SCAN_TASK). Does blocking I/O.
pub(super) async fn scan(
    section: &StoreSection,
    request: ScanRequest,
) -> Result<ScanResult, StoreError> {
    let ScanRequest {
        objects: watch,
        folder,
        listing_key: seen_list_key,
        listing_number: list_number,
    } = request;
    let store = Store::open(section, &section.uri)?;
    let seen_objects = match &seen_list_key {
        Some(key) => Some(read_seen_objects(&store, key).await?),
        None => None,
    };

    let started_ms = api::now_ms();
    let (location, listing) = list_objects(section, &watch).await?;
    let ScanDiff { seen_objects, batches, next_scan_ms } =
        diff_listing(&watch, &location.uri, listing, seen_objects, started_ms, api::now_ms());
    let Some(seen_objects) = seen_objects else {
        return Ok(ScanResult { next_scan_ms, ..ScanResult::default() });
    };

    let entries = seen_objects
        .iter()
        .flat_map(|(hash, first_seen_ms)| hash.iter().copied().chain(first_seen_ms.to_le_bytes()));
    let key = format!("{folder}/{}-{}", list_number + 1, store::nonce());
    store.put(&key, [FORMAT_VERSION].into_iter().chain(entries).collect()).await?;

    // Delete the lists before the one that this scan read. A deposed leader that is still scanning
    // has a lower list number, so it cannot delete a list that the new leader needs.
    let number_of = |key: &str| key.rsplit('/').next()?.split('-').next()?.parse::<u64>().ok();
    store.delete_prefix(&folder, |key| number_of(key).is_none_or(|it| it >= list_number)).await?;

    let events = batches.iter().map(|batch| event_fields(&watch, &location, batch)).collect();
    Ok(ScanResult { listing_key: Some(key), events, next_scan_ms })
}

async fn read_seen_objects(store: &Store, key: &str) -> Result<SeenObjects, StoreError> {
    let bytes = store.get_bounded(key, (1 + ENTRY_BYTES * MAX_OBJECTS) as u64).await?;
    let entries = bytes.strip_prefix(&[FORMAT_VERSION]).map(<[u8]>::as_chunks::<ENTRY_BYTES>);
    let Some((entries, [])) = entries else {
        let text =
            format!("`{key}` in the store is damaged: delete the trigger, and create it again");
        return Err(StoreError::InvalidAddress(text));
    };

    let parse_entry =
        |it: &[u8; ENTRY_BYTES]| Some((*it.first_chunk()?, u64::from_le_bytes(*it.last_chunk()?)));
    Ok(entries.iter().filter_map(parse_entry).collect())
}

/// The location that a listing's keys are relative to.
struct ListingRoot {
    /// Ends with a slash.
    uri: String,
    /// The local path, if the objects are files on this host.
    folder: Option<PathBuf>,
}

/// Lists the objects that can fire the trigger.
async fn list_objects(
    section: &StoreSection,
    watch: &ObjectWatch,
) -> Result<(ListingRoot, Vec<BucketObject>), StoreError> {
    let missing_error =
        |what: &str| StoreError::InvalidAddress(format!("there is no {what} on the leader's host"));
    let (location, prefix) = match bucket_and_key(&watch.uri) {
        Some((bucket, prefix)) => {
            let uri = format!("{}/", bucket_uri(bucket));
            // Called for its side effect: it creates the cluster's own bucket if needed. A new
            // project has no other bucket to watch.
            buckets_root_for(&uri, section);
            let folder = match BucketBackend::for_uri(section, &uri) {
                BucketBackend::Folder(buckets_root) => Some(
                    object_local_path(&buckets_root, &uri)
                        .ok_or_else(|| missing_error(&format!("bucket `{bucket}`")))?,
                ),
                BucketBackend::Server(_) => None,
            };
            (ListingRoot { uri, folder }, prefix)
        }
        None => {
            let path = watch.uri.trim_start_matches("file://");
            confined::check_path(Path::new(path))?;
            if !Path::new(path).is_dir() {
                return Err(missing_error(&format!("folder `{path}`")));
            }
            (
                ListingRoot {
                    uri: format!("{}/", path.trim_end_matches('/')),
                    folder: Some(path.into()),
                },
                "",
            )
        }
    };

    let prefix_folder_len = prefix.rfind('/').map_or(0, |slash| slash + 1);
    let is_eligible = |key: &str| {
        let is_hidden = key
            .get(prefix_folder_len..)
            .unwrap_or_default()
            .split('/')
            .any(|it| it.starts_with('.'));
        let is_unfinished =
            watch.suffix.is_empty() && PARTIAL_FILE_SUFFIXES.iter().any(|it| key.ends_with(it));
        key.ends_with(&watch.suffix) && !key.ends_with('/') && !is_hidden && !is_unfinished
    };

    let listing = match &location.folder {
        Some(folder) => list_files(folder, prefix, is_eligible)?,
        None => {
            let (bucket, _) = bucket_and_key(&location.uri).unwrap_or_default();
            let bucket_objects = BucketReader::open(section, bucket)?.list(prefix).await?;
            bucket_objects.into_iter().filter(|it| is_eligible(&it.key)).collect()
        }
    };
    Ok((location, listing))
}

fn list_files(
    folder: &Path,
    prefix: &str,
    is_eligible: impl Fn(&str) -> bool,
) -> Result<Vec<BucketObject>, StoreError> {
    let host_error = |path: &Path, problem: String| StoreError::Host {
        path: path.display().to_string(),
        problem,
    };

    let mut keys = Vec::new();
    let mut files = Vec::new();
    let result =
        Sandbox::for_listing(folder)?.run_blocking(|| find_keys(folder, "", prefix, &mut keys));
    result.map_err(|error| host_error(folder, error.to_string()))?;
    if keys.len() > MAX_OBJECTS {
        return Err(host_error(
            folder,
            format!("it has more than {MAX_OBJECTS} files: move old ones elsewhere"),
        ));
    }

    for key in keys.into_iter().filter(|key| is_eligible(key)) {
        let path = folder.join(&key);
        if confined::is_confined() && path.is_symlink() {
            confined::check_path(&path)?;
        }
        match path.metadata() {
            // The version omits the inode, which would change if the folder were copied.
            Ok(metadata) if metadata.is_file() => {
                let etag = format!("{} {}", metadata.mtime(), metadata.mtime_nsec());
                files.push(BucketObject {
                    key,
                    bytes: store::bucket_files::plaintext_size(&path, &metadata),
                    etag,
                });
            }
            // Fail rather than skip the file, or it would look new on the next scan.
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(host_error(&path, error.to_string()));
            }
            _ => {}
        }
    }
    Ok(files)
}

struct ScanDiff {
    /// The updated list, or `None` if the stored one can stay.
    seen_objects: Option<SeenObjects>,
    batches: Vec<Vec<BucketObject>>,
    next_scan_ms: u64,
}

/// Compares a listing with the previously seen objects, and batches the new ones that have settled.
/// `root` is the common URI prefix. The listing was made between `started_ms` and `ended_ms`.
fn diff_listing(
    watch: &ObjectWatch,
    root: &str,
    listing: Vec<BucketObject>,
    previously_seen: Option<SeenObjects>,
    started_ms: u64,
    ended_ms: u64,
) -> ScanDiff {
    let interval_ms = watch.scan_interval.as_millis();
    let settle_ms = watch.settle_time.as_millis();
    let mut seen_objects = SeenObjects::new();
    let mut new_objects = Vec::new();
    let mut has_changed = previously_seen.is_none();
    for object in listing {
        let digest = Sha256::digest(format!("{} {:?} {}", object.bytes, object.etag, object.key));
        let hash = digest.first_chunk().copied().unwrap_or_default();
        let first_seen_ms = previously_seen
            .as_ref()
            .map_or((!watch.include_existing).then_some(0), |it| it.get(&hash).copied());
        has_changed |= first_seen_ms.is_none();
        let first_seen_ms = first_seen_ms.unwrap_or(ended_ms);
        seen_objects.insert(hash, first_seen_ms);
        new_objects.extend((first_seen_ms > 0).then_some((first_seen_ms, object, hash)));
    }

    new_objects.sort();
    let settled_count = new_objects.partition_point(|(first_seen_ms, ..)| {
        settle_ms == 0 || first_seen_ms + settle_ms <= started_ms
    });
    // Emit only full batches until a burst is over, so that it causes as few events as possible.
    let is_burst_over = settled_count == new_objects.len()
        || new_objects[0].0 + MAX_SETTLE_PERIODS * settle_ms <= started_ms;
    let batch_size = watch.batch_size as usize;
    let ready_count =
        if is_burst_over { settled_count } else { settled_count - settled_count % batch_size };
    let mut next_scan_ms = ended_ms
        + if ready_count < new_objects.len() { interval_ms.min(settle_ms) } else { interval_ms };

    let mut batches = Vec::<Vec<BucketObject>>::new();
    let mut batch_bytes = 0;
    let mut total_bytes = 0;
    for (_, object, hash) in new_objects.into_iter().take(ready_count) {
        let size = root.len() + json!(object.key).to_string().len() + 1;
        if batches.last().is_none_or(|last| last.len() == batch_size)
            || batch_bytes + size > MAX_BATCH_BYTES
        {
            if batches.len() == MAX_EVENTS || total_bytes > MAX_SCAN_BYTES {
                next_scan_ms = ended_ms;
                break;
            }
            batches.push(Vec::new());
            batch_bytes = 0;
        }
        batch_bytes += size;
        total_bytes += size;
        seen_objects.insert(hash, 0);
        batches.last_mut().into_iter().for_each(|last| last.push(object.clone()));
    }

    ScanDiff {
        seen_objects: (has_changed || !batches.is_empty()).then_some(seen_objects),
        batches,
        next_scan_ms,
    }
}

fn event_fields(
    watch: &ObjectWatch,
    location: &ListingRoot,
    batch: &[BucketObject],
) -> EventFields {
    let uri = |object: &BucketObject| format!("{}{}", location.uri, object.key);
    let mut fields = vec![
        ("prefix", json!(watch.uri.trim_start_matches("file://"))),
        ("uris", batch.iter().map(uri).collect()),
        ("count", batch.len().into()),
        ("bytes", batch.iter().map(|object| object.bytes).sum::<u64>().into()),
    ];

    if let ([single_object], 1) = (batch, watch.batch_size) {
        fields.extend([("uri", json!(uri(single_object))), ("key", json!(single_object.key))]);
        fields.extend(
            location
                .folder
                .iter()
                .map(|it| ("path", json!(it.join(&single_object.key).to_string_lossy()))),
        );
    }
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use api::units::TimeSpan;

    use super::*;

    /// Objects are rewritten at random times, and some scan results are lost before they are
    /// committed.
    #[test]
    fn each_version_fires_once_after_it_settles() {
        let mut seed = 3_u64;
        let mut random_below = |end: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % end
        };

        for batch_size in [1, 3, 1_000] {
            let scan_interval = TimeSpan::seconds(1);
            let settle_time = TimeSpan::seconds(3);
            let uri = String::new();
            let watch = ObjectWatch {
                uri,
                suffix: String::new(),
                scan_interval,
                settle_time,
                batch_size,
                include_existing: false,
            };
            let mut write_times: BTreeMap<String, u64> =
                (0..50).map(|it| (format!("old{it}"), 0)).collect();
            let mut seen_objects = None;
            let mut fired_versions = BTreeMap::new();

            for second in 1..200 {
                let now = second * 1_000;
                for _ in 0..if (2..150).contains(&second) { random_below(8) } else { 0 } {
                    write_times.insert(format!("new{}", random_below(120)), now);
                }

                let object = |(key, time): (&String, &u64)| BucketObject {
                    key: key.clone(),
                    // The size stands in for the version, so that each write changes it.
                    bytes: *time,
                    etag: String::new(),
                };
                let listing = write_times.iter().map(object).collect();
                let diff = diff_listing(&watch, "", listing, seen_objects.clone(), now, now + 10);
                if second > 1 && random_below(4) == 0 {
                    continue;
                }

                seen_objects = diff.seen_objects.or(seen_objects);
                assert!(
                    diff.batches.iter().all(|it| (1..=batch_size as usize).contains(&it.len()))
                );
                for BucketObject { key, bytes: time, .. } in diff.batches.concat() {
                    assert!(time + 3_000 <= now, "{key} of {time} at {now}");
                    assert_ne!(
                        fired_versions.insert(key.clone(), time),
                        Some(time),
                        "{key} fired twice"
                    );
                }
            }

            write_times.retain(|key, _| key.starts_with("new"));
            assert_eq!(fired_versions, write_times, "batches of {batch_size}");
        }
    }
}
