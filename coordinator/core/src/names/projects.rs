//! Resolves name clashes between projects. If another project already uses a name, the new record
//! is stored under its *full name*, which has the project as a suffix.

use api::ids::Name;
use api::records::{DEFAULT_PROJECT, KIND_ENDPOINT, KIND_JOB, KIND_MODEL};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_EXPERIMENT, KIND_RUN};

use super::{id_for_name, locate_exact, name_record_key};
use crate::decision::Rejection;
use crate::full_name;
use crate::kinds::team::{self, Project, roles_enabled};
use crate::kinds::{self, Envelope, Kind};
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::RecordKey;

/// Kinds that share a namespace, because they all create versions of the same model.
const MODEL_NAME_KINDS: [&str; 4] = [KIND_JOB, KIND_COMMAND, KIND_MODEL, "model-group"];
/// Record kinds that start a command workload with the same name as the record.
const COMMAND_PARENT_KINDS: [&str; 5] =
    ["notebook", "labeling", "transform", "optimization", "analysis"];
/// Record kinds that a monitor creates, with the same name as the monitor.
const MONITOR_CHILD_KINDS: [&str; 2] = ["alarm", "trigger"];
/// Kinds whose names are free-form strings, stored only in name records.
const TITLED_KINDS: [&str; 2] = [KIND_EXPERIMENT, KIND_RUN];

/// Returns whether a record of this kind creates a workload with the same name.
pub(crate) fn gives_name_to_workload(kind: &str) -> bool {
    kind == KIND_ENDPOINT || COMMAND_PARENT_KINDS.contains(&kind)
}

/// Returns whether each project has its own namespace for this kind.
pub(crate) fn is_per_project(kind: &str) -> bool {
    !team::is_access_control_kind(kind)
        && kinds::by_name(kind).is_some_and(|it| !it.is_for_administrators())
}

/// Returns the project of the referenced record, and whether the reference is the record's name
/// rather than just its id.
pub(crate) fn owning_project(
    records: &Records,
    kind: &str,
    reference: &str,
) -> Option<(String, bool)> {
    let key = locate_exact(records, kind, reference)?;
    let (_, envelope) = records.read::<Envelope>(kind, &key.id).ok()??;
    let is_name = match TITLED_KINDS.contains(&kind) {
        true => key.id != reference && !reference.starts_with('@'),
        false => envelope.name.as_str() == full_name::split_version(kind, reference).0,
    };
    Some((envelope.project().to_owned(), is_name))
}

/// Returns the projects that store the referenced record under a full name.
pub(crate) fn projects_with_full_name(
    records: &Records,
    kind: &str,
    reference: &str,
) -> Vec<String> {
    let name_prefix =
        format!("{}{}", full_name::split_version(kind, reference).0, full_name::PROJECT_SEPARATOR);
    // Search the name records where possible: a name has only one, but can have very many runs or
    // versions.
    let key_prefix = match kind {
        KIND_MODEL => name_record_key(KIND_JOB, &name_prefix),
        _ if WorkloadSpec::KINDS.contains(&kind) || TITLED_KINDS.contains(&kind) => {
            name_record_key(kind, &name_prefix)
        }
        _ => RecordKey::new(kind, name_prefix),
    };

    let matches = records.list(&key_prefix.kind, &key_prefix.id);
    let project_suffixes =
        matches.filter_map(|(key, _)| key.id.strip_prefix(&key_prefix.id).map(str::to_owned));
    let has_record = |project: &String| {
        (project == DEFAULT_PROJECT || records.get_live(Project::NAME, project).is_some())
            && owning_project(records, kind, &full_name::qualify(kind, reference, project))
                .is_some_and(|(record_project, _)| record_project == *project)
    };
    project_suffixes.filter(has_record).collect()
}

/// Returns the kinds that share a namespace with `kind`, including itself.
pub(crate) fn kinds_sharing_names(kind: &str) -> Vec<&str> {
    if MODEL_NAME_KINDS.contains(&kind) { MODEL_NAME_KINDS.to_vec() } else { vec![kind] }
}

/// Returns the name under which a project stores, or will store, the record that its users call
/// `name`.
pub(crate) fn stored_name(records: &Records, project: &str, kind: &str, name: &Name) -> Name {
    if records.count(Project::NAME) == 0 || !is_per_project(kind) || TITLED_KINDS.contains(&kind) {
        return name.clone();
    }

    let short_name = full_name::strip_project(name.as_str(), project).parse::<Name>();
    // If the full name is too long, keep the name unchanged. The request is then rejected if
    // another project uses that name.
    let (Ok(short_name), Ok(qualified_name)) =
        (short_name, full_name::qualify(kind, name.as_str(), project).parse::<Name>())
    else {
        return name.clone();
    };

    let all_records = records.unscoped();
    let owning_projects = |kinds: &[&str], name: &Name| {
        Vec::from_iter(
            kinds
                .iter()
                .filter_map(|kind| Some(owning_project(&all_records, kind, name.as_str())?.0)),
        )
    };
    let includes_project = |owners: &[String]| owners.iter().any(|it| it == project);
    let (related_kinds, child_kinds) = match kind {
        "monitor" => (kinds_sharing_names(kind), &MONITOR_CHILD_KINDS[..]),
        _ if COMMAND_PARENT_KINDS.contains(&kind) => {
            (kinds_sharing_names(kind), &MODEL_NAME_KINDS[..])
        }
        _ => (kinds_sharing_names(kind), &[][..]),
    };

    // If the project already uses one form of the name, keep that form.
    if includes_project(&owning_projects(&related_kinds, &qualified_name)) {
        return qualified_name;
    }
    let short_name_owners = owning_projects(&related_kinds, &short_name);
    if includes_project(&short_name_owners) {
        return short_name;
    }

    let is_taken = !short_name_owners.is_empty()
        || owning_projects(child_kinds, &short_name).iter().any(|it| it != project);
    match (is_taken && roles_enabled(records))
        || includes_project(&owning_projects(child_kinds, &qualified_name))
    {
        true => qualified_name,
        false => name.clone(),
    }
}

/// Calls `stored_name` with the project that `records` is scoped to, if any. Records are scoped
/// during a reconcile.
pub(crate) fn stored_name_in_scope(records: &Records, kind: &str, name: &Name) -> Name {
    records.scoped_project().map_or_else(|| name.clone(), |it| stored_name(records, it, kind, name))
}

/// Returns the string under which a project stores, or will store, an experiment title or run
/// alias.
pub(crate) fn stored_title(records: &Records, project: &str, kind: &str, title: &str) -> String {
    if records.count(Project::NAME) == 0 {
        return title.to_owned();
    }

    let project_records = records.scoped_to_project(project);
    let qualified_name = format!("{title}{}{project}", full_name::PROJECT_SEPARATOR);
    let is_taken = || id_for_name(records, kind, title).is_some() && roles_enabled(records);
    match id_for_name(&project_records, kind, title) {
        None if id_for_name(&project_records, kind, &qualified_name).is_some() || is_taken() => {
            qualified_name
        }
        _ => title.to_owned(),
    }
}

/// Rejects a name with another project's suffix. Applies only if roles are enforced in strict mode,
/// because earlier releases accepted such names from anybody.
pub(crate) fn check_reserved_suffix(
    records: &Records,
    project: &str,
    kind: &str,
    name: &str,
) -> Result<(), Rejection> {
    let has_own_suffix = full_name::strip_project(name, project) != name;
    if has_own_suffix
        || !name.contains(full_name::PROJECT_SEPARATOR)
        || !is_per_project(kind)
        || !team::is_strict(records)
    {
        return Ok(());
    }

    let projects = records.list_live(Project::NAME, "").map(|(key, _)| key.id.as_str());
    let other_project =
        projects.chain([DEFAULT_PROJECT]).find(|it| full_name::strip_project(name, it) != name);
    // A project keeps a name that it already has.
    match other_project.filter(|_| {
        owning_project(records, kind, name)
            .is_none_or(|(record_project, _)| record_project != project)
    }) {
        Some(other_project) => Err(Rejection::Invalid(format!(
            "found the name {}, but names that end with `{}{other_project}` are reserved for project `{other_project}`: choose another name",
            quoted(name),
            full_name::PROJECT_SEPARATOR
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_listed_kinds_have_per_project_names() {
        for kind in [
            &MODEL_NAME_KINDS[..],
            &COMMAND_PARENT_KINDS,
            &MONITOR_CHILD_KINDS,
            &TITLED_KINDS,
            &["monitor"],
        ]
        .concat()
        {
            assert!(is_per_project(kind), "{kind}");
        }
    }
}
