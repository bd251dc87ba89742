use std::ops::Range;

use api::config::StoreSection;
use api::protocol::session::LogStream;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use tempfile::TempDir;

use super::merge::{FULL_BYTES, choose};
use super::*;

const FOLDER: &str = "jobs/job/logs/g1/r0";

fn open(folder: &TempDir) -> Store {
    let uri = format!("file://{}", folder.path().display());
    Store::open(&StoreSection::default(), &uri).expect("opens")
}

/// Writes a chunk whose lines have texts of this length.
async fn upload(store: &Store, numbers: Range<u64>, length: usize) {
    let key = File { first: numbers.start, merged: None }.key(FOLDER);
    let json = |sequence| {
        let (stream, text) = (LogStream::Stdout, "x".repeat(length));
        let line = LogLine { sequence, time_ms: sequence, stream, text };
        serde_json::to_string(&line).expect("JSON") + "\n"
    };
    let bytes = zstd::encode_all(numbers.map(json).collect::<String>().as_bytes(), 1);
    store.put(&key, bytes.expect("compressed").into()).await.expect("written");
}

/// The numbers of the lines in the files that count, and the number of all objects.
async fn stored(store: &Store) -> (Vec<u64>, usize) {
    let Listing { files, replaced } = Listing::read(store, FOLDER).await.expect("listed");
    let mut numbers = Vec::new();
    for file in &files {
        let bytes = store.get(&file.key(FOLDER)).await.expect("read");
        for frame in Frame::split(*file, bytes).expect("frames") {
            let lines = frame.lines(usize::MAX).unwrap_or_default();
            assert!(lines.first().is_none_or(|line| line.sequence == frame.first));
            numbers.extend(lines.iter().map(|line| line.sequence));
        }
    }
    (numbers, files.len() + replaced.len())
}

#[tokio::test]
async fn a_merge_that_is_cut_off_loses_and_repeats_no_line() {
    let folder = tempfile::tempdir().expect("a folder");
    let (store, mut rng) = (open(&folder), ChaCha8Rng::seed_from_u64(1));
    let (mut end, mut former) = (0, Vec::new());
    for _ in 0..12 {
        for _ in 0..=rng.next_u32() % 5 {
            let first = end;
            end += 1 + rng.next_u64() % 9;
            upload(&store, first..end, 10).await;
        }
        for object in store.list(FOLDER).await.expect("listed") {
            former.push((store.get(&object.key).await.expect("read"), object.key));
        }
        merge(&store, FOLDER, u64::MAX, false).await.expect("merged");
        // As if their deletion had not happened, or their write had arrived late.
        for (bytes, key) in former.iter().filter(|_| rng.next_u32() % 10 == 0) {
            store.put(key, bytes.clone()).await.expect("written");
        }
        assert_eq!(stored(&store).await.0, Vec::from_iter(0..end));
    }
    merge(&store, FOLDER, u64::MAX, true).await.expect("merged");
    assert_eq!(stored(&store).await, (Vec::from_iter(0..end), 2));
}

#[tokio::test]
async fn overlaps_are_removed_and_a_damaged_chunk_stays() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    for numbers in [0..5, 2..4, 4..7, 8..9, 9..10, 10..11] {
        upload(&store, numbers, 10).await;
    }
    let damaged = File { first: 7, merged: None }.key(FOLDER);
    store.put(&damaged, "no zstd".into()).await.expect("written");
    for _ in 0..2 {
        merge(&store, FOLDER, u64::MAX, true).await.expect("merged");
        assert_eq!(stored(&store).await, (Vec::from_iter((0..7).chain(8..11)), 4));
    }
    assert_eq!(store.get(&damaged).await.expect("it is there"), "no zstd");
}

#[tokio::test]
async fn a_merged_file_hides_no_chunk_that_it_lacks() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    for first in (0..10).filter(|first| *first != 3) {
        upload(&store, first..first + 1, 10).await;
    }
    // The listing has missed one, and the last three were uploaded after the merge had begun.
    merge(&store, FOLDER, 7, false).await.expect("merged");
    upload(&store, 3..4, 10).await;
    assert_eq!(stored(&store).await, (Vec::from_iter(0..10), 7));
}

#[tokio::test]
async fn a_large_log_becomes_files_of_limited_size() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    for chunk in 0..20 {
        upload(&store, 32 * chunk..32 * (chunk + 1), 8 << 10).await;
    }
    merge(&store, FOLDER, u64::MAX, true).await.expect("merged");
    assert_eq!(stored(&store).await, (Vec::from_iter(0..640), 3));
    let full = Listing::read(&store, FOLDER).await.expect("listed").files[0];
    let bytes = store.get(&full.key(FOLDER)).await.expect("read");
    assert_eq!(Frame::split(full, bytes.clone()).map(|frames| frames.len()).ok(), Some(16));
    assert!(Frame::split(full, bytes.slice(..bytes.len() - 1)).is_err());
}

/// A chunk comes every five seconds, and a line has 150 bytes.
#[test]
fn the_log_of_eight_ranks_and_two_days_has_at_most_2000_objects() {
    for lines in [1, 10, 150] {
        let (mut files, mut most, mut written) = (Vec::<File>::new(), 0, 0);
        for chunk in 0..2 * 17_280 {
            files.push(File { first: chunk * lines, merged: None });
            most = most.max(files.len());
            if (chunk + 1) % MERGED_CHUNKS_MIN as u64 == 0 {
                let newest = files.len() - 1;
                let start = newest - choose(&files, false).len();
                let (mut first, mut merged) = (files[start].first, Vec::new());
                for next in &files[start + 1..] {
                    let (end, bytes) = (next.first, 150 * (next.first - first));
                    if bytes >= FULL_BYTES || *next == files[newest] {
                        merged.push(File { first, merged: Some(Merged { end, bytes }) });
                        (first, written) = (end, written + bytes);
                    }
                }
                files.splice(start..newest, merged);
            }
        }
        assert!(8 * most <= 2_000, "{most} objects with {lines} lines in each chunk");
        assert!(written < 15 * 150 * lines * 2 * 17_280, "{written} bytes were written again");
    }
}

#[test]
fn only_names_of_files_are_parsed() {
    let merged = File { first: 3, merged: Some(Merged { end: 9, bytes: 70 }) };
    for file in [merged, File { first: u64::MAX, merged: None }] {
        assert_eq!(File::parse(&file.name()), Some(file));
    }
    for name in ["", "1-2", "2-2-9", "1-2-3-4", "-1", "a", "0/1"] {
        assert_eq!(File::parse(&format!("{name}{SUFFIX}")), None, "{name}");
    }
}
