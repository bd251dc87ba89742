//! Tokens of the Hugging Face hub among the variables of a job or a model. Programs and SageMaker's SDK pass them as plain variables.
//!
//! While roles are on, the leader encrypts each one in its place before it decides about a request. So it goes wherever its variable
//! goes, as from a job to its model. It becomes a secret of a task only when that starts.

use std::collections::BTreeMap;

use api::protocol::events::ModelFact;
use api::protocol::session::Assignment;
use api::spec::command::CommandSpec;
use serde_json::Value;

/// The names of the variable. The first that is set counts.
pub const NAMES: [&str; 4] =
    ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_API_TOKEN", "HUGGINGFACE_HUB_TOKEN"];
/// An encrypted value begins so.
pub const SEALED: &str = "sealed:";
/// The members of requests that have variables.
const VARIABLES: [&str; 2] = ["environment", "Environment"];

/// Calls `visit` with the name and the value of each of these variables in a document.
fn each(document: &mut Value, visit: &mut dyn FnMut(&str, &mut String)) {
    match document {
        Value::Array(all) => all.iter_mut().for_each(|one| each(one, visit)),
        Value::Object(members) => {
            for (member, inner) in members {
                for name in NAMES.into_iter().filter(|_| VARIABLES.contains(&member.as_str())) {
                    if let Some(Value::String(value)) = inner.get_mut(name) {
                        visit(name, value);
                    }
                }
                each(inner, visit);
            }
        }
        _ => {}
    }
}

/// The same for those that are not encrypted. A placeholder of a pipeline or a search is no token.
pub fn each_plain(document: &mut Value, mut visit: impl FnMut(&str, &mut String)) {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.+/=".contains(c);
    each(document, &mut |name, value| {
        if !value.trim().is_empty() && value.trim().chars().all(is_plain) {
            visit(name, value);
        }
    });
}

/// Replaces the encrypted ones by what `open` makes of their name and their digits.
pub fn open_all(document: &mut Value, mut open: impl FnMut(&str, &str) -> Option<String>) {
    each(document, &mut |name, value| {
        if let Some(plain) = value.strip_prefix(SEALED).and_then(|digits| open(name, digits)) {
            *value = plain;
        }
    });
}

/// The names and the digits of the encrypted ones among some variables.
fn sealed(variables: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let digits = |name: &str| Some(variables.get(name)?.strip_prefix(SEALED)?.to_owned());
    NAMES.into_iter().filter_map(|name| Some((name.to_owned(), digits(name)?))).collect()
}

/// Makes them secrets of a task, which hide the variables from its programs.
pub fn add_secrets(assignment: &mut Assignment) {
    match assignment {
        Assignment::Train(_) => {}
        Assignment::Serve(serve) => add_to_model(&mut serve.model),
        Assignment::Command(command) => {
            add(&mut command.spec, &BTreeMap::new());
            command.spec.transform.iter_mut().for_each(|work| add_to_model(&mut work.model));
        }
    }
}

fn add_to_model(model: &mut ModelFact) {
    let shared = model.program.as_ref().map(|it| it.environment.clone()).unwrap_or_default();
    model.programs_mut().for_each(|program| add(program, &shared));
}

/// `shared`: the variables of all containers of its model.
fn add(program: &mut CommandSpec, shared: &BTreeMap<String, String>) {
    let mut variables = program.environment.clone();
    variables.extend(shared.clone());
    for (name, digits) in sealed(&variables) {
        program.secrets.entry(name).or_insert(digits);
    }
}

/// Removes them from a model that runs outside the cluster, where the user's own token counts.
pub fn leave_out(model: &mut ModelFact) {
    for program in model.programs_mut() {
        for (name, _) in sealed(&program.environment) {
            program.environment.remove(&name);
        }
    }
}
