//! Feature groups: the names and types of features. The feature values are stored by the `features`
//! crate, outside Raft.

mod requests;

use std::collections::{BTreeMap, BTreeSet};

use api::records::{DesiredState, Phase};
use api::spec::buckets::object_path;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::requests::{
    FeatureStoreRequest, FeatureValues, FlushProgress, IdPage, MAX_READ_IDS, MAX_WRITE_BYTES,
    OfflineBacklog, OnlineRecord, RecordDeletion, StreamPositions, TargetStore, WriteBatch,
    WriteSummary,
};
pub use super::alarm::name_from_title;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::kinds::task::TaskType;
use crate::text::{format_count, quoted, truncate_for_record};

/// The task that erases a feature group's data. The input is the group name.
pub static ERASE_GROUP: TaskType<String, ()> = TaskType::light("erase a feature group");
/// The columns that the offline store adds, in their order.
pub const OFFLINE_COLUMNS: [&str; 3] = ["write_time", "api_invocation_time", "is_deleted"];
/// 10,000 years. SageMaker allows up to 2^31 weeks, but no event is old enough for the difference
/// to matter.
pub const MAX_TTL_SECONDS: u64 = 10_000 * 366 * 86_400;
/// The number of groups is limited because the leader keeps a file open for each.
const MAX_GROUPS: usize = 200;
/// This limit and the following ones are SageMaker's.
const MAX_FEATURES: usize = 2_500;
const MAX_TITLE_BYTES: usize = 64;
const MAX_DIMENSIONS: u32 = 8_192;
const MAX_PARAMETERS: usize = 25;
const MAX_NAME_CHARS: usize = 255;
const MAX_TEXT_CHARS: usize = 1_024;
/// The delay before a failed erase is retried.
const ERASE_RETRY_DELAY_MS: u64 = 60_000;

/// A feature group. Its id is its name.
pub type FeatureGroupRecord = RecordOf<FeatureGroup>;

/// The schema and storage settings of a feature group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FeatureGroupSpec {
    /// The group's SageMaker name, which may contain capitals and underscores; see
    /// [`name_from_title`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// A free-form description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The feature that identifies a record.
    pub identifier: String,
    /// The feature that holds the time from which a record is valid.
    pub event_time: String,
    /// The group's features. New ones can only be appended.
    pub features: Vec<Feature>,
    /// Whether the newest record of each id can be read.
    pub online: bool,
    /// The `s3://BUCKET/PREFIX` under which the record history is stored. `None` if no history is
    /// kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::written")]
    pub offline: Option<String>,
    /// How long after its event time a record expires from the online store. A change affects only
    /// later writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<u64>,
    /// The remaining fields of the SageMaker request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl Default for FeatureGroupSpec {
    fn default() -> Self {
        Self {
            title: None,
            description: String::new(),
            identifier: String::new(),
            event_time: String::new(),
            features: Vec::new(),
            online: true,
            offline: None,
            ttl_seconds: None,
            request: None,
        }
    }
}

/// A column of a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Feature {
    /// The feature name.
    pub name: String,
    /// The value type, or the element type for a collection.
    #[serde(rename = "type")]
    pub kind: FeatureType,
    /// `None` if the feature holds a single value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collection: Option<CollectionType>,
    /// A free-form description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// User-defined key-value pairs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// When the feature was added. Set by the leader.
    #[serde(default)]
    pub created_ms: u64,
    /// When the description or parameters last changed. Set by the leader.
    #[serde(default)]
    pub updated_ms: u64,
}

impl Feature {
    /// Creates a scalar feature with no description.
    pub fn new(name: impl Into<String>, kind: FeatureType) -> Self {
        Self {
            name: name.into(),
            kind,
            collection: None,
            description: String::new(),
            parameters: BTreeMap::new(),
            created_ms: 0,
            updated_ms: 0,
        }
    }
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FeatureType {
    /// Any string.
    String,
    /// A signed 64-bit integer.
    Integer,
    /// A finite 64-bit float.
    Float,
}

api::impl_display_via_serde!(FeatureType);

/// How a feature holds multiple values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CollectionType {
    /// Any number of values.
    List,
    /// Any number of values, with duplicates removed.
    Set,
    /// Exactly this many floats.
    Vector(u32),
}

/// The status of a feature group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FeatureGroupStatus {
    /// The folder that holds the group's Parquet files.
    pub offline_uri: Option<String>,
    /// When the specification last changed.
    pub updated_ms: u64,
    /// Why the group cannot be deleted yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "problem")]
    pub deletion_error: Option<String>,
}

/// Returns the group's name as the user wrote it.
pub fn display_title(group: &FeatureGroupRecord) -> &str {
    group
        .spec
        .title
        .as_deref()
        .unwrap_or(crate::full_name::strip_project(&group.id, group.project()))
}

/// The record kind for feature groups.
#[derive(Debug)]
pub struct FeatureGroup;

impl Kind for FeatureGroup {
    const NAME: &'static str = "feature-group";
    const COLUMNS: &'static [&'static str] =
        &["title", "description", "features", "online", "offline"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A feature group keeps the newest values of each record for endpoints, and their history for training.",
        "cluster features create customers --id customer --time updated --from customers.csv",
    ];
    type Spec = FeatureGroupSpec;
    type Status = FeatureGroupStatus;

    fn admit(
        group: &mut FeatureGroupRecord,
        previous: Option<&FeatureGroupRecord>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        if previous.is_none() && view.records().list_live(Self::NAME, "").count() >= MAX_GROUPS {
            let text = format!("there are {MAX_GROUPS} feature groups already: delete some");
            return Err(Rejection::Invalid(text));
        }

        let now = view.now.0;
        let previous = previous.map(|it| &it.spec);
        validate_group(group)
            .and_then(|()| previous.map_or(Ok(()), |previous| check_change(previous, &group.spec)))
            .map_err(|error| {
                Rejection::Invalid(format!("feature group `{}`: {error}", group.name))
            })?;

        for (index, feature) in group.spec.features.iter_mut().enumerate() {
            let previous_feature = previous.and_then(|it| it.features.get(index));
            (feature.created_ms, feature.updated_ms) =
                previous_feature.map_or((now, now), |it| (it.created_ms, it.updated_ms));
            if previous_feature != Some(&*feature) {
                feature.updated_ms = now;
            }
        }

        if previous.is_none() {
            // The path includes the creation time, so a new group with the same name does not
            // inherit the old history.
            let folder = |uri: &str| {
                format!(
                    "{}/{}-{}/data",
                    uri.trim_end_matches('/'),
                    display_title(group),
                    group.created_ms
                )
            };
            let offline_uri = group.spec.offline.as_deref().map(folder);
            group.status.offline_uri = offline_uri;
        }

        if previous != Some(&group.spec) {
            group.status.updated_ms = now;
        }
        Ok(())
    }

    fn row(group: &FeatureGroupRecord) -> ListRow {
        let spec = &group.spec;
        let (phase, reason) = match (group.desired_state, &group.status.deletion_error) {
            (DesiredState::Running, _) => {
                (Phase::Running, format_count(spec.features.len(), "feature"))
            }
            (DesiredState::Stopped, _) => (Phase::Stopped, "it does not accept writes".to_owned()),
            (DesiredState::Deleted, None) => (Phase::Running, "it is being deleted".to_owned()),
            (DesiredState::Deleted, Some(error)) => {
                (Phase::Running, format!("cannot delete it: {error}"))
            }
        };

        let columns = [
            ("title", json!(display_title(group))),
            ("description", json!(spec.description)),
            ("features", json!(spec.features.len())),
            ("online", json!(spec.online)),
            ("offline", json!(spec.offline.is_some())),
        ];

        // A group has no end time, because ended records are archived and then deleted after
        // `coordinator.retention`.
        ListRow::new(phase, &reason, group.created_ms, None).with_columns(columns)
    }

    fn links(group: &FeatureGroupRecord) -> LineageLinks {
        let offline_uris = group.status.offline_uri.iter();
        let outputs =
            offline_uris.map(|uri| LineageLink::new(LineageNode::data(uri), "offline")).collect();
        LineageLinks { outputs, ..LineageLinks::default() }
    }

    fn reconcile(group: &mut FeatureGroupRecord, view: &ReconcileView<'_>) -> ReconcilePlan {
        let block_deletion_plan =
            ReconcilePlan { blocks_deletion: true, ..ReconcilePlan::default() };
        // The task's description also serves as its name.
        match ERASE_GROUP.result(view, ERASE_GROUP.description) {
            _ if group.desired_state != DesiredState::Deleted => ReconcilePlan::default(),
            Some(Ok(())) => ReconcilePlan::default(),
            Some(Err(error)) => {
                group.status.deletion_error = Some(truncate_for_record(&error));
                ReconcilePlan {
                    wake_at: Some(view.now.plus(ERASE_RETRY_DELAY_MS)),
                    ..block_deletion_plan
                }
            }
            None => ReconcilePlan {
                tasks: vec![ERASE_GROUP.task(ERASE_GROUP.description, &group.id)],
                ..block_deletion_plan
            },
        }
    }
}

fn validate_group(group: &FeatureGroupRecord) -> Result<(), String> {
    let spec = &group.spec;
    let title = display_title(group);
    let is_name_char = |letter: u8| letter.is_ascii_alphanumeric() || b"-_".contains(&letter);
    if !(1..=MAX_TITLE_BYTES).contains(&title.len()) || !title.bytes().all(is_name_char) {
        return Err(format!(
            "{} is not a valid name: expected 1 to {MAX_TITLE_BYTES} letters, digits, `-` and `_`",
            quoted(title)
        ));
    }
    if !crate::full_name::is_same_name(name_from_title(title), &group.name) {
        return Err(format!("the title `{title}` belongs to `{}`", name_from_title(title)));
    }

    if spec.features.len() > MAX_FEATURES {
        let feature_count = spec.features.len();
        return Err(format!("it has {feature_count} features: expected at most {MAX_FEATURES}"));
    }

    let mut seen_names = BTreeSet::new();
    for feature in &spec.features {
        let result = check_feature(feature, &mut seen_names);
        result.map_err(|error| format!("feature {}: {error}", quoted(&feature.name)))?;
    }

    for (role, name) in [("identifier", &spec.identifier), ("event time", &spec.event_time)] {
        let role_feature = spec.features.iter().find(|feature| feature.name == *name);
        let role_feature = role_feature
            .ok_or_else(|| format!("the {role} {} is not among its features", quoted(name)))?;
        if role_feature.collection.is_some() {
            return Err(format!("the {role} {} is a collection: expected one value", quoted(name)));
        }
    }
    if spec.identifier == spec.event_time {
        return Err("the identifier and the event time must be different features".into());
    }

    check_stores(spec)?;
    check_text_length(&spec.description)
}

fn check_stores(spec: &FeatureGroupSpec) -> Result<(), String> {
    if !spec.online && spec.offline.is_none() {
        return Err("it needs an online store, an offline store, or both".into());
    }

    let is_folder = |uri: &&String| {
        let path = object_path(uri).unwrap_or_default().trim_end_matches('/');
        let has_valid_segments = path.split('/').all(|part| !matches!(part, "" | "." | ".."));
        has_valid_segments && !path.starts_with('.') && !path.contains(char::is_control)
    };
    if let Some(uri) = spec.offline.as_ref().filter(|uri| !is_folder(uri)) {
        let quoted_uri = quoted(uri);
        return Err(format!("the offline store is {quoted_uri}: expected s3://BUCKET/PREFIX"));
    }

    match spec.ttl_seconds {
        Some(_) if !spec.online => Err("a time to live needs an online store".into()),
        Some(seconds) if !(1..=MAX_TTL_SECONDS).contains(&seconds) => {
            Err(format!("the time to live is {seconds} s: expected 1 s to 10,000 years"))
        }
        _ => Ok(()),
    }
}

/// Validates one feature. `seen_names` holds the earlier features' names in lower case, because SQL
/// ignores case.
fn check_feature(feature: &Feature, seen_names: &mut BTreeSet<String>) -> Result<(), String> {
    let name = feature.name.to_lowercase();
    let length = feature.name.chars().count();
    if !(1..=MAX_NAME_CHARS).contains(&length) || name.contains(char::is_control) {
        return Err(format!("expected a name of 1 to {MAX_NAME_CHARS} printable characters"));
    }
    if OFFLINE_COLUMNS.contains(&name.as_str()) {
        return Err("the offline store has a column of this name: choose another one".into());
    }
    if !seen_names.insert(name) {
        return Err("another feature has this name, perhaps with different capitalization".into());
    }

    if let Some(CollectionType::Vector(size)) = feature.collection
        && (feature.kind != FeatureType::Float || !(1..=MAX_DIMENSIONS).contains(&size))
    {
        return Err(format!("expected a vector of 1 to {MAX_DIMENSIONS} floats"));
    }

    if feature.parameters.len() > MAX_PARAMETERS {
        return Err(format!("expected at most {MAX_PARAMETERS} parameters"));
    }
    let parameters = feature.parameters.iter().flat_map(|(key, value)| [key, value]);
    parameters.chain([&feature.description]).try_for_each(|text| check_text_length(text))
}

fn check_text_length(text: &str) -> Result<(), String> {
    if text.chars().count() > MAX_TEXT_CHARS {
        let quoted_text = quoted(text);
        return Err(format!(
            "{quoted_text} is too long: expected at most {MAX_TEXT_CHARS} characters"
        ));
    }
    Ok(())
}

/// Rejects changes that would alter the meaning of stored data.
fn check_change(previous: &FeatureGroupSpec, spec: &FeatureGroupSpec) -> Result<(), String> {
    let immutable_fields = [
        ("identifier", previous.identifier == spec.identifier),
        ("event time", previous.event_time == spec.event_time),
        ("online store", previous.online == spec.online),
        ("offline store", previous.offline == spec.offline),
    ];
    if let Some((field, _)) = immutable_fields.iter().find(|(_, is_same)| !is_same) {
        return Err(format!("its {field} cannot be changed: create another group"));
    }

    for (index, old) in previous.features.iter().enumerate() {
        let is_same = |new: &Feature| {
            (&new.name, new.kind, new.collection) == (&old.name, old.kind, old.collection)
        };
        if !spec.features.get(index).is_some_and(is_same) {
            return Err(format!(
                "feature {} must keep its position and type: features can only be added at the end",
                quoted(&old.name)
            ));
        }
    }
    Ok(())
}
