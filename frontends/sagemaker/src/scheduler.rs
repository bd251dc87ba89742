//! Implements EventBridge Scheduler, which the SDK's `PipelineSchedule` uses to start pipelines.
//! Each schedule is a cluster schedule record.
//!
//! Sources: botocore's `scheduler` service model, and "Schedule types in EventBridge Scheduler" in
//! the AWS user guide.

use std::collections::BTreeMap;

use api::protocol::command::Precondition;
use api::records::DesiredState;
use api::units::TimeSpan;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use chrono::{DateTime, SecondsFormat};
use client::{ClientError, Optional};
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::model_group::name_from_title;
use coordinator_core::kinds::schedule::{MissedRunPolicy, Schedule, ScheduleSpec};
use coordinator_core::kinds::starter::{OverlapPolicy, ParameterBindings};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{get_str, get_timestamp, to_epoch_seconds};
use crate::{pipelines, sizes};

/// The only schedule group.
const DEFAULT_GROUP: &str = "default";
/// A parameter with this value receives the run's scheduled time.
const SCHEDULED_TIME_PLACEHOLDER: &str = "<aws.scheduler.scheduled-time>";
/// The request fields that `GetSchedule` returns.
const STORED_FIELDS: [&str; 9] = [
    "ActionAfterCompletion",
    "Description",
    "EndDate",
    "FlexibleTimeWindow",
    "KmsKeyArn",
    "ScheduleExpression",
    "ScheduleExpressionTimezone",
    "StartDate",
    "Target",
];
const MAX_PAGE_SIZE: usize = 100;

type JsonResult = Result<Value>;

/// Routes a REST request to its handler.
pub(crate) async fn handle_request(
    api: &ApiContext,
    caller: &ApiCaller,
    request_parts: &Parts,
    body: &[u8],
) -> JsonResult {
    let query = form_urlencoded::parse(request_parts.uri.query().unwrap_or_default().as_bytes());
    let query: Value = query.map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
    let request = if body.is_empty() { json!({}) } else { sizes::parse_request(body)? };

    let groups = [
        get_str(&request, "GroupName"),
        get_str(&query, "groupName"),
        get_str(&query, "ScheduleGroup"),
    ];
    if let Some(group) = groups.iter().find(|group| !["", DEFAULT_GROUP].contains(group)) {
        return Err(not_found(format!(
            "Schedule group {group:.64} does not exist: there is only `{DEFAULT_GROUP}`."
        )));
    }

    let path = request_parts.uri.path().trim_end_matches('/');
    let name = path.strip_prefix("/schedules/").unwrap_or_default();
    let has_valid_chars = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
    if !has_valid_chars || name.len() > 64 {
        return Err(ApiError::validation(
            "a schedule name must consist of 1 to 64 letters, digits, `-`, `_` and `.`",
        ));
    }

    let arn_response = json!({ "ScheduleArn": schedule_arn(caller, name) });
    match (&request_parts.method, name) {
        (&Method::GET, "") if path == "/schedules" => list_schedules(api, caller, &query).await,
        (&Method::GET, name) if !name.is_empty() => {
            Ok(describe_schedule(caller, &find_schedule(api, name).await?))
        }
        (&Method::POST, name) if !name.is_empty() => {
            create_schedule(api, caller, name, &request).await.map(|()| arn_response)
        }
        (&Method::PUT, name) if !name.is_empty() => {
            let existing_schedule = find_schedule(api, name).await?;
            let spec = ScheduleSpec {
                triggers: existing_schedule.spec.triggers,
                ..build_spec(api, caller, name, &request).await?
            };
            api.client
                .apply::<Schedule>(
                    existing_schedule.name,
                    &spec,
                    BTreeMap::new(),
                    Precondition::Any,
                )
                .await
                .map_err(map_client_error)?;
            Ok(arn_response)
        }
        (&Method::DELETE, name) if !name.is_empty() => {
            api.client
                .delete(Schedule::NAME, &find_schedule(api, name).await?.id)
                .await
                .map_err(map_client_error)?;
            Ok(json!({}))
        }
        (method, _) => Err(ApiError::new(
            "UnknownOperationException",
            format!(
                "{method} {path:.80} is not available here: only the schedule operations of EventBridge Scheduler are supported"
            ),
        )),
    }
}

fn not_found(message: String) -> ApiError {
    ApiError {
        status: StatusCode::NOT_FOUND,
        ..ApiError::new("ResourceNotFoundException", message)
    }
}

fn map_client_error(error: ClientError) -> ApiError {
    match error {
        ClientError::Exists(message) | ClientError::Conflict(message) => {
            ApiError { status: StatusCode::CONFLICT, ..ApiError::new("ConflictException", message) }
        }
        ClientError::NotFound(message) => ApiError::validation(message),
        error => error.into(),
    }
}

fn schedule_arn(caller: &ApiCaller, name: &str) -> String {
    format!("arn:aws:scheduler:{}:{AWS_ACCOUNT_ID}:schedule/{DEFAULT_GROUP}/{name}", caller.region)
}

/// Returns a schedule's name in this API, or `None` if the API does not expose it.
fn api_name(schedule: &RecordOf<Schedule>) -> Option<&str> {
    schedule.spec.request.as_ref().filter(|_| schedule.desired_state != DesiredState::Deleted)?["Name"]
        .as_str()
}

async fn find_schedule(api: &ApiContext, name: &str) -> Result<RecordOf<Schedule>> {
    let schedule =
        api.client.record::<Schedule>(name_from_title(name).as_str()).await.optional()?;
    let schedule = schedule.filter(|it| api_name(it) == Some(name));
    schedule.ok_or_else(|| not_found(format!("Schedule {name} does not exist.")))
}

async fn create_schedule(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
    request: &Value,
) -> Result<()> {
    let spec = build_spec(api, caller, name, request).await?;
    let creation = api.client.apply::<Schedule>(
        name_from_title(name),
        &spec,
        BTreeMap::new(),
        Precondition::Absent,
    );
    let Err(error) = creation.await else { return Ok(()) };

    // A matching token means that the client is retrying after a lost response.
    let client_token =
        |spec: &ScheduleSpec| spec.request.as_ref()?["ClientToken"].as_str().map(str::to_owned);
    match find_schedule(api, name).await {
        Ok(schedule)
            if client_token(&spec).is_some()
                && client_token(&schedule.spec) == client_token(&spec) =>
        {
            Ok(())
        }
        _ => Err(map_client_error(error)),
    }
}

async fn build_spec(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
    request: &Value,
) -> Result<ScheduleSpec> {
    // The first choice is the default.
    let parse_choice = |field: &str, choices: [&'static str; 2]| match request[field].as_str() {
        None => Ok(choices[0]),
        Some(value) => choices.into_iter().find(|it| *it == value).ok_or_else(|| {
            ApiError::validation(format!(
                "`{field}` is `{value:.80}`, expected {}",
                choices.join(" or ")
            ))
        }),
    };

    let mut stored_request: Value =
        STORED_FIELDS.iter().filter_map(|it| Some((*it, request.get(it)?.clone()))).collect();
    (stored_request["Name"], stored_request["ClientToken"]) =
        (name.into(), request["ClientToken"].clone());
    stored_request["ActionAfterCompletion"] =
        parse_choice("ActionAfterCompletion", ["NONE", "DELETE"])?.into();
    stored_request["LastModificationDate"] = to_epoch_seconds(api::now_ms());
    let zone = request["ScheduleExpressionTimezone"].as_str().unwrap_or("UTC");
    stored_request["ScheduleExpressionTimezone"] = zone.into();

    let format_time = |seconds: f64| {
        let time = DateTime::from_timestamp(seconds as i64, 0).unwrap_or_default();
        time.to_rfc3339_opts(SecondsFormat::Secs, true)
    };
    let start = get_timestamp(request, "StartDate")?.map(format_time);
    let end = get_timestamp(request, "EndDate")?.map(format_time);

    let (run_template, time_parameters) =
        build_run_template(api, caller, &request["Target"]).await?;
    let mut spec = ScheduleSpec {
        run: run_template,
        bindings: time_parameters,
        cron: None,
        every: None,
        at: None,
        start,
        end,
        time_zone: zone.to_owned(),
        missed: MissedRunPolicy::Latest,
        overlap: OverlapPolicy::Allow,
        paused: parse_choice("State", ["ENABLED", "DISABLED"])? == "DISABLED",
        triggers: 0,
        request: Some(stored_request),
    };

    let expression = get_str(request, "ScheduleExpression").trim();
    let invalid_expression = || {
        ApiError::validation(format!(
            "Invalid Schedule Expression {expression:.80}: expected `at(2026-03-30T02:30:00)`, `rate(5 minutes)` or \
             `cron(30 2 ? * MON-FRI *)`."
        ))
    };
    match expression
        .strip_suffix(')')
        .and_then(|it| it.split_once('('))
        .ok_or_else(invalid_expression)?
    {
        ("cron", _) => spec.cron = Some(expression.to_owned()),
        ("at", time) => (spec.at, spec.start, spec.end) = (Some(time.to_owned()), None, None),
        ("rate", rate) => {
            spec.every = Some(parse_rate(rate).ok_or_else(invalid_expression)?);
            // Without a start date, the first run starts immediately.
            spec.start.get_or_insert_with(|| format_time(api::now_ms() as f64 / 1e3));
        }
        _ => return Err(invalid_expression()),
    }
    Ok(spec)
}

/// Parses a rate such as "5 minutes".
fn parse_rate(rate: &str) -> Option<TimeSpan> {
    let (number, unit) = rate.trim().split_once(' ')?;
    let units = [("minute", 60), ("hour", 3_600), ("day", 86_400)];
    let unit = unit.trim().to_lowercase();
    let (_, seconds) =
        units.iter().find(|(name, _)| unit.strip_suffix('s').unwrap_or(&unit) == *name)?;
    Some(TimeSpan::seconds(u64::from(number.parse::<u32>().ok()?) * seconds))
}

/// Returns the template for the scheduled runs, and the parameters that receive the scheduled time.
async fn build_run_template(
    api: &ApiContext,
    caller: &ApiCaller,
    target: &Value,
) -> Result<(ChildSpec, ParameterBindings)> {
    let arn = get_str(target, "Arn");
    if !arn.contains(":sagemaker:") || !arn.contains(":pipeline/") {
        return Err(ApiError::validation(format!(
            "the target is `{arn:.200}`, expected the ARN of a pipeline"
        )));
    }

    let parameters = target["SageMakerPipelineParameters"]["PipelineParameterList"].as_array();
    let (placeholder_parameters, fixed_parameters): (Vec<&Value>, Vec<&Value>) =
        parameters.into_iter().flatten().partition(|it| it["Value"] == SCHEDULED_TIME_PLACEHOLDER);
    if let Some(unsupported_parameter) =
        fixed_parameters.iter().find(|it| get_str(it, "Value").contains("<aws.scheduler."))
    {
        let name = get_str(unsupported_parameter, "Name");
        return Err(ApiError::validation(format!(
            "the parameter `{name:.80}` has a context attribute: only {SCHEDULED_TIME_PLACEHOLDER} is supported, and it must be the entire value"
        )));
    }

    let request = json!({ "PipelineName": arn, "PipelineParameters": fixed_parameters });
    let apply = pipelines::build_start_apply(api, caller, &request).await.map_err(|error| {
        match error.is_temporary() {
            true => error,
            false => ApiError::validation(error.message),
        }
    })?;

    // Bind each placeholder parameter to `utc`, the run's scheduled time in UTC.
    let time_parameters =
        placeholder_parameters.iter().map(|it| (get_str(it, "Name").to_owned(), "utc".to_owned()));
    Ok((ChildSpec::Record(apply), time_parameters.collect()))
}

fn describe_schedule(caller: &ApiCaller, schedule: &RecordOf<Schedule>) -> Value {
    let mut response = schedule.spec.request.clone().unwrap_or_default();
    let is_enabled = !schedule.spec.paused && schedule.desired_state == DesiredState::Running;
    response["Arn"] = schedule_arn(caller, get_str(&response, "Name")).into();
    response["GroupName"] = DEFAULT_GROUP.into();
    response["State"] = if is_enabled { "ENABLED" } else { "DISABLED" }.into();
    response["CreationDate"] = to_epoch_seconds(schedule.created_ms);
    response.as_object_mut().map(|fields| fields.remove("ClientToken"));
    response
}

async fn list_schedules(api: &ApiContext, caller: &ApiCaller, query: &Value) -> JsonResult {
    let records = api.client.records::<RecordOf<Schedule>>(Schedule::NAME, Vec::new()).await?;
    let descriptions =
        records.iter().filter_map(|it| Some((api_name(it)?, describe_schedule(caller, it))));
    let mut descriptions: BTreeMap<&str, Value> = descriptions.collect();
    descriptions.retain(|name, description| {
        name.starts_with(get_str(query, "NamePrefix"))
            && *name >= get_str(query, "NextToken")
            && query.get("State").is_none_or(|state| description["State"] == *state)
    });

    let limit =
        get_str(query, "MaxResults").parse().unwrap_or(MAX_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE);
    let summarize = |description: &Value| {
        let fields = ["Arn", "Name", "GroupName", "State", "CreationDate", "LastModificationDate"];
        let target = ("Target", json!({ "Arn": description["Target"]["Arn"] }));
        fields
            .map(|name| (name, description[name].clone()))
            .into_iter()
            .chain([target])
            .collect::<Value>()
    };
    let schedules: Vec<Value> = descriptions.values().take(limit).map(summarize).collect();
    Ok(json!({ "Schedules": schedules, "NextToken": descriptions.keys().nth(limit) }))
}
