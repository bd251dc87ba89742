//! What a caller may do. Every front asks here: gRPC for each method, and the others for what they serve themselves.
//!
//! Invariant: what cannot be found or read is refused.

mod address;
mod commands;
mod meaning;
mod references;
pub mod stored;

use std::borrow::Cow;
use std::collections::BTreeMap;

use api::caller::{Caller, Proof, Role};
use api::ids::{Name, TaskId};
use api::protocol::query::{Condition, Operator, PAGE_RECORDS_MAX, Query, Wanted};
use api::records::{DEFAULT_PROJECT, KIND_CHECKPOINT, KIND_ENDPOINT, Processes, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT, KIND_RUN};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

pub use self::address::{project_of_address, project_of_outputs};
pub(crate) use self::commands::{check_name, check_step};
pub use self::meaning::Meaning;
pub use self::references::{REFUSE, check_address, is_built_in, jumpstart_key};
pub(crate) use self::references::{check_references, confine};
pub use crate::decision::Denied;
use crate::decision::Millis;
use crate::full_name;
use crate::kinds::backup::BackupSchedule;
pub use crate::kinds::team::are_on;
use crate::kinds::team::{self, Key, Places, Project, Roles, User, UserSpec};
use crate::kinds::{self, Kind};
use crate::records::{Belongs, Records};
use crate::text::quoted;

/// The field `project` of records that belong to no project.
pub(crate) const NO_PROJECT: &str = "*";

/// What a caller wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action<'a> {
    /// What every user may, such as listing the workers.
    Enter,
    /// What only administrators may.
    Administer,
    /// What needs this role in this project.
    In(Role, &'a str),
    /// The same in the project of the record with this kind and id.
    Record(Role, &'a str, &'a str),
    /// The same for the workload or run with this id.
    Workload(Role, &'a str),
    /// The same for the objects that begin with this address.
    Address(Role, &'a str),
    /// Call the endpoint with this name.
    Invoke(&'a str),
}

/// What a caller may do, as long as the records do not change and it has not expired.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rights {
    /// The caller, with its user.
    pub caller: Caller,
    /// Whether it may do everything.
    pub is_administrator: bool,
    /// By the names of the projects.
    pub roles: BTreeMap<String, Role>,
    /// It may call this endpoint, and do nothing else.
    pub endpoint: Option<Name>,
    /// Most requests per second.
    pub rate: Option<u32>,
    /// When its key expires.
    pub expires_ms: Option<u64>,
    /// See [`are_on`].
    pub are_roles_on: bool,
    /// See [`team::is_strict`].
    pub are_roles_strict: bool,
    /// Only in the answer to `Whoami`: the address of the store.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub store_uri: String,
    /// The same: the [prefix](api::spec::prefix) for the source folders and models that it stores.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub store_prefix: String,
    /// Only in the answer to `Whoami`: the [tag](crate::ownership) in this cluster's keys.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_tag: String,
    /// Only in the answer to `Whoami`: this cluster's mark in the store. Earlier releases send none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_mark: Option<String>,
}

/// Whether a record is not confined to a project. The default experiment takes the runs of all of them.
pub(crate) fn is_shared(kind: &str, id: &str) -> bool {
    team::SHARED.contains(&kind) || (kind, id) == (KIND_EXPERIMENT, DEFAULT_EXPERIMENT)
}

/// The project of a record. `None`: there is no such record, or it has no envelope.
pub fn project_of(records: &Records, kind: &str, id: &str) -> Option<String> {
    kinds::named(kind)?;
    Some(Belongs::of(&records.get(kind, id)?.json)?.project().to_owned())
}

/// The kind of the workload or run with this id.
fn kind_of_workload(records: &Records, id: &str) -> Option<&'static str> {
    let kinds = || Spec::KINDS.into_iter().chain([KIND_RUN]);
    // Without the archive, if that is possible.
    let live = kinds().find(|kind| records.get_live(kind, id).is_some());
    live.or_else(|| kinds().find(|kind| records.get(kind, id).is_some()))
}

/// The project of the workload or run with this id.
pub fn project_of_workload(records: &Records, id: &str) -> Option<String> {
    project_of(records, kind_of_workload(records, id)?, id)
}

impl Rights {
    /// The rights of a caller. It reads no archived record.
    ///
    /// # Errors
    /// If its credentials no longer hold, or it has chosen a project in which it has no role.
    pub fn of(records: &Records, caller: &Caller, now: Millis) -> Result<Self, Denied> {
        let (are_roles_on, are_roles_strict) = (are_on(records), team::is_strict(records));
        let mut rights =
            Self { caller: caller.clone(), are_roles_on, are_roles_strict, ..Self::default() };
        match &caller.proof {
            Proof::Token => rights.is_administrator = true,
            Proof::Named | Proof::Leader if !rights.are_roles_on => rights.is_administrator = true,
            Proof::Named => {
                return Err(Denied::unknown(
                    "this cluster has roles, so every request needs a key: get one with `cluster key create`",
                ));
            }
            Proof::Leader => rights.roles = [(caller.project.clone(), Role::Member)].into(),
            Proof::Key(id) => rights.take_key(records, id, now)?,
            Proof::Session { since_ms } => {
                let user = team::read::<User>(records, &caller.user);
                let user = user.filter(|user| user.created_ms <= *since_ms);
                let gone =
                    || Denied::unknown("the user of this session was removed: sign in again");
                rights.take_roles(user.ok_or_else(gone)?.spec);
            }
            Proof::Job(task) => rights.take_job(records, task)?,
            Proof::Worker(name) => {
                return Err(Denied::because(format!(
                    "this is the key of worker `{name}`, which can only run tasks: use the key of a user, with `cluster login`"
                )));
            }
        }
        let chosen = rights.caller.project.as_str();
        if !chosen.is_empty() && rights.endpoint.is_none() {
            team::check_exists(records, chosen).map_err(|_| {
                Denied::because(format!(
                    "no project {}: choose another with --project",
                    quoted(chosen)
                ))
            })?;
            rights.allow(records, Action::In(Role::Viewer, chosen))?;
        }
        Ok(rights)
    }

    fn take_roles(&mut self, user: UserSpec) {
        (self.is_administrator, self.roles) = (user.is_administrator, user.roles);
    }

    fn take_key(&mut self, records: &Records, id: &str, now: Millis) -> Result<(), Denied> {
        let gone = |what: &str| {
            Denied::unknown(format!(
                "the key `{id}` {what}: an administrator can create another one"
            ))
        };
        let key = team::read::<Key>(records, id).ok_or_else(|| gone("is revoked or unknown"))?.spec;
        if key.expires_ms.is_some_and(|expires| expires <= now.0) {
            return Err(gone("has expired"));
        }
        let user = team::read::<User>(records, &key.user).ok_or_else(|| gone("has no user"))?;
        self.take_roles(user.spec);
        (self.caller.user, self.rate, self.expires_ms) = (key.user, key.rate, key.expires_ms);
        if let Some(mut endpoint) = key.endpoint {
            let only = self
                .roles
                .keys()
                .next()
                .filter(|_| self.roles.len() == 1 && !self.is_administrator);
            if let Some(project) = key.project.as_ref().or(only) {
                let id = full_name::live(records, KIND_ENDPOINT, endpoint.as_str(), project);
                endpoint = id.parse().unwrap_or(endpoint);
            }
            // While there is no such endpoint, there is nothing to call.
            if let Some(found) = records.get_live(KIND_ENDPOINT, endpoint.as_str()) {
                let is_of =
                    |own: &str| Belongs::of(&found.json).is_some_and(|it| it.project() == own);
                if key.project.is_some_and(|own| !is_of(&own)) {
                    return Err(Denied::because(format!(
                        "this key is for an endpoint `{endpoint}` of another project than the one that has this name now"
                    )));
                }
                self.allow(records, Action::Invoke(endpoint.as_str()))?;
            }
            self.take_roles(UserSpec::default());
            self.endpoint = Some(endpoint);
        }
        Ok(())
    }

    fn take_job(&mut self, records: &Records, task: &TaskId) -> Result<(), Denied> {
        let (id, worker) = (task.workload.as_str(), &self.caller.worker);
        if !worker.is_empty() && !team::WorkerIdentity::holds(records, worker) {
            return Err(Denied::unknown("these credentials have ended: their worker was revoked"));
        }
        let running = Spec::KINDS.into_iter().find_map(|kind| {
            let found: Workload<IgnoredAny> =
                serde_json::from_slice(&records.get_live(kind, id)?.json).ok()?;
            // Ranks and replicas outlive the generation in which they began.
            let is_plain = kind == KIND_COMMAND && found.status.processes == Processes::Plain;
            let is_over = found.status.phase.is_terminal()
                || (is_plain && found.status.generation > task.generation);
            (!is_over).then_some(found)
        });
        let ended = || {
            Denied::unknown(format!("these credentials have ended with the processes of `{id}`"))
        };
        let workload = running.ok_or_else(ended)?;
        self.caller.project = workload.project().to_owned();
        self.roles = [(self.caller.project.clone(), Role::Member)].into();
        self.caller.user = workload.owner;
        Ok(())
    }

    /// Whether it has at least this role in a project.
    pub fn has(&self, role: Role, project: &str) -> bool {
        self.is_administrator || self.roles.get(project).is_some_and(|own| *own >= role)
    }

    /// The project of its new records: the chosen one, or the only one in which it can work, or else the default one.
    pub fn project(&self) -> &str {
        // Who only reads is refused in a project that it knows.
        let only_reads =
            !self.is_administrator && self.roles.values().all(|role| *role == Role::Viewer);
        let mut own = self.roles.iter().filter(|(_, role)| only_reads || **role >= Role::Member);
        match (self.caller.project.as_str(), own.next(), own.next()) {
            ("", Some((only, _)), None) => only,
            ("", ..) => DEFAULT_PROJECT,
            (chosen, ..) => chosen,
        }
    }

    /// The [prefix](api::spec::prefix) of [`Self::project`]. Empty while roles are off, and if it can change nothing there.
    pub fn prefix(&self) -> String {
        match self.are_roles_on && self.has(Role::Member, self.project()) {
            true => api::spec::prefix::of_project(self.project()),
            false => String::new(),
        }
    }

    /// Decides about an action.
    ///
    /// # Errors
    /// The message says what it lacks.
    pub fn allow(&self, records: &Records, action: Action<'_>) -> Result<(), Denied> {
        if self.is_administrator {
            return Ok(());
        }
        if let Some(endpoint) = &self.endpoint {
            return match action == Action::Invoke(endpoint.as_str()) {
                true => Ok(()),
                false => Err(Denied::because(format!(
                    "this key can only call endpoint `{endpoint}`, as a bearer token or with AWS's clients"
                ))),
            };
        }
        let missing = |what: &str, id: &str| Denied::because(format!("no {what} {}", quoted(id)));
        match action {
            Action::Enter => Ok(()),
            Action::Administer => self.need(Role::Administrator, ""),
            Action::In(role, project) => self.need(role, project),
            Action::Invoke(name) => {
                let found =
                    records.get_live(KIND_ENDPOINT, name).and_then(|it| Belongs::of(&it.json));
                self.need(Role::Member, found.ok_or_else(|| missing("endpoint", name))?.project())
            }
            Action::Address(role, uri) => self
                .need(role, &project_of_address(records, uri))
                .map_err(|denied| address::explain(records, uri, self.project(), denied)),
            Action::Workload(role, id) => self
                .need(role, &project_of_workload(records, id).ok_or_else(|| missing("run", id))?),
            Action::Record(role, kind, id) => {
                let found = records.get(kind, id).and_then(|found| Belongs::of(&found.json));
                let found = found.ok_or_else(|| missing(kind, id))?;
                self.allow_record(records, role, kind, &found)
            }
        }
    }

    fn allow_record(
        &self,
        records: &Records,
        role: Role,
        kind: &str,
        record: &Belongs,
    ) -> Result<(), Denied> {
        let reads = role == Role::Viewer;
        match (kind, kinds::named(kind)) {
            (KIND_CHECKPOINT, _) if reads => {
                self.allow(records, Action::Workload(role, &record.job))
            }
            (User::NAME, _) if reads && self.user() == Some(record.id.as_str()) => Ok(()),
            (Key::NAME, _) if self.user() == Some(record.owner.as_str()) => Ok(()),
            (Roles::NAME | Places::NAME, _) if reads => Ok(()),
            (KIND_EXPERIMENT, _) if reads && record.id == DEFAULT_EXPERIMENT => Ok(()),
            (BackupSchedule::NAME, _) => self.need(Role::Administrator, ""),
            (User::NAME | Key::NAME | team::WorkerIdentity::NAME | team::Invitation::NAME, _)
            | (_, None) => self.need(Role::Administrator, ""),
            (_, Some(known)) if !reads && known.is_for_administrators() => {
                self.need(Role::Administrator, "")
            }
            _ => self.need(role, record.project()),
        }
    }

    /// The user, unless a job or the leader only works in its name.
    fn user(&self) -> Option<&str> {
        let is_user = matches!(self.caller.proof, Proof::Key(_) | Proof::Session { .. });
        is_user.then_some(self.caller.user.as_str())
    }

    /// An empty `project` stands for what belongs to the cluster itself.
    fn need(&self, role: Role, project: &str) -> Result<(), Denied> {
        if self.has(role, project) {
            return Ok(());
        }
        let who = match &self.caller.proof {
            Proof::Job(task) => format!("`{}`", task.workload),
            _ => format!("user `{}`", self.caller.user),
        };
        Err(Denied::because(match self.roles.get(project) {
            _ if role == Role::Administrator || project.is_empty() => {
                format!("only an administrator may do this, and {who} is not one")
            }
            Some(own) => {
                format!(
                    "this needs the role {role} in project `{project}`, but {who} has the role {own}"
                )
            }
            None => format!(
                "this needs the role {role} in project `{project}`, where {who} has no role"
            ),
        }))
    }

    /// Whether it may read a record.
    pub fn sees(&self, records: &Records, kind: &str, json: &[u8]) -> bool {
        let may = |found: Belongs| self.allow_record(records, Role::Viewer, kind, &found).is_ok();
        self.is_administrator || (self.endpoint.is_none() && Belongs::of(json).is_some_and(may))
    }

    /// The records of its projects, in which names are looked up.
    pub fn readable<'a>(&self, records: &'a Records) -> Cow<'a, Records> {
        match self.is_administrator {
            true => Cow::Borrowed(records),
            false => Cow::Owned(records.within(self.roles.keys().cloned())),
        }
    }

    /// Confines a list to what it may read, and to the project that it has chosen.
    pub fn narrow(&self, query: &mut Query) {
        if let Some(project) = self.only_project() {
            query.filter.iter_mut().for_each(|condition| full_name::widen(condition, project));
        }
        let own = || Vec::from_iter(self.roles.keys().map(String::as_str));
        let mut projects = match self.caller.project.as_str() {
            "" if self.is_administrator => return,
            "" => own(),
            chosen => vec![chosen],
        };
        projects.push(NO_PROJECT);
        query.filter.push(Condition::new("project", Operator::In, projects));
        if self.is_administrator {
            return;
        }
        let user = Vec::from_iter(self.user());
        let shared = [
            (User::NAME, "id", user.clone()),
            (Key::NAME, "user", user),
            (Project::NAME, "id", own()),
            (BackupSchedule::NAME, "id", Vec::new()),
            (team::WorkerIdentity::NAME, "id", Vec::new()),
            (team::Invitation::NAME, "id", Vec::new()),
        ];
        for (kind, field, mut values) in shared {
            if query.kinds.iter().any(|listed| listed == kind) {
                // No name equals it, and the list is never empty.
                values.push(NO_PROJECT);
                let condition = Condition::new(field, Operator::In, values);
                query.filter.push(Condition { kind: Some(kind.to_owned()), ..condition });
            }
        }
        // Both would tell the names of the metrics and tags of all projects.
        query.checks_names = false;
        if query.wanted == Wanted::Names {
            query.limit.get_or_insert(PAGE_RECORDS_MAX);
        }
    }
}
