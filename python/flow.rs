//! Flows: steps that prepare a table. `cohort/flows` runs them and checks their values.

mod error;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::Name;
use api::document::unknown;
use api::spec::buckets::{Form, Output, SAVED_OUTPUT, When};
use api::spec::command::CommandSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::FlowError;

/// The module that runs a flow.
pub const MODULE: &str = "flows";
/// The name of the channel with the main table.
pub const SOURCE: &str = "source";
/// The variable in which the module finds the flow.
pub(crate) const VARIABLE: &str = "COHORT_FLOW";
/// The one with which it replaces the tables of its earlier run in the output folder.
const CLAIM: &str = "COHORT_FLOW_CLAIM";
/// Linux allows a variable twice as much.
const BYTES_MAX: usize = 64 << 10;
const STEPS_MAX: usize = 100;
/// The files that a flow can write, without their endings.
const PARTS: [&str; 4] = ["data", "train", "validation", "test"];

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| {
    let text = crate::file("flows/steps.toml").unwrap_or_default();
    toml::from_str(text).unwrap_or_else(|error| panic!("flows/steps.toml: {error}"))
});

/// What a flow can consist of.
pub fn description() -> &'static Description {
    &DESCRIPTION
}

/// The keys of sources and of steps.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Description {
    /// Those of `[source]` and of each table.
    pub source: Vec<Field>,
    /// All types of steps.
    pub steps: Vec<StepType>,
}

/// One type of steps.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepType {
    /// The value of `type`.
    pub name: String,
    /// What it does.
    pub description: String,
    /// Its other keys.
    pub fields: Vec<Field>,
}

/// One key.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Field {
    /// The key.
    pub name: String,
    /// What its value is, such as `column`, `choice` or `numbers`.
    pub kind: String,
    /// What it means.
    pub description: String,
    /// Whether it needs a value, if it applies.
    pub required: bool,
    /// Its value if it has none.
    pub default: Option<Value>,
    /// The values of a choice.
    pub options: Vec<String>,
    /// The types of the columns that fit; empty: all.
    pub types: Vec<String>,
    /// It applies only if these other fields have one of these values.
    pub when: BTreeMap<String, Vec<String>>,
}

/// A source or a step.
pub type Keys = serde_json::Map<String, Value>;

/// The file of a flow.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Flow {
    /// The name of its runs and of its model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// The column that a model will predict.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// For all that is random.
    pub seed: u32,
    /// `csv` or `parquet`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
    /// Whether the files of CSV that it writes have a header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header: Option<bool>,
    /// The main table.
    pub source: Keys,
    /// Other tables, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tables: BTreeMap<String, Keys>,
    /// In their order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<Keys>,
}

/// Whether an address is that of a database server.
pub fn is_server(uri: &str) -> bool {
    uri.starts_with("postgresql://") || uri.starts_with("postgres://")
}

fn text<'a>(keys: &'a Keys, key: &str) -> &'a str {
    keys.get(key).and_then(Value::as_str).unwrap_or_default()
}

fn has_password(uri: &str) -> bool {
    let rest =
        uri.split_once("://").filter(|(scheme, _)| !["s3", "gs", "az", "file"].contains(scheme));
    let login = rest.and_then(|(_, rest)| rest.rsplit_once('@'));
    login.is_some_and(|(login, _)| login.contains(':')) || uri.to_lowercase().contains("password=")
}

fn check_keys<'a>(keys: impl Iterator<Item = &'a String>, fields: &[Field]) -> Result<(), String> {
    let known = Vec::from_iter(fields.iter().map(|field| field.name.as_str()));
    let mut others = keys.filter(|key| !known.contains(&key.as_str()));
    others.next().map_or(Ok(()), |key| Err(unknown("key", key, &known)))
}

fn check_source(keys: &Keys) -> Result<(), String> {
    if keys.contains_key("password") || has_password(text(keys, "uri")) {
        return Err("a flow is stored, so it cannot contain a password: remove it, and name a \
                    secret that has it, as in secret = \"PGPASSWORD\""
            .into());
    }
    check_keys(keys.keys(), &description().source)
}

fn check_step(keys: &Keys) -> Result<(), String> {
    let (all, name) = (&description().steps, text(keys, "type"));
    let Some(found) = all.iter().find(|step| step.name == name) else {
        if ["remove", "delete"].contains(&name) {
            return Err(format!("unknown type `{name}`: did you mean `drop`?"));
        }
        return Err(unknown("type", name, &Vec::from_iter(all.iter().map(|it| it.name.as_str()))));
    };
    check_keys(keys.keys().filter(|key| *key != "type"), &found.fields)
}

impl Flow {
    /// The main table and the others, with their names.
    pub fn sources(&self) -> impl Iterator<Item = (&str, &Keys)> {
        let others = self.tables.iter().map(|(name, keys)| (name.as_str(), keys));
        [(SOURCE, &self.source)].into_iter().chain(others)
    }

    /// Checks the names of steps and keys. Steps may still lack values.
    ///
    /// # Errors
    /// Also if it is too large, or contains a password.
    pub fn check(&self) -> Result<(), FlowError> {
        for (name, keys) in self.sources() {
            check_source(keys)
                .map_err(|why| FlowError::InvalidSource { name: name.to_string(), problem: why })?;
        }
        let is_plain = |name: &str| {
            name.starts_with(|it: char| it.is_ascii_lowercase())
                && name.chars().all(|it| matches!(it, 'a'..='z' | '0'..='9' | '_'))
                && ![SOURCE, "data", "model"].contains(&name)
        };
        if let Some(name) = self.tables.keys().find(|name| !is_plain(name)) {
            return Err(FlowError::InvalidTableName { name: name.to_string() });
        }
        for (index, step) in self.steps.iter().enumerate() {
            check_step(step)
                .map_err(|why| FlowError::InvalidStep { number: index + 1, problem: why })?;
        }
        let formats = ["csv", "parquet"];
        if let Some(other) = self.format.as_deref().filter(|it| !formats.contains(it)) {
            return Err(FlowError::UnknownFormat {
                format: other.to_owned(),
                supported: formats.to_vec(),
            });
        }
        let (steps, bytes) = (self.steps.len(), json!(self).to_string().len());
        if steps > STEPS_MAX || bytes > BYTES_MAX {
            return Err(FlowError::TooLarge { steps, bytes });
        }
        Ok(())
    }

    /// The addresses of the files that it reads, by the names of their tables.
    pub fn channels(&self) -> BTreeMap<String, String> {
        let uris = self.sources().map(|(name, keys)| (name, text(keys, "uri")));
        let files = uris.filter(|(_, uri)| !uri.is_empty() && !is_server(uri));
        files.map(|(name, uri)| (name.to_owned(), uri.to_owned())).collect()
    }

    /// The variables with the passwords of its databases.
    pub fn secrets(&self) -> Vec<String> {
        let names = self.sources().map(|(_, keys)| text(keys, "secret"));
        names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }

    /// The command that runs it. `output`: where its files are published.
    ///
    /// # Errors
    /// As [`Flow::check`], and if a table has no address, or one that the result would replace.
    pub fn command(&self, name: Name, output: Option<&str>) -> Result<CommandSpec, FlowError> {
        self.check()?;
        if let Some((name, _)) = self.sources().find(|(_, keys)| text(keys, "uri").is_empty()) {
            return Err(FlowError::MissingUri { name: name.to_string() });
        }
        let (channels, output) = (self.channels(), output.map(|uri| uri.trim_end_matches('/')));
        let ending = self.format.as_deref().unwrap_or("csv");
        let written = output.iter().flat_map(|uri| PARTS.map(|it| format!("{uri}/{it}.{ending}/")));
        let written = Vec::from_iter(written);
        for (name, uri) in &channels {
            let read = format!("{}/", uri.trim_end_matches('/'));
            if written.iter().any(|file| file.starts_with(&read)) {
                return Err(FlowError::OutputOverlapsInput { name: name.to_string() });
            }
        }
        let published = output.map(|uri| Output {
            folder: SAVED_OUTPUT.to_owned(),
            uri: uri.to_owned(),
            form: Form::Objects,
            when: When::UnlessFailed,
        });
        let claim = output.map(|uri| {
            let folder = format!("{uri}/");
            let kept = Vec::from_iter(channels.values().filter_map(|it| it.strip_prefix(&folder)));
            (CLAIM.to_owned(), json!({ "name": name, "kept": kept }).to_string())
        });
        // The channels have the addresses, so a pipeline's cache depends only on their content.
        let mut plain = self.clone();
        for keys in plain.tables.values_mut().chain([&mut plain.source]) {
            if !is_server(text(keys, "uri")) {
                keys.remove("uri");
            }
        }
        // Schedules and pipelines store commands. Those of a4043d3 lack this key, and keep its reading.
        let mut plain = json!(plain);
        plain["reading"] = json!(2);
        Ok(CommandSpec {
            channels,
            outputs: Vec::from_iter(published),
            environment: claim
                .into_iter()
                .chain([(VARIABLE.to_owned(), plain.to_string())])
                .collect(),
            ..CommandSpec::of_module(name, MODULE, [""; 0])
        })
    }
}
