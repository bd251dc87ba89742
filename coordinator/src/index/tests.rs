//! Compares index queries with a naive filter and sort, and tests recovery from a damaged index
//! file.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Page, Query};
use coordinator_core::filter::{self, Test};
use coordinator_core::{RecordKey, Records, Transaction, Versioned, Write};
use serde_json::{Value, json};

use super::archived::Archived;
use super::lists::{Live, Sources};
use super::query::Checked;

struct Dice(u64);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % end
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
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
type Plain = BTreeMap<&'static str, String>;

fn generate(dice: &mut Dice, key: &RecordKey) -> Plain {
    let mut plain: Plain =
        FIELDS.iter().map(|(field, all)| (*field, dice.pick(all).to_owned())).collect();
    plain.retain(|field, text| {
        !text.is_empty() && (key.kind == "command" || *field != "hyperparameters.lr")
    });
    plain.extend([("kind", key.kind.clone()), ("id", key.id.clone())]);
    plain
}

fn document(plain: &Plain) -> Vec<u8> {
    let number = |field| plain.get(field).map(|text| text.parse::<u64>().expect("a time"));
    let one = |field, name: &str| -> BTreeMap<_, _> {
        plain.get(field).map(|it| (name.to_owned(), it)).into_iter().collect()
    };
    let loss =
        plain.get("metrics.loss").map(|it| ("loss".to_owned(), it.parse().expect("a number")));
    let (metrics, not_finite) = api::metrics::split(loss.into_iter().collect());

    let spec = match plain["kind"].as_str() {
        "command" => {
            json!({ "name": "a", "argv": ["x"], "ranks": 1, "hyperparameters": one("hyperparameters.lr", "lr") })
        }
        _ => json!({ "name": "a", "model": "m:1", "listen": "127.0.0.1:0" }),
    };
    let status = json!({
        "phase": plain["state"], "submitted_ms": number("created"), "ended_ms": number("ended"),
        "metrics": metrics, "not_finite": not_finite,
    });
    let record = json!({ "id": plain["id"], "name": plain["name"], "tags": one("tags.v", "v"), "spec": spec, "status": status });
    record.to_string().into_bytes()
}

/// Returns `None` when comparing a number with a string, and for NaN.
fn compare(field: &str, a: &str, b: &str) -> Option<Ordering> {
    match (a.parse::<f64>(), b.parse::<f64>()) {
        _ if field == "name" => {
            let at = |name| FIELDS[1].1.iter().position(|it| *it == name);
            Some(at(a).cmp(&at(b)))
        }
        (Ok(a), Ok(b)) => a.partial_cmp(&b),
        (Err(_), Err(_)) => Some(a.cmp(b)),
        _ => None,
    }
}

fn is_nan(text: &str) -> bool {
    text.eq_ignore_ascii_case("nan")
}

fn holds(plain: &Plain, Condition { field, operator, value, kind }: &Condition) -> bool {
    let own = plain.get(field.as_str());
    let is_loose = field.starts_with("hyper") || field.starts_with("metrics");
    let equals = |value: &Value| match (own, value.as_str()) {
        (Some(own), Some(text)) if is_loose => {
            compare(field, own, text) == Some(Ordering::Equal) || (is_nan(own) && is_nan(text))
        }
        (own, text) => own.map(String::as_str) == text,
    };
    let order = || compare(field, own?, value.as_str()?);
    let is_in = || value.as_array().expect("a list").iter().any(equals);

    kind.as_ref().is_some_and(|kind| *kind != plain["kind"])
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
                own.is_some_and(|own| own.contains(value.as_str().expect("a text")))
            }
        }
}

fn condition(dice: &mut Dice) -> Condition {
    use Operator::*;
    let (field, all) = dice.pick(FIELDS);
    let text = |dice: &mut Dice| {
        std::iter::repeat_with(|| dice.pick(all)).find(|it| !it.is_empty()).expect("a value")
    };

    let operators =
        [Equal, Equal, NotEqual, In, NotIn, Less, LessOrEqual, Greater, GreaterOrEqual, Contains];
    let (operator, value) = match (dice.pick(&operators), text(dice)) {
        (operator @ (Equal | NotEqual), _) if dice.below(4) == 0 => (operator, Value::Null),
        (operator @ (In | NotIn), first) => (operator, json!([first, text(dice)])),
        (Contains, text) if ["name", "tags.v"].contains(&field) => (Contains, text[..1].into()),
        (operator, text) if operator == Contains || is_nan(text) => (Equal, text.into()),
        (operator, text) => (operator, text.into()),
    };
    let kind = (dice.below(8) == 0).then(|| "command".to_owned());
    Condition { kind, ..Condition::new(field, operator, value) }
}

fn expected(all: &BTreeMap<RecordKey, Plain>, query: &Query) -> Vec<RecordKey> {
    let is_listed = |it: &&Plain| {
        query.kinds.contains(&it["kind"]) && query.filter.iter().all(|one| holds(it, one))
    };
    let mut found: Vec<&Plain> = all.values().filter(is_listed).collect();

    let field = query.order.as_deref().unwrap_or("created");
    found.sort_by(|a, b| {
        let [first, second] = [a, b].map(|it| it.get(field).filter(|text| !is_nan(text)));
        let is_text = |text: &String| text.parse::<f64>().is_err();
        let by_value = first.zip(second).map_or(Ordering::Equal, |(a, b)| {
            compare(field, a, b).unwrap_or_else(|| is_text(a).cmp(&is_text(b)))
        });
        let rest =
            |it: &Plain| (it["created"].parse::<u64>().ok(), it["id"].clone(), it["kind"].clone());
        let order = by_value.then(rest(a).cmp(&rest(b)));
        first.is_none().cmp(&second.is_none()).then(if query.descending {
            order.reverse()
        } else {
            order
        })
    });

    found.into_iter().map(|it| RecordKey::new(&it["kind"], &it["id"])).collect()
}

/// One coordinator's records and index.
struct Node {
    records: Records,
    live: Live,
    archived: Archived,
    folder: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let archived = Archived::open(folder.path(), "c").expect("opens");
        Self { records: Records::default(), live: Live::new().expect("opens"), archived, folder }
    }

    /// Writes or deletes a record, either in Raft or as if it had since been archived.
    fn write(&mut self, key: &RecordKey, json: Option<Vec<u8>>, is_archived: bool) {
        let (version, position) = (self.records.applied() + 1, self.archived.position());
        let write = match is_archived {
            true => {
                let record = json.map(|json| Versioned { version, json: json.into() });
                self.archived.load(position, position + 1, [(key.clone(), record)]).expect("loads");
                Write::Evict { key: key.clone() }
            }
            // Empty content makes a tombstone.
            false => Write::Put { key: key.clone(), json: json.unwrap_or_default() },
        };
        self.records.apply(version, &Transaction { writes: vec![write], ..Transaction::default() });
    }

    fn page(&mut self, query: &Query) -> Result<Page<Value>, String> {
        let query = Checked::new(query, "c")?;
        if self.live.applied != Some(self.records.applied()) {
            self.live.follow(&self.records, None).expect("follows");
        }

        let (records, live) = (&self.records, &self.live);
        let json =
            self.archived.read(0, |archived| Sources { records, live, archived }.page(&query));
        Ok(serde_json::from_slice(&json.expect("reads")?).expect("a page"))
    }
}

#[test]
fn pages_agree_with_a_plain_filter_and_sort_on_whichever_coordinator() {
    check_pages(60);
}

#[test]
fn pages_agree_with_a_plain_filter_and_sort_in_more_rounds() {
    check_pages(120);
}

fn check_counts(node: &mut Node, all: &BTreeMap<RecordKey, Plain>) {
    let mut expected = BTreeMap::new();
    for (key, plain) in all {
        *expected.entry((key.kind.as_str(), plain["state"].clone())).or_default() += 1;
    }

    node.live.follow(&node.records, None).expect("follows");
    let (records, live) = (&node.records, &node.live);
    let counts = node.archived.read(0, |archived| Sources { records, live, archived }.counts());
    let counts = counts.expect("reads").into_iter().map(|(kind, state, all)| ((kind, state), all));
    assert_eq!(BTreeMap::from_iter(counts), expected);
}

fn check_pages(queries: u32) {
    let (mut dice, mut nodes, mut all) = (Dice(1), [Node::new(), Node::new()], BTreeMap::new());
    let mut listed = 0;
    for _ in 0..5 {
        for _ in 0..70 {
            let key = RecordKey::new(
                dice.pick(&["command", "command", "replicas"]),
                format!("r{}", dice.below(70)),
            );
            let plain = (dice.below(6) > 0).then(|| generate(&mut dice, &key));
            // The same record may be live on one node and archived on the other.
            let has_ended = plain.as_ref().is_none_or(|it| it.contains_key("ended"));
            for node in &mut nodes {
                node.write(&key, plain.as_ref().map(document), has_ended && dice.below(3) > 0);
            }
            all.remove(&key);
            all.extend(plain.map(|plain| (key, plain)));
        }

        nodes.iter_mut().for_each(|node| check_counts(node, &all));
        for _ in 0..queries {
            let mut query = Query {
                kinds: dice
                    .pick(&[&["command"][..], &["replicas", "command"]])
                    .iter()
                    .map(|it| (*it).into())
                    .collect(),
                filter: (0..dice.below(4)).map(|_| condition(&mut dice)).collect(),
                order: (dice.below(5) > 0).then(|| dice.pick(FIELDS).0.to_owned()),
                descending: dice.below(2) == 0,
                ..Query::default()
            };

            let mut found = Vec::new();
            loop {
                query.limit = Some(dice.pick(&[1, 2, 5, 30]));
                let page = nodes[dice.below(2)].page(&query).expect("a right query");
                assert!(
                    page.cursor.is_none() || Some(page.records.len() as u32) == query.limit,
                    "{query:?}"
                );
                assert!(query.cursor.is_none() || !page.records.is_empty(), "{query:?}");
                found.extend(
                    page.records.iter().map(|it| {
                        RecordKey::new(&it.kind, it.record["id"].as_str().expect("an id"))
                    }),
                );
                query.cursor = page.cursor;
                if query.cursor.is_none() || found.len() > all.len() {
                    break;
                }
            }

            assert_eq!(found, expected(&all, &query), "{query:?}");
            for (key, plain) in all.iter().filter(|(key, _)| query.kinds.contains(&key.kind)) {
                let cells = filter::of_record(key, &document(plain)).expect("a record");
                let holds = |one: &Condition| {
                    one.kind.as_ref().is_some_and(|kind| *kind != key.kind)
                        || Test::new(one).expect("right").holds(cells.get(&one.field))
                };
                assert_eq!(query.filter.iter().all(holds), found.contains(key), "{key} {query:?}");
            }
            listed += found.len();
        }
    }
    assert!(listed > 4_000, "most lists were empty: {listed}");
}

fn filled() -> (Node, Query) {
    let (mut node, mut dice) = (Node::new(), Dice(2));
    for number in 0..20 {
        let key = RecordKey::new("command", format!("r{number}"));
        node.write(&key, Some(document(&generate(&mut dice, &key))), true);
    }

    (
        node,
        Query {
            kinds: vec!["command".into()],
            limit: Some(3),
            checks_names: true,
            ..Query::default()
        },
    )
}

#[test]
fn a_large_batch_reads_back_and_its_deletion_leaves_nothing() {
    let (mut node, mut dice) = (Node::new(), Dice(4));
    // Some keys occur twice, and the later entry wins.
    let keys = (0..90).map(|number| RecordKey::new("command", format!("r{}", number % 80)));
    let batch = Vec::from_iter(keys.map(|key| (generate(&mut dice, &key), key)));
    let record = |plain| Versioned { version: 1, json: document(plain).into() };
    let entries = batch.iter().map(|(plain, key)| (key.clone(), Some(record(plain))));
    node.archived.load(0, 1, entries).expect("loads");

    let mut all =
        BTreeMap::from_iter(batch.iter().map(|(plain, key)| (key.clone(), plain.clone())));
    for (key, plain) in &all {
        assert_eq!(node.archived.get(&key.kind, &key.id).expect("reads"), Some(record(plain)));
    }

    let has_tags = |node: &Node| {
        let names = node.archived.read(0, |db| super::table::used_fields(db, "command"));
        names.expect("reads").contains(&"tags.v".to_owned())
    };
    assert!(has_tags(&node));
    let tagged = all.extract_if(.., |_, plain| plain.contains_key("tags.v"));
    node.archived.load(1, 2, tagged.map(|(key, _)| (key, None))).expect("loads");
    assert!(!has_tags(&node));
    check_counts(&mut node, &all);

    node.archived.load(2, 3, all.into_keys().map(|key| (key, None))).expect("loads");
    for table in ["records", "documents", "dictionaries", "blocks", "places", "columns", "chunks"] {
        let text = format!("SELECT count(*) FROM {table}");
        let count = node.archived.read(0, |db| db.query_row(&text, [], |it| it.get::<_, i64>(0)));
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
        let (node, query) = filled();
        let file = rusqlite::Connection::open(node.folder.path().join("index.sqlite"));
        file.expect("opens").execute(damage, []).expect(damage);

        let query =
            Checked::new(&Query { order: Some("name".into()), ..query }, "c").expect("right");
        let (records, live) = (&node.records, &node.live);
        let page =
            node.archived.read(0, |archived| Sources { records, live, archived }.page(&query));
        assert!(page.is_err() && node.archived.position() == 0, "{damage}");
    }
}

#[test]
fn durations_have_units_and_long_integers_are_exact() {
    let (mut node, key) = (Node::new(), RecordKey::new("command", "r"));
    let mut plain = generate(&mut Dice(2), &key);
    let (lr, seed) = ("hyperparameters.lr", "123456789012345678904");
    let own = [("created", "1000000000000"), ("ended", "1000000090000"), (lr, seed)];
    plain.extend(own.map(|(field, value)| (field, value.to_owned())));
    node.write(&key, Some(document(&plain)), true);

    for (field, operator, value, count) in [
        ("duration", Operator::Greater, "30s", 1),
        ("duration", Operator::Greater, "91", 0),
        ("duration", Operator::Equal, "90", 1),
        ("duration", Operator::Equal, "1.5m", 1),
        (lr, Operator::Equal, seed, 1),
        (lr, Operator::Equal, "123456789012345678905", 0),
    ] {
        let filter = vec![Condition::new(field, operator, value)];
        let page = node.page(&Query { kinds: vec!["command".into()], filter, ..Query::default() });
        assert_eq!(page.expect(value).records.len(), count, "{field} {value}");
    }
}

#[test]
fn mistakes_get_one_line() {
    let (mut node, query) = filled();
    let cursor = node.page(&query).expect("a page").cursor;
    let filter = |field, operator, value: &str| Query {
        filter: vec![Condition::new(field, operator, value)],
        ..query.clone()
    };

    for (wrong, message) in [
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
        let error = node.page(&wrong).expect_err(message);
        assert!(error.contains(message) && !error.contains('\n'), "{error}");
    }

    let foreign = Checked::new(&Query { cursor, ..query.clone() }, "another cluster");
    assert!(foreign.expect_err("a foreign cursor").starts_with("the cursor is stale"));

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
    let (mut node, mut dice) = (Node::new(), Dice(3));
    for number in 0..3 {
        let key = RecordKey::new("command", format!("r{number}"));
        let mut json = document(&generate(&mut dice, &key));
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
fn the_file_is_kept_unless_it_is_damaged_or_foreign() {
    let (Node { archived, folder, .. }, _) = filled();
    assert!(archived.load(3, 30, []).is_err(), "it has accepted a gap");
    drop(archived);

    let (path, position) = (folder.path().join("index.sqlite"), |id| {
        Archived::open(folder.path(), id).expect("opens").position()
    });
    assert_eq!(position("c"), 20);
    let whole = std::fs::read(&path).expect("the file");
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

        let record = Versioned { version: 1, json: b"{}".as_slice().into() };
        let archived = Archived::open(folder.path(), "c").expect("opens");
        archived
            .load(0, 1, [(RecordKey::new("name", "a"), Some(record))])
            .expect("it begins again");
    }

    // Damage that is only found by a later read.
    let mut damaged = whole;
    let end = damaged.len();
    damaged[3 * 16_384..end].fill(0xff);
    std::fs::write(&path, damaged).expect("written");
    let archived = Archived::open(folder.path(), "c").expect("opens");
    assert!(archived.get("command", "r1").is_err(), "a record was taken for absent");
    assert_eq!(archived.position(), 0);
    archived.load(0, 1, []).expect("it begins again");

    // A folder that cannot be written.
    let in_memory = Archived::open(&folder.path().join("missing"), "c").expect("opens");
    let record = Versioned { version: 1, json: b"{}".as_slice().into() };
    in_memory.load(0, 1, [(RecordKey::new("name", "a"), Some(record.clone()))]).expect("loads");
    assert_eq!(in_memory.get("name", "a").expect("reads"), Some(record));
}
