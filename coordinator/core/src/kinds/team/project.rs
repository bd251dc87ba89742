//! Projects, which own records and have their own quota and budget. The default project exists even
//! without a project record.

mod error;

use std::path::{Component, PathBuf};

use api::budget::{Budget, BudgetStatus};
use api::cleanup::CleanupRules;
use api::queue::Quota;
use api::records::{DEFAULT_PROJECT, DesiredState, stored_project_name};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::error::ProjectSpecError;
use super::{CLUSTER_WIDE_KINDS, User, key, never_archived_row, read, read_all, tombstones};
use crate::decision::Rejection;
use crate::kinds::KindHooks;
use crate::kinds::task::TaskType;
use crate::kinds::{KINDS, Kind, ListRow, ReconcilePlan, ReconcileView, RecordOf};
use crate::ownership::StoreOwnership;
use crate::records::{RecordOwner, Records};
use crate::text::{quoted, truncate_for_record};

/// The task that moves a removed project's files out of the reach of all projects.
pub static SET_ASIDE_TASK: TaskType<RemovedProjectFiles, ()> =
    TaskType::light("set its files aside");
/// The delay before that task is retried.
const SET_ASIDE_RETRY_MS: u64 = 10_000;
/// How often the spending of a project is compared with its budget.
const BUDGET_CHECK_INTERVAL_MS: u64 = 2_000;
const MAX_PROJECTS: usize = 1_000;
/// Maximum JSON size of a specification.
const MAX_SPEC_BYTES: usize = 64 << 10;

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
    #[serde(skip_serializing_if = "CleanupRules::is_empty")]
    pub cleanup: CleanupRules,
}

impl ProjectSpec {
    /// Validates the settings for a cluster with this store.
    pub fn validate(&self, store: &str) -> Result<(), ProjectSpecError> {
        let bytes = json!(self).to_string().len();
        if bytes > MAX_SPEC_BYTES {
            return Err(ProjectSpecError::TooLarge { bytes });
        }

        let is_invalid = |folder: &&PathBuf| {
            folder.is_relative() || folder.components().any(|part| part == Component::ParentDir)
        };
        if let Some(folder) = self.folders.iter().find(is_invalid) {
            let quoted_folder = quoted(&folder.to_string_lossy());
            return Err(ProjectSpecError::InvalidFolder { folder: quoted_folder });
        }

        self.queue.check()?;
        self.budget.check()?;
        Ok(self.cleanup.check(store)?)
    }
}

/// The input of [`SET_ASIDE_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemovedProjectFiles {
    /// The name of the project.
    pub project: String,
    /// The new name for the project's folder. It is not a valid project name, so no later project
    /// can inherit the folder.
    pub folder: String,
    /// Identifies this cluster's part of the store, in which other clusters may have a project with
    /// the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ownership: Option<StoreOwnership>,
}

impl RemovedProjectFiles {
    /// Describes the files of the project with this record.
    pub fn from_record(record: &RecordOf<Project>) -> Self {
        let folder = format!("{}.removed-{}", record.id, record.created_ms);
        Self { project: record.id.clone(), folder, ownership: None }
    }
}

/// Returns a project's specification, or the defaults if it has no record.
pub fn project_spec(records: &Records, name: &str) -> ProjectSpec {
    read::<Project>(records, name).map(|record| record.spec).unwrap_or_default()
}

/// Returns the projects that have a record.
pub fn projects(records: &Records) -> Vec<RecordOf<Project>> {
    read_all::<Project>(records)
}

/// Checks that a project with this name exists.
pub(crate) fn check_exists(records: &Records, name: &str) -> Result<(), Rejection> {
    if name == DEFAULT_PROJECT || read::<Project>(records, name).is_some() {
        return Ok(());
    }
    Err(Rejection::NotFound(format!(
        "no project {}: `cluster project list` lists them",
        quoted(name)
    )))
}

/// Returns whether a record at `version` was written for an earlier, removed project with the same
/// name.
pub(crate) fn is_from_removed_project(records: &Records, name: &str, version: u64) -> bool {
    records.get_live(Project::NAME, name).is_some()
        && tombstones::read(records, Project::NAME, name).is_some_and(|it| version <= it.version)
}

/// Keeps a deleted project's record, and so its name, until its files are moved aside. A failure is
/// stored in `status.warning`. Unlike a budget warning, it has no `status.level`.
fn plan_moving_files_aside(
    record: &mut RecordOf<Project>,
    view: &ReconcileView<'_>,
) -> ReconcilePlan {
    if record.status.level.is_some() {
        record.status = BudgetStatus::default();
    }

    let block_deletion_plan = ReconcilePlan { blocks_deletion: true, ..ReconcilePlan::default() };
    match SET_ASIDE_TASK.result(view, SET_ASIDE_TASK.description) {
        Some(Ok(())) => ReconcilePlan::default(),
        Some(Err(reason)) => {
            record.status.warning =
                Some(truncate_for_record(&format!("cannot {SET_ASIDE_TASK}: {reason}")));
            ReconcilePlan {
                wake_at: Some(view.now.plus(SET_ASIDE_RETRY_MS)),
                ..block_deletion_plan
            }
        }
        None => {
            let ownership = StoreOwnership::from_records(view.records());
            let files =
                RemovedProjectFiles { ownership, ..RemovedProjectFiles::from_record(record) };
            ReconcilePlan {
                tasks: vec![SET_ASIDE_TASK.task(SET_ASIDE_TASK.description, &files)],
                ..block_deletion_plan
            }
        }
    }
}

/// Checks that nothing refers to the project, so that a later project with the same name inherits
/// nothing. This covers only the records in Raft; archived records are checked elsewhere.
fn check_empty(records: &Records, name: &str) -> Result<(), Rejection> {
    if name == DEFAULT_PROJECT {
        return Err(Rejection::Conflict("the default project cannot be removed".into()));
    }
    if let Some(user) = read_all::<User>(records).iter().find(|it| it.spec.roles.contains_key(name))
    {
        return Err(Rejection::Conflict(format!(
            "user `{0}` has a role in project `{name}`: first run `cluster user set {0} --role {name}=none`",
            user.id
        )));
    }

    let kinds =
        KINDS.iter().map(|kind| kind.name()).filter(|kind| !CLUSTER_WIDE_KINDS.contains(kind));
    let mut live_records = kinds.flat_map(|kind| records.list_live(kind, ""));
    match live_records.find(|(_, record)| {
        RecordOwner::from_json(&record.json).is_some_and(|it| it.project() == name)
    }) {
        Some((key, _)) => Err(Project::not_empty_error(name, &key.kind, &key.id)),
        None => Ok(()),
    }
}

impl Project {
    /// Returns whether a project with this name was removed and not created again.
    pub fn is_removed(records: &Records, name: &str) -> bool {
        records.get_live(Self::NAME, name).is_none()
            && tombstones::read(records, Self::NAME, name).is_some()
    }

    /// Builds the error for removing a project that still has this record.
    pub fn not_empty_error(name: &str, kind: &str, id: &str) -> Rejection {
        Rejection::Conflict(format!(
            "project `{name}` is not empty, it has the {kind} `{id}`: delete its contents first"
        ))
    }
}

impl Kind for Project {
    const NAME: &'static str = "project";
    const COLUMNS: &'static [&'static str] = &["description", "budget"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const EMPTY_LIST_HELP: [&'static str; 2] = super::Roles::EMPTY_LIST_HELP;
    const HOOKS: &'static KindHooks = &KindHooks {
        defines_permissions: true,
        sees_spending: true,
        on_delete: |_, records, key| check_empty(records, &key.id),
        on_removed: |draft, records, project, now| {
            key::revoke_keys(draft, records, &project.id);
            tombstones::write(draft, Self::NAME, &project.id, now);
        },
        ..KindHooks::NONE
    };
    type Spec = ProjectSpec;
    type Status = BudgetStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = &record.id;
        let spec = &record.spec;
        let invalid = |reason: String| Rejection::Invalid(format!("project `{name}`: {reason}"));
        if previous.is_none() && view.records().count(Self::NAME) >= MAX_PROJECTS {
            return Err(invalid(format!("there are {MAX_PROJECTS} projects already")));
        }
        spec.validate(view.store_uri).map_err(|error| invalid(error.to_string()))?;

        record.project = stored_project_name(&record.id);
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let values = [json!(record.spec.description)].into_iter();
        let values = values.chain(record.status.level.map(|level| json!(level)));
        never_archived_row::<Self>(
            record,
            record.status.warning.as_deref().unwrap_or("created"),
            values.collect(),
        )
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        if record.desired_state == DesiredState::Deleted {
            return plan_moving_files_aside(record, view);
        }

        let budget = record.spec.budget;
        record.status =
            budget.status(&record.id, view.spending.total_in_period(budget.period, view.now));
        ReconcilePlan {
            wake_at: budget.amount.map(|_| view.now.plus(BUDGET_CHECK_INTERVAL_MS)),
            ..ReconcilePlan::default()
        }
    }
}
