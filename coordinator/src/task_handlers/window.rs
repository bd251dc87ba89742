//! Finds the files in a model monitor's *window* (the captured requests and labels that one monitor
//! run analyzes), and lists them in manifests. `kinds/analysis/window.rs` defines which files
//! belong to a window.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::config::StoreSection;
use api::spec::buckets::{Rule, Selection, bucket_uri};
use api::spec::transform::Batch;
use coordinator_core::kinds::analysis::{
    Cursor, DATA, Gathered, HOUR_MS, LABELS, SETTLE_MS, Selects, Window, hour_folder,
};
use coordinator_core::kinds::transform::Captured;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use store::buckets::{find_keys, path_of, split};
use store::capture_owner::is_foreign;
use store::{Bucket, Buckets, Inputs, Outputs, Store, StoreError};

/// A file is still picked up if it appears this long after the hour it belongs to.
const LATE_MS: u64 = 24 * HOUR_MS;
/// Any further files wait for the next window.
const FILES_MAX: usize = 200_000;
/// The size limit for the list of seen files, and for a batch transform's manifest.
const LIST_BYTES_MAX: u64 = 64 << 20;
/// The first byte of the list of seen files. The name hashes follow it.
const FORMAT: u8 = 1;

type Hash = [u8; 12];
/// `(hour, file name)` pairs, which sort oldest first.
type Files = BTreeSet<(u64, String)>;

/// Writes a window's manifests. If `cluster_marker` is set, skips requests captured by other
/// clusters. Does blocking I/O.
pub async fn cut(
    section: &StoreSection,
    window: &Window,
    mark: Option<&str>,
) -> Result<Gathered, StoreError> {
    let Window { source, labels, start_ms, end_ms, manifests, .. } = window;
    let (now, own) = (api::now_ms(), BTreeSet::from([String::new()]));
    // A replica's clock may be ahead of ours.
    let until = now + HOUR_MS;
    let list_requests = async |from_ms, to_ms| {
        let mut files = list(section, &source.uri, &source.folders, from_ms, to_ms).await?;
        files.retain(|(_, name)| mark.is_none_or(|mark| !is_foreign(name, mark)));
        Ok::<_, StoreError>(files)
    };

    let mut gathered = Gathered::default();
    let (data, labelled) = match (&window.selects, labels) {
        (Selects::Hours, _) => {
            let data = list_requests(*start_ms, *end_ms).await?;
            gathered.files = data.len() as u64;
            match labels {
                Some(uri) => (data, list(section, uri, &own, *start_ms, until).await?),
                None => (data, Files::new()),
            }
        }
        (Selects::New { cursor, folder, labels_within_ms }, _) => {
            let listed = match labels {
                Some(uri) => list(section, uri, &own, cursor.hour_ms, until).await?,
                None => list_requests(cursor.hour_ms, until).await?,
            };

            let store = Store::open(section, &section.uri)?;
            let (new, hour_ms, seen) =
                choose(listed, cursor.hour_ms, &read(&store, cursor).await?, now);
            let seen = write(&store, folder, cursor, &seen).await?;
            gathered.cursor = Some(Cursor { time_ms: *end_ms, hour_ms, seen });
            gathered.files = new.len() as u64;

            match new.first().filter(|_| labels.is_some()) {
                None if labels.is_none() => (new, Files::new()),
                None => Default::default(),
                Some((oldest, _)) => {
                    // A label can arrive before its request, so give the request time to appear.
                    tokio::time::sleep(Duration::from_millis(SETTLE_MS)).await;
                    let since = oldest.saturating_sub(*labels_within_ms);
                    (list_requests(since, until).await?, new)
                }
            }
        }
    };

    gathered.lacks = match (labels, source.is_batch) {
        (Some(uri), _) if labelled.is_empty() => Some(format!("no labels have arrived in `{uri}`")),
        _ if !data.is_empty() => None,
        (_, false) => Some("no requests were captured".into()),
        (_, true) => Some("no batch transform has ended".into()),
    };
    if gathered.lacks.is_some() {
        return Ok(gathered);
    }

    let names = |files: Files| Vec::from_iter(files.into_iter().map(|(_, name)| name));
    let data = match source.is_batch {
        true => batches(section, &source.uri, names(data)).await?,
        false => (source.uri.clone(), names(data)),
    };
    let labelled = labels.clone().map(|uri| (LABELS, (uri, names(labelled))));
    let buckets = match Buckets::of(section) {
        Buckets::Folder(all) => Some(all),
        Buckets::Server(_) => None,
    };

    for (channel, (prefix, names)) in [(DATA, data)].into_iter().chain(labelled) {
        // Reuse one file for the long list of several days' requests. A previous leader's version
        // of it is just as good.
        let file = match (channel, labels, &window.selects) {
            (DATA, Some(_), Selects::New { .. }) => "requests.json".to_owned(),
            _ => format!("{}/{channel}-{}.json", hour_folder(window.time_ms), store::nonce()),
        };
        put_manifest(section, (manifests, &file), &prefix, names).await?;
        let selection = Selection { rule: Rule::Manifest, buckets: buckets.clone() };
        gathered.channels.insert(channel.into(), (format!("{manifests}/{file}"), selection));
    }
    Ok(gathered)
}

/// Returns the new files, the hour at which the next listing starts, and the hashes of the files
/// seen since that hour.
fn choose(
    listed: Files,
    first_hour_ms: u64,
    seen: &BTreeSet<Hash>,
    now_ms: u64,
) -> (Files, u64, BTreeSet<Hash>) {
    let (old, new): (Files, Files) =
        listed.into_iter().partition(|(_, it)| seen.contains(&hash(it)));
    let mut new = new.into_iter();
    let taken: Files = new.by_ref().take(FILES_MAX).collect();

    let open = now_ms.saturating_sub(LATE_MS) / HOUR_MS * HOUR_MS;
    let hour_ms = new.next().map_or(open, |(left, _)| left.min(open)).max(first_hour_ms);
    let seen = old.iter().chain(&taken).filter(|(hour, _)| *hour >= hour_ms);
    let seen = seen.map(|(_, name)| hash(name)).collect();
    (taken, hour_ms, seen)
}

fn hash(name: &str) -> Hash {
    Sha256::digest(name).first_chunk().copied().unwrap_or_default()
}

async fn read(store: &Store, cursor: &Cursor) -> Result<BTreeSet<Hash>, StoreError> {
    let Some(key) = &cursor.seen else { return Ok(BTreeSet::new()) };
    let bytes = store.get_bounded(key, LIST_BYTES_MAX).await?;
    match bytes.strip_prefix(&[FORMAT]).map(<[u8]>::as_chunks) {
        Some((hashes, [])) => Ok(hashes.iter().copied().collect()),
        _ => Err(StoreError::Address(format!(
            "`{key}` in the store is damaged: delete the monitor, and create it again"
        ))),
    }
}

/// Writes the next list of seen files, and deletes the lists older than the cursor's.
async fn write(
    store: &Store,
    folder: &str,
    cursor: &Cursor,
    seen: &BTreeSet<Hash>,
) -> Result<Option<String>, StoreError> {
    // A replaced leader has an older cursor, so it cannot delete a list that is still needed.
    let time_of = |key: &str| key.rsplit('/').next()?.split('-').next()?.parse::<u64>().ok();
    let is_kept = |key: &str| {
        Some(key) == cursor.seen.as_deref() || time_of(key).is_none_or(|it| it >= cursor.time_ms)
    };
    store.delete_below(folder, is_kept).await?;

    if seen.is_empty() {
        return Ok(None);
    }
    let key = format!("{folder}/{}-{}", cursor.time_ms, store::nonce());
    store.put(&key, [FORMAT].into_iter().chain(seen.iter().flatten().copied()).collect()).await?;
    Ok(Some(key))
}

/// Lists the files in `URI/FOLDER/yyyy/mm/dd/hh` for every hour that overlaps the time range.
async fn list(
    section: &StoreSection,
    uri: &str,
    folders: &BTreeSet<String>,
    start_ms: u64,
    end_ms: u64,
) -> Result<Files, StoreError> {
    let hours = (start_ms / HOUR_MS..end_ms.div_ceil(HOUR_MS)).map(|hour| hour * HOUR_MS);
    let hours: BTreeMap<String, u64> = hours.map(|hour| (hour_folder(hour), hour)).collect();
    let days: BTreeSet<&str> = hours.keys().filter_map(|it| Some(it.rsplit_once('/')?.0)).collect();

    let mut files = Files::new();
    for (folder, day) in folders.iter().flat_map(|it| days.iter().map(move |day| (it, day))) {
        let folder = format!("{folder}/{day}");
        let folder = folder.trim_start_matches('/');
        for name in names_in(section, &format!("{}/{folder}", uri.trim_end_matches('/'))).await? {
            let hour =
                name.split_once('/').and_then(|(hour, _)| hours.get(&format!("{day}/{hour}")));
            let is_hidden = name.split('/').any(|part| part.is_empty() || part.starts_with('.'));
            files.extend(hour.filter(|_| !is_hidden).map(|it| (*it, format!("{folder}/{name}"))));
        }
    }
    Ok(files)
}

/// Lists the objects under a bucket folder, as relative paths.
async fn names_in(section: &StoreSection, uri: &str) -> Result<Vec<String>, StoreError> {
    let wrong = |problem: &str| StoreError::Address(format!("{uri}: {problem}"));
    let (bucket, key) = split(uri).ok_or_else(|| wrong("expected s3://BUCKET/PREFIX"))?;

    let mut names = Vec::new();
    match Buckets::at(section, uri) {
        Buckets::Folder(all) => {
            let path = path_of(&all, uri).ok_or_else(|| wrong("there is no such bucket here"))?;
            find_keys(&path, "", "", &mut names).map_err(|error| StoreError::Host {
                path: path.display().to_string(),
                problem: error.to_string(),
            })?;
        }
        Buckets::Server(_) => {
            let objects = Bucket::open(section, bucket)?.list(&format!("{key}/")).await?;
            names.extend(
                objects.iter().filter_map(|it| Some(it.key.get(key.len() + 1..)?.to_owned())),
            );
        }
    }
    Ok(names)
}

/// Reads batch transform manifests, and returns the bucket URI and keys of the files they list.
async fn batches(
    section: &StoreSection,
    uri: &str,
    manifests: Vec<String>,
) -> Result<(String, Vec<String>), StoreError> {
    let (mut bucket, mut keys) = (None, BTreeSet::new());
    for name in manifests {
        let uri = format!("{}/{name}", uri.trim_end_matches('/'));
        let wrong = |problem: &str| StoreError::Address(format!("the manifest {uri}: {problem}"));
        let (inputs, found) = Inputs::list(&uri, None, section).await?;
        let object = found.first().map(|(_, it)| it).filter(|it| it.bytes <= LIST_BYTES_MAX);
        let object = object.ok_or_else(|| wrong("it is gone, or too large"))?;

        let entries = serde_json::from_slice(&inputs.read(object, 0..object.bytes).await?);
        let entries: Vec<Value> = entries.unwrap_or_default();
        let prefix = entries.first().and_then(|first| first["prefix"].as_str());
        let prefix = prefix.ok_or_else(|| wrong(r#"expected [{"prefix": "s3://…"}, "key", …]"#))?;

        for name in &entries[1..] {
            let file = format!("{prefix}{}", name.as_str().unwrap_or_default());
            let (of, key) =
                split(&file).ok_or_else(|| wrong("it names a file that is not in a bucket"))?;
            if bucket.get_or_insert_with(|| of.to_owned()) != of {
                return Err(wrong(
                    "its files are in another bucket than those of other transforms",
                ));
            }
            keys.insert(key.to_owned());
        }
    }

    Ok((bucket_uri(&bucket.unwrap_or_default()), keys.into_iter().collect()))
}

/// Writes manifests of a batch transform's inputs and outputs for monitors, as SageMaker does. Does
/// blocking I/O.
pub(super) async fn capture(
    section: &StoreSection,
    Captured { batch, folder, file }: Captured,
) -> Result<(), StoreError> {
    let Batch { data, rule, output, .. } = &batch;
    let (_, files) = Inputs::list(data, *rule, section).await?;
    let bucket = bucket_uri(split(data).unwrap_or_default().0);
    let keys = files.iter().map(|(_, object)| object.key.clone()).collect();
    put_manifest(section, (&folder, &format!("input/{file}")), &bucket, keys).await?;

    let answers = files.iter().map(|(name, _)| format!("{name}.out")).collect();
    put_manifest(section, (&folder, &format!("output/{file}")), output, answers).await
}

async fn put_manifest(
    section: &StoreSection,
    (folder, file): (&str, &str),
    prefix: &str,
    names: Vec<String>,
) -> Result<(), StoreError> {
    let first = json!({ "prefix": format!("{}/", prefix.trim_end_matches('/')) });
    let manifest: Value = [first].into_iter().chain(names.into_iter().map(Value::from)).collect();
    put(section, folder, file, manifest.to_string().into_bytes()).await
}

/// Atomically writes a file under a bucket folder. Does blocking I/O.
pub async fn put(
    section: &StoreSection,
    folder: &str,
    file: &str,
    content: Vec<u8>,
) -> Result<(), StoreError> {
    let bytes = content.len() as u64;
    let content = tokio_stream::once(Ok(content.into()));
    Outputs::open(folder, section)?.write(file, "monitor", bytes, content).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_beyond_a_window_wait_and_listings_go_back_for_a_day() {
        let files: Files = (0..=200_000).map(|number| (HOUR_MS, number.to_string())).collect();
        let (taken, hour_ms, seen) = choose(files.clone(), 0, &BTreeSet::new(), 50 * HOUR_MS);
        assert_eq!((taken.len(), hour_ms), (200_000, HOUR_MS));
        let (rest, hour_ms, _) = choose(files, hour_ms, &seen, 50 * HOUR_MS);
        assert_eq!((rest.len(), hour_ms), (1, 26 * HOUR_MS));
    }

    /// Files arrive up to 20 hours late, monitor runs start at random times, and some runs fail.
    #[test]
    fn each_file_is_in_exactly_one_window_that_counts() {
        for mut seed in 1..20_u64 {
            let mut below = |end: u64| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (seed >> 33) % end
            };
            let (mut now, mut files, mut checked) = (30 * HOUR_MS, Files::new(), Vec::new());
            let (mut hour_ms, mut seen) = (0, BTreeSet::new());

            for round in 0..60 {
                now += below(if round % 10 == 0 { 50 * HOUR_MS } else { HOUR_MS });
                for number in 0..below(6) {
                    files.insert((
                        now / HOUR_MS * HOUR_MS - below(20) * HOUR_MS,
                        format!("{round}-{number}"),
                    ));
                }

                let listed = files.iter().filter(|(hour, _)| *hour >= hour_ms).cloned().collect();
                let (new, next_ms, next) = choose(listed, hour_ms, &seen, now);
                if round == 59 || below(4) > 0 {
                    (hour_ms, seen) = (next_ms, next);
                    checked.extend(new);
                }
            }

            checked.sort();
            assert_eq!(checked, Vec::from_iter(files));
        }
    }
}
