//! Trials, and which runs belong to them.
//!
//! A run names its trials in one detail for each experiment. A run that is in an experiment but in none of its trials is
//! in the default group, which needs no record.

use std::collections::BTreeMap;

use api::protocol::command::Expected;
use api::protocol::query::{Condition, Operator, Query};
use api::records::Record;
use api::tracking::{DEFAULT_EXPERIMENT, Log};
use client::ClientError;
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::trial::{Trial, TrialSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::catalog::{Catalog, default_group};
use super::documents::{EXPERIMENT, TRIAL, history, missing, optional, taken};
use super::runs;
use crate::context::{Api, Caller};
use crate::error::{ApiError, Result};
use crate::resources::without_tags;
use crate::values::{self, id_of, present, text};

/// With the id of an experiment, the detail that has the names of a run's trials in it, as `,a,b,`.
const TRIALS: &str = "sagemaker.trials.";
/// As many as AWS allows for a trial component.
const TRIALS_MAX: usize = 500;

pub(crate) type TrialRecord = RecordOf<Trial>;

pub(super) async fn create(api: &Api, experiment: &str, request: &Value) -> Result<TrialRecord> {
    let name = text(request, "TrialName");
    let spec = TrialSpec { experiment: experiment.to_owned(), request: without_tags(request) };
    match api
        .client
        .apply::<Trial>(id_of(name)?, &spec, values::tags(request), Expected::Absent)
        .await
    {
        Err(ClientError::Exists(_)) => Err(taken(TRIAL, name)),
        created => Ok(created?),
    }
}

pub(super) fn title(trial: &TrialRecord) -> &str {
    text(&trial.spec.request, "TrialName")
}

pub(super) fn is_stored(trial: &TrialRecord) -> bool {
    trial.status != 0
}

pub(crate) async fn find(api: &Api, catalog: &Catalog, name: &str) -> Result<TrialRecord> {
    let trial = find_even_empty(api, catalog, name).await?;
    match is_stored(&trial) || !members(api, catalog, &trial, 1).await?.is_empty() {
        true => Ok(trial),
        false => Err(missing(TRIAL, name)),
    }
}

/// Also a default group that has neither a record nor runs.
pub(super) async fn find_even_empty(
    api: &Api,
    catalog: &Catalog,
    name: &str,
) -> Result<TrialRecord> {
    let Ok(id) = id_of(name) else { return Err(missing(TRIAL, name)) };
    let stored = optional(api.client.record::<Trial>(id.as_str()).await)?;
    let stored = stored.filter(|trial| catalog.get(&trial.spec.experiment).is_some());
    let group = || {
        let (name, experiment) = catalog.with_group(name).next()?;
        let request = json!({ "TrialName": default_group(name) });
        let spec = TrialSpec { experiment: experiment.id.clone(), request };
        let (owner, created_ms) = (experiment.user.clone(), experiment.created_ms);
        Some(Record { owner, created_ms, ..Record::of(id.to_string(), id.clone(), spec, 0) })
    };
    stored.or_else(group).ok_or_else(|| missing(TRIAL, name))
}

/// The trials of the experiment with this id, or of all.
pub(crate) async fn all(
    api: &Api,
    catalog: &Catalog,
    experiment: Option<&str>,
) -> Result<Vec<TrialRecord>> {
    let filter = experiment.map(|id| Condition::new("experiment", Operator::Equal, id));
    let stored = api.client.records::<TrialRecord>(Trial::NAME, Vec::from_iter(filter)).await?;
    let stored = stored.into_iter().map(|it| (it.id.clone(), it));
    let mut all: BTreeMap<String, TrialRecord> = stored.collect();
    for (name, _) in catalog.all().filter(|(_, one)| experiment.is_none_or(|id| id == one.id)) {
        let group = default_group(name);
        if !all.contains_key(id_of(&group)?.as_str()) {
            let found = optional(find(&api.probing(), catalog, &group).await)?;
            all.extend(found.map(|trial| (trial.id.clone(), trial)));
        }
    }
    let is_meant = |id: &str| catalog.get(id).is_some() && experiment.is_none_or(|one| one == id);
    Ok(all.into_values().filter(|trial| is_meant(&trial.spec.experiment)).collect())
}

/// A trial as `Describe…` and `Search` have it.
pub(crate) fn document(caller: &Caller, catalog: &Catalog, trial: &TrialRecord) -> Value {
    let (name, request) = (title(trial), &trial.spec.request);
    let experiment = catalog.get(&trial.spec.experiment).map_or("", |(name, _)| name);
    // The SDK expects the spelling that it has sent.
    let sent = request["ExperimentName"].as_str().filter(|it| it.eq_ignore_ascii_case(experiment));
    let mut members = history(&trial.owner, trial.created_ms, trial.status);
    members.extend(present(json!({
        "TrialName": name,
        "TrialArn": caller.arn(TRIAL, name),
        "DisplayName": request["DisplayName"].as_str().unwrap_or(name),
        "ExperimentName": sent.unwrap_or(experiment),
        "MetadataProperties": request["MetadataProperties"],
        "Tags": crate::tags::listed(&trial.tags),
    })));
    members.into()
}

/// The trials with which a run was associated: the id of the experiment, and the name.
pub(super) fn associated(run: &Run) -> impl Iterator<Item = (&str, &str)> {
    let details = run.tracking.details.iter();
    let lists = details.filter_map(|(key, it)| Some((key.strip_prefix(TRIALS)?, it.as_str()?)));
    lists.flat_map(|(experiment, names)| {
        names.split(',').filter(|name| !name.is_empty()).map(move |name| (experiment, name))
    })
}

/// All trials of a run: the name of the experiment, and that of the trial.
pub(super) fn parents<'a>(catalog: &'a Catalog, run: &Run) -> Vec<(&'a str, String)> {
    let named = |(id, trial): (&str, &str)| Some((catalog.get(id)?.0, trial.to_owned()));
    let mut all: Vec<_> = associated(run).filter_map(named).collect();
    // SageMaker has no default experiment: what it creates without one is in none.
    let is_unassigned = run.experiment == DEFAULT_EXPERIMENT && runs::is_of_sagemaker(run);
    if !is_unassigned && associated(run).all(|(id, _)| id != run.experiment) {
        all.extend(catalog.get(&run.experiment).map(|(name, _)| (name, default_group(name))));
    }
    all
}

/// Filters that together find all runs of an experiment, none of them twice.
pub(crate) fn in_experiment(id: &str) -> Vec<Vec<Condition>> {
    let has_trials =
        Condition::new(&format!("details.{TRIALS}{id}"), Operator::NotEqual, Value::Null);
    let own = |operator| Condition::new("experiment", operator, id);
    vec![vec![own(Operator::Equal)], vec![own(Operator::NotEqual), has_trials]]
}

/// The same for a trial.
pub(crate) fn in_trial(catalog: &Catalog, trial: &TrialRecord) -> Vec<Vec<Condition>> {
    let (name, id) = (title(trial), trial.spec.experiment.as_str());
    let field = format!("details.{TRIALS}{id}");
    let mut filters = vec![vec![Condition::new(&field, Operator::Contains, format!(",{name},"))]];
    for (_, experiment) in catalog.with_group(name) {
        let field = format!("details.{TRIALS}{}", experiment.id);
        filters.push(vec![
            Condition::new("experiment", Operator::Equal, experiment.id.as_str()),
            Condition::new(&field, Operator::Equal, Value::Null),
        ]);
    }
    filters
}

/// The runs of a trial, or at least `enough` of them.
pub(crate) async fn members(
    api: &Api,
    catalog: &Catalog,
    trial: &TrialRecord,
    enough: usize,
) -> Result<Vec<Run>> {
    let is_member = |run: &Run| {
        parents(catalog, run).iter().any(|(_, name)| name.eq_ignore_ascii_case(title(trial)))
    };
    let mut all = Vec::new();
    for filter in in_trial(catalog, trial) {
        let mut query = Query { limit: u32::try_from(enough).ok(), ..runs::query(filter) };
        while all.len() < enough {
            let (runs, cursor) = api.client.runs(&query).await?;
            all.extend(runs.into_iter().filter(is_member));
            let Some(cursor) = cursor else { break };
            (query.cursor, query.limit) = (Some(cursor), None);
        }
    }
    Ok(all)
}

/// Puts a run into a trial, or takes it out.
pub(super) async fn associate(
    api: &Api,
    catalog: &Catalog,
    mut run: Run,
    trial: &TrialRecord,
    joins: bool,
) -> Result<()> {
    let (name, id) = (title(trial), trial.spec.experiment.as_str());
    let key = format!("{TRIALS}{id}");
    loop {
        let others =
            associated(&run).filter(|(of, it)| *of == id && !it.eq_ignore_ascii_case(name));
        let names: Vec<&str> = others.map(|(_, it)| it).chain(joins.then_some(name)).collect();
        if names.len() > TRIALS_MAX {
            let text = format!("A trial component is in at most {TRIALS_MAX} trials.");
            return Err(ApiError::new("ResourceLimitExceeded", text));
        }
        let former = run.tracking.details.get(&key).cloned().unwrap_or_default();
        // A run that MLflow or `cluster` has put into the experiment returns to the default group.
        let leaves = catalog.with_group(name).any(|(_, it)| it.id == id)
            || (runs::is_of_sagemaker(&run) && !former.is_null());
        let experiment = if joins {
            Some(id).filter(|_| run.experiment == DEFAULT_EXPERIMENT)
        } else {
            let mut rest = associated(&run).map(|(other, _)| other);
            let next = rest.find(|other| *other != id && catalog.get(other).is_some());
            Some(next.unwrap_or(DEFAULT_EXPERIMENT))
                .filter(|_| leaves && names.is_empty() && run.experiment == id)
        };
        let list = (!names.is_empty()).then(|| format!(",{},", names.join(",")));
        let log = Log {
            run: run.id.clone(),
            experiment: experiment.map(str::to_owned),
            expects: [(key.clone(), former.clone())].into(),
            details: [(key.clone(), list.into())].into(),
            ..Log::default()
        };
        match api.client.log(log).await {
            // Another request was faster.
            Err(conflict @ ClientError::Conflict(_)) => {
                run = api.client.run(&format!("@{}", run.id)).await?;
                if *run.tracking.details.get(&key).unwrap_or(&Value::Null) == former {
                    return Err(conflict.into());
                }
            }
            logged => return Ok(logged.map(drop)?),
        }
    }
}

/// Where the `ExperimentConfig` of a request puts its job.
#[derive(Default)]
pub(crate) struct Assignment {
    /// The title of the experiment.
    pub(crate) experiment: Option<String>,
    /// The id of the run in which the job is nested.
    pub(crate) run: Option<String>,
    trial: Option<TrialRecord>,
}

impl Assignment {
    /// Creates an experiment or trial that is missing, because earlier releases accepted any names.
    pub(crate) async fn of(api: &Api, config: &Value) -> Result<Self> {
        if config.is_null() {
            return Ok(Self::default());
        }
        let mut catalog = Catalog::read(api).await?;
        let mut id = None;
        if let Some(name) = config["ExperimentName"].as_str() {
            if catalog.named(name).is_err() {
                let created = super::create(api, name, &Value::Null).await;
                catalog = Catalog::read(api).await?;
                created.or_else(|error| catalog.named(name).map(drop).map_err(|_| error))?;
            }
            id = Some(catalog.named(name)?.1.id.clone());
        }
        let mut run = None;
        if let Some(name) = config["RunName"].as_str() {
            run = optional(runs::find(api, name).await)?;
            id = id.or(run.as_ref().map(|run| run.experiment.clone()));
        }
        let mut trial = None;
        if let Some(name) = config["TrialName"].as_str() {
            if optional(find_even_empty(&api.probing(), &catalog, name).await)?.is_none() {
                let id = id.as_deref().unwrap_or(DEFAULT_EXPERIMENT);
                let created = create(api, id, &json!({ "TrialName": name })).await;
                created
                    .map(drop)
                    .or_else(|e| if e == taken(TRIAL, name) { Ok(()) } else { Err(e) })?;
            }
            let found = find_even_empty(api, &catalog, name).await?;
            if let Some(wanted) = config["ExperimentName"].as_str()
                && id.as_ref() != Some(&found.spec.experiment)
            {
                let text = format!("Trial '{name}' belongs to another experiment than '{wanted}'.");
                return Err(ApiError::validation(text));
            }
            (id, trial) = (Some(found.spec.experiment.clone()), Some(found));
        }
        let title = |id: String| {
            catalog.get(&id).map(|(_, it)| it.title.clone()).ok_or_else(|| missing(EXPERIMENT, &id))
        };
        Ok(Self { experiment: id.map(title).transpose()?, run: run.map(|run| run.id), trial })
    }

    /// Puts the job with this id into the trial.
    pub(crate) async fn complete(self, api: &Api, job: &str) -> Result<()> {
        let Some(trial) = self.trial else { return Ok(()) };
        let run = api.client.run(&format!("@{job}")).await?;
        associate(api, &Catalog::default(), run, &trial, true).await
    }
}
