//! The output folder of `cluster train`: chooses its name, generates its pipeline.toml, and avoids
//! overwriting files that the user has edited.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use api::{ExitClass, Name};
use python::automl::{FLOW_FILE, Training};
use requests::training::{TrainingPipeline, limit};
use sha2::{Digest, Sha256};

use crate::commands::pipeline::literal;
use crate::error::{CliError, Context, Result};
use crate::output;

pub(super) const PIPELINE_FILE: &str = "pipeline.toml";
pub(super) const PAGE_FILE: &str = "report.html";
/// The checksums of the files as they were written. Only files that still have them are replaced.
const CHECKSUMS_FILE: &str = ".written.json";
/// Leaves space for the suffixes that runs, steps and monitors add to the name.
const NAME_CHARS_MAX: usize = 40;

/// Derives a model name from a file name: `Sales (2024).csv.gz` becomes `sales-2024`.
pub(super) fn name_after(file: &str) -> String {
    let file = file.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_lowercase();
    let packed = [".gz", ".zst", ".bz2", ".xz", ".zip"].iter().find_map(|it| file.strip_suffix(it));
    let file = packed.unwrap_or(&file);
    let stem = file.rsplit_once('.').map_or(file, |(stem, _)| stem);
    let words = stem.split(|c: char| !c.is_ascii_alphanumeric()).filter(|part| !part.is_empty());
    let name = format!("{:.NAME_CHARS_MAX$}", Vec::from_iter(words).join("-"));
    if name.is_empty() { "model".into() } else { name.trim_end_matches('-').into() }
}

/// Quotes `text` as one shell word that is safe to print to a terminal.
pub(super) fn word(text: &str) -> String {
    output::cell(&shlex::try_quote(text).unwrap_or_default())
}

/// The folder that receives the generated files.
pub(super) struct Folder {
    /// The path as shown to the user.
    pub(super) path: PathBuf,
    /// The absolute path, with symbolic links resolved.
    real: PathBuf,
}

impl Folder {
    pub(super) fn at(path: PathBuf) -> Result<Self> {
        let here = std::env::current_dir().or_usage("cannot find the current folder")?;
        let real = path.canonicalize().unwrap_or_else(|_| here.join(&path));
        Ok(Self { path, real })
    }

    /// Returns whether the path is an existing file, or lies inside one of the input tables'
    /// folders.
    pub(super) fn is_taken<'a>(&self, mut tables: impl Iterator<Item = &'a String>) -> bool {
        let real = |uri: &str| Path::new(uri.strip_prefix("file://")?).canonicalize().ok();
        self.real.is_file()
            || tables.any(|uri| real(uri).is_some_and(|it| self.real.starts_with(it)))
    }

    /// Returns `uri` as a generated file should refer to it. A nearby local path becomes relative,
    /// so that the folder and the data can be moved together.
    pub(super) fn reference(&self, uri: &str) -> String {
        let Some(path) = uri.strip_prefix("file://").map(Path::new) else { return uri.to_owned() };
        let beside = || Some(Path::new("..").join(path.strip_prefix(self.real.parent()?).ok()?));
        let near = path.strip_prefix(&self.real).ok().map(Path::to_owned).or_else(beside);
        near.as_deref().unwrap_or(path).to_string_lossy().into_owned()
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the command that runs the folder's pipeline.
    pub(super) fn command(&self) -> String {
        format!("cluster pipeline run {}", word(&self.file(PIPELINE_FILE).to_string_lossy()))
    }

    fn checksums(&self) -> BTreeMap<String, String> {
        let json = fs::read(self.file(CHECKSUMS_FILE)).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// Returns whether an earlier training wrote a pipeline to this folder.
    pub(super) fn has_pipeline(&self) -> bool {
        self.checksums().contains_key(PIPELINE_FILE)
    }

    /// Returns whether the folder's existing pipeline deploys the model.
    pub(super) fn deploys(&self) -> bool {
        let text = fs::read_to_string(self.file(PIPELINE_FILE)).unwrap_or_default();
        let pipeline = text.parse::<toml::Table>().unwrap_or_default();
        pipeline.get("steps").and_then(|steps| steps.get("deploy")).is_some()
    }

    /// Fails if the file exists and differs from what `cluster train` last wrote.
    pub(super) fn check(&self, name: &str) -> Result<()> {
        let (path, written) = (self.file(name), self.checksums().remove(name));
        let found = fs::read(&path).ok().map(|bytes| checksum(&bytes));
        if path.symlink_metadata().is_err() || (found.is_some() && found == written) {
            return Ok(());
        }

        let (path, other) = (path.display(), "choose another --name, or delete the file");
        let (text, hint) = match written {
            Some(_) if name != PAGE_FILE => (
                format!("`{path}` was edited, and would be replaced"),
                format!("`{}` trains with your changes; to start anew, {other}", self.command()),
            ),
            _ => (
                format!("`{path}` is not from `cluster train`, and would be replaced"),
                other.into(),
            ),
        };
        Err(CliError::new(ExitClass::Conflict, text).with_hint(hint))
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<()> {
        self.check(name)?;
        let (path, mut checksums) = (self.file(name), self.checksums());
        checksums.insert(name.to_owned(), checksum(text.as_bytes()));

        fs::create_dir_all(&self.path)
            .and_then(|()| fs::write(&path, text))
            .and_then(|()| {
                fs::write(self.file(CHECKSUMS_FILE), serde_json::json!(checksums).to_string())
            })
            .or_usage(format!("cannot write `{}`", path.display()))
    }
}

fn checksum(bytes: &[u8]) -> String {
    api::hex(Sha256::digest(bytes))
}

/// The inputs from which pipeline.toml is generated.
pub(super) struct Pipeline<'a> {
    pub(super) name: &'a Name,
    pub(super) folder: &'a Folder,
    pub(super) training: &'a Training,
    /// The URI of the user's own flow file, or `None` if the flow is generated.
    pub(super) flow: Option<&'a str>,
    /// The URIs of the uploaded copies of the flow's additional tables, by name.
    pub(super) tables: &'a BTreeMap<String, String>,
    /// Whether the training data is an uploaded copy of a local table.
    pub(super) is_copy: bool,
    pub(super) secrets: &'a [String],
    /// Where the steps write their files, or `None` to let the cluster choose.
    pub(super) outputs: Option<String>,
    pub(super) deploys: bool,
}

impl Pipeline<'_> {
    /// Renders pipeline.toml. Free-form user input goes only into TOML values, never into comments.
    pub(super) fn text(&self) -> String {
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
        if let Some(uri) = &training.data {
            let data = toml::Value::from(folder.reference(uri));
            if self.is_copy {
                text += "# This is a copy of your table. Later changes of your file reach it only with another `cluster train`.\n";
            }
            text += &format!("data = {data}  # it replaces the `uri` of the flow's source\n");
        }

        let builder = self.builder();
        text += &builder.numeric_parameters_toml();
        text += &builder.steps_toml(&self.keys());
        text
    }

    pub(super) fn builder(&self) -> TrainingPipeline<'_> {
        TrainingPipeline { name: self.name, training: self.training, deploys: self.deploys }
    }

    /// Returns the keys of the `train` step. Options that only affect the draft are omitted,
    /// because the flow now includes them.
    fn keys(&self) -> Vec<(&'static str, toml::Value)> {
        let Self { folder, training, .. } = self;
        let text = |value: &str| toml::Value::from(literal(value));
        let given = |value: &Option<String>| value.as_deref().map(text);
        let list = |items: &[String]| {
            (!items.is_empty()).then(|| toml::Value::Array(items.iter().map(|item| text(item)).collect()))
        };
        let parameter = |name: &str| toml::Value::from(format!("{{parameters.{name}}}"));

        let flow = self.flow.map_or_else(|| FLOW_FILE.to_owned(), |uri| folder.reference(uri));
        let lacks_target = training.flow.as_ref().is_some_and(|flow| flow.target.is_none());
        let tables = self.tables.iter().map(|(name, uri)| (name.clone(), text(uri)));

        let all = [
            ("flow", Some(text(&flow))),
            ("target", given(&training.target).filter(|_| lacks_target)),
            ("data", training.data.as_ref().map(|_| parameter("data"))),
            ("tables", (!self.tables.is_empty()).then(|| toml::Value::Table(tables.collect()))),
            ("secret", list(self.secrets)),
            ("test", training.test.as_ref().map(|uri| text(&folder.reference(uri)))),
            ("time", limit(training).map(|_| parameter("seconds"))),
            ("trials", training.trials.map(|_| parameter("trials"))),
            ("problem", given(&training.problem)),
            ("metric", given(&training.metric)),
            ("seed", Some(training.seed).filter(|it| *it > 0).map(toml::Value::from)),
            ("horizon", training.horizon.map(toml::Value::from)),
            ("time-column", given(&training.time_column)),
            ("series", list(&training.series)),
            ("frequency", given(&training.frequency)),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_file_gives_a_name() {
        for (file, expected) in [
            ("data/Sales (2024).v2.CSV.gz", "sales-2024-v2"),
            ("s3://bucket/rows/", "rows"),
            ("{steps.x}\n'\u{1b}.xlsx", "steps-x"),
            ("顧客.csv", "model"),
            (&"abc-".repeat(20), &"abc-".repeat(10)[..39]),
        ] {
            assert_eq!(name_after(file), expected);
        }
    }
}
