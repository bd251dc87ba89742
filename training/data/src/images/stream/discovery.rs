//! Finds out which files of a streamed channel hold images, and in which format.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::channel::Channel;
use crate::error::DataError;
use crate::files::dataset_files::{Content, accompanies_images, is_metadata, select_split};
use crate::files::shard_reader::ShardReader;
use crate::files::source::has_extension;
use crate::files::streamed::StreamedFiles;
use crate::files::walk::is_hidden;
use crate::findings::ChannelFindings;
use crate::images::encoded_images::{SIGNATURE_BYTES, has_image_extension, has_image_signature};
use crate::images::tables::{is_table, natural_sort_key};

/// This many image files are the dataset, even next to the archive that they came from.
const MANY_IMAGES: usize = 1000;
/// How many files are checked for an image signature at a time.
const SIGNATURE_BATCH_SIZE: usize = 1024;

/// A file format that can be streamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileKind {
    Tar,
    RecordIo,
    Parquet,
    Image,
}

/// The files that hold a channel's images.
pub(super) struct ImageFiles {
    pub(super) kind: FileKind,
    /// Positions among the channel's files, in reading order.
    pub(super) files: Vec<usize>,
}

impl FileKind {
    fn from_name(path: &Path) -> Option<Self> {
        if has_image_extension(path) {
            Some(Self::Image)
        } else if has_extension(path, &["tar", "tgz"]) {
            Some(Self::Tar)
        } else if has_extension(path, &["rec"]) {
            Some(Self::RecordIo)
        } else {
            has_extension(path, &["parquet", "pq"]).then_some(Self::Parquet)
        }
    }

    fn from_content_type(content_type: &str) -> Option<Self> {
        match content_type.split(';').next()?.trim() {
            "application/x-tar" => Some(Self::Tar),
            "application/x-recordio" => Some(Self::RecordIo),
            "application/x-parquet" => Some(Self::Parquet),
            other => other.starts_with("image/").then_some(Self::Image),
        }
    }

    fn is_archive(self) -> bool {
        matches!(self, Self::Tar | Self::RecordIo)
    }

    fn skip_reason(self) -> &'static str {
        match self {
            Self::Tar => "not a tar file",
            Self::RecordIo => "not a RecordIO file",
            Self::Parquet => "not a Parquet file",
            Self::Image => "not an image",
        }
    }
}

/// Returns whether any file is named like an image, or like a shard that may hold images.
pub(crate) fn has_image_names(files: &dyn StreamedFiles) -> bool {
    (0..files.file_count()).any(|file| FileKind::from_name(&files.file_path(file)).is_some())
}

/// Returns whether a channel has tar or RecordIO files, and nothing that could be read into memory.
pub fn holds_only_image_archives(channel: &Channel<'_>, files: &Arc<dyn StreamedFiles>) -> bool {
    if let Some(content_type) = channel.content_type {
        return FileKind::from_content_type(content_type).is_some_and(FileKind::is_archive);
    }

    let paths = (0..files.file_count()).map(|file| files.file_path(file));
    let mut data_paths = paths
        .filter(|path| !path.ancestors().any(is_hidden) && !accompanies_images(path))
        .peekable();
    data_paths.peek().is_some()
        && data_paths.all(|path| FileKind::from_name(&path).is_some_and(FileKind::is_archive))
}

/// Returns the files that hold the channel's images, and records the others in `findings`. Without a
/// content type, many image files win, or else the format with the most bytes.
pub(super) fn discover(
    channel: &Channel<'_>,
    reader: &ShardReader,
    findings: &mut ChannelFindings,
) -> Result<ImageFiles, DataError> {
    let mut files_by_kind: BTreeMap<FileKind, Vec<usize>> = BTreeMap::new();
    let mut unknown_files = Vec::new();
    let mut other_files = Vec::new();
    for file in 0..reader.stream.file_count() {
        let path = reader.stream.file_path(file);
        if path.ancestors().any(is_hidden) {
            findings.record_skipped_file("hidden", path.display().to_string());
        } else if channel.uses_earlier_rules
            && path.extension().is_some_and(|it| it == "xz" || it == "zstd")
        {
            unknown_files.push(file);
        } else if !channel.uses_earlier_rules && !has_image_extension(&path) && is_metadata(&path) {
            other_files.push(file);
        } else if let Some(kind) = FileKind::from_name(&path) {
            files_by_kind.entry(kind).or_default().push(file);
        } else if accompanies_images(&path) || is_table(&path) {
            other_files.push(file);
        } else {
            unknown_files.push(file);
        }
    }

    let total_bytes = |files: &[usize]| files.iter().map(|file| reader.size(*file)).sum::<u64>();
    let largest = files_by_kind.iter().max_by_key(|(_, files)| total_bytes(files));
    let has_many_images =
        files_by_kind.get(&FileKind::Image).is_some_and(|it| it.len() >= MANY_IMAGES);
    let kind = match channel.content_type {
        Some(content_type) => {
            FileKind::from_content_type(content_type).ok_or_else(|| unsupported_error(channel))?
        }
        None if has_many_images => FileKind::Image,
        None => largest.map_or(FileKind::Image, |(kind, _)| *kind),
    };

    let mut files = files_by_kind.remove(&kind).unwrap_or_default();
    if kind == FileKind::Image {
        files.extend(extract_images_by_signature(reader, &mut unknown_files)?);
        files.sort_unstable();
    } else if files.is_empty() {
        // With an explicit content type, shards may have any names.
        files.append(&mut unknown_files);
    }
    for file in &other_files {
        let path = reader.stream.file_path(*file);
        if kind == FileKind::Image && path.file_stem().is_some_and(|stem| stem == "metadata") {
            findings.warn_at("any labels in these files are not used", path.display().to_string());
        }
    }
    for file in files_by_kind.into_values().chain([unknown_files, other_files]).flatten() {
        findings.record_skipped_file(kind.skip_reason(), display_name(reader, file));
    }
    if files.is_empty() {
        return Err(unsupported_error(channel));
    }

    if kind != FileKind::Image {
        files.sort_by_cached_key(|file| natural_sort_key(&display_name(reader, *file)));
        // Otherwise, selecting the split refuses such a pair.
        if channel.uses_earlier_rules {
            skip_compressed_copies(reader, &mut files, findings);
        }
    }
    let mut image_files = ImageFiles { kind, files };
    if reader.stream.file_count() > 1 {
        retain_split(channel, reader, &mut image_files, findings)?;
    }
    Ok(image_files)
}

/// Returns a file's path within the channel, for messages.
pub(super) fn display_name(reader: &ShardReader, file: usize) -> String {
    reader.stream.file_path(file).display().to_string()
}

fn unsupported_error(channel: &Channel<'_>) -> DataError {
    channel.source().malformed(
        "has no images that can be streamed: expected a folder of images per class, WebDataset's \
         .tar files, RecordIO's .rec files, or Parquet files with encoded images. Other formats \
         are read into memory, up to 4 GiB",
    )
}

/// Removes the files that start like an image from `candidates`, and returns them.
fn extract_images_by_signature(
    reader: &ShardReader,
    candidates: &mut Vec<usize>,
) -> Result<Vec<usize>, DataError> {
    let mut images = Vec::new();
    for batch in std::mem::take(candidates).chunks(SIGNATURE_BATCH_SIZE) {
        for (file, head) in batch.iter().zip(reader.read_heads(batch, SIGNATURE_BYTES)?) {
            match has_image_signature(&head) {
                true => images.push(*file),
                false => candidates.push(*file),
            }
        }
    }
    Ok(images)
}

fn skip_compressed_copies(
    reader: &ShardReader,
    files: &mut Vec<usize>,
    findings: &mut ChannelFindings,
) {
    let paths: HashSet<PathBuf> = files.iter().map(|file| reader.stream.file_path(*file)).collect();
    let is_copy = |file: &mut usize| {
        crate::images::is_compressed_copy(&reader.stream.file_path(*file), &paths)
    };
    for file in files.extract_if(.., is_copy) {
        findings
            .record_skipped_file("a compressed copy of another file", display_name(reader, file));
    }
}

/// Keeps only the channel's split, if the files belong to several, such as `train/` and `val/`.
fn retain_split(
    channel: &Channel<'_>,
    reader: &ShardReader,
    ImageFiles { kind, files }: &mut ImageFiles,
    findings: &mut ChannelFindings,
) -> Result<(), DataError> {
    // An image's folder stands for it, so that millions of paths need not be in memory.
    let representative = |file: &usize| {
        let path = channel.path.join(reader.stream.file_path(*file));
        if *kind == FileKind::Image { path.with_file_name("*") } else { path }
    };
    let mut representatives: Vec<PathBuf> = Vec::new();
    for path in files.iter().map(representative) {
        if representatives.last() != Some(&path) {
            representatives.push(path);
        }
    }

    let representative_count = representatives.len();
    let content = if *kind == FileKind::Image { Content::Images } else { Content::Rows };
    let selected = select_split(channel, content, representatives, findings)?;
    if selected.len() < representative_count {
        let selected: HashSet<PathBuf> = selected.into_iter().collect();
        files.retain(|file| selected.contains(&representative(file)));
    }
    Ok(())
}
