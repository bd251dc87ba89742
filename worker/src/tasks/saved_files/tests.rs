use super::*;

/// A store, and one host after the other.
struct Hosts {
    folder: tempfile::TempDir,
    store: Store,
}

impl Hosts {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().join("store").display());
        let store = Store::open(&Default::default(), &uri).expect("opens");
        Self { folder, store }
    }

    fn command() -> Name {
        "a".parse().expect("a name")
    }

    /// The folder of a generation, on a host of its own.
    async fn restore(&self, generation: u64) -> SavedFiles {
        let worker = format!("w{generation}").parse().expect("a name");
        let folder = self.folder.path().join(generation.to_string());
        let generation = Generation(generation);
        let task = TaskId { workload: Self::command(), generation, rank: Rank(0) };
        let (layout, notes) = (Layout::of_host(folder), Notes::default());
        let restored =
            SavedFiles::restore(&self.store, &task, &worker, &layout, None, &notes, false);
        restored.await.expect("restored")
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

    fn put(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("written");
    }

    fn get(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    async fn end(&mut self, ends: Ends) {
        self.save(None, Some(&ends)).await.expect("saved");
    }
}

fn killed() -> Ends {
    let mut ends = Ends { has_failed: true, ..Ends::default() };
    ends.died(Rank(0), Some(true));
    ends
}

#[tokio::test]
async fn a_killed_program_finds_its_former_checkpoint() {
    let hosts = Hosts::new();
    let mut first = hosts.restore(1).await;
    first.put("step-1", "1");
    first.put("latest", "old");
    first.link("last", "step-1");
    first.end(Ends::default()).await;
    // It is killed just after it has replaced one checkpoint by another.
    first.put("step-2", "2");
    fs::remove_file(first.path("step-1")).expect("removed");
    first.put("latest", "hal");
    first.link("last", "step-2");
    first.end(killed()).await;
    let second = hosts.restore(2).await;
    let found = ["step-1", "step-2", "latest"].map(|name| second.get(name));
    assert_eq!(found, [Some("1".into()), None, Some("old".into())]);
    assert_eq!(second.get("last"), Some("1".into()));
    assert!(first.notes.take().concat().contains("the last change of `step-2` is not saved"));
    assert_eq!(second.last, second.base);
}

#[tokio::test]
async fn a_whole_checkpoint_in_one_file_is_kept_after_a_kill() {
    let archive = |step: &str| format!("PK a/data.pkl{step:400}PK\x05\x06{}", "\0".repeat(18));
    let (old, new) = (archive("1"), archive("2"));
    for (others, written, kept) in
        [(0, &new[..], &new), (0, &new[..410], &old), (1, &new[..], &old)]
    {
        let hosts = Hosts::new();
        let mut first = hosts.restore(1).await;
        fs::create_dir_all(first.path("checkpoints")).expect("created");
        first.put("checkpoints/last.pt", &old);
        (0..others).for_each(|_| first.put("checkpoints/optimizer.pt", &old));
        first.end(Ends::default()).await;
        // Files of one size differ only in their time.
        tokio::time::sleep(SETTLED * 2).await;
        first.put("checkpoints/last.pt", written);
        first.put("checkpoints/last.tmp", "PK");
        first.end(killed()).await;
        let second = hosts.restore(2).await;
        assert_eq!(second.get("checkpoints/last.pt").as_ref(), Some(kept));
        assert_eq!(second.get("checkpoints/last.tmp"), None);
    }
}

#[tokio::test]
async fn what_a_program_deletes_before_it_fails_stays_deleted() {
    let hosts = Hosts::new();
    let mut first = hosts.restore(1).await;
    first.put("damaged", "1");
    first.end(Ends::default()).await;
    fs::remove_file(first.path("damaged")).expect("removed");
    first.end(Ends { has_failed: true, ..Ends::default() }).await;
    assert_eq!(hosts.restore(2).await.get("damaged"), None);
}

#[tokio::test]
async fn what_a_process_writes_when_it_is_told_to_end_is_kept() {
    let hosts = Hosts::new();
    let mut first = hosts.restore(1).await;
    let half = fs::File::create(first.path("half")).expect("created");
    let found = half.metadata().expect("there");
    let mut ends = Ends { has_failed: true, ..Ends::default() };
    let rewritten = [(found.dev(), found.ino())].into();
    let open = OpenFiles { rewritten, ..OpenFiles::default() };
    ends.signalled(Rank(0), open, false);
    ends.signalled(Rank(1), OpenFiles::default(), false);
    first.put("last", "1");
    // Rank 0 ends at once, and rank 1 after it has written a checkpoint.
    ends.died(Rank(0), Some(false));
    first.end(ends).await;
    let second = hosts.restore(2).await;
    assert_eq!((second.get("half"), second.get("last")), (None, Some("1".into())));
}

#[tokio::test]
async fn a_file_that_is_emptied_while_it_is_saved_can_be_restored() {
    let hosts = Hosts::new();
    let mut first = hosts.restore(1).await;
    first.put("empty", "");
    first.end(Ends::default()).await;
    let clock = first.path("clock");
    let writer = std::thread::spawn(move || {
        (0..4_000).for_each(|at| fs::write(&clock, ["", "1"][at % 2]).expect("written"));
    });
    while !writer.is_finished() {
        first.end(Ends::default()).await;
        let empty = first.last.files().find(|(path, _)| *path == "empty").expect("saved").1;
        assert!(first.last.files().all(|(_, it)| (it.key == empty.key) == (it.bytes == 0)));
    }
    hosts.restore(2).await;
}

#[tokio::test]
async fn a_host_that_was_cut_off_changes_nothing_any_more() {
    let hosts = Hosts::new();
    let mut first = hosts.restore(1).await;
    first.put("state", "1");
    first.end(Ends::default()).await;
    let mut second = hosts.restore(2).await;
    first.put("state", "late");
    first.end(Ends::default()).await;
    second.put("new", "2");
    second.end(Ends::default()).await;
    let third = hosts.restore(3).await;
    assert_eq!((third.get("state"), third.get("new")), (Some("1".into()), Some("2".into())));
}

#[tokio::test]
async fn the_store_keeps_only_what_is_needed() {
    let hosts = Hosts::new();
    for generation in 1..=5 {
        let mut files = hosts.restore(generation).await;
        for version in 0..3 {
            files.put("checkpoint", &format!("{generation}{}", "x".repeat(version)));
            files.end(Ends::default()).await;
        }
    }
    let contents = hosts.store.list(&keys::files_content(&Hosts::command())).await;
    // The newest one, and that with which the generation began.
    assert_eq!(contents.expect("listed").len(), 2);
}
