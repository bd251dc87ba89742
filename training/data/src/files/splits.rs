//! Selects a dataset split by channel name. Datasets often ship as one folder with a training and a
//! held-out split: `train-images…` and `t10k-images…`, `train.csv` and `test.csv`, or `train/` and
//! `val/`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;

/// A split, as recognized from a file, folder or channel name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DatasetSplit {
    Train,
    Validation,
    Test,
}

impl DatasetSplit {
    /// Detects the split in names such as `test.csv`, `X_train`, `TrainingSet`, `val2017` or
    /// `t10k-images`.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        let mut words = vec![String::new()];
        let mut was_lowercase = false;
        for character in name.chars() {
            if !character.is_ascii_alphanumeric()
                || (was_lowercase && character.is_ascii_uppercase())
            {
                words.push(String::new());
            }
            was_lowercase = character.is_ascii_lowercase();
            if let (true, Some(word)) = (character.is_ascii_alphanumeric(), words.last_mut()) {
                word.push(character.to_ascii_lowercase());
            }
        }

        words.iter().find_map(|word| match word.trim_end_matches(|c: char| c.is_ascii_digit()) {
            "train" | "training" => Some(Self::Train),
            "validation" | "valid" | "val" | "dev" | "eval" => Some(Self::Validation),
            "test" | "testing" | "t10k" => Some(Self::Test),
            _ => None,
        })
    }

    /// Returns the splits that suit `channel`, best first.
    pub(super) fn preferred_for(channel: &str) -> [Self; 2] {
        match Self::from_name(channel) {
            Some(Self::Train) => [Self::Train, Self::Train],
            Some(Self::Test) => [Self::Test, Self::Validation],
            _ => [Self::Validation, Self::Test],
        }
    }
}

/// Returns the files of the channel's split, and records the others in `findings`. Splits are
/// detected in the first folder level that has more than one entry.
///
/// # Errors
/// Fails if the folder holds several splits, but none for the channel.
pub(crate) fn select_split(
    source: &DataSource<'_>,
    files: Vec<PathBuf>,
    findings: &mut ChannelFindings,
) -> Result<Vec<PathBuf>, DataError> {
    let Some(channel) = source.channel else { return Ok(files) };
    let mut root = source.path.to_owned();
    loop {
        let names: BTreeSet<String> =
            files.iter().filter_map(|path| first_component_below(&root, path)).collect();
        let splits: BTreeSet<DatasetSplit> =
            names.iter().filter_map(|name| DatasetSplit::from_name(name)).collect();
        let selected_split =
            DatasetSplit::preferred_for(channel).into_iter().find(|split| splits.contains(split));

        // Require at least two split names. A single one may be a class name, such as a `train`
        // folder next to `bus` and `car`.
        let has_multiple_splits = splits.len() > 1;
        let format_names = || Vec::from_iter(names.iter().take(3).map(String::as_str)).join("`, `");
        if selected_split.is_none() && has_multiple_splits {
            return Err(source.malformed(format!(
                "has no split for the channel `{channel}`, only `{}`: specify its files in the \
                 channel's uri",
                format_names()
            )));
        }

        // A held-out channel with only training files is suspicious. Only warn, because scripts
        // often use the same file name for every channel.
        let has_only_training = !names.is_empty()
            && names.iter().all(|name| DatasetSplit::from_name(name) == Some(DatasetSplit::Train));
        if selected_split.is_none() && has_only_training {
            findings.warn(format!(
                "it contains only `{}`: if this is the training data, the metrics of `{channel}` \
                 will be too optimistic",
                format_names()
            ));
            return Ok(files);
        }

        if has_multiple_splits {
            let is_in_split = |path: &PathBuf| {
                first_component_below(&root, path).and_then(|name| DatasetSplit::from_name(&name))
                    == selected_split
            };
            let (selected, other_files): (Vec<_>, Vec<_>) =
                files.into_iter().partition(is_in_split);
            for path in other_files {
                findings.record_skipped_file(
                    "another split of the dataset",
                    source.relative_name(&path),
                );
            }
            return Ok(selected);
        }

        let mut names = names.into_iter();
        let (Some(only_child), None) = (names.next(), names.next()) else { return Ok(files) };
        root.push(only_child);
    }
}

/// Returns the first component of `path` relative to `root`.
fn first_component_below(root: &Path, path: &Path) -> Option<String> {
    let first = path.strip_prefix(root).ok()?.components().next()?;
    Some(first.as_os_str().to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected_files(channel: &str, names: &[&str]) -> Vec<String> {
        let source = DataSource::channel(channel, Path::new("/data"));
        let files = names.iter().map(|name| source.path.join(name)).collect();
        let mut findings = ChannelFindings::new(&source);
        let selected = select_split(&source, files, &mut findings).expect("there is such a part");
        let skipped_count: u64 =
            findings.into_text_report(0, 0).left_out.iter().map(|l| l.count).sum();
        assert_eq!(selected.len() + skipped_count as usize, names.len(), "each is used or named");
        selected.iter().map(|path| source.relative_name(path)).collect()
    }

    #[test]
    fn channel_name_selects_the_split() {
        let files = ["data/train-00000-of-00002.parquet", "data/test-00000-of-00001.parquet"];
        assert_eq!(selected_files("train", &files), files[..1]);
        assert_eq!(selected_files("validation", &files), files[1..]);

        let three_splits = ["train.csv", "val.csv", "test.csv"];
        assert_eq!(selected_files("validation", &three_splits), ["val.csv"]);
        assert_eq!(selected_files("test", &three_splits), ["test.csv"]);
        assert_eq!(
            selected_files("train", &["train/cat/1.png", "test/cat/1.png"]),
            ["train/cat/1.png"]
        );
        assert_eq!(
            selected_files("train", &["t10k-images-idx3", "train-images-idx3"]),
            ["train-images-idx3"]
        );
    }

    #[test]
    fn a_held_out_channel_reads_its_only_file_whatever_its_name() {
        let source = DataSource::channel("test", Path::new("/data"));
        let files = vec![source.path.join("train.json")];
        let mut findings = ChannelFindings::new(&source);
        assert_eq!(select_split(&source, files.clone(), &mut findings).expect("read"), files);
        let warnings = findings.into_text_report(0, 0).warnings;
        assert!(warnings[0].starts_with("it contains only `train.json`"), "{warnings:?}");
    }

    #[test]
    fn all_files_are_used_without_multiple_splits() {
        for files in [
            &["part-1.csv", "part-2.csv"][..],
            &["train-1.csv", "train-2.csv"],
            // Here `train` is a class of vehicle.
            &["bus/1.png", "train/1.png", "car/1.png"],
            &["cat/train_1.png", "cat/test_1.png", "dog/1.png"],
        ] {
            assert_eq!(selected_files("train", files), files);
        }
    }
}
