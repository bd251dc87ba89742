//! Trials and their member runs.
//!
//! A run lists its trials in its `details` (a free-form JSON map), with one entry per experiment. A
//! run that is in an experiment but in none of its trials belongs to the default run group. That
//! group is an implicit trial and needs no record.

use std::collections::BTreeMap;

use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator, Query};
use api::records::Record;
use api::tracking::{DEFAULT_EXPERIMENT, RunEdit};
use client::ClientError;
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::trial::{Trial, TrialSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::catalog::{ExperimentCatalog, default_group_name};
use super::documents::{
    EXPERIMENT_ARN_TYPE, TRIAL_ARN_TYPE, already_exists, audit_fields, none_if_not_found, not_found,
};
use super::runs;
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::resources::without_tags;
use crate::values::{self, get_str, non_null_fields, to_record_id};

/// The details key prefix for a run's trials in one experiment; the experiment id follows. The
/// value lists the trial names as `,a,b,`.
const TRIALS_KEY_PREFIX: &str = "sagemaker.trials.";
/// AWS's limit on trials per trial component.
const MAX_TRIALS: usize = 500;

pub(crate) type TrialRecord = RecordOf<Trial>;

pub(super) async fn create(
    api: &ApiContext,
    experiment: &str,
    request: &Value,
) -> Result<TrialRecord> {
    let name = get_str(request, "TrialName");
    let spec = TrialSpec { experiment: experiment.to_owned(), request: without_tags(request) };
    match api
        .client
        .apply::<Trial>(
            to_record_id(name)?,
            &spec,
            values::parse_tags(request),
            Precondition::Absent,
        )
        .await
    {
        Err(ClientError::Exists(_)) => Err(already_exists(TRIAL_ARN_TYPE, name)),
        result => Ok(result?),
    }
}

pub(super) fn trial_name(trial: &TrialRecord) -> &str {
    get_str(&trial.spec.request, "TrialName")
}

/// Returns whether the trial has a record. A trial's `status` is its modification time, which is 0
/// for an implicit default run group.
pub(super) fn is_stored(trial: &TrialRecord) -> bool {
    trial.status != 0
}

pub(crate) async fn find(
    api: &ApiContext,
    catalog: &ExperimentCatalog,
    name: &str,
) -> Result<TrialRecord> {
    let trial = find_including_empty(api, catalog, name).await?;
    match is_stored(&trial) || !member_runs(api, catalog, &trial, 1).await?.is_empty() {
        true => Ok(trial),
        false => Err(not_found(TRIAL_ARN_TYPE, name)),
    }
}

/// Finds a trial, including a default run group that has neither a record nor runs.
pub(super) async fn find_including_empty(
    api: &ApiContext,
    catalog: &ExperimentCatalog,
    name: &str,
) -> Result<TrialRecord> {
    let Ok(id) = to_record_id(name) else { return Err(not_found(TRIAL_ARN_TYPE, name)) };
    let stored_trial = none_if_not_found(api.client.record::<Trial>(id.as_str()).await)?;
    let stored_trial = stored_trial.filter(|trial| catalog.get(&trial.spec.experiment).is_some());

    let implicit_group = || {
        let (name, experiment) = catalog.find_by_default_group(name).next()?;
        let request = json!({ "TrialName": default_group_name(name) });
        let spec = TrialSpec { experiment: experiment.id.clone(), request };
        let owner = experiment.user.clone();
        let created_ms = experiment.created_ms;
        Some(Record {
            owner,
            created_ms,
            ..Record::from_parts(id.to_string(), id.clone(), spec, 0)
        })
    };
    stored_trial.or_else(implicit_group).ok_or_else(|| not_found(TRIAL_ARN_TYPE, name))
}

/// Lists the trials of the experiment with this id, or of all experiments.
pub(crate) async fn list_all(
    api: &ApiContext,
    catalog: &ExperimentCatalog,
    experiment: Option<&str>,
) -> Result<Vec<TrialRecord>> {
    let filter = experiment.map(|id| Condition::new("experiment", Operator::Equal, id));
    let stored_trials =
        api.client.records::<TrialRecord>(Trial::NAME, Vec::from_iter(filter)).await?;
    let stored_trials = stored_trials.into_iter().map(|it| (it.id.clone(), it));
    let mut trials_by_id: BTreeMap<String, TrialRecord> = stored_trials.collect();

    for (name, _) in
        catalog.iter().filter(|(_, candidate)| experiment.is_none_or(|id| id == candidate.id))
    {
        let group = default_group_name(name);
        if !trials_by_id.contains_key(to_record_id(&group)?.as_str()) {
            let record = none_if_not_found(find(&api.for_name_check(), catalog, &group).await)?;
            trials_by_id.extend(record.map(|trial| (trial.id.clone(), trial)));
        }
    }

    let is_selected =
        |id: &str| catalog.get(id).is_some() && experiment.is_none_or(|wanted_id| wanted_id == id);
    Ok(trials_by_id.into_values().filter(|trial| is_selected(&trial.spec.experiment)).collect())
}

/// Builds the trial for `DescribeTrial` and `Search`.
pub(crate) fn describe(
    caller: &ApiCaller,
    catalog: &ExperimentCatalog,
    trial: &TrialRecord,
) -> Value {
    let name = trial_name(trial);
    let request = &trial.spec.request;
    let experiment = catalog.get(&trial.spec.experiment).map_or("", |(name, _)| name);
    // The SDK expects the same capitalization that it sent.
    let client_spelling =
        request["ExperimentName"].as_str().filter(|it| it.eq_ignore_ascii_case(experiment));

    let mut fields = audit_fields(&trial.owner, trial.created_ms, trial.status);
    fields.extend(non_null_fields(json!({
        "TrialName": name,
        "TrialArn": caller.arn(TRIAL_ARN_TYPE, name),
        "DisplayName": request["DisplayName"].as_str().unwrap_or(name),
        "ExperimentName": client_spelling.unwrap_or(experiment),
        "MetadataProperties": request["MetadataProperties"],
        "Tags": crate::tags::to_json(&trial.tags),
    })));
    fields.into()
}

/// Returns the experiment id and name of each trial that a run was explicitly associated with.
pub(super) fn explicit_trials(run: &Run) -> impl Iterator<Item = (&str, &str)> {
    let details = run.tracking.details.iter();
    let lists =
        details.filter_map(|(key, it)| Some((key.strip_prefix(TRIALS_KEY_PREFIX)?, it.as_str()?)));
    lists.flat_map(|(experiment, names)| {
        names.split(',').filter(|name| !name.is_empty()).map(move |name| (experiment, name))
    })
}

/// Returns the experiment name and trial name of all of a run's trials, including the default run
/// group.
pub(super) fn parent_trials<'a>(
    catalog: &'a ExperimentCatalog,
    run: &Run,
) -> Vec<(&'a str, String)> {
    let with_names = |(id, trial): (&str, &str)| Some((catalog.get(id)?.0, trial.to_owned()));
    let mut trials: Vec<_> = explicit_trials(run).filter_map(with_names).collect();

    // SageMaker has no default experiment, so a component created without one belongs to none.
    let is_unassigned = run.experiment == DEFAULT_EXPERIMENT && runs::is_created_by_sagemaker(run);
    if !is_unassigned && explicit_trials(run).all(|(id, _)| id != run.experiment) {
        trials
            .extend(catalog.get(&run.experiment).map(|(name, _)| (name, default_group_name(name))));
    }
    trials
}

/// Returns disjoint filters that together match all runs in an experiment.
pub(crate) fn experiment_filters(id: &str) -> Vec<Vec<Condition>> {
    let has_trials = Condition::new(
        &format!("details.{TRIALS_KEY_PREFIX}{id}"),
        Operator::NotEqual,
        Value::Null,
    );
    let experiment_is = |operator| Condition::new("experiment", operator, id);
    vec![vec![experiment_is(Operator::Equal)], vec![experiment_is(Operator::NotEqual), has_trials]]
}

/// Returns disjoint filters that together match all runs in a trial.
pub(crate) fn trial_filters(
    catalog: &ExperimentCatalog,
    trial: &TrialRecord,
) -> Vec<Vec<Condition>> {
    let name = trial_name(trial);
    let id = trial.spec.experiment.as_str();
    let field = format!("details.{TRIALS_KEY_PREFIX}{id}");
    let mut filters = vec![vec![Condition::new(&field, Operator::Contains, format!(",{name},"))]];

    for (_, experiment) in catalog.find_by_default_group(name) {
        let field = format!("details.{TRIALS_KEY_PREFIX}{}", experiment.id);
        filters.push(vec![
            Condition::new("experiment", Operator::Equal, experiment.id.as_str()),
            Condition::new(&field, Operator::Equal, Value::Null),
        ]);
    }
    filters
}

/// Returns a trial's runs, stopping once at least `min_count` are found.
pub(crate) async fn member_runs(
    api: &ApiContext,
    catalog: &ExperimentCatalog,
    trial: &TrialRecord,
    min_count: usize,
) -> Result<Vec<Run>> {
    let is_member = |run: &Run| {
        parent_trials(catalog, run)
            .iter()
            .any(|(_, name)| name.eq_ignore_ascii_case(trial_name(trial)))
    };

    let mut matching_runs = Vec::new();
    for filter in trial_filters(catalog, trial) {
        let mut query =
            Query { limit: u32::try_from(min_count).ok(), ..runs::components_query(filter) };
        while matching_runs.len() < min_count {
            let (runs, cursor) = api.client.runs(&query).await?;
            matching_runs.extend(runs.into_iter().filter(is_member));
            let Some(cursor) = cursor else { break };
            query.cursor = Some(cursor);
            query.limit = None;
        }
    }
    Ok(matching_runs)
}

/// Adds a run to a trial, or removes it.
pub(super) async fn set_association(
    api: &ApiContext,
    catalog: &ExperimentCatalog,
    mut run: Run,
    trial: &TrialRecord,
    is_joining: bool,
) -> Result<()> {
    let name = trial_name(trial);
    let trial_experiment_id = trial.spec.experiment.as_str();
    let key = format!("{TRIALS_KEY_PREFIX}{trial_experiment_id}");

    loop {
        let other_trials = explicit_trials(&run).filter(|(experiment_id, it)| {
            *experiment_id == trial_experiment_id && !it.eq_ignore_ascii_case(name)
        });
        let names: Vec<&str> =
            other_trials.map(|(_, it)| it).chain(is_joining.then_some(name)).collect();
        if names.len() > MAX_TRIALS {
            let message = format!("A trial component can belong to at most {MAX_TRIALS} trials.");
            return Err(ApiError::new("ResourceLimitExceeded", message));
        }

        let previous_value = run.tracking.details.get(&key).cloned().unwrap_or_default();
        // Removing a run from its last trial can also remove it from the experiment. A run that
        // MLflow or the CLI put into the experiment stays there instead, and returns to the default
        // group.
        let leaves_experiment =
            catalog.find_by_default_group(name).any(|(_, it)| it.id == trial_experiment_id)
                || (runs::is_created_by_sagemaker(&run) && !previous_value.is_null());
        let new_experiment = if is_joining {
            (run.experiment == DEFAULT_EXPERIMENT).then_some(trial_experiment_id)
        } else {
            let mut experiment_ids = explicit_trials(&run).map(|(other, _)| other);
            let next_experiment = experiment_ids
                .find(|other| *other != trial_experiment_id && catalog.get(other).is_some());
            let must_move =
                leaves_experiment && names.is_empty() && run.experiment == trial_experiment_id;
            must_move.then_some(next_experiment.unwrap_or(DEFAULT_EXPERIMENT))
        };

        let list = (!names.is_empty()).then(|| format!(",{},", names.join(",")));
        let edit = RunEdit {
            run: run.id.clone(),
            experiment: new_experiment.map(str::to_owned),
            expected_details: [(key.clone(), previous_value.clone())].into(),
            details: [(key.clone(), list.into())].into(),
            ..RunEdit::default()
        };
        match api.client.log_run(edit).await {
            // Another request changed the list first, so reload and retry.
            Err(conflict @ ClientError::Conflict(_)) => {
                run = api.client.run(&format!("@{}", run.id)).await?;
                if *run.tracking.details.get(&key).unwrap_or(&Value::Null) == previous_value {
                    return Err(conflict.into());
                }
            }
            result => return Ok(result.map(drop)?),
        }
    }
}

/// The experiment, parent run and trial that a request's `ExperimentConfig` assigns to its job.
#[derive(Default)]
pub(crate) struct ExperimentAssignment {
    /// The experiment's title.
    pub(crate) experiment: Option<String>,
    /// The id of the run in which the job is nested.
    pub(crate) run: Option<String>,
    trial: Option<TrialRecord>,
}

impl ExperimentAssignment {
    /// Resolves an `ExperimentConfig`. A missing experiment or trial is created, for compatibility
    /// with older releases that accepted any name.
    pub(crate) async fn from_config(api: &ApiContext, config: &Value) -> Result<Self> {
        if config.is_null() {
            return Ok(Self::default());
        }

        let mut catalog = ExperimentCatalog::read(api).await?;
        let mut experiment_id = None;
        if let Some(name) = config["ExperimentName"].as_str() {
            if catalog.find_by_name(name).is_err() {
                let result = super::create(api, name, &Value::Null).await;
                catalog = ExperimentCatalog::read(api).await?;
                // Ignore the error if a concurrent request created the experiment.
                result.or_else(|error| catalog.find_by_name(name).map(drop).map_err(|_| error))?;
            }
            experiment_id = Some(catalog.find_by_name(name)?.1.id.clone());
        }

        let mut run = None;
        if let Some(name) = config["RunName"].as_str() {
            run = none_if_not_found(runs::find(api, name).await)?;
            experiment_id = experiment_id.or(run.as_ref().map(|run| run.experiment.clone()));
        }

        let mut trial = None;
        if let Some(name) = config["TrialName"].as_str() {
            if none_if_not_found(find_including_empty(&api.for_name_check(), &catalog, name).await)?
                .is_none()
            {
                let id = experiment_id.as_deref().unwrap_or(DEFAULT_EXPERIMENT);
                let result = create(api, id, &json!({ "TrialName": name })).await;
                result.map(drop).or_else(|error| {
                    if error == already_exists(TRIAL_ARN_TYPE, name) { Ok(()) } else { Err(error) }
                })?;
            }

            let record = find_including_empty(api, &catalog, name).await?;
            if let Some(requested_experiment) = config["ExperimentName"].as_str()
                && experiment_id.as_ref() != Some(&record.spec.experiment)
            {
                let message = format!(
                    "Trial '{name}' belongs to a different experiment than '{requested_experiment}'."
                );
                return Err(ApiError::validation(message));
            }
            experiment_id = Some(record.spec.experiment.clone());
            trial = Some(record);
        }

        let title = |id: String| {
            catalog
                .get(&id)
                .map(|(_, it)| it.title.clone())
                .ok_or_else(|| not_found(EXPERIMENT_ARN_TYPE, &id))
        };
        Ok(Self {
            experiment: experiment_id.map(title).transpose()?,
            run: run.map(|run| run.id),
            trial,
        })
    }

    /// Adds the job to the assigned trial, if there is one.
    pub(crate) async fn add_job_to_trial(self, api: &ApiContext, job_id: &str) -> Result<()> {
        let Some(trial) = self.trial else { return Ok(()) };
        let run = api.client.run(&format!("@{job_id}")).await?;
        set_association(api, &ExperimentCatalog::default(), run, &trial, true).await
    }
}
