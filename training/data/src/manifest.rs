//! The lines of SageMaker's augmented manifests: a text or a file, and its label.
//!
//! The content type can name both attributes: `application/jsonlines;attributes=ITEM,LABEL`. Otherwise the item is `source` or
//! `source-ref`, and the label is `label` or the attribute that has Ground Truth's metadata.

mod error;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use api_job::buckets::{Gathered, GatheredFile, REFERENCE_SUFFIX, attributes};
use serde_json::{Map, Value};

pub use self::error::ManifestError;
use crate::channel::Channel;
use crate::error::DataError;
use crate::files::source::message_of;
use crate::images::labels::excerpt;

/// Largest index of gathered files. It is about as large as the manifest.
const INDEX_BYTES_MAX: u64 = 1 << 30;
/// Largest text in a file of its own.
const TEXT_BYTES_MAX: u64 = 4 << 20;
const METADATA: &str = "-metadata";
const FAILURE: &str = "failure-reason";

/// A line of a manifest.
pub type ManifestLine = Map<String, Value>;

/// Reads the lines of a channel. An error about a line is the reason why it cannot be used.
#[derive(Debug)]
pub struct Manifest<'a> {
    channel: Channel<'a>,
    /// The attributes in the content type.
    names: Vec<&'a str>,
    gathered: Option<Gathered>,
    /// The class of each label so far. Two labeling jobs can number the same classes in different ways.
    classes: Mutex<HashMap<String, Value>>,
}

impl<'a> Manifest<'a> {
    /// Prepares for the lines of a channel, which need not be a manifest.
    ///
    /// # Errors
    /// When the index of its files is damaged.
    pub fn open(channel: &Channel<'a>) -> Result<Self, DataError> {
        let (path, mut gathered) = (channel.path.join(Gathered::FILE), None);
        if path.is_file() {
            let index = channel.source().at(&path);
            let read = serde_json::from_slice(&index.read(INDEX_BYTES_MAX)?);
            gathered = Some(read.map_err(|error| index.malformed(error.to_string()))?);
        }
        let names = attributes(channel.content_type.unwrap_or_default());
        Ok(Self { channel: *channel, names, gathered, classes: Mutex::default() })
    }

    /// The manifest, if the channel is one with the files that it names.
    pub fn path(&self) -> Option<PathBuf> {
        self.gathered.as_ref().map(|it| self.channel.path.join(&it.manifest))
    }

    /// Reads a line.
    ///
    /// # Errors
    /// When it is no JSON object.
    pub fn parse(line: &str) -> Result<ManifestLine, ManifestError> {
        serde_json::from_str(line).map_err(|error| ManifestError::InvalidJson { source: error })
    }

    /// The text of a line, or that in its file.
    ///
    /// # Errors
    /// When there is none.
    pub fn text(&self, line: &ManifestLine) -> Result<String, ManifestError> {
        let is_file = !line.contains_key("source") && line.contains_key("source-ref");
        let usual = if is_file { "source-ref" } else { "source" };
        let name = self.names.first().copied().unwrap_or(usual);
        if !name.ends_with(REFERENCE_SUFFIX) {
            let text = line.get(name).and_then(Value::as_str).map(str::to_owned);
            return text.ok_or_else(|| ManifestError::MissingText {
                name: name.to_owned(),
                attributes: keys(line),
            });
        }
        let (uri, path) = self.file(line)?;
        let bytes = self.channel.source().at(&path).read(TEXT_BYTES_MAX);
        match sniff::decode(bytes.map_err(|error| ManifestError::UnreadableFile {
            uri: uri.to_owned(),
            cause: message_of(error),
        })?) {
            sniff::Content::Text(text, _) => Ok(text),
            _ => Err(ManifestError::NotText { uri: uri.to_owned() }),
        }
    }

    /// The address of the file of a line, and its path on this host.
    pub(crate) fn file(&self, line: &ManifestLine) -> Result<(&str, PathBuf), ManifestError> {
        let name = self.names.first().copied().unwrap_or("source-ref");
        let Some(written) = line.get(name).and_then(Value::as_str) else {
            return Err(ManifestError::MissingUri {
                name: name.to_owned(),
                attributes: keys(line),
            });
        };
        match self.gathered.as_ref().and_then(|it| it.files.get(written)) {
            Some(GatheredFile { uri, path: Some(path) }) => {
                Ok((uri.as_str(), self.channel.path.join(path)))
            }
            Some(GatheredFile { uri, .. }) => {
                Err(ManifestError::MissingFile { uri: uri.to_owned() })
            }
            None => Err(ManifestError::FileNotFetched { name: name.to_owned() }),
        }
    }

    /// The label of a line, if it has one. A class that was found by its metadata has its name; other labels are as written.
    ///
    /// # Errors
    /// When its labeling has failed, a named attribute is missing, it has several labels, or its number stands for another class.
    pub fn label<'l>(&self, line: &'l ManifestLine) -> Result<Option<&'l Value>, ManifestError> {
        let named = self.names.get(1).copied();
        let described = line.iter().filter_map(|(key, about)| {
            let name = key.strip_suffix(METADATA)?;
            (line.contains_key(name) || about[FAILURE].is_string()).then_some(name)
        });
        let described: Vec<&str> = described.collect();
        let (name, is_found) = match (named, &described[..]) {
            (Some(name), _) => (name, false),
            (None, [] | ["label"]) => ("label", false),
            (None, [name]) if !line.contains_key("label") => (*name, true),
            (None, _) => {
                return Err(ManifestError::AmbiguousLabel { attributes: keys(line) });
            }
        };
        let about = line.get(&format!("{name}{METADATA}"));
        if let Some(reason) = about.and_then(|it| it[FAILURE].as_str()) {
            return Err(ManifestError::LabelingFailed { reason: excerpt(reason) });
        }
        let class = about.map(|it| &it["class-name"]).filter(|it| it.is_string());
        match (line.get(name).filter(|it| !it.is_null()), class) {
            (None, _) if named.is_some() => {
                Err(ManifestError::MissingLabel { name: name.to_owned(), attributes: keys(line) })
            }
            (Some(_), Some(class)) if is_found => Ok(Some(class)),
            (Some(label), Some(class)) => self.check_class(label, class).map(|()| Some(label)),
            (label, _) => Ok(label),
        }
    }

    fn check_class(&self, label: &Value, class: &Value) -> Result<(), ManifestError> {
        let mut classes = self.classes.lock().unwrap_or_else(PoisonError::into_inner);
        let first = classes.entry(label.to_string()).or_insert_with(|| class.clone());
        if first == class {
            return Ok(());
        }
        Err(ManifestError::InconsistentClass {
            label: label.to_string(),
            class: class.to_string(),
            earlier_class: first.to_string(),
        })
    }
}

/// The attributes of a line, for a message.
pub(crate) fn keys(line: &ManifestLine) -> String {
    let names: Vec<String> = line.keys().take(10).map(|name| excerpt(name)).collect();
    format!(" (its attributes are {})", names.join(", "))
}
