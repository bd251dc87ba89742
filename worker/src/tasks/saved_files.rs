//! What the processes of a command save, such as checkpoints: it is copied to the store while they run, and each host gets
//! all of it before the next generation starts (`store/src/trees/saved.rs`).
//!
//! Each host, or each instance of SageMaker, writes a tree of its own, and only after the content of its files.
//!
//! While ranks are replaced in place, the folders live on. So all their files stay in the generation in which the processes
//! last started together.
//!
//! A file that may be incomplete stays as it was in the tree before, and files that were deleted along with it come back.
//! So a program finds its former checkpoint if it was killed while it replaced that by a new one.

mod copies;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use api::spec::command::SourceId;
use api::{Generation, Name, Rank, TaskId};
use store::{Entry, Locate, SAVED_CHECKPOINTS, Store, StoreError, StoredFile, Tree, keys};

pub(crate) use self::snapshot::Uploaded;
use crate::host::procfs::OpenFiles;
use crate::tasks::run_folder::{Layout, Listing, Notes, Owner, Places, View, finished};

/// What a process wrote within this time before it was killed by others may be incomplete.
const LAST_WRITES: Duration = Duration::from_secs(2);
/// A process that is killed writes until the kernel has ended it.
const DYING: Duration = Duration::from_millis(200);
/// A file that was written more recently is left for the next time: another write could give it the same time.
const SETTLED: Duration = Duration::from_millis(10);
/// How long content stays that only an earlier tree needs. The next generation may just read that tree.
const DROPPED_STAYS: Duration = Duration::from_secs(10);

/// The folder of `--recover`. Survivors write there just when a process is killed, and its reader knows what is complete
/// (`python/cohort/recover/folder.py`).
const RECOVERED: &str = "cohort-recover";

/// The store refuses to read a larger tree, so none must replace one that it can read.
const TREE_BYTES_MAX: usize = 256 << 20;

/// The files of one host in one generation.
pub(crate) struct SavedFiles {
    store: Store,
    command: Name,
    generation: Generation,
    /// The worker, or the instance.
    writer: Name,
    layout: Layout,
    notes: Notes,
    /// What the folder contained at the start.
    base: Tree,
    /// What the store has.
    last: Tree,
    /// Where the files were when the folder was last looked at.
    places: Places,
    /// Files that were open when the folder was last looked at.
    open: OpenFiles,
    /// What `last` contains and the folder did not when it was last looked at.
    gone: BTreeSet<String>,
    /// Files that have changed during their upload, and how many saves in a row could not copy them.
    rewritten: BTreeMap<String, u32>,
    /// Content that `last` no longer needs.
    dropped: Vec<(Instant, String)>,
    /// A newer generation has begun. It reads nothing more of this one.
    pub(crate) is_superseded: bool,
    /// Whether objects of earlier generations are left.
    has_former: bool,
    /// A checkpoint has got new content since this was last reset.
    pub(crate) has_progressed: bool,
}

/// Which files may be incomplete because of how the processes of this host have ended.
#[derive(Default)]
pub(crate) struct Ends {
    /// Signals that a process got from this worker, with the files that it had open just before.
    signalled: BTreeMap<Rank, Signalled>,
    /// The same for processes that have died of it.
    died: Vec<Signalled>,
    /// When processes were killed by others.
    killed: Vec<SystemTime>,
    /// Whether a process has not succeeded.
    pub(crate) has_failed: bool,
}

struct Signalled {
    when: SystemTime,
    open: OpenFiles,
    /// Whether the signal leaves the process no choice.
    is_kill: bool,
}

impl Ends {
    /// Call this just before a signal is sent. `open`: files that the process has open.
    pub(crate) fn signalled(&mut self, rank: Rank, open: OpenFiles, is_kill: bool) {
        self.signalled.insert(rank, Signalled { when: SystemTime::now(), open, is_kill });
    }

    /// The process has just ended because of a signal (`Some(is_kill)`) or with an exit code other than 0.
    pub(crate) fn died(&mut self, rank: Rank, signal: Option<bool>) {
        let is_cause = |known: &Signalled| known.is_kill == signal.unwrap_or(false);
        match self.signalled.remove(&rank).filter(is_cause) {
            Some(known) => self.died.push(known),
            None => self.killed.extend(signal.map(|_| SystemTime::now())),
        }
    }

    /// Whether a process that has succeeded got a signal from this worker before.
    pub(crate) fn was_signalled(&self, rank: Rank) -> bool {
        self.signalled.contains_key(&rank)
    }

    /// `id`: the device and inode of a file. `was_open`: when the folder was last looked at.
    pub(crate) fn may_be_incomplete(
        &self,
        id: (u64, u64),
        written: SystemTime,
        was_open: bool,
    ) -> bool {
        let is_cut_off =
            |died: &Signalled| died.open.rewritten.contains(&id) && written < died.when + DYING;
        let is_last = |killed: &SystemTime| written <= *killed && written + LAST_WRITES > *killed;
        self.has_failed && was_open && self.died.is_empty()
            || self.died.iter().any(is_cut_off)
            || self.killed.iter().any(is_last)
    }
}

impl SavedFiles {
    /// Makes the folders contain what the former generations have saved, or else `checkpoints`. `is_joining`: this host
    /// may have saved files in this generation already.
    pub(crate) async fn restore(
        store: &Store,
        task: &TaskId,
        writer: &Name,
        layout: &Layout,
        checkpoints: Option<&SourceId>,
        notes: &Notes,
        is_joining: bool,
    ) -> Result<Self, StoreError> {
        let (command, generation) = (&task.workload, task.generation);
        let base = Tree::at_start(store, command, generation, checkpoints).await?;
        let mut last = base.clone();
        if is_joining {
            match Tree::read(store, &keys::files_of_host(command, generation, writer)).await {
                Err(error) if error.is_not_found() => {}
                own => last = own?,
            }
        }
        let mut visible = last.clone();
        finished::remove_entries(&mut visible);
        for part in layout.parts.iter().filter(|part| part.is_folder()) {
            let tree =
                if part.name.is_empty() { visible.clone() } else { visible.folder(&part.name) };
            tree.restore(store, &layout.root.join(&part.path), false).await?;
        }
        Ok(Self {
            notes: notes.clone(),
            last,
            has_former: generation > Generation(1) || !base.entries.is_empty(),
            base,
            ..Self::empty(store, task, writer, layout)
        })
    }

    fn empty(store: &Store, task: &TaskId, writer: &Name, layout: &Layout) -> Self {
        Self {
            store: store.clone(),
            command: task.workload.clone(),
            generation: task.generation,
            writer: writer.clone(),
            layout: layout.clone(),
            notes: Notes::default(),
            last: Tree::default(),
            has_progressed: false,
            has_former: false,
            base: Tree::default(),
            places: Places::default(),
            open: OpenFiles::default(),
            gone: BTreeSet::new(),
            dropped: Vec::new(),
            rewritten: BTreeMap::new(),
            is_superseded: false,
        }
    }

    /// The model, if an earlier generation has run the program to its end.
    pub(crate) fn finished_model(&self) -> Option<Tree> {
        finished::model(&self.base)
    }

    /// Why the program runs again although processes of an earlier generation had finished.
    pub(crate) fn reason_to_run_again(&self) -> Option<&'static str> {
        finished::reason_to_run_again(&self.base)
    }

    /// Changes what the next saves include.
    pub(crate) fn set_layout(&mut self, layout: Layout) {
        self.layout = layout;
    }

    /// Copies what is new to the store. `ends` is given when all processes of this host have ended.
    pub(crate) async fn save(
        &mut self,
        view: Option<Arc<View>>,
        ends: Option<&Ends>,
    ) -> Result<(), StoreError> {
        if self.is_superseded {
            return Ok(());
        }
        let begun = SystemTime::now();
        let Listing { tree: mut now, mut places, unread } =
            Listing::of(&self.layout, view, &self.notes).await?;
        let copies = match ends {
            None => self.copy_rewritten(&mut now, &mut places).await,
            Some(_) => None,
        };
        let is_copy = |path: &str| {
            copies.as_ref().is_some_and(|it| places.locate(path).starts_with(it.path()))
        };
        let last = &self.last.entries;
        // What cannot be read was not deleted.
        let is_unread = |path: &String| unread.iter().any(|top| Path::new(path).starts_with(top));
        let (unread, gone): (BTreeSet<String>, BTreeSet<String>) = last
            .keys()
            .filter(|path| !now.entries.contains_key(*path))
            .cloned()
            .partition(is_unread);
        let mut changed = Vec::new();
        for (path, entry) in &mut now.entries {
            let Entry::File(file) = entry else { continue };
            // A link may lead to another file of the same size and age.
            let is_moved = self.places.get(path).is_some_and(|at| Some(at) != places.get(path));
            match last.get(path) {
                Some(Entry::File(known)) if known.is_same(file) && !is_moved => {
                    // The first checkpoints are sent again, because source folders are deleted after some time.
                    if keys::parse_source(&known.key).is_none() {
                        file.key.clone_from(&known.key);
                    }
                }
                _ => changed.push((path.clone(), file.modified())),
            }
        }
        let open = match (ends, changed.is_empty()) {
            (None, false) => OpenFiles::of(|_, _| true),
            _ => OpenFiles::default(),
        };
        changed.retain(|(path, written)| {
            let Ok(found) = fs::metadata(places.locate(path)) else { return true };
            let id = (found.dev(), found.ino());
            match ends {
                None if is_copy(path) => false,
                None => {
                    open.rewritten.contains(&id)
                        || (begun - SETTLED..SystemTime::now() + SETTLED).contains(written)
                }
                Some(_) if Path::new(path).iter().any(|name| name == RECOVERED) => false,
                Some(ends) => {
                    ends.may_be_incomplete(id, *written, self.open.rewritten.contains(&id))
                }
            }
        });
        let mut incomplete: Vec<String> = changed.into_iter().map(|(path, _)| path).collect();
        if let Some(only) = self.only_checkpoint(&now, &incomplete).filter(|_| ends.is_some()) {
            incomplete.retain(|path| path != only || !is_whole_torch_file(&places.locate(path)));
        }
        self.take_back(&mut now, incomplete.iter().chain(&unread));
        let content = keys::files_content_of_host(&self.command, self.generation, &self.writer);
        let unknown = now.files().filter(|(_, file)| file.key.is_empty());
        let hashed: BTreeSet<String> = unknown.map(|(path, _)| path.clone()).collect();
        now.identify(&places, &content).await?;
        let known: BTreeSet<&str> = self.last.files().map(|(_, file)| file.key.as_str()).collect();
        let is_there = |key: &str| known.contains(key);
        let mut sent = now.upload(&self.store, &places, is_there, &mut |_| ()).await?;
        // A file that was emptied while it was hashed has the key of any empty file. It is not sent, and its size is wrong.
        let unsent =
            now.files().filter(|(path, file)| hashed.contains(*path) && is_there(&file.key));
        let rewritten = unsent.filter(|(path, file)| {
            !fs::metadata(places.locate(path)).is_ok_and(|it| StoredFile::of(&it).is_same(file))
        });
        sent.extend(rewritten.map(|(path, _)| path.clone()));
        sent.retain(|path| {
            let Some(Entry::File(file)) = now.entries.get(path) else { return true };
            !fs::metadata(places.locate(path)).is_ok_and(|found| {
                open.appended.contains(&(found.dev(), found.ino())) && found.len() >= file.bytes
            })
        });
        let unused =
            sent.iter().filter_map(|path| now.entries.get(path)).filter_map(|entry| match entry {
                Entry::File(file) => Some((Instant::now(), file.key.clone())),
                Entry::Link { .. } | Entry::Folder => None,
            });
        self.dropped.extend(unused.filter(|(_, key)| !known.contains(key.as_str())));
        self.take_back(&mut now, &sent);
        for path in &sent {
            self.rewritten.entry(path.clone()).or_default();
        }
        incomplete.extend(sent);
        let links = self.links_to(&now, &incomplete);
        self.take_back(&mut now, &links);
        // What has only just been deleted stays: it may have been replaced by what is incomplete. While the program runs,
        // that may be on another host.
        let top = |path: &str| path.split_once('/').map(|(top, _)| top.to_owned());
        let replaced: BTreeSet<_> = incomplete.iter().map(|path| top(path)).collect();
        let deleted = gone.difference(&self.gone);
        self.take_back(
            &mut now,
            deleted.filter(|path| ends.is_none() || replaced.contains(&top(path))),
        );
        let is_over = ends.is_some_and(|ends| !ends.has_failed);
        if now != self.last || is_over && !self.dropped.is_empty() {
            self.write(now, &content, is_over).await?;
        }
        if ends.is_some() && !self.is_superseded {
            self.name_losses(&incomplete);
            let Self { store, command, generation, writer, base, last, .. } = &*self;
            let of = |writer: &Name| keys::files_of_host(command, *generation, writer);
            let trees = keys::files_trees(command);
            self.notes.add_conflicts(store, &trees, &of, writer, base, last).await;
        }
        // The view must not outlive the processes.
        self.places = if ends.is_some() { Places::default() } else { places };
        (self.open, self.gone) = (open, gone);
        Ok(())
    }

    /// The file that is the program's whole checkpoint, if it has one: no other file can be of another step.
    fn only_checkpoint(&self, now: &Tree, incomplete: &[String]) -> Option<&String> {
        let is_checkpoint = |path: &&String| Path::new(path).starts_with(SAVED_CHECKPOINTS);
        let mut former = self.last.files().map(|(path, _)| path).filter(is_checkpoint);
        let only = former.next().filter(|_| former.next().is_none())?;
        let mut present = now.files().map(|(path, _)| path).filter(is_checkpoint);
        present.all(|path| path == only || incomplete.contains(path)).then_some(only)
    }

    /// The links that the program has pointed at what is incomplete, such as `last.ckpt`. They must wait for it.
    fn links_to(&self, now: &Tree, incomplete: &[String]) -> Vec<String> {
        let links = now.entries.iter().filter(|(_, entry)| matches!(entry, Entry::Link { .. }));
        let waits = |link: &&String| {
            let is_moved = self.last.entries.contains_key(*link);
            now.resolve(link).is_some_and(|target| {
                let is_in = |path: &String| is_moved && Path::new(path).starts_with(&target);
                incomplete.iter().any(|path| *path == target || is_in(path))
            })
        };
        links.map(|(link, _)| link).filter(waits).cloned().collect()
    }

    /// Says what is missing when the processes have ended.
    fn name_losses(&self, incomplete: &[String]) {
        for path in incomplete {
            self.notes.add(format!(
                "the last change of `{path}` is not saved: the program may have ended while it wrote it"
            ));
        }
        if self.layout.owner == Owner::JobInstance {
            for link in self.last.without_links().1 {
                self.notes.add(format!(
                    "the link `{link}` has no content to store: an archive keeps it, but it gets no object in S3"
                ));
            }
        }
    }

    /// These paths stay as they were.
    fn take_back<'a>(&self, now: &mut Tree, paths: impl IntoIterator<Item = &'a String>) {
        for path in paths {
            match self.last.entries.get(path) {
                Some(before) => now.entries.insert(path.clone(), before.clone()),
                None => now.entries.remove(path),
            };
        }
    }

    /// Replaces the tree of this host, and deletes what is no longer needed. `is_over`: no generation follows.
    async fn write(&mut self, now: Tree, content: &str, is_over: bool) -> Result<(), StoreError> {
        if serde_json::to_vec(&now).is_ok_and(|json| json.len() > TREE_BYTES_MAX) {
            let path = self.layout.root.display().to_string();
            let problem = format!("{} files are too many: delete some", now.entries.len());
            return Err(StoreError::Host { path, problem });
        }
        // This host may have been cut off for so long that others continue its work.
        let trees = self.store.list(&keys::files_trees(&self.command)).await?;
        let of = |key: &str| keys::parse_files(&self.command, key);
        self.is_superseded = trees.iter().any(|tree| of(&tree.key) > Some(self.generation));
        if self.is_superseded {
            return Ok(());
        }
        let key = keys::files_of_host(&self.command, self.generation, &self.writer);
        now.write(&self.store, &key).await?;
        let former = std::mem::replace(&mut self.last, now);
        let known: BTreeSet<&str> = former.files().map(|(_, file)| file.hash()).collect();
        self.has_progressed |= self.last.files().any(|(path, file)| {
            Path::new(path).starts_with(SAVED_CHECKPOINTS) && !known.contains(file.hash())
        });
        let needed: BTreeSet<&str> = self.last.files().map(|(_, file)| file.key.as_str()).collect();
        let dropped =
            former.files().map(|(_, file)| &file.key).filter(|key| key.starts_with(content));
        self.dropped.extend(dropped.map(|key| (Instant::now(), key.clone())));
        self.dropped.retain(|(_, key)| !needed.contains(key.as_str()));
        let is_due =
            |(since, _): &mut (Instant, String)| is_over || since.elapsed() >= DROPPED_STAYS;
        let due: Vec<String> = self.dropped.extract_if(.., is_due).map(|(_, key)| key).collect();
        self.store.delete_all(due).await?;
        if std::mem::take(&mut self.has_former) {
            let is_former = |key: &str| of(key).is_some_and(|of| of < self.generation);
            let base: BTreeSet<&str> =
                self.base.files().map(|(_, file)| file.key.as_str()).collect();
            let contents = self.store.list(&keys::files_content(&self.command)).await?;
            let unneeded = contents.iter().filter(|object| !base.contains(object.key.as_str()));
            let [former_trees, former_contents] = [Vec::from_iter(&trees), unneeded.collect()]
                .map(|all| all.into_iter().map(|it| it.key.clone()).filter(|key| is_former(key)))
                .map(Vec::from_iter);
            // No tree may outlive its content.
            self.store.delete_all(former_trees).await?;
            self.store.delete_all(former_contents).await?;
        }
        Ok(())
    }
}

/// Whether `torch.save` has written this file to its end. It is a zip archive, which ends with a record of 22 bytes.
fn is_whole_torch_file(path: &Path) -> bool {
    let read = || {
        let (file, mut head, mut tail) = (fs::File::open(path).ok()?, [0; 320], [0; 22]);
        file.read_exact_at(&mut head, 0).ok()?;
        file.read_exact_at(&mut tail, file.metadata().ok()?.len().checked_sub(22)?).ok()?;
        let has_pickle = head.windows(9).any(|name| name == b"/data.pkl");
        Some(has_pickle && tail.starts_with(b"PK\x05\x06") && tail.ends_with(&[0, 0]))
    };
    read().unwrap_or(false)
}

#[cfg(test)]
mod tests;
