//! The full name of a record whose name another project has: `NAME--in-PROJECT`.
//!
//! The record has it as its name and its id, so tasks, folders in the store and routes stay unique in the cluster. Only what
//! users write is translated: `rights/meaning.rs` does that for requests, and the records of one project for references.

use api::protocol::query::{Condition, Operator};
use api::records::KIND_MODEL;
use serde_json::Value;

use crate::records::{Belongs, Records};

/// What is between the name and the project.
pub const MARK: &str = "--in-";
/// The fields of lists that hold the name of a record.
const FIELDS: [&str; 6] = ["name", "id", "parent", "pipeline", "endpoint", "monitor"];

/// A name as the users of its project write it.
pub fn short<'a>(name: &'a str, project: &str) -> &'a str {
    name.strip_suffix(project).and_then(|rest| rest.strip_suffix(MARK)).unwrap_or(name)
}

/// Whether two names are equal, or one is a full name of the other.
pub fn same(one: impl AsRef<str>, other: impl AsRef<str>) -> bool {
    let (one, other) = (one.as_ref(), other.as_ref());
    let rest = one.strip_prefix(other).or_else(|| other.strip_prefix(one));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(MARK))
}

/// The name in a text, and the version or the alias of a model after it.
pub(crate) fn split<'a>(kind: &str, text: &'a str) -> (&'a str, &'a str) {
    text.split_at(text.find([':', '@']).filter(|_| kind == KIND_MODEL).unwrap_or(text.len()))
}

/// The text with the full name in a project.
pub fn of(kind: &str, text: &str, project: &str) -> String {
    let (name, rest) = split(kind, text);
    format!("{}{MARK}{project}{rest}", short(name, project))
}

/// The full name for a short one, and the reverse. `None`: the text is an id.
pub(crate) fn other(kind: &str, text: &str, project: &str) -> Option<String> {
    let (name, rest) = split(kind, text);
    match short(name, project) {
        _ if text.starts_with('@') => None,
        short if short == name => Some(of(kind, text, project)),
        short => Some(format!("{short}{rest}")),
    }
}

/// The id of the record in Raft that a project knows by this name; the name itself if that has no full name.
pub fn live(records: &Records, kind: &str, name: &str, project: &str) -> String {
    let full = of(kind, name, project);
    let found = records.get_live(kind, &full).and_then(|found| Belongs::of(&found.json));
    if found.is_some_and(|it| it.project() == project) { full } else { name.to_owned() }
}

/// Lets a condition for the records of one project hold for their full names, too.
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
