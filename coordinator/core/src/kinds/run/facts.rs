//! Collects everything known about a run as named string attributes, for the run's page and for
//! comparisons.

use std::collections::BTreeMap;

use api::count;
use api::provenance::{DigestOf, Git, PackageLists, Provenance};
use api::records::JobStatus;
use api::shown;
use api::spec::Spec;
use api::tracking::Dataset;
use serde::Serialize;
use serde_json::{Value, json};

use super::Run;
use crate::kinds::options::{self, HIDDEN};
use crate::kinds::workload;

/// Specification fields left out of the settings, because they belong to another section or do not
/// affect what a run does.
const NO_SETTINGS: [&str; 15] = [
    "argv",
    "checkpoints",
    "experiment",
    "folder",
    "hyperparameters",
    "marks",
    "name",
    "note",
    "origin",
    "outputs",
    "request",
    "requested",
    "selections",
    "source",
    "tags",
];
/// The value of a variable whose name ends with one of these words is not shown.
const SECRET_WORDS: [&str; 4] = ["KEY", "PASSWORD", "SECRET", "TOKEN"];
/// How many digits of a digest or commit are shown.
const DIGITS_SHOWN: usize = 12;

/// The group that a run attribute belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Section {
    /// Hyperparameters, and what a program has logged as parameters.
    Parameters,
    /// The rest of the specification.
    Settings,
    /// Data channels and logged data.
    Data,
    /// The commit and the folder.
    Source,
    /// Python packages, the image and the version of Cohort.
    Packages,
    /// The last value of each metric.
    Metrics,
    /// Time and money.
    Cost,
    /// The trained model.
    Model,
}

impl Section {
    /// Returns the section's heading.
    pub fn title(self) -> &'static str {
        match self {
            Self::Parameters => "Parameters",
            Self::Settings => "Settings",
            Self::Data => "Data",
            Self::Source => "Source",
            Self::Packages => "Packages",
            Self::Metrics => "Metrics",
            Self::Cost => "Cost",
            Self::Model => "Model",
        }
    }

    /// Formats a value for display: metrics are rounded and digests are shortened.
    pub(super) fn show(self, value: &str) -> String {
        let is_digest =
            |word: &str| word.len() >= 32 && word.bytes().all(|b| b.is_ascii_hexdigit());
        let short = |part: &str| {
            let word = part.trim_end_matches([' ', ':', ';']);
            match is_digest(word) {
                true => format!("{}{}", &word[..DIGITS_SHOWN], &part[word.len()..]),
                false => part.to_owned(),
            }
        };

        match self {
            Self::Parameters | Self::Settings => value.to_owned(),
            Self::Metrics => value.parse().map_or_else(|_| value.to_owned(), shown::metric),
            _ => value.split_inclusive([' ', ':']).map(short).collect(),
        }
    }
}

/// One named attribute of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Fact {
    /// The section that the attribute belongs to.
    pub section: Section,
    /// The name, unique within its section.
    pub name: String,
    /// The full value, neither rounded nor shortened.
    pub value: String,
}

impl Fact {
    /// Formats the value for display: metrics are rounded and digests are shortened.
    pub fn shown(&self) -> String {
        self.section.show(&self.value)
    }
}

#[derive(Default)]
struct Facts(BTreeMap<(Section, String), String>);

impl Facts {
    /// Adds a value, if present. Different values for the same name are joined with `; `.
    fn add(&mut self, section: Section, name: &str, value: Option<impl ToString>) {
        let Some(value) = value.map(|value| value.to_string()) else { return };
        let known = self.0.entry((section, name.to_owned()));
        let is_new = |known: &str| !known.split("; ").any(|one| one == value);
        known
            .and_modify(|known| known.extend(is_new(known).then(|| format!("; {value}"))))
            .or_insert(value);
    }

    /// Adds a specification field, flattening nested fields to dotted names as `--set` does.
    fn add_setting(&mut self, name: &str, value: &Value) {
        let last_word = name.rsplit(['.', '_']).next().unwrap_or(name);
        let is_secret = name.starts_with("secrets.")
            || name.starts_with("environment.") && SECRET_WORDS.contains(&last_word);

        let text = match value {
            Value::Object(members) => {
                for (member, value) in members {
                    self.add_setting(&format!("{name}.{member}"), value);
                }
                return;
            }
            Value::Null => return,
            _ if is_secret => HIDDEN.to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        self.add(Section::Settings, name, Some(text));
    }
}

impl Run {
    /// Returns the state of the Git repository that holds the run's job file or folder.
    pub fn git(&self) -> Option<&Git> {
        let (spec, status) = self.workload.as_ref()?;
        status.provenance.git.as_deref().or(spec.origin()?.git.as_deref())
    }

    /// Returns the id of the original run, if this is a rerun.
    pub fn repeats(&self) -> Option<&str> {
        let (spec, _) = self.workload.as_ref()?;
        Some(&spec.origin()?.repeats.as_ref()?.run)
    }

    /// Returns a sentence for each difference between a rerun and its original.
    pub fn changes(&self) -> Vec<String> {
        let Some((spec, status)) = &self.workload else { return Vec::new() };
        let repeated = spec.origin().and_then(|origin| origin.repeats.as_ref());
        repeated
            .map(|it| status.provenance.changes_since(it, &self.tracking.datasets))
            .unwrap_or_default()
    }

    /// Returns the digest that identifies the run's Python package list in the store.
    pub fn packages_digest(&self) -> Option<&str> {
        let (_, status) = self.workload.as_ref()?;
        Some(&status.provenance.packages.as_ref()?.digest)
    }

    /// Describes a job's or command's source with the tags that MLflow clients set on their own
    /// runs.
    pub fn source_tags(&self) -> BTreeMap<String, String> {
        let name = match &self.workload {
            Some((Spec::Job(job), _)) => job.algorithm.clone(),
            Some((Spec::Command(command), _)) => workload::program(command),
            _ => return BTreeMap::new(),
        };

        let Git { commit, branch, remote, has_changes } = self.git().cloned().unwrap_or_default();
        let tags = [
            ("name", Some(shown::clip(&name, 500))),
            ("type", Some("JOB".to_owned())),
            ("git.commit", commit),
            ("git.branch", branch),
            ("git.repoURL", remote),
            ("git.dirty", has_changes.map(|is_dirty| is_dirty.to_string())),
        ];
        let tag =
            |(name, value): (&str, Option<_>)| Some((format!("mlflow.source.{name}"), value?));
        tags.into_iter().filter_map(tag).collect()
    }

    /// Returns all attributes, sorted by section and name. If `package_lists` lacks the run's
    /// packages, only their digest is listed.
    pub fn facts(&self, lists: &PackageLists) -> Vec<Fact> {
        let mut facts = Facts::default();
        for (name, value) in &self.parameters {
            facts.add(Section::Parameters, name, Some(value));
        }
        for (name, value) in &self.metrics {
            facts.add(Section::Metrics, name, Some(value));
        }

        self.tracking.datasets.iter().for_each(|data| self.add_data(&mut facts, data));
        self.add_source(&mut facts);
        for made in self.tracking.models.iter().filter(|link| link.step.is_some()) {
            facts.add(Section::Model, "logged models", Some(&made.model));
        }

        let start = self.workload.as_ref().map_or(Some(self.created_ms), |(_, it)| it.started_ms);
        let took = start.zip(self.ended_ms).map(|(start, end)| end.saturating_sub(start));
        facts.add(Section::Cost, "seconds", took.map(seconds));
        if let Some((spec, status)) = &self.workload {
            self.add_settings(&mut facts, spec);
            add_packages(&mut facts, &status.provenance, lists);
            add_results(&mut facts, spec, status);
        }

        facts.0.into_iter().map(|((section, name), value)| Fact { section, name, value }).collect()
    }

    fn add_data(&self, facts: &mut Facts, data: &Dataset) {
        let Dataset { name, digest, .. } = data;
        let digest = match data.digest_of() {
            // Include the run id, so that two unknown digests never look equal.
            Some(DigestOf::Nothing) => format!("not known for {}", self.id),
            None | Some(DigestOf::Content) => digest.clone(),
            Some(of) => format!("{digest} (of {})", json!(of).as_str().unwrap_or_default()),
        };
        facts.add(Section::Data, &format!("{name} digest"), Some(digest));
        facts.add(Section::Data, name, Some(data.address()));

        let size = data.figure("files").as_u64().zip(data.figure("bytes").as_u64());
        let size =
            size.map(|(files, it)| format!("{}, {}", count(files, "file"), shown::bytes(it)));
        facts.add(Section::Data, &format!("{name} size"), size);
    }

    fn add_source(&self, facts: &mut Facts) {
        // Fall back to the program's logged tags if the cluster has no Git information.
        let tags = self.source_tags();
        let tags = if self.git().is_some() { &tags } else { &self.tags };
        for (name, tag) in [
            ("git commit", "mlflow.source.git.commit"),
            ("git branch", "mlflow.source.git.branch"),
            ("git remote", "mlflow.source.git.repoURL"),
            ("uncommitted changes", "mlflow.source.git.dirty"),
        ] {
            facts.add(Section::Source, name, tags.get(tag));
        }

        facts.add(Section::Source, "repeats", self.repeats());
        match &self.workload {
            Some((Spec::Command(command), status)) => {
                facts.add(
                    Section::Source,
                    "folder",
                    command.folder.as_ref().map(|it| it.display()),
                );
                facts.add(Section::Source, "digest", status.provenance.source_digest.as_ref());
            }
            Some(_) => {}
            None => facts.add(Section::Source, "program", self.tags.get("mlflow.source.name")),
        }
    }

    fn add_settings(&self, facts: &mut Facts, spec: &Spec) {
        let mut members = json!(spec);
        let channels = match spec {
            Spec::Job(job) => {
                job.channels.keys().for_each(|name| members["channels"][name]["uri"] = Value::Null);
                job.channel_uris()
            }
            Spec::Command(command) => {
                members["channels"] = Value::Null;

                let mut shown = command.clone();
                let mut options = Vec::from_iter(options::by_name(&command.argv));
                options.retain(|(name, _)| self.parameters.contains_key(name));
                options.sort_by_key(|(_, it)| std::cmp::Reverse(it.words.start));
                options.into_iter().for_each(|(_, it)| drop(shown.argv.drain(it.words)));
                facts.add(Section::Settings, "program", Some(workload::program(&shown)));
                command.channels.clone()
            }
            Spec::Replicas(_) => BTreeMap::new(),
        };

        // Channel URIs are known before the run starts.
        channels.iter().for_each(|(name, uri)| facts.add(Section::Data, name, Some(uri)));
        for (name, value) in members.as_object().into_iter().flatten() {
            if !NO_SETTINGS.contains(&name.as_str()) {
                facts.add_setting(name, value);
            }
        }
    }
}

fn add_packages(facts: &mut Facts, found: &Provenance, lists: &PackageLists) {
    facts.add(Section::Packages, "Cohort", found.version.as_ref());
    facts.add(Section::Packages, "Image", found.image.as_ref());

    let Some(list) = &found.packages else { return };
    let Some(packages) = lists.get(&list.digest) else {
        let text = format!("{} with the digest {}", list.count, list.digest);
        return facts.add(Section::Packages, "Python packages", Some(text));
    };
    for (name, version) in packages {
        let text =
            version.split_once(" # ").map(|(version, remark)| format!("{version} ({remark})"));
        facts.add(Section::Packages, name, Some(text.as_ref().unwrap_or(version)));
    }
}

fn add_results(facts: &mut Facts, spec: &Spec, status: &JobStatus) {
    let total = status.cost.total();
    facts.add(Section::Cost, "rank-seconds", (total.rank_ms > 0).then(|| seconds(total.rank_ms)));
    facts.add(Section::Cost, "paid", (total.priced_ms > 0).then(|| shown::amount(total.paid)));

    let version = status.model_version.map(|version| format!("{}:{version}", spec.name()));
    facts.add(Section::Model, "name", version);
    if let Some(model) = &status.model {
        facts.add(Section::Model, "sha256", Some(&model.sha256));
        facts.add(Section::Model, "size", Some(shown::bytes(model.bytes)));
        facts.add(Section::Model, "steps", Some(model.step.0).filter(|steps| *steps > 0));
    }
}

fn seconds(milliseconds: u64) -> String {
    format!("{:.1}", milliseconds as f64 / 1e3)
}
