//! EventBridge Scheduler, with which the SDK's `PipelineSchedule` starts pipelines. Its schedules are the cluster's own.
//!
//! Source: the service model `scheduler` of botocore, and "Schedule types in EventBridge Scheduler" in AWS's user guide.

use std::collections::BTreeMap;

use api::protocol::command::Expected;
use api::records::Desired;
use api::units::Span;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use chrono::{DateTime, SecondsFormat};
use client::{ClientError, Optional};
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::model_group::name_for;
use coordinator_core::kinds::schedule::{Missed, Schedule, ScheduleSpec};
use coordinator_core::kinds::starter::{Overlap, Pass};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::context::{ACCOUNT, Api, Caller};
use crate::error::{ApiError, Result};
use crate::values::{seconds, text, time};
use crate::{pipelines, sizes};

/// The only group of schedules.
const GROUP: &str = "default";
/// A parameter with this value gets the time of its run.
const SCHEDULED_TIME: &str = "<aws.scheduler.scheduled-time>";
/// The members that `GetSchedule` repeats.
const KEPT: [&str; 9] = [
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
const PAGE_MAX: usize = 100;

type Answer = Result<Value>;

/// Answers a request of the REST protocol.
pub(crate) async fn answer(api: &Api, caller: &Caller, head: &Parts, body: &[u8]) -> Answer {
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let query: Value = query.map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
    let request = if body.is_empty() { json!({}) } else { sizes::parse(body)? };
    let groups =
        [text(&request, "GroupName"), text(&query, "groupName"), text(&query, "ScheduleGroup")];
    if let Some(group) = groups.iter().find(|group| !["", GROUP].contains(group)) {
        return Err(absent(format!(
            "Schedule group {group:.64} does not exist: there is only `{GROUP}`."
        )));
    }
    let path = head.uri.path().trim_end_matches('/');
    let name = path.strip_prefix("/schedules/").unwrap_or_default();
    let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
    if !is_plain || name.len() > 64 {
        return Err(ApiError::validation(
            "the name of a schedule has 1 to 64 letters, digits, `-`, `_` and `.`",
        ));
    }
    let arn = json!({ "ScheduleArn": arn(caller, name) });
    match (&head.method, name) {
        (&Method::GET, "") if path == "/schedules" => list(api, caller, &query).await,
        (&Method::GET, name) if !name.is_empty() => Ok(described(caller, &find(api, name).await?)),
        (&Method::POST, name) if !name.is_empty() => {
            create(api, caller, name, &request).await.map(|()| arn)
        }
        (&Method::PUT, name) if !name.is_empty() => {
            let former = find(api, name).await?;
            let spec = ScheduleSpec {
                triggers: former.spec.triggers,
                ..spec(api, caller, name, &request).await?
            };
            api.client
                .apply::<Schedule>(former.name, &spec, BTreeMap::new(), Expected::Any)
                .await
                .map_err(refused)?;
            Ok(arn)
        }
        (&Method::DELETE, name) if !name.is_empty() => {
            api.client.delete(Schedule::NAME, &find(api, name).await?.id).await.map_err(refused)?;
            Ok(json!({}))
        }
        (method, _) => Err(ApiError::new(
            "UnknownOperationException",
            format!(
                "{method} {path:.80} is not available here: of EventBridge Scheduler, only schedules are"
            ),
        )),
    }
}

fn absent(message: String) -> ApiError {
    ApiError {
        status: StatusCode::NOT_FOUND,
        ..ApiError::new("ResourceNotFoundException", message)
    }
}

fn refused(error: ClientError) -> ApiError {
    match error {
        ClientError::Exists(text) | ClientError::Conflict(text) => {
            ApiError { status: StatusCode::CONFLICT, ..ApiError::new("ConflictException", text) }
        }
        ClientError::NotFound(text) => ApiError::validation(text),
        error => error.into(),
    }
}

fn arn(caller: &Caller, name: &str) -> String {
    format!("arn:aws:scheduler:{}:{ACCOUNT}:schedule/{GROUP}/{name}", caller.region)
}

/// The name that a schedule has in this API. `None`: the API does not show it.
fn name_in(schedule: &RecordOf<Schedule>) -> Option<&str> {
    schedule.spec.request.as_ref().filter(|_| schedule.desired != Desired::Deleted)?["Name"]
        .as_str()
}

async fn find(api: &Api, name: &str) -> Result<RecordOf<Schedule>> {
    let found = api.client.record::<Schedule>(name_for(name).as_str()).await.optional()?;
    let found = found.filter(|it| name_in(it) == Some(name));
    found.ok_or_else(|| absent(format!("Schedule {name} does not exist.")))
}

async fn create(api: &Api, caller: &Caller, name: &str, request: &Value) -> Result<()> {
    let spec = spec(api, caller, name, request).await?;
    let created =
        api.client.apply::<Schedule>(name_for(name), &spec, BTreeMap::new(), Expected::Absent);
    let Err(error) = created.await else { return Ok(()) };
    // The client has not got the first answer.
    let token =
        |spec: &ScheduleSpec| spec.request.as_ref()?["ClientToken"].as_str().map(str::to_owned);
    match find(api, name).await {
        Ok(found) if token(&spec).is_some() && token(&found.spec) == token(&spec) => Ok(()),
        _ => Err(refused(error)),
    }
}

async fn spec(api: &Api, caller: &Caller, name: &str, request: &Value) -> Result<ScheduleSpec> {
    let choice = |member: &str, choices: [&'static str; 2]| match request[member].as_str() {
        None => Ok(choices[0]),
        Some(found) => choices.into_iter().find(|it| *it == found).ok_or_else(|| {
            ApiError::validation(format!(
                "`{member}` is `{found:.80}`, expected {}",
                choices.join(" or ")
            ))
        }),
    };
    let mut kept: Value =
        KEPT.iter().filter_map(|it| Some((*it, request.get(it)?.clone()))).collect();
    (kept["Name"], kept["ClientToken"]) = (name.into(), request["ClientToken"].clone());
    kept["ActionAfterCompletion"] = choice("ActionAfterCompletion", ["NONE", "DELETE"])?.into();
    kept["LastModificationDate"] = seconds(api::now_ms());
    let zone = request["ScheduleExpressionTimezone"].as_str().unwrap_or("UTC");
    kept["ScheduleExpressionTimezone"] = zone.into();
    let written = |seconds: f64| {
        let time = DateTime::from_timestamp(seconds as i64, 0).unwrap_or_default();
        time.to_rfc3339_opts(SecondsFormat::Secs, true)
    };
    let (start, end) =
        (time(request, "StartDate")?.map(written), time(request, "EndDate")?.map(written));
    let (run, pass) = run(api, caller, &request["Target"]).await?;
    let mut spec = ScheduleSpec {
        run,
        pass,
        cron: None,
        every: None,
        at: None,
        start,
        end,
        time_zone: zone.to_owned(),
        missed: Missed::Latest,
        overlap: Overlap::Allow,
        paused: choice("State", ["ENABLED", "DISABLED"])? == "DISABLED",
        triggers: 0,
        request: Some(kept),
    };
    let expression = text(request, "ScheduleExpression").trim();
    let wrong = || {
        ApiError::validation(format!(
            "Invalid Schedule Expression {expression:.80}: expected `at(2026-03-30T02:30:00)`, `rate(5 minutes)` or \
             `cron(30 2 ? * MON-FRI *)`."
        ))
    };
    match expression.strip_suffix(')').and_then(|it| it.split_once('(')).ok_or_else(wrong)? {
        ("cron", _) => spec.cron = Some(expression.to_owned()),
        ("at", time) => (spec.at, spec.start, spec.end) = (Some(time.to_owned()), None, None),
        ("rate", rate) => {
            spec.every = Some(span(rate).ok_or_else(wrong)?);
            // The first run is at once.
            spec.start.get_or_insert_with(|| written(api::now_ms() as f64 / 1e3));
        }
        _ => return Err(wrong()),
    }
    Ok(spec)
}

/// "5 minutes".
fn span(rate: &str) -> Option<Span> {
    let (number, unit) = rate.trim().split_once(' ')?;
    let units = [("minute", 60), ("hour", 3_600), ("day", 86_400)];
    let unit = unit.trim().to_lowercase();
    let (_, seconds) =
        units.iter().find(|(name, _)| unit.strip_suffix('s').unwrap_or(&unit) == *name)?;
    Some(Span::seconds(u64::from(number.parse::<u32>().ok()?) * seconds))
}

/// The template of the runs, and their parameters that get the time.
async fn run(api: &Api, caller: &Caller, target: &Value) -> Result<(Child, Pass)> {
    let arn = text(target, "Arn");
    if !arn.contains(":sagemaker:") || !arn.contains(":pipeline/") {
        return Err(ApiError::validation(format!(
            "the target is `{arn:.200}`, expected the ARN of a pipeline"
        )));
    }
    let given = target["SageMakerPipelineParameters"]["PipelineParameterList"].as_array();
    let (timed, fixed): (Vec<&Value>, Vec<&Value>) =
        given.into_iter().flatten().partition(|it| it["Value"] == SCHEDULED_TIME);
    if let Some(other) = fixed.iter().find(|it| text(it, "Value").contains("<aws.scheduler.")) {
        let name = text(other, "Name");
        return Err(ApiError::validation(format!(
            "the parameter `{name:.80}` has a context attribute: only a whole value {SCHEDULED_TIME} is available here"
        )));
    }
    let request = json!({ "PipelineName": arn, "PipelineParameters": fixed });
    let apply = pipelines::start(api, caller, &request).await.map_err(|error| {
        match error.is_temporary() {
            true => error,
            false => ApiError::validation(error.message),
        }
    })?;
    let pass = timed.iter().map(|it| (text(it, "Name").to_owned(), "utc".to_owned()));
    Ok((Child::Record(apply), pass.collect()))
}

fn described(caller: &Caller, schedule: &RecordOf<Schedule>) -> Value {
    let mut all = schedule.spec.request.clone().unwrap_or_default();
    let is_enabled = !schedule.spec.paused && schedule.desired == Desired::Running;
    all["Arn"] = arn(caller, text(&all, "Name")).into();
    all["GroupName"] = GROUP.into();
    all["State"] = if is_enabled { "ENABLED" } else { "DISABLED" }.into();
    all["CreationDate"] = seconds(schedule.created_ms);
    all.as_object_mut().map(|members| members.remove("ClientToken"));
    all
}

async fn list(api: &Api, caller: &Caller, query: &Value) -> Answer {
    let all = api.client.records::<RecordOf<Schedule>>(Schedule::NAME, Vec::new()).await?;
    let shown = all.iter().filter_map(|it| Some((name_in(it)?, described(caller, it))));
    let mut shown: BTreeMap<&str, Value> = shown.collect();
    shown.retain(|name, it| {
        name.starts_with(text(query, "NamePrefix"))
            && *name >= text(query, "NextToken")
            && query.get("State").is_none_or(|state| it["State"] == *state)
    });
    let limit = text(query, "MaxResults").parse().unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX);
    let summary = |it: &Value| {
        let members = ["Arn", "Name", "GroupName", "State", "CreationDate", "LastModificationDate"];
        let target = ("Target", json!({ "Arn": it["Target"]["Arn"] }));
        members.map(|name| (name, it[name].clone())).into_iter().chain([target]).collect::<Value>()
    };
    let schedules: Vec<Value> = shown.values().take(limit).map(summary).collect();
    Ok(json!({ "Schedules": schedules, "NextToken": shown.keys().nth(limit) }))
}
