//! Turns a search into queries of the index.
//!
//! The index compares in its own way: `1e-3` equals `0.001`, and texts that are numbers sort as numbers. So a query may
//! return more runs than the filter accepts, but never fewer, and only numbers are sorted there. It has the state and the end
//! of a job, not those that its script has given to its run.

use api::protocol::query::{Condition, Operator, Query};
use api::tracking::{KIND_RUN, Number, RUN_KINDS};
use serde_json::{Value, json};

use crate::entities::{self, RUN_NAME, STATES, View};
use crate::filter::{Clause, Entity, Field, Key, Order, Sign, Test};

/// With the conditions of a scan, these stay within the limits of a query.
const CONDITIONS_MAX: usize = 24;
const VALUES_MAX: usize = 3_900;

/// A part of the runs. All runs of a scan come before those of the next one.
#[derive(Debug)]
pub(super) struct Scan {
    pub(super) query: Query,
    /// By how many of the search's first orders the runs arrive sorted.
    pub(super) sorted_fields: usize,
}

/// The query for all runs that can pass the filter.
pub(super) fn query(clauses: &[Clause], view: View) -> Query {
    let mut filter = match view {
        View::Active => vec![Condition::new("discarded", Operator::Equal, Value::Null)],
        View::Deleted => vec![Condition::new("discarded", Operator::NotEqual, Value::Null)],
        View::All => Vec::new(),
    };
    let mut values = 0;
    for condition in clauses.iter().filter_map(condition).take(CONDITIONS_MAX) {
        let more = condition.value.as_array().map_or(1, Vec::len);
        if values + more <= VALUES_MAX {
            values += more;
            filter.push(condition);
        }
    }
    Query { kinds: RUN_KINDS.map(str::to_owned).into(), filter, ..Query::default() }
}

fn column(field: &Field) -> Option<String> {
    Some(match field.parts() {
        (Entity::Attribute, "run_name") | (Entity::Tag, RUN_NAME) => "title".into(),
        (Entity::Attribute, "run_id") => "id".into(),
        (Entity::Attribute, "experiment_id") => "experiment".into(),
        (Entity::Attribute, "start_time") => "created".into(),
        (Entity::Attribute, "end_time") => "ended".into(),
        (Entity::Attribute | Entity::Dataset, _) => return None,
        (Entity::Metric, key) => format!("metrics.{key}"),
        (Entity::Parameter, key) => format!("hyperparameters.{key}"),
        (Entity::Tag, key) => format!("tags.{key}"),
    })
}

fn condition(Clause { field, test }: &Clause) -> Option<Condition> {
    if field.parts() == (Entity::Attribute, "status") {
        let states = STATES.iter().filter(|phase| test.accepts(entities::status(**phase)));
        let state = Condition::new("state", Operator::In, json!(states.collect::<Vec<_>>()));
        return Some(Condition { kind: Some(KIND_RUN.to_owned()), ..state });
    }
    let present = (Operator::NotEqual, Value::Null);
    let (operator, value) = match test {
        Test::Number(_, bound) if bound.is_infinite() => present,
        Test::Number(Sign::Equal, bound) => (Operator::Equal, json!(bound)),
        Test::Number(Sign::Less, bound) => (Operator::Less, json!(bound)),
        Test::Number(Sign::LessOrEqual, bound) => (Operator::LessOrEqual, json!(bound)),
        Test::Number(Sign::Greater, bound) => (Operator::Greater, json!(bound)),
        Test::Number(Sign::GreaterOrEqual, bound) => (Operator::GreaterOrEqual, json!(bound)),
        // The index would also take a text for the name of an experiment.
        Test::Among(ids) if field.parts() == (Entity::Attribute, "experiment_id") => {
            (Operator::In, ids.iter().filter_map(|id| id.parse::<u64>().ok()).collect())
        }
        Test::Among(texts) => (Operator::In, json!(texts)),
        Test::Like(pattern) => {
            let longest = pattern.split(['%', '_']).max_by_key(|part| part.len());
            (Operator::Contains, longest.unwrap_or_default().into())
        }
        Test::Absent => (Operator::Equal, Value::Null),
        _ => present,
    };
    let is_derived = field.entity == Entity::Tag && entities::is_derived_tag(&field.key);
    let kind = (is_derived || *field == Field::attribute("end_time")).then(|| KIND_RUN.to_owned());
    Some(Condition { kind, ..Condition::new(&column(field)?, operator, value) })
}

/// The scans that give the runs behind the place `after`. There are at least two `orders`.
pub(super) fn scans(query: &Query, orders: &[Order], after: Option<&[Key]>) -> Vec<Scan> {
    let is_start = |at: usize| orders[at].field.parts() == (Entity::Attribute, "start_time");
    let first = &orders[0];
    let is_metric = first.field.entity == Entity::Metric;
    let is_number = is_metric || is_start(0);
    let Some(column) = column(&first.field).filter(|_| is_number) else {
        return vec![Scan { query: query.clone(), sorted_fields: 0 }];
    };
    let scan = |conditions: Vec<Condition>, order: &str, descending, sorted_fields| {
        let filter = [query.filter.clone(), conditions].concat();
        let query = Query { filter, order: Some(order.to_owned()), descending, ..query.clone() };
        Scan { query, sorted_fields }
    };
    let from = |column: &str, at: usize| {
        let Key::Number(bound) = after?[at] else { return None };
        let onwards =
            if orders[at].descending { Operator::LessOrEqual } else { Operator::GreaterOrEqual };
        Some(Condition::new(column, onwards, json!(bound)))
    };
    if is_start(0) {
        return vec![scan(Vec::from_iter(from(&column, 0)), &column, first.descending, 1)];
    }
    let (reached, mut scans) = (after.map(|keys| &keys[0]), Vec::new());
    if !matches!(reached, Some(Key::NaN | Key::Absent)) {
        let lowest = json!(Number(f64::NEG_INFINITY));
        let all = || Condition::new(&column, Operator::GreaterOrEqual, lowest);
        // The index sorts equal values by their start, in the same direction.
        let fields = if is_start(1) && orders[1].descending == first.descending { 2 } else { 1 };
        scans.push(scan(
            vec![from(&column, 0).unwrap_or_else(all)],
            &column,
            first.descending,
            fields,
        ));
    }
    let has_nan = reached != Some(&Key::Absent);
    let nan = has_nan.then(|| (Key::NaN, json!(Number(f64::NAN))));
    for (key, value) in nan.into_iter().chain([(Key::Absent, Value::Null)]) {
        let mut conditions = vec![Condition::new(&column, Operator::Equal, value)];
        conditions.extend(from("created", 1).filter(|_| is_start(1) && reached == Some(&key)));
        scans.push(scan(
            conditions,
            "created",
            orders[1].descending,
            if is_start(1) { 2 } else { 0 },
        ));
    }
    scans
}
