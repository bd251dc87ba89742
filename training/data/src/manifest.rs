//! Reads SageMaker augmented manifests, in which each line holds an item (text or a file reference)
//! and its label.
//!
//! The content type can name both attributes: `application/jsonlines;attributes=ITEM,LABEL`.
//! Otherwise the item is `source` or `source-ref`, and the label is `label` or the attribute that
//! has Ground Truth metadata.

mod error;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use api_job::buckets::{ManifestFile, ManifestIndex, REFERENCE_SUFFIX, manifest_attributes};
use serde_json::{Map, Value};

pub use self::error::ManifestError;
use crate::channel::Channel;
use crate::error::DataError;
use crate::files::source::message_without_path;
use crate::images::labels::excerpt;

/// Size limit for the index of downloaded files, which is about as large as the manifest.
const MAX_INDEX_BYTES: u64 = 1 << 30;
/// Size limit for a text file that a line refers to.
const MAX_TEXT_BYTES: u64 = 4 << 20;
const METADATA_SUFFIX: &str = "-metadata";
const FAILURE_KEY: &str = "failure-reason";

/// A line of a manifest.
pub type ManifestLine = Map<String, Value>;

/// Extracts the item and label from each line of a channel's manifest.
#[derive(Debug)]
pub struct ManifestReader<'a> {
    channel: Channel<'a>,
    /// The item and label attributes named in the content type.
    attribute_names: Vec<&'a str>,
    file_index: Option<ManifestIndex>,
    /// The class name first seen for each label. Used to detect conflicts, because two labeling
    /// jobs can number the same classes differently.
    class_by_label: Mutex<HashMap<String, Value>>,
}

impl<'a> ManifestReader<'a> {
    /// Creates a reader for `channel`, which need not be a manifest.
    ///
    /// # Errors
    /// Fails if the index of downloaded files is corrupt.
    pub fn open(channel: &Channel<'a>) -> Result<Self, DataError> {
        let path = channel.path.join(ManifestIndex::FILE);
        let mut file_index = None;
        if path.is_file() {
            let index = channel.source().with_path(&path);
            let parsed_index = serde_json::from_slice(&index.read(MAX_INDEX_BYTES)?);
            file_index = Some(parsed_index.map_err(|error| index.malformed(error.to_string()))?);
        }

        let attribute_names = manifest_attributes(channel.content_type.unwrap_or_default());
        Ok(Self {
            channel: *channel,
            attribute_names,
            file_index,
            class_by_label: Mutex::default(),
        })
    }

    /// Returns the manifest's path, if the channel consists of a manifest and the files it refers
    /// to.
    pub fn path(&self) -> Option<PathBuf> {
        self.file_index.as_ref().map(|it| self.channel.path.join(&it.manifest))
    }

    /// Parses one manifest line.
    ///
    /// # Errors
    /// Fails if the line is not a JSON object.
    pub fn parse_line(line: &str) -> Result<ManifestLine, ManifestError> {
        serde_json::from_str(line).map_err(|error| ManifestError::InvalidJson { source: error })
    }

    /// Returns the line's inline text, or the contents of the file it refers to.
    ///
    /// # Errors
    /// Fails if the text is missing or unreadable.
    pub fn read_text(&self, line: &ManifestLine) -> Result<String, ManifestError> {
        let is_file = !line.contains_key("source") && line.contains_key("source-ref");
        let default_attribute = if is_file { "source-ref" } else { "source" };
        let name = self.attribute_names.first().copied().unwrap_or(default_attribute);

        if !name.ends_with(REFERENCE_SUFFIX) {
            let text = line.get(name).and_then(Value::as_str).map(str::to_owned);
            return text.ok_or_else(|| ManifestError::MissingText {
                name: name.to_owned(),
                attributes: format_attributes(line),
            });
        }

        let (uri, path) = self.resolve_file(line)?;
        let source = self.channel.source();
        let unreadable = |error| ManifestError::UnreadableFile {
            uri: uri.to_owned(),
            cause: message_without_path(error),
        };
        let bytes = source.with_path(&path).read(MAX_TEXT_BYTES).map_err(unreadable)?;
        match table_reader::decode_as(bytes, source.encoding().map_err(unreadable)?) {
            table_reader::DecodedContent::Text(text, _) => Ok(text),
            _ => Err(ManifestError::NotText { uri: uri.to_owned() }),
        }
    }

    /// Returns the URI and local path of the file that `line` refers to.
    pub(crate) fn resolve_file(
        &self,
        line: &ManifestLine,
    ) -> Result<(&str, PathBuf), ManifestError> {
        let name = self.attribute_names.first().copied().unwrap_or("source-ref");
        let Some(reference) = line.get(name).and_then(Value::as_str) else {
            return Err(ManifestError::MissingUri {
                name: name.to_owned(),
                attributes: format_attributes(line),
            });
        };

        match self.file_index.as_ref().and_then(|it| it.files.get(reference)) {
            Some(ManifestFile { uri, path: Some(path) }) => {
                Ok((uri.as_str(), self.channel.path.join(path)))
            }
            Some(ManifestFile { uri, .. }) => {
                Err(ManifestError::MissingFile { uri: uri.to_owned() })
            }
            None => Err(ManifestError::FileNotFetched { name: name.to_owned() }),
        }
    }

    /// Returns the line's label, if any. If the label attribute was found through its `-metadata`
    /// entry, returns the class name in that entry. Otherwise returns the attribute's own value.
    ///
    /// # Errors
    /// Fails if labeling failed, the configured attribute is missing, there are several labels, or
    /// an earlier line used the same number for a different class.
    pub fn label<'l>(&self, line: &'l ManifestLine) -> Result<Option<&'l Value>, ManifestError> {
        let configured_attribute = self.attribute_names.get(1).copied();
        let label_attributes = line.iter().filter_map(|(key, metadata)| {
            let name = key.strip_suffix(METADATA_SUFFIX)?;
            (line.contains_key(name) || metadata[FAILURE_KEY].is_string()).then_some(name)
        });
        let label_attributes: Vec<&str> = label_attributes.collect();

        let (name, is_inferred) = match (configured_attribute, &label_attributes[..]) {
            (Some(name), _) => (name, false),
            (None, [] | ["label"]) => ("label", false),
            (None, [name]) if !line.contains_key("label") => (*name, true),
            (None, _) => {
                return Err(ManifestError::AmbiguousLabel { attributes: format_attributes(line) });
            }
        };

        let metadata = line.get(&format!("{name}{METADATA_SUFFIX}"));
        if let Some(reason) = metadata.and_then(|it| it[FAILURE_KEY].as_str()) {
            return Err(ManifestError::LabelingFailed { reason: excerpt(reason) });
        }

        let class = metadata.map(|it| &it["class-name"]).filter(|it| it.is_string());
        match (line.get(name).filter(|it| !it.is_null()), class) {
            (None, _) if configured_attribute.is_some() => Err(ManifestError::MissingLabel {
                name: name.to_owned(),
                attributes: format_attributes(line),
            }),
            (Some(_), Some(class)) if is_inferred => Ok(Some(class)),
            (Some(label), Some(class)) => self.check_class(label, class).map(|()| Some(label)),
            (label, _) => Ok(label),
        }
    }

    fn check_class(&self, label: &Value, class: &Value) -> Result<(), ManifestError> {
        let mut class_by_label = self.class_by_label.lock().unwrap_or_else(PoisonError::into_inner);
        let first_class = class_by_label.entry(label.to_string()).or_insert_with(|| class.clone());
        if first_class == class {
            return Ok(());
        }
        Err(ManifestError::InconsistentClass {
            label: label.to_string(),
            class: class.to_string(),
            earlier_class: first_class.to_string(),
        })
    }
}

/// Lists a line's attribute names, as a suffix for an error message.
pub(crate) fn format_attributes(line: &ManifestLine) -> String {
    let attribute_names: Vec<String> = line.keys().take(10).map(|name| excerpt(name)).collect();
    format!(" (its attributes are {})", attribute_names.join(", "))
}
