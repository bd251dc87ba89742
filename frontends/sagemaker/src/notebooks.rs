//! Notebook instances. Each one is a notebook of the cluster that keeps the request.

mod lifecycle;

use api::caller::Role;
use api::protocol::command::{Command, Expected};
use api::protocol::query::{Condition, Operator};
use api::records::{Desired, Phase};
use client::ClientError;
use coordinator_core::kinds::notebook::{Notebook, NotebookSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::rights::Action;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

pub(crate) use self::lifecycle::{ARN as LIFECYCLE_ARN, find as find_lifecycle};
use crate::context::{Api, Asks, Caller, HOLD};
use crate::error::ApiError;
use crate::resources::without_tags;
use crate::values::{self, Listing, name_of, seconds, text};
use crate::{hosting, instances, jobs};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 13] = [
    "CreateNotebookInstance",
    "CreateNotebookInstanceLifecycleConfig",
    "CreatePresignedNotebookInstanceUrl",
    "DeleteNotebookInstance",
    "DeleteNotebookInstanceLifecycleConfig",
    "DescribeNotebookInstance",
    "DescribeNotebookInstanceLifecycleConfig",
    "ListNotebookInstanceLifecycleConfigs",
    "ListNotebookInstances",
    "StartNotebookInstance",
    "StopNotebookInstance",
    "UpdateNotebookInstance",
    "UpdateNotebookInstanceLifecycleConfig",
];
/// What a notebook is called in names of resources.
pub(crate) const ARN: &str = "notebook-instance";

const NAME: &str = "NotebookInstanceName";
const LIFECYCLE: &str = "LifecycleConfigName";
/// How long a presigned URL can be opened, as on AWS.
const LINK_MS: u64 = 300_000;
const DELETING: &str = "Deleting";
const STATUSES: &[(&str, &[Phase])] = &[
    (DELETING, &[Phase::Stopping, Phase::Stopped, Phase::Failed]),
    ("Failed", &[Phase::Failed]),
    ("InService", &[Phase::Running]),
    ("Pending", &[Phase::Queued, Phase::Starting]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];
const ENDED: [&str; 2] = ["Stopped", "Failed"];

type Instance = RecordOf<Notebook>;

pub(crate) async fn answer(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    let name = text(request, NAME);
    match operation {
        _ if operation.contains("LifecycleConfig") => {
            lifecycle::answer(api, caller, operation, request).await
        }
        "CreateNotebookInstance" => create(api, caller, request).await,
        "ListNotebookInstances" => list(api, caller, request).await,
        "DescribeNotebookInstance" => {
            let mut found = find(api, name).await?;
            let is_settled =
                |found: &Instance| ![DELETING, "Pending", "Stopping"].contains(&status(found));
            if caller.asks == Asks::Waiter && !is_settled(&found) {
                let settled = api.client.wait_until(Notebook::NAME, &found.id, is_settled);
                let _ = tokio::time::timeout(HOLD, settled).await;
                found = find(api, name).await?;
            }
            Ok(description(caller, &found))
        }
        "CreatePresignedNotebookInstanceUrl" => {
            let found = find(api, name).await?;
            api.allow(Action::In(Role::Member, found.project())).await?;
            if found.status.phase.is_terminal() {
                let text =
                    format!("Notebook instance {name} is {}: start it first", status(&found));
                return Err(ApiError::validation(text));
            }
            let until_ms = api::now_ms() + LINK_MS;
            let link =
                store::app_link(&api.options.token, &found.id, api.client.caller(), until_ms);
            Ok(json!({ "AuthorizedUrl": format!("{}{link}", caller.url) }))
        }
        _ => change(api, caller, operation, request).await.map(|()| json!({})),
    }
}

pub(crate) async fn find(api: &Api, name: &str) -> Result<Instance, ApiError> {
    match api.client.record::<Notebook>(name_of(name)?.as_str()).await {
        Err(ClientError::NotFound(_)) => Err(ApiError::validation("RecordNotFound")),
        found => Ok(found?),
    }
}

async fn create(api: &Api, caller: &Caller, request: &Value) -> Result<Value, ApiError> {
    let (name, mut spec) = (text(request, NAME), NotebookSpec::default());
    configure(api, &mut spec, without_tags(request))?;
    let (id, tags, arn) = (name_of(name)?, values::tags(request), caller.arn(ARN, name));
    match api.client.apply::<Notebook>(id, &spec, tags, Expected::Absent).await {
        Ok(_) => Ok(json!({ "NotebookInstanceArn": arn })),
        Err(ClientError::Exists(_)) => Err(ApiError::validation(format!(
            "Cannot create a duplicate Notebook Instance ({arn})"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Sets what a request for a new instance says.
fn configure(api: &Api, spec: &mut NotebookSpec, request: Value) -> Result<(), ApiError> {
    let has = |member: &str| request[member].as_array().is_some_and(|all| !all.is_empty());
    hosting::refuse(&[
        ("AcceleratorTypes", has("AcceleratorTypes")),
        ("DefaultCodeRepository", request["DefaultCodeRepository"].is_string()),
        ("AdditionalCodeRepositories", has("AdditionalCodeRepositories")),
        // Whoever asks for this relies on it.
        ("DirectInternetAccess=Disabled", request["DirectInternetAccess"] == "Disabled"),
    ])?;
    let ignored = ["KmsKeyId", "RootAccess", "SecurityGroupIds", "SubnetId"];
    let ignored: Vec<&str> = ignored.into_iter().filter(|it| !request[it].is_null()).collect();
    spec.note = crate::training::note_ignored(&ignored);
    spec.instance = instances::of(api, &request);
    spec.lifecycle = request[LIFECYCLE].as_str().map(name_of).transpose()?;
    spec.request = Some(request);
    Ok(())
}

/// Starts, stops, updates or deletes an instance.
async fn change(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<(), ApiError> {
    let (name, client) = (text(request, NAME), &api.client);
    let expect = |found: &Instance, allowed: [&str; 2], next: &str| {
        let (now, arn) = (status(found), caller.arn(ARN, name));
        allowed.contains(&now).then_some(()).ok_or_else(|| {
            ApiError::validation(format!(
                "Status ({now}) not in ([{}]). Unable to transition to ({next}) for Notebook Instance ({arn})",
                allowed.join(", ")
            ))
        })
    };
    let found = find(api, name).await?;
    match operation {
        "StopNotebookInstance" => {
            // It may wait for a GPU that never comes.
            expect(&found, ["InService", "Pending"], "Stopping")?;
            let stop = Command::Stop { kind: Notebook::NAME.into(), name: found.id };
            client.execute::<IgnoredAny>(&stop).await?;
        }
        "DeleteNotebookInstance" => {
            expect(&found, ENDED, DELETING)?;
            client.delete(Notebook::NAME, &found.id).await?;
        }
        "StartNotebookInstance" => {
            let start = |found: &mut Instance| {
                found.spec.starts = found.spec.starts.wrapping_add(1);
                expect(found, ENDED, "Pending")
            };
            client.update::<Notebook, _>(&found.id, start).await?;
        }
        _ => {
            let update = |found: &mut Instance| {
                expect(found, ENDED, "Updating")?;
                let request = updated(found.spec.request.as_ref(), request);
                configure(api, &mut found.spec, request)
            };
            client.update::<Notebook, _>(&found.id, update).await?;
        }
    }
    Ok(())
}

/// The request that would have created an instance as it is after an update.
fn updated(former: Option<&Value>, update: &Value) -> Value {
    let mut all = former.and_then(Value::as_object).cloned().unwrap_or_default();
    let new = update.as_object().into_iter().flatten();
    let new = new.filter(|(member, _)| *member != NAME && !member.starts_with("Disassociate"));
    all.extend(new.map(|(member, value)| (member.clone(), value.clone())));
    if update["DisassociateLifecycleConfig"] == true {
        all.remove(LIFECYCLE);
    }
    all.into()
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value, ApiError> {
    const MEMBER: &str = "NotebookInstances";
    let repositories = ["DefaultCodeRepositoryContains", "AdditionalCodeRepositoryEquals"];
    if repositories.iter().any(|member| request[member].is_string()) {
        return Ok(json!({ MEMBER: [] }));
    }
    let part = request["NotebookInstanceLifecycleConfigNameContains"].as_str();
    let filter = part.map(|it| Condition::new("lifecycle", Operator::Contains, it.to_lowercase()));
    let listing = Listing {
        statuses: STATUSES,
        filter: filter.into_iter().collect(),
        ..Listing::plain("NotebookInstance", &[Notebook::NAME], MEMBER)
    };
    values::list(api, request, &listing, |found| summary(caller, &found)).await
}

fn status(found: &Instance) -> &'static str {
    let mut statuses = STATUSES[1..].iter().filter(|_| found.desired != Desired::Deleted);
    statuses.find(|(_, phases)| phases.contains(&found.status.phase)).map_or(DELETING, |it| it.0)
}

fn summary(caller: &Caller, found: &Instance) -> Map<String, Value> {
    let request = found.spec.request.as_ref().unwrap_or(&Value::Null);
    let name = request[NAME].as_str().unwrap_or(&found.id);
    // As on AWS, it has no scheme.
    let host = caller.url.rsplit("://").next().unwrap_or_default();
    let members: [(&str, Value); 8] = [
        (NAME, name.into()),
        ("NotebookInstanceArn", caller.arn(ARN, name).into()),
        ("NotebookInstanceStatus", status(found).into()),
        ("Url", format!("{host}/apps/{}", found.id).into()),
        ("InstanceType", request["InstanceType"].as_str().unwrap_or(instances::COMMON).into()),
        ("CreationTime", seconds(found.created_ms)),
        ("LastModifiedTime", seconds(found.status.changed_ms)),
        ("NotebookInstanceLifecycleConfigName", request[LIFECYCLE].clone()),
    ];
    let members = members.into_iter().filter(|(_, value)| !value.is_null());
    members.map(|(member, value)| (member.to_owned(), value)).collect()
}

fn description(caller: &Caller, found: &Instance) -> Value {
    let request = found.spec.request.as_ref().and_then(Value::as_object);
    let mut reply = request.cloned().unwrap_or_default();
    reply.remove(LIFECYCLE);
    if let Some(groups) = reply.remove("SecurityGroupIds") {
        reply.insert("SecurityGroups".into(), groups);
    }
    reply.entry("DirectInternetAccess").or_insert_with(|| "Enabled".into());
    reply.entry("VolumeSizeInGB").or_insert_with(|| 5.into());
    if found.status.phase == Phase::Failed {
        let reason: String = found.status.reason.chars().take(jobs::REASON_CHARS_MAX).collect();
        reply.insert("FailureReason".into(), reason.into());
    }
    reply.extend(summary(caller, found));
    reply.into()
}
