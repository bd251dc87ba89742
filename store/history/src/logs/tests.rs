use std::ops::Range;

use api::config::StoreSection;
use api::protocol::session::LogStream;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use tempfile::TempDir;

use super::merge::{FULL_FILE_BYTES, select_files};
use super::*;

const FOLDER: &str = "jobs/job/logs/g1/r0";

fn open_store(folder: &TempDir) -> Store {
    let uri = format!("file://{}", folder.path().display());
    Store::open(&StoreSection::default(), &uri).expect("opens")
}

/// Writes a chunk whose lines each have `length` characters.
async fn upload_chunk(store: &Store, numbers: Range<u64>, length: usize) {
    let key = LogFile { first_line: numbers.start, merged: None }.key(FOLDER);
    let json_line = |sequence| {
        let stream = LogStream::Stdout;
        let text = "x".repeat(length);
        let line = LogLine { sequence, time_ms: sequence, stream, text };
        serde_json::to_string(&line).expect("JSON") + "\n"
    };

    let bytes = zstd::encode_all(numbers.map(json_line).collect::<String>().as_bytes(), 1);
    store.put(&key, bytes.expect("compressed").into()).await.expect("written");
}

/// Returns the line numbers that a reader sees, and the total number of objects.
async fn read_stored(store: &Store) -> (Vec<u64>, usize) {
    let LogListing { files, superseded } = LogListing::read(store, FOLDER).await.expect("listed");
    let mut numbers = Vec::new();
    for file in &files {
        let bytes = store.get(&file.key(FOLDER)).await.expect("read");
        for frame in LogFrame::split(*file, bytes).expect("frames") {
            let lines = frame.read_lines(usize::MAX).unwrap_or_default();
            assert!(lines.first().is_none_or(|line| line.sequence == frame.first_line));
            numbers.extend(lines.iter().map(|line| line.sequence));
        }
    }
    (numbers, files.len() + superseded.len())
}

#[tokio::test]
async fn interrupted_merge_neither_loses_nor_duplicates_lines() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut end = 0;
    let mut earlier_objects = Vec::new();
    for _ in 0..12 {
        for _ in 0..=rng.next_u32() % 5 {
            let first = end;
            end += 1 + rng.next_u64() % 9;
            upload_chunk(&store, first..end, 10).await;
        }

        for object in store.list(FOLDER).await.expect("listed") {
            earlier_objects.push((store.get(&object.key).await.expect("read"), object.key));
        }
        merge(&store, FOLDER, u64::MAX, false).await.expect("merged");

        // Restore some old objects, as if their deletion had failed or their write had been
        // delayed.
        for (bytes, key) in earlier_objects.iter().filter(|_| rng.next_u32() % 10 == 0) {
            store.put(key, bytes.clone()).await.expect("written");
        }
        assert_eq!(read_stored(&store).await.0, Vec::from_iter(0..end));
    }

    merge(&store, FOLDER, u64::MAX, true).await.expect("merged");
    // Two objects remain: the merged file and the newest chunk.
    assert_eq!(read_stored(&store).await, (Vec::from_iter(0..end), 2));
}

#[tokio::test]
async fn overlaps_are_removed_and_a_damaged_chunk_stays() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    for numbers in [0..5, 2..4, 4..7, 8..9, 9..10, 10..11] {
        upload_chunk(&store, numbers, 10).await;
    }
    let damaged_key = LogFile { first_line: 7, merged: None }.key(FOLDER);
    store.put(&damaged_key, "no zstd".into()).await.expect("written");

    for _ in 0..2 {
        merge(&store, FOLDER, u64::MAX, true).await.expect("merged");
        // Four objects remain: two merged files, the damaged chunk between them, and the newest
        // chunk.
        assert_eq!(read_stored(&store).await, (Vec::from_iter((0..7).chain(8..11)), 4));
    }
    assert_eq!(store.get(&damaged_key).await.expect("it is there"), "no zstd");
}

#[tokio::test]
async fn merged_file_does_not_hide_a_chunk_it_missed() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    for first in (0..10).filter(|first| *first != 3) {
        upload_chunk(&store, first..first + 1, 10).await;
    }

    // The listing misses chunk 3, and the last three were uploaded after the merge started.
    merge(&store, FOLDER, 7, false).await.expect("merged");
    upload_chunk(&store, 3..4, 10).await;
    assert_eq!(read_stored(&store).await, (Vec::from_iter(0..10), 7));
}

#[tokio::test]
async fn a_large_log_becomes_files_of_limited_size() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    for chunk in 0..20 {
        upload_chunk(&store, 32 * chunk..32 * (chunk + 1), 8 << 10).await;
    }

    merge(&store, FOLDER, u64::MAX, true).await.expect("merged");
    assert_eq!(read_stored(&store).await, (Vec::from_iter(0..640), 3));

    let full_file = LogListing::read(&store, FOLDER).await.expect("listed").files[0];
    let bytes = store.get(&full_file.key(FOLDER)).await.expect("read");
    assert_eq!(LogFrame::split(full_file, bytes.clone()).map(|frames| frames.len()).ok(), Some(16));
    assert!(LogFrame::split(full_file, bytes.slice(..bytes.len() - 1)).is_err());
}

/// Assumes a chunk every five seconds (17,280 per day), and 150 bytes per line.
#[test]
fn the_log_of_eight_ranks_and_two_days_has_at_most_2000_objects() {
    for lines_per_chunk in [1, 10, 150] {
        let mut files = Vec::<LogFile>::new();
        let mut peak_files = 0;
        let mut rewritten_bytes = 0;
        for chunk in 0..2 * 17_280 {
            files.push(LogFile { first_line: chunk * lines_per_chunk, merged: None });
            peak_files = peak_files.max(files.len());
            if (chunk + 1) % MIN_CHUNKS_TO_MERGE as u64 == 0 {
                let newest = files.len() - 1;
                let start = newest - select_files(&files, false).len();
                let mut first = files[start].first_line;
                let mut merged = Vec::new();
                for next in &files[start + 1..] {
                    let end = next.first_line;
                    let bytes = 150 * (next.first_line - first);
                    if bytes >= FULL_FILE_BYTES || *next == files[newest] {
                        merged.push(LogFile {
                            first_line: first,
                            merged: Some(MergedRange { end_line: end, uncompressed_bytes: bytes }),
                        });
                        first = end;
                        rewritten_bytes += bytes;
                    }
                }
                files.splice(start..newest, merged);
            }
        }

        assert!(
            8 * peak_files <= 2_000,
            "{peak_files} objects with {lines_per_chunk} lines in each chunk"
        );
        // On average, each line is rewritten fewer than 15 times.
        assert!(
            rewritten_bytes < 15 * 150 * lines_per_chunk * 2 * 17_280,
            "{rewritten_bytes} bytes were written again"
        );
    }
}

#[test]
fn only_valid_file_names_are_parsed() {
    let merged = LogFile {
        first_line: 3,
        merged: Some(MergedRange { end_line: 9, uncompressed_bytes: 70 }),
    };
    for file in [merged, LogFile { first_line: u64::MAX, merged: None }] {
        assert_eq!(LogFile::parse(&file.name()), Some(file));
    }

    for name in ["", "1-2", "2-2-9", "1-2-3-4", "-1", "a", "0/1"] {
        assert_eq!(LogFile::parse(&format!("{name}{SUFFIX}")), None, "{name}");
    }
}
