//! Parses WebDataset shards: tar files in which consecutive members with the same *key* form one
//! sample, such as `001.jpg` and `001.cls`. The key ends at the first dot of the file name.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::Path;

use serde_json::Value;

use super::record::{ImageRecord, RecordSink, invalid_shard, read_up_to};
use crate::files::limits::MAX_IMAGE_FILE_BYTES;
use crate::files::walk::is_hidden;
use crate::images::encoded_images::has_image_extension;

/// The extensions of a label's member, and the fields for a label in a `.json` member.
const LABEL_NAMES: [&str; 4] = ["cls", "label", "class", "target"];
const TAR_BLOCK_BYTES: u64 = 512;
/// More zeros than this between members, or at the end, are a part that was never downloaded.
const MAX_PADDING_BYTES: u64 = 1 << 20;

/// The members of one sample.
#[derive(Default)]
struct TarSample {
    key: String,
    image: Option<ImageMember>,
    image_count: u64,
    /// The contents of the label members, by extension.
    labels: BTreeMap<String, String>,
    json_label: Option<String>,
    problem: Option<String>,
}

struct ImageMember {
    offset: u64,
    bytes: Vec<u8>,
}

/// Detects a tar file that is not laid out as a WebDataset shard.
#[derive(Default)]
struct LayoutCheck {
    complete_samples: usize,
    keys_without_label: BTreeSet<String>,
    keys_without_image: BTreeSet<String>,
}

impl LayoutCheck {
    fn add(&mut self, sample: &TarSample) {
        if sample.problem.is_some() {
            return;
        }

        let has_image = sample.image.is_some();
        let has_label = !sample.labels.is_empty() || sample.json_label.is_some();
        if has_image && has_label {
            self.complete_samples += 1;
        } else if has_image {
            self.keys_without_label.insert(sample.key.clone());
        } else if has_label {
            self.keys_without_image.insert(sample.key.clone());
        }
    }

    /// Fails if the layout makes most samples unusable. A few are only reported as skipped.
    fn finish(self) -> io::Result<()> {
        let split_keys =
            Vec::from_iter(self.keys_without_label.intersection(&self.keys_without_image));
        if split_keys.len() > self.complete_samples {
            return Err(invalid_shard(format!(
                "the image and the label of most samples, such as {:?}, are not adjacent: create \
                 the archive again with `tar --sort=name`",
                split_keys[0]
            )));
        }

        let has_labels = self.complete_samples > 0 || !self.keys_without_image.is_empty();
        let is_in_folder = |key: &String| key.trim_start_matches("./").contains('/');
        if !has_labels && self.keys_without_label.iter().any(is_in_folder) {
            return Err(invalid_shard(
                "has folders of images but no labels, expected KEY.cls, or KEY.json with `label`, \
                 next to each image: if the folders are the classes, unpack the archive and use \
                 the unpacked folder",
            ));
        }
        Ok(())
    }
}

/// Notes how far the input was read, and how reading ended.
struct TrackedInput<R> {
    input: R,
    position: u64,
    is_at_end: bool,
    has_failed: bool,
}

impl<R: Read> Read for TrackedInput<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer).inspect_err(|_| self.has_failed = true)?;
        self.position += count as u64;
        self.is_at_end |= count == 0 && !buffer.is_empty();
        Ok(count)
    }
}

/// Passes each sample to `sink`. Members that are neither images nor labels are ignored.
pub(super) fn read_records(input: impl Read, sink: RecordSink<'_>) -> io::Result<()> {
    let mut input = TrackedInput { input, position: 0, is_at_end: false, has_failed: false };
    let mut has_sink_failed = false;
    let mut layout = LayoutCheck::default();
    let result = read_samples(&mut input, &mut layout, &mut |name, record| {
        sink(name, record).inspect_err(|_| has_sink_failed = true)
    });

    let position = input.position;
    match result {
        Ok(members_end) if position > members_end.saturating_add(MAX_PADDING_BYTES) => Err(
            invalid_shard(format!("has a gap of zeros after byte {members_end}: copy it again")),
        ),
        // Only the zero blocks at the end show that a file was not cut off between two members.
        Ok(members_end) if position >= members_end.saturating_add(TAR_BLOCK_BYTES) => {
            layout.finish()
        }
        Err(error) if input.has_failed || has_sink_failed => Err(error),
        _ if input.is_at_end => {
            Err(invalid_shard(format!("is cut off after {position} bytes: copy it again")))
        }
        // The library's message would quote the damaged bytes.
        _ => Err(invalid_shard(format!(
            "has an invalid tar header before byte {position}: copy or create it again"
        ))),
    }
}

/// Reads all members up to the first gap, and returns the position at which the last one ends.
fn read_samples(
    input: impl Read,
    layout: &mut LayoutCheck,
    sink: RecordSink<'_>,
) -> io::Result<u64> {
    let mut archive = tar::Archive::new(input);
    // Otherwise, only the first of several concatenated archives would be read.
    archive.set_ignore_zeros(true);

    let mut sample = TarSample::default();
    let mut members_end = 0;
    for member in archive.entries()? {
        let member = member?;
        if member.raw_header_position().saturating_sub(members_end) > MAX_PADDING_BYTES {
            break;
        }

        members_end = member.raw_file_position().saturating_add(member.size());
        let name = String::from_utf8_lossy(&member.path_bytes()).into_owned();
        let Some((key, extension)) = split_name(&name) else { continue };
        if member.header().entry_type().is_dir() || Path::new(&name).ancestors().any(is_hidden) {
            continue;
        }

        if key != sample.key {
            layout.add(&sample);
            let next_sample = TarSample { key: key.to_owned(), ..TarSample::default() };
            std::mem::replace(&mut sample, next_sample).finish(sink)?;
        }
        sample.add(member, &name, &extension.to_ascii_lowercase())?;
    }

    layout.add(&sample);
    sample.finish(sink)?;
    Ok(members_end)
}

/// Splits a member's name into its key and its extension.
fn split_name(name: &str) -> Option<(&str, &str)> {
    let file_name_start = name.rfind('/').map_or(0, |slash| slash + 1);
    let dot = file_name_start + name[file_name_start..].find('.')?;
    Some((&name[..dot], &name[dot + 1..]))
}

impl TarSample {
    fn add(
        &mut self,
        member: tar::Entry<'_, impl Read>,
        name: &str,
        extension: &str,
    ) -> io::Result<()> {
        let is_image = has_image_extension(Path::new(name));
        let is_label = LABEL_NAMES.contains(&extension.trim_end_matches(".txt"))
            || extension.ends_with(".cls");
        if !is_image && !is_label && extension != "json" {
            return Ok(());
        }

        let size = member.size();
        let offset = member.raw_file_position();
        if !member.header().entry_type().is_file() {
            self.problem = Some(format!(
                "its .{extension} is not a regular file: run tar with --dereference --hard-dereference"
            ));
        } else if size > MAX_IMAGE_FILE_BYTES {
            self.problem =
                Some(format!("its .{extension} has more than {MAX_IMAGE_FILE_BYTES} bytes"));
        } else if is_image {
            self.image_count += 1;
            self.image = Some(ImageMember { offset, bytes: read_up_to(member, size)? });
        } else {
            let mut text = String::new();
            let bytes = io::Cursor::new(read_up_to(member, size)?);
            match table_reader::Utf8Reader::new(Box::new(bytes)).read_to_string(&mut text) {
                Ok(_) if is_label => drop(self.labels.insert(extension.to_owned(), text)),
                Ok(_) => self.json_label = find_json_label(&text),
                Err(_) => self.problem = Some(format!("its .{extension} is not text")),
            }
        }
        Ok(())
    }

    fn finish(mut self, sink: RecordSink<'_>) -> io::Result<()> {
        let name = format!("sample {:?}", self.key);
        if self.image_count > 1 {
            // These may be separate samples with dots in their keys, so each counts as skipped.
            let problem = "has several images: names must differ before their first dot";
            return (0..self.image_count).try_for_each(|_| sink(name.clone(), Err(problem.into())));
        }

        if self.labels.len() > 1 && !self.labels.contains_key("cls") {
            self.problem = Some("has several labels: name the one to use KEY.cls".into());
        }
        let label = self.labels.remove("cls").or_else(|| self.labels.into_values().next());

        let record = match (self.problem, self.image, label.or(self.json_label)) {
            (Some(problem), ..) => Err(problem),
            (None, Some(ImageMember { offset, bytes }), Some(label)) => {
                Ok(ImageRecord { label, bytes, offset: Some(offset) })
            }
            (None, Some(_), None) => {
                Err("has no label: expected a .cls file, or a .json file with \
                `label`, next to the image (`tar --sort=name`)"
                    .into())
            }
            (None, None, Some(_)) => {
                Err("has a label, but no image next to it (`tar --sort=name`)".into())
            }
            (None, None, None) => return Ok(()),
        };
        sink(name, record)
    }
}

fn find_json_label(text: &str) -> Option<String> {
    let document: Value = serde_json::from_str(text).ok()?;
    match LABEL_NAMES.iter().find_map(|name| document.get(name))? {
        Value::String(label) => Some(label.clone()),
        label @ (Value::Number(_) | Value::Bool(_)) => Some(label.to_string()),
        _ => None,
    }
}
