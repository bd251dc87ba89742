//! Translates a run search into queries on the cluster's record index.
//!
//! The index has its own comparison rules: `1e-3` equals `0.001`, and numeric strings sort as
//! numbers. A query may therefore return more runs than the filter accepts, but never fewer. For
//! the same reason, the index is used to sort only by numeric fields.
//!
//! For a job, the index holds the job's own state and end time, not those that its script set
//! through MLflow. Conditions on these fields therefore apply only to runs outside the cluster
//! (`KIND_RUN`).

use api::protocol::query::{Condition, Operator, Query};
use api::tracking::{KIND_RUN, Number, RUN_KINDS};
use serde_json::{Value, json};

use crate::entities::{self, ALL_PHASES, RUN_NAME_TAG, ViewType};
use crate::filter::{
    Comparator, FieldEntity, FilterClause, Predicate, SearchField, SortKey, SortOrder,
};

/// These limits are below the index's own, to leave room for the conditions that a scan adds.
const MAX_CONDITIONS: usize = 24;
const MAX_VALUES: usize = 3_900;

/// A query for a subset of the runs. All runs of one scan sort before those of the next.
#[derive(Debug)]
pub(super) struct IndexScan {
    pub(super) query: Query,
    /// How many of the search's leading sort fields the results are already sorted by.
    pub(super) sorted_fields: usize,
}

/// Builds a query for all runs that may match the filter.
pub(super) fn build_query(clauses: &[FilterClause], view: ViewType) -> Query {
    let mut filter = match view {
        ViewType::Active => vec![Condition::new("discarded", Operator::Equal, Value::Null)],
        ViewType::Deleted => vec![Condition::new("discarded", Operator::NotEqual, Value::Null)],
        ViewType::All => Vec::new(),
    };

    let mut value_count = 0;
    for condition in clauses.iter().filter_map(to_index_condition).take(MAX_CONDITIONS) {
        let added_count = condition.value.as_array().map_or(1, Vec::len);
        if value_count + added_count <= MAX_VALUES {
            value_count += added_count;
            filter.push(condition);
        }
    }

    Query { kinds: RUN_KINDS.map(str::to_owned).into(), filter, ..Query::default() }
}

fn index_column(field: &SearchField) -> Option<String> {
    Some(match field.parts() {
        (FieldEntity::Attribute, "run_name") | (FieldEntity::Tag, RUN_NAME_TAG) => "title".into(),
        (FieldEntity::Attribute, "run_id") => "id".into(),
        (FieldEntity::Attribute, "experiment_id") => "experiment".into(),
        (FieldEntity::Attribute, "start_time") => "created".into(),
        (FieldEntity::Attribute, "end_time") => "ended".into(),
        (FieldEntity::Attribute | FieldEntity::Dataset, _) => return None,
        (FieldEntity::Metric, key) => format!("metrics.{key}"),
        (FieldEntity::Parameter, key) => format!("hyperparameters.{key}"),
        (FieldEntity::Tag, key) => format!("tags.{key}"),
    })
}

fn to_index_condition(FilterClause { field, predicate }: &FilterClause) -> Option<Condition> {
    if field.parts() == (FieldEntity::Attribute, "status") {
        let states =
            ALL_PHASES.iter().filter(|phase| predicate.accepts(entities::status_name(**phase)));
        let state = Condition::new("state", Operator::In, json!(states.collect::<Vec<_>>()));
        return Some(Condition { kind: Some(KIND_RUN.to_owned()), ..state });
    }

    let not_null = (Operator::NotEqual, Value::Null);
    let (operator, value) = match predicate {
        Predicate::Number(_, bound) if bound.is_infinite() => not_null,
        Predicate::Number(Comparator::Equal, bound) => (Operator::Equal, json!(bound)),
        Predicate::Number(Comparator::Less, bound) => (Operator::Less, json!(bound)),
        Predicate::Number(Comparator::LessOrEqual, bound) => (Operator::LessOrEqual, json!(bound)),
        Predicate::Number(Comparator::Greater, bound) => (Operator::Greater, json!(bound)),
        Predicate::Number(Comparator::GreaterOrEqual, bound) => {
            (Operator::GreaterOrEqual, json!(bound))
        }
        // Pass only numeric ids, because the index would treat other strings as experiment names.
        Predicate::In(ids) if field.parts() == (FieldEntity::Attribute, "experiment_id") => {
            (Operator::In, ids.iter().filter_map(|id| id.parse::<u64>().ok()).collect())
        }
        Predicate::In(strings) => (Operator::In, json!(strings)),
        Predicate::Like(pattern) => {
            let longest_literal = pattern.split(['%', '_']).max_by_key(|part| part.len());
            (Operator::Contains, longest_literal.unwrap_or_default().into())
        }
        Predicate::IsNull => (Operator::Equal, Value::Null),
        _ => not_null,
    };

    let is_derived = field.entity == FieldEntity::Tag && entities::is_derived_tag(&field.key);
    let kind =
        (is_derived || *field == SearchField::attribute("end_time")).then(|| KIND_RUN.to_owned());
    Some(Condition { kind, ..Condition::new(&index_column(field)?, operator, value) })
}

/// Plans the scans for the runs that sort after the position `after`. `orders` must have at least
/// two entries.
pub(super) fn plan_scans(
    query: &Query,
    orders: &[SortOrder],
    after: Option<&[SortKey]>,
) -> Vec<IndexScan> {
    let is_start_time =
        |index: usize| orders[index].field.parts() == (FieldEntity::Attribute, "start_time");
    let primary_order = &orders[0];
    let is_metric = primary_order.field.entity == FieldEntity::Metric;
    let is_number = is_metric || is_start_time(0);
    let Some(column) = index_column(&primary_order.field).filter(|_| is_number) else {
        return vec![IndexScan { query: query.clone(), sorted_fields: 0 }];
    };

    let scan = |conditions: Vec<Condition>, order: &str, descending, sorted_fields| {
        let filter = [query.filter.clone(), conditions].concat();
        let query = Query { filter, order: Some(order.to_owned()), descending, ..query.clone() };
        IndexScan { query, sorted_fields }
    };
    let resume_condition = |column: &str, index: usize| {
        let SortKey::Number(bound) = after?[index] else { return None };
        let operator =
            if orders[index].descending { Operator::LessOrEqual } else { Operator::GreaterOrEqual };
        Some(Condition::new(column, operator, json!(bound)))
    };

    if is_start_time(0) {
        return vec![scan(
            Vec::from_iter(resume_condition(&column, 0)),
            &column,
            primary_order.descending,
            1,
        )];
    }

    // Sorting by a metric takes up to three scans: numbers, then NaN, then runs without the metric.
    let last_key = after.map(|keys| &keys[0]);
    let mut scans = Vec::new();
    if !matches!(last_key, Some(SortKey::NaN | SortKey::Absent)) {
        let lowest = json!(Number(f64::NEG_INFINITY));
        let any_number = || Condition::new(&column, Operator::GreaterOrEqual, lowest);
        // The index breaks ties by start time, in the same direction.
        let sorted_field_count =
            if is_start_time(1) && orders[1].descending == primary_order.descending {
                2
            } else {
                1
            };
        scans.push(scan(
            vec![resume_condition(&column, 0).unwrap_or_else(any_number)],
            &column,
            primary_order.descending,
            sorted_field_count,
        ));
    }

    let needs_nan_scan = last_key != Some(&SortKey::Absent);
    let nan = needs_nan_scan.then(|| (SortKey::NaN, json!(Number(f64::NAN))));
    for (key, value) in nan.into_iter().chain([(SortKey::Absent, Value::Null)]) {
        let mut conditions = vec![Condition::new(&column, Operator::Equal, value)];
        conditions.extend(
            resume_condition("created", 1).filter(|_| is_start_time(1) && last_key == Some(&key)),
        );
        scans.push(scan(
            conditions,
            "created",
            orders[1].descending,
            if is_start_time(1) { 2 } else { 0 },
        ));
    }
    scans
}
