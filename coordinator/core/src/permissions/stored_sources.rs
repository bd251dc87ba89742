//! Decides who may read uploaded source folders and package lists. Knowing a digest does not grant
//! access.
//!
//! A source's digest starts with its project's [`prefix`]. A source also belongs to every project
//! whose records refer to it, which covers uploads from earlier releases.

use api::records::DEFAULT_PROJECT;
use api::spec::command::{KIND_COMMAND, SourceId};
use api::spec::prefix;
use serde_json::Value;

use crate::kinds::team::{self, Project};
use crate::kinds::{AnyKind, KINDS, Kind};
use crate::records::{RecordOwner, Records};

type CanReadProject<'a> = &'a dyn Fn(&str) -> bool;

/// JSON pointers to the package list digests in the record of a command (a workload that runs a
/// user's command line).
const PACKAGE_DIGEST_POINTERS: [&str; 2] =
    ["/status/provenance/packages/digest", "/spec/origin/repeats/packages"];

/// Returns the project with this prefix.
pub fn project_of_prefix(records: &Records, project_prefix: &str) -> Option<String> {
    let projects = records.list_live(Project::NAME, "").map(|(key, _)| key.id.as_str());
    projects
        .chain([DEFAULT_PROJECT])
        .find(|it| prefix::for_project(it) == project_prefix)
        .map(str::to_owned)
}

/// Returns whether the source folder with this digest may be read.
pub fn can_read_source(
    records: &Records,
    digest: &str,
    can_read_project: CanReadProject<'_>,
) -> bool {
    let is_readable_by_prefix = match prefix::split(digest).0 {
        // Clients of earlier releases still send digests without a prefix, so their project is
        // unknown.
        "" => !(team::roles_enabled(records) && team::is_strict(records)),
        project_prefix => project_of_prefix(records, project_prefix)
            .is_some_and(|project| can_read_project(&project)),
    };

    let has_digest = |it: &SourceId| it.digest == digest;
    is_readable_by_prefix
        || any_readable_record(records, digest, can_read_project, &mut |kind, json| {
            record_sources(kind, json).iter().any(has_digest)
        })
}

/// Returns the source folders that are stored under week number `week` and that a readable record
/// refers to.
pub fn sources_of_week(
    records: &Records,
    week: u64,
    can_read_project: CanReadProject<'_>,
) -> Vec<SourceId> {
    let mut week_sources = Vec::new();
    any_readable_record(records, &week.to_string(), can_read_project, &mut |kind, json| {
        week_sources.extend(record_sources(kind, json).into_iter().filter(|it| it.week == week));
        // Never match, so that all records are visited.
        false
    });

    week_sources.sort_by(|left, right| left.digest.cmp(&right.digest));
    week_sources.dedup();
    week_sources
}

/// Returns whether the package list with this digest may be read. `run` is the id of the command
/// most likely to refer to the list, and is checked first.
pub fn can_read_packages(
    records: &Records,
    digest: &str,
    run: &str,
    can_read_project: CanReadProject<'_>,
) -> bool {
    let references_digest = |json: &[u8]| {
        is_readable_and_contains(json, digest, can_read_project) && {
            let record: Value = serde_json::from_slice(json).unwrap_or_default();
            PACKAGE_DIGEST_POINTERS
                .iter()
                .any(|pointer| record.pointer(pointer).and_then(Value::as_str) == Some(digest))
        }
    };

    records.get(KIND_COMMAND, run).is_some_and(|it| references_digest(&it.json))
        || records.list(KIND_COMMAND, "").any(|(_, it)| references_digest(&it.json))
}

fn record_sources(kind: &dyn AnyKind, json: &[u8]) -> Vec<SourceId> {
    kind.sources(json).unwrap_or_default()
}

/// Returns whether a record contains `needle` and belongs to a readable project.
fn is_readable_and_contains(
    json: &[u8],
    needle: &str,
    can_read_project: CanReadProject<'_>,
) -> bool {
    str::from_utf8(json).is_ok_and(|json| json.contains(needle))
        && RecordOwner::from_json(json).is_some_and(|it| can_read_project(it.project()))
}

/// Returns whether any readable record that contains `needle` satisfies `predicate`. The archive is
/// searched last.
fn any_readable_record(
    records: &Records,
    needle: &str,
    can_read_project: CanReadProject<'_>,
    predicate: &mut dyn FnMut(&dyn AnyKind, &[u8]) -> bool,
) -> bool {
    let mut is_match = |kind: &dyn AnyKind, json: &[u8]| {
        is_readable_and_contains(json, needle, can_read_project) && predicate(kind, json)
    };
    let mut archived_kinds = KINDS.iter().filter(|kind| kind.hooks().keeps_sources);
    KINDS
        .iter()
        .any(|kind| records.list_live(kind.name(), "").any(|(_, it)| is_match(*kind, &it.json)))
        || archived_kinds
            .any(|kind| records.list(kind.name(), "").any(|(_, it)| is_match(*kind, &it.json)))
}
