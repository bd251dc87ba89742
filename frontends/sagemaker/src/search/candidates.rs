//! Which records a search has to look at. The index narrows them down; the expression alone decides what matches.

use api::protocol::query::{Condition, Operator as Is, Query};
use api::records::KIND_JOB;
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::run::Run;
use serde_json::{Value, json};

use super::expression::{Expression, Filter, Operator};
use super::property::Step::{Entry, Member, Where};
use crate::context::Api;
use crate::error::Result;
use crate::experiments::catalog::Catalog;
use crate::experiments::documents::optional;
use crate::experiments::{runs, trials};
use crate::jobs;

/// Conditions that are taken from an expression. A query can have a few more.
const CONDITIONS_MAX: usize = 24;

/// Runs that include all matches.
pub(super) enum Candidates {
    Named(Vec<Run>),
    Listed(Vec<Query>),
}

pub(super) async fn training_jobs(api: &Api, expression: &Expression) -> Result<Candidates> {
    if let Some(names) = expression.choices(&["TrainingJobName"]) {
        let mut runs = Vec::new();
        for name in names {
            let Some(id) = runs::job_id(api, "Training", name).await? else { continue };
            runs.extend(optional(api.client.run(&format!("@{id}")).await)?);
        }
        return Ok(Candidates::Named(runs));
    }
    let mut filter = conditions(expression);
    filter.push(jobs::of_training());
    let kinds = vec![KIND_JOB.to_owned(), KIND_COMMAND.to_owned()];
    Ok(Candidates::Listed(vec![Query { kinds, filter, ..Query::default() }]))
}

pub(super) async fn components(
    api: &Api,
    catalog: &Catalog,
    expression: &Expression,
) -> Result<Candidates> {
    let own = expression.choices(&["TrialComponentName"]);
    let of_sources = expression.choices(&["Source", "SourceArn"]);
    let names: Option<Vec<String>> = match own {
        Some(names) => Some(names.into_iter().map(str::to_owned).collect()),
        None => of_sources.map(|arns| arns.into_iter().filter_map(runs::name_in).collect()),
    };
    if let Some(names) = names {
        let mut runs = Vec::new();
        for name in names {
            runs.extend(optional(runs::find(api, &name).await)?);
        }
        return Ok(Candidates::Named(runs));
    }
    let mut filters = vec![Vec::new()];
    if let Some([name]) = expression.choices(&["Parents", "TrialName"]).as_deref()
        && let Some(trial) = optional(trials::find(api, catalog, name).await)?
    {
        filters = trials::in_trial(catalog, &trial);
    } else if let Some(names) = expression.choices(&["Parents", "ExperimentName"]) {
        let known = names.into_iter().filter_map(|name| catalog.named(name).ok());
        filters = known.flat_map(|(_, experiment)| trials::in_experiment(&experiment.id)).collect();
    }
    let query = |filter: Vec<Condition>| runs::query([filter, conditions(expression)].concat());
    Ok(Candidates::Listed(filters.into_iter().map(query).collect()))
}

/// Conditions that the run of every match satisfies.
fn conditions(expression: &Expression) -> Vec<Condition> {
    expression.required().into_iter().filter_map(condition).take(CONDITIONS_MAX).collect()
}

fn condition(Filter { property, operator, values }: &Filter) -> Option<Condition> {
    let exists = |field: String| Some(Condition::new(&field, Is::NotEqual, Value::Null));
    match (&property.steps[..], operator) {
        ([Member("CreationTime")], _) => {
            let time_ms = values.first()?.number? * 1e3;
            let (operator, limit) = match operator {
                Operator::GreaterThan | Operator::GreaterThanOrEqualTo => {
                    (Is::GreaterOrEqual, time_ms.floor())
                }
                Operator::LessThan | Operator::LessThanOrEqualTo => {
                    (Is::LessOrEqual, time_ms.ceil())
                }
                _ => return None,
            };
            Some(Condition::new("created", operator, limit as i64))
        }
        (
            [Member("TrainingJobStatus")] | [Member("Status"), Member("PrimaryStatus")],
            Operator::Equals,
        ) => {
            let wanted = &values.first()?.text;
            let (_, phases) = jobs::STATUSES.iter().find(|(status, _)| status == wanted)?;
            Some(Condition::new("state", Is::In, json!(phases)))
        }
        ([Member("Tags"), Where(_, key), ..], Operator::Equals) => {
            Some(Condition::new(&format!("tags.{key}"), Is::Equal, values.first()?.text.as_str()))
        }
        ([Member("Tags"), Where(_, key), ..], _) => exists(format!("tags.{key}")),
        ([Member("Metrics" | "FinalMetricDataList"), Where(_, name), ..], _)
            if !name.is_empty() =>
        {
            exists(format!("metrics.{name}"))
        }
        // Those that begin with `SageMaker.` are made from the request.
        ([Member("Parameters" | "HyperParameters"), Entry(name), ..], _)
            if !name.is_empty() && !name.starts_with("SageMaker.") =>
        {
            exists(format!("hyperparameters.{name}"))
        }
        _ => None,
    }
}
