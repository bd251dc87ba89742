//! Replaces project-qualified record names in responses with the short names that users chose.
//! Record ids keep the full name.

use std::collections::BTreeMap;

use api::caller::Front;
use api::records::KIND_REPLICAS;
use coordinator_core::full_name;
use coordinator_core::rights::Rights;
use serde_json::value::{RawValue, to_raw_value};

type Members = BTreeMap<String, Box<RawValue>>;

/// Shortens the names in a response with one record or a page of records. Applies only to callers
/// limited to one project, for whom short names are unambiguous.
pub(crate) fn shorten(rights: &Rights, json: Vec<u8>) -> Vec<u8> {
    // Other frontends put names into URLs, so they need the full name.
    let shows_names = matches!(rights.caller.front, Front::CommandLine | Front::SageMaker);
    let changed = rights.only_project().filter(|_| shows_names).and_then(|project| {
        let text = str::from_utf8(&json).ok().filter(|it| it.contains(full_name::MARK))?;
        let mut answer: Members = serde_json::from_str(text).ok()?;
        match answer.get_mut("records") {
            Some(page) => {
                let mut all: Vec<Members> = serde_json::from_str(page.get()).ok()?;
                for listed in &mut all {
                    rename(listed, project);
                }
                *page = to_raw_value(&all).ok()?;
            }
            None => rename(&mut answer, project)?,
        }
        serde_json::to_vec(&answer).ok()
    });
    changed.unwrap_or(json)
}

fn rename(listed: &mut Members, project: &str) -> Option<()> {
    let text = |json: &RawValue| serde_json::from_str::<String>(json.get()).ok();
    // An endpoint refers to its replicas by their full name.
    if text(listed.get("kind")?)? == KIND_REPLICAS {
        return None;
    }

    let json = listed.get_mut("record")?;
    let mut record: Members = serde_json::from_str(json.get()).ok()?;
    let name = record.get_mut("name")?;
    *name = to_raw_value(full_name::short(&text(name)?, project)).ok()?;
    *json = to_raw_value(&record).ok()?;
    Some(())
}
