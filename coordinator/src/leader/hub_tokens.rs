//! Encrypts the [secret variables](coordinator_core::hub_tokens) in requests, and decrypts them for
//! model imports.

use std::collections::BTreeMap;

use coordinator_core::hub_tokens::{SEALED_PREFIX, decrypt_all, visit_plaintext_tokens};
use coordinator_core::kinds::model::IMPORT_TASK;
use coordinator_core::permissions::{project_of, roles_enabled};
use coordinator_core::{BackgroundTask, RecordKey, Records};
use serde_json::{Value, json};
use store::{SigningKeys, seal_project_secret};
use tonic::Status;

/// Returns the JSON command with its secret variables encrypted for `project`, or `None` if it has
/// none.
pub(super) fn encrypt_tokens(
    keys: &SigningKeys,
    project: &str,
    json: &[u8],
) -> Result<Option<Vec<u8>>, Status> {
    let Ok(mut command) = serde_json::from_slice::<Value>(json) else { return Ok(None) };

    let mut has_secrets = false;
    let mut result = Ok(());
    visit_plaintext_tokens(&mut command, |name, value| {
        has_secrets = true;
        // The encryption must be deterministic. Otherwise, saving a pipeline again would change the
        // ciphertext and invalidate the pipeline's cached steps.
        match seal_project_secret(&keys.current_key(), project, name, value) {
            Some(ciphertext) => *value = format!("{SEALED_PREFIX}{ciphertext}"),
            None => result = Err(Status::invalid_argument(format!("{name} has more than 64 KiB"))),
        }
    });

    result.map(|()| has_secrets.then(|| command.to_string().into_bytes()))
}

/// Decrypts the tokens that belong to an import task's project, and adds them to the task's input.
pub(super) fn decrypt_task_tokens(
    keys: &SigningKeys,
    records: &Records,
    owner: &RecordKey,
    task: &mut BackgroundTask,
) {
    if task.work_type != IMPORT_TASK.description {
        return;
    }

    let project = roles_enabled(records).then(|| project_of(records, &owner.kind, &owner.id));
    let project = project.map(Option::unwrap_or_default);
    let mut plaintext_tokens = BTreeMap::new();
    decrypt_all(&mut task.input, |name, ciphertext| {
        plaintext_tokens.insert(
            ciphertext.to_owned(),
            store::decrypt_for_project(project.as_deref(), keys, name, ciphertext)?,
        );
        // Returning `None` leaves the token in the request encrypted. The request's variables are
        // copied back into the record, which must not hold plaintext tokens.
        None
    });

    if let Some(input) = task.input.as_object_mut().filter(|_| !plaintext_tokens.is_empty()) {
        input.insert("hub_tokens".into(), json!(plaintext_tokens));
    }
}
