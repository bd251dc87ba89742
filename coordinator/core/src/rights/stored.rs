//! Whose the source folders and the lists of packages are. To know the hash of one gives no right to it.
//!
//! A source has the [`prefix`] of its project. It also belongs to every project whose records name it, which covers those of
//! earlier releases. `sees` says whether somebody may read a project.

use api::records::DEFAULT_PROJECT;
use api::spec::command::{KIND_COMMAND, SourceId};
use api::spec::prefix;
use serde_json::Value;

use crate::kinds::team::{self, Project};
use crate::kinds::{AnyKind, KINDS, Kind};
use crate::records::{Belongs, Records};

type Sees<'a> = &'a dyn Fn(&str) -> bool;

/// Where the record of a command names lists of packages.
const PACKAGES: [&str; 2] = ["/status/provenance/packages/digest", "/spec/origin/repeats/packages"];

/// The project that has a prefix.
pub fn project_of_prefix(records: &Records, found: &str) -> Option<String> {
    let all = records.live(Project::NAME, "").map(|(key, _)| key.id.as_str());
    all.chain([DEFAULT_PROJECT]).find(|it| prefix::of_project(it) == found).map(str::to_owned)
}

/// Whether the source folder with this digest may be read.
pub fn has_source(records: &Records, digest: &str, sees: Sees<'_>) -> bool {
    let is_own = match prefix::split(digest).0 {
        // Clients of earlier releases still send these, and nothing says for which project.
        "" => !(team::are_on(records) && team::is_strict(records)),
        found => project_of_prefix(records, found).is_some_and(|project| sees(&project)),
    };
    let is_meant = |it: &SourceId| it.digest == digest;
    is_own
        || any_record(records, digest, sees, &mut |kind, json| {
            sources(kind, json).iter().any(is_meant)
        })
}

/// The source folders of a week that records name.
pub fn sources_of_week(records: &Records, week: u64, sees: Sees<'_>) -> Vec<SourceId> {
    let mut all = Vec::new();
    any_record(records, &week.to_string(), sees, &mut |kind, json| {
        all.extend(sources(kind, json).into_iter().filter(|it| it.week == week));
        false
    });
    all.sort_by(|one, other| one.digest.cmp(&other.digest));
    all.dedup();
    all
}

/// Whether the list of packages with this digest may be read. `run`: the command that is likely to have it.
pub fn has_packages(records: &Records, digest: &str, run: &str, sees: Sees<'_>) -> bool {
    let has = |json: &[u8]| {
        is_seen(json, digest, sees) && {
            let record: Value = serde_json::from_slice(json).unwrap_or_default();
            PACKAGES.iter().any(|at| record.pointer(at).and_then(Value::as_str) == Some(digest))
        }
    };
    records.get(KIND_COMMAND, run).is_some_and(|it| has(&it.json))
        || records.list(KIND_COMMAND, "").any(|(_, it)| has(&it.json))
}

fn sources(kind: &dyn AnyKind, json: &[u8]) -> Vec<SourceId> {
    kind.sources(json).unwrap_or_default()
}

/// Whether a record contains a text, and belongs to a project that may be read.
fn is_seen(json: &[u8], text: &str, sees: Sees<'_>) -> bool {
    str::from_utf8(json).is_ok_and(|json| json.contains(text))
        && Belongs::of(json).is_some_and(|it| sees(it.project()))
}

/// Looks at such records until one fits. The archive comes last.
fn any_record(
    records: &Records,
    text: &str,
    sees: Sees<'_>,
    fits: &mut dyn FnMut(&dyn AnyKind, &[u8]) -> bool,
) -> bool {
    let mut is_meant =
        |kind: &dyn AnyKind, json: &[u8]| is_seen(json, text, sees) && fits(kind, json);
    let mut archived = KINDS.iter().filter(|kind| kind.hooks().keeps_sources);
    KINDS.iter().any(|kind| records.live(kind.name(), "").any(|(_, it)| is_meant(*kind, &it.json)))
        || archived
            .any(|kind| records.list(kind.name(), "").any(|(_, it)| is_meant(*kind, &it.json)))
}
