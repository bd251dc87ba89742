//! Tests for folder trees.

use super::*;

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(work)
}

fn open_store(folder: &Path) -> Store {
    let uri = format!("file://{}", folder.join("store").display());
    Store::open(&Default::default(), &uri).expect("opens")
}

#[test]
fn changes_since_returns_only_new_and_modified_files() {
    let tree = |files: &[(&str, &str)]| {
        let file = |key: &str| StoredFile { key: key.into(), bytes: 1, modified_ns: 1, mode: 0 };
        let entry = |(path, key): &(&str, &str)| (path.to_string(), TreeEntry::File(file(key)));
        FileTree { entries: files.iter().map(entry).collect() }
    };

    let previous = tree(&[("gone", "1"), ("same", "2"), ("written", "3")]);
    let current = tree(&[("new", "1"), ("same", "2"), ("written", "4")]);
    assert_eq!(current.changes_since(&previous), tree(&[("new", "1"), ("written", "4")]));
    assert_eq!(current.changes_since(&FileTree::default()), current);
}

#[test]
fn folder_round_trips_through_the_store() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(folder.path());
    let source = folder.path().join("from");
    fs::create_dir_all(source.join("empty/deep")).expect("created");
    fs::create_dir(source.join("data")).expect("created");
    let large_content: Vec<u8> = (0..PART_BYTES + 5).map(|index| index as u8).collect();
    fs::write(source.join("data/large.bin"), &large_content).expect("written");
    fs::write(source.join("run.sh"), "#!/bin/sh\n").expect("written");
    fs::set_permissions(source.join("run.sh"), Permissions::from_mode(0o755)).expect("set");
    symlink("data/large.bin", source.join("link")).expect("linked");
    symlink(source.join("run.sh"), source.join("data/up")).expect("linked");

    let mut tree = FileTree::scan_folder(&source).expect("readable");
    block_on(async {
        tree.compute_keys(&source, "source/content").await.expect("readable");
        let mut uploaded_bytes = 0;
        let changed_paths =
            tree.upload(&store, &source, |_| false, &mut |bytes| uploaded_bytes += bytes).await;
        assert_eq!((changed_paths, uploaded_bytes), (Ok(Vec::new()), tree.total_bytes()));
        tree.write(&store, "source/trees/a").await.expect("written");

        let destination = folder.path().join("to");
        fs::create_dir_all(destination.join("data/left")).expect("created");
        fs::write(destination.join("run.sh"), "another one").expect("written");
        let loaded_tree = FileTree::read(&store, "source/trees/a").await.expect("read");
        loaded_tree.restore(&store, &destination, false).await.expect("restored");

        assert_eq!(fs::read(destination.join("link")).expect("read"), large_content);
        let target = fs::read_link(destination.join("data/up")).expect("a link");
        assert_eq!(target, Path::new("../run.sh"));
        let mut restored_tree = FileTree::scan_folder(&destination).expect("readable");
        restored_tree.compute_keys(&destination, "source/content").await.expect("readable");
        assert_eq!(restored_tree, tree);
    });
}

#[test]
fn files_changed_during_upload_are_reported() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(folder.path());
    let source = folder.path().join("from");
    fs::create_dir(&source).expect("created");
    for name in ["large", "small"] {
        let bytes = if name == "large" { PART_BYTES + 1 } else { 1 };
        fs::write(source.join(name), vec![0; bytes as usize]).expect("written");
    }

    let mut tree = FileTree::scan_folder(&source).expect("readable");
    block_on(async {
        tree.compute_keys(&source, "x").await.expect("readable");
        fs::write(source.join("large"), vec![1; PART_BYTES as usize + 1]).expect("written");
        fs::remove_file(source.join("small")).expect("removed");

        let changed_paths = tree.upload(&store, &source, |_| false, &mut |_| ()).await;
        let mut changed_paths = changed_paths.expect("the store works");
        changed_paths.sort();
        assert_eq!(changed_paths, ["large", "small"]);
        assert_eq!(store.list("x").await, Ok(Vec::new()));
    });
}

#[test]
fn trees_with_escaping_paths_or_non_hash_keys_are_rejected() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(folder.path());
    for path in ["../x", "/x", "a/../../x", ""] {
        let tree = FileTree { entries: BTreeMap::from([(path.to_owned(), TreeEntry::Folder)]) };
        let result = block_on(async {
            tree.write(&store, "t").await.expect("written");
            FileTree::read(&store, "t").await
        });
        assert!(result.expect_err("refused").to_string().contains("not a relative path"), "{path}");
    }

    let file = StoredFile { key: "audit/a".into(), bytes: 1, modified_ns: 1, mode: 0 };
    let tree = FileTree { entries: BTreeMap::from([("a".to_owned(), TreeEntry::File(file))]) };
    let result = block_on(async {
        tree.write(&store, "t").await.expect("written");
        FileTree::read(&store, "t").await
    });
    assert!(result.expect_err("refused").to_string().contains("is not a hash"));
}
