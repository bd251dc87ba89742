//! Replaces project-qualified record names in responses with the short names that users chose.
//! Record ids keep the full name.

use std::collections::BTreeMap;

use api::caller::Frontend;
use api::records::KIND_REPLICAS;
use coordinator_core::full_name;
use coordinator_core::permissions::Permissions;
use serde_json::value::{RawValue, to_raw_value};

type JsonObject = BTreeMap<String, Box<RawValue>>;

/// Shortens the names in a response with one record or a page of records. Applies only to callers
/// limited to one project, for whom short names are unambiguous.
pub(crate) fn shorten_names(permissions: &Permissions, json: Vec<u8>) -> Vec<u8> {
    // Other frontends put names into URLs, so they need the full name.
    let uses_short_names =
        matches!(permissions.caller.frontend, Frontend::CommandLine | Frontend::SageMaker);
    let shortened_json =
        permissions.only_project().filter(|_| uses_short_names).and_then(|project| {
            let text = str::from_utf8(&json)
                .ok()
                .filter(|it| it.contains(full_name::PROJECT_SEPARATOR))?;
            let mut response: JsonObject = serde_json::from_str(text).ok()?;
            match response.get_mut("records") {
                Some(page) => {
                    let mut entries: Vec<JsonObject> = serde_json::from_str(page.get()).ok()?;
                    for entry in &mut entries {
                        shorten_record_name(entry, project);
                    }
                    *page = to_raw_value(&entries).ok()?;
                }
                None => shorten_record_name(&mut response, project)?,
            }
            serde_json::to_vec(&response).ok()
        });
    shortened_json.unwrap_or(json)
}

fn shorten_record_name(entry: &mut JsonObject, project: &str) -> Option<()> {
    let parse_string = |json: &RawValue| serde_json::from_str::<String>(json.get()).ok();
    // An endpoint refers to its replicas by their full name.
    if parse_string(entry.get("kind")?)? == KIND_REPLICAS {
        return None;
    }

    let json = entry.get_mut("record")?;
    let mut record: JsonObject = serde_json::from_str(json.get()).ok()?;
    let name = record.get_mut("name")?;
    *name = to_raw_value(full_name::strip_project(&parse_string(name)?, project)).ok()?;
    *json = to_raw_value(&record).ok()?;
    Some(())
}
