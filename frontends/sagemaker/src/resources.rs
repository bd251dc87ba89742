//! Generic create, describe, stop, list and tag operations for any record kind that the SageMaker
//! API addresses by name. A kind is a type of cluster record, such as a model or an endpoint.

use std::collections::BTreeMap;

use api::protocol::command::{ApplyRequest, Command, Precondition};
use api::records::Phase;
use client::{ClientError, Optional};
use coordinator_core::kinds::{self, Kind, RecordOf};
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::values::{self, ListOperation, get_str, to_epoch_seconds, to_record_name};

pub(crate) const VALIDATION_ERROR: &str = "ValidationException";
pub(crate) const NOT_FOUND: &str = "ResourceNotFound";
pub(crate) const IN_USE: &str = "ResourceInUse";

/// The kind, ID and tags of the record that an ARN refers to, or `None` if the ARN has a different
/// resource type.
pub(crate) type TagLookup = Result<Option<(&'static str, String, BTreeMap<String, String>)>>;
/// An error code and a message with `{name}` and `{arn}` placeholders. Both must match AWS, because
/// clients compare them.
type ErrorTemplate = (&'static str, &'static str);

/// Describes how the SageMaker API exposes a record kind.
pub(crate) struct ApiResource<K: Kind> {
    /// The prefix of the resource's fields: `Model` gives `ModelName` and `ModelArn`.
    pub(crate) field_prefix: &'static str,
    /// The resource type in ARNs.
    pub(crate) arn_type: &'static str,
    /// The field that holds the entries in a `List…` response.
    pub(crate) list_field: &'static str,
    /// Maps statuses to phases, as in [`ListOperation`].
    pub(crate) statuses: &'static [(&'static str, &'static [Phase])],
    pub(crate) not_found_error: ErrorTemplate,
    /// The error for a duplicate name. `None` passes on the leader's message.
    pub(crate) name_taken_error: Option<ErrorTemplate>,
    /// Whether this API shows a record.
    pub(crate) is_visible: fn(&RecordOf<K>) -> bool,
    /// Whether `Describe…` long-polls until the job finishes. This applies only to clients that
    /// poll infrequently.
    pub(crate) waits_for_completion: bool,
}

impl<K: Kind> ApiResource<K> {
    pub(crate) const fn new(
        field_prefix: &'static str,
        arn_type: &'static str,
        list_field: &'static str,
    ) -> Self {
        let not_found_error = (NOT_FOUND, "Could not find requested job with name {name}");
        Self {
            field_prefix,
            arn_type,
            list_field,
            statuses: &[],
            not_found_error,
            name_taken_error: None,
            is_visible: |_| true,
            waits_for_completion: true,
        }
    }

    fn format_error(
        &self,
        (kind, template): ErrorTemplate,
        caller: &ApiCaller,
        name: &str,
    ) -> ApiError {
        ApiError::new(
            kind,
            template.replace("{arn}", &caller.arn(self.arn_type, name)).replace("{name}", name),
        )
    }

    pub(crate) fn not_found(&self, caller: &ApiCaller, name: &str) -> ApiError {
        self.format_error(self.not_found_error, caller, name)
    }

    /// Reads the resource name from a request.
    pub(crate) fn name_from_request<'a>(&self, request: &'a Value) -> &'a str {
        get_str(request, &format!("{}Name", self.field_prefix))
    }

    pub(crate) async fn find(
        &self,
        api: &ApiContext,
        caller: &ApiCaller,
        name: &str,
    ) -> Result<RecordOf<K>> {
        let record = api.client.record::<K>(to_record_name(name)?.as_str()).await.optional()?;
        record.filter(self.is_visible).ok_or_else(|| self.not_found(caller, name))
    }

    /// Finds the record and tags for an ARN. Returns `None` if the ARN has another resource type.
    pub(crate) async fn tagged(
        &self,
        api: &ApiContext,
        caller: &ApiCaller,
        arn_type: &str,
        name: &str,
    ) -> TagLookup {
        if arn_type != self.arn_type {
            return Ok(None);
        }
        self.find(api, caller, name).await.map(|it| Some((K::NAME, it.id, it.tags)))
    }

    /// Handles `Create…`.
    pub(crate) async fn create(&self, call: OperationCall<'_>, spec: &K::Spec) -> Result<Value> {
        self.submit_apply(
            call,
            build_create_apply::<K>(
                self.name_from_request(call.request),
                spec,
                values::parse_tags(call.request),
            )?,
        )
        .await
    }

    /// Handles `Create…` with a prepared `Apply` command.
    pub(crate) async fn submit_apply(
        &self,
        call: OperationCall<'_>,
        apply: ApplyRequest,
    ) -> Result<Value> {
        let api = call.api;
        let caller = call.caller;
        let name = self.name_from_request(call.request);
        match (
            api.client.execute::<IgnoredAny>(&Command::Apply(apply)).await,
            self.name_taken_error,
        ) {
            (Ok(_), _) => {
                Ok(json!({ format!("{}Arn", self.field_prefix): caller.arn(self.arn_type, name) }))
            }
            (Err(ClientError::Exists(_)), Some(name_taken_error)) => {
                Err(self.format_error(name_taken_error, caller, name))
            }
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Handles `List…`, `Stop…` and `Describe…` for a job.
    pub(crate) async fn handle_job_operation(
        &self,
        call: OperationCall<'_>,
        summarize: fn(&ApiCaller, &RecordOf<K>) -> Map<String, Value>,
        describe: fn(&ApiCaller, &RecordOf<K>) -> Value,
    ) -> Result<Value> {
        let OperationCall { api, caller, operation, request } = call;
        if operation.starts_with("List") {
            return values::list_records(api, request, &self.listing(), |it| {
                summarize(caller, &it)
            })
            .await;
        }

        let mut job = self.find(api, caller, self.name_from_request(request)).await?;
        let is_running = K::row(&job).ended_ms.is_none();
        if operation.starts_with("Stop") {
            return if is_running {
                stop_record(api, K::NAME, &job.id).await
            } else {
                Ok(json!({}))
            };
        }

        let max_wait = caller.long_poll_duration(job.created_ms);
        if is_running && self.waits_for_completion && !max_wait.is_zero() {
            let _ =
                tokio::time::timeout(max_wait, wait_until_finished(api, K::NAME, &job.id)).await;
            job = self.find(api, caller, self.name_from_request(request)).await?;
        }
        Ok(describe(caller, &job))
    }

    /// Returns an unfiltered listing of this resource's records.
    pub(crate) fn listing(&self) -> ListOperation<'static> {
        ListOperation {
            statuses: self.statuses,
            ..ListOperation::unfiltered(self.field_prefix, const { &[K::NAME] }, self.list_field)
        }
    }

    /// Maps a cluster phase to a SageMaker status.
    pub(crate) fn status_for_phase(&self, phase: Phase) -> Option<&'static str> {
        self.statuses.iter().find(|(_, phases)| phases.contains(&phase)).map(|it| it.0)
    }

    /// Builds a summary with the name, ARN, creation time and the non-null entries of
    /// `extra_fields`.
    pub(crate) fn summary(
        &self,
        caller: &ApiCaller,
        name: &str,
        created_ms: u64,
        extra_fields: Value,
    ) -> Map<String, Value> {
        let mut fields = values::non_null_fields(extra_fields);
        fields.insert(format!("{}Name", self.field_prefix), name.into());
        fields.insert(format!("{}Arn", self.field_prefix), caller.arn(self.arn_type, name).into());
        fields.insert("CreationTime".to_owned(), to_epoch_seconds(created_ms));
        fields
    }
}

/// Stops a record.
pub(crate) async fn stop_record(api: &ApiContext, kind: &str, id: &str) -> Result<Value> {
    let stop = Command::Stop { kind: kind.to_owned(), name: id.to_owned() };
    Ok(api.client.execute::<IgnoredAny>(&stop).await.map(|_| json!({}))?)
}

/// Waits until a record finishes or is deleted.
async fn wait_until_finished(api: &ApiContext, kind: &str, id: &str) -> Result<(), ClientError> {
    let parse_row = |json: &RawValue| kinds::by_name(kind)?.row(json.get().as_bytes()).ok();
    let has_finished = |json: &RawValue| parse_row(json).is_none_or(|row| row.ended_ms.is_some());
    api.client.wait_until::<Box<RawValue>>(kind, id, |json| has_finished(json)).await.map(drop)
}

/// Builds an `Apply` command that creates a record, failing if the name is taken.
pub(crate) fn build_create_apply<K: Kind>(
    name: &str,
    spec: &K::Spec,
    tags: BTreeMap<String, String>,
) -> Result<ApplyRequest> {
    Ok(ApplyRequest {
        tags,
        expected: Precondition::Absent,
        ..ApplyRequest::new(K::NAME, to_record_name(name)?, json!(spec))
    })
}

/// Strips `Tags` from a request before it is stored, because the record holds the tags itself.
pub(crate) fn without_tags(request: &Value) -> Value {
    let mut request = request.as_object().cloned().unwrap_or_default();
    request.remove("Tags");
    request.into()
}
