//! Decides which files of a folder are a dataset's data. The decision depends only on names and
//! sizes, so it is the same for data that are loaded, streamed or packed.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use super::earlier_rules::select_outermost_split;
use super::numbering::record_missing_shards;
use super::source::{COMPRESSIONS, DataSource, has_extension};
use super::splits::DatasetSplit;
use super::walk::is_hidden;
use crate::channel::Channel;
use crate::error::DataError;
use crate::findings::ChannelFindings;

/// The stems of files that describe a dataset, whatever their extension.
const DESCRIPTION_NAMES: [&str; 9] = [
    "readme",
    "license",
    "licence",
    "_success",
    "_metadata",
    "_common_metadata",
    "md5sums",
    "sha1sums",
    "sha256sums",
];
/// The stems of a tokenizer's files, and of those that Hugging Face's `datasets` writes.
const COMPANION_NAMES: [&str; 9] = [
    "tokenizer",
    "tokenizer_config",
    "special_tokens_map",
    "added_tokens",
    "vocab",
    "merges",
    "dataset_info",
    "dataset_infos",
    "dataset_dict",
];
const MARKER_EXTENSIONS: [&str; 4] = ["crc", "done", "md5", "sha256"];
/// Files with these extensions often accompany images, and are never images themselves.
const ANNOTATION_EXTENSIONS: [&str; 10] =
    ["json", "txt", "md", "xml", "idx", "lst", "cls", "yaml", "yml", "py"];
/// The extensions of files that hold tokens.
pub(crate) const SHARD_EXTENSIONS: [&str; 3] = ["pack", "bin", "idx"];
/// The extensions of files that hold a corpus, whether or not it can be read.
const CORPUS_EXTENSIONS: [&str; 16] = [
    "txt", "raw", "tokens", "json", "jsonl", "ndjson", "csv", "tsv", "parquet", "pq", "arrow",
    "avro", "tar", "tgz", "lz4", "br",
];

/// The extensions of tables that no reader can open.
const UNREADABLE_EXTENSIONS: [&str; 4] = ["arrow", "avro", "feather", "orc"];
/// The extensions of compression formats that no reader can open.
const UNREADABLE_COMPRESSIONS: [&str; 5] = ["bz2", "lz4", "br", "zip", "7z"];

/// What a dataset's files hold, which decides the names that count as data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Any file may be a document, including source code.
    Text,
    /// Tables and shards, whose files may have any extension.
    Rows,
    /// One image per file. Only folders name a split, since `cat/test_1.png` is just a cat.
    Images,
}

/// A file in a dataset's folder.
#[derive(Debug)]
pub(crate) struct ListedFile {
    /// The path within the folder.
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
}

/// Returns whether a file's name says that it holds text or rows.
pub(crate) fn is_named_like_corpus(path: &Path) -> bool {
    has_extension(path, &CORPUS_EXTENSIONS)
}

/// Returns whether a file only describes the data, marks them as complete, or was derived from them.
pub(crate) fn is_metadata(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
    let is_prose = path.extension().is_none() || has_extension(path, &["md"]);
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| stem.starts_with(*prefix));

    let is_description = DESCRIPTION_NAMES.contains(&stem.as_str())
        || stem.ends_with(".recipe")
        || stem == "sample_submission"
        || (is_prose && has_prefix(&["readme", "license-", "_committed_", "_started_"]));
    let is_companion = COMPANION_NAMES.contains(&stem.as_str())
        && has_extension(path, &["json", "txt", "model", "bpe"]);
    let is_marker = has_extension(path, &MARKER_EXTENSIONS);
    !has_extension(path, &SHARD_EXTENSIONS)
        && (is_description || is_companion || is_marker || is_megatron_cache(path))
}

/// Returns whether a file's name says that it holds no images, although it may lie among them.
pub(crate) fn accompanies_images(path: &Path) -> bool {
    is_metadata(path) || has_extension(path, &ANNOTATION_EXTENSIONS)
}

/// Megatron keeps its sample order in `NAME/cache/GPTDataset_indices/`, or next to the tokens.
fn is_megatron_cache(path: &Path) -> bool {
    let name = path.to_string_lossy();
    name.contains("Dataset_indices/")
        || (name.contains("cache/") && name.contains("Dataset-"))
        || (name.contains("_indexmap_") && name.ends_with(".npy"))
}

/// Returns the positions of the files that a text channel reads, and records the others in
/// `findings`. A source without a channel gets the training split.
///
/// # Errors
/// Fails if the channel's split is unclear, a file is there both compressed and unpacked, or a
/// numbered shard is missing.
pub(crate) fn select_text_files(
    source: &DataSource<'_>,
    files: &[ListedFile],
    allow_skipped: bool,
    findings: &mut ChannelFindings,
) -> Result<Vec<usize>, DataError> {
    let mut selected = Vec::new();
    for (position, ListedFile { path, .. }) in files.iter().enumerate() {
        if path.ancestors().any(is_hidden) {
            findings.record_skipped_file("hidden", path.display().to_string());
        } else if is_metadata(path) {
            findings.record_skipped_file("not data", path.display().to_string());
        } else {
            selected.push(position);
        }
    }

    let paths = Vec::from_iter(files.iter().map(|file| file.path.as_path()));
    let mut selected = retain_split(source, Content::Text, &paths, selected, findings)?;
    refuse_unpacked_archives(source, &paths, &selected)?;
    skip_merged_parts(files, &mut selected, findings);
    record_missing_shards(selected.iter().map(|file| &files[*file].path), &[], findings);
    findings.check_skipped(source, 0, allow_skipped)?;
    Ok(selected)
}

/// Returns the tables or images of the channel's split, and records the others in `findings`.
///
/// # Errors
/// Fails if the channel's split is unclear, or if a table is there both compressed and unpacked.
pub(crate) fn select_split(
    channel: &Channel<'_>,
    content: Content,
    files: Vec<PathBuf>,
    findings: &mut ChannelFindings,
) -> Result<Vec<PathBuf>, DataError> {
    let source = channel.source();
    if channel.uses_earlier_rules {
        return select_outermost_split(&source, files, findings);
    }

    let paths = Vec::from_iter(files.iter().map(|path| channel.relative_path(path)));
    let candidates = Vec::from_iter(0..paths.len());
    let selected = retain_split(&source, content, &paths, candidates, findings)?;
    refuse_unpacked_archives(&source, &paths, &selected)?;

    // Only warn, because scripts often use the same file name for every channel.
    let is_training = |path: &&Path| {
        named_splits(path, content).first().is_some_and(|it| it.1 == DatasetSplit::Train)
    };
    if let Some(first) = paths.first()
        && DatasetSplit::from_name(channel.name) != Some(DatasetSplit::Train)
        && paths.iter().all(is_training)
    {
        findings.warn(format!(
            "all its files are named like training data, such as `{}`: if they are, the metrics of \
             `{}` will be too optimistic",
            first.display(),
            channel.name
        ));
    }
    Ok(selected.into_iter().map(|file| files[file].clone()).collect())
}

/// Returns the first file of each split, or nothing if a training channel would read all `paths`.
pub(super) fn find_split_examples<'a>(paths: &[&'a Path]) -> Vec<&'a Path> {
    let source = DataSource::channel("train", Path::new(""));
    let candidates = Vec::from_iter(0..paths.len());
    let mut findings = ChannelFindings::default();
    let selection = retain_split(&source, Content::Rows, paths, candidates, &mut findings);
    if selection.is_ok_and(|selected| selected.len() == paths.len()) {
        return Vec::new();
    }

    let mut examples = BTreeMap::new();
    for path in paths {
        let split = named_splits(path, Content::Rows).last().map(|it| it.1);
        examples.entry(split).or_insert(*path);
    }
    examples.into_values().collect()
}

/// Removes the tables that no reader can open, and records them as unusable. An archive next to its
/// unpacked table is not such a file.
pub(crate) fn remove_unreadable_tables(
    source: &DataSource<'_>,
    files: &mut Vec<PathBuf>,
    findings: &mut ChannelFindings,
) {
    let is_unreadable = |path: &&PathBuf| {
        let unpacked = path.with_extension("");
        has_extension(path, &UNREADABLE_EXTENSIONS)
            || (has_extension(path, &UNREADABLE_COMPRESSIONS)
                && is_named_like_corpus(&unpacked)
                && !files.contains(&unpacked))
    };
    let unreadable: HashSet<PathBuf> = files.iter().filter(is_unreadable).cloned().collect();
    // Without other files, the reader's own error says more.
    if unreadable.len() == files.len() {
        return;
    }
    for path in files.extract_if(.., |path| unreadable.contains(&*path)) {
        let reason = "its format cannot be read: unpack it, or convert it to CSV or Parquet";
        findings.record_unusable_file(reason, source.relative_name(&path));
    }
}

/// Returns the splits that the components of `path` name, outermost first, each with the folder
/// that holds the component. Source code such as `train.py` belongs to no split.
fn named_splits(path: &Path, content: Content) -> Vec<(&Path, DatasetSplit)> {
    let may_be_split = match content {
        Content::Text => {
            path.extension().is_none()
                || is_named_like_corpus(path)
                || has_extension(path, &SHARD_EXTENSIONS)
                || has_extension(path, &["train", "valid", "dev", "test", "xz", "bz2", "zip", "7z"])
        }
        Content::Rows => !has_extension(path, &["py", "ipynb", "sh"]),
        Content::Images => true,
    };
    let mut splits = Vec::new();
    for component in
        path.ancestors().skip(usize::from(content == Content::Images)).filter(|_| may_be_split)
    {
        let split = component.file_name().and_then(|it| DatasetSplit::from_name(it.to_str()?));
        splits.extend(component.parent().zip(split));
    }
    splits.reverse();
    splits
}

/// Returns whether a file's name says nothing but that it is held out, as `test-00-of-02.csv` does.
fn is_held_out_file(path: &Path) -> bool {
    let name = path.to_string_lossy();
    let stem = name.split('.').next().unwrap_or_default();
    let words = stem.split(|it: char| !it.is_alphabetic()).filter(|it| !["", "of"].contains(it));
    words.count() == 1
        && is_named_like_corpus(path)
        && DatasetSplit::from_name(stem).is_some_and(|split| split != DatasetSplit::Train)
}

/// Refuses `a.jsonl.gz` next to `a.jsonl`. Their names do not tell whether reading both repeats rows,
/// or skipping one loses rows.
fn refuse_unpacked_archives(
    source: &DataSource<'_>,
    paths: &[&Path],
    selected: &[usize],
) -> Result<(), DataError> {
    let names = HashSet::<&Path>::from_iter(selected.iter().map(|file| paths[*file]));
    for path in selected.iter().map(|file| paths[*file]) {
        let unpacked = path.with_extension("");
        if path.extension().is_some_and(|it| COMPRESSIONS.iter().any(|known| it == *known))
            && (is_named_like_corpus(path) || has_extension(path, &["rec"]))
            && names.contains(unpacked.as_path())
        {
            return Err(source.malformed(format!(
                "holds both `{}` and `{}`, expected one of them: remove one if they have the same \
                 content, or rename one to read both",
                unpacked.display(),
                path.display()
            )));
        }
    }
    Ok(())
}

/// Keeps the channel's split, if a folder at any depth holds several.
fn retain_split(
    source: &DataSource<'_>,
    content: Content,
    paths: &[&Path],
    candidates: Vec<usize>,
    findings: &mut ChannelFindings,
) -> Result<Vec<usize>, DataError> {
    let mut splits_by_folder = HashMap::<&Path, BTreeSet<DatasetSplit>>::new();
    let mut split_extensions = HashSet::<&OsStr>::new();
    for path in candidates.iter().map(|file| paths[*file]) {
        for (folder, split) in named_splits(path, content) {
            splits_by_folder.entry(folder).or_default().insert(split);
            split_extensions.extend(path.extension());
        }
    }
    // In `data.csv` next to `test.csv`, only the held-out split has a name.
    let root = Path::new("");
    let root_files =
        candidates.iter().map(|file| paths[*file]).filter(|_| content != Content::Images);
    let root_files = Vec::from_iter(root_files.filter(|path| path.parent() == Some(root)));
    let has_unnamed_split = root_files.iter().filter(|it| is_held_out_file(it)).any(|held_out| {
        root_files.iter().any(|other| {
            other.extension() == held_out.extension() && named_splits(other, content).is_empty()
        })
    });
    splits_by_folder.retain(|folder, it| it.len() > 1 || (has_unnamed_split && *folder == root));
    if splits_by_folder.is_empty() {
        return Ok(candidates);
    }

    let channel = source.channel.unwrap_or("train");
    let exists = |split: &DatasetSplit| splits_by_folder.values().any(|it| it.contains(split));
    let wanted_split = DatasetSplit::preferred_for(channel).into_iter().find(exists);
    let advice = match (content, source.channel) {
        (Content::Rows | Content::Images, _) => "or specify the files in the channel's uri",
        (Content::Text, Some(_)) => {
            "or set hyperparameters.data_files = \"all\" to read every file"
        }
        (Content::Text, None) => "or name the files to pack",
    };
    let is_data = |path: &Path| match content {
        Content::Text => is_named_like_corpus(path) || has_extension(path, &SHARD_EXTENSIONS),
        Content::Rows => path.extension().is_some_and(|it| split_extensions.contains(it)),
        // Next to the splits there are often previews, or images that have no labels.
        Content::Images => !path.ancestors().any(|folder| splits_by_folder.contains_key(folder)),
    };

    let mut selected = Vec::new();
    for file in candidates {
        let path = paths[file];
        let splits = named_splits(path, content);
        let deciding = splits.iter().find(|it| splits_by_folder.contains_key(it.0));
        let split = deciding.or(splits.last()).map(|it| it.1);
        if split.is_some() && split == wanted_split {
            selected.push(file);
        } else if split.is_some() {
            findings
                .record_skipped_file("another split of the dataset", path.display().to_string());
        } else if is_data(path) {
            return Err(source.malformed(format!(
                "holds several splits, but `{}` is in none of them: move it elsewhere, put its \
                 split into its name, {advice}",
                path.display()
            )));
        } else {
            findings.record_skipped_file("in no split of the dataset", path.display().to_string());
        }
    }

    if selected.is_empty() {
        return Err(source.malformed(format!(
            "has no split for `{channel}`{}; give the folder of one split, {advice}",
            findings.format_skipped()
        )));
    }
    Ok(selected)
}

/// Megatron's `--partitions` merges `NAME_0_text_document` and so on into `NAME_text_document`, and
/// leaves the parts next to it.
fn skip_merged_parts(
    files: &[ListedFile],
    selected: &mut Vec<usize>,
    findings: &mut ChannelFindings,
) {
    let token_files = selected.iter().map(|file| &files[*file]);
    let token_files = Vec::from_iter(token_files.filter(|it| has_extension(&it.path, &["bin"])));

    let mut parts_by_whole = HashMap::<PathBuf, Vec<&ListedFile>>::new();
    for file in token_files.iter().copied() {
        let name = file.path.file_stem().unwrap_or_default().to_string_lossy();
        let words = Vec::from_iter(name.split('_'));
        for position in (1..words.len()).filter(|it| words[*it].parse::<u32>().is_ok()) {
            let stem = [&words[..position], &words[position + 1..]].concat().join("_");
            let whole = file.path.with_file_name(format!("{stem}.bin"));
            parts_by_whole.entry(whole).or_default().push(file);
        }
    }

    let mut merged_parts = HashSet::<PathBuf>::new();
    for whole in token_files {
        if let Some(parts) = parts_by_whole.get(&whole.path)
            && parts.len() > 1
            && parts.iter().map(|part| part.bytes).sum::<u64>() == whole.bytes
        {
            merged_parts.extend(parts.iter().map(|part| part.path.clone()));
            merged_parts.extend(parts.iter().map(|part| part.path.with_extension("idx")));
        }
    }

    for file in selected.extract_if(.., |file| merged_parts.contains(&files[*file].path)) {
        let name = files[file].path.display().to_string();
        findings.record_skipped_file("a part that was merged into another file", name);
    }
}
