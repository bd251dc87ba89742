//! How earlier releases chose the files of tables and images. The jobs that they started must resume
//! on the same data.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::source::DataSource;
use super::splits::DatasetSplit;
use crate::error::DataError;
use crate::findings::ChannelFindings;

/// Returns whether a file was skipped as a description of the data.
pub(crate) fn was_metadata(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
    ["readme", "license", "licence", "_success", "_metadata"]
        .contains(&stem.replace("_common", "").as_str())
}

/// Removes the xz files, and the `.zstd` files, which were read only if there were no others.
pub(crate) fn remove_new_compressions(files: &mut Vec<PathBuf>) {
    let ends_with = |file: &Path, ending: &str| {
        file.extension().is_some_and(|it| it.eq_ignore_ascii_case(ending))
    };
    files.retain(|file| !ends_with(file, "xz"));
    if !files.iter().all(|file| ends_with(file, "zstd")) {
        files.retain(|file| !ends_with(file, "zstd"));
    }
}

/// Returns the files of the channel's split, and records the others in `findings`. Splits are
/// detected in the first folder level that has more than one entry.
///
/// # Errors
/// Fails if the folder holds several splits, but none for the channel.
pub(super) fn select_outermost_split(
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
    use crate::testing::TestFolder;
    use crate::{Channel, ChannelFindings};

    #[test]
    fn a_job_of_an_earlier_release_keeps_its_files() {
        let folder = TestFolder::with_files(&[
            ("README.md", b"1"),
            ("a.txt", b"1"),
            ("b.txt.xz", b"1"),
            ("vocab.txt", b"1"),
        ]);
        let path = folder.path("");
        let list = |uses_earlier_rules: bool| {
            let channel = Channel { uses_earlier_rules, ..Channel::new("train", &path) };
            channel.list_files(&mut ChannelFindings::default()).unwrap()
        };
        assert_eq!(list(false), [folder.path("a.txt"), folder.path("b.txt.xz")]);
        assert_eq!(list(true), [folder.path("a.txt"), folder.path("vocab.txt")]);
    }
}
