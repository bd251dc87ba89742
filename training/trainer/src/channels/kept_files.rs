//! Keeps the list of the files that a job began with in the store, so that a file that is added to
//! a channel later does not change the job's data.
//!
//! The list only hides files. The data's digest still decides whether a job may continue, because
//! a README may change, and a file may be renamed, without any effect on the samples. So a rank
//! need not wait for the list during a store outage.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;

use api::units::format_count;
use api::{JobSpec, lock};
use serde::{Deserialize, Serialize};
use store::{ChannelListing, Store, keys, with_retries};

use super::store_files::stream_runtime;
use crate::error::TrainError;

/// How many of a channel's differing files an error names.
const MAX_NAMED_FILES: usize = 3;

/// The stored list of one channel.
#[derive(Serialize, Deserialize)]
struct ChannelFiles {
    uri: String,
    /// The size and the version of each file that is not hidden, by its path.
    files: BTreeMap<String, (u64, String)>,
}

/// A job's stored lists of files, and what this process has found in its channels.
///
/// The default is for a job that has not trained yet. It reads all files, because a list from a
/// failed start would hide those that were added to repair the job.
#[derive(Default)]
pub(crate) struct KeptFiles {
    /// By channel. `None` if the job has not trained yet.
    stored: Option<BTreeMap<String, ChannelFiles>>,
    /// The listings that this process has made, if the job has not trained yet.
    listings: Mutex<BTreeMap<String, ChannelListing>>,
    /// Describes each channel's differing files.
    changes: Mutex<BTreeMap<String, String>>,
}

impl KeptFiles {
    /// Downloads the job's lists, if the store has them. The name in `spec` is the job's id.
    pub(crate) fn fetch(spec: &JobSpec, store: &Store) -> Result<Self, TrainError> {
        let key = keys::data_files(&spec.name);
        let runtime = stream_runtime().map_err(|error| TrainError::Fetch(error.to_string()))?;
        let stored = match runtime.block_on(with_retries(|| store.get(&key))) {
            Err(error) if error.is_not_found() => BTreeMap::new(),
            Err(error) => {
                eprintln!("cannot read the job's list of data files, so all are read: {error}");
                BTreeMap::new()
            }
            Ok(json) => serde_json::from_slice(&json).map_err(|error| {
                TrainError::Job(format!(
                    "the job's list of data files is damaged ({error}): delete `{key}` from the \
                     store, and resume the job"
                ))
            })?,
        };
        Ok(Self { stored: Some(stored), ..Self::default() })
    }

    /// Stores the listings that this process has made, unless the job has trained before.
    pub(crate) fn keep(&self, spec: &JobSpec, store: &Store) -> Result<(), TrainError> {
        let mut lists = BTreeMap::new();
        for (name, listing) in std::mem::take(&mut *lock(&self.listings)) {
            let mut files = BTreeMap::new();
            for file in listing.files().filter(|file| !is_hidden(&file.path)) {
                let size_and_version = (file.object.bytes, listing.file_version(&file));
                files.insert(file.path.display().to_string(), size_and_version);
            }
            let uri = spec.channels[&name].uri.clone();
            lists.insert(name, ChannelFiles { uri, files });
        }
        if lists.is_empty() {
            return Ok(());
        }

        let key = keys::data_files(&spec.name);
        let json = serde_json::to_vec(&lists).expect("strings and numbers can be serialized");
        let runtime = stream_runtime().map_err(|error| TrainError::Fetch(error.to_string()))?;
        let upload = with_retries(|| store.put(&key, json.clone().into()));
        if let Err(error) = runtime.block_on(upload) {
            eprintln!("cannot store the job's list of data files, so do not add any: {error}");
        }
        Ok(())
    }

    /// Removes the files that were added to a channel since the job began, and returns whether
    /// any were removed.
    pub(super) fn remove_added(&self, name: &str, uri: &str, listing: &mut ChannelListing) -> bool {
        let Some(stored) = &self.stored else {
            lock(&self.listings).insert(name.to_owned(), listing.clone());
            return false;
        };
        let Some(original) = stored.get(name).filter(|list| list.uri == uri) else { return false };

        // An empty file is a marker, so its removal changes no data.
        let files_with_data = original.files.iter().filter(|(_, (bytes, _))| *bytes > 0);
        let mut missing: BTreeSet<&str> = files_with_data.map(|(path, _)| path.as_str()).collect();
        let mut changes = Vec::new();
        let mut added = BTreeSet::new();
        for (position, file) in listing.files().enumerate() {
            let path = file.path.display().to_string();
            if let Some((bytes, version)) = original.files.get(&path) {
                missing.remove(path.as_str());
                if *bytes != file.object.bytes || *version != listing.file_version(&file) {
                    changes.push(format!("`{path}` was changed"));
                }
            } else if !is_hidden(&file.path) {
                added.insert(position);
            }
        }

        // New files may replace the missing ones, so hiding them could leave a part of the data.
        if !missing.is_empty() {
            let removals = missing.iter().map(|path| format!("`{path}` was removed"));
            let additions = std::mem::take(&mut added)
                .into_iter()
                .map(|position| format!("`{}` was added", listing.file_path(position).display()));
            changes = removals.chain(changes).chain(additions).collect();
        }
        if !changes.is_empty() {
            lock(&self.changes).insert(name.to_owned(), describe_changes(name, &changes));
        }

        let Some(first_added) = added.first() else { return false };
        eprintln!(
            "channel {name}: ignoring {} added after the job began, such as `{}`",
            format_count(added.len(), "file"),
            listing.file_path(*first_added).display()
        );
        listing.remove_files(&added);
        true
    }

    /// Returns an ending for an error about different data, which names the files that differ.
    /// It is empty if there are none.
    pub(crate) fn changed_files_hint(&self) -> String {
        lock(&self.changes).values().map(String::as_str).collect()
    }
}

fn describe_changes(channel: &str, changes: &[String]) -> String {
    let named = changes[..changes.len().min(MAX_NAMED_FILES)].join(", ");
    match changes.len().saturating_sub(MAX_NAMED_FILES) {
        0 => format!("; in channel `{channel}`, {named}"),
        others => format!("; in channel `{channel}`, {named}, and {others} more"),
    }
}

/// Programs add hidden files at any time, and no dataset reads them.
fn is_hidden(path: &Path) -> bool {
    path.iter().any(|name| name.as_encoded_bytes().starts_with(b"."))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use api::config::StoreSection;

    use super::*;
    use crate::channels::ChannelOpener;

    /// A job on a folder of two files, which has started once.
    struct StartedJob {
        folder: tempfile::TempDir,
        spec: JobSpec,
        store: Store,
    }

    impl StartedJob {
        fn new(is_streamed: bool) -> Self {
            let folder = tempfile::tempdir().expect("a folder");
            fs::create_dir(folder.path().join("corpus")).expect("creates");
            fs::write(folder.path().join("corpus/a.txt"), "first").expect("writes");
            fs::write(folder.path().join("linked.txt"), "second").expect("writes");
            std::os::unix::fs::symlink("../linked.txt", folder.path().join("corpus/b.txt"))
                .expect("links");

            let uri = format!("file://{}", folder.path().display());
            let store = Store::open(&StoreSection::default(), &uri).expect("opens");
            let text = format!(
                "name = 'gpt'\nalgorithm = 'transformer'\nstop.max_steps = 1\n\
                 channels.train = {{ uri = '{uri}/corpus', stream = {is_streamed} }}\n"
            );
            let spec = JobSpec::parse(&text, "job.toml", folder.path(), &[]).expect("a job");

            let job = Self { folder, spec, store };
            assert_eq!(job.open(&KeptFiles::default()), (vec![5, 6], String::new()));
            job
        }

        /// Opens the channel as a rank does that joins the running job.
        fn start(&self) -> (Vec<u64>, String) {
            self.open(&KeptFiles::fetch(&self.spec, &self.store).expect("answered"))
        }

        /// Returns the sizes of the files that a rank reads, and its hint.
        fn open(&self, kept_files: &KeptFiles) -> (Vec<u64>, String) {
            let config = StoreSection::default();
            let opener = ChannelOpener {
                kept_files: Some(kept_files),
                ..ChannelOpener::without_cluster(&self.spec, &config)
            };
            let channels = opener.localize().expect("opens");
            kept_files.keep(&self.spec, &self.store).expect("stored");

            let mut sizes: Vec<u64> = match channels.streams.get("train") {
                Some(stream) => (0..stream.file_count()).map(|it| stream.file_size(it)).collect(),
                None => fs::read_dir(&channels.paths["train"])
                    .expect("lists")
                    .map(|entry| entry.expect("an entry").path().metadata().expect("exists").len())
                    .collect(),
            };
            sizes.sort_unstable();
            (sizes, kept_files.changed_files_hint())
        }
    }

    #[test]
    fn added_files_are_ignored_and_removed_or_changed_ones_are_named() {
        for is_streamed in [false, true] {
            let job = StartedJob::new(is_streamed);
            let corpus = job.folder.path().join("corpus");
            fs::write(corpus.join("late.txt"), "a late file").expect("writes");
            assert_eq!(job.start(), (vec![5, 6], String::new()));

            fs::write(corpus.join("a.txt"), "changed").expect("writes");
            let hint = "; in channel `train`, `a.txt` was changed";
            assert_eq!(job.start(), (vec![6, 7], hint.to_owned()));

            fs::remove_file(corpus.join("b.txt")).expect("removes");
            let hint = "; in channel `train`, `b.txt` was removed, `a.txt` was changed, \
                        `late.txt` was added";
            assert_eq!(job.start(), (vec![7, 11], hint.to_owned()));
        }
    }

    #[test]
    fn a_job_that_has_not_trained_replaces_its_list() {
        let job = StartedJob::new(true);
        let corpus = job.folder.path().join("corpus");
        fs::write(corpus.join("c.txt"), "forgotten").expect("writes");
        assert_eq!(job.open(&KeptFiles::default()).0, [5, 6, 9]);

        fs::write(corpus.join("late.txt"), "a late file").expect("writes");
        assert_eq!(job.start().0, [5, 6, 9]);
    }

    #[test]
    fn a_renamed_file_is_still_read() {
        let job = StartedJob::new(true);
        let corpus = job.folder.path().join("corpus");
        fs::rename(corpus.join("a.txt"), corpus.join("a1.txt")).expect("renames");
        assert_eq!(job.start().0, [5, 6]);
    }

    #[test]
    fn the_list_is_deleted_with_its_job() {
        let name = StartedJob::new(true).spec.name;
        let key = keys::data_files(&name);
        let deleted_folders = keys::non_model_folders(&name);
        assert!(deleted_folders.iter().any(|folder| key.starts_with(&format!("{folder}/"))));
    }
}
