//! The output folder of `cluster train`: chooses its name, generates its pipeline.toml, and avoids
//! overwriting files that the user has edited.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use api::{ExitClass, Name};
use python::automl::{AutoMlRequest, FLOW_FILE};
use requests::training::{TrainingPipeline, time_limit_seconds};
use sha2::{Digest, Sha256};

use crate::commands::pipeline::escape_placeholders;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

pub(super) const PIPELINE_FILE: &str = "pipeline.toml";
pub(super) const HTML_REPORT_FILE: &str = "report.html";
/// Holds the checksums of the generated files. A file is overwritten only if it still matches its
/// checksum.
const CHECKSUMS_FILE: &str = ".written.json";
/// Leaves space for the suffixes that runs, steps and monitors add to the name.
const MAX_NAME_CHARS: usize = 40;

/// Derives a model name from a file name: `Sales (2024).csv.gz` becomes `sales-2024`.
pub(super) fn model_name_from_file(file: &str) -> String {
    let file = file.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_lowercase();
    let uncompressed_name =
        [".gz", ".zst", ".bz2", ".xz", ".zip"].iter().find_map(|it| file.strip_suffix(it));
    let file = uncompressed_name.unwrap_or(&file);
    let stem = file.rsplit_once('.').map_or(file, |(stem, _)| stem);
    let words = stem.split(|c: char| !c.is_ascii_alphanumeric()).filter(|part| !part.is_empty());
    let name = format!("{:.MAX_NAME_CHARS$}", Vec::from_iter(words).join("-"));
    if name.is_empty() { "model".into() } else { name.trim_end_matches('-').into() }
}

/// Quotes `text` as one shell word that is safe to print to a terminal.
pub(super) fn shell_quote(text: &str) -> String {
    output::sanitize(&shlex::try_quote(text).unwrap_or_default())
}

/// The folder that receives the generated files.
pub(super) struct OutputFolder {
    /// The path as shown to the user.
    pub(super) path: PathBuf,
    /// The absolute path, with symbolic links resolved.
    canonical_path: PathBuf,
}

impl OutputFolder {
    pub(super) fn new(path: PathBuf) -> Result<Self> {
        let current_dir = std::env::current_dir().or_usage("cannot find the current folder")?;
        let canonical_path = path.canonicalize().unwrap_or_else(|_| current_dir.join(&path));
        Ok(Self { path, canonical_path })
    }

    /// Returns whether the path is an existing file, or lies inside one of the input tables'
    /// folders.
    pub(super) fn conflicts_with_inputs<'a>(
        &self,
        mut tables: impl Iterator<Item = &'a String>,
    ) -> bool {
        let canonicalize_uri =
            |uri: &str| Path::new(uri.strip_prefix("file://")?).canonicalize().ok();
        self.canonical_path.is_file()
            || tables.any(|uri| {
                canonicalize_uri(uri).is_some_and(|it| self.canonical_path.starts_with(it))
            })
    }

    /// Returns `uri` as a generated file should refer to it. A nearby local path becomes relative,
    /// so that the folder and the data can be moved together.
    pub(super) fn portable_path(&self, uri: &str) -> String {
        let Some(path) = uri.strip_prefix("file://").map(Path::new) else { return uri.to_owned() };
        let relative_to_parent =
            || Some(Path::new("..").join(path.strip_prefix(self.canonical_path.parent()?).ok()?));
        let relative_path = path
            .strip_prefix(&self.canonical_path)
            .ok()
            .map(Path::to_owned)
            .or_else(relative_to_parent);
        relative_path.as_deref().unwrap_or(path).to_string_lossy().into_owned()
    }

    pub(super) fn file_path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the command that runs the folder's pipeline.
    pub(super) fn run_command(&self) -> String {
        format!(
            "cluster pipeline run {}",
            shell_quote(&self.file_path(PIPELINE_FILE).to_string_lossy())
        )
    }

    fn checksums(&self) -> BTreeMap<String, String> {
        let json = fs::read(self.file_path(CHECKSUMS_FILE)).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// Returns whether an earlier training wrote a pipeline to this folder.
    pub(super) fn has_pipeline(&self) -> bool {
        self.checksums().contains_key(PIPELINE_FILE)
    }

    /// Returns whether the folder's existing pipeline deploys the model.
    pub(super) fn deploys(&self) -> bool {
        self.existing_step("deploy").is_some()
    }

    fn existing_step(&self, name: &str) -> Option<toml::Value> {
        let text = fs::read_to_string(self.file_path(PIPELINE_FILE)).ok()?;
        let pipeline = text.parse::<toml::Table>().ok()?;
        pipeline.get("steps")?.get(name).cloned()
    }

    /// Fails if the file exists and differs from what `cluster train` last wrote.
    pub(super) fn check_can_overwrite(&self, name: &str) -> Result<()> {
        let path = self.file_path(name);
        let recorded_checksum = self.checksums().remove(name);
        let actual_checksum = fs::read(&path).ok().map(|bytes| checksum(&bytes));
        if path.symlink_metadata().is_err()
            || (actual_checksum.is_some() && actual_checksum == recorded_checksum)
        {
            return Ok(());
        }

        let path = path.display();
        let advice = "choose another --name, or delete the file";
        let (message, hint) = match recorded_checksum {
            Some(_) if name != HTML_REPORT_FILE => (
                format!("`{path}` was edited, and would be replaced"),
                format!(
                    "`{}` trains with your changes; to start over, {advice}",
                    self.run_command()
                ),
            ),
            _ => (
                format!("`{path}` was not generated by `cluster train`, and would be replaced"),
                advice.into(),
            ),
        };
        Err(CliError::new(ExitClass::Conflict, message).with_hint(hint))
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<()> {
        self.check_can_overwrite(name)?;
        let path = self.file_path(name);
        let mut checksums = self.checksums();
        checksums.insert(name.to_owned(), checksum(text.as_bytes()));

        fs::create_dir_all(&self.path)
            .and_then(|()| fs::write(&path, text))
            .and_then(|()| {
                fs::write(self.file_path(CHECKSUMS_FILE), serde_json::json!(checksums).to_string())
            })
            .or_usage(format!("cannot write `{}`", path.display()))
    }
}

fn checksum(bytes: &[u8]) -> String {
    api::hex(Sha256::digest(bytes))
}

/// The keys of the `train` step that decide what the model predicts or how it is scored.
const MODEL_OPTIONS: [&str; 7] =
    ["problem", "metric", "positive", "weight", "horizon", "known", "test"];

/// The inputs from which pipeline.toml is generated.
pub(super) struct PipelineTemplate<'a> {
    pub(super) name: &'a Name,
    pub(super) folder: &'a OutputFolder,
    pub(super) training: &'a AutoMlRequest,
    /// The URI of the user's own flow file (data preparation steps), or `None` if the flow is
    /// generated.
    pub(super) user_flow_uri: Option<&'a str>,
    /// The URIs of the uploaded copies of the flow's additional tables, by name.
    pub(super) tables: &'a BTreeMap<String, String>,
    /// Whether the training data is an uploaded copy of a local table.
    pub(super) is_uploaded_copy: bool,
    pub(super) secrets: &'a [String],
    /// Where the steps write their files, or `None` to let the cluster choose.
    pub(super) outputs: Option<String>,
    pub(super) deploys: bool,
}

impl PipelineTemplate<'_> {
    /// Renders pipeline.toml. Free-form user input goes only into TOML values, never into comments.
    pub(super) fn render(&self) -> String {
        let Self { name, folder, training, .. } = self;
        let mut text = format!(
            "# Written by `cluster train`. Edit this file or its flow, and then run `cluster pipeline run {PIPELINE_FILE}`.\n\
             name = \"{name}\"\n"
        );
        if let Some(uri) = &self.outputs {
            let uri = toml::Value::from(uri.as_str());
            text += &format!(
                "# The store is encrypted, so the flow and the report of each run need a place.\noutputs = {uri}\n"
            );
        }

        text += "\n# A run, a schedule or a trigger can change these, as with `-p data=../new.csv`. Paths start at this folder.\n[parameters]\n";
        if let Some(uri) = &training.data_uri {
            let data = toml::Value::from(folder.portable_path(uri));
            if self.is_uploaded_copy {
                text += "# This is a copy of your table. Later changes of your file reach it only with another `cluster train`.\n";
            }
            text += &format!("data = {data}  # it replaces the `uri` of the flow's source\n");
        }

        let training_pipeline = self.builder();
        text += &training_pipeline.numeric_parameters_toml();
        text += &training_pipeline.steps_toml(&self.train_step_keys());
        text
    }

    /// Returns the options that change the model, and that only the folder's existing pipeline sets.
    pub(super) fn dropped_options(&self) -> Vec<&'static str> {
        let existing_step = self.folder.existing_step("train");
        let Some(existing_keys) = existing_step.as_ref().and_then(|step| step.get("train")) else {
            return Vec::new();
        };

        let new_keys = self.train_step_keys();
        let is_dropped = |option: &&str| {
            existing_keys.get(option).is_some() && new_keys.iter().all(|(key, _)| key != option)
        };
        MODEL_OPTIONS.into_iter().filter(is_dropped).collect()
    }

    pub(super) fn builder(&self) -> TrainingPipeline<'_> {
        TrainingPipeline { name: self.name, training: self.training, deploys: self.deploys }
    }

    /// Returns the keys of the `train` step. Omits the options that only shape the generated flow,
    /// because the flow file now reflects them.
    fn train_step_keys(&self) -> Vec<(&'static str, toml::Value)> {
        let Self { folder, training, .. } = self;
        let string_value = |value: &str| toml::Value::from(escape_placeholders(value));
        let optional_string = |value: &Option<String>| value.as_deref().map(string_value);
        let string_array = |items: &[String]| {
            (!items.is_empty())
                .then(|| toml::Value::Array(items.iter().map(|item| string_value(item)).collect()))
        };
        let parameter = |name: &str| toml::Value::from(format!("{{parameters.{name}}}"));

        let flow = self
            .user_flow_uri
            .map_or_else(|| FLOW_FILE.to_owned(), |uri| folder.portable_path(uri));
        let lacks_target = training.flow.as_ref().is_some_and(|flow| flow.target.is_none());
        // A generated flow has the encoding and the sheet of its own table.
        let needs_encoding = self.user_flow_uri.is_some() || training.test_uri.is_some();
        let tables = self.tables.iter().map(|(name, uri)| (name.clone(), string_value(uri)));

        let entries = [
            ("flow", Some(string_value(&flow))),
            ("target", optional_string(&training.target).filter(|_| lacks_target)),
            ("data", training.data_uri.as_ref().map(|_| parameter("data"))),
            ("tables", (!self.tables.is_empty()).then(|| toml::Value::Table(tables.collect()))),
            ("encoding", optional_string(&training.encoding).filter(|_| needs_encoding)),
            ("sheet", optional_string(&training.sheet).filter(|_| needs_encoding)),
            ("secret", string_array(self.secrets)),
            (
                "test",
                training.test_uri.as_ref().map(|uri| string_value(&folder.portable_path(uri))),
            ),
            ("time", time_limit_seconds(training).map(|_| parameter("seconds"))),
            ("trials", training.max_trials.map(|_| parameter("trials"))),
            ("problem", optional_string(&training.problem)),
            ("metric", optional_string(&training.metric)),
            ("positive", optional_string(&training.positive_class)),
            ("weight", optional_string(&training.weight_column)),
            ("seed", Some(training.seed).filter(|it| *it > 0).map(toml::Value::from)),
            ("horizon", training.horizon.map(toml::Value::from)),
            ("time-column", optional_string(&training.time_column)),
            ("series", string_array(&training.series_columns)),
            ("frequency", optional_string(&training.frequency)),
            ("known", string_array(&training.known_columns)),
        ];
        entries.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_file_name_yields_a_valid_model_name() {
        for (file, expected) in [
            ("data/Sales (2024).v2.CSV.gz", "sales-2024-v2"),
            ("s3://bucket/rows/", "rows"),
            ("{steps.x}\n'\u{1b}.xlsx", "steps-x"),
            ("顧客.csv", "model"),
            (&"abc-".repeat(20), &"abc-".repeat(10)[..39]),
        ] {
            assert_eq!(model_name_from_file(file), expected);
        }
    }
}
