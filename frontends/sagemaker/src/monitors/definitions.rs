//! Implements job definitions for the four monitoring types. Each record stores the request, which
//! is also the `Describe…` response.

use api::protocol::command::Precondition;
use client::Optional;
use coordinator_core::kinds::endpoint_config::EndpointConfigSpec;
use coordinator_core::kinds::monitor::{MonitorDefinition, MonitorSubject};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::request::JobDefinition;
use super::{
    map_name_conflict, matches_filters, monitoring_type_names, non_null_fields, not_found,
};
use crate::context::{ApiContext, OperationCall};
use crate::error::Result;
use crate::resources::without_tags;
use crate::values::{self, ListOperation, get_str, to_epoch_seconds, to_record_name};

const DEFINITION_NAME_FIELD: &str = "JobDefinitionName";
const RESOURCE_LABEL: &str = "Monitoring Job Definition";

type DefinitionRecord = RecordOf<MonitorDefinition>;

pub(super) async fn handle_operation(
    call: OperationCall<'_>,
    subject: MonitorSubject,
) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, DEFINITION_NAME_FIELD);
    let (_, resource_type) = monitoring_type_names(subject);

    if operation.starts_with("Create") {
        JobDefinition::from_request(subject, request).validate_input()?;
        // Job definitions reuse this spec type, which only wraps a request.
        let spec = EndpointConfigSpec { request: without_tags(request) };
        let creation = api.client.apply::<MonitorDefinition>(
            to_record_name(name)?,
            &spec,
            values::parse_tags(request),
            Precondition::Absent,
        );
        creation.await.map_err(|error| map_name_conflict(error, RESOURCE_LABEL, name))?;
        return Ok(json!({ "JobDefinitionArn": caller.arn(resource_type, name) }));
    }

    if operation.starts_with("List") {
        let summarize = |definition: &DefinitionRecord| {
            let stored_request = &definition.spec.request;
            let name = get_str(&definition.spec.request, DEFINITION_NAME_FIELD);
            non_null_fields(json!({
                "MonitoringJobDefinitionName": name,
                "MonitoringJobDefinitionArn": caller.arn(resource_type, name),
                "CreationTime": to_epoch_seconds(definition.created_ms),
                "EndpointName": get_str(&JobDefinition::from_request(subject, stored_request).input["EndpointInput"], "EndpointName"),
            }))
        };
        let summaries = |page: Vec<DefinitionRecord>| {
            let entries = page.iter().filter(|it| has_monitoring_type(subject, it)).map(summarize);
            std::future::ready(Ok(entries
                .filter(|entry| matches_filters(request, entry))
                .collect()))
        };
        let listing = ListOperation::unfiltered(
            "JobDefinition",
            &[MonitorDefinition::NAME],
            "JobDefinitionSummaries",
        );
        return values::list_pages(api, request, &listing, summaries).await;
    }

    let definition = find_definition(api, subject, name).await?;
    if operation.starts_with("Delete") {
        api.client.delete(MonitorDefinition::NAME, &definition.id).await?;
        return Ok(json!({}));
    }

    let mut response = definition.spec.request;
    response["JobDefinitionArn"] =
        caller.arn(resource_type, get_str(&response, DEFINITION_NAME_FIELD)).into();
    response["CreationTime"] = to_epoch_seconds(definition.created_ms);
    Ok(response)
}

fn has_monitoring_type(subject: MonitorSubject, definition: &DefinitionRecord) -> bool {
    JobDefinition::from_request(subject, &definition.spec.request).app.is_object()
}

pub(super) async fn find_definition(
    api: &ApiContext,
    subject: MonitorSubject,
    name: &str,
) -> Result<DefinitionRecord> {
    let definition =
        api.client.record::<MonitorDefinition>(to_record_name(name)?.as_str()).await.optional()?;
    definition
        .filter(|it| has_monitoring_type(subject, it))
        .ok_or_else(|| not_found(RESOURCE_LABEL, name))
}
