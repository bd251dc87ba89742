//! The experiment data that run lists depend on: experiment titles, and which experiments are
//! discarded (soft-deleted).

use std::collections::BTreeSet;

use api::protocol::query::{Operator, Query};
use api::tracking::RUN_KINDS;
use coordinator_core::filter::{FieldFilter, MAX_VALUES, Predicate, sanitize_for_error};
use coordinator_core::kinds::experiment;
use coordinator_core::{Records, Rejection};
use serde_json::Value;

use super::select::RecordSelection;

/// Replaces titles with ids in the `experiment` conditions. A number is always treated as an id.
pub(super) fn resolve_titles(records: &Records, query: &mut Query) -> Result<(), Rejection> {
    let allowed_operators = [Operator::Equal, Operator::NotEqual, Operator::In, Operator::NotIn];
    for condition in query.filter.iter_mut().filter(|it| it.field == "experiment") {
        if !allowed_operators.contains(&condition.operator) {
            return Err(Rejection::Invalid(
                "`experiment` can only be compared with =, !=, in or not in".into(),
            ));
        }

        let values = match &mut condition.value {
            Value::Array(values) => values.as_mut_slice(),
            value => std::slice::from_mut(value),
        };
        for value in values.iter_mut().take(MAX_VALUES) {
            let Value::String(title) = value else { continue };
            match experiment::resolve_id(records, title)? {
                Some(id) => *title = id,
                None if query.validate_names => {
                    let message = format!(
                        "no experiment `{}`: `cluster experiments` lists them",
                        sanitize_for_error(title)
                    );
                    return Err(Rejection::Invalid(message));
                }
                None => {}
            }
        }
    }
    Ok(())
}

/// The discarded experiments. Their runs count as discarded.
pub(super) struct DiscardedExperiments {
    pub(super) ids: BTreeSet<String>,
    in_discarded: FieldFilter,
    not_in_discarded: FieldFilter,
}

impl DiscardedExperiments {
    pub(super) fn new(ids: BTreeSet<String>) -> Self {
        let predicate =
            Predicate::InIntegers(ids.iter().filter_map(|id| id.parse().ok()).collect());
        let in_discarded = FieldFilter { field: "experiment".into(), predicate, is_negated: false };
        Self {
            ids,
            not_in_discarded: FieldFilter { is_negated: true, ..in_discarded.clone() },
            in_discarded,
        }
    }

    /// Expands a selection so that runs inherit `discarded` from their experiment. The returned
    /// selections are disjoint.
    pub(super) fn expand_selection<'a>(
        &'a self,
        mut selection: RecordSelection<'a>,
    ) -> Vec<RecordSelection<'a>> {
        let is_discarded_filter = |filter: &FieldFilter| filter.field == "discarded";
        let negations: Vec<bool> = selection
            .tests
            .iter()
            .filter(|it| is_discarded_filter(it))
            .map(|it| it.is_negated)
            .collect();
        if negations.is_empty() || self.ids.is_empty() || !RUN_KINDS.contains(&selection.kind) {
            return vec![selection];
        }

        let other_filters = selection.tests.iter().copied().filter(|it| !is_discarded_filter(it));
        let inherited_selection = RecordSelection {
            tests: other_filters.chain([&self.in_discarded]).collect(),
            ..selection
        };
        selection.tests.push(&self.not_in_discarded);
        // A query for runs that are not discarded excludes all runs of discarded experiments. A
        // query for discarded runs includes all of them.
        if negations.contains(&true) {
            vec![selection]
        } else {
            vec![selection, inherited_selection]
        }
    }
}
