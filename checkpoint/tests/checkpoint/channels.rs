//! Tests downloading data channels (a job's input data) from S3. Every key either downloads or
//! gives a clear error, a host downloads each object once, and interrupted downloads resume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::support::runtime;
use crate::support::server::{Behaviour, MockS3Server, create_moto_bucket, s3_config, unique_name};
use store::{BucketReader, DownloadProgress, StoreError};
use tokio::runtime::Runtime;

/// The size of each range request.
const DOWNLOAD_CHUNK_BYTES: usize = 4 << 20;

fn download(
    runtime: &Runtime,
    bucket: &BucketReader,
    key: &str,
    destination: &Path,
) -> Result<PathBuf, StoreError> {
    runtime.block_on(bucket.download(key, destination, &mut |_| ()))
}

/// Returns the contents of every file under a directory, keyed by relative path.
fn read_tree(folder: &Path) -> BTreeMap<String, String> {
    let mut contents = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
        let name = entry.file_name().into_string().expect("UTF-8");
        if entry.path().is_dir() {
            let nested = read_tree(&entry.path());
            contents
                .extend(nested.into_iter().map(|(path, text)| (format!("{name}/{path}"), text)));
        } else {
            contents.insert(name, std::fs::read_to_string(entry.path()).expect("text"));
        }
    }
    contents
}

fn start_server(runtime: &Runtime) -> (MockS3Server, BucketReader) {
    let server = MockS3Server::start(runtime, &[], Behaviour::Serve);
    let bucket = BucketReader::open(&s3_config(&server.endpoint), "bucket").expect("opens");
    (server, bucket)
}

/// Encodes a key for use in a URL.
fn percent_encode(key: &str) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte);
    let encode_byte =
        |byte| if is_unreserved(byte) { char::from(byte).into() } else { format!("%{byte:02X}") };
    key.bytes().map(encode_byte).collect()
}

#[test]
fn objects_with_any_key_are_downloaded() {
    let runtime = runtime();
    let bucket_name = unique_name("odd");
    let Some(store_config) = create_moto_bucket(&runtime, &bucket_name) else { return };
    let client = reqwest::Client::new();
    let put = |key: &str, content: &str| {
        let url = format!("{}/{bucket_name}/{}", store_config.s3.endpoint, percent_encode(key));
        let request = client.put(url).body(content.to_owned()).send();
        assert!(runtime.block_on(request).expect("an answer").status().is_success(), "{key}");
    };

    let long_name = "l".repeat(300) + ".csv";
    let verbatim_keys = [
        "_SUCCESS",
        ".DS_Store",
        "a b",
        "a%20b",
        "a+b",
        "100%",
        "a#b",
        "a?b=c&d",
        "ü.csv",
        "😀/1.png",
        "back\\slash",
        "\u{1}\u{7f}",
        "A.csv",
        "a.csv",
        "<\"'&>",
    ];
    // These keys cannot be used as local paths unchanged. `train` clashes with the folder of
    // `train/1`.
    let renamed_keys = ["a//b", "/lead", "train", long_name.as_str()];
    for key in verbatim_keys.iter().chain(&renamed_keys).chain(&["train/1"]) {
        put(&format!("data/{key}"), key);
    }
    for folder in ["data/", "data/train/", "data/empty/"] {
        put(folder, "");
    }

    let bucket = BucketReader::open(&store_config, &bucket_name).expect("opens");
    let dir = tempfile::tempdir().expect("a folder");
    let local_path = download(&runtime, &bucket, "data", dir.path()).expect("copies");
    assert_eq!(local_path.file_name().expect("a name"), "data");
    assert!(local_path.join("empty").is_dir());

    let contents = read_tree(&local_path);
    for key in verbatim_keys.iter().chain(&["train/1"]) {
        assert_eq!(contents.get(*key).map(String::as_str), Some(*key), "{contents:?}");
    }
    for key in renamed_keys {
        let path = contents.iter().find(|(_, content)| *content == key).map(|(path, _)| path);
        assert!(path.is_some_and(|path| path != key), "{key}: {contents:?}");
    }
    assert_eq!(contents.len(), verbatim_keys.len() + renamed_keys.len() + 1, "{contents:?}");

    // Download single objects.
    for key in ["data/a%20b", "data/a?b=c&d", "data//lead", "data/ü.csv"] {
        let local_path = download(&runtime, &bucket, key, dir.path()).expect("copies");
        let content = std::fs::read_to_string(&local_path).expect("there");
        assert_eq!(format!("data/{content}"), key);
        assert!(
            key.ends_with(local_path.file_name().and_then(|name| name.to_str()).expect("a name"))
        );
    }

    let download_error = |key: &str| {
        let error = download(&runtime, &bucket, key, dir.path()).expect_err(key);
        assert!(!error.is_retryable() && !error.to_string().contains('\n'), "{error}");
        error.to_string()
    };
    assert!(download_error("data/train").contains("write `data/train/` for the folder"));
    for missing_key in ["data/trian", "data/empty", "data/empty/"] {
        assert!(
            download_error(missing_key).contains(&format!("`{missing_key}` is not in bucket")),
            "{missing_key}"
        );
    }

    let missing_bucket = BucketReader::open(&store_config, "not-there").expect("opens");
    let bucket_error =
        download(&runtime, &missing_bucket, "data", dir.path()).expect_err("no bucket");
    assert!(matches!(bucket_error, StoreError::NoBucket(_)), "{bucket_error:?}");
}

#[test]
fn keys_that_cannot_be_requested_are_an_error() {
    let runtime = runtime();
    let (server, bucket) = start_server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    server.put("data/1", b"one");
    server.put("data/x/../../2", b"two");

    let error = download(&runtime, &bucket, "data", folder.path()).expect_err("refused");
    assert!(error.to_string().starts_with("`data/x/../../2` in bucket `bucket`"), "{error}");
    assert!(error.to_string().ends_with("copy the object to another key"), "{error}");
}

#[test]
fn only_changed_objects_are_downloaded_again() {
    let runtime = runtime();
    let (server, bucket) = start_server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    for (key, content) in [("data/1", "one"), ("data/2", "two"), ("data/3", "three")] {
        server.put(key, content.as_bytes());
    }
    let take_object_reads = || {
        let mut requests = server.take_requests();
        requests.retain(|request| request.starts_with("GET /bucket/"));
        requests
    };

    let first = download(&runtime, &bucket, "data", folder.path()).expect("copies");
    assert_eq!(
        take_object_reads(),
        ["GET /bucket/data/1", "GET /bucket/data/2", "GET /bucket/data/3"]
    );
    assert_eq!(download(&runtime, &bucket, "data", folder.path()), Ok(first.clone()));
    assert_eq!(take_object_reads(), [""; 0]);

    server.put("data/2", b"TWO");
    let second = download(&runtime, &bucket, "data", folder.path()).expect("copies");
    assert_eq!(take_object_reads(), ["GET /bucket/data/2"]);
    let content = |folder: &Path| read_tree(folder).into_values().collect::<Vec<_>>();
    assert_eq!(content(&second), ["one", "TWO", "three"]);
    assert_eq!(content(&first), ["one", "two", "three"], "this process may still read it");
}

#[test]
fn the_ranks_of_a_host_download_once() {
    let runtime = runtime();
    let (server, bucket) = start_server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    for index in 0..200 {
        server.put(&format!("data/{index}"), &[b'x'; 100]);
    }

    let local_paths: Vec<PathBuf> = std::thread::scope(|scope| {
        let run_rank = || {
            download(&crate::support::runtime(), &bucket, "data/", folder.path()).expect("copies")
        };
        let ranks: Vec<_> = (0..4).map(|_| scope.spawn(run_rank)).collect();
        ranks.into_iter().map(|rank| rank.join().expect("no panic")).collect()
    });

    assert!(local_paths.iter().all(|path| *path == local_paths[0]), "{local_paths:?}");
    let requests = server.take_requests();
    let reads = requests.iter().filter(|request| request.starts_with("GET /bucket/")).count();
    assert_eq!(reads, 200);
}

#[test]
fn interrupted_download_resumes() {
    let runtime = runtime();
    let (server, bucket) = start_server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    let content: Vec<u8> =
        (0..3 * DOWNLOAD_CHUNK_BYTES + 5).map(|i| (i * 31 % 251) as u8).collect();
    server.put("large.bin", &content);
    server.set_default_behaviour(Behaviour::DenyRangesFrom(2 * DOWNLOAD_CHUNK_BYTES));
    let error = download(&runtime, &bucket, "large.bin", folder.path()).expect_err("refused");
    assert!(matches!(error, StoreError::Denied { .. }), "{error:?}");
    server.take_requests();

    server.set_default_behaviour(Behaviour::Serve);
    // Requests are retried if the server is busy or closes the connection.
    let succeed = Behaviour::Serve;
    let busy = Behaviour::ReturnError(503, "SlowDown");
    server.enqueue(&[busy, succeed, succeed, busy, Behaviour::DropConnection]);
    let mut progress_events = Vec::new();
    let mut on_progress = |progress| progress_events.push(progress);
    let local_path =
        runtime.block_on(bucket.download("large.bin", folder.path(), &mut on_progress));
    let local_path = local_path.expect("copies");
    assert!(std::fs::read(local_path).expect("there") == content);

    let requests = server.take_requests();
    let requested_range = |request: &String| Some(request.split_once("bytes=")?.1.to_owned());
    let mut reads: Vec<String> = requests.iter().filter_map(requested_range).collect();
    assert_eq!(reads.len(), 4, "two are repeated: {reads:?}");
    reads.dedup();
    // Only the last two chunks are fetched. The mock server sorts requests as strings, which puts
    // the later range first.
    let ranges = [
        (3 * DOWNLOAD_CHUNK_BYTES, 3 * DOWNLOAD_CHUNK_BYTES + 4),
        (2 * DOWNLOAD_CHUNK_BYTES, 3 * DOWNLOAD_CHUNK_BYTES - 1),
    ];
    assert_eq!(reads, ranges.map(|(start, end)| format!("{start}-{end}")));

    let total_bytes = content.len() as u64;
    let last = DownloadProgress::Fetching {
        objects: 1,
        total_objects: 1,
        bytes: total_bytes,
        total_bytes,
    };
    assert_eq!(progress_events.last(), Some(&last));
}

#[test]
fn object_modified_during_a_read_is_detected() {
    let runtime = runtime();
    let (server, bucket) = start_server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    server.put("data/1", &vec![b'x'; 2 * DOWNLOAD_CHUNK_BYTES]);
    server.set_default_behaviour(Behaviour::DenyRangesFrom(DOWNLOAD_CHUNK_BYTES));
    download(&runtime, &bucket, "data/1", folder.path()).expect_err("half of it");

    // Modify the object after listing it.
    let objects = runtime.block_on(bucket.list("data/")).expect("lists");
    server.put("data/1", &vec![b'y'; 2 * DOWNLOAD_CHUNK_BYTES]);
    server.set_default_behaviour(Behaviour::Serve);
    let error = runtime.block_on(bucket.read(&objects[0], 0..3)).expect_err("another");
    assert!(matches!(error, StoreError::Changed { .. }), "{error:?}");

    let local_path = download(&runtime, &bucket, "data/1", folder.path()).expect("copies");
    assert!(
        std::fs::read(local_path).expect("there") == vec![b'y'; 2 * DOWNLOAD_CHUNK_BYTES],
        "halves of two"
    );
}

#[test]
fn a_hundred_thousand_objects_are_listed() {
    let runtime = runtime();
    let (server, bucket) = start_server(&runtime);
    let key = |index: usize| format!("data/{:03}/{index:06}.txt", index % 100);
    for index in 0..100_000 {
        server.put(&key(index), b"");
    }

    let objects = runtime.block_on(bucket.list("data/")).expect("lists");
    assert_eq!(objects.len(), 100_000);
    assert!(objects.is_sorted() && objects[0].key == key(0) && objects[99_999].key == key(99_999));
    assert_eq!(server.request_count(), 100, "pages");
}
