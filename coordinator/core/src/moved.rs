//! Rewrites the URIs in records when a cluster is restored to another store, or its store is moved
//! by hand.
//!
//! Records hold store URIs in full, because programs read them that way and all releases have
//! written them that way. [`StoreBase`] says which store they refer to. After a move, live records
//! are rewritten immediately, while each archive segment notes the move and has its records
//! rewritten on read. Every string is examined regardless of its key, so that no new field is
//! missed.

use std::cmp::Reverse;

use api::records::Record;
use api::spec::buckets::bucket_and_key;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::kinds::team::{self, OWN_BUCKET, Places, PlacesSpec, Roles, places};
use crate::kinds::trigger::Trigger;
use crate::kinds::{self, Kind};
pub use crate::records::Move;
use crate::records::{HEAD, Head, KIND_ARCHIVE, Records};
use crate::transaction::{RecordKey, Transaction, Write};

/// Fields that hold users' free-form text, which is never rewritten.
const NOTES: [&str; 2] = ["description", "tags"];
/// The characters, besides whitespace, that can precede and follow a URI in a longer string.
const BEFORE: &str = "\"'`=:,;([{<>|";
const AFTER: &str = "/\"'`\\:,;)]}<>|";

/// The single record that names the store that all other records' URIs refer to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Base {
    /// The store's URI, without a trailing slash.
    pub uri: String,
    /// A random name. The store has an object with this name, which distinguishes a copy of the
    /// store from a mistaken `store.uri`.
    pub mark: String,
}

impl Base {
    const KIND: &str = "store";
    const ID: &str = "base";

    /// Reads the record. Returns `None` if no leader of this release has written it yet.
    pub fn of(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(Self::KIND, Self::ID)?.json).ok()
    }

    /// Creates the record for a cluster that has none. Earlier releases recorded their store only
    /// in the roles record.
    pub fn first(records: &Records, store: &str, mark: String) -> Self {
        let noted = Some(team::store(records)).filter(|it| !it.is_empty());
        Self { uri: noted.unwrap_or_else(|| store.trim_end_matches('/').to_owned()), mark }
    }

    /// Returns the store key of the marker object.
    pub fn mark_key(&self) -> String {
        format!("clusters/{}", self.mark)
    }

    /// Returns the write that stores this record.
    pub fn write(&self) -> Write {
        put(Self::KIND, Self::ID, self)
    }
}

fn put(kind: &str, id: &str, record: &impl Serialize) -> Write {
    Write::Put { key: RecordKey::new(kind, id), json: json!(record).to_string().into_bytes() }
}

/// Returns the store folder for files whose location users do not specify.
pub fn files_key(store: &str) -> &'static str {
    if store.starts_with("file://") { "buckets/cohort" } else { "files" }
}

/// Returns the default URI of one of a project's folders, such as `capture`.
pub(crate) fn default_folder_uri(store: &str, project: &str, folder: &str) -> String {
    format!("{}/{}", files_uri(store), api::records::place(project, folder))
}

/// Returns the URI by which users know the [`files_key`] folder.
fn files_uri(store: &str) -> String {
    if store.starts_with("s3://") { format!("{store}/files") } else { format!("s3://{OWN_BUCKET}") }
}

/// Replaces URI prefixes.
#[derive(Debug)]
pub struct Mover {
    /// `(prefix, replacement)` pairs, longest prefix first.
    rules: Vec<(String, String)>,
    /// The old store's bucket folder, if the new store has none.
    buckets: Option<String>,
}

impl Move {
    /// Creates a move, or returns `None` if both URIs name the same store.
    pub fn between(from: &str, to: &str) -> Option<Self> {
        let [from, to] = [from, to].map(|uri| uri.trim_end_matches('/').to_owned());
        (!from.is_empty() && from != to).then_some(Self { from, to })
    }

    /// Builds the rewriter that carries out this move.
    pub fn mover(&self) -> Mover {
        let Self { from, to } = self;
        let built_in = format!("s3://{OWN_BUCKET}/built-in");
        let mut rules = vec![
            (from.clone(), to.clone()),
            (files_uri(from), files_uri(to)),
            // These stay unchanged, even if a shorter prefix matches them.
            (to.clone(), to.clone()),
            (built_in.clone(), built_in),
        ];
        if files_key(from) != files_key(to) {
            rules.push((format!("{from}/{}", files_key(from)), files_uri(to)));
        }

        let [former, new] = [from, to].map(|uri| uri.strip_prefix("file://"));
        if let (Some(former), Some(new)) = (former, new) {
            rules.extend([(former.to_owned(), new.to_owned()), (new.to_owned(), new.to_owned())]);
        }

        rules.retain(|(found, _)| !found.is_empty());
        rules.sort_by_key(|(found, _)| Reverse(found.len()));
        let buckets = former.filter(|_| new.is_none()).map(|path| format!("{path}/buckets"));
        Mover { rules, buckets }
    }
}

impl Mover {
    /// Rewrites the URIs in a string. They can appear anywhere in it, as in `--data=s3://…`.
    fn text(&self, text: &str) -> String {
        if !self.rules.iter().any(|(found, _)| text.contains(found.as_str())) {
            return text.to_owned();
        }

        let (mut moved, mut rest, mut may_begin) = (String::new(), text, true);
        while let Some(first) = rest.chars().next() {
            let fits = |(found, _): &&(String, String)| {
                let next = rest.strip_prefix(found.as_str()).map(|after| after.chars().next());
                next.is_some_and(|it| it.is_none_or(|it| it.is_whitespace() || AFTER.contains(it)))
            };
            let rule = if may_begin { self.rules.iter().find(fits) } else { None };
            match rule {
                Some((found, new)) => {
                    moved.push_str(new);
                    (rest, may_begin) = (&rest[found.len()..], false);
                }
                None => {
                    moved.push(first);
                    rest = &rest[first.len_utf8()..];
                    may_begin = first.is_whitespace() || BEFORE.contains(first);
                }
            }
        }
        moved
    }

    fn value(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => self.text(text).into(),
            Value::Array(all) => all.iter().map(|one| self.value(one)).collect(),
            Value::Object(members) => {
                let member = |(key, one): (&String, &Value)| {
                    let is_gone = key == "buckets"
                        && self
                            .buckets
                            .as_ref()
                            .is_some_and(|it| one.as_str() == Some(it.as_str()));
                    let is_note = NOTES.contains(&key.as_str());
                    let one = if is_note { one.clone() } else { self.value(one) };
                    (!is_gone).then(|| (self.text(key), one))
                };
                Value::Object(members.iter().filter_map(member).collect())
            }
            other => other.clone(),
        }
    }

    /// Rewrites the URIs in a JSON document. Returns `None` if nothing changes.
    pub fn document(&self, json: &[u8]) -> Option<Vec<u8>> {
        let former: Value = serde_json::from_slice(json).ok()?;
        let moved = self.value(&former);
        (moved != former).then(|| moved.to_string().into_bytes())
    }

    /// Rewrites a record. Skips access-control records, which name host locations, and records
    /// without a registered kind, which hold only keys.
    pub fn record(&self, kind: &str, json: &[u8]) -> Option<Vec<u8>> {
        kinds::named(kind).filter(|_| !team::has_kind(kind))?;
        self.document(json)
    }
}

/// Resets a trigger whose watched object keys changed, since it would otherwise treat all objects
/// as new. Returns `None` if no reset is needed.
fn restart_trigger(former: &[u8], moved: &[u8]) -> Option<Vec<u8>> {
    let key = |record: &Value| {
        let uri = record["spec"]["source"]["objects"]["uri"].as_str()?;
        bucket_and_key(uri).map(|(_, key)| key.to_owned())
    };

    let former: Value = serde_json::from_slice(former).ok()?;
    let mut moved: Value = serde_json::from_slice(moved).ok()?;
    if key(&former) == key(&moved) || former["status"]["seen"].is_null() {
        return None;
    }

    moved["status"]["seen"] = Value::Null;
    moved["spec"]["source"]["objects"]["existing"] = json!(false);
    Some(moved.to_string().into_bytes())
}

/// Returns the writes that leave `store` as the only open store, by closing those named in the
/// records and the `other` location.
pub fn close_others(records: &Records, store: &str, other: Option<&str>) -> Vec<Write> {
    let store = store.trim_end_matches('/');
    let mut record = team::read::<Places>(records, Places::ID).unwrap_or_else(|| {
        let name = Places::ID.parse().expect("a plain word");
        Record::of(Places::ID.to_owned(), name, PlacesSpec::default(), ())
    });

    let (closed, noted) = (&mut record.spec.closed, team::store(records));
    let before = closed.clone();
    let base = Base::of(records).map(|base| base.uri).unwrap_or_default();
    for uri in [other.unwrap_or_default(), base.as_str(), noted.as_str()] {
        // A previous store's URI may now point to the projects' files, which must stay open.
        if !uri.is_empty() && uri != store && places::below(uri, &files_uri(store)).is_none() {
            places::close(closed, uri);
        }
    }
    closed.retain(|place| *place != places::plain(store));

    let mut writes = Vec::new();
    if *closed != before {
        record.revision += 1;
        writes.push(put(Places::NAME, Places::ID, &record));
    }
    if let Some(mut roles) = team::read::<Roles>(records, Roles::ID).filter(|_| noted != store) {
        store.clone_into(&mut roles.status);
        writes.push(put(Roles::NAME, Roles::ID, &roles));
    }
    writes
}

/// The changes that bring the records to a new store.
#[derive(Debug, Default)]
pub struct Steps {
    /// The transactions, in order. Until the last one is committed, a leader can start over.
    pub transactions: Vec<Transaction>,
    /// Warnings to show to users.
    pub warnings: Vec<String>,
}

/// Plans how to rewrite the records for the new store and close the old one.
pub fn follow(records: &Records, moved: &Move) -> Steps {
    let (mut steps, mover) = (Steps::default(), moved.mover());
    let transaction = |writes| Transaction { writes, ..Transaction::default() };
    for (key, found) in records.entries() {
        let Some(mut json) = mover.record(&key.kind, &found.json) else { continue };
        if key.kind == Trigger::NAME
            && let Some(again) = restart_trigger(&found.json, &json)
        {
            json = again;
            steps.warnings.push(format!(
                "the objects that trigger `{}` waits for have moved with the store, so it begins with those that arrive \
                 from now on: start its run yourself for any that it had not seen yet",
                key.id
            ));
        }
        steps.transactions.push(transaction(vec![Write::Put { key: key.clone(), json }]));
    }

    let mut last = close_others(records, &moved.to, Some(&moved.from));
    let mut head = Head::clone(records.head());
    if !head.segments.is_empty() {
        head.segments.iter_mut().for_each(|segment| segment.moves.push(moved.clone()));
        head.moved += 1;
        last.push(put(KIND_ARCHIVE, HEAD, &head));
    }
    last.extend(Base::of(records).map(|base| Base { uri: moved.to.clone(), ..base }.write()));
    steps.transactions.push(transaction(last));
    steps
}

/// Applies `moves` directly to a backup's records, which are in no log yet, and closes the `backup`
/// location too. Returns the warnings.
pub fn restore(
    records: &mut Records,
    store: &str,
    moves: &[Move],
    backup: Option<&str>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let apply = |records: &mut Records, writes: Vec<Write>| {
        records.apply(records.applied() + 1, &Transaction { writes, ..Transaction::default() });
    };

    for moved in moves {
        let steps = follow(records, moved);
        warnings.extend(steps.warnings);
        apply(records, steps.transactions.into_iter().flat_map(|it| it.writes).collect());
    }

    let writes = close_others(records, store, backup);
    apply(records, writes);
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Segment;

    fn mover(from: &str, to: &str) -> Mover {
        Move::between(from, to).expect("two stores").mover()
    }

    #[test]
    fn only_addresses_in_the_former_store_change() {
        for (from, to, text, expected) in [
            ("s3://a/c/", "s3://b", "s3://a/c/files/x", "s3://b/files/x"),
            ("s3://a/c", "s3://b", "--in=s3://a/c/x 's3://a/c'", "--in=s3://b/x 's3://b'"),
            ("s3://a/c", "s3://b", "s3://a/c2/x s3://a/c.old s3://a/", ""),
            ("s3://a", "s3://a/new", "s3://a/jobs s3://a/new/x", "s3://a/new/jobs s3://a/new/x"),
            ("s3://a/old", "s3://a", "s3://a/old/files/ü", "s3://a/files/ü"),
            ("file:///a", "file:///b/c", "file:///a/jobs /a/x", "file:///b/c/jobs /b/c/x"),
            ("file:///a", "file:///b", "/mnt/a/x s3://a/x file:///ab s3://cohort/x", ""),
            ("s3://a", "file:///b", "s3://a/files/x s3://a/jobs", "s3://cohort/x file:///b/jobs"),
            ("file:///a", "s3://b", "s3://cohort/x file:///a/jobs", "s3://b/files/x s3://b/jobs"),
            ("file:///a", "s3://b", "file:///a/buckets/cohort/x", "s3://b/files/x"),
            ("file:///a", "s3://b", "s3://cohort/built-in/code s3://cohort-2/x", ""),
            ("s3://a", "gs://b/c", "s3://a/files/x s3://a/jobs", "s3://cohort/x gs://b/c/jobs"),
            ("az://a", "s3://b", "s3://cohort/x az://a/jobs", "s3://b/files/x s3://b/jobs"),
            ("gs://a", "az://a", "s3://cohort/x gs://a/jobs", "s3://cohort/x az://a/jobs"),
        ] {
            let (mover, expected) =
                (mover(from, to), if expected.is_empty() { text } else { expected });
            assert_eq!(mover.text(text), expected, "from {from} to {to}");
            // Each coordinator's restore rewrites the open requests in the store.
            assert_eq!(mover.text(expected), expected, "again from {from} to {to}");
        }
        assert_eq!(Move::between("s3://a/c/", "s3://a/c"), None);
    }

    #[test]
    fn no_text_changes_on_the_way_there_and_back() {
        let (there, back) = (mover("s3://a/c", "s3://b"), mover("s3://b", "s3://a/c"));
        let parts = ["s3://a/c", "s3://a", "/", "c", " ", "=", "\"", "é", "\\", "files"];
        for seed in 0..10_000_usize {
            let text: String = [1, 10, 100, 1_000].map(|unit| parts[seed / unit % 10]).concat();
            assert_eq!(back.text(&there.text(&text)), text);
        }
    }

    #[test]
    fn a_restore_moves_live_and_archived_records_and_closes_what_it_leaves() {
        let segments = vec![Segment {
            last: 1,
            nonce: Default::default(),
            mark: Default::default(),
            bytes: 0,
            deleted_ms: None,
            moves: Default::default(),
        }];
        let selection = json!({ "rule": "prefix", "buckets": "/a/buckets" });
        let command =
            json!({ "tags": { "was": "s3://cohort/x" }, "spec": ["s3://cohort/x", selection] });
        let objects = json!({ "objects": { "uri": "s3://cohort/in/", "existing": true } });
        let writes = vec![
            put(KIND_ARCHIVE, HEAD, &Head { segments, ..Head::default() }),
            Base { uri: "file:///a".into(), mark: "m".into() }.write(),
            put("command", "c", &command),
            put(
                "trigger",
                "t",
                &json!({ "spec": { "source": objects }, "status": { "seen": "k" } }),
            ),
        ];
        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });

        let moved = Move::between("file:///a", "s3://b/c").expect("two stores");
        let moves = [moved];
        let warnings = restore(&mut records, "s3://b/c", &moves, Some("gs://kept/monday/"));
        assert!(matches!(&warnings[..], [one] if one.contains("trigger `t`")), "{warnings:?}");

        let read = |kind, id| records.read::<Value>(kind, id).expect("JSON").expect("a record").1;
        let spec = json!(["s3://b/c/files/x", { "rule": "prefix" }]);
        assert_eq!(
            read("command", "c"),
            json!({ "tags": { "was": "s3://cohort/x" }, "spec": spec })
        );
        let objects = json!({ "objects": { "uri": "s3://b/c/files/in/", "existing": false } });
        let trigger = json!({ "spec": { "source": objects }, "status": { "seen": null } });
        assert_eq!(read("trigger", "t"), trigger);

        assert_eq!((&records.head().segments[0].moves[..], records.head().moved), (&moves[..], 1));
        assert_eq!(places::all(&records), ["file:///a", "gs://kept/monday"]);
        assert_eq!(Base::of(&records), Some(Base { uri: "s3://b/c".into(), mark: "m".into() }));
        // No roles record may be written: an earlier release would treat one that it cannot read as
        // enabled.
        assert_eq!(records.count(Roles::NAME), 0);
    }

    #[test]
    fn a_store_that_was_named_by_mistake_closes_the_right_one_only_until_it_is_back() {
        let mut records = Records::default();
        let mut commit = |decide: &dyn Fn(&Records) -> Vec<Write>| {
            let transaction = Transaction { writes: decide(&records), ..Transaction::default() };
            records.apply(records.applied() + 1, &transaction);
            (transaction.writes.len(), places::all(&records).join(" "))
        };

        commit(&|records| vec![Base::first(records, "s3://a/", "m".into()).write()]);
        assert_eq!(commit(&|records| close_others(records, "s3://a/", None)), (0, String::new()));
        assert_eq!(commit(&|records| close_others(records, "s3://b", None)), (1, "s3://a".into()));
        assert_eq!(commit(&|records| close_others(records, "s3://b", None)), (0, "s3://a".into()));
        assert_eq!(commit(&|records| close_others(records, "s3://a", None)), (1, String::new()));
    }
}
