//! Storage locations that are closed to all projects: backups and previous stores, which hold every
//! project's data.

use api::spec::buckets::{is_object, object_path};
use serde::{Deserialize, Serialize};

use super::{read, row, store, webhooks};
use crate::decision::Refusal;
use crate::kinds::{Hooks, Kind, RecordOf, Row, View};
use crate::records::Records;
use crate::text::quoted;

/// The number of closed locations is limited because every object request is checked against all of
/// them.
const PLACES_MAX: usize = 5_000;

/// The kind of the single record that lists closed locations. Earlier releases do not know this
/// kind, and leave it alone.
#[derive(Debug)]
pub struct Places;

/// The location restrictions, which apply while roles are enabled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacesSpec {
    /// The closed folders and bucket URIs, as produced by [`normalize_uri`].
    pub closed: Vec<String>,
    /// Whether unclaimed buckets are closed too.
    pub is_strict: bool,
    /// The allowed webhook destinations in strict mode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub webhooks: Vec<String>,
}

impl Places {
    /// The id of the record.
    pub const ID: &str = "cluster";
}

impl Kind for Places {
    const NAME: &'static str = "places";
    const IS_ACTIVE: bool = false;
    const IS_FOR_ADMINISTRATORS: bool = true;
    const PLURAL: Option<&'static str> = Some("closed places");
    const FIRST: [&'static str; 2] =
        ["Backups and former stores are closed to all projects.", "cluster roles close PLACE"];
    const HOOKS: &'static Hooks = &Hooks {
        is_of_rights: true,
        deleting: |_, _, _| {
            Err(Refusal::Invalid("this record cannot be deleted: use `cluster roles open`".into()))
        },
        ..Hooks::NONE
    };
    type Spec = PlacesSpec;
    type Status = ();

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &View<'_>,
    ) -> Result<(), Refusal> {
        if record.id != Self::ID {
            let text = format!("found the name `{}`, expected `{}`", record.id, Self::ID);
            return Err(Refusal::Invalid(text));
        }

        check(&record.spec.closed)
            .and(webhooks::check(&record.spec.webhooks))
            .map_err(Refusal::Invalid)
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let strict = if record.spec.is_strict { ", and all unclaimed buckets" } else { "" };
        row::<Self>(record, &format!("{} closed{strict}", record.spec.closed.len()), Vec::new())
    }
}

/// Returns `uri` relative to `folder`, or `None` unless it is that folder or inside it.
pub(crate) fn below<'a>(uri: &'a str, folder: &str) -> Option<&'a str> {
    let rest = uri.strip_prefix(folder).filter(|_| !folder.is_empty())?;
    rest.strip_prefix('/').or(rest.is_empty().then_some(rest))
}

/// Removes a trailing slash, `.` segments and empty segments (which some servers drop) from a URI.
pub fn plain(uri: &str) -> String {
    let (scheme, path) = uri.split_once("://").unwrap_or_default();
    let root = if scheme == "file" { "/" } else { "" };
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    format!("{scheme}://{root}{}", Vec::from_iter(parts).join("/"))
}

/// Returns all closed locations.
pub fn all(records: &Records) -> Vec<String> {
    read::<Places>(records, Places::ID).map(|found| found.spec.closed).unwrap_or_default()
}

/// Adds a closed location. A location inside another needs no entry of its own.
pub fn close(places: &mut Vec<String>, uri: &str) {
    let place = plain(uri);
    if !places.iter().any(|known| below(&place, known).is_some()) {
        places.retain(|known| below(known, &place).is_none());
        places.push(place);
    }
}

/// Validates the closed locations. The error is a message for the user.
fn check(places: &[String]) -> Result<(), String> {
    if places.len() > PLACES_MAX {
        return Err(format!(
            "{PLACES_MAX} places are closed already: close the folder that has them all with `cluster roles close`"
        ));
    }

    let is_fit = |place: &&String| {
        let path = object_path(place).or_else(|| place.strip_prefix("file:///"));
        path.is_some_and(|path| path.split('/').all(|part| !matches!(part, "" | "." | "..")))
    };
    places.iter().find(|place| !is_fit(place)).map_or(Ok(()), |place| {
        let expected = "expected a folder, or a place in a bucket such as s3://backups/monday";
        Err(format!("cannot close {}: {expected}", quoted(place)))
    })
}

/// Returns a closed location that holds some of the objects selected by the prefix `uri`.
pub(crate) fn reached(records: &Records, uri: &str) -> Option<String> {
    let closed = read::<Places>(records, Places::ID)?.spec.closed;
    let (store, address) = (&store(records), plain(uri));

    // The key `mon` also selects `monday/`. Bucket and file names only match in full.
    let is_prefix = is_object(uri)
        && !uri.ends_with('/')
        && object_path(&address).is_some_and(|path| path.contains('/'));
    let is_in_store = below(&address, store).is_some();

    closed.into_iter().find(|place| {
        let overlaps = below(&address, place).is_some()
            || below(place, &address).is_some()
            || (is_prefix && place.starts_with(&address));
        // The current store has its own rules, even if it lies inside a previous store.
        overlaps && !(is_in_store && below(store, place).is_some())
    })
}

/// Returns the error message for a URI that overlaps a closed location.
pub(crate) fn refusal(records: &Records, uri: &str) -> Option<String> {
    let (uri, place) = (quoted(uri), quoted(&reached(records, uri)?));
    Some(format!(
        "{uri} reaches {place}, which is closed to all projects because it has a backup or a former store: name a \
         place beside it"
    ))
}
