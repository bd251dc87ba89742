//! Projects. Every record belongs to one. The default project needs no record.

mod error;

use std::path::{Component, PathBuf};

use api::budget::{Budget, Standing};
use api::cleanup::Rules;
use api::queue::Quota;
use api::records::{DEFAULT_PROJECT, Desired, stored_project};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::error::ProjectSpecError;
use super::{SHARED, User, all, key, read, removed, row};
use crate::decision::Refusal;
use crate::kinds::Hooks;
use crate::kinds::task::TaskType;
use crate::kinds::{KINDS, Kind, Plan, RecordOf, Row, View};
use crate::ownership::Ownership;
use crate::records::{Belongs, Records};
use crate::text::{clip, quoted};

/// The task that moves a removed project's files out of the reach of all projects.
pub static SET_ASIDE: TaskType<Leftovers, ()> = TaskType::light("set its files aside");
/// The delay before that task is retried.
const SET_ASIDE_PAUSE_MS: u64 = 10_000;
/// How often the spending of a project is compared with its budget.
const BUDGET_MS: u64 = 2_000;
const PROJECTS_MAX: usize = 1_000;
/// Maximum JSON size of a specification.
const SPEC_BYTES_MAX: usize = 64 << 10;

/// The record kind for projects. A project's record belongs to that same project.
#[derive(Debug)]
pub struct Project;

/// A project's settings, managed by administrators.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProjectSpec {
    /// A free-form description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The host folders that the project's records may use while roles are enabled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<PathBuf>,
    /// The project's share of the cluster.
    #[serde(skip_serializing_if = "Quota::is_empty")]
    pub queue: Quota,
    /// The project's spending limit.
    #[serde(skip_serializing_if = "Budget::is_empty")]
    pub budget: Budget,
    /// The cleanup rules for old runs and models.
    #[serde(skip_serializing_if = "Rules::is_empty")]
    pub cleanup: Rules,
}

impl ProjectSpec {
    /// Validates the settings for a cluster with this store.
    pub fn check(&self, store: &str) -> Result<(), ProjectSpecError> {
        let bytes = json!(self).to_string().len();
        if bytes > SPEC_BYTES_MAX {
            return Err(ProjectSpecError::TooLarge { bytes });
        }

        let is_unfit = |folder: &&PathBuf| {
            folder.is_relative() || folder.components().any(|part| part == Component::ParentDir)
        };
        if let Some(folder) = self.folders.iter().find(is_unfit) {
            let found = quoted(&folder.to_string_lossy());
            return Err(ProjectSpecError::InvalidFolder { folder: found });
        }

        self.queue.check()?;
        self.budget.check()?;
        Ok(self.cleanup.check(store)?)
    }
}

/// The input of [`SET_ASIDE_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Leftovers {
    /// The name of the project.
    pub project: String,
    /// The new name for the project's folder. It is not a valid project name.
    pub folder: String,
    /// The cluster's place in its store, where other clusters may have a project of this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ownership: Option<Ownership>,
}

impl Leftovers {
    /// Describes the files of the project with this record.
    pub fn of(record: &RecordOf<Project>) -> Self {
        let folder = format!("{}.removed-{}", record.id, record.created_ms);
        Self { project: record.id.clone(), folder, ownership: None }
    }
}

/// Returns a project's specification, or the defaults if it has no record.
pub fn project(records: &Records, name: &str) -> ProjectSpec {
    read::<Project>(records, name).map(|found| found.spec).unwrap_or_default()
}

/// Returns the projects that have a record.
pub fn projects(records: &Records) -> Vec<RecordOf<Project>> {
    all::<Project>(records)
}

/// Checks that a project with this name exists.
pub(crate) fn check_exists(records: &Records, name: &str) -> Result<(), Refusal> {
    if name == DEFAULT_PROJECT || read::<Project>(records, name).is_some() {
        return Ok(());
    }
    Err(Refusal::NotFound(format!(
        "no project {}: `cluster project list` lists them",
        quoted(name)
    )))
}

/// Returns whether a record at `version` was written for an earlier, removed project with the same
/// name.
pub(crate) fn is_of_earlier(records: &Records, name: &str, version: u64) -> bool {
    records.get_live(Project::NAME, name).is_some()
        && removed::read(records, Project::NAME, name).is_some_and(|it| version <= it.version)
}

/// Keeps a deleted project's name taken until its files are moved aside. A failure is reported as a
/// warning without a level.
fn set_aside(record: &mut RecordOf<Project>, view: &View<'_>) -> Plan {
    if record.status.level.is_some() {
        record.status = Standing::default();
    }

    let held = Plan { holds: true, ..Plan::default() };
    match SET_ASIDE.result(view, SET_ASIDE.work) {
        Some(Ok(())) => Plan::default(),
        Some(Err(why)) => {
            record.status.warning = Some(clip(&format!("cannot {SET_ASIDE}: {why}")));
            Plan { wake: Some(view.now.plus(SET_ASIDE_PAUSE_MS)), ..held }
        }
        None => {
            let ownership = Ownership::of(view.records());
            let leftovers = Leftovers { ownership, ..Leftovers::of(record) };
            Plan { tasks: vec![SET_ASIDE.task(SET_ASIDE.work, &leftovers)], ..held }
        }
    }
}

/// Checks that nothing refers to the project, so that a later one with the same name inherits
/// nothing. Archived records are checked outside the decision core.
fn check_empty(records: &Records, name: &str) -> Result<(), Refusal> {
    if name == DEFAULT_PROJECT {
        return Err(Refusal::Conflict("the default project cannot be removed".into()));
    }
    if let Some(user) = all::<User>(records).iter().find(|it| it.spec.roles.contains_key(name)) {
        return Err(Refusal::Conflict(format!(
            "user `{0}` has a role in project `{name}`: first run `cluster user set {0} --role {name}=none`",
            user.id
        )));
    }

    let kinds = KINDS.iter().map(|kind| kind.name()).filter(|kind| !SHARED.contains(kind));
    let mut live = kinds.flat_map(|kind| records.live(kind, ""));
    match live.find(|(_, found)| Belongs::of(&found.json).is_some_and(|it| it.project() == name)) {
        Some((key, _)) => Err(Project::not_empty(name, &key.kind, &key.id)),
        None => Ok(()),
    }
}

impl Project {
    /// Returns whether a project with this name was removed and not created again.
    pub fn is_removed(records: &Records, name: &str) -> bool {
        records.get_live(Self::NAME, name).is_none()
            && removed::read(records, Self::NAME, name).is_some()
    }

    /// Builds the error for removing a project that still has this record.
    pub fn not_empty(name: &str, kind: &str, id: &str) -> Refusal {
        Refusal::Conflict(format!(
            "project `{name}` is not empty, it has the {kind} `{id}`: delete what belongs to it first"
        ))
    }
}

impl Kind for Project {
    const NAME: &'static str = "project";
    const COLUMNS: &'static [&'static str] = &["description", "budget"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const FIRST: [&'static str; 2] = super::Roles::FIRST;
    const HOOKS: &'static Hooks = &Hooks {
        is_of_rights: true,
        sees_spending: true,
        deleting: |_, records, key| check_empty(records, &key.id),
        removed: |draft, records, project, now| {
            key::revoke_keys(draft, records, &project.id);
            removed::note(draft, Self::NAME, &project.id, now);
        },
        ..Hooks::NONE
    };
    type Spec = ProjectSpec;
    type Status = Standing;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let (name, spec) = (&record.id, &record.spec);
        let invalid = |why: String| Refusal::Invalid(format!("project `{name}`: {why}"));
        if former.is_none() && view.records().count(Self::NAME) >= PROJECTS_MAX {
            return Err(invalid(format!("there are {PROJECTS_MAX} projects already")));
        }
        spec.check(view.store).map_err(|error| invalid(error.to_string()))?;

        record.project = stored_project(&record.id);
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let values = [json!(record.spec.description)].into_iter();
        let values = values.chain(record.status.level.map(|level| json!(level)));
        row::<Self>(record, record.status.warning.as_deref().unwrap_or("created"), values.collect())
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        if record.desired == Desired::Deleted {
            return set_aside(record, view);
        }

        let budget = record.spec.budget;
        record.status = budget.standing(&record.id, view.spent.within(budget.period, view.now));
        Plan { wake: budget.amount.map(|_| view.now.plus(BUDGET_MS)), ..Plan::default() }
    }
}
