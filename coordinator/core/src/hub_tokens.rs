//! Protects secrets in the environment of a job or model, such as Hugging Face Hub tokens. Programs
//! and the SageMaker SDK pass them as plain variables.
//!
//! The leader encrypts (*seals*) each one in place before handling a request. The sealed value
//! stays in its variable, and is copied with it, such as from a job to its model. When a task
//! starts, the value is added to the task's secrets.

use std::collections::BTreeMap;

use api::protocol::events::ModelArtifact;
use api::protocol::session::Assignment;
use api::spec::command::CommandSpec;
pub use api::spec::command::SEALED_PREFIX;
use serde_json::Value;

/// The variables that can hold a token. The first one that is set wins.
pub const TOKEN_VARIABLES: [&str; 4] =
    ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_API_TOKEN", "HUGGINGFACE_HUB_TOKEN"];
/// The request fields that hold environment variables.
const ENVIRONMENT_FIELDS: [&str; 2] = ["environment", "Environment"];

/// Variables with these name suffixes hold secrets.
const SECRET_SUFFIXES: [&str; 14] = [
    "ACCESS_KEY",
    "ACCESS_TOKEN",
    "APIKEY",
    "API_KEY",
    "API_TOKEN",
    "AUTH_TOKEN",
    "CONNECTION_STRING",
    "PASSPHRASE",
    "PASSWD",
    "PASSWORD",
    "PRIVATE_KEY",
    "SECRET",
    "SECRET_KEY",
    "_PWD",
];
/// These suffixes also occur in ordinary settings such as `PAD_TOKEN`, so they indicate a secret
/// only if the value is long.
const AMBIGUOUS_SUFFIXES: [&str; 3] = ["KEY", "TOKEN", "_PASS"];
const MIN_SECRET_CHARS: usize = 16;

/// Returns whether an environment variable holds a secret, encrypted or not.
pub fn is_secret_variable(name: &str, value: &str) -> bool {
    let name = name.to_uppercase();
    let ends_with_any = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));
    // Detect URLs of the form `scheme://user:password@host`.
    let authority = value.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let user_info = authority.and_then(|authority| authority.rsplit_once('@'));
    let may_be_key = value.len() >= MIN_SECRET_CHARS && authority.is_none();

    TOKEN_VARIABLES.contains(&name.as_str())
        || ends_with_any(&SECRET_SUFFIXES)
        || (ends_with_any(&AMBIGUOUS_SUFFIXES) && may_be_key)
        || user_info.is_some_and(|(user, _)| user.contains(':'))
        || ciphertext_of(value).is_some()
}

fn ciphertext_of(value: &str) -> Option<&str> {
    let is_hex = |text: &&str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_hexdigit());
    value.strip_prefix(SEALED_PREFIX).filter(is_hex)
}

/// Returns whether a value has a `{name}` that a pipeline or a search fills in later.
fn has_placeholder(value: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_-.:[]".contains(c);
    let mut names = value.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    names.any(|name| !name.is_empty() && name.chars().all(is_name_char))
}

/// Calls `visit` with the name and value of each environment variable in a document.
fn visit_variables(document: &mut Value, visit: &mut dyn FnMut(&str, &mut String)) {
    match document {
        Value::Array(items) => items.iter_mut().for_each(|item| visit_variables(item, visit)),
        Value::Object(fields) => {
            for (field, field_value) in fields {
                if ENVIRONMENT_FIELDS.contains(&field.as_str())
                    && let Some(variables) = field_value.as_object_mut()
                {
                    for (name, value) in variables {
                        if let Value::String(value) = value {
                            visit(name, value);
                        }
                    }
                }
                visit_variables(field_value, visit);
            }
        }
        _ => {}
    }
}

/// Calls `visit` for each unencrypted secret.
pub fn visit_plaintext_tokens(document: &mut Value, mut visit: impl FnMut(&str, &mut String)) {
    visit_variables(document, &mut |name, value| {
        let is_plaintext = !value.trim().is_empty() && ciphertext_of(value).is_none();
        if is_plaintext && is_secret_variable(name, value) && !has_placeholder(value) {
            visit(name, value);
        }
    });
}

/// Replaces each encrypted secret with the result of calling `decrypt` on its name and ciphertext.
pub fn decrypt_all(document: &mut Value, mut decrypt: impl FnMut(&str, &str) -> Option<String>) {
    visit_variables(document, &mut |name, value| {
        if let Some(plaintext) =
            ciphertext_of(value).and_then(|ciphertext| decrypt(name, ciphertext))
        {
            *value = plaintext;
        }
    });
}

/// Returns the name and ciphertext of each encrypted secret among `variables`.
fn sealed_tokens(variables: &BTreeMap<String, String>) -> Vec<(String, String)> {
    variables
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), ciphertext_of(value)?.to_owned())))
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_plaintext_secrets_are_visited() {
        let mut request = json!({ "steps": [{ "environment": {
            "DATABASE": "postgres://ann:pw@db/sales",
            "DB_PASSWORD": "p@ss w{rd!",
            "GITHUB_TOKEN": "ghp_0123456789abcdef",
            "HF_TOKEN": "hf_a",
            "API_KEY": "sealed:0a",
            "DATA_KEY": "s3://bucket/a/long/key",
            "LR": "0.1",
            "PAD_TOKEN": "<pad>",
            "WANDB_API_KEY": "{parameters.key}",
        } }] });

        let mut names = Vec::new();
        visit_plaintext_tokens(&mut request, |name, _| names.push(name.to_owned()));
        names.sort();
        assert_eq!(names, ["DATABASE", "DB_PASSWORD", "GITHUB_TOKEN", "HF_TOKEN"]);
    }
}
