//! Writes the captured requests to their bucket, as one file every few seconds.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use api::config::StoreSection;
use api::spec::serving::DataCaptureConfig as Settings;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, header};
use chrono::{DateTime, Utc};
use futures::StreamExt;
use gateway::BodyReader;
use store::StoreError;
use store::buckets::split_uri;
use store::capture_owner::tag_uuid;
use store::objects::ObjectClient;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{CapturedExchange, CapturedPayload, DataCapture, MAX_BODY_BYTES, line, lock};

/// How often the writer checks the size of the queue.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The writer flushes after this many polls, or as soon as `FLUSH_THRESHOLD_BYTES` are queued.
const POLLS_PER_FLUSH: u32 = 16;
const FLUSH_THRESHOLD_BYTES: usize = 8 << 20;
/// Limits the backlog of files while the store is failing.
const MAX_UNWRITTEN_BYTES: usize = 64 << 20;
/// How long a stopping replica waits for the store.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const HOUR_MS: u64 = 3_600_000;

/// A handle to the background task that writes capture files.
pub(crate) struct CaptureWriter {
    capture: Arc<DataCapture>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

struct CaptureFile {
    name: String,
    request_count: u64,
    content: Bytes,
}

impl CaptureWriter {
    pub(crate) fn start(capture: Arc<DataCapture>, store: StoreSection) -> Self {
        capture.enable();
        let stop = CancellationToken::new();
        let task_capture = Arc::clone(&capture);
        let task_stop = stop.clone();
        let task = tokio::spawn(store::run_off_runtime(move || {
            flush_loop(task_capture, store, task_stop)
        }));
        Self { capture, stop, task }
    }

    /// Flushes the queue and stops the task.
    pub(crate) async fn finish(self) {
        self.stop.cancel();
        if timeout(FINAL_FLUSH_TIMEOUT, self.task).await.is_err() {
            let destination_uri = self.capture.settings.destination();
            eprintln!(
                "warning: {destination_uri} does not respond, so the last captured requests are lost"
            );
        }
    }
}

async fn flush_loop(capture: Arc<DataCapture>, store: StoreSection, stop: CancellationToken) {
    let mut files = VecDeque::new();
    let objects = ObjectClient::from_config(&store);
    let mut previous_failure = None;
    let owner_mark = store.mark.as_deref().unwrap_or_default();

    loop {
        for _ in 0..POLLS_PER_FLUSH {
            if timeout(POLL_INTERVAL, stop.cancelled()).await.is_ok()
                || lock(&capture.queue).bytes >= FLUSH_THRESHOLD_BYTES
            {
                break;
            }
        }

        let is_final_flush = stop.is_cancelled();
        let exchanges = std::mem::take(&mut *lock(&capture.queue)).exchanges;
        files.extend(build_hourly_files(&capture, exchanges, owner_mark).await);

        let destination_uri = capture.settings.destination();
        let failure = upload_files(&capture, &store.uri, &objects, &mut files).await.err();
        let failure = failure.map(|error| error.to_string());
        match (&failure, &previous_failure) {
            (Some(error), None) => eprintln!("warning: cannot write captured requests: {error}"),
            (None, Some(_)) => {
                println!("captured requests are being written to {destination_uri} again")
            }
            _ => {}
        }
        previous_failure = failure;

        let backlog_limit = if is_final_flush { 0 } else { MAX_UNWRITTEN_BYTES };
        while files.iter().map(|file| file.content.len()).sum::<usize>() > backlog_limit {
            capture
                .lost_count
                .fetch_add(files.pop_front().map_or(0, |file| file.request_count), Relaxed);
        }

        if is_final_flush {
            return;
        }
    }
}

/// Uploads the queued files. A file's name is fixed, so a retry never duplicates a request.
async fn upload_files(
    capture: &DataCapture,
    store_uri: &str,
    objects: &ObjectClient,
    files: &mut VecDeque<CaptureFile>,
) -> Result<(), StoreError> {
    while let Some(CaptureFile { name, request_count, content }) = files.front() {
        let uri = format!("{}/{name}", checked_destination(&capture.settings, store_uri)?);
        objects.put(&uri, None, futures::stream::iter([Ok(content.clone())]).boxed()).await?;
        capture.written_count.fetch_add(*request_count, Relaxed);
        files.pop_front();
    }
    Ok(())
}

/// Returns the destination URI. Rejects the default URI if the store is in a different S3 bucket.
///
/// The default is meant for a local store, and on S3 it could name someone else's bucket. Clients
/// that do not know the store's type may still send it.
fn checked_destination(settings: &Settings, store_uri: &str) -> Result<String, StoreError> {
    let Settings { uri, .. } = settings;
    let store_bucket = split_uri(store_uri).map(|(bucket, _)| bucket);
    let store_bucket = store_bucket.filter(|_| store_uri.starts_with("s3://"));
    if uri == Settings::DEFAULT_URI
        && store_bucket
            .is_some_and(|store_bucket| !uri.starts_with(&format!("s3://{store_bucket}/")))
    {
        return Err(StoreError::InvalidAddress(format!(
            "the store is S3, where {uri} may belong to someone else: specify another location with --capture-to"
        )));
    }

    Ok(settings.destination())
}

/// Builds one file for each hour in which requests completed.
async fn build_hourly_files(
    capture: &DataCapture,
    mut exchanges: Vec<CapturedExchange>,
    owner_mark: &str,
) -> Vec<CaptureFile> {
    let random_bits =
        || u128::from(capture.next_random()) << 64 | u128::from(capture.next_random());
    let to_datetime =
        |ms: u64| DateTime::<Utc>::from_timestamp_millis(ms as i64).unwrap_or_default();

    let mut files = Vec::new();
    for hour_exchanges in exchanges.chunk_by_mut(|a, b| a.time_ms / HOUR_MS == b.time_ms / HOUR_MS)
    {
        let first_timestamp = to_datetime(hour_exchanges[0].time_ms)
            .to_rfc3339_opts(chrono::SecondsFormat::Millis, true);
        let mut content = Vec::new();
        let mut request_count = 0;
        // The last formatted time, as `(Unix seconds, text)`.
        let mut cached_timestamp = (0, String::new());
        for exchange in hour_exchanges {
            if !(decompress(&mut exchange.input).await && decompress(&mut exchange.output).await) {
                capture.lost_count.fetch_add(1, Relaxed);
                continue;
            }

            if cached_timestamp.0 != exchange.time_ms / 1000 {
                let text = to_datetime(exchange.time_ms)
                    .to_rfc3339_opts(chrono::SecondsFormat::Secs, true);
                cached_timestamp = (exchange.time_ms / 1000, text);
            }
            line::write_record(
                &mut content,
                &capture.settings,
                &std::mem::take(exchange),
                random_bits(),
                &cached_timestamp.1,
            );
            request_count += 1;
        }

        let id = tag_uuid(&String::from_utf8_lossy(&line::format_uuid(random_bits())), owner_mark);
        let name = file_name(&first_timestamp, &id);
        files.extend((request_count > 0).then(|| CaptureFile {
            name,
            request_count,
            content: content.into(),
        }));
    }
    files
}

/// Returns `yyyy/mm/dd/hh/MM-SS-mmm-ID.jsonl` for a time such as `2026-01-31T12:00:00.000Z`.
fn file_name(time: &str, id: &str) -> String {
    let parts: Vec<&str> = time.trim_end_matches('Z').split(['-', 'T', ':', '.']).collect();
    let (folders, file) = parts.split_at(parts.len().min(4));
    format!("{}/{}-{id}.jsonl", folders.join("/"), file.join("-"))
}

/// Decompresses a body in place. Returns whether it can be stored.
async fn decompress(payload: &mut CapturedPayload) -> bool {
    let Some(encoding) = payload.encoding.take().filter(|_| !payload.bytes.is_empty()) else {
        return true;
    };

    let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, encoding)]);
    let body_reader = BodyReader::new(MAX_BODY_BYTES as u64, 4 * MAX_BODY_BYTES as u64);
    let decoded = body_reader.read(&headers, Body::from(std::mem::take(&mut payload.bytes))).await;
    decoded.map(|body| payload.bytes = body.bytes).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_destination_is_rejected_outside_the_store_bucket() {
        let stores = ["file:///store", "s3://cohort/store", "s3://mine/store"];
        let allowed =
            |settings: Settings| stores.map(|it| checked_destination(&settings, it).is_ok());
        assert_eq!(allowed(Settings::default()), [true, true, false]);
        assert_eq!(allowed(Settings { uri: "s3://logs".into(), ..Settings::default() }), [true; 3]);
    }

    #[tokio::test]
    async fn failed_uploads_are_retried_into_hourly_folders() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = StoreSection { uri, ..StoreSection::default() };
        let capture = DataCapture::new(Settings { folder: "e/v".into(), ..Settings::default() });
        let exchange_at = |time_ms| CapturedExchange { time_ms, ..CapturedExchange::default() };
        let exchanges = [HOUR_MS - 2, HOUR_MS - 1, HOUR_MS].map(exchange_at).into();

        let mut files = VecDeque::from(build_hourly_files(&capture, exchanges, "").await);
        let names = Vec::from_iter(files.iter().map(|file| file.name.clone()));
        assert!(names[0].starts_with("1970/01/01/00/59-59-998-"), "{names:?}");
        assert!(names[1].starts_with("1970/01/01/01/00-00-000-"), "{names:?}");

        let obstacle = folder.path().join("buckets/cohort/capture");
        std::fs::create_dir_all(obstacle.with_file_name("")).expect("created");
        std::fs::write(&obstacle, "").expect("written");
        let objects = ObjectClient::from_config(&store);
        upload_files(&capture, &store.uri, &objects, &mut files)
            .await
            .expect_err("a file is in the way");

        std::fs::remove_file(&obstacle).expect("removed");
        upload_files(&capture, &store.uri, &objects, &mut files).await.expect("written");
        let read = |name: &String| std::fs::read_to_string(obstacle.join("e/v").join(name));
        let lines = names.iter().map(|name| read(name).expect("there").lines().count());
        assert_eq!(Vec::from_iter(lines), [2, 1]);
        assert_eq!(capture.take_metrics()["capture:written"], 3.0);
    }
}
