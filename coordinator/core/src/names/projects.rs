//! Which projects have a name, and whether a new record needs its full name.

use api::ids::Name;
use api::records::{DEFAULT_PROJECT, KIND_ENDPOINT, KIND_JOB, KIND_MODEL};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_EXPERIMENT, KIND_RUN};

use super::{exactly, holder, key};
use crate::decision::Refusal;
use crate::full_name;
use crate::kinds::team::{self, Project, are_on};
use crate::kinds::{self, Envelope, Kind};
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::RecordKey;

/// These share their names, because they all make versions of one model.
const OF_MODELS: [&str; 4] = [KIND_JOB, KIND_COMMAND, KIND_MODEL, "model-group"];
/// These give their name to a command.
const WITH_COMMAND: [&str; 5] = ["notebook", "labeling", "transform", "optimization", "analysis"];
/// A monitor gives its name to these.
const OF_MONITOR: [&str; 2] = ["alarm", "trigger"];
/// Their names are any text, and are only in the records of names.
const TITLED: [&str; 2] = [KIND_EXPERIMENT, KIND_RUN];

/// Whether a record of this kind gives its name to a workload.
pub(crate) fn gives_name_to_workload(kind: &str) -> bool {
    kind == KIND_ENDPOINT || WITH_COMMAND.contains(&kind)
}

/// Whether each project has its own names of this kind.
pub(crate) fn is_per_project(kind: &str) -> bool {
    !team::has_kind(kind) && kinds::named(kind).is_some_and(|it| !it.is_for_administrators())
}

/// The project of the record that is stored under a text, and whether that is its name and not only its id.
pub(crate) fn owner(records: &Records, kind: &str, text: &str) -> Option<(String, bool)> {
    let key = exactly(records, kind, text)?;
    let (_, found) = records.read::<Envelope>(kind, &key.id).ok()??;
    let is_name = match TITLED.contains(&kind) {
        true => key.id != text && !text.starts_with('@'),
        false => found.name.as_str() == full_name::split(kind, text).0,
    };
    Some((found.project().to_owned(), is_name))
}

/// The projects in which a text means a record with a full name.
pub(crate) fn with_full_name(records: &Records, kind: &str, text: &str) -> Vec<String> {
    let start = format!("{}{}", full_name::split(kind, text).0, full_name::MARK);
    // A name can have very many runs or versions, but has one record of its own.
    let start = match kind {
        KIND_MODEL => key(KIND_JOB, &start),
        _ if Spec::KINDS.contains(&kind) || TITLED.contains(&kind) => key(kind, &start),
        _ => RecordKey::new(kind, start),
    };
    let found = records.list(&start.kind, &start.id);
    let ends = found.filter_map(|(key, _)| key.id.strip_prefix(&start.id).map(str::to_owned));
    let has_it = |project: &String| {
        (project == DEFAULT_PROJECT || records.get_live(Project::NAME, project).is_some())
            && owner(records, kind, &full_name::of(kind, text, project))
                .is_some_and(|(own, _)| own == *project)
    };
    ends.filter(has_it).collect()
}

/// The kinds that have the same record in mind with one name.
pub(crate) fn kin(kind: &str) -> Vec<&str> {
    if OF_MODELS.contains(&kind) { OF_MODELS.to_vec() } else { vec![kind] }
}

/// The name under which a project has a record that its users call `name`, or will have it.
pub(crate) fn claim(records: &Records, project: &str, kind: &str, name: &Name) -> Name {
    if records.count(Project::NAME) == 0 || !is_per_project(kind) || TITLED.contains(&kind) {
        return name.clone();
    }
    let short = full_name::short(name.as_str(), project).parse::<Name>();
    // One that is too long is refused if another project has it.
    let (Ok(short), Ok(full)) =
        (short, full_name::of(kind, name.as_str(), project).parse::<Name>())
    else {
        return name.clone();
    };
    let all = records.of_all_projects();
    let owners = |kinds: &[&str], name: &Name| {
        Vec::from_iter(kinds.iter().filter_map(|kind| Some(owner(&all, kind, name.as_str())?.0)))
    };
    let is_own = |owners: &[String]| owners.iter().any(|it| it == project);
    let (kin, children) = match kind {
        "monitor" => (kin(kind), &OF_MONITOR[..]),
        _ if WITH_COMMAND.contains(&kind) => (kin(kind), &OF_MODELS[..]),
        _ => (kin(kind), &[][..]),
    };
    if is_own(&owners(&kin, &full)) {
        return full;
    }
    let holders = owners(&kin, &short);
    if is_own(&holders) {
        return short;
    }
    let is_taken = !holders.is_empty() || owners(children, &short).iter().any(|it| it != project);
    match (is_taken && are_on(records)) || is_own(&owners(children, &full)) {
        true => full,
        false => name.clone(),
    }
}

/// The same in the records of one project, as a kind sees them.
pub(crate) fn claim_own(records: &Records, kind: &str, name: &Name) -> Name {
    records.only_project().map_or_else(|| name.clone(), |it| claim(records, it, kind, name))
}

/// The text under which a project has the title of an experiment or the alias of a run, or will have it.
pub(crate) fn claim_title(records: &Records, project: &str, kind: &str, title: &str) -> String {
    if records.count(Project::NAME) == 0 {
        return title.to_owned();
    }
    let (own, full) = (records.of_project(project), format!("{title}{}{project}", full_name::MARK));
    let is_taken = || holder(records, kind, title).is_some() && are_on(records);
    match holder(&own, kind, title) {
        None if holder(&own, kind, &full).is_some() || is_taken() => full,
        _ => title.to_owned(),
    }
}

/// With strict roles, the full names of a project are only for its own records. Earlier releases accepted them from anybody.
pub(crate) fn check_reserved(
    records: &Records,
    project: &str,
    kind: &str,
    name: &str,
) -> Result<(), Refusal> {
    let is_own = full_name::short(name, project) != name;
    if is_own
        || !name.contains(full_name::MARK)
        || !is_per_project(kind)
        || !team::is_strict(records)
    {
        return Ok(());
    }
    let all = records.live(Project::NAME, "").map(|(key, _)| key.id.as_str());
    let other = all.chain([DEFAULT_PROJECT]).find(|it| full_name::short(name, it) != name);
    // A project keeps a name that it already has.
    match other.filter(|_| owner(records, kind, name).is_none_or(|(own, _)| own != project)) {
        Some(other) => Err(Refusal::Invalid(format!(
            "found the name {}, but names that end with `{}{other}` are reserved for project `{other}`: choose another name",
            quoted(name),
            full_name::MARK
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_name_kinds_of_projects() {
        for kind in [&OF_MODELS[..], &WITH_COMMAND, &OF_MONITOR, &TITLED, &["monitor"]].concat() {
            assert!(is_per_project(kind), "{kind}");
        }
    }
}
