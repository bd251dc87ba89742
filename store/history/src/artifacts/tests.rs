use api::config::StoreSection;
use futures::{StreamExt, stream};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use tempfile::TempDir;

use super::*;

fn create_artifacts(is_encrypted: bool) -> (TempDir, ArtifactStore) {
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = StoreSection::default();
    if is_encrypted {
        config.encryption.key_file = folder.path().join("key");
        std::fs::write(&config.encryption.key_file, "5a".repeat(32)).expect("written");
    }

    let uri = format!("file://{}/store", folder.path().display());
    let store = Store::open(&config, &uri).expect("opens");
    (folder, ArtifactStore::for_run(&store, &"run".parse().expect("a name")))
}

async fn write(artifacts: &ArtifactStore, path: &str, content: &[u8]) -> Result<(), ArtifactError> {
    let pieces: Vec<_> = content.chunks(700_001).map(Bytes::copy_from_slice).map(Ok).collect();
    artifacts.write(path, None, stream::iter(pieces)).await
}

async fn read(artifacts: &ArtifactStore, path: &str, range: std::ops::Range<u64>) -> Vec<u8> {
    let file = artifacts.open(path).await.expect(path);
    file.read(range).try_collect::<Vec<_>>().await.expect("read").concat()
}

async fn list_paths(artifacts: &ArtifactStore, folder: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut after = None;
    loop {
        let page = artifacts.list(folder, after.as_deref(), 16).await.expect("listed");
        paths.extend(page.entries.into_iter().map(|entry| entry.path));
        after = page.next_cursor;
        if after.is_none() {
            return paths;
        }
    }
}

#[tokio::test]
async fn arbitrary_names_round_trip() {
    let (_folder, artifacts) = create_artifacts(false);
    let pieces =
        ["a", "1", "#", "%", "%2F", "%2e", ".", " ", "\n", "\0", "\\", "?", "é", "|", "\"", ":"];
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut names = std::collections::BTreeSet::from(["x#1".to_owned()]);
    while names.len() < 60 {
        let length = 1 + rng.next_u32() % 4;
        let name: String = (0..length).map(|_| pieces[rng.next_u32() as usize % 16]).collect();
        names.extend((name != "." && name != "..").then_some(name));
    }

    for name in &names {
        write(&artifacts, name, name.as_bytes()).await.expect(name);
    }

    assert_eq!(list_paths(&artifacts, "").await, Vec::from_iter(names.clone()));
    for name in &names {
        assert_eq!(read(&artifacts, name, 0..u64::MAX).await, name.as_bytes());
        // The `content-disposition` header must be printable ASCII.
        assert!(download_headers(name)[1].1.bytes().all(|byte| (32..127).contains(&byte)));
    }
}

#[tokio::test]
async fn paths_cannot_escape_the_run_or_conflict() {
    let (_folder, artifacts) = create_artifacts(false);
    write(&artifacts, "a/b/c", b"").await.expect("written");

    for path in ["../x", "a/../../x", "/x", "", ".", "a", "a/b/c/d/e", &"x".repeat(241)] {
        let result = write(&artifacts, path, b"1").await;
        assert!(matches!(result, Err(ArtifactError::Invalid(_))), "{path}: {result:?}");
    }
    for path in ["a", "a/b/c/d", "b", &"x".repeat(300)] {
        assert!(matches!(artifacts.open(path).await, Err(ArtifactError::NotFound(_))), "{path}");
    }

    assert_eq!(list_paths(&artifacts, "./a/").await, ["a/b"]);
    assert!(list_paths(&artifacts, "a/b/c").await.is_empty());
    assert!(list_paths(&artifacts, "a/b/c/d").await.is_empty());

    artifacts.delete("a").await.expect("deleted");
    write(&artifacts, "a", b"1").await.expect("the name is free again");
    artifacts.delete("").await.expect("deleted");
    assert!(list_paths(&artifacts, "").await.is_empty());
}

#[tokio::test]
async fn large_file_is_encrypted_and_replaced_atomically() {
    let (folder, artifacts) = create_artifacts(true);
    let content = b"thirteen byte".repeat(1_400_000);
    write(&artifacts, "large", &content).await.expect("written");
    let stored_bytes = std::fs::read(folder.path().join("store/jobs/run/artifacts/large"));
    assert!(store::is_encrypted(&stored_bytes.expect("a file")));

    let truncated_upload =
        stream::iter([Ok(Bytes::from(content.clone())), Err("truncated".to_owned())]);
    assert!(matches!(
        artifacts.write("large", None, truncated_upload).await,
        Err(ArtifactError::Invalid(_))
    ));
    assert!(read(&artifacts, "large", 5..u64::MAX).await == content[5..]);

    // Replacing a file during a download makes the download fail.
    let (_folder, artifacts) = create_artifacts(false);
    write(&artifacts, "last", &content[..5 << 20]).await.expect("written");
    let mut download = artifacts.open("last").await.expect("found").read(0..u64::MAX);
    download.next().await.expect("a piece").expect("read");
    write(&artifacts, "last", &content[1..=5 << 20]).await.expect("replaced");
    assert!(download.next().await.expect("a piece").is_err());
}
