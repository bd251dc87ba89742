use api::config::StoreSection;
use futures::{StreamExt, stream};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use tempfile::TempDir;

use super::*;

fn artifacts(is_encrypted: bool) -> (TempDir, Artifacts) {
    let folder = tempfile::tempdir().expect("a folder");
    let mut section = StoreSection::default();
    if is_encrypted {
        section.encryption.key_file = folder.path().join("key");
        std::fs::write(&section.encryption.key_file, "5a".repeat(32)).expect("written");
    }
    let uri = format!("file://{}/store", folder.path().display());
    let store = Store::open(&section, &uri).expect("opens");
    (folder, Artifacts::of_run(&store, &"run".parse().expect("a name")))
}

async fn write(artifacts: &Artifacts, path: &str, content: &[u8]) -> Result<(), ArtifactError> {
    let pieces: Vec<_> = content.chunks(700_001).map(Bytes::copy_from_slice).map(Ok).collect();
    artifacts.write(path, None, stream::iter(pieces)).await
}

async fn read(artifacts: &Artifacts, path: &str, range: std::ops::Range<u64>) -> Vec<u8> {
    let file = artifacts.open(path).await.expect(path);
    file.read(range).try_collect::<Vec<_>>().await.expect("read").concat()
}

async fn paths(artifacts: &Artifacts, folder: &str) -> Vec<String> {
    let (mut paths, mut after) = (Vec::new(), None);
    loop {
        let page = artifacts.list(folder, after.as_deref(), 16).await.expect("listed");
        paths.extend(page.entries.into_iter().map(|entry| entry.path));
        after = page.next;
        if after.is_none() {
            return paths;
        }
    }
}

#[tokio::test]
async fn any_name_stays_a_name() {
    let (_folder, artifacts) = artifacts(false);
    let pieces =
        ["a", "1", "#", "%", "%2F", "%2e", ".", " ", "\n", "\0", "\\", "?", "é", "|", "\"", ":"];
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut names = std::collections::BTreeSet::from(["x#1".to_owned()]);
    while names.len() < 60 {
        let length = 1 + random.next_u32() % 4;
        let name: String = (0..length).map(|_| pieces[random.next_u32() as usize % 16]).collect();
        names.extend((name != "." && name != "..").then_some(name));
    }
    for name in &names {
        write(&artifacts, name, name.as_bytes()).await.expect(name);
    }
    assert_eq!(paths(&artifacts, "").await, Vec::from_iter(names.clone()));
    for name in &names {
        assert_eq!(read(&artifacts, name, 0..u64::MAX).await, name.as_bytes());
        assert!(download_headers(name)[1].1.bytes().all(|byte| (32..127).contains(&byte)));
    }
}

#[tokio::test]
async fn a_path_is_a_file_or_a_folder_of_the_run() {
    let (_folder, artifacts) = artifacts(false);
    write(&artifacts, "a/b/c", b"").await.expect("written");
    for path in ["../x", "a/../../x", "/x", "", ".", "a", "a/b/c/d/e", &"x".repeat(241)] {
        let refused = write(&artifacts, path, b"1").await;
        assert!(matches!(refused, Err(ArtifactError::Invalid(_))), "{path}: {refused:?}");
    }
    for path in ["a", "a/b/c/d", "b", &"x".repeat(300)] {
        assert!(matches!(artifacts.open(path).await, Err(ArtifactError::NotFound(_))), "{path}");
    }
    assert_eq!(paths(&artifacts, "./a/").await, ["a/b"]);
    assert!(paths(&artifacts, "a/b/c").await.is_empty());
    assert!(paths(&artifacts, "a/b/c/d").await.is_empty());
    artifacts.delete("a").await.expect("deleted");
    write(&artifacts, "a", b"1").await.expect("the name is free again");
    artifacts.delete("").await.expect("deleted");
    assert!(paths(&artifacts, "").await.is_empty());
}

#[tokio::test]
async fn a_large_file_is_encrypted_and_read_whole_or_not_at_all() {
    let (folder, artifacts) = artifacts(true);
    let content = b"thirteen byte".repeat(1_400_000);
    write(&artifacts, "large", &content).await.expect("written");
    let stored = std::fs::read(folder.path().join("store/jobs/run/artifacts/large"));
    assert!(store::is_encrypted(&stored.expect("a file")));
    let cut = stream::iter([Ok(Bytes::from(content.clone())), Err("cut off".to_owned())]);
    assert!(matches!(artifacts.write("large", None, cut).await, Err(ArtifactError::Invalid(_))));
    assert!(read(&artifacts, "large", 5..u64::MAX).await == content[5..]);

    let (_folder, artifacts) = self::artifacts(false);
    write(&artifacts, "last", &content[..5 << 20]).await.expect("written");
    let mut reading = artifacts.open("last").await.expect("found").read(0..u64::MAX);
    reading.next().await.expect("a piece").expect("read");
    write(&artifacts, "last", &content[1..=5 << 20]).await.expect("replaced");
    assert!(reading.next().await.expect("a piece").is_err());
}
