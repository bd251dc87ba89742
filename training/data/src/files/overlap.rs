//! Detects a held-out channel that holds copies of the training files.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::shard_reader::ShardReader;
use crate::channel::Channel;
use crate::error::DataError;
use crate::findings::ChannelFindings;

/// Files of one size are compared by this many bytes at each end, so that streams stay cheap.
const COMPARED_BYTES: u64 = 64 << 10;

/// Checks that a job's `test` scores would not be computed on its training files. `is_requested`
/// says whether the job came through the SageMaker API.
///
/// # Errors
/// Fails, naming both files, if the channels share data.
pub fn check_test_channel(
    algorithm: &str,
    is_requested: bool,
    train: &Channel<'_>,
    test: &Channel<'_>,
) -> Result<(), DataError> {
    let may_share_files = match algorithm {
        // It finds the anomalies among its training rows, and never trains on their labels.
        "randomcutforest" => true,
        // SageMaker tunes these only by a `test:` metric, so its SDK's users repeat the training
        // data there. They have no labels that a model could memorise.
        "kmeans" | "lda" | "ntm" => is_requested,
        _ => false,
    };
    if may_share_files || test.is_resumed { Ok(()) } else { test.check_held_out_from(train) }
}

impl Channel<'_> {
    fn check_held_out_from(&self, train: &Channel<'_>) -> Result<(), DataError> {
        let (own_files, train_files) = (self.sized_files()?, train.sized_files()?);
        let own_sizes: HashSet<u64> = own_files.iter().map(|file| file.1).collect();
        let train_sizes: HashSet<u64> = train_files.iter().map(|file| file.1).collect();

        let mut train_paths = HashMap::new();
        for (path, bytes) in train_files.iter().filter(|file| own_sizes.contains(&file.1)) {
            train_paths.insert(train.fingerprint(path, *bytes)?, path);
        }

        let total_bytes: u64 = own_files.iter().map(|file| file.1).sum();
        let mut shared_bytes = 0;
        for (path, bytes) in own_files.iter().filter(|file| train_sizes.contains(&file.1)) {
            let Some(original) = train_paths.get(&self.fingerprint(path, *bytes)?) else {
                continue;
            };
            shared_bytes += *bytes;
            // Parts without rows, which hold only a header or a schema, are equal everywhere.
            if *bytes > COMPARED_BYTES || 2 * shared_bytes > total_bytes {
                return Err(self.source().with_path(path).malformed(format!(
                    "is the same file as `{}` in the channel `{}`, expected data that the model \
                     is not trained on: give other files, or remove the channel `{}`",
                    original.display(),
                    train.name,
                    self.name
                )));
            }
        }
        Ok(())
    }

    fn sized_files(&self) -> Result<Vec<(PathBuf, u64)>, DataError> {
        let mut files = Vec::new();
        for path in self.list_files(&mut ChannelFindings::default())? {
            let bytes = match self.streamed_file(&path) {
                Some((reader, file)) => reader.size(file),
                None => path.metadata().map_or(0, |metadata| metadata.len()),
            };
            if bytes > 0 {
                files.push((path, bytes));
            }
        }
        Ok(files)
    }

    fn streamed_file(&self, path: &Path) -> Option<(ShardReader, usize)> {
        let reader = ShardReader::new(self.name, self.stream?);
        let file = reader.find(path.strip_prefix(self.path).ok()?)?;
        Some((reader, file))
    }

    fn fingerprint(&self, path: &Path, bytes: u64) -> Result<blake3::Hash, DataError> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&bytes.to_le_bytes());
        for range in [0..bytes.min(COMPARED_BYTES), bytes.saturating_sub(COMPARED_BYTES)..bytes] {
            let content = match self.streamed_file(path) {
                Some((reader, file)) => reader.read(file, range)?,
                None => read_range(path, range)
                    .map_err(|error| self.source().with_path(path).unreadable(error))?,
            };
            hasher.update(&content);
        }
        Ok(hasher.finalize())
    }
}

fn read_range(path: &Path, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut content = vec![0; (range.end - range.start) as usize];
    File::open(path)?.read_exact_at(&mut content, range.start)?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::InMemoryFiles;
    use crate::testing::TestFolder;

    #[test]
    fn a_copy_of_a_training_file_is_not_held_out() {
        let folder = TestFolder::with_files(&[
            ("one/a.csv", b"y,x\n0,1\n"),
            ("one/no-rows.csv", b"y,x\n"),
            ("copy/b.csv", b"y,x\n0,1\n"),
            ("other/a.csv", b"y,x\n1,2\n"),
            ("other/no-rows.csv", b"y,x\n"),
        ]);
        let [one, copy, other] = ["one", "copy", "other"].map(|name| folder.path(name));
        let stream = InMemoryFiles::shared([("a.csv", b"y,x\n0,1\n".to_vec())]);
        let loaded = Channel::new("train", &one);

        for train in [loaded, Channel { stream: Some(&stream), ..loaded }] {
            Channel::new("test", &other).check_held_out_from(&train).unwrap();
            let error = Channel::new("test", &copy).check_held_out_from(&train).unwrap_err();
            assert!(error.to_string().contains("b.csv`: is the same file as"), "{error}");
        }
    }

    #[test]
    fn a_resumed_job_keeps_the_files_that_it_began_with() {
        let folder = TestFolder::with_files(&[("part-0-of-2.csv", b"y,x\n0,1\n")]);
        let path = folder.path("");
        let channel = Channel::new("train", &path);
        assert!(channel.list_files(&mut ChannelFindings::default()).is_err());

        let resumed = Channel { is_resumed: true, ..channel };
        assert_eq!(resumed.list_files(&mut ChannelFindings::default()).unwrap().len(), 1);
        check_test_channel("knn", false, &resumed, &Channel { name: "test", ..resumed }).unwrap();
    }

    #[test]
    fn only_some_unsupervised_jobs_may_test_on_their_training_files() {
        let folder = TestFolder::with_files(&[("a.csv", b"y,x\n0,1\n")]);
        let path = folder.path("");
        let [train, test] = ["train", "test"].map(|name| Channel::new(name, &path));
        let is_accepted = |algorithm: &str, is_requested: bool| {
            check_test_channel(algorithm, is_requested, &train, &test).is_ok()
        };
        assert!(is_accepted("randomcutforest", false) && is_accepted("kmeans", true));
        assert!(!is_accepted("kmeans", false) && !is_accepted("xgboost", true));
    }
}
