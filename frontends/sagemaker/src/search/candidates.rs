//! Selects the records that a search must examine. The index only narrows the candidates: the
//! search expression decides what matches.

use api::protocol::query::{Condition, Operator as QueryOperator, Query};
use api::records::KIND_JOB;
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::run::Run;
use serde_json::{Value, json};

use super::expression::{Expression, Filter, Operator};
use super::property::PathStep::{Entry, Member, Where};
use crate::context::ApiContext;
use crate::error::Result;
use crate::experiments::catalog::ExperimentCatalog;
use crate::experiments::documents::none_if_not_found;
use crate::experiments::{runs, trials};
use crate::jobs;

/// The maximum number of conditions derived from an expression. A query may add a few more.
const MAX_CONDITIONS: usize = 24;

/// A superset of the matching runs, either already loaded or as queries to run.
pub(super) enum Candidates {
    Runs(Vec<Run>),
    Queries(Vec<Query>),
}

pub(super) async fn for_training_jobs(
    api: &ApiContext,
    expression: &Expression,
) -> Result<Candidates> {
    if let Some(names) = expression.allowed_values(&["TrainingJobName"]) {
        let mut runs = Vec::new();
        for name in names {
            let Some(id) = runs::find_job_id(api, "Training", name).await? else { continue };
            runs.extend(none_if_not_found(api.client.run(&format!("@{id}")).await)?);
        }
        return Ok(Candidates::Runs(runs));
    }

    let mut filter = index_conditions(expression);
    filter.push(jobs::training_filter());
    let kinds = vec![KIND_JOB.to_owned(), KIND_COMMAND.to_owned()];
    Ok(Candidates::Queries(vec![Query { kinds, filter, ..Query::default() }]))
}

pub(super) async fn for_trial_components(
    api: &ApiContext,
    catalog: &ExperimentCatalog,
    expression: &Expression,
) -> Result<Candidates> {
    let component_names = expression.allowed_values(&["TrialComponentName"]);
    let source_arns = expression.allowed_values(&["Source", "SourceArn"]);
    let names: Option<Vec<String>> = match component_names {
        Some(names) => Some(names.into_iter().map(str::to_owned).collect()),
        None => source_arns
            .map(|arns| arns.into_iter().filter_map(runs::component_name_from_arn).collect()),
    };
    if let Some(names) = names {
        let mut runs = Vec::new();
        for name in names {
            runs.extend(none_if_not_found(runs::find(api, &name).await)?);
        }
        return Ok(Candidates::Runs(runs));
    }

    let mut filters = vec![Vec::new()];
    if let Some([name]) = expression.allowed_values(&["Parents", "TrialName"]).as_deref()
        && let Some(trial) = none_if_not_found(trials::find(api, catalog, name).await)?
    {
        filters = trials::trial_filters(catalog, &trial);
    } else if let Some(names) = expression.allowed_values(&["Parents", "ExperimentName"]) {
        let experiments = names.into_iter().filter_map(|name| catalog.find_by_name(name).ok());
        filters = experiments
            .flat_map(|(_, experiment)| trials::experiment_filters(&experiment.id))
            .collect();
    }

    let build_query = |filter: Vec<Condition>| {
        runs::components_query([filter, index_conditions(expression)].concat())
    };
    Ok(Candidates::Queries(filters.into_iter().map(build_query).collect()))
}

/// Derives index conditions that every matching run satisfies.
fn index_conditions(expression: &Expression) -> Vec<Condition> {
    expression
        .required_filters()
        .into_iter()
        .filter_map(index_condition)
        .take(MAX_CONDITIONS)
        .collect()
}

fn index_condition(Filter { property, operator, values }: &Filter) -> Option<Condition> {
    let exists = |field: String| Some(Condition::new(&field, QueryOperator::NotEqual, Value::Null));
    match (&property.steps[..], operator) {
        ([Member("CreationTime")], _) => {
            let time_ms = values.first()?.number? * 1e3;
            let (operator, limit) = match operator {
                Operator::GreaterThan | Operator::GreaterThanOrEqualTo => {
                    (QueryOperator::GreaterOrEqual, time_ms.floor())
                }
                Operator::LessThan | Operator::LessThanOrEqualTo => {
                    (QueryOperator::LessOrEqual, time_ms.ceil())
                }
                _ => return None,
            };
            Some(Condition::new("created", operator, limit as i64))
        }
        (
            [Member("TrainingJobStatus")] | [Member("Status"), Member("PrimaryStatus")],
            Operator::Equals,
        ) => {
            let status_name = &values.first()?.text;
            let (_, phases) = jobs::STATUSES.iter().find(|(status, _)| status == status_name)?;
            Some(Condition::new("state", QueryOperator::In, json!(phases)))
        }
        ([Member("Tags"), Where(_, key), ..], Operator::Equals) => Some(Condition::new(
            &format!("tags.{key}"),
            QueryOperator::Equal,
            values.first()?.text.as_str(),
        )),
        ([Member("Tags"), Where(_, key), ..], _) => exists(format!("tags.{key}")),
        ([Member("Metrics" | "FinalMetricDataList"), Where(_, name), ..], _)
            if !name.is_empty() =>
        {
            exists(format!("metrics.{name}"))
        }
        // Parameters that start with `SageMaker.` are derived from the request, so they are not
        // indexed.
        ([Member("Parameters" | "HyperParameters"), Entry(name), ..], _)
            if !name.is_empty() && !name.starts_with("SageMaker.") =>
        {
            exists(format!("hyperparameters.{name}"))
        }
        _ => None,
    }
}
