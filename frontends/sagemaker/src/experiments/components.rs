//! The operations on SageMaker trial components. Each component is a run: either a job, or a run
//! that a client logged.

use api::now_ms;
use api::records::Phase;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_RUN, RunEdit};
use client::ClientError;
use coordinator_core::kinds::run::Run;
use serde_json::{Value, json};

use super::catalog::ExperimentCatalog;
use super::documents::{COMPONENT_ARN_TYPE, TRIAL_ARN_TYPE, already_exists, none_if_not_found};
use super::reserved::{
    DELETED_KEY, INPUT_PREFIX, MESSAGE_KEY, MODIFIED_TIME_KEY, NAME_KEY, OUTPUT_PREFIX,
    PARAMETER_PREFIX, VERBATIM_FIELDS,
};
use super::{component, runs, trials};
use crate::context::{ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::search::{self, SearchResource};
use crate::values::{self, get_str, get_timestamp};

/// Clients send times in whole seconds, by their own clocks.
const CLOCK_TOLERANCE_MS: u64 = 2_000;

pub(super) async fn handle_operation(
    call: OperationCall<'_>,
    catalog: &ExperimentCatalog,
) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, "TrialComponentName");
    let run = match operation {
        "ListTrialComponents" => return list(call, catalog).await,
        "CreateTrialComponent" => create(api, name, request).await?,
        _ => {
            runs::find(api, runs::component_name_from_arn(name).as_deref().unwrap_or(name)).await?
        }
    };

    let mut response =
        json!({ "TrialComponentArn": caller.arn(COMPONENT_ARN_TYPE, &runs::component_name(&run)) });
    match operation {
        "CreateTrialComponent" => {}
        "DescribeTrialComponent" => {
            response = component::describe(api, caller, catalog, &run);
            component::add_stored_data(api, [(run.id.as_str(), &mut response)].into()).await?;
        }
        "UpdateTrialComponent" => {
            let current_document = component::describe(api, caller, catalog, &run);
            api.client.log_run(build_update(request, &current_document, Some(&run))?).await?;
        }
        "DeleteTrialComponent" => delete(api, catalog, name, run).await?,
        // `AssociateTrialComponent` or `DisassociateTrialComponent`.
        _ => {
            let trial =
                trials::find_including_empty(api, catalog, get_str(request, "TrialName")).await?;
            let is_associate = operation == "AssociateTrialComponent";
            trials::set_association(api, catalog, run, &trial, is_associate).await?;
            response["TrialArn"] = caller.arn(TRIAL_ARN_TYPE, trials::trial_name(&trial)).into();
        }
    }
    Ok(response)
}

async fn create(api: &ApiContext, name: &str, request: &Value) -> Result<Run> {
    if none_if_not_found(runs::find(&api.for_name_check(), name).await)?.is_some() {
        return Err(already_exists(COMPONENT_ARN_TYPE, name));
    }

    let mut edit = build_update(request, &Value::Null, None)?;
    edit.details.insert(NAME_KEY.to_owned(), name.into());
    edit.tags
        .extend(values::parse_tags(request).into_iter().map(|(key, value)| (key, Some(value))));
    let title = edit.title.clone().or(Some(name.to_owned()));
    let alias = Some(runs::alias(name));

    match api.client.log_run(RunEdit { create_run: true, alias, title, ..edit }).await {
        Err(conflict @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            Err(match none_if_not_found(api.client.run(&runs::alias(name)).await)? {
                Some(run) if run.tracking.is_discarded => ApiError::validation(format!(
                    "TrialComponent '{name}' was deleted with MLflow: restore the run {} there, or choose another name.",
                    run.id
                )),
                Some(_) => already_exists(COMPONENT_ARN_TYPE, name),
                None => conflict.into(),
            })
        }
        result => Ok(result?),
    }
}

/// Deletes a component. As in SageMaker, the job behind it is not deleted.
async fn delete(api: &ApiContext, catalog: &ExperimentCatalog, name: &str, run: Run) -> Result<()> {
    if let Some((_, trial)) =
        trials::explicit_trials(&run).find(|(id, _)| catalog.get(id).is_some())
    {
        return Err(ApiError::validation(format!(
            "TrialComponent '{name}' is linked to the trial '{trial}': disassociate it first."
        )));
    }

    if run.kind == KIND_RUN {
        return Ok(api.client.delete(KIND_RUN, &run.id).await.map(drop)?);
    }

    // The run is a job, so keep it and only mark its component as deleted.
    let edit = RunEdit {
        run: run.id,
        experiment: Some(DEFAULT_EXPERIMENT.to_owned()),
        details: [(DELETED_KEY.to_owned(), true.into())].into(),
        ..RunEdit::default()
    };
    Ok(api.client.log_run(edit).await.map(drop)?)
}

async fn list(call: OperationCall<'_>, catalog: &ExperimentCatalog) -> Result<Value> {
    let OperationCall { api, caller, request, .. } = call;
    let mut filters = Vec::new();
    if let Some(name) = request["ExperimentName"].as_str() {
        filters.push(
            json!({ "Name": "Parents.ExperimentName", "Value": catalog.find_by_name(name)?.0 }),
        );
    }
    if let Some(name) = request["TrialName"].as_str() {
        trials::find_including_empty(api, catalog, name).await?;
        filters.push(json!({ "Name": "Parents.TrialName", "Value": name }));
    }
    if let Some(arn) = request["SourceArn"].as_str() {
        if let Some(component) = crate::lineage::transform_component(api, caller, arn).await? {
            return Ok(json!({ "TrialComponentSummaries": [component] }));
        }
        filters.push(json!({ "Name": "Source.SourceArn", "Value": arn }));
    }

    search::list(call, catalog, SearchResource::TrialComponent, filters).await
}

/// Builds the update for a request. The SDK echoes back all of `current_document`, so only values
/// that differ from it are stored.
fn build_update(request: &Value, current_document: &Value, run: Option<&Run>) -> Result<RunEdit> {
    let id = run.map_or("", |run| &run.id);
    let title =
        request["DisplayName"].as_str().filter(|title| current_document["DisplayName"] != *title);
    let mut edit = RunEdit {
        run: id.to_owned(),
        title: title.map(str::to_owned),
        replaces_parameters: true,
        details: [(MODIFIED_TIME_KEY.to_owned(), now_ms().into())].into(),
        ..RunEdit::default()
    };

    let entries = |field: &str| request[field].as_object().into_iter().flatten();
    let removed_names = |field: &str| {
        let names = request[format!("{field}ToRemove")].as_array().into_iter().flatten();
        names.filter_map(Value::as_str)
    };

    for (name, value) in entries("Parameters") {
        let (text, typed_value) = match (&value["NumberValue"], value["StringValue"].as_str()) {
            (Value::Number(it), _) => (it.to_string(), json!({ "NumberValue": it.as_f64() })),
            (_, Some(text)) => (text.to_owned(), json!({ "StringValue": text })),
            _ => {
                let message =
                    format!("The parameter '{name}' needs a NumberValue or a StringValue.");
                return Err(ApiError::validation(message));
            }
        };
        let previous_value = &current_document["Parameters"][name];
        let is_same_number =
            |kind: &str| previous_value[kind].as_f64().is_some_and(|it| typed_value[kind] == it);
        if *previous_value != typed_value && !is_same_number("NumberValue") {
            let type_override = Some(typed_value)
                .filter(|typed_value| *typed_value != component::infer_parameter(&text));
            edit.details.insert(format!("{PARAMETER_PREFIX}{name}"), type_override.into());
            edit.parameters.insert(name.clone(), text);
        }
    }

    for name in removed_names("Parameters") {
        edit.parameters.remove(name);
        edit.removed_parameters.push(name.to_owned());
        edit.details.insert(format!("{PARAMETER_PREFIX}{name}"), Value::Null);
    }

    for (field, prefix) in [("InputArtifacts", INPUT_PREFIX), ("OutputArtifacts", OUTPUT_PREFIX)] {
        let is_new = |(name, artifact): &(&String, &Value)| {
            current_document[field][name] != **artifact
                && artifact["Value"] != format!("runs:/{id}/{name}")
        };
        let new_artifacts =
            entries(field).filter(is_new).map(|(name, artifact)| (name.as_str(), artifact));
        for (name, artifact) in
            new_artifacts.chain(removed_names(field).map(|name| (name, &Value::Null)))
        {
            edit.tags
                .insert(format!("{prefix}{name}"), artifact["Value"].as_str().map(str::to_owned));
            edit.details.insert(format!("{prefix}{name}"), artifact["MediaType"].clone());
        }
    }

    // A job's state and times come from the cluster, never from the client.
    if run.is_none_or(|run| run.kind == KIND_RUN) {
        apply_state_change(request, run, &mut edit)?;
    }
    Ok(edit)
}

fn apply_state_change(request: &Value, run: Option<&Run>, edit: &mut RunEdit) -> Result<()> {
    let start = get_timestamp(request, "StartTime")?;
    let end = get_timestamp(request, "EndTime")?;
    let verbatim_values = [start.into(), end.into(), request["MetadataProperties"].clone()];
    let verbatim_values =
        VERBATIM_FIELDS.iter().zip(verbatim_values).filter(|(_, value)| !value.is_null());
    edit.details
        .extend(verbatim_values.map(|(field, value)| (format!("sagemaker.{field}"), value)));

    let status =
        jobs::STATUSES.iter().find(|(name, _)| request["Status"]["PrimaryStatus"] == *name);
    if status.is_some() {
        edit.details.insert(MESSAGE_KEY.to_owned(), get_str(&request["Status"], "Message").into());
    }

    // A new component without a status only holds metadata. Mark it as succeeded, so that it does
    // not appear to run forever.
    let phase = status.and_then(|(_, phases)| phases.last().copied());
    let phase = phase.unwrap_or(run.map_or(Phase::Succeeded, |run| run.phase));

    let now = now_ms();
    let [start, end] = [start, end].map(|time| time.map(|seconds| (seconds * 1e3) as u64));
    // Runs are listed by start time, and the client's imprecise time could reorder them. Use it
    // only if it is clearly earlier than the creation time.
    let created_ms = run.map_or(now, |run| run.created_ms);
    edit.started_ms = start.filter(|start| start.saturating_add(CLOCK_TOLERANCE_MS) < created_ms);
    let ended_ms = end.or(run.and_then(|run| run.ended_ms.filter(|_| run.phase == phase)));
    edit.ended_ms = phase
        .is_terminal()
        .then(|| ended_ms.unwrap_or(now).max(edit.started_ms.unwrap_or(created_ms)));
    edit.started_ms = edit.started_ms.or(run.is_none().then_some(now));
    edit.phase = (status.is_some() || run.is_none()).then_some(phase);
    Ok(())
}
