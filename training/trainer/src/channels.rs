//! The local paths of a job's data channels. Files, and buckets in the cluster's folder, are used in place;
//! encrypted buckets and other `s3://` channels are copied once per host, and later only what has changed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use api::config::StoreSection;
use api::protocol::environment::SCRATCH_VARIABLE;
use api::spec::buckets::{Rule, Selection, bucket_and_key, is_object};
use data::LocalChannels;
use store::buckets::local_path;
use store::{Bucket, Progress, StoreError, decrypted, fetch_selection, gather};
use tokio::runtime::Runtime;

use crate::error::TrainError;

/// Shortest time between two lines about a download.
const LINE_EVERY: Duration = Duration::from_secs(5);
/// The time between two lines grows to this part of the time since the beginning: about thirty
/// lines in an hour.
const LINE_SHARE: u32 = 20;

/// Every channel's local path, fetched where needed. Some of the addresses may select objects by other rules.
pub fn localize_selected(
    uris: &BTreeMap<String, String>,
    selections: &BTreeMap<String, Selection>,
    section: &StoreSection,
) -> Result<LocalChannels, TrainError> {
    let mut local = LocalChannels::new();
    for (name, uri) in uris {
        let is_augmented = selections.get(name).is_some_and(|it| it.rule == Rule::Augmented);
        let selection = selections.get(name).filter(|_| !is_augmented);
        let mut path = match uri.split_once("://") {
            Some(("file", path)) => PathBuf::from(path),
            _ if is_object(uri) => fetch(name, uri, selection, section)?,
            _ => return Err(TrainError::Job(format!("channels.{name}.uri = `{uri}`"))),
        };
        if !path.exists() {
            return Err(TrainError::Job(format!(
                "channels.{name}: `{}` does not exist on this host",
                path.display()
            )));
        }
        let mut tell = progress_printer(name, |line| eprintln!("{line}"));
        path = decrypted(&path, section, &scratch(), &mut tell)
            .map_err(|it| failure(name, uri, &it))?;
        if is_augmented {
            let gathered = download(name, |runtime, tell| {
                runtime.block_on(gather(uri, &path, section, &scratch(), tell))
            });
            path = gathered.map_err(|error| failure(name, uri, &error))?;
        }
        local.insert(name.clone(), path);
    }
    Ok(local)
}

fn fetch(
    channel: &str,
    uri: &str,
    selection: Option<&Selection>,
    section: &StoreSection,
) -> Result<PathBuf, TrainError> {
    let (bucket, key) = bucket_and_key(uri).unwrap_or_default();
    let fail = |error: StoreError| failure(channel, uri, &error);
    if selection.is_none()
        && let Some(path) = local_path(uri, section).map_err(fail)?
    {
        return Ok(path);
    }
    let downloaded = download(channel, |runtime, tell| {
        let scratch = scratch();
        let Some(selection) = selection else {
            let bucket = Bucket::open(section, bucket)?;
            return runtime.block_on(bucket.download(key, &scratch, tell));
        };
        let (path, note) =
            runtime.block_on(fetch_selection(uri, selection, section, &scratch, tell))?;
        if let Some(note) = note {
            eprintln!("cluster: {note}");
        }
        Ok(path)
    });
    downloaded.map_err(fail)
}

fn failure(channel: &str, uri: &str, error: &StoreError) -> TrainError {
    let text = match error {
        StoreError::NotFound { place, .. } => {
            format!("channels.{channel}: nothing is at `{uri}` ({place})")
        }
        _ => format!("channels.{channel}: {error}"),
    };
    match error.is_retryable() || matches!(error, StoreError::Changed { .. }) {
        true => TrainError::Fetch(text),
        false => TrainError::Job(text),
    }
}

/// Runs a download, and prints its progress.
fn download(
    channel: &str,
    work: impl FnOnce(&Runtime, &mut dyn FnMut(Progress)) -> Result<PathBuf, StoreError> + Send,
) -> Result<PathBuf, StoreError> {
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build();
        let runtime = runtime.map_err(|error| StoreError::Settings(error.to_string()))?;
        work(&runtime, &mut progress_printer(channel, |line| eprintln!("{line}")))
    };
    // In a thread of its own, because `cluster data check` calls this inside a runtime, where no
    // second one can run.
    let downloaded = std::thread::scope(|scope| scope.spawn(run).join());
    downloaded.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Prints a line about a download from time to time and at its end.
fn progress_printer(channel: &str, mut print: impl FnMut(String)) -> impl FnMut(Progress) {
    let begun = Instant::now();
    let mut last = begun;
    move |progress| {
        let Progress::Fetching { objects, of_objects, bytes, of_bytes } = progress else {
            print(format!(
                "channel {channel}: waiting for another process on this host to fetch it"
            ));
            return;
        };
        if objects < of_objects && last.elapsed() < LINE_EVERY.max(begun.elapsed() / LINE_SHARE) {
            return;
        }
        last = Instant::now();
        let (objects, of_objects) = (grouped(objects), grouped(of_objects));
        let bytes = of(bytes, of_bytes);
        print(format!("channel {channel}: {objects} of {of_objects} objects, {bytes}"));
    }
}

/// `12,340`.
fn grouped(number: usize) -> String {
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

/// `1.2 of 4.0 GiB`.
fn of(part: u64, whole: u64) -> String {
    let units = [("GiB", 1u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, size)| whole >= *size) {
        Some((unit, size)) => {
            let scaled = |bytes: u64| bytes as f64 / size as f64;
            format!("{:.1} of {:.1} {unit}", scaled(part), scaled(whole))
        }
        None => format!("{part} of {whole} bytes"),
    }
}

/// The folder for large files of this host.
pub(crate) fn scratch() -> PathBuf {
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
        report(Progress::Waiting);
        for objects in [1, 12_340, 59_999, 60_000] {
            let (of_objects, of_bytes) = (60_000, 4 << 30);
            report(Progress::Fetching { objects, of_objects, bytes: 1_288_490_189, of_bytes });
        }
        drop(report);
        assert_eq!(
            lines,
            [
                "channel train: waiting for another process on this host to fetch it",
                "channel train: 60,000 of 60,000 objects, 1.2 of 4.0 GiB"
            ]
        );
        assert_eq!((grouped(999), grouped(1_234_567)), ("999".into(), "1,234,567".into()));
        assert_eq!((of(3, 12), of(512, 2048)), ("3 of 12 bytes".into(), "0.5 of 2.0 KiB".into()));
    }
}
