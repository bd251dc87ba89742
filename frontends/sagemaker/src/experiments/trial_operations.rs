//! The operations on trials.

use std::collections::BTreeMap;

use api::protocol::command::Expected;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::trial::Trial;
use serde_json::{Value, json};

use super::catalog::Catalog;
use super::documents::TRIAL;
use super::runs;
use super::trials::{create, document, find, find_even_empty, is_stored, members, parents, title};
use crate::context::Call;
use crate::error::{ApiError, Result};
use crate::search::{self, Resource};
use crate::values::text;

pub(super) async fn answer(call: Call<'_>, catalog: &Catalog) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, "TrialName");
    let trial = match operation {
        "ListTrials" => return list(call, catalog).await,
        "DescribeTrial" => return Ok(document(caller, catalog, &find(api, catalog, name).await?)),
        "CreateTrial" => {
            create(api, &catalog.named(text(request, "ExperimentName"))?.1.id, request).await?
        }
        "UpdateTrial" => {
            let mut trial = find(api, catalog, name).await?;
            if request["DisplayName"].is_string() {
                trial.spec.request["DisplayName"] = request["DisplayName"].clone();
            }
            api.client
                .apply::<Trial>(trial.name, &trial.spec, BTreeMap::new(), Expected::Any)
                .await?
        }
        _ => {
            let trial = find_even_empty(api, catalog, name).await?;
            if !members(api, catalog, &trial, 1).await?.is_empty() {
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
    Ok(json!({ "TrialArn": caller.arn(TRIAL, title(&trial)) }))
}

pub(super) async fn list(call: Call<'_>, catalog: &Catalog) -> Result<Value> {
    let Call { api, request, .. } = call;
    let mut filters = Vec::new();
    if let Some(name) = request["ExperimentName"].as_str() {
        filters.push(json!({ "Name": "ExperimentName", "Value": catalog.named(name)?.0 }));
    }
    if let Some(name) = request["TrialComponentName"].as_str() {
        let parents = parents(catalog, &runs::find(api, name).await?);
        let names: Vec<String> = parents.into_iter().map(|(_, trial)| trial).collect();
        filters.push(json!({ "Name": "TrialName", "Operator": "In", "Value": names.join(",") }));
    }
    search::list(call, catalog, Resource::Trial, filters).await
}
