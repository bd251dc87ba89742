//! The catalog of a streamed channel that has one file per image. The labels come from the folder
//! names or from `.lst` files, so no image is read to build it.

use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use super::catalog::{CatalogSummary, ImageCatalog, ImageRequest};
use super::discovery::display_name;
use crate::channel::Channel;
use crate::error::DataError;
use crate::files::limits::MAX_IMAGE_FILE_BYTES;
use crate::files::shard_reader::ShardReader;
use crate::files::streamed::{PendingRead, StreamedFile};
use crate::findings::ChannelFindings;
use crate::images::encoded_images::{NO_CLASS_FOLDERS, class_label, find_class_root};
use crate::images::labels::{LabelTable, count_classes};
use crate::images::lists;

/// Advice for image files whose labels may be in a table, as in a Hugging Face image folder.
pub(super) const LABEL_TABLE_HINT: &str = "Labels in metadata.csv or metadata.jsonl are not read: \
    move the images into class folders, or list them in a `train_lst` channel";

#[derive(Debug)]
struct FileCatalog {
    reader: ShardReader,
    /// Each image's position among the channel's files.
    files: Vec<u32>,
    classes: Vec<u32>,
}

/// Collects labelled files.
struct CatalogBuilder {
    catalog: FileCatalog,
    labels: LabelTable,
    hasher: blake3::Hasher,
    total_bytes: u64,
}

/// Labels each image by its class folder.
pub(super) fn open(
    channel: &Channel<'_>,
    reader: ShardReader,
    files: &[usize],
    labels: LabelTable,
    findings: &mut ChannelFindings,
) -> Result<CatalogSummary, DataError> {
    let paths = files.iter().map(|file| reader.stream.file_path(*file));
    if paths.clone().all(|path| path.components().count() == 1) {
        return Err(channel.source().malformed(format!("{NO_CLASS_FOLDERS}. {LABEL_TABLE_HINT}")));
    }

    let root = find_class_root(Path::new(""), paths);
    if !root.as_os_str().is_empty() {
        findings.note(format!("the classes are the folders in `{}`", root.display()));
    }

    let mut builder = CatalogBuilder::new(reader, labels);
    for position in files {
        let file = builder.catalog.reader.get(*position);
        match class_label(&root, &file.path) {
            Ok(label) => builder.add(*position, &file, label, findings),
            Err(problem) => findings.record_unusable_file(problem, file.path.display().to_string()),
        }
    }
    Ok(builder.finish(findings))
}

/// Takes the images and their labels from `.lst` files.
pub(super) fn open_listed(
    lists: &Channel<'_>,
    reader: ShardReader,
    labels: LabelTable,
    findings: &mut ChannelFindings,
) -> Result<CatalogSummary, DataError> {
    let mut builder = CatalogBuilder::new(reader, labels);

    lists::for_each_entry(&lists.source(), &mut |name, label| {
        let components = Path::new(name).components();
        let path: PathBuf = components.filter(|it| *it != Component::CurDir).collect();
        let reader = &builder.catalog.reader;
        let position = reader.find(&path)?;

        let file = reader.get(position);
        builder.add(position, &file, &label, findings);
        Some(())
    })?;
    Ok(builder.finish(findings))
}

impl CatalogBuilder {
    fn new(reader: ShardReader, labels: LabelTable) -> Self {
        Self {
            catalog: FileCatalog { reader, files: Vec::new(), classes: Vec::new() },
            labels,
            hasher: blake3::Hasher::new_derive_key("cohort image files 1"),
            total_bytes: 0,
        }
    }

    fn add(
        &mut self,
        position: usize,
        file: &StreamedFile,
        label: &str,
        findings: &mut ChannelFindings,
    ) {
        let class = match file.bytes {
            0 => Err("is empty".to_owned()),
            1..=MAX_IMAGE_FILE_BYTES => self.labels.get_or_insert(label),
            _ => {
                Err(format!("has more than {MAX_IMAGE_FILE_BYTES} bytes, which is the size limit"))
            }
        };

        match class {
            Ok(class) => {
                findings.count_used_file();
                self.catalog.files.push(position as u32);
                self.catalog.classes.push(class);
                self.total_bytes += file.bytes;
                self.hasher.update(format!("{} {} {label}\n", file.bytes, file.version).as_bytes());
            }
            Err(problem) => {
                findings
                    .record_unusable_file(&problem, display_name(&self.catalog.reader, position));
            }
        }
    }

    fn finish(mut self, findings: &mut ChannelFindings) -> CatalogSummary {
        findings
            .note("a damaged file is found only when it is read: `cluster data scan` reads all");

        let labels = self.labels.finish(&mut self.catalog.classes);
        CatalogSummary {
            class_sizes: count_classes(&self.catalog.classes, labels.len()),
            catalog: Arc::new(self.catalog),
            labels,
            total_bytes: self.total_bytes,
            digest: self.hasher.finalize().to_hex().to_string(),
        }
    }
}

impl ImageCatalog for FileCatalog {
    fn reader(&self) -> &ShardReader {
        &self.reader
    }

    fn is_contiguous(&self) -> bool {
        false
    }

    fn request_images(
        &self,
        images: Range<u64>,
        _locations: &[PendingRead],
    ) -> Result<Vec<ImageRequest>, DataError> {
        let request_image = |image: u64| {
            let file = self.files[image as usize] as usize;
            let size = self.reader.size(file);
            let read = self.reader.stream.start_read(file, 0..size);
            ImageRequest {
                file,
                read,
                images: vec![(self.classes[image as usize], 0..size as usize)],
            }
        };
        Ok(images.map(request_image).collect())
    }

    fn malformed(&self, image: u64, problem: &str) -> DataError {
        self.reader.malformed(self.files[image as usize] as usize, problem)
    }
}
