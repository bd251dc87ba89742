//! Resolves a job's data channels to local paths. Local files are used in place, as are buckets
//! that the cluster stores in a local folder. Encrypted buckets and other `s3://` channels are
//! copied once per host, and then updated incrementally.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use api::config::StoreSection;
use api::protocol::environment::SCRATCH_VARIABLE;
use api::spec::buckets::{ObjectSelection, SelectionRule, bucket_and_key, is_object_uri};
use data::LocalChannels;
use store::buckets::local_path;
use store::{
    BucketReader, DownloadProgress, StoreError, fetch_selection, gather_manifest_files,
    plaintext_path,
};
use tokio::runtime::Runtime;

use crate::error::TrainError;

/// The minimum time between two progress lines.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Progress lines become rarer as a download goes on: their interval is the elapsed time divided by
/// this number.
const PROGRESS_BACKOFF_DIVISOR: u32 = 20;

/// Returns each channel's local path, downloading data where needed. `selections` holds the
/// channels that select objects by a non-default rule.
pub fn localize_channels(
    uris: &BTreeMap<String, String>,
    selections: &BTreeMap<String, ObjectSelection>,
    store_config: &StoreSection,
) -> Result<LocalChannels, TrainError> {
    let mut local_paths = LocalChannels::new();
    for (name, uri) in uris {
        let is_augmented_manifest =
            selections.get(name).is_some_and(|it| it.rule == SelectionRule::Augmented);
        let selection = selections.get(name).filter(|_| !is_augmented_manifest);
        let mut path = match uri.split_once("://") {
            Some(("file", path)) => PathBuf::from(path),
            _ if is_object_uri(uri) => fetch_channel(name, uri, selection, store_config)?,
            _ => return Err(TrainError::Job(format!("channels.{name}.uri = `{uri}`"))),
        };
        if !path.exists() {
            return Err(TrainError::Job(format!(
                "channels.{name}: `{}` does not exist on this host",
                path.display()
            )));
        }

        let mut on_progress = progress_printer(name, |line| eprintln!("{line}"));
        path = plaintext_path(&path, store_config, &scratch_dir(), &mut on_progress)
            .map_err(|it| channel_error(name, uri, &it))?;
        // An augmented manifest refers to further files, which must be fetched too.
        if is_augmented_manifest {
            let result = run_download(name, |runtime, on_progress| {
                runtime.block_on(gather_manifest_files(
                    uri,
                    &path,
                    store_config,
                    &scratch_dir(),
                    on_progress,
                ))
            });
            path = result.map_err(|error| channel_error(name, uri, &error))?;
        }
        local_paths.insert(name.clone(), path);
    }
    Ok(local_paths)
}

fn fetch_channel(
    channel: &str,
    uri: &str,
    selection: Option<&ObjectSelection>,
    store_config: &StoreSection,
) -> Result<PathBuf, TrainError> {
    let (bucket, key) = bucket_and_key(uri).unwrap_or_default();
    let to_error = |error: StoreError| channel_error(channel, uri, &error);
    if selection.is_none()
        && let Some(path) = local_path(uri, store_config).map_err(to_error)?
    {
        return Ok(path);
    }

    let result = run_download(channel, |runtime, on_progress| {
        let scratch = scratch_dir();
        let Some(selection) = selection else {
            let bucket = BucketReader::open(store_config, bucket)?;
            return runtime.block_on(bucket.download(key, &scratch, on_progress));
        };
        let (path, note) = runtime.block_on(fetch_selection(
            uri,
            selection,
            store_config,
            &scratch,
            on_progress,
        ))?;
        if let Some(note) = note {
            eprintln!("cluster: {note}");
        }
        Ok(path)
    });
    result.map_err(to_error)
}

fn channel_error(channel: &str, uri: &str, error: &StoreError) -> TrainError {
    let message = match error {
        StoreError::NotFound { location, .. } => {
            format!("channels.{channel}: nothing found at `{uri}` ({location})")
        }
        _ => format!("channels.{channel}: {error}"),
    };

    match error.is_retryable() || matches!(error, StoreError::Changed { .. }) {
        true => TrainError::Fetch(message),
        false => TrainError::Job(message),
    }
}

/// Runs a download, and prints its progress.
fn run_download(
    channel: &str,
    work: impl FnOnce(&Runtime, &mut dyn FnMut(DownloadProgress)) -> Result<PathBuf, StoreError> + Send,
) -> Result<PathBuf, StoreError> {
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build();
        let runtime = runtime.map_err(|error| StoreError::Settings(error.to_string()))?;
        work(&runtime, &mut progress_printer(channel, |line| eprintln!("{line}")))
    };

    // Use a separate thread, because `cluster data check` calls this inside a runtime, and runtimes
    // cannot nest.
    let result = std::thread::scope(|scope| scope.spawn(run).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns a callback that prints download progress periodically and on completion.
fn progress_printer(channel: &str, mut print: impl FnMut(String)) -> impl FnMut(DownloadProgress) {
    let started_at = Instant::now();
    let mut last_printed_at = started_at;
    move |progress| {
        let DownloadProgress::Fetching { objects, total_objects, bytes, total_bytes } = progress
        else {
            print(format!(
                "channel {channel}: waiting for another process on this host to fetch it"
            ));
            return;
        };
        if objects < total_objects
            && last_printed_at.elapsed()
                < MIN_PROGRESS_INTERVAL.max(started_at.elapsed() / PROGRESS_BACKOFF_DIVISOR)
        {
            return;
        }

        last_printed_at = Instant::now();
        let objects = format_thousands(objects);
        let total_objects = format_thousands(total_objects);
        let bytes = format_byte_progress(bytes, total_bytes);
        print(format!("channel {channel}: {objects} of {total_objects} objects, {bytes}"));
    }
}

/// Formats a number like `12,340`.
fn format_thousands(number: usize) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.char_indices() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats progress like `1.2 of 4.0 GiB`.
fn format_byte_progress(done_bytes: u64, total_bytes: u64) -> String {
    let units = [("GiB", 1u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, size)| total_bytes >= *size) {
        Some((unit, size)) => {
            let scaled = |bytes: u64| bytes as f64 / size as f64;
            format!("{:.1} of {:.1} {unit}", scaled(done_bytes), scaled(total_bytes))
        }
        None => format!("{done_bytes} of {total_bytes} bytes"),
    }
}

/// Returns this host's folder for large files.
pub(crate) fn scratch_dir() -> PathBuf {
    match std::env::var_os(SCRATCH_VARIABLE) {
        Some(folder) => PathBuf::from(folder),
        None => std::env::temp_dir().join("cohort-scratch"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_prints_few_lines() {
        let mut lines = Vec::new();
        let mut report = progress_printer("train", |line| lines.push(line));
        report(DownloadProgress::Waiting);
        for objects in [1, 12_340, 59_999, 60_000] {
            let total_objects = 60_000;
            let total_bytes = 4 << 30;
            report(DownloadProgress::Fetching {
                objects,
                total_objects,
                bytes: 1_288_490_189,
                total_bytes,
            });
        }
        drop(report);

        assert_eq!(
            lines,
            [
                "channel train: waiting for another process on this host to fetch it",
                "channel train: 60,000 of 60,000 objects, 1.2 of 4.0 GiB"
            ]
        );

        assert_eq!(
            (format_thousands(999), format_thousands(1_234_567)),
            ("999".into(), "1,234,567".into())
        );
        assert_eq!(
            (format_byte_progress(3, 12), format_byte_progress(512, 2048)),
            ("3 of 12 bytes".into(), "0.5 of 2.0 KiB".into())
        );
    }
}
