//! Finds the files in a model monitor's *window* (the captured requests and labels that one monitor
//! run analyzes), and lists them in manifests. `kinds/analysis/window.rs` defines which files
//! belong to a window.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::config::StoreSection;
use api::spec::buckets::{ObjectSelection, SelectionRule, bucket_uri};
use api::spec::transform::BatchConfig;
use coordinator_core::kinds::analysis::{
    CAPTURE_FLUSH_MS, CaptureWindow, DATA_CHANNEL, FileSelection, GatheredInputs, HOUR_MS,
    LABELS_CHANNEL, WindowCursor, hour_folder,
};
use coordinator_core::kinds::transform::CaptureRequest;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use store::buckets::{find_keys, object_local_path, split_uri};
use store::capture_owner::is_from_other_cluster;
use store::{BucketBackend, BucketReader, Store, StoreError, TransformInputs, TransformOutputs};

/// A file is still picked up if it appears this long after the hour it belongs to.
const MAX_LATENESS_MS: u64 = 24 * HOUR_MS;
/// Any further files wait for the next window.
const MAX_FILES: usize = 200_000;
/// The size limit for the list of seen files, and for a batch transform's manifest.
const MAX_LIST_BYTES: u64 = 64 << 20;
/// The first byte of the list of seen files. The name hashes follow it.
const FORMAT_VERSION: u8 = 1;

type NameHash = [u8; 12];
/// `(hour, file name)` pairs, which sort oldest first.
type HourlyFiles = BTreeSet<(u64, String)>;

/// Writes a window's manifests. If `cluster_marker` is set, skips requests captured by other
/// clusters. Does blocking I/O.
pub async fn write_manifests(
    section: &StoreSection,
    window: &CaptureWindow,
    cluster_marker: Option<&str>,
) -> Result<GatheredInputs, StoreError> {
    let CaptureWindow { source, labels, start_ms, end_ms, manifests, .. } = window;
    let now = api::now_ms();
    let root_folder = BTreeSet::from([String::new()]);
    // List up to an hour into the future, because a serving replica's clock may be ahead of ours.
    let until_ms = now + HOUR_MS;
    let list_requests = async |from_ms, to_ms| {
        let mut files =
            list_hourly_files(section, &source.uri, &source.folders, from_ms, to_ms).await?;
        files.retain(|(_, name)| {
            cluster_marker.is_none_or(|cluster_marker| !is_from_other_cluster(name, cluster_marker))
        });
        Ok::<_, StoreError>(files)
    };

    let mut inputs = GatheredInputs::default();
    let (request_files, label_files) = match (&window.selection, labels) {
        (FileSelection::Hours, _) => {
            let request_files = list_requests(*start_ms, *end_ms).await?;
            inputs.files = request_files.len() as u64;
            match labels {
                Some(uri) => (
                    request_files,
                    list_hourly_files(section, uri, &root_folder, *start_ms, until_ms).await?,
                ),
                None => (request_files, HourlyFiles::new()),
            }
        }
        (FileSelection::New { cursor, folder, labels_within_ms }, _) => {
            let listing = match labels {
                Some(uri) => {
                    list_hourly_files(section, uri, &root_folder, cursor.hour_ms, until_ms).await?
                }
                None => list_requests(cursor.hour_ms, until_ms).await?,
            };

            let store = Store::open(section, &section.uri)?;
            let (new_files, listing_start_ms, seen_hashes) = select_new_files(
                listing,
                cursor.hour_ms,
                &read_seen_hashes(&store, cursor).await?,
                now,
            );
            let seen_list_key = write_seen_hashes(&store, folder, cursor, &seen_hashes).await?;
            inputs.cursor =
                Some(WindowCursor { time_ms: *end_ms, hour_ms: listing_start_ms, seen_list_key });
            inputs.files = new_files.len() as u64;

            match new_files.first().filter(|_| labels.is_some()) {
                None if labels.is_none() => (new_files, HourlyFiles::new()),
                None => Default::default(),
                Some((oldest_hour_ms, _)) => {
                    // A label can arrive before its request, so give the request time to appear.
                    tokio::time::sleep(Duration::from_millis(CAPTURE_FLUSH_MS)).await;
                    let since_ms = oldest_hour_ms.saturating_sub(*labels_within_ms);
                    (list_requests(since_ms, until_ms).await?, new_files)
                }
            }
        }
    };

    inputs.missing_data_reason = match (labels, source.is_batch) {
        (Some(uri), _) if label_files.is_empty() => {
            Some(format!("no labels have arrived in `{uri}`"))
        }
        _ if !request_files.is_empty() => None,
        (_, false) => Some("no requests were captured".into()),
        (_, true) => Some("no batch transform has finished".into()),
    };
    if inputs.missing_data_reason.is_some() {
        return Ok(inputs);
    }

    let file_names = |files: HourlyFiles| Vec::from_iter(files.into_iter().map(|(_, name)| name));
    let request_files = match source.is_batch {
        true => read_batch_manifests(section, &source.uri, file_names(request_files)).await?,
        false => (source.uri.clone(), file_names(request_files)),
    };
    let label_channel = labels.clone().map(|uri| (LABELS_CHANNEL, (uri, file_names(label_files))));
    let buckets = match BucketBackend::from_config(section) {
        BucketBackend::Folder(buckets_root) => Some(buckets_root),
        BucketBackend::Server(_) => None,
    };

    for (channel, (prefix, names)) in
        [(DATA_CHANNEL, request_files)].into_iter().chain(label_channel)
    {
        // When new labels are matched to requests, the request manifest spans several days and is
        // long, so every run overwrites the same file. If a previous leader overwrites it late,
        // that version works too.
        let file = match (channel, labels, &window.selection) {
            (DATA_CHANNEL, Some(_), FileSelection::New { .. }) => "requests.json".to_owned(),
            _ => format!("{}/{channel}-{}.json", hour_folder(window.time_ms), store::nonce()),
        };
        put_manifest(section, manifests, &file, &prefix, names).await?;
        let selection = ObjectSelection { rule: SelectionRule::Manifest, buckets: buckets.clone() };
        inputs.channels.insert(channel.into(), (format!("{manifests}/{file}"), selection));
    }
    Ok(inputs)
}

/// Returns the new files, the hour at which the next listing starts, and the hashes of the files
/// seen since that hour.
fn select_new_files(
    listing: HourlyFiles,
    first_hour_ms: u64,
    seen_hashes: &BTreeSet<NameHash>,
    now_ms: u64,
) -> (HourlyFiles, u64, BTreeSet<NameHash>) {
    let (old_files, new_files): (HourlyFiles, HourlyFiles) =
        listing.into_iter().partition(|(_, it)| seen_hashes.contains(&hash_name(it)));
    let mut new_files = new_files.into_iter();
    let selected_files: HourlyFiles = new_files.by_ref().take(MAX_FILES).collect();

    let oldest_open_hour_ms = now_ms.saturating_sub(MAX_LATENESS_MS) / HOUR_MS * HOUR_MS;
    let listing_start_ms = new_files
        .next()
        .map_or(oldest_open_hour_ms, |(deferred_hour_ms, _)| {
            deferred_hour_ms.min(oldest_open_hour_ms)
        })
        .max(first_hour_ms);
    let seen_hashes =
        old_files.iter().chain(&selected_files).filter(|(hour, _)| *hour >= listing_start_ms);
    let seen_hashes = seen_hashes.map(|(_, name)| hash_name(name)).collect();
    (selected_files, listing_start_ms, seen_hashes)
}

fn hash_name(name: &str) -> NameHash {
    Sha256::digest(name).first_chunk().copied().unwrap_or_default()
}

async fn read_seen_hashes(
    store: &Store,
    cursor: &WindowCursor,
) -> Result<BTreeSet<NameHash>, StoreError> {
    let Some(key) = &cursor.seen_list_key else { return Ok(BTreeSet::new()) };
    let bytes = store.get_bounded(key, MAX_LIST_BYTES).await?;
    match bytes.strip_prefix(&[FORMAT_VERSION]).map(<[u8]>::as_chunks) {
        Some((hashes, [])) => Ok(hashes.iter().copied().collect()),
        _ => Err(StoreError::InvalidAddress(format!(
            "`{key}` in the store is damaged: delete the monitor, and create it again"
        ))),
    }
}

/// Writes the next list of seen files, and deletes the lists older than the cursor's.
async fn write_seen_hashes(
    store: &Store,
    folder: &str,
    cursor: &WindowCursor,
    seen_hashes: &BTreeSet<NameHash>,
) -> Result<Option<String>, StoreError> {
    // A deposed leader that is still running has an older cursor, so it cannot delete a list that
    // the new leader needs.
    let time_of = |key: &str| key.rsplit('/').next()?.split('-').next()?.parse::<u64>().ok();
    let is_needed = |key: &str| {
        Some(key) == cursor.seen_list_key.as_deref()
            || time_of(key).is_none_or(|it| it >= cursor.time_ms)
    };
    store.delete_prefix(folder, is_needed).await?;

    if seen_hashes.is_empty() {
        return Ok(None);
    }
    let key = format!("{folder}/{}-{}", cursor.time_ms, store::nonce());
    store
        .put(
            &key,
            [FORMAT_VERSION].into_iter().chain(seen_hashes.iter().flatten().copied()).collect(),
        )
        .await?;
    Ok(Some(key))
}

/// Lists the files in `URI/FOLDER/yyyy/mm/dd/hh` for every hour that overlaps the time range.
async fn list_hourly_files(
    section: &StoreSection,
    uri: &str,
    folders: &BTreeSet<String>,
    start_ms: u64,
    end_ms: u64,
) -> Result<HourlyFiles, StoreError> {
    let hours = (start_ms / HOUR_MS..end_ms.div_ceil(HOUR_MS)).map(|hour| hour * HOUR_MS);
    let hours: BTreeMap<String, u64> = hours.map(|hour| (hour_folder(hour), hour)).collect();
    let days: BTreeSet<&str> = hours.keys().filter_map(|it| Some(it.rsplit_once('/')?.0)).collect();

    let mut files = HourlyFiles::new();
    for (folder, day) in folders.iter().flat_map(|it| days.iter().map(move |day| (it, day))) {
        let folder = format!("{folder}/{day}");
        let folder = folder.trim_start_matches('/');
        for name in list_names(section, &format!("{}/{folder}", uri.trim_end_matches('/'))).await? {
            let hour =
                name.split_once('/').and_then(|(hour, _)| hours.get(&format!("{day}/{hour}")));
            let is_hidden = name.split('/').any(|part| part.is_empty() || part.starts_with('.'));
            files.extend(hour.filter(|_| !is_hidden).map(|it| (*it, format!("{folder}/{name}"))));
        }
    }
    Ok(files)
}

/// Lists the objects under a bucket folder, as relative paths.
async fn list_names(section: &StoreSection, uri: &str) -> Result<Vec<String>, StoreError> {
    let uri_error = |problem: &str| StoreError::InvalidAddress(format!("{uri}: {problem}"));
    let (bucket, key) = split_uri(uri).ok_or_else(|| uri_error("expected s3://BUCKET/PREFIX"))?;

    let mut names = Vec::new();
    match BucketBackend::for_uri(section, uri) {
        BucketBackend::Folder(buckets_root) => {
            let path = object_local_path(&buckets_root, uri)
                .ok_or_else(|| uri_error("there is no such bucket here"))?;
            find_keys(&path, "", "", &mut names).map_err(|error| StoreError::Host {
                path: path.display().to_string(),
                problem: error.to_string(),
            })?;
        }
        BucketBackend::Server(_) => {
            let objects = BucketReader::open(section, bucket)?.list(&format!("{key}/")).await?;
            names.extend(
                objects.iter().filter_map(|it| Some(it.key.get(key.len() + 1..)?.to_owned())),
            );
        }
    }
    Ok(names)
}

/// Reads batch transform manifests, and returns the bucket URI and keys of the files they list.
async fn read_batch_manifests(
    section: &StoreSection,
    uri: &str,
    manifests: Vec<String>,
) -> Result<(String, Vec<String>), StoreError> {
    let mut bucket = None;
    let mut keys = BTreeSet::new();
    for name in manifests {
        let uri = format!("{}/{name}", uri.trim_end_matches('/'));
        let uri_error =
            |problem: &str| StoreError::InvalidAddress(format!("the manifest {uri}: {problem}"));
        let (inputs, objects) = TransformInputs::list(&uri, None, section).await?;
        let object = objects.first().map(|(_, it)| it).filter(|it| it.bytes <= MAX_LIST_BYTES);
        let object = object.ok_or_else(|| uri_error("it is missing or too large"))?;

        let entries = serde_json::from_slice(&inputs.read(object, 0..object.bytes).await?);
        let entries: Vec<Value> = entries.unwrap_or_default();
        let prefix = entries.first().and_then(|header| header["prefix"].as_str());
        let prefix =
            prefix.ok_or_else(|| uri_error(r#"expected [{"prefix": "s3://…"}, "key", …]"#))?;

        for name in &entries[1..] {
            let file = format!("{prefix}{}", name.as_str().unwrap_or_default());
            let (file_bucket, key) = split_uri(&file)
                .ok_or_else(|| uri_error("it lists a file that is not in a bucket"))?;
            if bucket.get_or_insert_with(|| file_bucket.to_owned()) != file_bucket {
                return Err(uri_error(
                    "its files are in a different bucket from the files of other transforms",
                ));
            }
            keys.insert(key.to_owned());
        }
    }

    Ok((bucket_uri(&bucket.unwrap_or_default()), keys.into_iter().collect()))
}

/// Writes manifests of a batch transform's inputs and outputs for monitors, as SageMaker does. Does
/// blocking I/O.
pub(super) async fn write_capture_manifests(
    section: &StoreSection,
    CaptureRequest { batch, folder, file }: CaptureRequest,
) -> Result<(), StoreError> {
    let BatchConfig { data: data_uri, rule, output, .. } = &batch;
    let (_, files) = TransformInputs::list(data_uri, *rule, section).await?;
    let bucket = bucket_uri(split_uri(data_uri).unwrap_or_default().0);
    let keys = files.iter().map(|(_, object)| object.key.clone()).collect();
    put_manifest(section, &folder, &format!("input/{file}"), &bucket, keys).await?;

    let output_names = files.iter().map(|(name, _)| format!("{name}.out")).collect();
    put_manifest(section, &folder, &format!("output/{file}"), output, output_names).await
}

async fn put_manifest(
    section: &StoreSection,
    folder: &str,
    file: &str,
    prefix: &str,
    names: Vec<String>,
) -> Result<(), StoreError> {
    let header = json!({ "prefix": format!("{}/", prefix.trim_end_matches('/')) });
    let manifest: Value = [header].into_iter().chain(names.into_iter().map(Value::from)).collect();
    write_file(section, folder, file, manifest.to_string().into_bytes()).await
}

/// Atomically writes a file under a bucket folder. Does blocking I/O.
pub async fn write_file(
    section: &StoreSection,
    folder: &str,
    file: &str,
    content: Vec<u8>,
) -> Result<(), StoreError> {
    let bytes = content.len() as u64;
    let content = tokio_stream::once(Ok(content.into()));
    TransformOutputs::open(folder, section)?.write(file, "monitor", bytes, content).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_files_wait_for_the_next_window_and_listings_cover_one_day() {
        let files: HourlyFiles =
            (0..=200_000).map(|number| (HOUR_MS, number.to_string())).collect();
        let (selected_files, listing_start_ms, seen_hashes) =
            select_new_files(files.clone(), 0, &BTreeSet::new(), 50 * HOUR_MS);
        assert_eq!((selected_files.len(), listing_start_ms), (200_000, HOUR_MS));
        let (rest, listing_start_ms, _) =
            select_new_files(files, listing_start_ms, &seen_hashes, 50 * HOUR_MS);
        // Once no files are deferred, the next listing starts 24 hours before now (hour 50).
        assert_eq!((rest.len(), listing_start_ms), (1, 26 * HOUR_MS));
    }

    /// Files arrive up to 20 hours late, monitor runs start at random times, and some runs fail.
    #[test]
    fn each_file_is_in_exactly_one_successful_window() {
        for mut seed in 1..20_u64 {
            let mut random_below = |end: u64| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (seed >> 33) % end
            };
            let mut now = 30 * HOUR_MS;
            let mut files = HourlyFiles::new();
            let mut analyzed_files = Vec::new();
            let mut listing_start_ms = 0;
            let mut seen_hashes = BTreeSet::new();

            for round in 0..60 {
                now += random_below(if round % 10 == 0 { 50 * HOUR_MS } else { HOUR_MS });
                for number in 0..random_below(6) {
                    files.insert((
                        now / HOUR_MS * HOUR_MS - random_below(20) * HOUR_MS,
                        format!("{round}-{number}"),
                    ));
                }

                let listing =
                    files.iter().filter(|(hour, _)| *hour >= listing_start_ms).cloned().collect();
                let (new_files, next_listing_start_ms, next_seen) =
                    select_new_files(listing, listing_start_ms, &seen_hashes, now);
                if round == 59 || random_below(4) > 0 {
                    listing_start_ms = next_listing_start_ms;
                    seen_hashes = next_seen;
                    analyzed_files.extend(new_files);
                }
            }

            analyzed_files.sort();
            assert_eq!(analyzed_files, Vec::from_iter(files));
        }
    }
}
