//! Authorization: decides what a caller may do. The gRPC server checks every method here, and the
//! other frontends check the requests that they serve themselves.
//!
//! Invariant: access is denied if a record cannot be found or read.

mod commands;
mod name_resolution;
mod references;
pub mod stored_sources;
mod uri;

use std::borrow::Cow;
use std::collections::BTreeMap;

use api::caller::{AuthMethod, Caller, Role};
use api::ids::{Name, TaskId};
use api::protocol::query::{Condition, MAX_PAGE_RECORDS, Operator, Query, QueryProjection};
use api::records::{DEFAULT_PROJECT, KIND_CHECKPOINT, KIND_ENDPOINT, ProcessMode, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT, KIND_RUN};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

pub(crate) use self::commands::{check_model_name_available, check_step_allowed};
pub use self::name_resolution::NameScope;
pub use self::references::{
    AddressCheckError, REJECT_TASK, check_address, is_built_in, jumpstart_key,
};
pub(crate) use self::references::{check_references, confine_task_to_project};
pub use self::uri::{project_of_outputs, project_of_uri};
pub use crate::decision::AccessDenied;
use crate::decision::Millis;
use crate::full_name;
use crate::kinds::backup::BackupSchedule;
pub use crate::kinds::team::roles_enabled;
use crate::kinds::team::{self, ApiKey, ClosedLocations, Project, Roles, User, UserSpec};
use crate::kinds::{self, Kind};
use crate::records::{RecordOwner, Records};
use crate::text::quoted;

/// The `project` value of records that belong to no project.
pub(crate) const NO_PROJECT: &str = "*";

/// An operation that needs authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRequest<'a> {
    /// An operation open to every user, such as listing the workers.
    AnyUser,
    /// An operation reserved for administrators.
    Administer,
    /// Requires this role in this project.
    InProject(Role, &'a str),
    /// Requires this role in the project of the record with this kind and id.
    Record(Role, &'a str, &'a str),
    /// Requires this role in the project of the workload or run with this id.
    Workload(Role, &'a str),
    /// Requires this role in the project that owns the objects under this URI prefix.
    Uri(Role, &'a str),
    /// Invokes the endpoint with this name.
    Invoke(&'a str),
}

/// A caller's permissions, valid until the records change or its key expires.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Permissions {
    /// The caller, with its user name filled in.
    pub caller: Caller,
    /// Whether the caller may do everything.
    pub is_administrator: bool,
    /// The caller's roles, keyed by project name.
    pub roles: BTreeMap<String, Role>,
    /// If set, the caller may only invoke this endpoint.
    pub endpoint: Option<Name>,
    /// Maximum number of requests per second.
    #[serde(rename = "rate")]
    pub rate_limit: Option<u32>,
    /// When the caller's key expires.
    pub expires_ms: Option<u64>,
    /// Whether role-based access control is enabled.
    pub are_roles_on: bool,
    /// Whether roles are enforced in strict mode, which drops the exceptions kept for compatibility
    /// with earlier releases.
    pub are_roles_strict: bool,
    /// The store's URI. Only set in `Whoami` responses.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub store_uri: String,
    /// The [prefix](api::spec::prefix) for source folders and models that the caller uploads. Only
    /// set in `Whoami` responses.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub store_prefix: String,
    /// The [tag](crate::ownership) in this cluster's keys. Only set in `Whoami` responses.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_tag: String,
    /// The random string that identifies this cluster in the store. Only set in `Whoami` responses.
    /// Earlier releases omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "cluster_mark")]
    pub cluster_marker: Option<String>,
}

/// Returns whether a record is shared by all projects, like the default experiment, which accepts
/// every project's runs.
pub(crate) fn is_shared_across_projects(kind: &str, id: &str) -> bool {
    team::CLUSTER_WIDE_KINDS.contains(&kind) || (kind, id) == (KIND_EXPERIMENT, DEFAULT_EXPERIMENT)
}

/// Returns a record's project, or `None` if the record does not exist or its kind is not
/// registered.
pub fn project_of(records: &Records, kind: &str, id: &str) -> Option<String> {
    kinds::by_name(kind)?;
    Some(RecordOwner::from_json(&records.get(kind, id)?.json)?.project().to_owned())
}

/// Returns the kind of the workload or run with this id.
fn kind_of_workload(records: &Records, id: &str) -> Option<&'static str> {
    let kinds = || WorkloadSpec::KINDS.into_iter().chain([KIND_RUN]);
    // Avoid reading the archive if possible.
    let live_kind = kinds().find(|kind| records.get_live(kind, id).is_some());
    live_kind.or_else(|| kinds().find(|kind| records.get(kind, id).is_some()))
}

/// Returns the project of the workload or run with this id.
pub fn project_of_workload(records: &Records, id: &str) -> Option<String> {
    project_of(records, kind_of_workload(records, id)?, id)
}

impl Permissions {
    /// Computes a caller's permissions without reading the archive.
    ///
    /// # Errors
    /// Fails if the credentials are no longer valid, or the caller has no role in the selected
    /// project.
    pub fn for_caller(
        records: &Records,
        caller: &Caller,
        now: Millis,
    ) -> Result<Self, AccessDenied> {
        let are_roles_on = roles_enabled(records);
        let are_roles_strict = team::is_strict(records);
        let mut permissions =
            Self { caller: caller.clone(), are_roles_on, are_roles_strict, ..Self::default() };

        match &caller.auth_method {
            AuthMethod::Token => permissions.is_administrator = true,
            AuthMethod::Named | AuthMethod::Leader if !permissions.are_roles_on => {
                permissions.is_administrator = true
            }
            AuthMethod::Named => {
                return Err(AccessDenied::unauthenticated(
                    "this cluster has roles enabled, so every request needs a key: get one with `cluster key create`",
                ));
            }
            AuthMethod::Leader => {
                permissions.roles = [(caller.project.clone(), Role::Member)].into()
            }
            AuthMethod::Key(id) => permissions.load_key_permissions(records, id, now)?,
            AuthMethod::Session { since_ms } => {
                let user = team::read::<User>(records, &caller.user);
                // A user created after the session started only shares the name of a removed user.
                let user = user.filter(|user| user.created_ms <= *since_ms);
                let user_removed_error = || {
                    AccessDenied::unauthenticated(
                        "the user of this session was removed: sign in again",
                    )
                };
                permissions.set_roles(user.ok_or_else(user_removed_error)?.spec);
            }
            AuthMethod::Job(task) => permissions.load_job_permissions(records, task)?,
            AuthMethod::Worker(name) => {
                return Err(AccessDenied::forbidden(format!(
                    "this is the key of worker `{name}`, which can only run tasks: use a user key with `cluster login`"
                )));
            }
        }

        let selected_project = permissions.caller.project.as_str();
        if !selected_project.is_empty() && permissions.endpoint.is_none() {
            team::check_exists(records, selected_project).map_err(|_| {
                AccessDenied::forbidden(format!(
                    "no project {}: choose another with --project",
                    quoted(selected_project)
                ))
            })?;
            permissions
                .authorize(records, AccessRequest::InProject(Role::Viewer, selected_project))?;
        }
        Ok(permissions)
    }

    fn set_roles(&mut self, user: UserSpec) {
        self.is_administrator = user.is_administrator;
        self.roles = user.roles;
    }

    fn load_key_permissions(
        &mut self,
        records: &Records,
        id: &str,
        now: Millis,
    ) -> Result<(), AccessDenied> {
        let invalid_key_error = |problem: &str| {
            AccessDenied::unauthenticated(format!(
                "the key `{id}` {problem}: an administrator can create another one"
            ))
        };

        let key = team::read::<ApiKey>(records, id)
            .ok_or_else(|| invalid_key_error("is revoked or unknown"))?
            .spec;
        if key.expires_ms.is_some_and(|expires| expires <= now.0) {
            return Err(invalid_key_error("has expired"));
        }

        let user = team::read::<User>(records, &key.user)
            .ok_or_else(|| invalid_key_error("has no user"))?;
        self.set_roles(user.spec);
        self.caller.user = key.user;
        self.rate_limit = key.rate;
        self.expires_ms = key.expires_ms;

        if let Some(mut endpoint) = key.endpoint {
            let sole_project = self
                .roles
                .keys()
                .next()
                .filter(|_| self.roles.len() == 1 && !self.is_administrator);
            if let Some(project) = key.project.as_ref().or(sole_project) {
                let id =
                    full_name::resolve_live_id(records, KIND_ENDPOINT, endpoint.as_str(), project);
                endpoint = id.parse().unwrap_or(endpoint);
            }

            // If the endpoint does not exist, there is nothing to authorize.
            if let Some(record) = records.get_live(KIND_ENDPOINT, endpoint.as_str()) {
                let belongs_to = |project_name: &str| {
                    RecordOwner::from_json(&record.json)
                        .is_some_and(|it| it.project() == project_name)
                };
                if key.project.is_some_and(|key_project| !belongs_to(&key_project)) {
                    return Err(AccessDenied::forbidden(format!(
                        "this key is for an endpoint `{endpoint}` in another project, not the endpoint that now has this name"
                    )));
                }
                self.authorize(records, AccessRequest::Invoke(endpoint.as_str()))?;
            }
            // An endpoint key gets none of its user's roles.
            self.set_roles(UserSpec::default());
            self.endpoint = Some(endpoint);
        }
        Ok(())
    }

    fn load_job_permissions(
        &mut self,
        records: &Records,
        task: &TaskId,
    ) -> Result<(), AccessDenied> {
        let id = task.workload.as_str();
        let worker = &self.caller.worker;
        if !worker.is_empty() && !team::WorkerIdentity::label_exists(records, worker) {
            return Err(AccessDenied::unauthenticated(
                "these credentials are no longer valid: their worker was revoked",
            ));
        }

        let running_workload = WorkloadSpec::KINDS.into_iter().find_map(|kind| {
            let workload: Workload<IgnoredAny> =
                serde_json::from_slice(&records.get_live(kind, id)?.json).ok()?;
            // A plain command's processes exit when its next generation (restart) begins. Ranks and
            // replicas can keep running across generations.
            let is_plain_command =
                kind == KIND_COMMAND && workload.status.process_mode == ProcessMode::Plain;
            let has_exited = workload.status.phase.is_terminal()
                || (is_plain_command && workload.status.generation > task.generation);
            (!has_exited).then_some(workload)
        });

        let expired_error = || {
            AccessDenied::unauthenticated(format!(
                "these credentials expired when the processes of `{id}` exited"
            ))
        };
        let workload = running_workload.ok_or_else(expired_error)?;

        self.caller.project = workload.project().to_owned();
        self.roles = [(self.caller.project.clone(), Role::Member)].into();
        self.caller.user = workload.owner;
        Ok(())
    }

    /// Returns whether the caller has at least this role in a project.
    pub fn has_role(&self, role: Role, project: &str) -> bool {
        self.is_administrator
            || self.roles.get(project).is_some_and(|granted_role| *granted_role >= role)
    }

    /// Returns the project for the caller's new records: the selected one, else the only one it can
    /// write to, else the default.
    pub fn project(&self) -> &str {
        // A read-only caller cannot create records anywhere. Pick a project that it can view, so
        // that the error names a project it knows.
        let is_viewer_only =
            !self.is_administrator && self.roles.values().all(|role| *role == Role::Viewer);
        let mut candidates =
            self.roles.iter().filter(|(_, role)| is_viewer_only || **role >= Role::Member);
        match (self.caller.project.as_str(), candidates.next(), candidates.next()) {
            ("", Some((sole_project, _)), None) => sole_project,
            ("", ..) => DEFAULT_PROJECT,
            (selected_project, ..) => selected_project,
        }
    }

    /// Returns the [prefix](api::spec::prefix) of [`Self::project`]. Empty if roles are off or the
    /// caller cannot write there.
    pub fn project_prefix(&self) -> String {
        match self.are_roles_on && self.has_role(Role::Member, self.project()) {
            true => api::spec::prefix::for_project(self.project()),
            false => String::new(),
        }
    }

    /// Checks that the caller may perform an operation.
    ///
    /// # Errors
    /// The message names the missing permission.
    pub fn authorize(
        &self,
        records: &Records,
        action: AccessRequest<'_>,
    ) -> Result<(), AccessDenied> {
        if self.is_administrator {
            return Ok(());
        }
        if let Some(endpoint) = &self.endpoint {
            return match action == AccessRequest::Invoke(endpoint.as_str()) {
                true => Ok(()),
                false => Err(AccessDenied::forbidden(format!(
                    "this key can only call endpoint `{endpoint}`, as a bearer token or with AWS's clients"
                ))),
            };
        }

        let not_found_error =
            |noun: &str, id: &str| AccessDenied::forbidden(format!("no {noun} {}", quoted(id)));
        match action {
            AccessRequest::AnyUser => Ok(()),
            AccessRequest::Administer => self.require_role(Role::Administrator, ""),
            AccessRequest::InProject(role, project) => self.require_role(role, project),
            AccessRequest::Invoke(name) => {
                let record = records
                    .get_live(KIND_ENDPOINT, name)
                    .and_then(|it| RecordOwner::from_json(&it.json));
                self.require_role(
                    Role::Member,
                    record.ok_or_else(|| not_found_error("endpoint", name))?.project(),
                )
            }
            AccessRequest::Uri(role, uri) => self
                .require_role(role, &project_of_uri(records, uri))
                .map_err(|denied| uri::explain_denial(records, uri, self.project(), denied)),
            AccessRequest::Workload(role, id) => self.require_role(
                role,
                &project_of_workload(records, id).ok_or_else(|| not_found_error("run", id))?,
            ),
            AccessRequest::Record(role, kind, id) => {
                let record =
                    records.get(kind, id).and_then(|record| RecordOwner::from_json(&record.json));
                let record = record.ok_or_else(|| not_found_error(kind, id))?;
                self.authorize_record(records, role, kind, &record)
            }
        }
    }

    fn authorize_record(
        &self,
        records: &Records,
        role: Role,
        kind: &str,
        record: &RecordOwner,
    ) -> Result<(), AccessDenied> {
        let is_read = role == Role::Viewer;
        match (kind, kinds::by_name(kind)) {
            (KIND_CHECKPOINT, _) if is_read => {
                self.authorize(records, AccessRequest::Workload(role, &record.job))
            }
            (User::NAME, _) if is_read && self.authenticated_user() == Some(record.id.as_str()) => {
                Ok(())
            }
            (ApiKey::NAME, _) if self.authenticated_user() == Some(record.owner.as_str()) => Ok(()),
            (Roles::NAME | ClosedLocations::NAME, _) if is_read => Ok(()),
            (KIND_EXPERIMENT, _) if is_read && record.id == DEFAULT_EXPERIMENT => Ok(()),
            (BackupSchedule::NAME, _) => self.require_role(Role::Administrator, ""),
            (
                User::NAME | ApiKey::NAME | team::WorkerIdentity::NAME | team::Invitation::NAME,
                _,
            )
            | (_, None) => self.require_role(Role::Administrator, ""),
            (_, Some(record_kind)) if !is_read && record_kind.is_for_administrators() => {
                self.require_role(Role::Administrator, "")
            }
            _ => self.require_role(role, record.project()),
        }
    }

    /// Returns the user name, unless the caller is a job or the leader acting on the user's behalf.
    fn authenticated_user(&self) -> Option<&str> {
        let is_user =
            matches!(self.caller.auth_method, AuthMethod::Key(_) | AuthMethod::Session { .. });
        is_user.then_some(self.caller.user.as_str())
    }

    /// Checks that the caller has `role` in `project`. An empty `project` stands for the cluster
    /// itself.
    fn require_role(&self, role: Role, project: &str) -> Result<(), AccessDenied> {
        if self.has_role(role, project) {
            return Ok(());
        }

        let caller_label = match &self.caller.auth_method {
            AuthMethod::Job(task) => format!("`{}`", task.workload),
            _ => format!("user `{}`", self.caller.user),
        };
        Err(AccessDenied::forbidden(match self.roles.get(project) {
            _ if role == Role::Administrator || project.is_empty() => {
                format!("only an administrator may do this, and {caller_label} is not one")
            }
            Some(granted_role) => {
                format!(
                    "this needs the role {role} in project `{project}`, but {caller_label} has the role {granted_role}"
                )
            }
            None => format!(
                "this needs the role {role} in project `{project}`, where {caller_label} has no role"
            ),
        }))
    }

    /// Returns whether the caller may read a record.
    pub fn can_read(&self, records: &Records, kind: &str, json: &[u8]) -> bool {
        let is_allowed = |record: RecordOwner| {
            self.authorize_record(records, Role::Viewer, kind, &record).is_ok()
        };
        self.is_administrator
            || (self.endpoint.is_none() && RecordOwner::from_json(json).is_some_and(is_allowed))
    }

    /// Returns a view of the caller's projects, for looking up names.
    pub fn readable_records<'a>(&self, records: &'a Records) -> Cow<'a, Records> {
        match self.is_administrator {
            true => Cow::Borrowed(records),
            false => Cow::Owned(records.scoped_to_projects(self.roles.keys().cloned())),
        }
    }

    /// Restricts a query to the records that the caller may read, and to its selected project.
    pub fn restrict_query(&self, query: &mut Query) {
        if let Some(project) = self.only_project() {
            query
                .filter
                .iter_mut()
                .for_each(|condition| full_name::widen_condition(condition, project));
        }

        let member_projects = || Vec::from_iter(self.roles.keys().map(String::as_str));
        let mut projects = match self.caller.project.as_str() {
            "" if self.is_administrator => return,
            "" => member_projects(),
            selected_project => vec![selected_project],
        };
        projects.push(NO_PROJECT);
        query.filter.push(Condition::new("project", Operator::In, projects));
        if self.is_administrator {
            return;
        }

        let user = Vec::from_iter(self.authenticated_user());
        // For each cluster-wide kind: the field to filter on, and the values that the caller may
        // see.
        let shared_kind_filters = [
            (User::NAME, "id", user.clone()),
            (ApiKey::NAME, "user", user),
            (Project::NAME, "id", member_projects()),
            (BackupSchedule::NAME, "id", Vec::new()),
            (team::WorkerIdentity::NAME, "id", Vec::new()),
            (team::Invitation::NAME, "id", Vec::new()),
        ];
        for (kind, field, mut values) in shared_kind_filters {
            if query.kinds.iter().any(|queried_kind| queried_kind == kind) {
                // This value matches no name, and keeps the list from being empty.
                values.push(NO_PROJECT);
                let condition = Condition::new(field, Operator::In, values);
                query.filter.push(Condition { kind: Some(kind.to_owned()), ..condition });
            }
        }

        // Validating the query's field names, or listing field names without a limit, would reveal
        // other projects' metric and tag names.
        query.validate_names = false;
        if query.projection == QueryProjection::FieldNames {
            query.limit.get_or_insert(MAX_PAGE_RECORDS);
        }
    }
}
