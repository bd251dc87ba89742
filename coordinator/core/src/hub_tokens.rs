//! Protects Hugging Face Hub tokens in the environment of a job or model. Programs and the
//! SageMaker SDK pass them as plain variables.
//!
//! With role-based access control enabled, the leader encrypts (*seals*) each token in place before
//! handling a request. The sealed value stays in its variable, and is copied with it, such as from
//! a job to its model. When a task starts, the value is added to the task's secrets.

use std::collections::BTreeMap;

use api::protocol::events::ModelArtifact;
use api::protocol::session::Assignment;
use api::spec::command::CommandSpec;
use serde_json::Value;

/// The variables that can hold a token. The first one that is set wins.
pub const TOKEN_VARIABLES: [&str; 4] =
    ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_API_TOKEN", "HUGGINGFACE_HUB_TOKEN"];
/// The prefix of an encrypted value.
pub const SEALED_PREFIX: &str = "sealed:";
/// The request fields that hold environment variables.
const ENVIRONMENT_FIELDS: [&str; 2] = ["environment", "Environment"];

/// Calls `visit` with the name and value of each token variable in a document.
fn visit_tokens(document: &mut Value, visit: &mut dyn FnMut(&str, &mut String)) {
    match document {
        Value::Array(items) => items.iter_mut().for_each(|item| visit_tokens(item, visit)),
        Value::Object(fields) => {
            for (field, field_value) in fields {
                for name in TOKEN_VARIABLES
                    .into_iter()
                    .filter(|_| ENVIRONMENT_FIELDS.contains(&field.as_str()))
                {
                    if let Some(Value::String(value)) = field_value.get_mut(name) {
                        visit(name, value);
                    }
                }
                visit_tokens(field_value, visit);
            }
        }
        _ => {}
    }
}

/// Calls `visit` for each unencrypted token. A value with characters that no token has is skipped,
/// such as a placeholder that a pipeline or a hyperparameter search fills in later.
pub fn visit_plaintext_tokens(document: &mut Value, mut visit: impl FnMut(&str, &mut String)) {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || "_-.+/=".contains(c);
    visit_tokens(document, &mut |name, value| {
        if !value.trim().is_empty() && value.trim().chars().all(is_token_char) {
            visit(name, value);
        }
    });
}

/// Replaces each encrypted token with the result of calling `decrypt` on its name and ciphertext.
pub fn decrypt_all(document: &mut Value, mut decrypt: impl FnMut(&str, &str) -> Option<String>) {
    visit_tokens(document, &mut |name, value| {
        if let Some(plaintext) =
            value.strip_prefix(SEALED_PREFIX).and_then(|ciphertext| decrypt(name, ciphertext))
        {
            *value = plaintext;
        }
    });
}

/// Returns the name and ciphertext of each encrypted token among `variables`.
fn sealed_tokens(variables: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let ciphertext =
        |name: &str| Some(variables.get(name)?.strip_prefix(SEALED_PREFIX)?.to_owned());
    TOKEN_VARIABLES
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), ciphertext(name)?)))
        .collect()
}

/// Adds the encrypted tokens to a task's secrets. A secret overrides the environment variable of
/// the same name.
pub fn add_secrets(assignment: &mut Assignment) {
    match assignment {
        Assignment::Train(_) => {}
        Assignment::Serve(serve) => add_to_model(&mut serve.model),
        Assignment::Command(command) => {
            add_to_program(&mut command.spec, &BTreeMap::new());
            command.spec.transform.iter_mut().for_each(|work| add_to_model(&mut work.model));
        }
    }
}

fn add_to_model(model: &mut ModelArtifact) {
    let shared_variables =
        model.program.as_ref().map(|it| it.environment.clone()).unwrap_or_default();
    model.programs_mut().for_each(|program| add_to_program(program, &shared_variables));
}

/// Adds a program's encrypted tokens to its secrets. `shared_variables` are common to all
/// containers of its model.
fn add_to_program(program: &mut CommandSpec, shared_variables: &BTreeMap<String, String>) {
    let mut variables = program.environment.clone();
    variables.extend(shared_variables.clone());
    for (name, ciphertext) in sealed_tokens(&variables) {
        program.secrets.entry(name).or_insert(ciphertext);
    }
}

/// Removes the encrypted tokens from a model that runs outside the cluster, where the user's own
/// token applies.
pub fn remove_sealed_tokens(model: &mut ModelArtifact) {
    for program in model.programs_mut() {
        for (name, _) in sealed_tokens(&program.environment) {
            program.environment.remove(&name);
        }
    }
}
