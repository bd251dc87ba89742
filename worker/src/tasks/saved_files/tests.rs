// A generation is one (re)start of a program. Each generation here runs on a new host.
use super::*;

/// A store shared by a succession of hosts.
struct TestCluster {
    folder: tempfile::TempDir,
    store: Store,
}

impl TestCluster {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().join("store").display());
        let store = Store::open(&Default::default(), &uri).expect("opens");
        Self { folder, store }
    }

    fn command() -> Name {
        "a".parse().expect("a name")
    }

    /// Restores a generation's folder on a new host.
    async fn restore(&self, generation: u64) -> SavedFiles {
        let worker = format!("w{generation}").parse().expect("a name");
        let folder = self.folder.path().join(generation.to_string());
        let generation = Generation(generation);
        let task = TaskId { workload: Self::command(), generation, rank: Rank(0) };
        let layout = FolderLayout::for_host(folder);
        let notes = LogNotes::default();
        let restore_future =
            SavedFiles::restore(&self.store, &task, &worker, &layout, None, &notes, false);
        restore_future.await.expect("restored")
    }
}

impl SavedFiles {
    fn path(&self, name: &str) -> std::path::PathBuf {
        self.layout.root.join("saved").join(name)
    }

    fn link(&self, name: &str, target: &str) {
        let _ = fs::remove_file(self.path(name));
        std::os::unix::fs::symlink(target, self.path(name)).expect("linked");
    }

    fn write_file(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("written");
    }

    fn read_file(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    async fn save_after_exit(&mut self, exits: ProcessExits) {
        self.save(None, Some(&exits)).await.expect("saved");
    }
}

fn killed_externally() -> ProcessExits {
    let mut exits = ProcessExits { has_failed: true, ..ProcessExits::default() };
    // `Some(true)` means that SIGKILL ended the process.
    exits.record_failure(Rank(0), Some(true));
    exits
}

#[tokio::test]
async fn killed_program_finds_previous_checkpoint() {
    let cluster = TestCluster::new();
    let mut first = cluster.restore(1).await;
    first.write_file("step-1", "1");
    first.write_file("latest", "old");
    first.link("last", "step-1");
    first.save_after_exit(ProcessExits::default()).await;

    // The program is killed just after replacing one checkpoint with another.
    first.write_file("step-2", "2");
    fs::remove_file(first.path("step-1")).expect("removed");
    // A half-written file.
    first.write_file("latest", "hal");
    first.link("last", "step-2");
    first.save_after_exit(killed_externally()).await;

    let second = cluster.restore(2).await;
    let contents = ["step-1", "step-2", "latest"].map(|name| second.read_file(name));
    assert_eq!(contents, [Some("1".into()), None, Some("old".into())]);
    assert_eq!(second.read_file("last"), Some("1".into()));
    assert!(first.notes.take().concat().contains("the last change to `step-2` is not saved"));
    assert_eq!(second.stored, second.base);
}

#[tokio::test]
async fn complete_single_file_checkpoint_survives_kill() {
    // Mimics a `torch.save` zip archive. Cutting it at 410 bytes removes the end record.
    let archive = |step: &str| format!("PK a/data.pkl{step:400}PK\x05\x06{}", "\0".repeat(18));
    let old = archive("1");
    let new = archive("2");
    for (other_files, written_content, expected) in
        [(0, &new[..], &new), (0, &new[..410], &old), (1, &new[..], &old)]
    {
        let cluster = TestCluster::new();
        let mut first = cluster.restore(1).await;
        fs::create_dir_all(first.path("checkpoints")).expect("created");
        first.write_file("checkpoints/last.pt", &old);
        (0..other_files).for_each(|_| first.write_file("checkpoints/optimizer.pt", &old));
        first.save_after_exit(ProcessExits::default()).await;

        // Files of equal size are distinguished only by modification time.
        tokio::time::sleep(SETTLE_TIME * 2).await;
        first.write_file("checkpoints/last.pt", written_content);
        first.write_file("checkpoints/last.tmp", "PK");
        first.save_after_exit(killed_externally()).await;

        let second = cluster.restore(2).await;
        assert_eq!(second.read_file("checkpoints/last.pt").as_ref(), Some(expected));
        assert_eq!(second.read_file("checkpoints/last.tmp"), None);
    }
}

#[tokio::test]
async fn file_deleted_before_failure_stays_deleted() {
    let cluster = TestCluster::new();
    let mut first = cluster.restore(1).await;
    first.write_file("damaged", "1");
    first.save_after_exit(ProcessExits::default()).await;

    fs::remove_file(first.path("damaged")).expect("removed");
    first.save_after_exit(ProcessExits { has_failed: true, ..ProcessExits::default() }).await;
    assert_eq!(cluster.restore(2).await.read_file("damaged"), None);
}

#[tokio::test]
async fn file_written_after_sigterm_is_saved() {
    let cluster = TestCluster::new();
    let mut first = cluster.restore(1).await;
    let partial_file = fs::File::create(first.path("half")).expect("created");
    let metadata = partial_file.metadata().expect("there");

    let mut exits = ProcessExits { has_failed: true, ..ProcessExits::default() };
    let rewritten = [(metadata.dev(), metadata.ino())].into();
    let open_files = OpenFiles { rewritten, ..OpenFiles::default() };
    exits.record_signal(Rank(0), open_files, false);
    exits.record_signal(Rank(1), OpenFiles::default(), false);
    first.write_file("last", "1");

    // Rank 0 exits immediately, and rank 1 after writing a checkpoint.
    exits.record_failure(Rank(0), Some(false));
    first.save_after_exit(exits).await;

    let second = cluster.restore(2).await;
    assert_eq!((second.read_file("half"), second.read_file("last")), (None, Some("1".into())));
}

#[tokio::test]
async fn checkpoint_with_the_inode_of_an_unrelated_open_file_is_saved() {
    let cluster = TestCluster::new();
    let mut first = cluster.restore(1).await;
    let unrelated_path = cluster.folder.path().join("unrelated");
    let unrelated_file = fs::File::create(&unrelated_path).expect("created");
    // A save looks for open files only if something has changed.
    first.write_file("step-1", "1");
    first.save(None, None).await.expect("saved");
    drop(unrelated_file);

    // Renaming keeps the inode, as if a new file had reused it.
    fs::rename(&unrelated_path, first.path("step-2")).expect("renamed");
    first.write_file("step-2", "2");
    first.save_after_exit(ProcessExits { has_failed: true, ..ProcessExits::default() }).await;

    assert_eq!(cluster.restore(2).await.read_file("step-2"), Some("2".into()));
}

#[tokio::test]
async fn a_file_that_is_emptied_while_it_is_saved_can_be_restored() {
    let cluster = TestCluster::new();
    let mut first = cluster.restore(1).await;
    first.write_file("empty", "");
    first.save_after_exit(ProcessExits::default()).await;

    let churning_file = first.path("clock");
    let writer = std::thread::spawn(move || {
        (0..4_000)
            .for_each(|round| fs::write(&churning_file, ["", "1"][round % 2]).expect("written"));
    });
    while !writer.is_finished() {
        first.save_after_exit(ProcessExits::default()).await;
        let empty = first.stored.files().find(|(path, _)| *path == "empty").expect("saved").1;
        assert!(first.stored.files().all(|(_, it)| (it.key == empty.key) == (it.bytes == 0)));
    }

    cluster.restore(2).await;
}

#[tokio::test]
async fn superseded_host_cannot_change_files() {
    let cluster = TestCluster::new();
    let mut first = cluster.restore(1).await;
    first.write_file("state", "1");
    first.save_after_exit(ProcessExits::default()).await;

    let mut second = cluster.restore(2).await;
    first.write_file("state", "late");
    first.save_after_exit(ProcessExits::default()).await;
    second.write_file("new", "2");
    second.save_after_exit(ProcessExits::default()).await;

    let third = cluster.restore(3).await;
    assert_eq!(
        (third.read_file("state"), third.read_file("new")),
        (Some("1".into()), Some("2".into()))
    );
}

#[tokio::test]
async fn unreferenced_objects_are_deleted() {
    let cluster = TestCluster::new();
    for generation in 1..=5 {
        let mut files = cluster.restore(generation).await;
        for version in 0..3 {
            files.write_file("checkpoint", &format!("{generation}{}", "x".repeat(version)));
            files.save_after_exit(ProcessExits::default()).await;
        }
    }

    let contents = cluster.store.list(&keys::files_content(&TestCluster::command())).await;
    // Only the newest version and the one that the generation started from remain.
    assert_eq!(contents.expect("listed").len(), 2);
}

#[tokio::test]
async fn names_that_are_not_utf8_are_restored() {
    use std::os::unix::ffi::OsStrExt;

    let name = std::ffi::OsStr::from_bytes(b"caf\xe9");
    let cluster = TestCluster::new();
    let mut first = cluster.restore(1).await;
    fs::create_dir(first.path("").join(name)).expect("created");
    fs::write(first.path("").join(name).join(name), "1").expect("written");
    std::os::unix::fs::symlink(Path::new(name).join(name), first.path("last")).expect("linked");
    first.write_file("caf%E9", "2");
    first.save_after_exit(ProcessExits::default()).await;

    let second = cluster.restore(2).await;
    assert!(second.path("").join(name).join(name).is_file());
    assert_eq!(second.read_file("last"), Some("1".into()));
    assert_eq!(second.read_file("caf%E9"), Some("2".into()));

    // A file that the store lacks is removed, as for any other name.
    let unsaved_file = second.path("").join(std::ffi::OsStr::from_bytes(b"\xff"));
    fs::write(&unsaved_file, "3").expect("written");
    assert_eq!(cluster.restore(2).await.read_file("last"), Some("1".into()));
    assert!(!unsaved_file.exists());
}
