//! Feature groups: the names and types of features. Their values never enter Raft; the crate `features` keeps them.

mod requests;

use std::collections::{BTreeMap, BTreeSet};

use api::records::{Desired, Phase};
use api::spec::buckets::object_path;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::requests::{
    Backlog, Deletion, Flushed, Found, Ids, READ_IDS_MAX, Request, Target, Values,
    WRITES_BYTES_MAX, Writes, Written,
};
pub use super::alarm::name_of;
use super::kind::{Kind, Plan, RecordOf, Row};
use super::links::{Link, Links, Node};
use super::view::View;
use crate::decision::Refusal;
use crate::kinds::task::TaskType;
use crate::text::{clip, count, quoted};

/// The task that erases a feature group's data. The input is the group name.
pub static ERASE: TaskType<String, ()> = TaskType::light("erase a feature group");
/// The columns that the offline store adds, in their order.
pub const OFFLINE_COLUMNS: [&str; 3] = ["write_time", "api_invocation_time", "is_deleted"];
/// SageMaker's largest time to live is 2^31 weeks, but no event is that old.
pub const TTL_SECONDS_MAX: u64 = 10_000 * 366 * 86_400;
/// The number of groups is limited because the leader keeps a file open for each.
const GROUPS_MAX: usize = 200;
/// This limit and the following ones are SageMaker's.
const FEATURES_MAX: usize = 2_500;
const TITLE_BYTES_MAX: usize = 64;
const DIMENSIONS_MAX: u32 = 8_192;
const PARAMETERS_MAX: usize = 25;
const NAME_CHARS_MAX: usize = 255;
const TEXT_CHARS_MAX: usize = 1_024;
/// The delay before a failed erase is retried.
const ERASE_PAUSE_MS: u64 = 60_000;

/// A feature group. Its id is its name.
pub type FeatureGroupRecord = RecordOf<FeatureGroup>;

/// The schema and storage settings of a feature group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FeatureGroupSpec {
    /// The group's SageMaker name, which may contain capitals and underscores; see [`name_of`].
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
    pub collection: Option<Collection>,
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

api::displayed_as_written!(FeatureType);

/// How a feature holds multiple values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Collection {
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
    pub problem: Option<String>,
}

/// Returns the group's name as the user wrote it.
pub fn title(group: &FeatureGroupRecord) -> &str {
    group.spec.title.as_deref().unwrap_or(crate::full_name::short(&group.id, group.project()))
}

/// The record kind for feature groups.
#[derive(Debug)]
pub struct FeatureGroup;

impl Kind for FeatureGroup {
    const NAME: &'static str = "feature-group";
    const COLUMNS: &'static [&'static str] =
        &["title", "description", "features", "online", "offline"];
    const FIRST: [&'static str; 2] = [
        "A feature group keeps the newest values of each record for endpoints, and their history for training.",
        "cluster features create customers --id customer --time updated --from customers.csv",
    ];
    type Spec = FeatureGroupSpec;
    type Status = FeatureGroupStatus;

    fn admit(
        group: &mut FeatureGroupRecord,
        former: Option<&FeatureGroupRecord>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        if former.is_none() && view.records().live(Self::NAME, "").count() >= GROUPS_MAX {
            let text = format!("there are {GROUPS_MAX} feature groups already: delete some");
            return Err(Refusal::Invalid(text));
        }

        let (now, former) = (view.now.0, former.map(|it| &it.spec));
        check(group)
            .and_then(|()| former.map_or(Ok(()), |former| check_change(former, &group.spec)))
            .map_err(|why| Refusal::Invalid(format!("feature group `{}`: {why}", group.name)))?;

        for (place, feature) in group.spec.features.iter_mut().enumerate() {
            let known = former.and_then(|it| it.features.get(place));
            (feature.created_ms, feature.updated_ms) =
                known.map_or((now, now), |it| (it.created_ms, it.updated_ms));
            if known != Some(&*feature) {
                feature.updated_ms = now;
            }
        }

        if former.is_none() {
            // The path includes the creation time, so a new group with the same name does not
            // inherit the old history.
            let folder = |uri: &str| {
                format!("{}/{}-{}/data", uri.trim_end_matches('/'), title(group), group.created_ms)
            };
            let offline_uri = group.spec.offline.as_deref().map(folder);
            group.status.offline_uri = offline_uri;
        }

        if former != Some(&group.spec) {
            group.status.updated_ms = now;
        }
        Ok(())
    }

    fn row(group: &FeatureGroupRecord) -> Row {
        let spec = &group.spec;
        let (phase, reason) = match (group.desired, &group.status.problem) {
            (Desired::Running, _) => (Phase::Running, count(spec.features.len(), "feature")),
            (Desired::Stopped, _) => (Phase::Stopped, "it takes no writes".to_owned()),
            (Desired::Deleted, None) => (Phase::Running, "it is being deleted".to_owned()),
            (Desired::Deleted, Some(why)) => (Phase::Running, format!("cannot delete it: {why}")),
        };

        let columns = [
            ("title", json!(title(group))),
            ("description", json!(spec.description)),
            ("features", json!(spec.features.len())),
            ("online", json!(spec.online)),
            ("offline", json!(spec.offline.is_some())),
        ];

        // A group has no end time. With one, it would be archived and then deleted after
        // `coordinator.retention`.
        Row::new(phase, &reason, group.created_ms, None).with(columns)
    }

    fn links(group: &FeatureGroupRecord) -> Links {
        let files = group.status.offline_uri.iter();
        let outputs = files.map(|uri| Link::new(Node::data(uri), "offline")).collect();
        Links { outputs, ..Links::default() }
    }

    fn reconcile(group: &mut FeatureGroupRecord, view: &View<'_>) -> Plan {
        let held = Plan { holds: true, ..Plan::default() };
        match ERASE.result(view, ERASE.work) {
            _ if group.desired != Desired::Deleted => Plan::default(),
            Some(Ok(())) => Plan::default(),
            Some(Err(why)) => {
                group.status.problem = Some(clip(&why));
                Plan { wake: Some(view.now.plus(ERASE_PAUSE_MS)), ..held }
            }
            None => Plan { tasks: vec![ERASE.task(ERASE.work, &group.id)], ..held },
        }
    }
}

fn check(group: &FeatureGroupRecord) -> Result<(), String> {
    let (spec, title) = (&group.spec, title(group));
    let is_plain = |letter: u8| letter.is_ascii_alphanumeric() || b"-_".contains(&letter);
    if !(1..=TITLE_BYTES_MAX).contains(&title.len()) || !title.bytes().all(is_plain) {
        return Err(format!(
            "{} is no name: expected 1 to {TITLE_BYTES_MAX} letters, digits, `-` and `_`",
            quoted(title)
        ));
    }
    if !crate::full_name::same(name_of(title), &group.name) {
        return Err(format!("the title `{title}` belongs to `{}`", name_of(title)));
    }

    if spec.features.len() > FEATURES_MAX {
        let found = spec.features.len();
        return Err(format!("it has {found} features: expected at most {FEATURES_MAX}"));
    }

    let mut names = BTreeSet::new();
    for feature in &spec.features {
        let checked = check_feature(feature, &mut names);
        checked.map_err(|why| format!("feature {}: {why}", quoted(&feature.name)))?;
    }

    for (role, name) in [("identifier", &spec.identifier), ("event time", &spec.event_time)] {
        let found = spec.features.iter().find(|feature| feature.name == *name);
        let found = found
            .ok_or_else(|| format!("the {role} {} is not among its features", quoted(name)))?;
        if found.collection.is_some() {
            return Err(format!("the {role} {} is a collection: expected one value", quoted(name)));
        }
        if role == "identifier" && found.kind == FeatureType::Float {
            let name = quoted(name);
            return Err(format!("the identifier {name} is a float: expected string or integer"));
        }
    }
    if spec.identifier == spec.event_time {
        return Err("the identifier and the event time must be different features".into());
    }

    check_stores(spec)?;
    check_text(&spec.description)
}

fn check_stores(spec: &FeatureGroupSpec) -> Result<(), String> {
    if !spec.online && spec.offline.is_none() {
        return Err("it needs an online store, an offline store, or both".into());
    }

    let is_folder = |uri: &&String| {
        let path = object_path(uri).unwrap_or_default().trim_end_matches('/');
        let is_path = path.split('/').all(|part| !matches!(part, "" | "." | ".."));
        is_path && !path.starts_with('.') && !path.contains(char::is_control)
    };
    if let Some(uri) = spec.offline.as_ref().filter(|uri| !is_folder(uri)) {
        let found = quoted(uri);
        return Err(format!("the offline store is {found}: expected s3://BUCKET/PREFIX"));
    }

    match spec.ttl_seconds {
        Some(_) if !spec.online => Err("a time to live needs an online store".into()),
        Some(seconds) if !(1..=TTL_SECONDS_MAX).contains(&seconds) => {
            Err(format!("the time to live is {seconds} s: expected 1 s to 10,000 years"))
        }
        _ => Ok(()),
    }
}

/// Validates one feature. `seen_names` holds the earlier features' names in lower case, because SQL
/// ignores case.
fn check_feature(feature: &Feature, names: &mut BTreeSet<String>) -> Result<(), String> {
    let name = feature.name.to_lowercase();
    let length = feature.name.chars().count();
    if !(1..=NAME_CHARS_MAX).contains(&length) || name.contains(char::is_control) {
        return Err(format!("expected a name of 1 to {NAME_CHARS_MAX} printable characters"));
    }
    if OFFLINE_COLUMNS.contains(&name.as_str()) {
        return Err("the offline store has a column of this name: choose another one".into());
    }
    if !names.insert(name) {
        return Err("another feature has this name, perhaps with other capitals".into());
    }

    if let Some(Collection::Vector(size)) = feature.collection
        && (feature.kind != FeatureType::Float || !(1..=DIMENSIONS_MAX).contains(&size))
    {
        return Err(format!("expected a vector of 1 to {DIMENSIONS_MAX} floats"));
    }

    if feature.parameters.len() > PARAMETERS_MAX {
        return Err(format!("expected at most {PARAMETERS_MAX} parameters"));
    }
    let parameters = feature.parameters.iter().flat_map(|(key, value)| [key, value]);
    parameters.chain([&feature.description]).try_for_each(|text| check_text(text))
}

fn check_text(text: &str) -> Result<(), String> {
    if text.chars().count() > TEXT_CHARS_MAX {
        let found = quoted(text);
        return Err(format!("{found} is too long: expected at most {TEXT_CHARS_MAX} characters"));
    }
    Ok(())
}

/// Rejects changes that would alter the meaning of stored data.
fn check_change(former: &FeatureGroupSpec, spec: &FeatureGroupSpec) -> Result<(), String> {
    let fixed = [
        ("identifier", former.identifier == spec.identifier),
        ("event time", former.event_time == spec.event_time),
        ("online store", former.online == spec.online),
        ("offline store", former.offline == spec.offline),
    ];
    if let Some((what, _)) = fixed.iter().find(|(_, is_same)| !is_same) {
        return Err(format!("its {what} cannot be changed: create another group"));
    }

    for (place, old) in former.features.iter().enumerate() {
        let is_same = |new: &Feature| {
            (&new.name, new.kind, new.collection) == (&old.name, old.kind, old.collection)
        };
        if !spec.features.get(place).is_some_and(is_same) {
            return Err(format!(
                "feature {} must keep its place and its type: features can only be added at the end",
                quoted(&old.name)
            ));
        }
    }
    Ok(())
}
