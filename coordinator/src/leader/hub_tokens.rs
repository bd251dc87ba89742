//! Encrypts the [Hugging Face Hub tokens](coordinator_core::hub_tokens) in requests, and decrypts
//! them for model imports.

use std::collections::BTreeMap;

use coordinator_core::hub_tokens::{NAMES, SEALED, each_plain, open_all};
use coordinator_core::kinds::model::IMPORT;
use coordinator_core::rights::{are_on, project_of};
use coordinator_core::{RecordKey, Records, Task};
use serde_json::{Value, json};
use store::{SigningKeys, seal_alike};
use tonic::Status;

/// Returns the JSON command with its tokens encrypted as secrets of `project`, or `None` if it has
/// no token.
pub(super) fn seal(
    keys: &SigningKeys,
    project: &str,
    json: &[u8],
) -> Result<Option<Vec<u8>>, Status> {
    let text = String::from_utf8_lossy(json);
    let text = Some(&text).filter(|text| NAMES.iter().any(|name| text.contains(name)));
    let Some(Ok(mut command)) = text.map(|text| serde_json::from_str::<Value>(text)) else {
        return Ok(None);
    };

    let mut result = Ok(());
    each_plain(&mut command, |name, value| {
        // The encryption must be deterministic, or a pipeline that is saved again would miss its
        // cache.
        match seal_alike(&keys.current(), project, name, value) {
            Some(digits) => *value = format!("{SEALED}{digits}"),
            None => result = Err(Status::invalid_argument(format!("{name} has more than 64 KiB"))),
        }
    });

    result.map(|()| Some(command.to_string().into_bytes()))
}

/// Decrypts the tokens that belong to an import task's project, and adds them to the task's input.
pub(super) fn open_for(keys: &SigningKeys, records: &Records, owner: &RecordKey, task: &mut Task) {
    if task.work != IMPORT.work {
        return;
    }

    let project = are_on(records).then(|| project_of(records, &owner.kind, &owner.id));
    let (project, mut opened) = (project.map(Option::unwrap_or_default), BTreeMap::new());
    open_all(&mut task.input, |name, digits| {
        opened.insert(digits.to_owned(), store::open_for(project.as_deref(), keys, name, digits)?);
        // Leave the encrypted token in the request, because its variables are copied back into the
        // record.
        None
    });

    if let Some(input) = task.input.as_object_mut().filter(|_| !opened.is_empty()) {
        input.insert("hub_tokens".into(), json!(opened));
    }
}
