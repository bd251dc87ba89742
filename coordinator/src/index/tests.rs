//! Compares index queries with a naive filter and sort, and tests recovery from a damaged index
//! file.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query, QueryPage};
use coordinator_core::filter::{self, FieldFilter};
use coordinator_core::{RecordKey, RecordWrite, Records, Transaction, VersionedRecord};
use serde_json::{Value, json};

use super::archived::ArchiveIndex;
use super::lists::{IndexSnapshot, LiveIndex};
use super::query::ValidatedQuery;

struct TestRng(u64);

impl TestRng {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

/// The fields under test, with their possible values. An empty value means that the record lacks
/// the field.
const FIELDS: &[(&str, &[&str])] = &[
    ("state", &["running", "failed", "succeeded", "succeeded"]),
    ("name", &["a", "a-2", "a-10", "b-9"]),
    ("created", &["1000000000001", "1000000000002", "1000000000003", "1000000000500"]),
    ("ended", &["", "1000000000007", "1000000000008", "1000000000090"]),
    ("tags.v", &["", "1.1", "1.10", "2", "10", "x", "x'); DROP TABLE cells; --", "%"]),
    ("metrics.loss", &["", "", "-inf", "-1", "0.25", "0.5", "3", "inf", "NaN"]),
    ("hyperparameters.lr", &["", "1e-3", "0.001", "0.01", "2", "10", "auto", "nan"]),
];

/// The reference model of a record: its field values by name.
type ModelRecord = BTreeMap<&'static str, String>;

fn random_record(rng: &mut TestRng, key: &RecordKey) -> ModelRecord {
    let mut model: ModelRecord =
        FIELDS.iter().map(|(field, choices)| (*field, rng.pick(choices).to_owned())).collect();
    model.retain(|field, text| {
        !text.is_empty() && (key.kind == "command" || *field != "hyperparameters.lr")
    });
    model.extend([("kind", key.kind.clone()), ("id", key.id.clone())]);
    model
}

fn to_document(model: &ModelRecord) -> Vec<u8> {
    let number = |field| model.get(field).map(|text| text.parse::<u64>().expect("a time"));
    let single_entry_map = |field, name: &str| -> BTreeMap<_, _> {
        model.get(field).map(|it| (name.to_owned(), it)).into_iter().collect()
    };
    let loss =
        model.get("metrics.loss").map(|it| ("loss".to_owned(), it.parse().expect("a number")));
    let (metrics, not_finite) = api::metrics::split_non_finite(loss.into_iter().collect());

    let spec = match model["kind"].as_str() {
        "command" => {
            json!({ "name": "a", "argv": ["x"], "ranks": 1, "hyperparameters": single_entry_map("hyperparameters.lr", "lr") })
        }
        _ => json!({ "name": "a", "model": "m:1", "listen": "127.0.0.1:0" }),
    };
    let status = json!({
        "phase": model["state"], "submitted_ms": number("created"), "ended_ms": number("ended"),
        "metrics": metrics, "not_finite": not_finite,
    });
    let record = json!({ "id": model["id"], "name": model["name"], "tags": single_entry_map("tags.v", "v"), "spec": spec, "status": status });
    record.to_string().into_bytes()
}

/// Returns `None` when comparing a number with a string, and for NaN.
fn compare(field: &str, a: &str, b: &str) -> Option<Ordering> {
    match (a.parse::<f64>(), b.parse::<f64>()) {
        _ if field == "name" => {
            // Names sort in natural order (`a-2` before `a-10`), which is how `FIELDS` lists them.
            let index_of = |name| FIELDS[1].1.iter().position(|it| *it == name);
            Some(index_of(a).cmp(&index_of(b)))
        }
        (Ok(a), Ok(b)) => a.partial_cmp(&b),
        (Err(_), Err(_)) => Some(a.cmp(b)),
        _ => None,
    }
}

fn is_nan(text: &str) -> bool {
    text.eq_ignore_ascii_case("nan")
}

fn model_matches(
    model: &ModelRecord,
    Condition { field, operator, value, kind }: &Condition,
) -> bool {
    let actual = model.get(field.as_str());
    let compares_numerically = field.starts_with("hyper") || field.starts_with("metrics");
    let equals = |value: &Value| match (actual, value.as_str()) {
        (Some(actual), Some(text)) if compares_numerically => {
            compare(field, actual, text) == Some(Ordering::Equal)
                || (is_nan(actual) && is_nan(text))
        }
        (actual, text) => actual.map(String::as_str) == text,
    };
    let order = || compare(field, actual?, value.as_str()?);
    let is_in = || value.as_array().expect("a list").iter().any(equals);

    kind.as_ref().is_some_and(|kind| *kind != model["kind"])
        || match operator {
            Operator::Equal => equals(value),
            Operator::NotEqual => !equals(value),
            Operator::In => is_in(),
            Operator::NotIn => !is_in(),
            Operator::Less => order().is_some_and(Ordering::is_lt),
            Operator::LessOrEqual => order().is_some_and(Ordering::is_le),
            Operator::Greater => order().is_some_and(Ordering::is_gt),
            Operator::GreaterOrEqual => order().is_some_and(Ordering::is_ge),
            Operator::Contains => {
                actual.is_some_and(|actual| actual.contains(value.as_str().expect("a text")))
            }
        }
}

fn random_condition(rng: &mut TestRng) -> Condition {
    use Operator::*;
    let (field, choices) = rng.pick(FIELDS);
    let random_value = |rng: &mut TestRng| {
        std::iter::repeat_with(|| rng.pick(choices)).find(|it| !it.is_empty()).expect("a value")
    };

    let operators =
        [Equal, Equal, NotEqual, In, NotIn, Less, LessOrEqual, Greater, GreaterOrEqual, Contains];
    let (operator, value) = match (rng.pick(&operators), random_value(rng)) {
        (operator @ (Equal | NotEqual), _) if rng.below(4) == 0 => (operator, Value::Null),
        (operator @ (In | NotIn), first) => (operator, json!([first, random_value(rng)])),
        (Contains, text) if ["name", "tags.v"].contains(&field) => (Contains, text[..1].into()),
        (operator, text) if operator == Contains || is_nan(text) => (Equal, text.into()),
        (operator, text) => (operator, text.into()),
    };
    let kind = (rng.below(8) == 0).then(|| "command".to_owned());
    Condition { kind, ..Condition::new(field, operator, value) }
}

fn expected_keys(models: &BTreeMap<RecordKey, ModelRecord>, query: &Query) -> Vec<RecordKey> {
    let is_listed = |it: &&ModelRecord| {
        query.kinds.contains(&it["kind"])
            && query.filter.iter().all(|condition| model_matches(it, condition))
    };
    let mut results: Vec<&ModelRecord> = models.values().filter(is_listed).collect();

    let field = query.order.as_deref().unwrap_or("created");
    results.sort_by(|a, b| {
        let [first, second] = [a, b].map(|it| it.get(field).filter(|text| !is_nan(text)));
        let is_text = |text: &String| text.parse::<f64>().is_err();
        let by_value = first.zip(second).map_or(Ordering::Equal, |(a, b)| {
            compare(field, a, b).unwrap_or_else(|| is_text(a).cmp(&is_text(b)))
        });
        let tie_breaker = |it: &ModelRecord| {
            (it["created"].parse::<u64>().ok(), it["id"].clone(), it["kind"].clone())
        };
        let order = by_value.then(tie_breaker(a).cmp(&tie_breaker(b)));
        first.is_none().cmp(&second.is_none()).then(if query.descending {
            order.reverse()
        } else {
            order
        })
    });

    results.into_iter().map(|it| RecordKey::new(&it["kind"], &it["id"])).collect()
}

/// A coordinator's records and index, for the cluster id `c`.
struct TestNode {
    records: Records,
    live: LiveIndex,
    archived: ArchiveIndex,
    folder: tempfile::TempDir,
}

impl TestNode {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let archived = ArchiveIndex::open(folder.path(), "c").expect("opens");
        Self {
            records: Records::default(),
            live: LiveIndex::new().expect("opens"),
            archived,
            folder,
        }
    }

    /// Writes or deletes a record, either in Raft or as if it had since been archived.
    fn write(&mut self, key: &RecordKey, json: Option<Vec<u8>>, is_archived: bool) {
        let version = self.records.applied_index() + 1;
        let position = self.archived.position();
        let write = match is_archived {
            true => {
                let record = json.map(|json| VersionedRecord { version, json: json.into() });
                self.archived.load(position, position + 1, [(key.clone(), record)]).expect("loads");
                RecordWrite::Evict { key: key.clone() }
            }
            // Empty content makes a tombstone.
            false => RecordWrite::Put { key: key.clone(), json: json.unwrap_or_default() },
        };
        self.records.apply(version, &Transaction { writes: vec![write], ..Transaction::default() });
    }

    fn page(&mut self, query: &Query) -> Result<QueryPage<Value>, String> {
        let query = ValidatedQuery::new(query, "c")?;
        if self.live.applied_index != Some(self.records.applied_index()) {
            self.live.update(&self.records, None).expect("follows");
        }

        let records = &self.records;
        let live = &self.live;
        let json = self
            .archived
            .read_snapshot(0, |archived| IndexSnapshot { records, live, archived }.page(&query));
        Ok(serde_json::from_slice(&json.expect("reads")?).expect("a page"))
    }
}

#[test]
fn pages_match_a_naive_filter_and_sort_on_any_coordinator() {
    check_pages(60);
}

#[test]
fn pages_match_a_naive_filter_and_sort_in_more_rounds() {
    check_pages(120);
}

fn check_counts(node: &mut TestNode, models: &BTreeMap<RecordKey, ModelRecord>) {
    let mut expected = BTreeMap::new();
    for (key, model) in models {
        *expected.entry((key.kind.as_str(), model["state"].clone())).or_default() += 1;
    }

    node.live.update(&node.records, None).expect("follows");
    let records = &node.records;
    let live = &node.live;
    let counts = node
        .archived
        .read_snapshot(0, |archived| IndexSnapshot { records, live, archived }.counts());
    let counts =
        counts.expect("reads").into_iter().map(|(kind, state, count)| ((kind, state), count));
    assert_eq!(BTreeMap::from_iter(counts), expected);
}

fn check_pages(queries_per_round: u32) {
    let mut rng = TestRng(1);
    let mut nodes = [TestNode::new(), TestNode::new()];
    let mut models = BTreeMap::new();
    let mut total_listed = 0;
    for _ in 0..5 {
        for _ in 0..70 {
            let key = RecordKey::new(
                rng.pick(&["command", "command", "replicas"]),
                format!("r{}", rng.below(70)),
            );
            let model = (rng.below(6) > 0).then(|| random_record(&mut rng, &key));
            // The same record may be live on one node and archived on the other.
            let has_ended = model.as_ref().is_none_or(|it| it.contains_key("ended"));
            for node in &mut nodes {
                node.write(&key, model.as_ref().map(to_document), has_ended && rng.below(3) > 0);
            }
            models.remove(&key);
            models.extend(model.map(|model| (key, model)));
        }

        nodes.iter_mut().for_each(|node| check_counts(node, &models));
        for _ in 0..queries_per_round {
            let mut query = Query {
                kinds: rng
                    .pick(&[&["command"][..], &["replicas", "command"]])
                    .iter()
                    .map(|it| (*it).into())
                    .collect(),
                filter: (0..rng.below(4)).map(|_| random_condition(&mut rng)).collect(),
                order: (rng.below(5) > 0).then(|| rng.pick(FIELDS).0.to_owned()),
                descending: rng.below(2) == 0,
                ..Query::default()
            };

            let mut results = Vec::new();
            loop {
                query.limit = Some(rng.pick(&[1, 2, 5, 30]));
                let page = nodes[rng.below(2)].page(&query).expect("a right query");
                assert!(
                    page.cursor.is_none() || Some(page.records.len() as u32) == query.limit,
                    "{query:?}"
                );
                assert!(query.cursor.is_none() || !page.records.is_empty(), "{query:?}");
                results.extend(
                    page.records.iter().map(|it| {
                        RecordKey::new(&it.kind, it.record["id"].as_str().expect("an id"))
                    }),
                );
                query.cursor = page.cursor;
                if query.cursor.is_none() || results.len() > models.len() {
                    break;
                }
            }

            assert_eq!(results, expected_keys(&models, &query), "{query:?}");
            for (key, model) in models.iter().filter(|(key, _)| query.kinds.contains(&key.kind)) {
                let cells = filter::record_cells(key, &to_document(model)).expect("a record");
                let matches = |condition: &Condition| {
                    condition.kind.as_ref().is_some_and(|kind| *kind != key.kind)
                        || FieldFilter::new(condition)
                            .expect("right")
                            .matches(cells.get(&condition.field))
                };
                assert_eq!(
                    query.filter.iter().all(matches),
                    results.contains(key),
                    "{key} {query:?}"
                );
            }
            total_listed += results.len();
        }
    }
    assert!(total_listed > 4_000, "most lists were empty: {total_listed}");
}

/// Returns a node with 20 archived records, and a query for pages of three.
fn populated_node() -> (TestNode, Query) {
    let mut node = TestNode::new();
    let mut rng = TestRng(2);
    for number in 0..20 {
        let key = RecordKey::new("command", format!("r{number}"));
        node.write(&key, Some(to_document(&random_record(&mut rng, &key))), true);
    }

    (
        node,
        Query {
            kinds: vec!["command".into()],
            limit: Some(3),
            validate_names: true,
            ..Query::default()
        },
    )
}

#[test]
fn a_large_batch_reads_back_and_its_deletion_leaves_nothing() {
    let mut node = TestNode::new();
    let mut rng = TestRng(4);
    // Some keys occur twice, and the later entry wins.
    let keys = (0..90).map(|number| RecordKey::new("command", format!("r{}", number % 80)));
    let batch = Vec::from_iter(keys.map(|key| (random_record(&mut rng, &key), key)));
    let record = |model| VersionedRecord { version: 1, json: to_document(model).into() };
    let entries = batch.iter().map(|(model, key)| (key.clone(), Some(record(model))));
    node.archived.load(0, 1, entries).expect("loads");

    let mut models =
        BTreeMap::from_iter(batch.iter().map(|(model, key)| (key.clone(), model.clone())));
    for (key, model) in &models {
        assert_eq!(node.archived.get(&key.kind, &key.id).expect("reads"), Some(record(model)));
    }

    let has_tags = |node: &TestNode| {
        let names = node.archived.read_snapshot(0, |db| super::table::used_fields(db, "command"));
        names.expect("reads").contains(&"tags.v".to_owned())
    };
    assert!(has_tags(&node));
    let tagged_records = models.extract_if(.., |_, model| model.contains_key("tags.v"));
    node.archived.load(1, 2, tagged_records.map(|(key, _)| (key, None))).expect("loads");
    assert!(!has_tags(&node));
    check_counts(&mut node, &models);

    node.archived.load(2, 3, models.into_keys().map(|key| (key, None))).expect("loads");
    for table in ["records", "documents", "dictionaries", "blocks", "places", "columns", "chunks"] {
        let sql = format!("SELECT count(*) FROM {table}");
        let count =
            node.archived.read_snapshot(0, |db| db.query_row(&sql, [], |it| it.get::<_, i64>(0)));
        assert_eq!(count.expect("reads"), 0, "{table}");
    }
}

#[test]
fn a_damaged_column_or_document_is_an_error_and_empties_the_index() {
    for damage in [
        "UPDATE chunks SET bytes = substr(bytes, 2)",
        "DELETE FROM chunks",
        "DELETE FROM places",
        "UPDATE documents SET bytes = substr(bytes, 1, length(bytes) - 1)",
        "UPDATE dictionaries SET bytes = zeroblob(length(bytes))",
    ] {
        let (node, query) = populated_node();
        let file = rusqlite::Connection::open(node.folder.path().join("index.sqlite"));
        file.expect("opens").execute(damage, []).expect(damage);

        let query = ValidatedQuery::new(&Query { order: Some("name".into()), ..query }, "c")
            .expect("right");
        let records = &node.records;
        let live = &node.live;
        let page = node
            .archived
            .read_snapshot(0, |archived| IndexSnapshot { records, live, archived }.page(&query));
        assert!(page.is_err() && node.archived.position() == 0, "{damage}");
    }
}

#[test]
fn durations_have_units_and_long_integers_are_exact() {
    let mut node = TestNode::new();
    let key = RecordKey::new("command", "r");
    let mut model = random_record(&mut TestRng(2), &key);
    let lr = "hyperparameters.lr";
    let long_integer = "123456789012345678904";
    let overrides = [("created", "1000000000000"), ("ended", "1000000090000"), (lr, long_integer)];
    model.extend(overrides.map(|(field, value)| (field, value.to_owned())));
    node.write(&key, Some(to_document(&model)), true);

    for (field, operator, value, count) in [
        ("duration", Operator::Greater, "30s", 1),
        ("duration", Operator::Greater, "91", 0),
        ("duration", Operator::Equal, "90", 1),
        ("duration", Operator::Equal, "1.5m", 1),
        (lr, Operator::Equal, long_integer, 1),
        (lr, Operator::Equal, "123456789012345678905", 0),
    ] {
        let filter = vec![Condition::new(field, operator, value)];
        let page = node.page(&Query { kinds: vec!["command".into()], filter, ..Query::default() });
        assert_eq!(page.expect(value).records.len(), count, "{field} {value}");
    }
}

#[test]
fn invalid_queries_get_one_line_errors() {
    let (mut node, query) = populated_node();
    let cursor = node.page(&query).expect("a page").cursor;
    let filter = |field, operator, value: &str| Query {
        filter: vec![Condition::new(field, operator, value)],
        ..query.clone()
    };

    for (invalid_query, message) in [
        (filter("stat", Operator::Equal, "failed"), "unknown field `stat`; did you mean `state`?"),
        (filter("metric.loss", Operator::Less, "1"), "did you mean `metrics.loss`?"),
        (
            filter("metrics.los", Operator::Less, "1"),
            "no command has `metrics.los`; did you mean `metrics.loss`?",
        ),
        (filter("loss", Operator::Less, "1"), "mean `metrics.loss` or `hyperparameters.loss`?"),
        (filter("params.lr", Operator::Less, "1"), "did you mean `hyperparameters.lr`?"),
        (Query { order: Some("metrics.lr".into()), ..query.clone() }, "mean `hyperparameters.lr`?"),
        (filter("duration", Operator::Less, "long"), "expected seconds, or a time such as"),
        (filter("cost", Operator::Less, "$5"), "expected a number"),
        (filter("ranks", Operator::Equal, "two"), "expected a number"),
        (filter("a\nb", Operator::Equal, "1"), "unknown field `a\\nb`"),
        (
            filter("state", Operator::Equal, "faild"),
            "unknown state `faild`; did you mean `failed`?",
        ),
        (
            filter("metrics.loss", Operator::Less, "0,5"),
            "is compared with `0,5`: expected a number",
        ),
        (filter("metrics.loss", Operator::Less, "NaN"), "only = and != find NaN"),
        (filter("created", Operator::Less, "today"), "expected a time such as"),
        (filter("created", Operator::Less, "2027"), "expected a time such as"),
        (filter("ended", Operator::Greater, "20261227"), "expected a time such as"),
        (filter("name", Operator::In, "a"), "expected a list"),
        (
            Query { kinds: vec!["jobs".into()], ..query.clone() },
            "unknown kind `jobs`; did you mean `job`?",
        ),
        (Query { cursor: Some("x".into()), ..query.clone() }, "`x` is not a cursor"),
        (
            Query { cursor: cursor.clone(), descending: true, ..query.clone() },
            "the cursor is stale",
        ),
    ] {
        let error = node.page(&invalid_query).expect_err(message);
        assert!(error.contains(message) && !error.contains('\n'), "{error}");
    }

    let other_cluster_query =
        ValidatedQuery::new(&Query { cursor, ..query.clone() }, "another cluster");
    assert!(other_cluster_query.expect_err("a foreign cursor").starts_with("the cursor is stale"));

    // All records were created at 2001-09-09T01:46:40Z. A count of 3 is a full page.
    for (operator, time, count) in [
        (Operator::Less, "2001-09-09", 0),
        (Operator::LessOrEqual, "2001-09-09", 3),
        (Operator::Equal, "2001-09-09", 3),
        (Operator::NotEqual, "2001-09-09", 0),
        (Operator::Greater, "2001-09-09", 0),
        (Operator::Equal, "2001-09-08", 0),
        (Operator::Less, "2001-09-09T01:46:41", 3),
        (Operator::Less, "2001-09-09T02:46+01:00", 0),
    ] {
        let page = node.page(&filter("created", operator, time)).expect(time);
        assert_eq!(page.records.len(), count, "{operator:?} {time}");
    }

    let ended = node.page(&filter("ended", Operator::Equal, "2001-09-09")).expect("a page");
    assert_eq!(ended.records.len(), 3);
}

#[test]
fn a_page_ends_before_it_gets_too_large() {
    let mut node = TestNode::new();
    let mut rng = TestRng(3);
    for number in 0..3 {
        let key = RecordKey::new("command", format!("r{number}"));
        let mut json = to_document(&random_record(&mut rng, &key));
        // Pad the record with 3 MiB of whitespace.
        json.splice(1..1, vec![b' '; 3 << 20]);
        node.write(&key, Some(json), false);
    }

    let mut query = Query { kinds: vec!["command".into()], ..Query::default() };
    let first = node.page(&query).expect("a page");
    query.cursor = first.cursor;
    let second = node.page(&query).expect("a page");
    assert_eq!((first.records.len(), second.records.len(), second.cursor), (2, 1, None));
}

#[test]
fn an_archived_pipeline_loses_the_retired_job_keys() {
    let pipeline = |parallel: Value| {
        let job = json!({ "name": "a", "algorithm": "linear", "parallel": parallel });
        let step =
            json!({ "name": "train", "action": { "start": { "kind": "job", "child": job } } });
        json!({ "id": "p", "name": "p", "spec": { "definition": { "steps": [step] } }, "status": {} })
    };
    let stored = pipeline(json!({ "reduction": "deterministic" })).to_string();
    let record = VersionedRecord { version: 1, json: stored.as_bytes().into() };

    let folder = tempfile::tempdir().expect("a folder");
    let archived = ArchiveIndex::open(folder.path(), "c").expect("opens");
    archived.load(0, 1, [(RecordKey::new("pipeline", "p"), Some(record))]).expect("loads");

    let loaded = archived.get("pipeline", "p").expect("reads").expect("there");
    assert_eq!(serde_json::from_slice::<Value>(&loaded.json).expect("JSON"), pipeline(json!({})));
}

#[test]
fn index_file_is_reused_unless_damaged_or_incompatible() {
    let (TestNode { archived, folder, .. }, _) = populated_node();
    assert!(archived.load(3, 30, []).is_err(), "it has accepted a gap");
    drop(archived);

    let path = folder.path().join("index.sqlite");
    let position = |id| ArchiveIndex::open(folder.path(), id).expect("opens").position();
    assert_eq!(position("c"), 20);
    let original_bytes = std::fs::read(&path).expect("the file");
    assert_eq!(position("another cluster"), 0);

    std::fs::write(&path, b"this is not a database, but it is long enough to have a header")
        .expect("written");
    assert_eq!(position("c"), 0);

    // A file from an earlier release, which may or may not have finished creating it.
    for layout in ["INSERT INTO progress VALUES ('5 c', 7)", ""] {
        let folder = tempfile::tempdir().expect("a folder");
        let tables =
            "CREATE TABLE documents (row, json); CREATE TABLE progress (layout, position);";
        let file = rusqlite::Connection::open(folder.path().join("index.sqlite"));
        file.expect("opens").execute_batch(&format!("{tables} {layout}")).expect("written");

        let record = VersionedRecord { version: 1, json: b"{}".as_slice().into() };
        let archived = ArchiveIndex::open(folder.path(), "c").expect("opens");
        archived
            .load(0, 1, [(RecordKey::new("name", "a"), Some(record))])
            .expect("it begins again");
    }

    // Damage that is only found by a later read.
    let mut damaged = original_bytes;
    let end = damaged.len();
    // Overwrite everything after the first three SQLite pages.
    damaged[3 * 16_384..end].fill(0xff);
    std::fs::write(&path, damaged).expect("written");
    let archived = ArchiveIndex::open(folder.path(), "c").expect("opens");
    assert!(archived.get("command", "r1").is_err(), "a record was taken for absent");
    assert_eq!(archived.position(), 0);
    archived.load(0, 1, []).expect("it begins again");

    // A folder that cannot be written.
    let in_memory = ArchiveIndex::open(&folder.path().join("missing"), "c").expect("opens");
    let record = VersionedRecord { version: 1, json: b"{}".as_slice().into() };
    in_memory.load(0, 1, [(RecordKey::new("name", "a"), Some(record.clone()))]).expect("loads");
    assert_eq!(in_memory.get("name", "a").expect("reads"), Some(record));
}
