//! A record whose name is already used in another project gets a *full name*: `NAME--in-PROJECT`.
//!
//! The full name is the record's name and id, so tasks, store folders and routes stay unique in the
//! cluster. Only user input is translated: requests by `rights/meaning.rs`, and references by the
//! per-project view of the records.

use api::protocol::query::{Condition, Operator};
use api::records::KIND_MODEL;
use serde_json::Value;

use crate::records::{Belongs, Records};

/// The separator between the name and the project.
pub const MARK: &str = "--in-";
/// The list fields that hold a record's name.
const FIELDS: [&str; 6] = ["name", "id", "parent", "pipeline", "endpoint", "monitor"];

/// Returns a name without its project suffix, as the project's users write it.
pub fn short<'a>(name: &'a str, project: &str) -> &'a str {
    name.strip_suffix(project).and_then(|rest| rest.strip_suffix(MARK)).unwrap_or(name)
}

/// Returns whether two names are equal, or one is a full name of the other.
pub fn same(one: impl AsRef<str>, other: impl AsRef<str>) -> bool {
    let (one, other) = (one.as_ref(), other.as_ref());
    let rest = one.strip_prefix(other).or_else(|| other.strip_prefix(one));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(MARK))
}

/// Splits a string into the name and, for a model, its version or alias suffix.
pub(crate) fn split<'a>(kind: &str, text: &'a str) -> (&'a str, &'a str) {
    text.split_at(text.find([':', '@']).filter(|_| kind == KIND_MODEL).unwrap_or(text.len()))
}

/// Returns the full name in a project, keeping any version or alias suffix.
pub fn of(kind: &str, text: &str, project: &str) -> String {
    let (name, rest) = split(kind, text);
    format!("{}{MARK}{project}{rest}", short(name, project))
}

/// Converts a short name to a full name, or the reverse. Returns `None` if the string is an id.
pub(crate) fn other(kind: &str, text: &str, project: &str) -> Option<String> {
    let (name, rest) = split(kind, text);
    match short(name, project) {
        _ if text.starts_with('@') => None,
        short if short == name => Some(of(kind, text, project)),
        short => Some(format!("{short}{rest}")),
    }
}

/// Returns the id of the Raft record that a project knows by this name: the full name if that
/// exists, otherwise `name`.
pub fn live(records: &Records, kind: &str, name: &str, project: &str) -> String {
    let full = of(kind, name, project);
    let found = records.get_live(kind, &full).and_then(|found| Belongs::of(&found.json));
    if found.is_some_and(|it| it.project() == project) { full } else { name.to_owned() }
}

/// Extends a condition on one project's records so that it also matches their full names.
pub(crate) fn widen(condition: &mut Condition, project: &str) {
    let (operator, names) = match (condition.operator, &condition.value) {
        _ if !FIELDS.contains(&condition.field.as_str()) => return,
        (Operator::Equal, name @ Value::String(_)) => (Operator::In, vec![name.clone()]),
        (Operator::NotEqual, name @ Value::String(_)) => (Operator::NotIn, vec![name.clone()]),
        (Operator::In | Operator::NotIn, Value::Array(names)) if condition.field == "name" => {
            (condition.operator, names.clone())
        }
        _ => return,
    };

    let full = names.iter().filter_map(|name| Some(Value::from(of("", name.as_str()?, project))));
    condition.value = names.iter().cloned().chain(full).collect();
    condition.operator = operator;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_name_keeps_the_version_and_belongs_to_one_project() {
        assert_eq!(of(KIND_MODEL, "digits:3", "speech"), "digits--in-speech:3");
        assert_eq!(of("experiment", "a:b", "speech"), "a:b--in-speech");

        assert_eq!(other(KIND_MODEL, "a--in-speech@best", "speech").as_deref(), Some("a@best"));
        assert_eq!(other("job", "@digits", "speech"), None);

        assert_eq!(short("a--in-speech", "speech"), "a");
        assert_eq!(short("a--in-free-speech", "speech"), "a--in-free-speech");

        assert!(same("a", "a--in-b") && same("a--in-b", "a") && same("a", "a"));
        assert!(!same("a--in-b", "a--in-c") && !same("a--in-b-7", "a--in-b") && !same("a", "ab"));
    }
}
