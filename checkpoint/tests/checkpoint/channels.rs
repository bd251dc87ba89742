//! Data channels in S3 buckets: any key can be downloaded or is a clear error, a host downloads every
//! object once, and an interrupted download continues.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::support::runtime;
use crate::support::server::{Behaviour, Server, moto, section, unique};
use store::{Bucket, Progress, StoreError};
use tokio::runtime::Runtime;

/// Bytes per request of a download.
const PIECE: usize = 4 << 20;

fn download(
    runtime: &Runtime,
    bucket: &Bucket,
    key: &str,
    to: &Path,
) -> Result<PathBuf, StoreError> {
    runtime.block_on(bucket.download(key, to, &mut |_| ()))
}

/// The content of every file below a folder, by its path there.
fn files(folder: &Path) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
        let name = entry.file_name().into_string().expect("UTF-8");
        if entry.path().is_dir() {
            let below = files(&entry.path());
            found.extend(below.into_iter().map(|(path, text)| (format!("{name}/{path}"), text)));
        } else {
            found.insert(name, std::fs::read_to_string(entry.path()).expect("text"));
        }
    }
    found
}

fn server(runtime: &Runtime) -> (Server, Bucket) {
    let server = Server::start(runtime, &[], Behaviour::Work);
    let bucket = Bucket::open(&section(&server.endpoint), "bucket").expect("opens");
    (server, bucket)
}

/// A key as part of an address.
fn encoded(key: &str) -> String {
    let keep = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte);
    let one = |byte| if keep(byte) { char::from(byte).into() } else { format!("%{byte:02X}") };
    key.bytes().map(one).collect()
}

#[test]
fn objects_with_any_key_are_downloaded() {
    let runtime = runtime();
    let name = unique("odd");
    let Some(section) = moto(&runtime, &name) else { return };
    let client = reqwest::Client::new();
    let put = |key: &str, content: &str| {
        let address = format!("{}/{name}/{}", section.s3.endpoint, encoded(key));
        let sent = client.put(address).body(content.to_owned()).send();
        assert!(runtime.block_on(sent).expect("an answer").status().is_success(), "{key}");
    };
    let long = "l".repeat(300) + ".csv";
    let kept = [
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
    let renamed = ["a//b", "/lead", "train", long.as_str()];
    for key in kept.iter().chain(&renamed).chain(&["train/1"]) {
        put(&format!("data/{key}"), key);
    }
    for folder in ["data/", "data/train/", "data/empty/"] {
        put(folder, "");
    }
    let bucket = Bucket::open(&section, &name).expect("opens");
    let folder = tempfile::tempdir().expect("a folder");
    let copied = download(&runtime, &bucket, "data", folder.path()).expect("copies");
    assert_eq!(copied.file_name().expect("a name"), "data");
    assert!(copied.join("empty").is_dir());
    let found = files(&copied);
    for key in kept.iter().chain(&["train/1"]) {
        assert_eq!(found.get(*key).map(String::as_str), Some(*key), "{found:?}");
    }
    for key in renamed {
        let path = found.iter().find(|(_, content)| *content == key).map(|(path, _)| path);
        assert!(path.is_some_and(|path| path != key), "{key}: {found:?}");
    }
    assert_eq!(found.len(), kept.len() + renamed.len() + 1, "{found:?}");

    // A single object.
    for key in ["data/a%20b", "data/a?b=c&d", "data//lead", "data/ü.csv"] {
        let copied = download(&runtime, &bucket, key, folder.path()).expect("copies");
        let content = std::fs::read_to_string(&copied).expect("there");
        assert_eq!(format!("data/{content}"), key);
        assert!(key.ends_with(copied.file_name().and_then(|name| name.to_str()).expect("a name")));
    }
    let error = |key: &str| {
        let error = download(&runtime, &bucket, key, folder.path()).expect_err(key);
        assert!(!error.is_retryable() && !error.to_string().contains('\n'), "{error}");
        error.to_string()
    };
    assert!(error("data/train").contains("write `data/train/` for the folder"));
    for none in ["data/trian", "data/empty", "data/empty/"] {
        assert!(error(none).contains(&format!("`{none}` is not in bucket")), "{none}");
    }
    let none = Bucket::open(&section, "not-there").expect("opens");
    let none = download(&runtime, &none, "data", folder.path()).expect_err("no bucket");
    assert!(matches!(none, StoreError::NoBucket(_)), "{none:?}");
}

#[test]
fn keys_that_cannot_be_requested_are_an_error() {
    let runtime = runtime();
    let (server, bucket) = server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    server.put("data/1", b"one");
    server.put("data/x/../../2", b"two");
    let error = download(&runtime, &bucket, "data", folder.path()).expect_err("refused");
    assert!(error.to_string().starts_with("`data/x/../../2` in bucket `bucket`"), "{error}");
    assert!(error.to_string().ends_with("copy the object to another"), "{error}");
}

#[test]
fn only_changed_objects_are_downloaded_again() {
    let runtime = runtime();
    let (server, bucket) = server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    for (key, content) in [("data/1", "one"), ("data/2", "two"), ("data/3", "three")] {
        server.put(key, content.as_bytes());
    }
    let reads = || {
        let mut requests = server.take_requests();
        requests.retain(|request| request.starts_with("GET /bucket/"));
        requests
    };
    let first = download(&runtime, &bucket, "data", folder.path()).expect("copies");
    assert_eq!(reads(), ["GET /bucket/data/1", "GET /bucket/data/2", "GET /bucket/data/3"]);
    assert_eq!(download(&runtime, &bucket, "data", folder.path()), Ok(first.clone()));
    assert_eq!(reads(), [""; 0]);
    server.put("data/2", b"TWO");
    let second = download(&runtime, &bucket, "data", folder.path()).expect("copies");
    assert_eq!(reads(), ["GET /bucket/data/2"]);
    let content = |folder: &Path| files(folder).into_values().collect::<Vec<_>>();
    assert_eq!(content(&second), ["one", "TWO", "three"]);
    assert_eq!(content(&first), ["one", "two", "three"], "this process may still read it");
}

#[test]
fn the_ranks_of_a_host_download_once() {
    let runtime = runtime();
    let (server, bucket) = server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    for index in 0..200 {
        server.put(&format!("data/{index}"), &[b'x'; 100]);
    }
    let copied: Vec<PathBuf> = std::thread::scope(|scope| {
        let rank = || {
            download(&crate::support::runtime(), &bucket, "data/", folder.path()).expect("copies")
        };
        let ranks: Vec<_> = (0..4).map(|_| scope.spawn(rank)).collect();
        ranks.into_iter().map(|rank| rank.join().expect("no panic")).collect()
    });
    assert!(copied.iter().all(|path| *path == copied[0]), "{copied:?}");
    let requests = server.take_requests();
    let reads = requests.iter().filter(|request| request.starts_with("GET /bucket/")).count();
    assert_eq!(reads, 200);
}

#[test]
fn an_interrupted_download_continues() {
    let runtime = runtime();
    let (server, bucket) = server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    let content: Vec<u8> = (0..3 * PIECE + 5).map(|i| (i * 31 % 251) as u8).collect();
    server.put("large.bin", &content);
    server.behave(Behaviour::RefuseFrom(2 * PIECE));
    let error = download(&runtime, &bucket, "large.bin", folder.path()).expect_err("refused");
    assert!(matches!(error, StoreError::Denied { .. }), "{error:?}");
    server.take_requests();

    server.behave(Behaviour::Work);
    // Requests are repeated if the server is busy or closes the connection.
    let (work, busy) = (Behaviour::Work, Behaviour::Answer(503, "SlowDown"));
    server.expect(&[busy, work, work, busy, Behaviour::BreakOff]);
    let mut told = Vec::new();
    let mut tell = |progress| told.push(progress);
    let copied = runtime.block_on(bucket.download("large.bin", folder.path(), &mut tell));
    let copied = copied.expect("copies");
    assert!(std::fs::read(copied).expect("there") == content);
    let requests = server.take_requests();
    let ranges_of = |request: &String| Some(request.split_once("bytes=")?.1.to_owned());
    let mut reads: Vec<String> = requests.iter().filter_map(ranges_of).collect();
    assert_eq!(reads.len(), 4, "two are repeated: {reads:?}");
    reads.dedup();
    // Sorted as text.
    let ranges = [(3 * PIECE, 3 * PIECE + 4), (2 * PIECE, 3 * PIECE - 1)];
    assert_eq!(reads, ranges.map(|(start, end)| format!("{start}-{end}")));
    let of_bytes = content.len() as u64;
    let last = Progress::Fetching { objects: 1, of_objects: 1, bytes: of_bytes, of_bytes };
    assert_eq!(told.last(), Some(&last));
}

#[test]
fn a_channel_that_changes_while_it_is_read_is_noticed() {
    let runtime = runtime();
    let (server, bucket) = server(&runtime);
    let folder = tempfile::tempdir().expect("a folder");
    server.put("data/1", &vec![b'x'; 2 * PIECE]);
    server.behave(Behaviour::RefuseFrom(PIECE));
    download(&runtime, &bucket, "data/1", folder.path()).expect_err("half of it");
    // It changes after it was listed.
    let listed = runtime.block_on(bucket.list("data/")).expect("lists");
    server.put("data/1", &vec![b'y'; 2 * PIECE]);
    server.behave(Behaviour::Work);
    let error = runtime.block_on(bucket.read(&listed[0], 0..3)).expect_err("another");
    assert!(matches!(error, StoreError::Changed { .. }), "{error:?}");
    let copied = download(&runtime, &bucket, "data/1", folder.path()).expect("copies");
    assert!(std::fs::read(copied).expect("there") == vec![b'y'; 2 * PIECE], "halves of two");
}

#[test]
fn a_hundred_thousand_objects_are_listed() {
    let runtime = runtime();
    let (server, bucket) = server(&runtime);
    let key = |index: usize| format!("data/{:03}/{index:06}.txt", index % 100);
    for index in 0..100_000 {
        server.put(&key(index), b"");
    }
    let listed = runtime.block_on(bucket.list("data/")).expect("lists");
    assert_eq!(listed.len(), 100_000);
    assert!(listed.is_sorted() && listed[0].key == key(0) && listed[99_999].key == key(99_999));
    assert_eq!(server.requests(), 100, "pages");
}
