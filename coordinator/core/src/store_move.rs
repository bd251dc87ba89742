//! Rewrites the URIs in records when a cluster is restored to another store, or its store is moved
//! by hand.
//!
//! Records hold absolute store URIs, because programs expect them and all releases have written
//! them. [`StoreBase`] says which store the URIs refer to. After a move, live records are rewritten
//! immediately. Archive segments only note the move, and their records are rewritten on read. Every
//! string is examined regardless of its key, so that no new field is missed.
//!
//! The previous store is then *closed*, meaning that no project may access it.

use std::cmp::Reverse;

use api::records::Record;
use api::spec::buckets::bucket_and_key;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::kinds::team::{
    self, BUILT_IN_BUCKET, ClosedLocations, ClosedLocationsSpec, Roles, closed_locations,
};
use crate::kinds::trigger::Trigger;
use crate::kinds::{self, Kind};
pub use crate::records::StoreMove;
use crate::records::{ARCHIVE_HEAD_ID, ArchiveHead, KIND_ARCHIVE, Records};
use crate::transaction::{RecordKey, RecordWrite, Transaction};

/// Fields that hold users' free-form text, which is never rewritten.
const FREE_TEXT_FIELDS: [&str; 2] = ["description", "tags"];
/// The characters, besides whitespace, that can precede and follow a URI in a longer string.
const URI_START_DELIMITERS: &str = "\"'`=:,;([{<>|";
const URI_END_DELIMITERS: &str = "/\"'`\\:,;)]}<>|";

/// The single record that names the store that all other records' URIs refer to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreBase {
    /// The store's URI, without a trailing slash.
    pub uri: String,
    /// A random name. The store has an object with this name, which distinguishes a copy of the
    /// store from a mistaken `store.uri`.
    #[serde(rename = "mark")]
    pub marker: String,
}

impl StoreBase {
    const KIND: &str = "store";
    const ID: &str = "base";

    /// Reads the record. Returns `None` if no leader of this release has written it yet.
    pub fn from_records(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(Self::KIND, Self::ID)?.json).ok()
    }

    /// Creates the record for a cluster that has none. Earlier releases recorded their store only
    /// in the roles record.
    pub fn initial(records: &Records, store: &str, marker: String) -> Self {
        let recorded_store = Some(team::store_uri(records)).filter(|it| !it.is_empty());
        Self {
            uri: recorded_store.unwrap_or_else(|| store.trim_end_matches('/').to_owned()),
            marker,
        }
    }

    /// Returns the store key of the marker object.
    pub fn marker_key(&self) -> String {
        format!("clusters/{}", self.marker)
    }

    /// Returns the write that stores this record.
    pub fn to_write(&self) -> RecordWrite {
        put_record(Self::KIND, Self::ID, self)
    }
}

fn put_record(kind: &str, id: &str, record: &impl Serialize) -> RecordWrite {
    RecordWrite::Put { key: RecordKey::new(kind, id), json: json!(record).to_string().into_bytes() }
}

/// Returns the store folder for files whose location users do not specify.
pub fn files_key(store: &str) -> &'static str {
    if store.starts_with("file://") { "buckets/cohort" } else { "files" }
}

/// Returns the default URI of one of a project's folders, such as `capture`.
pub(crate) fn default_folder_uri(store: &str, project: &str, folder: &str) -> String {
    format!("{}/{}", files_uri(store), api::records::project_folder(project, folder))
}

/// Returns the URI by which users know the [`files_key`] folder.
fn files_uri(store: &str) -> String {
    if store.starts_with("s3://") {
        format!("{store}/files")
    } else {
        format!("s3://{BUILT_IN_BUCKET}")
    }
}

/// Replaces URI prefixes.
#[derive(Debug)]
pub struct UriRewriter {
    /// `(prefix, replacement)` pairs, longest prefix first.
    rules: Vec<(String, String)>,
    /// The old store's bucket folder, if the new store has none.
    obsolete_buckets_dir: Option<String>,
}

impl StoreMove {
    /// Creates a move, or returns `None` if both URIs name the same store.
    pub fn between(from: &str, to: &str) -> Option<Self> {
        let [from, to] = [from, to].map(|uri| uri.trim_end_matches('/').to_owned());
        (!from.is_empty() && from != to).then_some(Self { from, to })
    }

    /// Builds the rewriter that carries out this move.
    pub fn rewriter(&self) -> UriRewriter {
        let Self { from, to } = self;
        let built_in = format!("s3://{BUILT_IN_BUCKET}/built-in");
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

        let [old_path, new_path] = [from, to].map(|uri| uri.strip_prefix("file://"));
        if let (Some(old_path), Some(new_path)) = (old_path, new_path) {
            rules.extend([
                (old_path.to_owned(), new_path.to_owned()),
                (new_path.to_owned(), new_path.to_owned()),
            ]);
        }

        rules.retain(|(prefix, _)| !prefix.is_empty());
        rules.sort_by_key(|(prefix, _)| Reverse(prefix.len()));
        let obsolete_buckets_dir =
            old_path.filter(|_| new_path.is_none()).map(|path| format!("{path}/buckets"));
        UriRewriter { rules, obsolete_buckets_dir }
    }
}

impl UriRewriter {
    /// Rewrites the URIs in a string. They can appear anywhere in it, as in `--data=s3://…`.
    fn rewrite_string(&self, text: &str) -> String {
        if !self.rules.iter().any(|(prefix, _)| text.contains(prefix.as_str())) {
            return text.to_owned();
        }

        let mut rewritten = String::new();
        let mut rest = text;
        let mut at_uri_boundary = true;
        while let Some(next_char) = rest.chars().next() {
            let matches_here = |(prefix, _): &&(String, String)| {
                let next = rest.strip_prefix(prefix.as_str()).map(|after| after.chars().next());
                next.is_some_and(|it| {
                    it.is_none_or(|it| it.is_whitespace() || URI_END_DELIMITERS.contains(it))
                })
            };
            let rule = if at_uri_boundary { self.rules.iter().find(matches_here) } else { None };
            match rule {
                Some((prefix, replacement)) => {
                    rewritten.push_str(replacement);
                    rest = &rest[prefix.len()..];
                    at_uri_boundary = false;
                }
                None => {
                    rewritten.push(next_char);
                    rest = &rest[next_char.len_utf8()..];
                    at_uri_boundary =
                        next_char.is_whitespace() || URI_START_DELIMITERS.contains(next_char);
                }
            }
        }
        rewritten
    }

    fn rewrite_value(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => self.rewrite_string(text).into(),
            Value::Array(items) => items.iter().map(|item| self.rewrite_value(item)).collect(),
            Value::Object(fields) => {
                let rewrite_field = |(key, item): (&String, &Value)| {
                    let is_obsolete = key == "buckets"
                        && self
                            .obsolete_buckets_dir
                            .as_ref()
                            .is_some_and(|it| item.as_str() == Some(it.as_str()));
                    let is_free_text = FREE_TEXT_FIELDS.contains(&key.as_str());
                    let item = if is_free_text { item.clone() } else { self.rewrite_value(item) };
                    (!is_obsolete).then(|| (self.rewrite_string(key), item))
                };
                Value::Object(fields.iter().filter_map(rewrite_field).collect())
            }
            other => other.clone(),
        }
    }

    /// Rewrites the URIs in a JSON document. Returns `None` if nothing changes.
    pub fn rewrite_document(&self, json: &[u8]) -> Option<Vec<u8>> {
        let original: Value = serde_json::from_slice(json).ok()?;
        let rewritten = self.rewrite_value(&original);
        (rewritten != original).then(|| rewritten.to_string().into_bytes())
    }

    /// Rewrites a record. Skips access-control records, which name locations on hosts, and records
    /// without a registered kind, which hold only store-relative keys.
    pub fn rewrite_record(&self, kind: &str, json: &[u8]) -> Option<Vec<u8>> {
        kinds::by_name(kind).filter(|_| !team::is_access_control_kind(kind))?;
        self.rewrite_document(json)
    }
}

/// Resets a trigger whose watched object keys changed, since it would otherwise treat all objects
/// as new. Returns `None` if no reset is needed.
fn reset_trigger(original: &[u8], rewritten: &[u8]) -> Option<Vec<u8>> {
    let watched_key = |record: &Value| {
        let uri = record["spec"]["source"]["objects"]["uri"].as_str()?;
        bucket_and_key(uri).map(|(_, key)| key.to_owned())
    };

    let original: Value = serde_json::from_slice(original).ok()?;
    let mut rewritten: Value = serde_json::from_slice(rewritten).ok()?;
    if watched_key(&original) == watched_key(&rewritten) || original["status"]["seen"].is_null() {
        return None;
    }

    rewritten["status"]["seen"] = Value::Null;
    rewritten["spec"]["source"]["objects"]["existing"] = json!(false);
    Some(rewritten.to_string().into_bytes())
}

/// Returns the writes that leave `store` as the only open store. They close `extra_location` and
/// any other store that the records name.
pub fn close_other_stores(
    records: &Records,
    store: &str,
    extra_location: Option<&str>,
) -> Vec<RecordWrite> {
    let store = store.trim_end_matches('/');
    let mut record =
        team::read::<ClosedLocations>(records, ClosedLocations::ID).unwrap_or_else(|| {
            let name = ClosedLocations::ID.parse().expect("a plain word");
            Record::from_parts(
                ClosedLocations::ID.to_owned(),
                name,
                ClosedLocationsSpec::default(),
                (),
            )
        });

    let closed_locations = &mut record.spec.closed;
    let recorded_store = team::store_uri(records);
    let previously_closed = closed_locations.clone();
    let base_uri =
        StoreBase::from_records(records).map(|base_uri| base_uri.uri).unwrap_or_default();
    for uri in [extra_location.unwrap_or_default(), base_uri.as_str(), recorded_store.as_str()] {
        // A previous store's URI may now point to the projects' files, which must stay open.
        if !uri.is_empty()
            && uri != store
            && closed_locations::relative_to(uri, &files_uri(store)).is_none()
        {
            closed_locations::close(closed_locations, uri);
        }
    }
    closed_locations.retain(|location| *location != closed_locations::normalize_uri(store));

    let mut writes = Vec::new();
    if *closed_locations != previously_closed {
        record.revision += 1;
        writes.push(put_record(ClosedLocations::NAME, ClosedLocations::ID, &record));
    }
    if let Some(mut roles) =
        team::read::<Roles>(records, Roles::ID).filter(|_| recorded_store != store)
    {
        // The status of the roles record is the store's URI.
        store.clone_into(&mut roles.status);
        writes.push(put_record(Roles::NAME, Roles::ID, &roles));
    }
    writes
}

/// The changes that bring the records to a new store.
#[derive(Debug, Default)]
pub struct StoreMovePlan {
    /// The transactions, in order. Until the last one is committed, a leader can start over.
    pub transactions: Vec<Transaction>,
    /// Warnings to show to users.
    pub warnings: Vec<String>,
}

/// Plans how to rewrite the records for the new store and close the old one.
pub fn plan_store_move(records: &Records, store_move: &StoreMove) -> StoreMovePlan {
    let mut plan = StoreMovePlan::default();
    let rewriter = store_move.rewriter();
    let transaction = |writes| Transaction { writes, ..Transaction::default() };
    for (key, stored_record) in records.entries() {
        let Some(mut json) = rewriter.rewrite_record(&key.kind, &stored_record.json) else {
            continue;
        };
        if key.kind == Trigger::NAME
            && let Some(reset_json) = reset_trigger(&stored_record.json, &json)
        {
            json = reset_json;
            plan.warnings.push(format!(
                "the objects that trigger `{}` waits for have moved with the store, so it only \
                 sees objects that arrive from now on: start its run manually for any that it had \
                 not seen yet",
                key.id
            ));
        }
        plan.transactions.push(transaction(vec![RecordWrite::Put { key: key.clone(), json }]));
    }

    let mut final_writes = close_other_stores(records, &store_move.to, Some(&store_move.from));
    let mut head = ArchiveHead::clone(records.archive_head());
    if !head.segments.is_empty() {
        head.segments.iter_mut().for_each(|segment| segment.moves.push(store_move.clone()));
        head.move_count += 1;
        final_writes.push(put_record(KIND_ARCHIVE, ARCHIVE_HEAD_ID, &head));
    }
    final_writes.extend(
        StoreBase::from_records(records)
            .map(|base| StoreBase { uri: store_move.to.clone(), ..base }.to_write()),
    );
    plan.transactions.push(transaction(final_writes));
    plan
}

/// Applies `moves` directly to a backup's records, which are in no log yet, and closes the `backup`
/// location too. Returns the warnings.
pub fn apply_moves_to_backup(
    records: &mut Records,
    store: &str,
    moves: &[StoreMove],
    backup: Option<&str>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let apply = |records: &mut Records, writes: Vec<RecordWrite>| {
        records
            .apply(records.applied_index() + 1, &Transaction { writes, ..Transaction::default() });
    };

    for store_move in moves {
        let plan = plan_store_move(records, store_move);
        warnings.extend(plan.warnings);
        apply(records, plan.transactions.into_iter().flat_map(|it| it.writes).collect());
    }

    let writes = close_other_stores(records, store, backup);
    apply(records, writes);
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::ArchiveSegment;

    fn rewriter(from: &str, to: &str) -> UriRewriter {
        StoreMove::between(from, to).expect("two stores").rewriter()
    }

    #[test]
    fn only_uris_in_the_previous_store_change() {
        // An empty `expected` means that the text is unchanged.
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
            let rewriter = rewriter(from, to);
            let expected = if expected.is_empty() { text } else { expected };
            assert_eq!(rewriter.rewrite_string(text), expected, "from {from} to {to}");
            // Rewriting must be idempotent, because each coordinator's restore rewrites the same
            // pending requests in the store.
            assert_eq!(rewriter.rewrite_string(expected), expected, "again from {from} to {to}");
        }
        assert_eq!(StoreMove::between("s3://a/c/", "s3://a/c"), None);
    }

    #[test]
    fn moving_and_moving_back_preserves_every_string() {
        let forward = rewriter("s3://a/c", "s3://b");
        let backward = rewriter("s3://b", "s3://a/c");
        let parts = ["s3://a/c", "s3://a", "/", "c", " ", "=", "\"", "é", "\\", "files"];
        for combination in 0..10_000_usize {
            // Each of the four decimal digits selects one part.
            let text: String =
                [1, 10, 100, 1_000].map(|unit| parts[combination / unit % 10]).concat();
            assert_eq!(backward.rewrite_string(&forward.rewrite_string(&text)), text);
        }
    }

    #[test]
    fn restore_rewrites_live_and_archived_records_and_closes_old_locations() {
        let segments = vec![ArchiveSegment {
            last_batch: 1,
            nonce: Default::default(),
            origin_nonce: Default::default(),
            bytes: 0,
            oldest_tombstone_ms: None,
            moves: Default::default(),
        }];
        let selection = json!({ "rule": "prefix", "buckets": "/a/buckets" });
        let command =
            json!({ "tags": { "was": "s3://cohort/x" }, "spec": ["s3://cohort/x", selection] });
        let objects = json!({ "objects": { "uri": "s3://cohort/in/", "existing": true } });
        let writes = vec![
            put_record(
                KIND_ARCHIVE,
                ARCHIVE_HEAD_ID,
                &ArchiveHead { segments, ..ArchiveHead::default() },
            ),
            StoreBase { uri: "file:///a".into(), marker: "m".into() }.to_write(),
            put_record("command", "c", &command),
            put_record(
                "trigger",
                "t",
                &json!({ "spec": { "source": objects }, "status": { "seen": "k" } }),
            ),
        ];
        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });

        let store_move = StoreMove::between("file:///a", "s3://b/c").expect("two stores");
        let moves = [store_move];
        let warnings =
            apply_moves_to_backup(&mut records, "s3://b/c", &moves, Some("gs://kept/monday/"));
        assert!(
            matches!(&warnings[..], [warning] if warning.contains("trigger `t`")),
            "{warnings:?}"
        );

        let read = |kind, id| records.read::<Value>(kind, id).expect("JSON").expect("a record").1;
        let spec = json!(["s3://b/c/files/x", { "rule": "prefix" }]);
        assert_eq!(
            read("command", "c"),
            json!({ "tags": { "was": "s3://cohort/x" }, "spec": spec })
        );
        let objects = json!({ "objects": { "uri": "s3://b/c/files/in/", "existing": false } });
        let trigger = json!({ "spec": { "source": objects }, "status": { "seen": null } });
        assert_eq!(read("trigger", "t"), trigger);

        assert_eq!(
            (&records.archive_head().segments[0].moves[..], records.archive_head().move_count),
            (&moves[..], 1)
        );
        assert_eq!(closed_locations::list(&records), ["file:///a", "gs://kept/monday"]);
        assert_eq!(
            StoreBase::from_records(&records),
            Some(StoreBase { uri: "s3://b/c".into(), marker: "m".into() })
        );
        // No roles record may be written. An earlier release that cannot parse the record would
        // assume that roles are enabled.
        assert_eq!(records.count(Roles::NAME), 0);
    }

    #[test]
    fn correcting_a_wrong_store_uri_reopens_the_original_store() {
        let mut records = Records::default();
        // Returns the number of writes and the closed locations afterwards.
        let mut commit = |decide: &dyn Fn(&Records) -> Vec<RecordWrite>| {
            let transaction = Transaction { writes: decide(&records), ..Transaction::default() };
            records.apply(records.applied_index() + 1, &transaction);
            (transaction.writes.len(), closed_locations::list(&records).join(" "))
        };

        commit(&|records| vec![StoreBase::initial(records, "s3://a/", "m".into()).to_write()]);
        assert_eq!(
            commit(&|records| close_other_stores(records, "s3://a/", None)),
            (0, String::new())
        );
        assert_eq!(
            commit(&|records| close_other_stores(records, "s3://b", None)),
            (1, "s3://a".into())
        );
        assert_eq!(
            commit(&|records| close_other_stores(records, "s3://b", None)),
            (0, "s3://a".into())
        );
        assert_eq!(
            commit(&|records| close_other_stores(records, "s3://a", None)),
            (1, String::new())
        );
    }
}
