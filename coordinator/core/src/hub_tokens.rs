//! Protects Hugging Face Hub tokens in the environment of a job or model. Programs and the
//! SageMaker SDK pass them as plain variables.
//!
//! When roles are enabled, the leader encrypts (*seals*) each token in place before handling a
//! request. The token then travels wherever its variable does, such as from a job to its model, and
//! becomes a task secret only when the task starts.

use std::collections::BTreeMap;

use api::protocol::events::ModelFact;
use api::protocol::session::Assignment;
use api::spec::command::CommandSpec;
use serde_json::Value;

/// The variables that can hold a token. The first one that is set wins.
pub const NAMES: [&str; 4] =
    ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_API_TOKEN", "HUGGINGFACE_HUB_TOKEN"];
/// The prefix of an encrypted value.
pub const SEALED: &str = "sealed:";
/// The request fields that hold environment variables.
const VARIABLES: [&str; 2] = ["environment", "Environment"];

/// Calls `visit` with the name and value of each token variable in a document.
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

/// Calls `visit` for each unencrypted token. Pipeline and search placeholders are skipped.
pub fn each_plain(document: &mut Value, mut visit: impl FnMut(&str, &mut String)) {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.+/=".contains(c);
    each(document, &mut |name, value| {
        if !value.trim().is_empty() && value.trim().chars().all(is_plain) {
            visit(name, value);
        }
    });
}

/// Replaces each encrypted token with the result of calling `decrypt` on its name and ciphertext.
pub fn open_all(document: &mut Value, mut open: impl FnMut(&str, &str) -> Option<String>) {
    each(document, &mut |name, value| {
        if let Some(plain) = value.strip_prefix(SEALED).and_then(|digits| open(name, digits)) {
            *value = plain;
        }
    });
}

/// Returns the name and ciphertext of each encrypted token among `variables`.
fn sealed(variables: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let digits = |name: &str| Some(variables.get(name)?.strip_prefix(SEALED)?.to_owned());
    NAMES.into_iter().filter_map(|name| Some((name.to_owned(), digits(name)?))).collect()
}

/// Adds the encrypted tokens to a task's secrets, which shadow the variables for its programs.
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

/// Adds a program's encrypted tokens to its secrets. `shared` holds the variables common to all
/// containers of its model.
fn add(program: &mut CommandSpec, shared: &BTreeMap<String, String>) {
    let mut variables = program.environment.clone();
    variables.extend(shared.clone());
    for (name, digits) in sealed(&variables) {
        program.secrets.entry(name).or_insert(digits);
    }
}

/// Removes the encrypted tokens from a model that runs outside the cluster, where the user's own
/// token applies.
pub fn leave_out(model: &mut ModelFact) {
    for program in model.programs_mut() {
        for (name, _) in sealed(&program.environment) {
            program.environment.remove(&name);
        }
    }
}
