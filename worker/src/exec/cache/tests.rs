//! Tests cache eviction and repair on real folders.

use std::fs;

use super::downloads::DownloadCache;
use super::*;

const MIB: usize = 1 << 20;

fn write_entry(folder: &Path, content: &[u8]) -> Result<(), ExecError> {
    fs::create_dir_all(folder).map_err(file_error(folder))?;
    fs::write(folder.join("file"), content).map_err(file_error(folder))
}

/// Adds a 1 MiB entry and returns its lock.
fn add_entry(root: &Path, kind: &str, name: &str, last_use_secs: u64) -> LockFile {
    let content = Vec::from_iter((0..MIB).map(|at| (at * at % 65_521) as u8));
    let build = |folder: &Path| write_entry(folder, &content);
    let (_, lock) =
        HostCache(root.join(kind)).ensure(name, &EntryRecipe::new(&build)).expect("made");
    lock.file()
        .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(last_use_secs))
        .expect("set");
    lock
}

#[test]
fn evicts_the_oldest_unused_entry_of_any_kind_first() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    let _running = add_entry(root, "images", "running", 1);
    add_entry(root, "models", "old", 2).unlock().expect("unlocked");
    add_entry(root, "environments", "new", 3).unlock().expect("unlocked");
    write_entry(&root.join("images/foreign"), b"not an entry").expect("written");
    // A file shared with uv's cache counts only once.
    fs::create_dir(root.join("environments/uv")).expect("created");
    fs::hard_link(root.join("environments/new/file"), root.join("environments/uv/file"))
        .expect("linked");

    let survivors_at_limit = |limit: usize| {
        CacheRoot(root.to_owned()).enforce_limits(Some(ByteSize(limit as u64)));
        ["images/running", "images/foreign", "environments/new", "models/old", "environments/uv"]
            .map(|entry| root.join(entry).join("file").exists())
    };
    assert_eq!(survivors_at_limit(3 * MIB + MIB / 2), [true; 5]);
    assert_eq!(survivors_at_limit(2 * MIB + MIB / 2), [true, true, true, false, false]);
    assert_eq!(survivors_at_limit(0), [true, true, false, false, false]);
}

#[test]
fn an_entry_with_an_empty_seal_is_replaced() {
    let root = tempfile::tempdir().expect("a folder");
    let cache = HostCache(root.path().join("images"));
    write_entry(&cache.0.join("a"), b"old").expect("written");
    fs::write(cache.0.join("a/complete"), "").expect("written");

    let build = |folder: &Path| write_entry(folder, b"new");
    let (folder, _lock) = cache.ensure("a", &EntryRecipe::new(&build)).expect("made");
    assert_eq!(fs::read_to_string(folder.join("file")).expect("read"), "new");
}

#[test]
fn downloads_survive_unless_another_boot_left_them_unflushed() {
    let folder = tempfile::tempdir().expect("a folder");
    let downloads = DownloadCache(folder.path().to_owned());
    let package = folder.path().join("package");

    let lease = downloads.lease().expect("leased");
    write_entry(&package, b"x").expect("written");
    drop(downloads.lease().expect("leased twice"));
    assert!(!downloads.evict() && package.exists());
    drop(lease);

    fs::write(folder.path().join(".unflushed-another-boot"), "").expect("written");
    drop(downloads.lease().expect("leased"));
    assert!(!package.exists());
}

#[test]
fn a_failed_space_check_evicts_unused_entries_and_retries() {
    let root = tempfile::tempdir().expect("a folder");
    add_entry(root.path(), "models", "old", 1).unlock().expect("unlocked");
    let old_file = root.path().join("models/old/file");

    let build = |folder: &Path| {
        if old_file.exists() {
            store::model_files::check_free_space(folder, 1 << 60, "the model")?;
        }
        write_entry(folder, b"new")
    };
    HostCache(root.path().join("models")).ensure("new", &EntryRecipe::new(&build)).expect("made");
    assert!(!old_file.exists());
}
