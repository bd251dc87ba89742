//! Collects everything known about a run as named string attributes, for the run's page and for
//! comparisons.

use std::collections::BTreeMap;

use api::display;
use api::format_count;
use api::provenance::{DigestCoverage, GitState, PackageLists, Provenance};
use api::records::JobStatus;
use api::spec::WorkloadSpec;
use api::tracking::Dataset;
use serde::Serialize;
use serde_json::{Value, json};

use super::Run;
use crate::kinds::options::{self, REDACTED};
use crate::kinds::workload;

/// Specification fields left out of the settings, because they belong to another section or do not
/// affect what a run does.
const NON_SETTING_FIELDS: [&str; 15] = [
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
/// The value of a variable whose name ends with one of these words is never shown. Other
/// variables, such as `hf_token`, follow the rule for command-line options.
const SECRET_WORDS: [&str; 4] = ["KEY", "PASSWORD", "SECRET", "TOKEN"];
/// How many digits of a digest or commit are shown.
const DIGITS_SHOWN: usize = 12;

/// The group that a run attribute belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AttributeSection {
    /// Hyperparameters, and what a program has logged as parameters.
    Parameters,
    /// The rest of the specification.
    Settings,
    /// Data channels and logged data.
    Data,
    /// The Git commit and the source folder.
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

impl AttributeSection {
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
    pub(super) fn format_value(self, value: &str) -> String {
        let is_digest =
            |word: &str| word.len() >= 32 && word.bytes().all(|b| b.is_ascii_hexdigit());
        let shorten_digest = |part: &str| {
            let word = part.trim_end_matches([' ', ':', ';']);
            match is_digest(word) {
                true => format!("{}{}", &word[..DIGITS_SHOWN], &part[word.len()..]),
                false => part.to_owned(),
            }
        };

        match self {
            Self::Parameters | Self::Settings => value.to_owned(),
            Self::Metrics => {
                value.parse().map_or_else(|_| value.to_owned(), display::format_metric)
            }
            _ => value.split_inclusive([' ', ':']).map(shorten_digest).collect(),
        }
    }
}

/// One named attribute of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RunAttribute {
    /// The section that the attribute belongs to.
    pub section: AttributeSection,
    /// The name, unique within its section.
    pub name: String,
    /// The full value, neither rounded nor shortened.
    pub value: String,
}

impl RunAttribute {
    /// Formats the value for display: metrics are rounded and digests are shortened.
    pub fn display_value(&self) -> String {
        self.section.format_value(&self.value)
    }
}

#[derive(Default)]
struct AttributeTable(BTreeMap<(AttributeSection, String), String>);

impl AttributeTable {
    /// Adds a value, if present. Different values for the same name are joined with `; `.
    fn add(&mut self, section: AttributeSection, name: &str, value: Option<impl ToString>) {
        let Some(value) = value.map(|value| value.to_string()) else { return };
        let entry = self.0.entry((section, name.to_owned()));
        let is_new = |existing: &str| !existing.split("; ").any(|item| item == value);
        entry
            .and_modify(|existing| existing.extend(is_new(existing).then(|| format!("; {value}"))))
            .or_insert(value);
    }

    /// Adds a specification field, flattening nested fields to dotted names as `--set` does.
    fn add_setting(&mut self, name: &str, value: &Value) {
        let last_word = name.rsplit(['.', '_']).next().unwrap_or(name);
        let looks_secret = SECRET_WORDS.contains(&last_word)
            || options::is_secret(name, value.as_str().unwrap_or_default());
        let is_secret =
            name.starts_with("secrets.") || name.starts_with("environment.") && looks_secret;

        let text = match value {
            Value::Object(fields) => {
                for (field, value) in fields {
                    self.add_setting(&format!("{name}.{field}"), value);
                }
                return;
            }
            Value::Null => return,
            _ if is_secret => REDACTED.to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        self.add(AttributeSection::Settings, name, Some(text));
    }
}

impl Run {
    /// Returns the state of the Git repository that holds the run's job file or folder.
    pub fn git(&self) -> Option<&GitState> {
        let (spec, status) = self.workload.as_ref()?;
        status.provenance.git.as_deref().or(spec.origin()?.git.as_deref())
    }

    /// Returns the id of the original run, if this is a rerun.
    pub fn original_run(&self) -> Option<&str> {
        let (spec, _) = self.workload.as_ref()?;
        Some(&spec.origin()?.repeats.as_ref()?.run)
    }

    /// Returns a sentence for each difference between a rerun and its original.
    pub fn changes_from_original(&self) -> Vec<String> {
        let Some((spec, status)) = &self.workload else { return Vec::new() };
        let original = spec.origin().and_then(|origin| origin.repeats.as_ref());
        original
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
            Some((WorkloadSpec::Job(job), _)) => job.algorithm.clone(),
            Some((WorkloadSpec::Command(command), _)) => workload::format_command_line(command),
            _ => return BTreeMap::new(),
        };

        let GitState { commit, branch, remote, has_changes } =
            self.git().cloned().unwrap_or_default();
        let tags = [
            ("name", Some(display::truncate(&name, 500))),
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
    pub fn attributes(&self, package_lists: &PackageLists) -> Vec<RunAttribute> {
        let mut attributes = AttributeTable::default();
        for (name, value) in &self.parameters {
            attributes.add(AttributeSection::Parameters, name, Some(value));
        }
        for (name, value) in &self.metrics {
            attributes.add(AttributeSection::Metrics, name, Some(value));
        }

        self.tracking.datasets.iter().for_each(|dataset| self.add_data(&mut attributes, dataset));
        self.add_source(&mut attributes);
        for produced_model in self.tracking.models.iter().filter(|link| link.step.is_some()) {
            attributes.add(AttributeSection::Model, "logged models", Some(&produced_model.model));
        }

        let start = self.workload.as_ref().map_or(Some(self.created_ms), |(_, it)| it.started_ms);
        let duration_ms = start.zip(self.ended_ms).map(|(start, end)| end.saturating_sub(start));
        attributes.add(AttributeSection::Cost, "seconds", duration_ms.map(format_seconds));
        if let Some((spec, status)) = &self.workload {
            self.add_settings(&mut attributes, spec);
            add_packages(&mut attributes, &status.provenance, package_lists);
            add_results(&mut attributes, spec, status);
        }

        attributes
            .0
            .into_iter()
            .map(|((section, name), value)| RunAttribute { section, name, value })
            .collect()
    }

    fn add_data(&self, attributes: &mut AttributeTable, dataset: &Dataset) {
        let Dataset { name, digest, .. } = dataset;
        let digest = match dataset.digest_coverage() {
            // Include the run id, so that two unknown digests never look equal.
            Some(DigestCoverage::Nothing) => format!("not known for {}", self.id),
            None | Some(DigestCoverage::Content) => digest.clone(),
            Some(coverage) => {
                format!("{digest} (of {})", json!(coverage).as_str().unwrap_or_default())
            }
        };
        attributes.add(AttributeSection::Data, &format!("{name} digest"), Some(digest));
        attributes.add(AttributeSection::Data, name, Some(dataset.uri()));

        let size =
            dataset.profile_field("files").as_u64().zip(dataset.profile_field("bytes").as_u64());
        let size = size.map(|(files, bytes)| {
            format!("{}, {}", format_count(files, "file"), display::format_bytes(bytes))
        });
        attributes.add(AttributeSection::Data, &format!("{name} size"), size);
    }

    fn add_source(&self, attributes: &mut AttributeTable) {
        // Fall back to the program's logged tags if the cluster has no Git information.
        let tags = self.source_tags();
        let tags = if self.git().is_some() { &tags } else { &self.tags };
        for (name, tag) in [
            ("git commit", "mlflow.source.git.commit"),
            ("git branch", "mlflow.source.git.branch"),
            ("git remote", "mlflow.source.git.repoURL"),
            ("uncommitted changes", "mlflow.source.git.dirty"),
        ] {
            attributes.add(AttributeSection::Source, name, tags.get(tag));
        }

        attributes.add(AttributeSection::Source, "repeats", self.original_run());
        match &self.workload {
            Some((WorkloadSpec::Command(command), status)) => {
                attributes.add(
                    AttributeSection::Source,
                    "folder",
                    command.folder.as_ref().map(|it| it.display()),
                );
                attributes.add(
                    AttributeSection::Source,
                    "digest",
                    status.provenance.source_digest.as_ref(),
                );
            }
            Some(_) => {}
            None => attributes.add(
                AttributeSection::Source,
                "program",
                self.tags.get("mlflow.source.name"),
            ),
        }
    }

    fn add_settings(&self, attributes: &mut AttributeTable, spec: &WorkloadSpec) {
        let mut fields = json!(spec);
        let channels = match spec {
            WorkloadSpec::Job(job) => {
                job.channels.keys().for_each(|name| fields["channels"][name]["uri"] = Value::Null);
                job.channel_uris()
            }
            WorkloadSpec::Command(command) => {
                fields["channels"] = Value::Null;

                // Parameters have their own section, so remove them from the command line. Going
                // backwards keeps the remaining indices valid.
                let mut without_parameters = command.clone();
                let mut options = Vec::from_iter(options::by_name(&command.argv));
                options.retain(|(name, _)| self.parameters.contains_key(name));
                options.sort_by_key(|(_, it)| std::cmp::Reverse(it.argv_range.start));
                options
                    .into_iter()
                    .for_each(|(_, it)| drop(without_parameters.argv.drain(it.argv_range)));
                attributes.add(
                    AttributeSection::Settings,
                    "program",
                    Some(workload::format_command_line(&without_parameters)),
                );
                command.channels.clone()
            }
            WorkloadSpec::Replicas(_) => BTreeMap::new(),
        };

        // Add the input data URIs from the specification, so that they are shown even before the
        // run starts.
        channels
            .iter()
            .for_each(|(name, uri)| attributes.add(AttributeSection::Data, name, Some(uri)));
        for (name, value) in fields.as_object().into_iter().flatten() {
            if !NON_SETTING_FIELDS.contains(&name.as_str()) {
                attributes.add_setting(name, value);
            }
        }
    }
}

fn add_packages(
    attributes: &mut AttributeTable,
    provenance: &Provenance,
    package_lists: &PackageLists,
) {
    attributes.add(AttributeSection::Packages, "Cohort", provenance.version.as_ref());
    attributes.add(AttributeSection::Packages, "Image", provenance.image.as_ref());

    let Some(list) = &provenance.packages else { return };
    let Some(packages) = package_lists.get(&list.digest) else {
        let text = format!("{} with the digest {}", list.count, list.digest);
        return attributes.add(AttributeSection::Packages, "Python packages", Some(text));
    };
    for (name, version) in packages {
        let text =
            version.split_once(" # ").map(|(version, remark)| format!("{version} ({remark})"));
        attributes.add(AttributeSection::Packages, name, Some(text.as_ref().unwrap_or(version)));
    }
}

fn add_results(attributes: &mut AttributeTable, spec: &WorkloadSpec, status: &JobStatus) {
    let total = status.cost.total();
    attributes.add(
        AttributeSection::Cost,
        "rank-seconds",
        (total.rank_ms > 0).then(|| format_seconds(total.rank_ms)),
    );
    attributes.add(
        AttributeSection::Cost,
        "paid",
        (total.priced_ms > 0).then(|| display::format_money(total.paid)),
    );

    let version = status.model_version.map(|version| format!("{}:{version}", spec.name()));
    attributes.add(AttributeSection::Model, "name", version);
    if let Some(model) = &status.model {
        attributes.add(AttributeSection::Model, "sha256", Some(&model.sha256));
        attributes.add(AttributeSection::Model, "size", Some(display::format_bytes(model.bytes)));
        attributes.add(
            AttributeSection::Model,
            "steps",
            Some(model.step.0).filter(|steps| *steps > 0),
        );
    }
}

fn format_seconds(milliseconds: u64) -> String {
    format!("{:.1}", milliseconds as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowercase_secret_variables_are_hidden_too() {
        for (name, expected) in [
            ("environment.HF_TOKEN", REDACTED),
            ("environment.hf_token", REDACTED),
            ("environment.Db_Password", REDACTED),
            ("environment.max_tokens", "value"),
            ("environment.eos_token", "value"),
            ("model.key", "value"),
        ] {
            let mut attributes = AttributeTable::default();
            attributes.add_setting(name, &json!("value"));
            assert_eq!(Vec::from_iter(attributes.0.into_values()), [expected], "{name}");
        }
    }
}
