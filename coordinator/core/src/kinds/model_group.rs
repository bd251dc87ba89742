//! Model registry groups. A group shares its name with its model versions, and holds their approval
//! policy and aliases.
//!
//! A model's versions can exist without a group. The group is created when a version is first
//! registered, reviewed or given an alias. Groups stay in Raft and are never archived.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{AnyRecord, DesiredState, KIND_MODEL, Phase};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::hooks::KindHooks;
use super::kind::{Envelope, Kind, ListRow, ReconcilePlan, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::records::Records;
use crate::text::quoted;

/// Maximum number of aliases per group.
pub(crate) const MAX_ALIASES: usize = 200;
/// Longest title and alias, as in MLflow.
const MAX_TEXT_CHARS: usize = 256;
/// Maximum JSON size of a specification.
const MAX_SPEC_BYTES: usize = 64 << 10;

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
    const NAME: &'static str = crate::records::KIND_MODEL_GROUP;
    const COLUMNS: &'static [&'static str] = &["title", "updated", "requires-approval", "aliases."];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A model group holds the versions of a model, with their approvals and aliases.",
        "cluster register MODEL --group NAME",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        shares_names_with_jobs: true,
        on_delete: |_, records, key| check_no_registered_versions(records, &key.id),
        ..KindHooks::NONE
    };
    type Spec = ModelGroupSpec;
    type Status = ModelGroupStatus;

    fn admit(
        group: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let previous_title = previous.map(|previous| previous.spec.title.as_str());
        group.spec =
            validate_spec(view.records(), &group.name, group.spec.clone(), previous_title)?;
        group.status.updated_ms = view.now.0;
        Ok(())
    }

    fn row(group: &RecordOf<Self>) -> ListRow {
        let spec = &group.spec;
        let status = &group.status;
        let base_columns = [
            ("title", json!(spec.title)),
            ("updated", json!(status.updated_ms)),
            ("requires-approval", json!(spec.requires_approval)),
        ];

        let aliases = status
            .aliases
            .iter()
            .map(|(alias, version)| (format!("aliases.{alias}"), json!(version)));
        let reason = if spec.requires_approval { "requires approval" } else { "created" };
        ListRow::new(Phase::Succeeded, reason, group.created_ms, None)
            .with_columns(base_columns)
            .with_columns(aliases)
    }

    fn reconcile(group: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let name = &group.name;
        group.status.aliases.retain(|_, version| {
            let record = view.get::<Envelope>(KIND_MODEL, &format!("{name}:{version}"));
            record.is_some_and(|record| record.desired_state != DesiredState::Deleted)
        });
        ReconcilePlan::default()
    }
}

/// Rejects deleting a group that still has registered versions, because those versions would no
/// longer be subject to its approval policy.
fn check_no_registered_versions(records: &Records, group: &str) -> Result<(), Rejection> {
    let versions = records.list(KIND_MODEL, &format!("{group}:"));
    let mut versions =
        versions.filter_map(|(_, it)| serde_json::from_slice::<AnyRecord>(&it.json).ok());
    let record = versions
        .find(|it| it.spec["is_registered"] == true && it.desired_state != DesiredState::Deleted);
    records.check_archive_reads()?;

    record.map_or(Ok(()), |record| {
        Err(Rejection::Conflict(format!(
            "model-group `{group}` still has versions: delete them first, for example with `cluster delete {}`",
            record.id
        )))
    })
}

/// Returns the group with this name, if it exists.
///
/// # Errors
/// Fails if the record is unreadable. Callers must not treat that as a group without a policy.
pub fn read(records: &Records, name: &str) -> Result<Option<RecordOf<ModelGroup>>, Rejection> {
    let record = records.get_live(ModelGroup::NAME, name);
    let record = record.map(|record| serde_json::from_slice(&record.json)).transpose();
    record.map_err(|e| Rejection::Conflict(format!("model-group `{name}` cannot be read: {e}")))
}

/// Fills in the default title, then checks the size limits and that a new title is unique.
pub(crate) fn validate_spec(
    records: &Records,
    name: &Name,
    mut spec: ModelGroupSpec,
    previous_title: Option<&str>,
) -> Result<ModelGroupSpec, Rejection> {
    if spec.title.is_empty() {
        let short_name =
            records.scoped_project().map(|it| crate::full_name::strip_project(name.as_str(), it));
        spec.title = previous_title.or(short_name).unwrap_or(name.as_str()).to_owned();
    }

    let title_length = spec.title.chars().count();
    let spec_bytes = json!(spec).to_string().len();
    if title_length > MAX_TEXT_CHARS || spec_bytes > MAX_SPEC_BYTES {
        return Err(Rejection::Invalid(format!(
            "model-group `{name}` has {spec_bytes} bytes and a title of {title_length} characters, expected at most \
             {MAX_SPEC_BYTES} and {MAX_TEXT_CHARS}"
        )));
    }

    if previous_title != Some(&spec.title)
        && let Some(other) = records.find_model_group_by_title(&spec.title)
    {
        let title = quoted(&spec.title);
        return Err(Rejection::Exists(format!(
            "a group with the title {title} already exists: it is model-group `{other}`"
        )));
    }
    Ok(spec)
}

/// Validates an alias by MLflow's rules.
pub fn check_alias(alias: &str) -> Result<(), AliasError> {
    let has_valid_chars =
        alias.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let number = alias.strip_prefix(['v', 'V']).unwrap_or_default();
    let is_version = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    let is_reserved = is_version || alias.eq_ignore_ascii_case("latest");

    match has_valid_chars && !is_reserved && (1..MAX_TEXT_CHARS).contains(&alias.len()) {
        true => Ok(()),
        false => Err(AliasError::Invalid { alias: quoted(alias) }),
    }
}

/// Derives a record name for a new group from its title.
pub fn name_from_title(title: &str) -> Name {
    let lowercase_title = title.to_lowercase();
    lowercase_title.parse().unwrap_or_else(|_| {
        let words =
            lowercase_title.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
        let slug: String = words.collect::<Vec<_>>().join("-").chars().take(56).collect();
        let name = slug.trim_end_matches('-').parse();
        name.unwrap_or_else(|_| "model".parse().expect("a name"))
    })
}

/// A string is not a valid alias for a model version.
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
