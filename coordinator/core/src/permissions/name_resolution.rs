//! Resolves a name that several projects may use. The first project to use a name (its *first
//! holder*) stores it unchanged, and later ones use a *full name* with a project suffix.
//!
//! Invariant: if roles are enforced in strict mode, a caller who can see several records with a
//! name must select a project. Outside strict mode, the name resolves as it did before a second
//! project used it.

use std::collections::BTreeSet;

use api::caller::{Frontend, Role};
use api::ids::Name;
use api::protocol::command::{ApplyRequest, Command, Precondition};
use api::protocol::query::{Operator, Query};
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_WORKLOAD};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_ANY_RUN, RUN_KINDS};

use super::{Permissions, project_of};
use crate::decision::Rejection;
use crate::kinds::team::{ApiKey, Project};
use crate::kinds::{KINDS, Kind};
use crate::records::Records;
use crate::text::quoted;
use crate::{full_name, names};

/// Where a name is looked up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameScope {
    /// The name is used as written.
    Unscoped,
    /// The name is looked up in this project.
    Project(String),
    /// Only another project has the name. Holds the not-found message for the caller.
    OtherProject(String),
}

impl Permissions {
    /// Returns the caller's selected project, or the only one that it can see.
    pub fn only_project(&self) -> Option<&str> {
        match self.caller.project.as_str() {
            "" if self.is_administrator || self.roles.len() != 1 => None,
            "" => self.roles.keys().next().map(String::as_str),
            selected_project => Some(selected_project),
        }
    }

    /// Returns whether an ambiguous name resolves to its first holder, if the caller can see that
    /// record. Clients of earlier releases rely on this. So do console URLs and the cluster's own
    /// requests, because they use ids, and the plain name is the first holder's id.
    fn prefers_first_holder(&self) -> bool {
        !self.are_roles_strict
            || matches!(self.caller.frontend, Frontend::Console | Frontend::Cluster)
    }

    /// Returns whether a name in an inaccessible project is reported as not found. Otherwise access
    /// is denied, as in earlier releases.
    fn hides_other_projects(&self, records: &Records, name: &str) -> bool {
        // Report "not found" if one of the caller's projects has the name as a full name. Clients
        // try a name with several record kinds, and a denial would stop them before they reach
        // their own record. This breaks no compatibility, because earlier releases had no full
        // names.
        let has_full_name = |project: &String| {
            let kinds = KINDS.iter().map(|it| it.name()).filter(|it| names::is_per_project(it));
            kinds
                .filter_map(|kind| {
                    names::owning_project(records, kind, &full_name::qualify(kind, name, project))
                })
                .any(|(owner, _)| owner == *project)
        };
        self.are_roles_strict || self.caller.is_name_check || self.roles.keys().any(has_full_name)
    }

    /// Determines where to look up a name of one of these kinds.
    ///
    /// # Errors
    /// Returns `Conflict` if the caller can see several matches.
    pub fn name_scope(
        &self,
        records: &Records,
        kinds: &[&str],
        reference: &str,
    ) -> Result<NameScope, Rejection> {
        self.name_scope_for_role(Role::Viewer, records, kinds, reference)
    }

    /// Determines the scope among the projects in which the caller has at least `role`.
    fn name_scope_for_role(
        &self,
        role: Role,
        records: &Records,
        kinds: &[&str],
        reference: &str,
    ) -> Result<NameScope, Rejection> {
        if records.count(Project::NAME) == 0 || reference.starts_with('@') {
            return Ok(NameScope::Unscoped);
        }

        let kinds = kinds.iter().flat_map(|kind| match *kind {
            KIND_WORKLOAD => WorkloadSpec::KINDS.to_vec(),
            KIND_ANY_RUN => RUN_KINDS.to_vec(),
            kind => vec![kind],
        });
        let kinds = Vec::from_iter(kinds.filter(|kind| names::is_per_project(kind)));

        if let Some(project) = self.only_project() {
            let project_records = records.scoped_to_project(project);
            if kinds
                .iter()
                .any(|kind| names::locate_record(&project_records, kind, reference).is_some())
            {
                return Ok(NameScope::Project(project.to_owned()));
            }
        }

        // Find the projects that hold the plain name, as
        // `(kind, (project, matched by name rather than id))`, and those that hold it as a full
        // name, as `(project, kind)`.
        let mut plain_name_holders: Vec<(&str, (String, bool))> = Vec::new();
        let mut full_name_holders: BTreeSet<(String, &str)> = BTreeSet::new();
        for &kind in &kinds {
            plain_name_holders
                .extend(names::owning_project(records, kind, reference).map(|owner| (kind, owner)));
            if self.only_project().is_none() {
                let projects = names::projects_with_full_name(records, kind, reference);
                full_name_holders.extend(
                    projects.into_iter().filter(|it| self.has_role(role, it)).map(|it| (it, kind)),
                );
            }
        }
        records.check_archive_reads()?;

        let visible_holders = plain_name_holders
            .iter()
            .map(|(_, (project, _))| project)
            .filter(|it| self.has_role(role, it));
        let visible_holders = BTreeSet::from_iter(visible_holders);
        if let Some((project, kind)) = full_name_holders.first() {
            let projects = BTreeSet::from_iter(
                full_name_holders.iter().map(|it| &it.0).chain(visible_holders.iter().copied()),
            );
            return match projects.len() {
                1 => Ok(NameScope::Project(project.clone())),
                _ if self.prefers_first_holder() && !visible_holders.is_empty() => {
                    Ok(NameScope::Unscoped)
                }
                _ => Err(ambiguous_name_error(kind, reference, &projects)),
            };
        }

        // An id resolves to its record regardless of project.
        let matched_by_name = plain_name_holders.iter().find(|(_, (_, is_name))| *is_name);
        let Some((kind, (project, _))) = matched_by_name.filter(|_| self.are_roles_on) else {
            return Ok(NameScope::Unscoped);
        };
        let hint = match self.only_project() {
            _ if visible_holders.is_empty() => {
                if !self.hides_other_projects(records, full_name::split_version(kind, reference).0)
                {
                    return Ok(NameScope::Unscoped);
                }
                String::new()
            }
            Some(_) if !self.prefers_first_holder() => {
                format!(": project `{project}` has one; choose it with --project")
            }
            _ => return Ok(NameScope::Unscoped),
        };

        // The default experiment is shared by all projects.
        let located_key = names::locate_record(records, kind, reference);
        if located_key.is_some_and(|key| super::is_shared_across_projects(kind, &key.id)) {
            return Ok(NameScope::Unscoped);
        }

        let kind_noun = api::records::kind_display_name(kind);
        let caller_project = self.project();
        Ok(NameScope::OtherProject(format!(
            "no {kind_noun} {} in project `{caller_project}`{hint}",
            quoted(reference)
        )))
    }

    /// Resolves the name of a non-workload record to its id, falling back to the name itself.
    ///
    /// # Errors
    /// Returns `Conflict` if the caller can see several matches, and `NotFound` for
    /// [`NameScope::OtherProject`].
    pub fn resolve_id(
        &self,
        records: &Records,
        kind: &str,
        name: &str,
    ) -> Result<String, Rejection> {
        let located_key = match self.name_scope(records, &[kind], name)? {
            NameScope::Unscoped => None,
            NameScope::Project(project) => {
                names::locate_record(&records.scoped_to_project(&project), kind, name)
            }
            NameScope::OtherProject(message) => return Err(Rejection::NotFound(message)),
        };
        Ok(located_key.map_or_else(|| name.to_owned(), |key| key.id))
    }

    /// Resolves an endpoint or feature group name in a URL to its id. A caller with a single
    /// project gets that project's record. For other callers, a working URL keeps its target when a
    /// second project starts using the name.
    pub fn resolve_url_name(&self, records: &Records, kind: &str, name: &str) -> String {
        if let Some(key_endpoint) = &self.endpoint {
            let is_key_endpoint = key_endpoint.as_str().starts_with(name)
                && full_name::is_same_name(key_endpoint, name);
            return if is_key_endpoint { key_endpoint.to_string() } else { name.to_owned() };
        }
        if let Some(project) = self.only_project() {
            return full_name::resolve_live_id(records, kind, name, project);
        }

        let first_holder = project_of(&records.live_only(), kind, name);
        if self.is_administrator || first_holder.is_some_and(|it| self.has_role(Role::Member, &it))
        {
            return name.to_owned();
        }

        let member_projects =
            self.roles.keys().filter(|project| self.has_role(Role::Member, project));
        let mut qualified_ids = member_projects
            .map(|it| full_name::resolve_live_id(records, kind, name, it))
            .filter(|it| it != name);
        match (qualified_ids.next(), qualified_ids.next()) {
            (Some(id), None) => id,
            _ => name.to_owned(),
        }
    }

    /// Replaces the names in a command with the names under which the records are stored.
    ///
    /// # Errors
    /// Returns `Conflict` if the caller can see several matches, and `NotFound` if the record is
    /// outside the selected project.
    pub fn resolve_command_names(
        &self,
        records: &Records,
        command: &mut Command,
    ) -> Result<(), Rejection> {
        if records.count(Project::NAME) == 0 {
            return Ok(());
        }

        match command {
            Command::Submit { spec, .. } => {
                let name = names::stored_name(records, self.project(), spec.kind(), spec.name());
                *name_mut(spec) = name;
            }
            Command::Register { name, .. } => self.resolve_for_upsert(records, KIND_MODEL, name)?,
            Command::Apply(apply) if apply.kind == ApiKey::NAME => {
                // A key that names a project resolves its endpoint each time it is used. Without a
                // project, resolve the endpoint now.
                if let Some(name) = apply.spec["endpoint"].as_str()
                    && apply.spec["project"].is_null()
                {
                    let mut name_check_permissions = self.clone();
                    name_check_permissions.caller.is_name_check = true;
                    match name_check_permissions.resolve_id(records, KIND_ENDPOINT, name) {
                        Err(Rejection::NotFound(_)) => {
                            apply.spec["project"] = self.project().into()
                        }
                        id => apply.spec["endpoint"] = id?.into(),
                    }
                }
            }
            Command::Apply(apply) if is_update_only(apply) => {
                let kinds = names::kinds_sharing_names(&apply.kind);
                if let Some(project) =
                    self.project_to_change(records, &kinds, apply.name.as_str())?
                {
                    apply.name = names::stored_name(records, &project, &apply.kind, &apply.name);
                }
            }
            Command::Apply(apply) => {
                self.resolve_for_upsert(records, &apply.kind, &mut apply.name)?
            }
            Command::Tag { kind, name, .. }
            | Command::Stop { kind, name }
            | Command::Delete { kind, name, .. } => {
                self.replace_name_with_id(records, &[kind.as_str()], name)?
            }
            Command::Profile { job, .. } => {
                self.replace_name_with_id(records, &[KIND_JOB, KIND_COMMAND], job)?
            }
            Command::Resume { name, spec, .. } => {
                self.replace_name_with_id(records, &[KIND_JOB, KIND_COMMAND], name)?;
                if let Some(spec) = spec
                    && let Some(key) = names::locate_record(records, spec.kind(), name)
                    && let Some(project) = project_of(records, &key.kind, &key.id)
                {
                    let name = names::stored_name(records, &project, spec.kind(), spec.name());
                    *name_mut(spec) = name;
                }
            }
            _ => {}
        }
        Ok(records.check_archive_reads()?)
    }

    /// Returns the project of the record to change, or `None` if the name should be used as
    /// written.
    fn project_to_change(
        &self,
        records: &Records,
        kinds: &[&str],
        name: &str,
    ) -> Result<Option<String>, Rejection> {
        let is_visible = |kind: &&str| {
            names::owning_project(records, kind, name)
                .is_some_and(|it| self.has_role(Role::Viewer, &it.0))
        };
        match self.name_scope(records, kinds, name)? {
            NameScope::Project(project) => Ok(Some(project)),
            NameScope::OtherProject(message) if kinds.iter().any(is_visible) => {
                Err(Rejection::NotFound(message))
            }
            // Leave the rejection to the permission check, so that it reaches the audit log.
            NameScope::OtherProject(_) | NameScope::Unscoped => Ok(None),
        }
    }

    /// Replaces a name with an id if an unscoped lookup would find a different record.
    fn replace_name_with_id(
        &self,
        records: &Records,
        kinds: &[&str],
        name: &mut String,
    ) -> Result<(), Rejection> {
        let Some(project) = self.project_to_change(records, kinds, name)? else { return Ok(()) };
        let find =
            |records: &Records| kinds.iter().find_map(|it| names::locate_record(records, it, name));
        if let Some(key) = find(&records.scoped_to_project(&project))
            && find(records).as_ref() != Some(&key)
        {
            let id_marker = if WorkloadSpec::KINDS.contains(&key.kind.as_str()) { "@" } else { "" };
            *name = format!("{id_marker}{}", key.id);
        }
        Ok(())
    }

    /// Resolves the name for a request that either updates or creates a record.
    fn resolve_for_upsert(
        &self,
        records: &Records,
        kind: &str,
        name: &mut Name,
    ) -> Result<(), Rejection> {
        let kinds = names::kinds_sharing_names(kind);
        let is_writable = |kind: &&str| {
            names::owning_project(records, kind, name.as_str())
                .is_some_and(|it| self.has_role(Role::Member, &it.0))
        };
        let project = match self.only_project() {
            Some(project) => project.to_owned(),
            None => match self.name_scope_for_role(Role::Member, records, &kinds, name.as_str())? {
                NameScope::Project(project) => project,
                _ if kinds.iter().any(is_writable) => return Ok(()),
                _ => self.project().to_owned(),
            },
        };

        let stored_name = names::stored_name(records, &project, kind, name);
        // Keep a member of both projects from changing the other project's record by accident.
        if names::is_per_project(kind) && (stored_name != *name || !self.prefers_first_holder()) {
            let mut owners = kinds
                .iter()
                .filter_map(|it| names::owning_project(records, it, stored_name.as_str()));
            if let Some((other_project, _)) =
                owners.find(|it| it.0 != project && self.has_role(Role::Member, &it.0))
            {
                return Err(Rejection::Conflict(format!(
                    "project `{other_project}` already uses the name `{stored_name}`, which this {} needs in project `{project}`: choose another name",
                    api::records::kind_display_name(kind)
                )));
            }
        }

        *name = stored_name;
        Ok(())
    }

    /// If the query's filter names a record, returns the project that the name resolves to. The
    /// query should be restricted to that project.
    ///
    /// # Errors
    /// Returns `Conflict` if the caller can see several records with that name.
    pub fn project_of_filter(
        &self,
        records: &Records,
        query: &Query,
    ) -> Result<Option<String>, Rejection> {
        let equality_conditions = query.filter.iter().filter(|it| it.operator == Operator::Equal);
        for condition in equality_conditions.filter(|_| self.only_project().is_none()) {
            let kinds = match condition.field.as_str() {
                "name" => Vec::from_iter(query.kinds.iter().map(String::as_str)),
                kind @ ("pipeline" | "endpoint" | "monitor") => vec![kind],
                _ => continue,
            };
            let Some(name) = condition.value.as_str() else { continue };
            if let NameScope::Project(project) = self.name_scope(records, &kinds, name)? {
                return Ok(Some(project));
            }
        }
        Ok(None)
    }
}

/// Returns whether a request can only update an existing record.
fn is_update_only(apply: &ApplyRequest) -> bool {
    let edit = &apply.spec["edit"];
    match apply.kind.as_str() {
        _ if matches!(apply.expected, Precondition::Revision(_)) => true,
        KIND_MODEL => edit["version"].is_string(),
        KIND_ENDPOINT => matches!(edit.as_str(), Some("rollback" | "end-shadow")),
        _ => false,
    }
}

fn name_mut(spec: &mut WorkloadSpec) -> &mut Name {
    match spec {
        WorkloadSpec::Job(spec) => &mut spec.name,
        WorkloadSpec::Command(spec) => &mut spec.name,
        WorkloadSpec::Replicas(spec) => &mut spec.name,
    }
}

fn ambiguous_name_error(kind: &str, reference: &str, projects: &BTreeSet<&String>) -> Rejection {
    let projects = Vec::from_iter(projects.iter().map(|it| format!("`{it}`"))).join(", ");
    Rejection::Conflict(format!(
        "the {} {} exists in several projects ({projects}): choose one with --project",
        api::records::kind_display_name(kind),
        quoted(reference)
    ))
}
