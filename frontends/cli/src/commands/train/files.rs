//! The folder that `cluster train` writes: its name, the text of its pipeline, and the protection of what users have edited.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use api::{ExitClass, Name};
use python::automl::{FLOW_FILE, NOT_DEPLOYED, SECONDS_DEFAULT, Training};
use sha2::{Digest, Sha256};

use crate::commands::pipeline::literal;
use crate::error::{CliError, Context, Result};
use crate::output;

pub(super) const PIPELINE_FILE: &str = "pipeline.toml";
pub(super) const PAGE_FILE: &str = "report.html";
/// The names of all steps that a written pipeline can have.
pub(super) const STEPS: [&str; 6] = ["train", "register", "good", "refuse", "deploy", "monitor"];
/// The checksums of the files as they were written. Only files that still have them are replaced.
const CHECKSUMS_FILE: &str = ".written.json";
/// Runs, steps and monitors add to the name.
const NAME_CHARS_MAX: usize = 40;

/// `sales-2024` for `Sales (2024).csv.gz`.
pub(super) fn name_after(file: &str) -> String {
    let file = file.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_lowercase();
    let packed = [".gz", ".zst", ".bz2", ".xz", ".zip"].iter().find_map(|it| file.strip_suffix(it));
    let file = packed.unwrap_or(&file);
    let stem = file.rsplit_once('.').map_or(file, |(stem, _)| stem);
    let words = stem.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    let name = format!("{:.NAME_CHARS_MAX$}", Vec::from_iter(words).join("-"));
    if name.is_empty() { "model".into() } else { name.trim_end_matches('-').into() }
}

/// A word for a shell, which cannot change the terminal.
pub(super) fn word(text: &str) -> String {
    output::cell(&shlex::try_quote(text).unwrap_or_default())
}

/// The folder with the files.
pub(super) struct Folder {
    /// As it is shown.
    pub(super) path: PathBuf,
    /// Absolute, and without links.
    real: PathBuf,
}

impl Folder {
    pub(super) fn at(path: PathBuf) -> Result<Self> {
        let here = std::env::current_dir().or_usage("cannot find the current folder")?;
        let real = path.canonicalize().unwrap_or_else(|_| here.join(&path));
        Ok(Self { path, real })
    }

    /// Whether it cannot be a folder, or its files would become a part of one of these tables.
    pub(super) fn is_taken<'a>(&self, mut tables: impl Iterator<Item = &'a String>) -> bool {
        let real = |uri: &str| Path::new(uri.strip_prefix("file://")?).canonicalize().ok();
        self.real.is_file()
            || tables.any(|uri| real(uri).is_some_and(|it| self.real.starts_with(it)))
    }

    /// How a file in it names an address: by a relative path if that is near, so that both can be moved together.
    pub(super) fn reference(&self, uri: &str) -> String {
        let Some(path) = uri.strip_prefix("file://").map(Path::new) else { return uri.to_owned() };
        let beside = || Some(Path::new("..").join(path.strip_prefix(self.real.parent()?).ok()?));
        let near = path.strip_prefix(&self.real).ok().map(Path::to_owned).or_else(beside);
        near.as_deref().unwrap_or(path).to_string_lossy().into_owned()
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// The command that runs its pipeline.
    pub(super) fn command(&self) -> String {
        format!("cluster pipeline run {}", word(&self.file(PIPELINE_FILE).to_string_lossy()))
    }

    fn checksums(&self) -> BTreeMap<String, String> {
        let json = fs::read(self.file(CHECKSUMS_FILE)).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// Whether an earlier training has written to it.
    pub(super) fn has_pipeline(&self) -> bool {
        self.checksums().contains_key(PIPELINE_FILE)
    }

    /// Whether its pipeline deploys the model.
    pub(super) fn deploys(&self) -> bool {
        let text = fs::read_to_string(self.file(PIPELINE_FILE)).unwrap_or_default();
        let pipeline = text.parse::<toml::Table>().unwrap_or_default();
        pipeline.get("steps").and_then(|steps| steps.get("deploy")).is_some()
    }

    /// Returns an error if a file exists, and is not as this command has written it.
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

/// What the pipeline does.
pub(super) struct Pipeline<'a> {
    pub(super) name: &'a Name,
    pub(super) folder: &'a Folder,
    pub(super) training: &'a Training,
    /// The address of the user's own flow.
    pub(super) flow: Option<&'a str>,
    /// The copies of the flow's other tables.
    pub(super) tables: &'a BTreeMap<String, String>,
    /// Whether `data` is the copy of a local table.
    pub(super) is_copy: bool,
    pub(super) secrets: &'a [String],
    /// Where the files of its steps are, if the cluster does not choose that.
    pub(super) outputs: Option<String>,
    pub(super) deploys: bool,
}

/// The limit of a training in seconds, if it has one.
pub(super) fn limit(training: &Training) -> Option<u64> {
    training.seconds.or(training.trials.is_none().then_some(SECONDS_DEFAULT))
}

impl Pipeline<'_> {
    /// Users' texts are only in values, never in comments.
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
        text.extend(limit(training).map(|seconds| format!("seconds = {seconds}\n")));
        text.extend(training.trials.map(|trials| format!("trials = {trials}\n")));
        text.extend(self.deploys.then(|| format!("min_gain = {}\n", training.min_gain())));
        text += "\n# Prepares the table with the flow, searches for the best models, and combines them.\n[steps.train.train]\n";
        text.extend(self.keys().into_iter().map(|(key, value)| format!("{key} = {value}\n")));
        text += &format!(
            "\n[steps.register.register]\nmodel = \"{{steps.train.model}}\"\ngroup = \"{name}\"\n"
        );
        if self.deploys {
            text += &format!(
                "\n# `gain` is the share of the baseline's error that the model removes on the test: 1 is perfect, and 0 no better.\n\
                 # To demand more, raise `min_gain`, or compare another metric, such as `test:auc`.\n\
                 [steps.good]\nafter = \"register\"\ncondition = \"{{steps.train.metrics.gain}} >= {{parameters.min_gain}}\"\n\
                 \n[steps.refuse]\nunless = \"good\"\nfail = \"{NOT_DEPLOYED}\"\n\
                 \n[steps.deploy]\nif = \"good\"\n[steps.deploy.deploy]\nmodel = \"{{steps.register.model}}\"\nname = \"{name}\"\ncapture = 100\n"
            );
        }
        if self.monitors() {
            text += &format!(
                "\n# Compares the requests with the table. With on-violation = \"{name}\", a drift starts this pipeline again.\n\
                 [steps.monitor]\nafter = \"deploy\"\n[steps.monitor.monitor]\nendpoint = \"{name}\"\n\
                 baseline = \"{{parameters.data}}\"\nevery = \"1h\"\n"
            );
        }
        text
    }

    /// A database cannot be a baseline, and the requests of a forecast always move on in time.
    pub(super) fn monitors(&self) -> bool {
        self.deploys && self.training.data.is_some() && self.training.horizon.is_none()
    }

    /// Those of the step `train`. The options for the draft are in the flow by now.
    fn keys(&self) -> Vec<(&'static str, toml::Value)> {
        let Self { folder, training, .. } = self;
        let text = |text: &str| toml::Value::from(literal(text));
        let given = |given: &Option<String>| given.as_deref().map(text);
        let list = |all: &[String]| {
            (!all.is_empty()).then(|| toml::Value::Array(all.iter().map(|it| text(it)).collect()))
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
