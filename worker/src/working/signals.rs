//! Runs that signal to each other through files.
//!
//! A run that keeps looking for another run's file waits for it (`view.rs`). It gets a copy, together with what the writer had
//! finished before, because a marker such as `ready` announces other files. A run that looks only once, as a script does
//! before it resumes, gets at most a marker that announces nothing.
//! Files that are named like checkpoints never pass between trials.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::spec::command::Apart;

use super::journal::Journal;
use super::synced::Synced;
use super::tree::changed;
use super::view::View;
use super::{Found, Start, Working, is_database, key, upper_in};
use crate::paths::{first_files, first_names};
use crate::tasks::run_folder::notes::Notes;

/// A run polls for a file if so many scans find that it has looked again.
const POLLS_MIN: u32 = 3;
/// A file with content may be the other run's result, so it must be polled for at least this long.
const CONTENT_WAIT: Duration = Duration::from_secs(10);
/// A run that has created more empty files uses them as data.
const UNASKED_MARKERS_MAX: usize = 100;
/// The log names the new files up to this size that the run lacks.
const HINTED_BYTES_MAX: u64 = 256;

const CHECKPOINT_WORDS: &str = "best checkpoint checkpoints chkpt ckpt ckpts epoch last latest model models optimizer \
    snapshot state step weights";
const TENSOR_EXTENSIONS: &str =
    "bin cbm distcp h5 joblib keras msgpack npz onnx pickle pkl pt pth safetensors ubj zip";
const DATA_WORDS: &str =
    "cache data dataset datasets features prepared test tokens train val valid validation vocab";

/// A file that somebody else has written, and that the run may lack.
struct Offer {
    path: PathBuf,
    /// Where the worker can read it.
    source: PathBuf,
    file: Metadata,
    /// The id of the run that has written it. `None`: the user, or another program.
    writer: Option<String>,
    /// Whether its writer has been at work since this run began.
    is_concurrent: bool,
}

impl Offer {
    fn is_marker(&self) -> bool {
        self.file.len() == 0
    }

    /// Whether its writer had finished `other` when it wrote this file.
    fn announces(&self, other: &Self) -> bool {
        self.writer.is_some()
            && self.writer == other.writer
            && self.path != other.path
            && Found::of(&other.file).modified <= Found::of(&self.file).modified
    }
}

/// The receiving side of one run.
pub(super) struct Signals<'a> {
    of: &'a Working,
    start: Start,
    notes: &'a Notes,
    began: Instant,
    /// How each of the other runs has started, by its folder in the ledger.
    peers: BTreeMap<PathBuf, Start>,
    /// For each missing file, when the run first looked for it, and in how many scans.
    polls: BTreeMap<PathBuf, (Instant, u32)>,
    /// The markers that the run has got.
    markers: BTreeSet<PathBuf>,
    has_hinted: bool,
}

impl<'a> Signals<'a> {
    pub(super) fn new(of: &'a Working, start: Start, notes: &'a Notes) -> Self {
        Self {
            of,
            start,
            notes,
            began: Instant::now(),
            peers: BTreeMap::new(),
            polls: BTreeMap::new(),
            markers: BTreeSet::new(),
            has_hinted: false,
        }
    }

    /// Gives the run the files for which it waits. Without a `view`, it only names them in the log.
    pub(super) fn scan(&mut self, view: Option<&View>) -> io::Result<()> {
        // A merge would move files while they are listed.
        let _alone = self.of.lock()?;
        let offers = self.offers();
        if let Some(view) = view {
            self.withdraw_markers(view, &offers)?;
            let missing =
                Vec::from_iter(offers.iter().filter(|it| self.own_file(&it.path).is_none()));
            self.count_polls(view, &missing);
            let due =
                Vec::from_iter(missing.into_iter().filter(|it| self.is_due(it, &offers, view)));
            if !due.is_empty() {
                let busy = self.of.open_for_writing();
                let mut synced = Synced::read(&self.of.own);
                let delivered = due
                    .iter()
                    .try_for_each(|it| self.deliver(it, &offers, &busy, view, &mut synced));
                delivered.and(synced.write(&self.of.own))?;
            }
        }
        self.hint(&offers, view.is_some_and(View::shows_lookups));
        Ok(())
    }

    /// What the run itself has at a path. That can be the mark of a deleted file.
    fn own_file(&self, path: &Path) -> Option<Metadata> {
        upper_in(&self.of.own, &self.of.folder, &self.start).join(path).symlink_metadata().ok()
    }

    fn offers(&mut self) -> Vec<Offer> {
        let journal = Journal::read(&self.of.ledger);
        let mut offers = self.offers_of_running();
        offers.extend(self.offers_of_ended(&journal));

        let folder = &self.of.folder;
        for (path, file) in first_files(folder) {
            let source = folder.join(&path);
            let is_cluster_file =
                self.of.passed.iter().any(|it| !folder.starts_with(it) && source.starts_with(it));
            let is_new =
                changed(&file) > self.start.time && !self.start.found.contains_key(&key(&path));
            if is_new && !is_cluster_file && !offers.iter().any(|it| it.source == source) {
                offers.push(Offer { path, source, file, writer: None, is_concurrent: true });
            }
        }
        offers
    }

    fn offers_of_running(&mut self) -> Vec<Offer> {
        let runs = self.of.runs();
        self.peers.retain(|own, _| runs.contains(own));
        for own in runs.into_iter().filter(|own| *own != self.of.own) {
            if !self.peers.contains_key(&own) {
                self.peers.extend(Start::read(&own).map(|start| (own, start)));
            }
        }

        let mut offers = Vec::new();
        for (own, start) in &self.peers {
            let upper = upper_in(own, &self.of.folder, start);
            let synced = Synced::read(own);
            for (path, file) in self.of.files_below(&upper) {
                if !synced.is_untouched(start, &path, &file) {
                    let writer = Some(start.run.id.clone());
                    offers.push(Offer {
                        source: upper.join(&path),
                        path,
                        file,
                        writer,
                        is_concurrent: true,
                    });
                }
            }
        }
        offers
    }

    /// What other runs have merged or published, and this one does not see.
    fn offers_of_ended(&self, journal: &Journal) -> Vec<Offer> {
        let run = &self.of.run;
        let mut offers = Vec::new();
        for (path, written) in journal.all_written().filter(|(_, it)| it.run != run.id) {
            let is_concurrent = written.time >= self.start.time;
            let is_hidden =
                run.apart == Apart::Trial && written.parent == run.parent && written.top.is_some();
            let source = self.of.folder.join(path);
            if (is_concurrent || is_hidden)
                && let Some(file) = source.symlink_metadata().ok().filter(Metadata::is_file)
            {
                let writer = Some(written.run.clone());
                offers.push(Offer { path: path.to_owned(), source, file, writer, is_concurrent });
            }
        }
        offers
    }

    fn count_polls(&mut self, view: &View, missing: &[&Offer]) {
        let paths = missing.iter().map(|offer| &offer.path);
        let wanted = BTreeSet::from_iter(paths.filter(|path| view.has_looked_for(path)));
        if wanted.is_empty() || !view.clear_lookups() {
            return;
        }
        for path in wanted {
            self.polls.entry(path.clone()).or_insert((Instant::now(), 0)).1 += 1;
        }
    }

    fn is_due(&self, offer: &Offer, offers: &[Offer], view: &View) -> bool {
        // The overlay shows the files of other programs by itself.
        if offer.writer.is_none() && view.shows_lookups() {
            return false;
        }
        if let Some((since, polls)) = self.polls.get(&offer.path)
            && *polls >= POLLS_MIN
        {
            return offer.is_marker() || since.elapsed() >= CONTENT_WAIT;
        }
        if !offer.is_marker() || !offer.is_concurrent || self.markers.contains(&offer.path) {
            return false;
        }
        // Another run has only emptied a file of the user.
        if self.start.found.contains_key(&key(&offer.path)) {
            return false;
        }
        if !view.shows_lookups() {
            return true;
        }

        // A trial that lists a folder leaves no trace. A marker that announces nothing is harmless to pass unasked.
        let folder = offer.path.parent().filter(|it| it.file_name().is_some());
        self.of.run.apart == Apart::Trial
            && folder.is_none_or(|it| {
                self.start.found.contains_key(&key(it)) || self.own_file(it).is_some()
            })
            && offers
                .iter()
                .filter(|other| offer.announces(other))
                .enumerate()
                .all(|(count, other)| other.is_marker() && count < UNASKED_MARKERS_MAX)
    }

    /// Copies a signal to the run, after the files that it announces. `busy`: the files that are still being written.
    fn deliver(
        &mut self,
        signal: &Offer,
        offers: &[Offer],
        busy: &BTreeSet<PathBuf>,
        view: &View,
        synced: &mut Synced,
    ) -> io::Result<()> {
        if busy.contains(&signal.path) || self.own_file(&signal.path).is_some() {
            return Ok(());
        }
        let is_private = |offer: &Offer| {
            self.of.run.apart == Apart::Trial && !offer.is_marker() && is_checkpoint(&offer.path)
                || is_database(&offer.source, &offer.file)
        };
        let announced = offers
            .iter()
            .filter(|it| signal.announces(it) && !it.is_marker() && !is_private(signal));

        let mut copied = Vec::new();
        let mut withheld = Vec::new();
        for offer in announced.chain([signal]) {
            let keeps_own = self.own_file(&offer.path).is_some_and(|own| {
                !synced.is_untouched(&self.start, &offer.path, &own)
                    || synced.real(&offer.path).is_some()
                    || Found::of(&offer.file).is_like(&own)
            });
            if keeps_own {
                continue;
            }
            if is_private(offer) || busy.contains(&offer.path) {
                withheld.push(offer.path.clone());
                continue;
            }
            match view.put(&offer.source, &offer.path) {
                Ok(Some(copy)) => synced.record(&offer.path, &offer.source, &copy, None)?,
                Ok(None) => continue,
                // Its writer has deleted or renamed it. The next scan has the new state.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(error),
            }
            copied.push(offer.path.clone());
        }
        self.polls.remove(&signal.path);
        self.markers.extend(signal.is_marker().then(|| signal.path.clone()));

        let writer =
            signal.writer.as_ref().map_or("another program".into(), |id| format!("`{id}`"));
        if let Some(names) = first_names(&copied) {
            self.notes.add(format!("warning: this run has received {names} from {writer}"));
        }
        if let Some(names) = first_names(&withheld) {
            self.notes.add(format!(
                "warning: this run does not get {names} from {writer}: checkpoints, new databases and open files stay \
                 private; if it needs them, use --shared-folder"
            ));
        }
        Ok(())
    }

    /// Removes the markers that their writers have removed, such as locks.
    fn withdraw_markers(&mut self, view: &View, offers: &[Offer]) -> io::Result<()> {
        let is_gone = |path: &&PathBuf| {
            !offers.iter().any(|offer| offer.path == **path) && !self.of.folder.join(path).exists()
        };
        for path in Vec::from_iter(self.markers.iter().filter(is_gone).cloned()) {
            self.markers.remove(&path);
            let mut synced = Synced::read(&self.of.own);
            if self.own_file(&path).is_some_and(|own| synced.is_received(&path, &own)) {
                view.remove(&path)?;
                synced.forget(&path);
                synced.write(&self.of.own)?;
            }
        }
        Ok(())
    }

    /// A run may wait in a way that does not show. So its log names, once, the small files that it lacks.
    fn hint(&mut self, offers: &[Offer], shows_lookups: bool) {
        if self.has_hinted || self.began.elapsed() < 2 * CONTENT_WAIT && shows_lookups {
            return;
        }
        let lacking = offers.iter().filter(|offer| {
            (offer.is_concurrent || offer.is_marker())
                && (offer.writer.is_some() || !shows_lookups)
                && offer.file.len() <= HINTED_BYTES_MAX
                && !self.start.found.contains_key(&key(&offer.path))
                && self.own_file(&offer.path).is_none()
        });
        if let Some(names) = first_names(BTreeSet::from_iter(lacking.map(|offer| &offer.path))) {
            self.has_hinted = true;
            self.notes.add(format!(
                "others have created {names}, which this run does not see; if it waits for such a file in vain, it \
                 needs --shared-folder"
            ));
        }
    }
}

/// Whether a path is named like the state of a training.
fn is_checkpoint(path: &Path) -> bool {
    let name = key(path).to_lowercase();
    let is_among = |word: &str, list: &str| list.split(' ').any(|it| it == word);
    let has_word =
        |list| name.split(|it: char| !it.is_alphabetic()).any(|word| is_among(word, list));
    let has_tensors = name.rsplit_once('.').is_some_and(|(_, it)| is_among(it, TENSOR_EXTENSIONS));
    has_word(CHECKPOINT_WORDS) || has_tensors && !has_word(DATA_WORDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_are_told_from_prepared_data() {
        for name in ["best", "net.pth", "out/checkpoint-500/config.json", "data/Model_3.pkl"] {
            assert!(is_checkpoint(Path::new(name)), "{name}");
        }
        for name in ["rows.csv", "data/x.pt", "train.bin", "estate.json"] {
            assert!(!is_checkpoint(Path::new(name)), "{name}");
        }
    }
}
