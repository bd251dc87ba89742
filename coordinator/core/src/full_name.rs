//! A record whose name is already used in another project gets a *full name*: `NAME--in-PROJECT`.
//!
//! The full name is the record's name and id, so tasks, store folders and routes stay unique in the
//! cluster. Users can still write the short name. `permissions/name_resolution.rs` translates the
//! names in requests, and the per-project view of the records translates references between
//! records.

use api::protocol::query::{Condition, Operator};
use api::records::KIND_MODEL;
use serde_json::Value;

use crate::records::{RecordOwner, Records};

/// The separator between the name and the project.
pub const PROJECT_SEPARATOR: &str = "--in-";
/// The filterable fields that hold a record's name.
const NAME_FIELDS: [&str; 6] = ["name", "id", "parent", "pipeline", "endpoint", "monitor"];

/// Returns a name without its project suffix, as the project's users write it.
pub fn strip_project<'a>(name: &'a str, project: &str) -> &'a str {
    name.strip_suffix(project)
        .and_then(|without_project| without_project.strip_suffix(PROJECT_SEPARATOR))
        .unwrap_or(name)
}

/// Returns whether two names are equal, or one is a full name of the other.
pub fn is_same_name(left: impl AsRef<str>, right: impl AsRef<str>) -> bool {
    let left = left.as_ref();
    let right = right.as_ref();
    let suffix = left.strip_prefix(right).or_else(|| right.strip_prefix(left));
    suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(PROJECT_SEPARATOR))
}

/// Splits a string into the name and, for a model, its version or alias suffix.
pub(crate) fn split_version<'a>(kind: &str, text: &'a str) -> (&'a str, &'a str) {
    text.split_at(text.find([':', '@']).filter(|_| kind == KIND_MODEL).unwrap_or(text.len()))
}

/// Returns the full name in a project, keeping any version or alias suffix.
pub fn qualify(kind: &str, text: &str, project: &str) -> String {
    let (name, suffix) = split_version(kind, text);
    format!("{}{PROJECT_SEPARATOR}{project}{suffix}", strip_project(name, project))
}

/// Converts a short name to a full name, or the reverse. Returns `None` if the string is an id,
/// written as `@ID`.
pub(crate) fn alternate_form(kind: &str, text: &str, project: &str) -> Option<String> {
    let (name, suffix) = split_version(kind, text);
    match strip_project(name, project) {
        _ if text.starts_with('@') => None,
        short_name if short_name == name => Some(qualify(kind, text, project)),
        short_name => Some(format!("{short_name}{suffix}")),
    }
}

/// Returns the id of the Raft record that a project knows by this name: the full name if that
/// exists, otherwise `name`.
pub fn resolve_live_id(records: &Records, kind: &str, name: &str, project: &str) -> String {
    let full_name = qualify(kind, name, project);
    let entry =
        records.get_live(kind, &full_name).and_then(|entry| RecordOwner::from_json(&entry.json));
    if entry.is_some_and(|it| it.project() == project) { full_name } else { name.to_owned() }
}

/// Extends a condition on one project's records so that it also matches their full names.
pub(crate) fn widen_condition(condition: &mut Condition, project: &str) {
    let (operator, names) = match (condition.operator, &condition.value) {
        _ if !NAME_FIELDS.contains(&condition.field.as_str()) => return,
        (Operator::Equal, name @ Value::String(_)) => (Operator::In, vec![name.clone()]),
        (Operator::NotEqual, name @ Value::String(_)) => (Operator::NotIn, vec![name.clone()]),
        (Operator::In | Operator::NotIn, Value::Array(names)) if condition.field == "name" => {
            (condition.operator, names.clone())
        }
        _ => return,
    };

    // The kind (record type) is left empty, so no model version suffix is split off.
    let full_names =
        names.iter().filter_map(|name| Some(Value::from(qualify("", name.as_str()?, project))));
    condition.value = names.iter().cloned().chain(full_names).collect();
    condition.operator = operator;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_name_keeps_the_version_and_belongs_to_one_project() {
        assert_eq!(qualify(KIND_MODEL, "digits:3", "speech"), "digits--in-speech:3");
        assert_eq!(qualify("experiment", "a:b", "speech"), "a:b--in-speech");

        assert_eq!(
            alternate_form(KIND_MODEL, "a--in-speech@best", "speech").as_deref(),
            Some("a@best")
        );
        assert_eq!(alternate_form("job", "@digits", "speech"), None);

        assert_eq!(strip_project("a--in-speech", "speech"), "a");
        assert_eq!(strip_project("a--in-free-speech", "speech"), "a--in-free-speech");

        assert!(
            is_same_name("a", "a--in-b") && is_same_name("a--in-b", "a") && is_same_name("a", "a")
        );
        assert!(
            !is_same_name("a--in-b", "a--in-c")
                && !is_same_name("a--in-b-7", "a--in-b")
                && !is_same_name("a", "ab")
        );
    }
}
