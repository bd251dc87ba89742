//! Decides what a submitted TOML file describes.

use std::path::Path;

use api::document;
use python::flow::SOURCE_CHANNEL;

/// The type of a submitted file. A file that only holds a command's options carries its parsed
/// table. The other types have dedicated parsers, whose errors include line numbers.
pub enum SubmittedFile {
    /// Data preparation steps for a table.
    Flow,
    Pipeline,
    /// A hyperparameter search.
    Search,
    Transform(toml::Table),
    Trigger(toml::Table),
    Run(toml::Table),
    Register(toml::Table),
    Deploy(toml::Table),
    Job,
}

impl SubmittedFile {
    /// Reads a file and classifies it. An unreadable file counts as a job, whose reader reports the problem.
    pub fn read(path: &Path) -> Self {
        let text = document::read_text(path).unwrap_or_default();
        text.parse().map_or(Self::Job, Self::classify)
    }

    fn classify(file: toml::Table) -> Self {
        // Flows and pipelines both have `steps`, but only a flow has a `source` table.
        if file.get(SOURCE_CHANNEL).is_some_and(toml::Value::is_table) {
            Self::Flow
        } else if file.contains_key("steps") && !file.contains_key(SOURCE_CHANNEL) {
            Self::Pipeline
        } else if file.contains_key("tune") {
            Self::Search
        } else if file.contains_key("transform") {
            Self::Transform(file)
        } else if file.contains_key("trigger") {
            Self::Trigger(file)
        } else if file.contains_key("run") {
            Self::Run(file)
        } else if file.contains_key("register") {
            Self::Register(file)
        } else if file.contains_key("deploy") {
            Self::Deploy(file)
        } else {
            Self::Job
        }
    }

    pub fn is_pipeline(&self) -> bool {
        matches!(self, Self::Pipeline)
    }
}
