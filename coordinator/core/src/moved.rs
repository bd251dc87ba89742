//! Makes addresses follow the store, when a cluster is restored to another one.
//!
//! An address in the store means a key there. Records have it in full, as programs read it, and as all releases have written
//! it. So a restore rewrites the live records, and notes the move in each segment of the archive, whose records are rewritten
//! when they are read. Every text is looked at, whatever its key is, so that no new field is forgotten.

use std::cmp::Reverse;

use api::records::Record;
use api::spec::buckets::bucket_and_key;
use serde_json::{Value, json};

use crate::kinds::team::{self, OWN_BUCKET, Roles, RolesSpec, places};
use crate::kinds::trigger::Trigger;
use crate::kinds::{self, Kind, RecordOf};
pub use crate::records::Move;
use crate::records::{HEAD, Head, KIND_ARCHIVE, Records};
use crate::transaction::{RecordKey, Transaction, Write};

/// The members with what users have written for people.
const NOTES: [&str; 2] = ["description", "tags"];
/// What can stand before and after an address in a longer text, besides spaces.
const BEFORE: &str = "\"'`=:,;([{<>|";
const AFTER: &str = "/\"'`\\:,;)]}<>|";

/// The folder in a store with the files for which users name no place.
pub fn files_key(store: &str) -> &'static str {
    if store.starts_with("file://") { "buckets/cohort" } else { "files" }
}

/// The address under which users know that folder.
fn files_uri(store: &str) -> String {
    if store.starts_with("s3://") { format!("{store}/files") } else { format!("s3://{OWN_BUCKET}") }
}

/// Replaces the beginnings of addresses.
#[derive(Debug)]
pub struct Mover {
    /// What is found and what it becomes, the longest first.
    rules: Vec<(String, String)>,
    /// The former folder of the buckets, if the new store has none.
    buckets: Option<String>,
}

impl Move {
    /// `None`: it is the same store.
    pub fn between(from: &str, to: &str) -> Option<Self> {
        let [from, to] = [from, to].map(|uri| uri.trim_end_matches('/').to_owned());
        (!from.is_empty() && from != to).then_some(Self { from, to })
    }

    /// The former store, unless its address now means the files of the projects.
    fn closed(&self) -> Option<&str> {
        Some(self.from.as_str()).filter(|from| places::below(from, &files_uri(&self.to)).is_none())
    }

    /// What carries it out.
    pub fn mover(&self) -> Mover {
        let Self { from, to } = self;
        let built_in = format!("s3://{OWN_BUCKET}/built-in");
        let mut rules = vec![
            (from.clone(), to.clone()),
            (files_uri(from), files_uri(to)),
            // These stay, also if a shorter rule fits them.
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
    /// A text with the new addresses. They can be anywhere in it, as in `--data=s3://…`.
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
                        && self.buckets.as_ref().is_some_and(|it| one.as_str() == Some(it.as_str()));
                    let is_note = NOTES.contains(&key.as_str());
                    let one = if is_note { one.clone() } else { self.value(one) };
                    (!is_gone).then(|| (self.text(key), one))
                };
                Value::Object(members.iter().filter_map(member).collect())
            }
            other => other.clone(),
        }
    }

    /// A document of JSON with the new addresses. `None`: it stays as it is.
    pub fn document(&self, json: &[u8]) -> Option<Vec<u8>> {
        let former: Value = serde_json::from_slice(json).ok()?;
        let moved = self.value(&former);
        (moved != former).then(|| moved.to_string().into_bytes())
    }

    /// The same for a record. Those of rights name places of the hosts, and those without a kind name only keys.
    pub fn record(&self, kind: &str, json: &[u8]) -> Option<Vec<u8>> {
        kinds::named(kind).filter(|_| !team::has_kind(kind))?;
        self.document(json)
    }
}

/// A trigger knows objects by their keys, so it would take all for new if these have changed. It begins again with those
/// that are there. `None`: it need not.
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

/// The record of the roles, with these places closed, too.
fn closing(records: &Records, closed: &[&str], store: Option<&str>) -> Option<Write> {
    let mut roles: RecordOf<Roles> = match records.read(Roles::NAME, Roles::ID).ok()? {
        Some((_, roles)) => roles,
        None => {
            let (id, name) = (Roles::ID.to_owned(), Roles::ID.parse().ok()?);
            Record { revision: 1, ..Record::of(id, name, RolesSpec::default(), String::new()) }
        }
    };
    closed.iter().for_each(|uri| places::close(roles.spec.closed.get_or_insert_default(), uri));
    if let Some(store) = store {
        store.clone_into(&mut roles.status);
    }
    let json = json!(roles).to_string().into_bytes();
    Some(Write::Put { key: RecordKey::new(Roles::NAME, Roles::ID), json })
}

/// If `store.uri` was changed without a restore: the former store, and the write that closes it. Addresses stay, because
/// the change may be a mistake.
pub fn left_behind(records: &Records, store: &str) -> Option<(String, Write)> {
    let moved = Move::between(&team::read::<Roles>(records, Roles::ID)?.status, store)?;
    let write = closing(records, &Vec::from_iter(moved.closed()), Some(&moved.to))?;
    Some((moved.from, write))
}

/// Brings the records of a backup to their new store, and closes the former one and the place of the `backup`. Returns the
/// triggers that begin again.
pub fn restore(records: &mut Records, moved: Option<&Move>, backup: Option<&str>) -> Vec<String> {
    let (mut writes, mut restarted, mut closed) = (Vec::new(), Vec::new(), Vec::from_iter(backup));
    if let Some(moved) = moved {
        let mover = moved.mover();
        for (key, found) in records.entries() {
            let Some(mut json) = mover.record(&key.kind, &found.json) else { continue };
            if key.kind == Trigger::NAME
                && let Some(again) = restart_trigger(&found.json, &json)
            {
                json = again;
                restarted.push(key.id.clone());
            }
            writes.push(Write::Put { key: key.clone(), json });
        }
        let mut head = Head::clone(records.head());
        if !head.segments.is_empty() {
            head.segments.iter_mut().for_each(|segment| segment.moves.push(moved.clone()));
            let json = json!(head).to_string().into_bytes();
            writes.push(Write::Put { key: RecordKey::new(KIND_ARCHIVE, HEAD), json });
        }
        closed.extend(moved.closed());
    }
    if moved.is_some() || !closed.is_empty() {
        writes.extend(closing(records, &closed, moved.map(|it| it.to.as_str())));
    }
    records.apply(records.applied() + 1, &Transaction { writes, ..Transaction::default() });
    restarted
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
            let (mover, expected) = (mover(from, to), if expected.is_empty() { text } else { expected });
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
        let put = |kind: &str, id: &str, document: Value| Write::Put {
            key: RecordKey::new(kind, id),
            json: document.to_string().into_bytes(),
        };
        let (nonce, mark, moves) = Default::default();
        let segments = vec![Segment { last: 1, nonce, mark, bytes: 0, deleted_ms: None, moves }];
        let selection = json!({ "rule": "prefix", "buckets": "/a/buckets" });
        let command = json!({ "tags": { "was": "s3://cohort/x" }, "spec": ["s3://cohort/x", selection] });
        let objects = json!({ "objects": { "uri": "s3://cohort/in/", "existing": true } });
        let writes = vec![
            put(KIND_ARCHIVE, HEAD, json!(Head { segments, ..Head::default() })),
            put("command", "c", command),
            put("trigger", "t", json!({ "spec": { "source": objects }, "status": { "seen": "k" } })),
        ];
        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });

        let moved = Move::between("file:///a", "s3://b/c").expect("two stores");
        assert_eq!(restore(&mut records, Some(&moved), Some("gs://kept/monday/")), ["t"]);
        let read = |kind, id| records.read::<Value>(kind, id).expect("JSON").expect("a record").1;
        let spec = json!(["s3://b/c/files/x", { "rule": "prefix" }]);
        assert_eq!(read("command", "c"), json!({ "tags": { "was": "s3://cohort/x" }, "spec": spec }));
        let objects = json!({ "objects": { "uri": "s3://b/c/files/in/", "existing": false } });
        let trigger = json!({ "spec": { "source": objects }, "status": { "seen": null } });
        assert_eq!(read("trigger", "t"), trigger);
        assert_eq!(records.head().segments[0].moves, [moved]);
        assert_eq!(places::all(&records), ["gs://kept/monday", "file:///a"]);
        assert!(!team::are_on(&records));

        assert!(left_behind(&records, "s3://b/c/").is_none());
        let (former, write) = left_behind(&records, "s3://d").expect("another store");
        records.apply(9, &Transaction { writes: vec![write], ..Transaction::default() });
        assert_eq!((former.as_str(), places::all(&records).last()), ("s3://b/c", Some(&former)));
        assert!(left_behind(&records, "s3://d").is_none());
    }
}
