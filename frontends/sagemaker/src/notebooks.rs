//! Notebook instances. Each one is a notebook of the cluster that keeps the request.

mod lifecycle;

use api::caller::Role;
use api::protocol::query::{Condition, Operator};
use api::records::{Desired, Phase};
use coordinator_core::kinds::notebook::{Notebook, NotebookSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::rights::Action;
use serde_json::{Map, Value, json};

pub(crate) use self::lifecycle::CONFIG;
use crate::context::{Api, Asks, Call, Caller, HOLD};
use crate::error::{ApiError, Result};
use crate::resources::{INVALID, Resource, stop, without_tags};
use crate::values::{self, Listing, name_of, seconds, text};
use crate::{instances, jobs};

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
pub(crate) const INSTANCE: Resource<Notebook> = Resource {
    statuses: STATUSES,
    missing: (INVALID, "RecordNotFound"),
    taken: Some((INVALID, "Cannot create a duplicate Notebook Instance ({arn})")),
    ..Resource::new("NotebookInstance", "notebook-instance", "NotebookInstances")
};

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

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, NAME);
    match operation {
        _ if operation.contains("LifecycleConfig") => lifecycle::answer(call).await,
        "CreateNotebookInstance" => {
            let mut spec = NotebookSpec::default();
            configure(api, &mut spec, without_tags(request))?;
            INSTANCE.create(call, &spec).await
        }
        "ListNotebookInstances" => list(api, caller, request).await,
        "DescribeNotebookInstance" => {
            let mut found = INSTANCE.find(api, caller, name).await?;
            let is_settled =
                |found: &Instance| ![DELETING, "Pending", "Stopping"].contains(&status(found));
            if caller.asks == Asks::Waiter && !is_settled(&found) {
                let settled = api.client.wait_until(Notebook::NAME, &found.id, is_settled);
                let _ = tokio::time::timeout(HOLD, settled).await;
                found = INSTANCE.find(api, caller, name).await?;
            }
            Ok(description(caller, &found))
        }
        "CreatePresignedNotebookInstanceUrl" => {
            let found = INSTANCE.find(api, caller, name).await?;
            api.allow(Action::In(Role::Member, found.project())).await?;
            if found.status.phase.is_terminal() {
                let text =
                    format!("Notebook instance {name} is {}: start it first", status(&found));
                return Err(ApiError::validation(text));
            }
            let until_ms = api::now_ms() + LINK_MS;
            let link = store::app_link(
                &api.options.keys.token(),
                &found.id,
                api.client.caller(),
                until_ms,
            );
            Ok(json!({ "AuthorizedUrl": format!("{}{link}", caller.url) }))
        }
        _ => change(call).await.map(|()| json!({})),
    }
}

/// Sets what a request for a new instance says.
fn configure(api: &Api, spec: &mut NotebookSpec, request: Value) -> Result<()> {
    let has = |member: &str| request[member].as_array().is_some_and(|all| !all.is_empty());
    values::refuse(&[
        ("AcceleratorTypes", has("AcceleratorTypes")),
        ("DefaultCodeRepository", request["DefaultCodeRepository"].is_string()),
        ("AdditionalCodeRepositories", has("AdditionalCodeRepositories")),
        // Whoever asks for this relies on it.
        ("DirectInternetAccess=Disabled", request["DirectInternetAccess"] == "Disabled"),
    ])?;
    let ignored = ["KmsKeyId", "RootAccess", "SecurityGroupIds", "SubnetId"];
    let ignored: Vec<&str> = ignored.into_iter().filter(|it| !request[it].is_null()).collect();
    spec.note = jobs::note_ignored(&ignored);
    spec.instance = instances::of(api, &request);
    spec.lifecycle = request[LIFECYCLE].as_str().map(name_of).transpose()?;
    spec.request = Some(request);
    Ok(())
}

/// Starts, stops, updates or deletes an instance.
async fn change(Call { api, caller, operation, request }: Call<'_>) -> Result<()> {
    let (name, client) = (text(request, NAME), &api.client);
    let expect = |found: &Instance, allowed: [&str; 2], next: &str| {
        let (now, arn) = (status(found), caller.arn(INSTANCE.arn, name));
        allowed.contains(&now).then_some(()).ok_or_else(|| {
            ApiError::validation(format!(
                "Status ({now}) not in ([{}]). Unable to transition to ({next}) for Notebook Instance ({arn})",
                allowed.join(", ")
            ))
        })
    };
    let found = INSTANCE.find(api, caller, name).await?;
    match operation {
        "StopNotebookInstance" => {
            // It may wait for a GPU that never comes.
            expect(&found, ["InService", "Pending"], "Stopping")?;
            stop(api, Notebook::NAME, &found.id).await?;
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

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let repositories = ["DefaultCodeRepositoryContains", "AdditionalCodeRepositoryEquals"];
    if repositories.iter().any(|member| request[member].is_string()) {
        return Ok(json!({ INSTANCE.list: [] }));
    }
    let part = request["NotebookInstanceLifecycleConfigNameContains"].as_str();
    let filter = part.map(|it| Condition::new("lifecycle", Operator::Contains, it.to_lowercase()));
    let listing = Listing { filter: filter.into_iter().collect(), ..INSTANCE.listing() };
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
    let more = json!({
        "NotebookInstanceStatus": status(found),
        "Url": format!("{host}/apps/{}", found.id),
        "InstanceType": request["InstanceType"].as_str().unwrap_or(instances::COMMON),
        "LastModifiedTime": seconds(found.status.changed_ms),
        "NotebookInstanceLifecycleConfigName": request[LIFECYCLE],
    });
    INSTANCE.summary(caller, name, found.created_ms, more)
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
        reply.insert("FailureReason".into(), jobs::failure(&found.status.reason).into());
    }
    reply.extend(summary(caller, found));
    reply.into()
}
