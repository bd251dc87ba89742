//! Implements notebook instances. Each is a cluster notebook that stores the original request.

mod lifecycle;

use api::caller::Role;
use api::protocol::query::{Condition, Operator};
use api::records::{DesiredState, Phase};
use coordinator_core::kinds::notebook::{Notebook, NotebookSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::permissions::AccessRequest;
use serde_json::{Map, Value, json};

pub(crate) use self::lifecycle::CONFIG;
use crate::context::{ApiCaller, ApiContext, LONG_POLL_TIMEOUT, OperationCall, PollingStyle};
use crate::error::{ApiError, Result};
use crate::resources::{ApiResource, VALIDATION_ERROR, stop_record, without_tags};
use crate::values::{self, ListOperation, get_str, to_epoch_seconds, to_record_name};
use crate::{instances, jobs};

/// The operations that [`handle_operation`] supports.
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
pub(crate) const INSTANCE: ApiResource<Notebook> = ApiResource {
    statuses: STATUSES,
    not_found_error: (VALIDATION_ERROR, "RecordNotFound"),
    name_taken_error: Some((
        VALIDATION_ERROR,
        "Cannot create a duplicate Notebook Instance ({arn})",
    )),
    ..ApiResource::new("NotebookInstance", "notebook-instance", "NotebookInstances")
};

const INSTANCE_NAME_FIELD: &str = "NotebookInstanceName";
const LIFECYCLE_CONFIG_FIELD: &str = "LifecycleConfigName";
/// How long a presigned URL stays valid, as on AWS.
const PRESIGNED_URL_TTL_MS: u64 = 300_000;
const DELETING: &str = "Deleting";
const STATUSES: &[(&str, &[Phase])] = &[
    (DELETING, &[Phase::Stopping, Phase::Stopped, Phase::Failed]),
    ("Failed", &[Phase::Failed]),
    ("InService", &[Phase::Running]),
    ("Pending", &[Phase::Queued, Phase::Starting]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];
const TERMINAL_STATUSES: [&str; 2] = ["Stopped", "Failed"];

type NotebookRecord = RecordOf<Notebook>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, INSTANCE_NAME_FIELD);
    match operation {
        _ if operation.contains("LifecycleConfig") => lifecycle::handle_operation(call).await,
        "CreateNotebookInstance" => {
            let mut spec = NotebookSpec::default();
            apply_request(api, &mut spec, without_tags(request))?;
            INSTANCE.create(call, &spec).await
        }
        "ListNotebookInstances" => list_instances(api, caller, request).await,
        "DescribeNotebookInstance" => {
            let mut notebook = INSTANCE.find(api, caller, name).await?;
            let is_settled = |notebook: &NotebookRecord| {
                ![DELETING, "Pending", "Stopping"].contains(&instance_status(notebook))
            };
            if caller.polling == PollingStyle::Waiter && !is_settled(&notebook) {
                let wait_until_settled =
                    api.client.wait_until(Notebook::NAME, &notebook.id, is_settled);
                let _ = tokio::time::timeout(LONG_POLL_TIMEOUT, wait_until_settled).await;
                notebook = INSTANCE.find(api, caller, name).await?;
            }
            Ok(describe_instance(caller, &notebook))
        }
        "CreatePresignedNotebookInstanceUrl" => {
            let notebook = INSTANCE.find(api, caller, name).await?;
            api.authorize(AccessRequest::InProject(Role::Member, notebook.project())).await?;
            if notebook.status.phase.is_terminal() {
                let message = format!(
                    "Notebook instance {name} is {}: start it first",
                    instance_status(&notebook)
                );
                return Err(ApiError::validation(message));
            }

            let expires_ms = api::now_ms() + PRESIGNED_URL_TTL_MS;
            let link = store::app_link(
                &api.options.keys.current_token(),
                &notebook.id,
                api.client.caller(),
                expires_ms,
            );
            Ok(json!({ "AuthorizedUrl": format!("{}{link}", caller.url) }))
        }
        _ => modify_instance(call).await.map(|()| json!({})),
    }
}

/// Applies a `CreateNotebookInstance` request to `spec`.
fn apply_request(api: &ApiContext, spec: &mut NotebookSpec, request: Value) -> Result<()> {
    // Earlier releases listed the ignored settings here.
    spec.note = None;
    spec.instance = instances::from_request(api, &request);
    spec.lifecycle = request[LIFECYCLE_CONFIG_FIELD].as_str().map(to_record_name).transpose()?;
    spec.request = Some(request);
    Ok(())
}

/// Starts, stops, updates or deletes an instance.
async fn modify_instance(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<()> {
    let name = get_str(request, INSTANCE_NAME_FIELD);
    let client = &api.client;
    let require_status = |notebook: &NotebookRecord,
                          allowed_statuses: [&str; 2],
                          next_status: &str| {
        let current_status = instance_status(notebook);
        let arn = caller.arn(INSTANCE.arn_type, name);
        allowed_statuses.contains(&current_status).then_some(()).ok_or_else(|| {
            ApiError::validation(format!(
                "Status ({current_status}) not in ([{}]). Unable to transition to ({next_status}) for Notebook Instance ({arn})",
                allowed_statuses.join(", ")
            ))
        })
    };

    let notebook = INSTANCE.find(api, caller, name).await?;
    match operation {
        "StopNotebookInstance" => {
            // A pending instance can be stopped too, because it may be waiting for a GPU that never
            // becomes free.
            require_status(&notebook, ["InService", "Pending"], "Stopping")?;
            stop_record(api, Notebook::NAME, &notebook.id).await?;
        }
        "DeleteNotebookInstance" => {
            require_status(&notebook, TERMINAL_STATUSES, DELETING)?;
            client.delete(Notebook::NAME, &notebook.id).await?;
        }
        "StartNotebookInstance" => {
            let start = |notebook: &mut NotebookRecord| {
                notebook.spec.start_counter = notebook.spec.start_counter.wrapping_add(1);
                require_status(notebook, TERMINAL_STATUSES, "Pending")
            };
            client.update::<Notebook, _>(&notebook.id, start).await?;
        }
        // `UpdateNotebookInstance`.
        _ => {
            let update = |notebook: &mut NotebookRecord| {
                require_status(notebook, TERMINAL_STATUSES, "Updating")?;
                let request = merge_update(notebook.spec.request.as_ref(), request);
                apply_request(api, &mut notebook.spec, request)
            };
            client.update::<Notebook, _>(&notebook.id, update).await?;
        }
    }
    Ok(())
}

/// Merges an update into the stored creation request.
fn merge_update(previous_request: Option<&Value>, update: &Value) -> Value {
    let mut fields = previous_request.and_then(Value::as_object).cloned().unwrap_or_default();
    let changes = update.as_object().into_iter().flatten();
    let changes = changes
        .filter(|(field, _)| *field != INSTANCE_NAME_FIELD && !field.starts_with("Disassociate"));
    fields.extend(changes.map(|(field, value)| (field.clone(), value.clone())));
    if update["DisassociateLifecycleConfig"] == true {
        fields.remove(LIFECYCLE_CONFIG_FIELD);
    }
    fields.into()
}

async fn list_instances(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    // Code repositories are not supported, so these filters match nothing.
    let repositories = ["DefaultCodeRepositoryContains", "AdditionalCodeRepositoryEquals"];
    if repositories.iter().any(|field| request[field].is_string()) {
        return Ok(json!({ INSTANCE.list_field: [] }));
    }

    let name_fragment = request["NotebookInstanceLifecycleConfigNameContains"].as_str();
    let filter =
        name_fragment.map(|it| Condition::new("lifecycle", Operator::Contains, it.to_lowercase()));
    let listing = ListOperation { filter: filter.into_iter().collect(), ..INSTANCE.listing() };
    values::list_records(api, request, &listing, |notebook| summarize_instance(caller, &notebook))
        .await
}

fn instance_status(notebook: &NotebookRecord) -> &'static str {
    // Skip the first entry, `Deleting`, which depends on the desired state rather than on the
    // phase.
    let mut statuses =
        STATUSES[1..].iter().filter(|_| notebook.desired_state != DesiredState::Deleted);
    statuses.find(|(_, phases)| phases.contains(&notebook.status.phase)).map_or(DELETING, |it| it.0)
}

fn summarize_instance(caller: &ApiCaller, notebook: &NotebookRecord) -> Map<String, Value> {
    let request = notebook.spec.request.as_ref().unwrap_or(&Value::Null);
    let name = request[INSTANCE_NAME_FIELD].as_str().unwrap_or(&notebook.id);
    // As on AWS, the URL has no scheme.
    let host = caller.url.rsplit("://").next().unwrap_or_default();
    let extra_fields = json!({
        "NotebookInstanceStatus": instance_status(notebook),
        "Url": format!("{host}/apps/{}", notebook.id),
        "InstanceType": request["InstanceType"].as_str().unwrap_or(instances::UNIVERSAL_INSTANCE_TYPE),
        "LastModifiedTime": to_epoch_seconds(notebook.status.changed_ms),
        "NotebookInstanceLifecycleConfigName": request[LIFECYCLE_CONFIG_FIELD],
    });
    INSTANCE.summary(caller, name, notebook.created_ms, extra_fields)
}

fn describe_instance(caller: &ApiCaller, notebook: &NotebookRecord) -> Value {
    let request = notebook.spec.request.as_ref().and_then(Value::as_object);
    let mut response = request.cloned().unwrap_or_default();
    response.remove(LIFECYCLE_CONFIG_FIELD);
    if let Some(groups) = response.remove("SecurityGroupIds") {
        response.insert("SecurityGroups".into(), groups);
    }

    response.entry("DirectInternetAccess").or_insert_with(|| "Enabled".into());
    response.entry("VolumeSizeInGB").or_insert_with(|| 5.into());
    if notebook.status.phase == Phase::Failed {
        response.insert(
            "FailureReason".into(),
            jobs::truncate_failure_reason(&notebook.status.reason).into(),
        );
    }

    response.extend(summarize_instance(caller, notebook));
    response.into()
}
