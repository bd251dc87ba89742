//! Whose record a caller means by a name that several projects can have.
//!
//! Invariant: with strict roles, a caller who sees several records of a name must choose. Otherwise, the name keeps the
//! meaning that it had before a second project took it.

use std::collections::BTreeSet;

use api::caller::{Front, Role};
use api::ids::Name;
use api::protocol::command::{Apply, Command, Expected};
use api::protocol::query::{Operator, Query};
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_WORKLOAD};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_ANY_RUN, RUN_KINDS};

use super::{Rights, project_of};
use crate::decision::Refusal;
use crate::kinds::team::{Key, Project};
use crate::kinds::{KINDS, Kind};
use crate::records::Records;
use crate::text::quoted;
use crate::{full_name, names};

/// Where a name is looked up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// It is taken as it is.
    Plain,
    /// Among the records of this project.
    In(String),
    /// Only another project has it, so the caller has no such record. The text says that.
    Foreign(String),
}

impl Rights {
    /// The project that it has chosen, or the only one that it sees.
    pub fn only_project(&self) -> Option<&str> {
        match self.caller.project.as_str() {
            "" if self.is_administrator || self.roles.len() != 1 => None,
            "" => self.roles.keys().next().map(String::as_str),
            chosen => Some(chosen),
        }
    }

    /// Whether a name means its first record, if the caller sees that. Programs for earlier releases count on it, and the
    /// console's addresses and the cluster's own requests have ids.
    fn means_first(&self) -> bool {
        !self.are_roles_strict || matches!(self.caller.front, Front::Console | Front::Cluster)
    }

    /// Whether a name of a project that it cannot see is absent to it. Otherwise it is refused, as in earlier releases.
    fn misses_foreign(&self, records: &Records, name: &str) -> bool {
        // Those had no full names. Clients try several kinds for a name, and must get as far as the caller's own record.
        let has_full_name = |project: &String| {
            let kinds = KINDS.iter().map(|it| it.name()).filter(|it| names::is_per_project(it));
            kinds
                .filter_map(|kind| names::owner(records, kind, &full_name::of(kind, name, project)))
                .any(|(own, _)| own == *project)
        };
        self.are_roles_strict || self.caller.is_probing || self.roles.keys().any(has_full_name)
    }

    /// What it means by a name of one of these kinds.
    ///
    /// # Errors
    /// `Conflict` if it sees several.
    pub fn meaning(
        &self,
        records: &Records,
        kinds: &[&str],
        text: &str,
    ) -> Result<Meaning, Refusal> {
        self.meaning_as(Role::Viewer, records, kinds, text)
    }

    /// The same among the projects in which it has a role.
    fn meaning_as(
        &self,
        role: Role,
        records: &Records,
        kinds: &[&str],
        text: &str,
    ) -> Result<Meaning, Refusal> {
        if records.count(Project::NAME) == 0 || text.starts_with('@') {
            return Ok(Meaning::Plain);
        }
        let kinds = kinds.iter().flat_map(|kind| match *kind {
            KIND_WORKLOAD => Spec::KINDS.to_vec(),
            KIND_ANY_RUN => RUN_KINDS.to_vec(),
            kind => vec![kind],
        });
        let kinds = Vec::from_iter(kinds.filter(|kind| names::is_per_project(kind)));
        if let Some(project) = self.only_project() {
            let own = records.of_project(project);
            if kinds.iter().any(|kind| names::locate(&own, kind, text).is_some()) {
                return Ok(Meaning::In(project.to_owned()));
            }
        }
        // Who has the name itself, and who has it as a full name.
        let mut first: Vec<(&str, (String, bool))> = Vec::new();
        let mut later: BTreeSet<(String, &str)> = BTreeSet::new();
        for &kind in &kinds {
            first.extend(names::owner(records, kind, text).map(|owner| (kind, owner)));
            if self.only_project().is_none() {
                let all = names::with_full_name(records, kind, text);
                later.extend(all.into_iter().filter(|it| self.has(role, it)).map(|it| (it, kind)));
            }
        }
        records.sound()?;
        let seen = first.iter().map(|(_, (project, _))| project).filter(|it| self.has(role, it));
        let seen = BTreeSet::from_iter(seen);
        if let Some((project, kind)) = later.first() {
            let all = BTreeSet::from_iter(later.iter().map(|it| &it.0).chain(seen.iter().copied()));
            return match all.len() {
                1 => Ok(Meaning::In(project.clone())),
                _ if self.means_first() && !seen.is_empty() => Ok(Meaning::Plain),
                _ => Err(ambiguous(kind, text, &all)),
            };
        }
        // An id means its record in any project.
        let named = first.iter().find(|(_, (_, is_name))| *is_name);
        let Some((kind, (project, _))) = named.filter(|_| self.are_roles_on) else {
            return Ok(Meaning::Plain);
        };
        let hint = match self.only_project() {
            _ if seen.is_empty() => {
                if !self.misses_foreign(records, full_name::split(kind, text).0) {
                    return Ok(Meaning::Plain);
                }
                String::new()
            }
            Some(_) if !self.means_first() => {
                format!(": project `{project}` has one; choose it with --project")
            }
            _ => return Ok(Meaning::Plain),
        };
        // The default experiment is that of all projects.
        let found = names::locate(records, kind, text);
        if found.is_some_and(|key| super::is_shared(kind, &key.id)) {
            return Ok(Meaning::Plain);
        }
        let (what, own) = (api::records::noun(kind), self.project());
        Ok(Meaning::Foreign(format!("no {what} {} in project `{own}`{hint}", quoted(text))))
    }

    /// The id that it means by the name of a record that is no workload; the name itself if there is no other.
    ///
    /// # Errors
    /// `Conflict` if it sees several, and `NotFound` for [`Meaning::Foreign`].
    pub fn id_of(&self, records: &Records, kind: &str, name: &str) -> Result<String, Refusal> {
        let found = match self.meaning(records, &[kind], name)? {
            Meaning::Plain => None,
            Meaning::In(project) => names::locate(&records.of_project(&project), kind, name),
            Meaning::Foreign(text) => return Err(Refusal::NotFound(text)),
        };
        Ok(found.map_or_else(|| name.to_owned(), |key| key.id))
    }

    /// The id of the endpoint or feature group that it means in an address. An address that it can use keeps its meaning
    /// when a second project takes the name, unless that is the caller's only project.
    pub fn addressed(&self, records: &Records, kind: &str, name: &str) -> String {
        if let Some(own) = &self.endpoint {
            let is_own = own.as_str().starts_with(name) && full_name::same(own, name);
            return if is_own { own.to_string() } else { name.to_owned() };
        }
        if let Some(project) = self.only_project() {
            return full_name::live(records, kind, name, project);
        }
        let first = project_of(&records.live_only(), kind, name);
        if self.is_administrator || first.is_some_and(|it| self.has(Role::Member, &it)) {
            return name.to_owned();
        }
        let own = self.roles.keys().filter(|project| self.has(Role::Member, project));
        let mut own =
            own.map(|it| full_name::live(records, kind, name, it)).filter(|it| it != name);
        match (own.next(), own.next()) {
            (Some(only), None) => only,
            _ => name.to_owned(),
        }
    }

    /// Replaces the names in a change by those under which the records are stored.
    ///
    /// # Errors
    /// `Conflict` if it sees several, and `NotFound` if it has chosen another project than that of the record.
    pub fn resolve(&self, records: &Records, command: &mut Command) -> Result<(), Refusal> {
        if records.count(Project::NAME) == 0 {
            return Ok(());
        }
        match command {
            Command::Submit { spec: Spec::Replicas(spec), .. } => {
                self.change_or_claim(records, KIND_ENDPOINT, &mut spec.name)?;
            }
            Command::Submit { spec, .. } => {
                let name = names::claim(records, self.project(), spec.kind(), spec.name());
                *name_of(spec) = name;
            }
            Command::Register { name, .. } => self.change_or_claim(records, KIND_MODEL, name)?,
            Command::Apply(apply) if apply.kind == Key::NAME => {
                // With a project, the key finds its endpoint when it is used.
                if let Some(name) = apply.spec["endpoint"].as_str()
                    && apply.spec["project"].is_null()
                {
                    let mut probing = self.clone();
                    probing.caller.is_probing = true;
                    match probing.id_of(records, KIND_ENDPOINT, name) {
                        Err(Refusal::NotFound(_)) => apply.spec["project"] = self.project().into(),
                        id => apply.spec["endpoint"] = id?.into(),
                    }
                }
            }
            Command::Apply(apply) if only_changes(apply) => {
                let kinds = names::kin(&apply.kind);
                if let Some(project) = self.to_change(records, &kinds, apply.name.as_str())? {
                    apply.name = names::claim(records, &project, &apply.kind, &apply.name);
                }
            }
            Command::Apply(apply) => self.change_or_claim(records, &apply.kind, &mut apply.name)?,
            Command::Tag { kind, name, .. }
            | Command::Stop { kind, name }
            | Command::Delete { kind, name, .. } => self.pin(records, &[kind.as_str()], name)?,
            Command::Resume { name, spec } => {
                self.pin(records, &[KIND_JOB, KIND_COMMAND], name)?;
                if let Some(spec) = spec
                    && let Some(key) = names::locate(records, spec.kind(), name)
                    && let Some(project) = project_of(records, &key.kind, &key.id)
                {
                    let name = names::claim(records, &project, spec.kind(), spec.name());
                    *name_of(spec) = name;
                }
            }
            _ => {}
        }
        Ok(records.sound()?)
    }

    /// The project of a record that is to be changed. `None`: the name is taken as it is.
    fn to_change(
        &self,
        records: &Records,
        kinds: &[&str],
        name: &str,
    ) -> Result<Option<String>, Refusal> {
        let is_seen = |kind: &&str| {
            names::owner(records, kind, name).is_some_and(|it| self.has(Role::Viewer, &it.0))
        };
        match self.meaning(records, kinds, name)? {
            Meaning::In(project) => Ok(Some(project)),
            Meaning::Foreign(text) if kinds.iter().any(is_seen) => Err(Refusal::NotFound(text)),
            // The check of its rights refuses it, and the audit log notes that.
            Meaning::Foreign(_) | Meaning::Plain => Ok(None),
        }
    }

    /// Replaces a name by an id, if it would mean another record among those of all projects.
    fn pin(&self, records: &Records, kinds: &[&str], name: &mut String) -> Result<(), Refusal> {
        let Some(project) = self.to_change(records, kinds, name)? else { return Ok(()) };
        let find = |records: &Records| kinds.iter().find_map(|it| names::locate(records, it, name));
        if let Some(key) = find(&records.of_project(&project))
            && find(records).as_ref() != Some(&key)
        {
            let at = if Spec::KINDS.contains(&key.kind.as_str()) { "@" } else { "" };
            *name = format!("{at}{}", key.id);
        }
        Ok(())
    }

    /// For a request that changes the record of a name, or creates one.
    fn change_or_claim(
        &self,
        records: &Records,
        kind: &str,
        name: &mut Name,
    ) -> Result<(), Refusal> {
        let kinds = names::kin(kind);
        let is_writable = |kind: &&str| {
            names::owner(records, kind, name.as_str())
                .is_some_and(|it| self.has(Role::Member, &it.0))
        };
        let project = match self.only_project() {
            Some(project) => project.to_owned(),
            None => match self.meaning_as(Role::Member, records, &kinds, name.as_str())? {
                Meaning::In(project) => project,
                _ if kinds.iter().any(is_writable) => return Ok(()),
                _ => self.project().to_owned(),
            },
        };
        let claimed = names::claim(records, &project, kind, name);
        // Its rights would let it change that record in place of its own.
        if names::is_per_project(kind) && (claimed != *name || !self.means_first()) {
            let mut owners =
                kinds.iter().filter_map(|it| names::owner(records, it, claimed.as_str()));
            if let Some((other, _)) =
                owners.find(|it| it.0 != project && self.has(Role::Member, &it.0))
            {
                return Err(Refusal::Conflict(format!(
                    "project `{other}` has the name `{claimed}`, which this {} needs in project `{project}`: choose another name",
                    api::records::noun(kind)
                )));
            }
        }
        *name = claimed;
        Ok(())
    }

    /// The project to which a list is confined because its filter names a record of that project.
    ///
    /// # Errors
    /// `Conflict` if it sees several records of that name.
    pub fn project_of_filter(
        &self,
        records: &Records,
        query: &Query,
    ) -> Result<Option<String>, Refusal> {
        let asked = query.filter.iter().filter(|it| it.operator == Operator::Equal);
        for condition in asked.filter(|_| self.only_project().is_none()) {
            let kinds = match condition.field.as_str() {
                "name" => Vec::from_iter(query.kinds.iter().map(String::as_str)),
                kind @ ("pipeline" | "endpoint" | "monitor") => vec![kind],
                _ => continue,
            };
            let Some(name) = condition.value.as_str() else { continue };
            if let Meaning::In(project) = self.meaning(records, &kinds, name)? {
                return Ok(Some(project));
            }
        }
        Ok(None)
    }
}

/// Whether a request cannot create its record.
fn only_changes(apply: &Apply) -> bool {
    let edit = &apply.spec["edit"];
    match apply.kind.as_str() {
        _ if matches!(apply.expected, Expected::Revision(_)) => true,
        KIND_MODEL => edit["version"].is_string(),
        KIND_ENDPOINT => matches!(edit.as_str(), Some("rollback" | "end-shadow")),
        _ => false,
    }
}

fn name_of(spec: &mut Spec) -> &mut Name {
    match spec {
        Spec::Job(spec) => &mut spec.name,
        Spec::Command(spec) => &mut spec.name,
        Spec::Replicas(spec) => &mut spec.name,
    }
}

fn ambiguous(kind: &str, text: &str, projects: &BTreeSet<&String>) -> Refusal {
    let projects = Vec::from_iter(projects.iter().map(|it| format!("`{it}`"))).join(", ");
    Refusal::Conflict(format!(
        "the {} {} exists in several projects ({projects}): choose one with --project",
        api::records::noun(kind),
        quoted(text)
    ))
}
