//! The operations on trial components.

use api::now_ms;
use api::records::Phase;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_RUN, Log};
use client::ClientError;
use coordinator_core::kinds::run::Run;
use serde_json::{Value, json};

use super::catalog::Catalog;
use super::documents::{COMPONENT, TRIAL, optional, taken};
use super::reserved::{CHANGED, DELETED, INPUT, KEPT, MESSAGE, NAME, OUTPUT, PARAMETER};
use super::{component, runs, trials};
use crate::context::{Api, Call};
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::search::{self, Resource};
use crate::values::{self, text, time};

/// Clients send times in whole seconds, by their own clocks.
const CLOCK_MS: u64 = 2_000;

pub(super) async fn answer(call: Call<'_>, catalog: &Catalog) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, "TrialComponentName");
    let run = match operation {
        "ListTrialComponents" => return list(call, catalog).await,
        "CreateTrialComponent" => create(api, name, request).await?,
        _ => runs::find(api, runs::name_in(name).as_deref().unwrap_or(name)).await?,
    };
    let mut reply = json!({ "TrialComponentArn": caller.arn(COMPONENT, &runs::name(&run)) });
    match operation {
        "CreateTrialComponent" => {}
        "DescribeTrialComponent" => {
            reply = component::document(api, caller, catalog, &run);
            component::complete(api, [(run.id.as_str(), &mut reply)].into()).await?;
        }
        "UpdateTrialComponent" => {
            let shown = component::document(api, caller, catalog, &run);
            api.client.log(changes(request, &shown, Some(&run))?).await?;
        }
        "DeleteTrialComponent" => delete(api, catalog, name, run).await?,
        _ => {
            let trial = trials::find_even_empty(api, catalog, text(request, "TrialName")).await?;
            let joins = operation == "AssociateTrialComponent";
            trials::associate(api, catalog, run, &trial, joins).await?;
            reply["TrialArn"] = caller.arn(TRIAL, trials::title(&trial)).into();
        }
    }
    Ok(reply)
}

async fn create(api: &Api, name: &str, request: &Value) -> Result<Run> {
    if optional(runs::find(&api.probing(), name).await)?.is_some() {
        return Err(taken(COMPONENT, name));
    }
    let mut log = changes(request, &Value::Null, None)?;
    log.details.insert(NAME.to_owned(), name.into());
    log.tags.extend(values::tags(request).into_iter().map(|(key, value)| (key, Some(value))));
    let title = log.title.clone().or(Some(name.to_owned()));
    let alias = Some(runs::alias(name));
    match api.client.log(Log { creates: true, alias, title, ..log }).await {
        Err(conflict @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            Err(match optional(api.client.run(&runs::alias(name)).await)? {
                Some(run) if run.tracking.is_discarded => ApiError::validation(format!(
                    "TrialComponent '{name}' was deleted with MLflow: restore the run {} there, or choose another name.",
                    run.id
                )),
                Some(_) => taken(COMPONENT, name),
                None => conflict.into(),
            })
        }
        created => Ok(created?),
    }
}

/// A job stays, as on SageMaker. Only its component goes.
async fn delete(api: &Api, catalog: &Catalog, name: &str, run: Run) -> Result<()> {
    if let Some((_, trial)) = trials::associated(&run).find(|(id, _)| catalog.get(id).is_some()) {
        return Err(ApiError::validation(format!(
            "TrialComponent '{name}' is linked to the trial '{trial}': disassociate it first."
        )));
    }
    if run.kind == KIND_RUN {
        return Ok(api.client.delete(KIND_RUN, &run.id).await.map(drop)?);
    }
    let log = Log {
        run: run.id,
        experiment: Some(DEFAULT_EXPERIMENT.to_owned()),
        details: [(DELETED.to_owned(), true.into())].into(),
        ..Log::default()
    };
    Ok(api.client.log(log).await.map(drop)?)
}

async fn list(call: Call<'_>, catalog: &Catalog) -> Result<Value> {
    let Call { api, caller, request, .. } = call;
    let mut filters = Vec::new();
    if let Some(name) = request["ExperimentName"].as_str() {
        filters.push(json!({ "Name": "Parents.ExperimentName", "Value": catalog.named(name)?.0 }));
    }
    if let Some(name) = request["TrialName"].as_str() {
        trials::find_even_empty(api, catalog, name).await?;
        filters.push(json!({ "Name": "Parents.TrialName", "Value": name }));
    }
    if let Some(arn) = request["SourceArn"].as_str() {
        if let Some(component) = crate::lineage::of_transform(api, caller, arn).await? {
            return Ok(json!({ "TrialComponentSummaries": [component] }));
        }
        filters.push(json!({ "Name": "Source.SourceArn", "Value": arn }));
    }
    search::list(call, catalog, Resource::Component, filters).await
}

/// What a request changes. The SDK sends back all that it was `shown`, which must not become a part of the record.
fn changes(request: &Value, shown: &Value, run: Option<&Run>) -> Result<Log> {
    let id = run.map_or("", |run| &run.id);
    let title = request["DisplayName"].as_str().filter(|title| shown["DisplayName"] != *title);
    let mut log = Log {
        run: id.to_owned(),
        title: title.map(str::to_owned),
        replaces_parameters: true,
        details: [(CHANGED.to_owned(), now_ms().into())].into(),
        ..Log::default()
    };
    let given = |member: &str| request[member].as_object().into_iter().flatten();
    let removed = |member: &str| {
        let names = request[format!("{member}ToRemove")].as_array().into_iter().flatten();
        names.filter_map(Value::as_str)
    };
    for (name, value) in given("Parameters") {
        let (text, typed) = match (&value["NumberValue"], value["StringValue"].as_str()) {
            (Value::Number(it), _) => (it.to_string(), json!({ "NumberValue": it.as_f64() })),
            (_, Some(text)) => (text.to_owned(), json!({ "StringValue": text })),
            _ => {
                let text = format!("The parameter '{name}' needs a NumberValue or a StringValue.");
                return Err(ApiError::validation(text));
            }
        };
        let former = &shown["Parameters"][name];
        let is_same = |kind: &str| former[kind].as_f64().is_some_and(|it| typed[kind] == it);
        if *former != typed && !is_same("NumberValue") {
            let unusual = Some(typed).filter(|typed| *typed != component::parameter(&text));
            log.details.insert(format!("{PARAMETER}{name}"), unusual.into());
            log.parameters.insert(name.clone(), text);
        }
    }
    for name in removed("Parameters") {
        log.parameters.remove(name);
        log.removed_parameters.push(name.to_owned());
        log.details.insert(format!("{PARAMETER}{name}"), Value::Null);
    }
    for (member, prefix) in [("InputArtifacts", INPUT), ("OutputArtifacts", OUTPUT)] {
        let is_new = |(name, artifact): &(&String, &Value)| {
            shown[member][name] != **artifact && artifact["Value"] != format!("runs:/{id}/{name}")
        };
        let new = given(member).filter(is_new).map(|(name, artifact)| (name.as_str(), artifact));
        for (name, artifact) in new.chain(removed(member).map(|name| (name, &Value::Null))) {
            log.tags
                .insert(format!("{prefix}{name}"), artifact["Value"].as_str().map(str::to_owned));
            log.details.insert(format!("{prefix}{name}"), artifact["MediaType"].clone());
        }
    }
    // The cluster alone knows the state and the times of a job.
    if run.is_none_or(|run| run.kind == KIND_RUN) {
        change_state(request, run, &mut log)?;
    }
    Ok(log)
}

fn change_state(request: &Value, run: Option<&Run>, log: &mut Log) -> Result<()> {
    let (start, end) = (time(request, "StartTime")?, time(request, "EndTime")?);
    let kept = [start.into(), end.into(), request["MetadataProperties"].clone()];
    let kept = KEPT.iter().zip(kept).filter(|(_, value)| !value.is_null());
    log.details.extend(kept.map(|(member, value)| (format!("sagemaker.{member}"), value)));
    let status =
        jobs::STATUSES.iter().find(|(name, _)| request["Status"]["PrimaryStatus"] == *name);
    if status.is_some() {
        log.details.insert(MESSAGE.to_owned(), text(&request["Status"], "Message").into());
    }
    // One without a status only describes something. It must not look as if it ran for ever.
    let phase = status.and_then(|(_, phases)| phases.last().copied());
    let phase = phase.unwrap_or(run.map_or(Phase::Succeeded, |run| run.phase));
    let now = now_ms();
    let [start, end] = [start, end].map(|time| time.map(|seconds| (seconds * 1e3) as u64));
    // A run is listed by its start, so a start that is about its creation changes no order.
    let created = run.map_or(now, |run| run.created_ms);
    log.started_ms = start.filter(|start| start.saturating_add(CLOCK_MS) < created);
    let ended = end.or(run.and_then(|run| run.ended_ms.filter(|_| run.phase == phase)));
    log.ended_ms =
        phase.is_terminal().then(|| ended.unwrap_or(now).max(log.started_ms.unwrap_or(created)));
    log.started_ms = log.started_ms.or(run.is_none().then_some(now));
    log.phase = (status.is_some() || run.is_none()).then_some(phase);
    Ok(())
}
