//! Storage locations that no project may access ("closed" locations). These are backups and the
//! cluster's previous stores, which hold every project's data.

use api::spec::buckets::{is_object_uri, object_path};
use serde::{Deserialize, Serialize};

use super::{never_archived_row, read, store_uri, webhooks};
use crate::decision::Rejection;
use crate::kinds::{Kind, KindHooks, ListRow, ReconcileView, RecordOf};
use crate::records::Records;
use crate::text::quoted;

/// The number of closed locations is limited because every object request is checked against all of
/// them.
const MAX_CLOSED_LOCATIONS: usize = 5_000;

/// The kind of the single record that lists closed locations. Earlier releases do not know this
/// kind, and leave it alone.
#[derive(Debug)]
pub struct ClosedLocations;

/// The location restrictions, which apply while roles are enabled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClosedLocationsSpec {
    /// The closed folders and bucket URIs, as produced by [`normalize_uri`].
    pub closed: Vec<String>,
    /// Whether strict mode is on. It also closes the buckets that no project has claimed.
    pub is_strict: bool,
    /// The allowed webhook destinations in strict mode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub webhooks: Vec<String>,
}

impl ClosedLocations {
    /// The id of the record.
    pub const ID: &str = "cluster";
}

impl Kind for ClosedLocations {
    const NAME: &'static str = "places";
    const IS_RECONCILED: bool = false;
    const IS_FOR_ADMINISTRATORS: bool = true;
    const PLURAL: Option<&'static str> = Some("closed locations");
    const EMPTY_LIST_HELP: [&'static str; 2] =
        ["Backups and previous stores are closed to all projects.", "cluster roles close PLACE"];
    const HOOKS: &'static KindHooks = &KindHooks {
        defines_permissions: true,
        on_delete: |_, _, _| {
            Err(Rejection::Invalid(
                "this record cannot be deleted: use `cluster roles open`".into(),
            ))
        },
        ..KindHooks::NONE
    };
    type Spec = ClosedLocationsSpec;
    type Status = ();

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        if record.id != Self::ID {
            let text = format!("found the name `{}`, expected `{}`", record.id, Self::ID);
            return Err(Rejection::Invalid(text));
        }

        validate(&record.spec.closed)
            .and(webhooks::validate_allowlist(&record.spec.webhooks))
            .map_err(Rejection::Invalid)
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let strict_note = if record.spec.is_strict { ", and all unclaimed buckets" } else { "" };
        never_archived_row::<Self>(
            record,
            &format!("{} closed{strict_note}", record.spec.closed.len()),
            Vec::new(),
        )
    }
}

/// Returns `uri` relative to `folder`, or `None` unless it is that folder or inside it.
pub(crate) fn relative_to<'a>(uri: &'a str, folder: &str) -> Option<&'a str> {
    let rest = uri.strip_prefix(folder).filter(|_| !folder.is_empty())?;
    rest.strip_prefix('/').or(rest.is_empty().then_some(rest))
}

/// Removes a trailing slash, `.` segments and empty segments (which some servers drop) from a URI.
pub fn normalize_uri(uri: &str) -> String {
    let (scheme, path) = uri.split_once("://").unwrap_or_default();
    let root = if scheme == "file" { "/" } else { "" };
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    format!("{scheme}://{root}{}", Vec::from_iter(parts).join("/"))
}

/// Returns all closed locations.
pub fn list(records: &Records) -> Vec<String> {
    read::<ClosedLocations>(records, ClosedLocations::ID)
        .map(|record| record.spec.closed)
        .unwrap_or_default()
}

/// Adds a closed location. A location inside another needs no entry of its own.
pub fn close(locations: &mut Vec<String>, uri: &str) {
    let location = normalize_uri(uri);
    if !locations.iter().any(|existing| relative_to(&location, existing).is_some()) {
        locations.retain(|existing| relative_to(existing, &location).is_none());
        locations.push(location);
    }
}

/// Validates the closed locations. The error is a message for the user.
fn validate(locations: &[String]) -> Result<(), String> {
    if locations.len() > MAX_CLOSED_LOCATIONS {
        return Err(format!(
            "{MAX_CLOSED_LOCATIONS} locations are already closed: close their common parent folder with `cluster roles close`"
        ));
    }

    let is_valid = |location: &&String| {
        let path = object_path(location).or_else(|| location.strip_prefix("file:///"));
        path.is_some_and(|path| path.split('/').all(|part| !matches!(part, "" | "." | "..")))
    };
    locations.iter().find(|location| !is_valid(location)).map_or(Ok(()), |location| {
        let expected = "expected a folder, or a bucket location such as s3://backups/monday";
        Err(format!("cannot close {}: {expected}", quoted(location)))
    })
}

/// Returns a closed location that holds some of the objects selected by the prefix `uri`.
pub(crate) fn find_overlap(records: &Records, uri: &str) -> Option<String> {
    let closed = read::<ClosedLocations>(records, ClosedLocations::ID)?.spec.closed;
    let store = &store_uri(records);
    let normalized = normalize_uri(uri);

    // An object key is a plain prefix: `s3://b/mon` also selects `s3://b/monday/`. Bucket names and
    // local paths only match in full.
    let is_prefix = is_object_uri(uri)
        && !uri.ends_with('/')
        && object_path(&normalized).is_some_and(|path| path.contains('/'));
    let is_in_store = relative_to(&normalized, store).is_some();

    closed.into_iter().find(|location| {
        let overlaps = relative_to(&normalized, location).is_some()
            || relative_to(location, &normalized).is_some()
            || (is_prefix && location.starts_with(&normalized));
        // The current store has its own rules, even if it lies inside a previous store.
        overlaps && !(is_in_store && relative_to(store, location).is_some())
    })
}

/// Returns the error message for a URI that overlaps a closed location.
pub(crate) fn overlap_error(records: &Records, uri: &str) -> Option<String> {
    let (uri, location) = (quoted(uri), quoted(&find_overlap(records, uri)?));
    Some(format!(
        "{uri} overlaps {location}, which is closed to all projects because it contains a backup \
         or a previous store: choose a location outside it"
    ))
}
