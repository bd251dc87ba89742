//! Formats the progress of a channel's listing and download for a job's log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::download::DownloadProgress;

/// The minimum time between two progress lines.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Progress lines become rarer as a download goes on: their interval is the elapsed time divided by
/// this number.
const PROGRESS_BACKOFF_DIVISOR: u32 = 20;

/// Returns a callback that periodically prints how many objects a listing has found.
pub(super) fn listing_printer(channel: &str) -> impl Fn(usize) + Sync {
    let started_at = Instant::now();
    let last_printed_at = Mutex::new(started_at);
    move |objects| {
        let mut last_printed_at = api::lock(&last_printed_at);
        if is_line_due(started_at, *last_printed_at) {
            *last_printed_at = Instant::now();
            eprintln!("channel {channel}: listing, {} objects so far", format_thousands(objects));
        }
    }
}

/// Returns whether a download should print its next progress line.
pub fn is_line_due(started_at: Instant, last_printed_at: Instant) -> bool {
    let interval = MIN_PROGRESS_INTERVAL.max(started_at.elapsed() / PROGRESS_BACKOFF_DIVISOR);
    last_printed_at.elapsed() >= interval
}

/// Returns a callback that prints download progress periodically and on completion.
pub(super) fn progress_printer(
    channel: &str,
    mut print: impl FnMut(String),
) -> impl FnMut(DownloadProgress) {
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
        if objects < total_objects && !is_line_due(started_at, last_printed_at) {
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
pub fn format_byte_progress(done_bytes: u64, total_bytes: u64) -> String {
    let units = [("GiB", 1u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, size)| total_bytes >= *size) {
        Some((unit, size)) => {
            let scaled = |bytes: u64| bytes as f64 / size as f64;
            format!("{:.1} of {:.1} {unit}", scaled(done_bytes), scaled(total_bytes))
        }
        None => format!("{done_bytes} of {total_bytes} bytes"),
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
