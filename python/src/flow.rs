//! Defines flows: sequences of steps that prepare a table. The Python code in `cohort/flows` runs
//! them and validates their values.

mod error;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use api::Name;
use api::document::unknown_name_message;
use api::spec::buckets::{OutputFormat, OutputSpec, PublishTime, SAVED_OUTPUT};
use api::spec::command::CommandSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::FlowError;
use self::source::string_value;
pub use self::source::{URI_FORMS, has_table_format, is_database_uri};

/// The module that runs a flow.
pub const MODULE: &str = "flows";
/// The name of the channel with the main table.
pub const SOURCE_CHANNEL: &str = "source";
/// The environment variable that passes the flow to the Python module.
pub(crate) const FLOW_VARIABLE: &str = "COHORT_FLOW";
/// The environment variable that is set if a flow asks for plain files, even those of a Delta or
/// Iceberg table.
pub const PLAIN_FILES_VARIABLE: &str = "COHORT_PLAIN_FILES";
/// The environment variable that lets a flow replace its previous run's tables in the output
/// folder.
const OUTPUT_CLAIM_VARIABLE: &str = "COHORT_FLOW_CLAIM";
/// The [`Flow::reading`] of the flows that releases db08755 and 749135a6 stored.
pub const STORED_READING: u32 = 2;
/// The [`Flow::reading`] of new flows.
pub const CURRENT_READING: u32 = 3;
/// Half of Linux's size limit for an environment variable.
const MAX_BYTES: usize = 64 << 10;
const MAX_STEPS: usize = 100;
/// The files that a flow can write, without their extensions.
const OUTPUT_FILE_STEMS: [&str; 4] = ["data", "train", "validation", "test"];

static SCHEMA: LazyLock<FlowSchema> = LazyLock::new(|| {
    let text = crate::file("flows/steps.toml").unwrap_or_default();
    toml::from_str(text).unwrap_or_else(|error| panic!("flows/steps.toml: {error}"))
});

/// Returns the schema of a flow's sources and steps.
pub fn schema() -> &'static FlowSchema {
    &SCHEMA
}

/// The keys that sources and steps accept.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlowSchema {
    /// The keys of `[source]` and of each additional table.
    pub source: Vec<FieldSchema>,
    /// All step types.
    pub steps: Vec<StepType>,
}

/// The schema of one step type.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepType {
    /// The value of `type`.
    pub name: String,
    /// A description of what the step does.
    pub description: String,
    /// The step's keys other than `type`.
    pub fields: Vec<FieldSchema>,
}

/// The schema of one key.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FieldSchema {
    /// The key.
    pub name: String,
    /// The kind of value, such as `column`, `choice` or `numbers`.
    pub kind: String,
    /// The help text.
    pub description: String,
    /// Whether the key needs a value whenever it applies.
    pub required: bool,
    /// The value used when the key is not set.
    pub default: Option<Value>,
    /// The allowed values of a `choice`.
    pub options: Vec<String>,
    /// The accepted column types. An empty list accepts all types.
    pub types: Vec<String>,
    /// The key applies only if each of these other fields has one of the listed values.
    pub when: BTreeMap<String, Vec<String>>,
}

/// The keys and values of one source or step.
pub type FlowSection = serde_json::Map<String, Value>;

/// The contents of a flow file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Flow {
    /// The name of the flow's runs and of its model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// The column that a model will predict.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The seed for all random choices.
    pub seed: u32,
    /// The output format: `csv` or `parquet`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
    /// Whether output CSV files have a header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header: Option<bool>,
    /// The version of the rules for parsing tables. The default is [`CURRENT_READING`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reading: Option<u32>,
    /// The main table.
    pub source: FlowSection,
    /// Additional tables, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tables: BTreeMap<String, FlowSection>,
    /// The steps, in execution order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<FlowSection>,
}

fn check_keys<'a>(
    key_names: impl Iterator<Item = &'a String>,
    fields: &[FieldSchema],
) -> Result<(), String> {
    let known_keys = Vec::from_iter(fields.iter().map(|field| field.name.as_str()));
    let mut unknown_keys = key_names.filter(|key| !known_keys.contains(&key.as_str()));
    unknown_keys.next().map_or(Ok(()), |key| Err(unknown_name_message("key", key, &known_keys)))
}

fn check_source(section: &FlowSection) -> Result<(), String> {
    if source::has_password(section) {
        return Err(
            "a flow is stored, so it cannot contain a password: remove it, and reference a \
                    secret that holds it, as in secret = \"PGPASSWORD\""
                .into(),
        );
    }
    check_keys(section.keys(), &schema().source)
}

fn check_step(section: &FlowSection) -> Result<(), String> {
    let step_types = &schema().steps;
    let name = string_value(section, "type");
    let Some(step_type) = step_types.iter().find(|step| step.name == name) else {
        if ["remove", "delete"].contains(&name) {
            return Err(format!("unknown type `{name}`: did you mean `drop`?"));
        }
        return Err(unknown_name_message(
            "type",
            name,
            &Vec::from_iter(step_types.iter().map(|it| it.name.as_str())),
        ));
    };
    check_keys(section.keys().filter(|key| *key != "type"), &step_type.fields)
}

impl Flow {
    /// Returns the name and settings of each table, starting with the main table.
    pub fn sources(&self) -> impl Iterator<Item = (&str, &FlowSection)> {
        let extra_tables = self.tables.iter().map(|(name, section)| (name.as_str(), section));
        [(SOURCE_CHANNEL, &self.source)].into_iter().chain(extra_tables)
    }

    /// Checks the names of steps and keys. Steps may still lack values.
    ///
    /// # Errors
    /// If a name is invalid, or if the flow is too large or contains a password.
    pub fn validate(&self) -> Result<(), FlowError> {
        for (name, section) in self.sources() {
            check_source(section).map_err(|reason| FlowError::InvalidSource {
                name: name.to_string(),
                problem: reason,
            })?;
        }

        let is_valid_table_name = |name: &str| {
            name.starts_with(|it: char| it.is_ascii_lowercase())
                && name.chars().all(|it| matches!(it, 'a'..='z' | '0'..='9' | '_'))
                && ![SOURCE_CHANNEL, "data", "model"].contains(&name)
        };
        if let Some(name) = self.tables.keys().find(|name| !is_valid_table_name(name)) {
            return Err(FlowError::InvalidTableName { name: name.to_string() });
        }

        for (index, step) in self.steps.iter().enumerate() {
            check_step(step)
                .map_err(|reason| FlowError::InvalidStep { number: index + 1, problem: reason })?;
        }

        let formats = ["csv", "parquet"];
        if let Some(unknown_format) = self.format.as_deref().filter(|it| !formats.contains(it)) {
            return Err(FlowError::UnknownFormat {
                format: unknown_format.to_owned(),
                supported: formats.to_vec(),
            });
        }

        let step_count = self.steps.len();
        let byte_count = json!(self).to_string().len();
        if step_count > MAX_STEPS || byte_count > MAX_BYTES {
            return Err(FlowError::TooLarge { steps: step_count, bytes: byte_count });
        }
        Ok(())
    }

    /// Returns the URIs that the flow gives for its files, by table name.
    pub fn file_uris(&self) -> BTreeMap<String, String> {
        let uris = self.sources().map(|(name, section)| (name, string_value(section, "uri")));
        let files = uris.filter(|(_, uri)| !uri.is_empty() && !is_database_uri(uri));
        files.map(|(name, uri)| (name.to_owned(), uri.to_owned())).collect()
    }

    /// Returns the URIs of the input files, by table name. For an Iceberg metadata file, that is
    /// the folder of its table.
    pub fn channels(&self) -> BTreeMap<String, String> {
        let channel = |(name, section): (&str, &FlowSection)| {
            Some((name.to_owned(), source::channel_uri(section)?.to_owned()))
        };
        self.sources().filter_map(channel).collect()
    }

    /// Makes a command install the clients of the flow's sources, and stream those of its channels
    /// that hold Delta or Iceberg tables.
    pub fn add_source_clients(&self, command: &mut CommandSpec) {
        for (name, section) in self.sources() {
            for module in source::required_packages(section) {
                command.add_packages(module);
            }

            if string_value(section, "format") == "files" {
                command.environment.insert(PLAIN_FILES_VARIABLE.to_owned(), "1".to_owned());
            }

            // Such a folder also holds the files of other versions, which need not be fetched.
            if has_table_format(section) && command.channels.contains_key(name) {
                command.streamed_channels.insert(name.to_owned());
            }
        }
    }

    /// Returns the names of the variables that hold the database passwords.
    pub fn secrets(&self) -> Vec<String> {
        let names = self.sources().map(|(_, section)| string_value(section, "secret"));
        names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }

    /// Builds the command that runs the flow and publishes its files to the URI `output`.
    ///
    /// # Errors
    /// If [`Flow::validate`] fails, if a table has no URI, or if the output would overwrite a
    /// table.
    pub fn build_command(
        &self,
        name: Name,
        output: Option<&str>,
    ) -> Result<CommandSpec, FlowError> {
        self.validate()?;
        if let Some((name, _)) =
            self.sources().find(|(_, section)| string_value(section, "uri").is_empty())
        {
            return Err(FlowError::MissingUri { name: name.to_string() });
        }

        let channels = self.channels();
        let output = output.map(|uri| uri.trim_end_matches('/'));
        let extension = self.format.as_deref().unwrap_or("csv");
        let output_files = output
            .iter()
            .flat_map(|uri| OUTPUT_FILE_STEMS.map(|it| format!("{uri}/{it}.{extension}/")));
        let output_files = Vec::from_iter(output_files);
        let local_output = output.and_then(canonical_path);
        let mut inputs_to_keep = BTreeSet::new();
        for (name, uri) in &channels {
            let input_prefix = format!("{}/", uri.trim_end_matches('/'));
            // Only an existing local folder can hold the targets of an input's links.
            let real_paths =
                if local_output.is_some() { real_input_paths(uri) } else { BTreeSet::new() };
            let overlaps_input = |file: &String| {
                file.starts_with(&input_prefix) || replaces_local_input(file, &real_paths)
            };
            if output_files.iter().any(overlaps_input) {
                return Err(FlowError::OutputOverlapsInput { name: name.to_string() });
            }
            if let Some(folder) = output {
                inputs_to_keep.extend(paths_in_folder(uri, &real_paths, folder));
            }
        }

        let output_spec = output.map(|uri| OutputSpec {
            folder: SAVED_OUTPUT.to_owned(),
            uri: uri.to_owned(),
            form: OutputFormat::Objects,
            when: PublishTime::UnlessFailed,
        });
        let output_claim = output.map(|_| {
            (
                OUTPUT_CLAIM_VARIABLE.to_owned(),
                json!({ "name": name, "kept": inputs_to_keep }).to_string(),
            )
        });

        // Remove the file URIs from the flow, leaving them only in the channels (the command's
        // named inputs). The pipeline cache then depends on the files' content and not on their
        // location.
        let mut flow_without_uris = self.clone();
        for section in flow_without_uris.tables.values_mut().chain([&mut flow_without_uris.source])
        {
            let metadata_path = source::split_metadata_uri(section).map(|(_, path)| json!(path));
            if let Some(path) = metadata_path {
                section.insert("uri".to_owned(), path);
            } else if !is_database_uri(string_value(section, "uri")) {
                section.remove("uri");
            }
        }

        // With this key, a command that a schedule or a pipeline stores keeps its rules.
        flow_without_uris.reading = self.reading.or(Some(CURRENT_READING));
        let flow_json = json!(flow_without_uris);

        let mut command = CommandSpec {
            channels,
            outputs: Vec::from_iter(output_spec),
            environment: output_claim
                .into_iter()
                .chain([(FLOW_VARIABLE.to_owned(), flow_json.to_string())])
                .collect(),
            ..CommandSpec::from_module(name, MODULE, [""; 0])
        };
        self.add_source_clients(&mut command);
        Ok(command)
    }
}

/// Resolves the symlinks in a `file://` URI. Returns `None` for other URIs and for missing files.
fn canonical_path(uri: &str) -> Option<PathBuf> {
    Path::new(uri.strip_prefix("file://")?).canonicalize().ok()
}

/// Returns the resolved path of a local input, and those of the targets of all symlinks below it.
fn real_input_paths(input: &str) -> BTreeSet<PathBuf> {
    let mut real_paths = BTreeSet::from_iter(canonical_path(input));
    let mut pending = Vec::from_iter(real_paths.iter().cloned());
    while let Some(path) = pending.pop() {
        for entry in path.read_dir().into_iter().flatten().flatten() {
            let Ok(file_type) = entry.file_type() else { continue };
            if file_type.is_dir() {
                pending.push(entry.path());
            } else if file_type.is_symlink()
                && let Ok(target) = entry.path().canonicalize()
                && real_paths.insert(target.clone())
            {
                pending.push(target);
            }
        }
    }
    real_paths
}

/// Returns whether writing `output_file` would replace an existing file at or below one of an
/// input's `real_paths`.
fn replaces_local_input(output_file: &str, real_paths: &BTreeSet<PathBuf>) -> bool {
    // Only the output's folder is resolved, because publishing replaces a link and not its target.
    let Some((folder, name)) = output_file.trim_end_matches('/').rsplit_once('/') else {
        return false;
    };
    let Some(folder) = canonical_path(folder) else { return false };

    let destination = folder.join(name);
    destination.exists() && real_paths.iter().any(|path| destination.starts_with(path))
}

/// Returns the paths relative to `folder` of `input` as written, and of its `real_paths`. Paths
/// outside the folder are left out. An empty path means that the input includes the whole folder.
fn paths_in_folder(input: &str, real_paths: &BTreeSet<PathBuf>, folder: &str) -> BTreeSet<String> {
    let written = input.strip_prefix(&format!("{folder}/")).map(str::to_owned);
    let real_folder = canonical_path(folder);
    let resolved = real_paths.iter().filter_map(|path| {
        let real_folder = real_folder.as_ref()?;
        if real_folder.starts_with(path) {
            return Some(String::new());
        }
        path.strip_prefix(real_folder).ok()?.to_str().map(str::to_owned)
    });
    written.into_iter().chain(resolved).collect()
}
