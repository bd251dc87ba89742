//! The experiment data that run lists depend on: experiment titles, and which experiments are
//! discarded.

use std::collections::BTreeSet;

use api::protocol::query::{Operator, Query};
use api::tracking::RUN_KINDS;
use coordinator_core::filter::{Predicate, Test, VALUES_MAX, shown};
use coordinator_core::kinds::experiment;
use coordinator_core::{Records, Refusal};
use serde_json::Value;

use super::select::Selection;

/// Replaces titles with ids in the `experiment` conditions. A number is always treated as an id.
pub(super) fn resolve_titles(records: &Records, query: &mut Query) -> Result<(), Refusal> {
    let names = [Operator::Equal, Operator::NotEqual, Operator::In, Operator::NotIn];
    for condition in query.filter.iter_mut().filter(|it| it.field == "experiment") {
        if !names.contains(&condition.operator) {
            return Err(Refusal::Invalid(
                "`experiment` is compared with =, !=, in or not in".into(),
            ));
        }

        let values = match &mut condition.value {
            Value::Array(values) => values.as_mut_slice(),
            value => std::slice::from_mut(value),
        };
        for value in values.iter_mut().take(VALUES_MAX) {
            let Value::String(text) = value else { continue };
            match experiment::id_of(records, text)? {
                Some(id) => *text = id,
                None if query.checks_names => {
                    let text = format!(
                        "no experiment `{}`: `cluster experiments` lists them",
                        shown(text)
                    );
                    return Err(Refusal::Invalid(text));
                }
                None => {}
            }
        }
    }
    Ok(())
}

/// The discarded experiments. Their runs count as discarded.
pub(super) struct Discarded {
    pub(super) ids: BTreeSet<String>,
    inside: Test,
    outside: Test,
}

impl Discarded {
    pub(super) fn new(ids: BTreeSet<String>) -> Self {
        let predicate = Predicate::Among(ids.iter().filter_map(|id| id.parse().ok()).collect());
        let inside = Test { field: "experiment".into(), predicate, is_negated: false };
        Self { ids, outside: Test { is_negated: true, ..inside.clone() }, inside }
    }

    /// Expands a selection so that runs inherit `discarded` from their experiment. The returned
    /// selections are disjoint.
    pub(super) fn widen<'a>(&'a self, mut own: Selection<'a>) -> Vec<Selection<'a>> {
        let is_about = |test: &Test| test.field == "discarded";
        let asked: Vec<bool> =
            own.tests.iter().filter(|it| is_about(it)).map(|it| it.is_negated).collect();
        if asked.is_empty() || self.ids.is_empty() || !RUN_KINDS.contains(&own.kind) {
            return vec![own];
        }

        let others = own.tests.iter().copied().filter(|it| !is_about(it));
        let inherited = Selection { tests: others.chain([&self.inside]).collect(), ..own };
        own.tests.push(&self.outside);
        if asked.contains(&true) { vec![own] } else { vec![own, inherited] }
    }
}
