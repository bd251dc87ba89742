//! The job definitions of the four types. Their records keep the request, which is also the answer to `Describe…`.

use api::protocol::command::Expected;
use client::Optional;
use coordinator_core::kinds::endpoint_config::EndpointConfigSpec;
use coordinator_core::kinds::monitor::{MonitorDefinition, Subject};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::request::Job;
use super::{in_use, is_wanted, not_found, present, type_of};
use crate::context::{Api, Call};
use crate::error::Result;
use crate::resources::without_tags;
use crate::values::{self, Listing, name_of, seconds, text};

const NAME: &str = "JobDefinitionName";
const NOUN: &str = "Monitoring Job Definition";

type Definition = RecordOf<MonitorDefinition>;

pub(super) async fn answer(call: Call<'_>, subject: Subject) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let (name, (_, kind)) = (text(request, NAME), type_of(subject));
    if operation.starts_with("Create") {
        Job::of_definition(subject, request).check()?;
        let spec = EndpointConfigSpec { request: without_tags(request) };
        let created = api.client.apply::<MonitorDefinition>(
            name_of(name)?,
            &spec,
            values::tags(request),
            Expected::Absent,
        );
        created.await.map_err(|error| in_use(error, NOUN, name))?;
        return Ok(json!({ "JobDefinitionArn": caller.arn(kind, name) }));
    }
    if operation.starts_with("List") {
        let summary = |found: &Definition| {
            let (of, name) = (&found.spec.request, text(&found.spec.request, NAME));
            present(json!({
                "MonitoringJobDefinitionName": name,
                "MonitoringJobDefinitionArn": caller.arn(kind, name),
                "CreationTime": seconds(found.created_ms),
                "EndpointName": text(&Job::of_definition(subject, of).input["EndpointInput"], "EndpointName"),
            }))
        };
        let summaries = |page: Vec<Definition>| {
            let all = page.iter().filter(|it| is_of(subject, it)).map(summary);
            std::future::ready(Ok(all.filter(|one| is_wanted(request, one)).collect()))
        };
        let listing =
            Listing::plain("JobDefinition", &[MonitorDefinition::NAME], "JobDefinitionSummaries");
        return values::list_pages(api, request, &listing, summaries).await;
    }
    let found = find(api, subject, name).await?;
    if operation.starts_with("Delete") {
        api.client.delete(MonitorDefinition::NAME, &found.id).await?;
        return Ok(json!({}));
    }
    let mut reply = found.spec.request;
    reply["JobDefinitionArn"] = caller.arn(kind, text(&reply, NAME)).into();
    reply["CreationTime"] = seconds(found.created_ms);
    Ok(reply)
}

fn is_of(subject: Subject, definition: &Definition) -> bool {
    Job::of_definition(subject, &definition.spec.request).app.is_object()
}

pub(super) async fn find(api: &Api, subject: Subject, name: &str) -> Result<Definition> {
    let found = api.client.record::<MonitorDefinition>(name_of(name)?.as_str()).await.optional()?;
    found.filter(|it| is_of(subject, it)).ok_or_else(|| not_found(NOUN, name))
}
