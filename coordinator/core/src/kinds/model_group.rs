//! Model registry groups. A group shares its name with its model versions, and holds their approval
//! policy and aliases.
//!
//! Groups stay in Raft. A name needs no group until a version is registered, reviewed or given an alias.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{AnyRecord, Desired, KIND_MODEL, Phase};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::hooks::Hooks;
use super::kind::{Envelope, Kind, Plan, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;
use crate::records::Records;
use crate::text::quoted;

/// Maximum number of aliases per group.
pub(crate) const ALIASES_MAX: usize = 200;
/// Longest title and alias, as in MLflow.
const TEXT_CHARS_MAX: usize = 256;
/// Maximum JSON size of a specification.
const SPEC_BYTES_MAX: usize = 64 << 10;

/// The record kind for model groups.
#[derive(Debug)]
pub struct ModelGroup;

/// The user-provided settings of a model group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelGroupSpec {
    /// The group's name in the SageMaker and MLflow APIs: any unique string, which can change
    /// later. Empty means the record name.
    pub title: String,
    /// A free-form description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Only approved versions can be deployed or used for a transform.
    pub requires_approval: bool,
    /// Frontend-specific data that other frontends ignore.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

/// The group state that the leader maintains.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelGroupStatus {
    /// The version number for each alias. Changed through a version's
    /// [`ModelEdit`](super::model::ModelEdit).
    pub aliases: BTreeMap<String, u32>,
    /// When the group last changed, or a user last registered or edited a version.
    pub updated_ms: u64,
}

impl ModelGroupStatus {
    /// Returns the aliases that point to a version.
    pub fn aliases_of(&self, version: u32) -> Vec<&str> {
        let matching = self.aliases.iter().filter(|(_, target)| **target == version);
        matching.map(|(alias, _)| alias.as_str()).collect()
    }
}

impl Kind for ModelGroup {
    const NAME: &'static str = "model-group";
    const COLUMNS: &'static [&'static str] = &["title", "updated", "requires-approval", "aliases."];
    const FIRST: [&'static str; 2] = [
        "A group has the versions of a model, with their approvals and aliases.",
        "cluster register MODEL --group NAME",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        shares_names_with_jobs: true,
        deleting: |_, records, key| check_empty(records, &key.id),
        ..Hooks::NONE
    };
    type Spec = ModelGroupSpec;
    type Status = ModelGroupStatus;

    fn admit(
        group: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let known = former.map(|former| former.spec.title.as_str());
        group.spec = checked(view.records(), &group.name, group.spec.clone(), known)?;
        group.status.updated_ms = view.now.0;
        Ok(())
    }

    fn row(group: &RecordOf<Self>) -> Row {
        let (spec, status) = (&group.spec, &group.status);
        let own = [
            ("title", json!(spec.title)),
            ("updated", json!(status.updated_ms)),
            ("requires-approval", json!(spec.requires_approval)),
        ];

        let aliases = status.aliases.iter().map(|(it, of)| (format!("aliases.{it}"), json!(of)));
        let reason = if spec.requires_approval { "requires approval" } else { "created" };
        Row::new(Phase::Succeeded, reason, group.created_ms, None).with(own).with(aliases)
    }

    fn reconcile(group: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let name = &group.name;
        group.status.aliases.retain(|_, version| {
            let found = view.get::<Envelope>(KIND_MODEL, &format!("{name}:{version}"));
            found.is_some_and(|found| found.desired != Desired::Deleted)
        });
        Plan::default()
    }
}

/// Refuses to delete a group that still has registered versions, because that would lift its policy
/// from them.
fn check_empty(records: &Records, group: &str) -> Result<(), Refusal> {
    let all = records.list(KIND_MODEL, &format!("{group}:"));
    let mut all = all.filter_map(|(_, it)| serde_json::from_slice::<AnyRecord>(&it.json).ok());
    let found = all.find(|it| it.spec["is_registered"] == true && it.desired != Desired::Deleted);
    records.sound()?;

    found.map_or(Ok(()), |found| {
        Err(Refusal::Conflict(format!(
            "model-group `{group}` still has versions: delete them first, as with `cluster delete {}`",
            found.id
        )))
    })
}

/// Returns the group with this name, if it exists.
///
/// # Errors
/// Fails if the record is unreadable. Callers must not treat that as a group without a policy.
pub fn read(records: &Records, name: &str) -> Result<Option<RecordOf<ModelGroup>>, Refusal> {
    let found = records.get_live(ModelGroup::NAME, name);
    let found = found.map(|found| serde_json::from_slice(&found.json)).transpose();
    found.map_err(|e| Refusal::Conflict(format!("model-group `{name}` cannot be read: {e}")))
}

/// Fills in the default title, then checks the size limits and that a new title is unique.
pub(crate) fn checked(
    records: &Records,
    name: &Name,
    mut spec: ModelGroupSpec,
    known: Option<&str>,
) -> Result<ModelGroupSpec, Refusal> {
    if spec.title.is_empty() {
        let short = records.only_project().map(|it| crate::full_name::short(name.as_str(), it));
        spec.title = known.or(short).unwrap_or(name.as_str()).to_owned();
    }

    let (chars, bytes) = (spec.title.chars().count(), json!(spec).to_string().len());
    if chars > TEXT_CHARS_MAX || bytes > SPEC_BYTES_MAX {
        return Err(Refusal::Invalid(format!(
            "model-group `{name}` has {bytes} bytes and a title of {chars} characters, expected at most \
             {SPEC_BYTES_MAX} and {TEXT_CHARS_MAX}"
        )));
    }

    if known != Some(&spec.title) {
        // A substring search is much faster than parsing each of 50,000 groups.
        let text = json!(spec.title).to_string();
        let may_have = |json: &[u8]| str::from_utf8(json).is_ok_and(|json| json.contains(&text));
        for (key, _) in records.live(ModelGroup::NAME, "").filter(|(_, it)| may_have(&it.json)) {
            if read(records, &key.id)?.is_some_and(|other| other.spec.title == spec.title) {
                let (title, other) = (quoted(&spec.title), &key.id);
                return Err(Refusal::Exists(format!(
                    "a group with the title {title} already exists: it is model-group `{other}`"
                )));
            }
        }
    }
    Ok(spec)
}

/// Validates an alias by MLflow's rules.
pub fn check_alias(alias: &str) -> Result<(), AliasError> {
    let is_plain = alias.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let number = alias.strip_prefix(['v', 'V']).unwrap_or_default();
    let is_version = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    let is_reserved = is_version || alias.eq_ignore_ascii_case("latest");

    match is_plain && !is_reserved && (1..TEXT_CHARS_MAX).contains(&alias.len()) {
        true => Ok(()),
        false => Err(AliasError::Invalid { alias: quoted(alias) }),
    }
}

/// Derives a record name for a new group from its title.
pub fn name_for(title: &str) -> Name {
    let lower = title.to_lowercase();
    lower.parse().unwrap_or_else(|_| {
        let words = lower.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
        let joined: String = words.collect::<Vec<_>>().join("-").chars().take(56).collect();
        let name = joined.trim_end_matches('-').parse();
        name.unwrap_or_else(|_| "model".parse().expect("a name"))
    })
}

/// A text cannot be the alias of a model version.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum AliasError {
    /// The alias is malformed or reserved.
    #[error(
        "{alias} cannot be an alias: expected 1 to 255 letters, digits, `-` and `_`, but not \
         `latest` or a version such as `v3`"
    )]
    Invalid {
        /// The alias, quoted.
        alias: String,
    },
}

api::error_into_message!(AliasError);
