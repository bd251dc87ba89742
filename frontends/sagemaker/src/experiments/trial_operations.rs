//! The operations on trials.

use std::collections::BTreeMap;

use api::protocol::command::Precondition;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::trial::Trial;
use serde_json::{Value, json};

use super::catalog::ExperimentCatalog;
use super::documents::TRIAL_ARN_TYPE;
use super::runs;
use super::trials::{
    create, describe, find, find_including_empty, is_stored, member_runs, parent_trials, trial_name,
};
use crate::context::OperationCall;
use crate::error::{ApiError, Result};
use crate::search::{self, SearchResource};
use crate::values::get_str;

pub(super) async fn handle_operation(
    call: OperationCall<'_>,
    catalog: &ExperimentCatalog,
) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, "TrialName");

    let trial = match operation {
        "ListTrials" => return list(call, catalog).await,
        "DescribeTrial" => return Ok(describe(caller, catalog, &find(api, catalog, name).await?)),
        "CreateTrial" => {
            create(api, &catalog.find_by_name(get_str(request, "ExperimentName"))?.1.id, request)
                .await?
        }
        "UpdateTrial" => {
            let mut trial = find(api, catalog, name).await?;
            if request["DisplayName"].is_string() {
                trial.spec.request["DisplayName"] = request["DisplayName"].clone();
            }
            api.client
                .apply::<Trial>(trial.name, &trial.spec, BTreeMap::new(), Precondition::Any)
                .await?
        }
        // `DeleteTrial`.
        _ => {
            let trial = find_including_empty(api, catalog, name).await?;
            if !member_runs(api, catalog, &trial, 1).await?.is_empty() {
                return Err(ApiError::validation(format!(
                    "Trial '{name}' still has trial components: disassociate them first."
                )));
            }
            if is_stored(&trial) {
                api.client.delete(Trial::NAME, &trial.id).await?;
            }
            trial
        }
    };

    Ok(json!({ "TrialArn": caller.arn(TRIAL_ARN_TYPE, trial_name(&trial)) }))
}

pub(super) async fn list(call: OperationCall<'_>, catalog: &ExperimentCatalog) -> Result<Value> {
    let OperationCall { api, request, .. } = call;
    let mut filters = Vec::new();
    if let Some(name) = request["ExperimentName"].as_str() {
        filters.push(json!({ "Name": "ExperimentName", "Value": catalog.find_by_name(name)?.0 }));
    }
    if let Some(name) = request["TrialComponentName"].as_str() {
        let parents = parent_trials(catalog, &runs::find(api, name).await?);
        let names: Vec<String> = parents.into_iter().map(|(_, trial)| trial).collect();
        filters.push(json!({ "Name": "TrialName", "Operator": "In", "Value": names.join(",") }));
    }

    search::list(call, catalog, SearchResource::Trial, filters).await
}
