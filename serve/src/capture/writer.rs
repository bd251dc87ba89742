//! Writes the captured requests to their bucket, as one file every few seconds.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use api::config::StoreSection;
use api::spec::serving::Capture as Settings;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, header};
use chrono::{DateTime, Utc};
use futures::StreamExt;
use gateway::Intake;
use store::StoreError;
use store::buckets::split;
use store::capture_owner::marked_uuid;
use store::objects::Objects;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{BODY_BYTES_MAX, Capture, Content, Exchange, line, lock};

/// How often it looks whether much is waiting.
const LOOK: Duration = Duration::from_millis(250);
/// It writes after so many looks, or as soon as so much is waiting.
const LOOKS_MAX: u32 = 16;
const FILE_BYTES: usize = 8 << 20;
/// Most bytes of files that wait for a store that fails.
const UNWRITTEN_BYTES_MAX: usize = 64 << 20;
/// How long a replica that stops waits for the store.
const LAST_WAIT: Duration = Duration::from_secs(5);
const HOUR_MS: u64 = 3_600_000;

/// The task that writes.
pub(crate) struct Writer {
    capture: Arc<Capture>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

struct File {
    name: String,
    requests: u64,
    content: Bytes,
}

impl Writer {
    pub(crate) fn start(capture: Arc<Capture>, store: StoreSection) -> Self {
        capture.open();
        let stop = CancellationToken::new();
        let (own, stopped) = (Arc::clone(&capture), stop.clone());
        let task = tokio::spawn(store::off_runtime(move || run(own, store, stopped)));
        Self { capture, stop, task }
    }

    /// Writes what still waits.
    pub(crate) async fn finish(self) {
        self.stop.cancel();
        if timeout(LAST_WAIT, self.task).await.is_err() {
            let to = self.capture.settings.destination();
            eprintln!("warning: {to} does not answer, so the last captured requests are lost");
        }
    }
}

async fn run(capture: Arc<Capture>, store: StoreSection, stop: CancellationToken) {
    let (mut files, objects, mut said) = (VecDeque::new(), Objects::of(&store), None);
    let mark = store.mark.as_deref().unwrap_or_default();
    loop {
        for _ in 0..LOOKS_MAX {
            if timeout(LOOK, stop.cancelled()).await.is_ok()
                || lock(&capture.waiting).bytes >= FILE_BYTES
            {
                break;
            }
        }
        let is_last = stop.is_cancelled();
        let exchanges = std::mem::take(&mut *lock(&capture.waiting)).exchanges;
        files.extend(files_of(&capture, exchanges, mark).await);
        let to = capture.settings.destination();
        let failure = write(&capture, &store.uri, &objects, &mut files).await.err();
        let failure = failure.map(|error| error.to_string());
        match (&failure, &said) {
            (Some(error), None) => eprintln!("warning: cannot write captured requests: {error}"),
            (None, Some(_)) => println!("captured requests are written to {to} again"),
            _ => {}
        }
        said = failure;
        let room = if is_last { 0 } else { UNWRITTEN_BYTES_MAX };
        while files.iter().map(|file| file.content.len()).sum::<usize>() > room {
            capture.lost.fetch_add(files.pop_front().map_or(0, |file| file.requests), Relaxed);
        }
        if is_last {
            return;
        }
    }
}

/// A file keeps its name, so writing it again after an error repeats no request.
async fn write(
    capture: &Capture,
    store_uri: &str,
    objects: &Objects,
    files: &mut VecDeque<File>,
) -> Result<(), StoreError> {
    while let Some(File { name, requests, content }) = files.front() {
        let uri = format!("{}/{name}", destination(&capture.settings, store_uri)?);
        objects.put(&uri, None, futures::stream::iter([Ok(content.clone())]).boxed()).await?;
        capture.written.fetch_add(*requests, Relaxed);
        files.pop_front();
    }
    Ok(())
}

/// The default place is for a store in a folder. A caller who does not know the store can leave it there.
fn destination(settings: &Settings, store_uri: &str) -> Result<String, StoreError> {
    let (Settings { uri, .. }, own) = (settings, split(store_uri).map(|(bucket, _)| bucket));
    let own = own.filter(|_| store_uri.starts_with("s3://"));
    if uri == Settings::URI && own.is_some_and(|own| !uri.starts_with(&format!("s3://{own}/"))) {
        return Err(StoreError::Address(format!(
            "the store is S3, where {uri} may be a stranger's: name another place with --capture-to"
        )));
    }
    Ok(settings.destination())
}

/// One file for each hour in which the requests were answered.
async fn files_of(capture: &Capture, mut exchanges: Vec<Exchange>, mark: &str) -> Vec<File> {
    let random = || u128::from(capture.random()) << 64 | u128::from(capture.random());
    let time = |ms: u64| DateTime::<Utc>::from_timestamp_millis(ms as i64).unwrap_or_default();
    let mut files = Vec::new();
    for hour in exchanges.chunk_by_mut(|a, b| a.time_ms / HOUR_MS == b.time_ms / HOUR_MS) {
        let first = time(hour[0].time_ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true);
        let (mut content, mut requests, mut second) = (Vec::new(), 0, (0, String::new()));
        for exchange in hour {
            if !(unpack(&mut exchange.input).await && unpack(&mut exchange.output).await) {
                capture.lost.fetch_add(1, Relaxed);
                continue;
            }
            if second.0 != exchange.time_ms / 1000 {
                let text =
                    time(exchange.time_ms).to_rfc3339_opts(chrono::SecondsFormat::Secs, true);
                second = (exchange.time_ms / 1000, text);
            }
            line::write(
                &mut content,
                &capture.settings,
                &std::mem::take(exchange),
                random(),
                &second.1,
            );
            requests += 1;
        }
        let id = marked_uuid(&String::from_utf8_lossy(&line::uuid(random())), mark);
        let name = name(&first, &id);
        files.extend((requests > 0).then(|| File { name, requests, content: content.into() }));
    }
    files
}

/// `yyyy/mm/dd/hh/MM-SS-mmm-ID.jsonl` for a time such as `2026-01-31T12:00:00.000Z`.
fn name(time: &str, id: &str) -> String {
    let parts: Vec<&str> = time.trim_end_matches('Z').split(['-', 'T', ':', '.']).collect();
    let (folders, file) = parts.split_at(parts.len().min(4));
    format!("{}/{}-{id}.jsonl", folders.join("/"), file.join("-"))
}

/// Decompresses a body. Returns whether it can be kept.
async fn unpack(content: &mut Content) -> bool {
    let Some(encoding) = content.encoding.take().filter(|_| !content.bytes.is_empty()) else {
        return true;
    };
    let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, encoding)]);
    let intake = Intake::new(BODY_BYTES_MAX as u64, 4 * BODY_BYTES_MAX as u64);
    let read = intake.read(&headers, Body::from(std::mem::take(&mut content.bytes))).await;
    read.map(|held| content.bytes = held.bytes).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_place_is_not_used_in_the_bucket_of_a_stranger() {
        let stores = ["file:///store", "s3://cohort/store", "s3://mine/store"];
        let allowed = |settings: Settings| stores.map(|it| destination(&settings, it).is_ok());
        assert_eq!(allowed(Settings::default()), [true, true, false]);
        assert_eq!(allowed(Settings { uri: "s3://logs".into(), ..Settings::default() }), [true; 3]);
    }

    #[tokio::test]
    async fn requests_wait_for_a_store_that_fails_and_land_in_the_folders_of_their_hours() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = StoreSection { uri, ..StoreSection::default() };
        let capture = Capture::new(Settings { folder: "e/v".into(), ..Settings::default() });
        let at = |time_ms| Exchange { time_ms, ..Exchange::default() };
        let exchanges = [HOUR_MS - 2, HOUR_MS - 1, HOUR_MS].map(at).into();
        let mut files = VecDeque::from(files_of(&capture, exchanges, "").await);
        let names = Vec::from_iter(files.iter().map(|file| file.name.clone()));
        assert!(names[0].starts_with("1970/01/01/00/59-59-998-"), "{names:?}");
        assert!(names[1].starts_with("1970/01/01/01/00-00-000-"), "{names:?}");

        let obstacle = folder.path().join("buckets/cohort/capture");
        std::fs::create_dir_all(obstacle.with_file_name("")).expect("created");
        std::fs::write(&obstacle, "").expect("written");
        let objects = Objects::of(&store);
        write(&capture, &store.uri, &objects, &mut files).await.expect_err("a file is in the way");
        std::fs::remove_file(&obstacle).expect("removed");
        write(&capture, &store.uri, &objects, &mut files).await.expect("written");
        let read = |name: &String| std::fs::read_to_string(obstacle.join("e/v").join(name));
        let lines = names.iter().map(|name| read(name).expect("there").lines().count());
        assert_eq!(Vec::from_iter(lines), [2, 1]);
        assert_eq!(capture.take_interval()["capture:written"], 3.0);
    }
}
