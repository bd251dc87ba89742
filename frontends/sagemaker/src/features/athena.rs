//! Athena, as far as queries of the feature store need it. A query is a command, and its result is a CSV
//! file in a bucket. The tables are the feature groups, and those that earlier commands have defined.
//!
//! Source: the service model `athena` of botocore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use api::protocol::query::{Condition, Operator, Query};
use api::random::random_hex;
use api::records::{Phase, Workload};
use api::spec::Spec;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use axum::http::request::Parts;
use client::offline::{self, RESULT, SQL_BYTES_MAX, Work, WorkError, named_in};
use client::{ClientError, Optional};
use regex::Regex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use store::Tree;

use super::rows;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::values::{name_of, seconds, text};

/// The tag of a command that has defined a table, with the name of the table.
const TABLE_TAG: &str = "athena-table";
/// So long an answer waits for the end of a query. The SDK asks only every five seconds.
const HOLD: Duration = Duration::from_secs(5);
/// Most names of tables that are looked for.
const TABLES_MAX: usize = 200;
/// The most rows of a page of results, as in Athena, and its most bytes.
const PAGE_ROWS: u64 = 1_000;
const PAGE_BYTES: u64 = 4 << 20;

/// The name and the location of a new table. Python checks the rest.
static DEFINITION: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?is)^\s*CREATE\s+EXTERNAL\s+TABLE\s+(\w{1,200})\s*\(.*\bLOCATION\s+'([^']+)'")
        .expect("a test uses it")
});
/// The last part of a name after `FROM` or `JOIN`.
static TABLE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?i)\b(?:FROM|JOIN)\s+(?:"?\w+"?\.)*"?(\w+)"#).expect("a test uses it")
});

impl From<WorkError> for ApiError {
    fn from(error: WorkError) -> Self {
        match error {
            WorkError::Client(error) => error.into(),
            WorkError::Store(error) => error.into(),
            WorkError::Host(error) => error.into(),
        }
    }
}

/// The operation and the request. Older clients name the operation in a header, and newer ones in the path.
pub(crate) fn routed(head: &Parts, (operation, request): (String, Value)) -> (String, Value) {
    let (method, path) = (head.method.as_str(), head.uri.path());
    let parts = Vec::from_iter(path.split('/').skip(1));
    let (operation, id) = match (method, &parts[..]) {
        (_, [""]) => return (operation, request),
        ("POST", ["query-executions"]) => return ("StartQueryExecution".into(), request),
        ("GET", ["query-executions", id]) => ("GetQueryExecution", id),
        ("GET", ["query-executions", id, "results"]) => ("GetQueryResults", id),
        ("POST", ["query-executions", id, "stop"]) => ("StopQueryExecution", id),
        _ => return (format!("{method} {path}"), request),
    };
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let mut request: Value = query.into_owned().collect();
    request["QueryExecutionId"] = json!(id);
    (operation.into(), request)
}

pub(crate) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    let id = text(request, "QueryExecutionId");
    let answer = match operation {
        "StartQueryExecution" => start(api, caller, request).await,
        "GetQueryExecution" => describe(api, id).await,
        "GetQueryResults" => results(api, id, request).await,
        "StopQueryExecution" => stop(api, id).await,
        _ => Err(ApiError::new(
            "UnknownOperationException",
            format!(
                "the operation `{operation:.80}` of Athena is not available here: there are StartQueryExecution, \
                 GetQueryExecution, GetQueryResults and StopQueryExecution"
            ),
        )),
    };
    answer.map_err(|error| match error.kind {
        "ValidationException" | "ResourceNotFound" | "ResourceInUse" => {
            ApiError::new("InvalidRequestException", error.message)
        }
        _ => error,
    })
}

/// The id of a query. A repeated request has the same token, and gets the same id.
fn id_of(caller: &Caller, request: &Value) -> Result<String> {
    let id = match request["ClientRequestToken"].as_str() {
        Some(_) => api::hex(&Sha256::digest(format!("{} {request}", caller.user))[..16]),
        None => random_hex::<16>().map_err(|error| ApiError::unavailable(&error))?,
    };
    Ok([&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-"))
}

async fn start(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let (sql, id) = (text(request, "QueryString"), id_of(caller, request)?);
    let output = text(&request["ResultConfiguration"], "OutputLocation").trim_end_matches('/');
    let refusal = match sql.len() {
        0 => Some("QueryString is empty."),
        bytes if bytes > SQL_BYTES_MAX => Some("QueryString has more than 262144 bytes."),
        _ if output.is_empty() => Some("No output location provided: set ResultConfiguration."),
        _ if !request["ExecutionParameters"].is_null() => {
            Some("ExecutionParameters are not available here: write the values in the query.")
        }
        _ => None,
    };
    refusal.map_or(Ok(()), |text| Err(ApiError::validation(text)))?;
    let reply = json!({ "QueryExecutionId": id });
    if find(api, &id).await.is_ok() {
        return Ok(reply);
    }
    let task =
        json!({ "do": "athena", "sql": sql, "file": format!("{id}.csv"), "request": request });
    let groups = api.client.feature_groups().await?;
    let mut work = Work { task, output: Some(output.to_owned()), ..Work::default() };
    let mut tags = BTreeMap::new();
    if let Some((_, [name, location])) = DEFINITION.captures(sql).map(|it| it.extract()) {
        if !api.options.buckets.accepts(location) {
            let text = format!("LOCATION {location:.200}: there is no such bucket here");
            return Err(ApiError::validation(text));
        }
        work.task["location"] = location.into();
        tags.insert(TABLE_TAG.to_owned(), name.to_lowercase());
    } else {
        work.groups = named_in(sql, &groups);
        work.task["tables"] = json!(defined(api, sql, &mut work.channels).await?);
    }
    let name = name_of(&format!("query-{id}"))?;
    let command = api.client.offline_command(&api.options.store, name, work).await?;
    match api.client.submit(&CommandSpec { tags, ..command }).await {
        Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Ok(reply),
        Err(error) => Err(error.into()),
    }
}

fn tables_in(sql: &str) -> BTreeSet<String> {
    TABLE.captures_iter(sql).map(|it| it[1].to_lowercase()).collect()
}

/// The statements that have defined tables of a query, by the channels with their files.
async fn defined(
    api: &Api,
    sql: &str,
    channels: &mut BTreeMap<String, String>,
) -> Result<BTreeMap<String, Value>> {
    let (mut names, mut found) = (tables_in(sql), BTreeMap::new());
    if names.is_empty() {
        return Ok(found);
    }
    let wanted = Vec::from_iter(names.iter().take(TABLES_MAX).cloned());
    let filter = vec![
        Condition::new(&format!("tags.{TABLE_TAG}"), Operator::In, wanted),
        Condition::new("state", Operator::Equal, json!(Phase::Succeeded)),
    ];
    let kinds = vec![KIND_COMMAND.to_owned()];
    let query = Query { kinds, filter, descending: true, ..Query::default() };
    for listed in api.client.query::<Workload<CommandSpec>>(&query).await?.records {
        // The newest definition counts.
        if listed.record.tags.get(TABLE_TAG).is_some_and(|name| names.remove(name)) {
            let task = offline::task_of(&api.store()?, &listed.record.spec).await?;
            let channel = format!("table{}", found.len());
            channels.insert(channel.clone(), text(&task, "location").to_owned());
            found.insert(channel, task["sql"].clone());
        }
    }
    Ok(found)
}

async fn find(api: &Api, id: &str) -> Result<Workload<Spec>> {
    let missing = || ApiError::validation(format!("QueryExecution {id:.80} was not found"));
    let name = name_of(&format!("query-{id}")).map_err(|_| missing())?;
    api.client.workload(KIND_COMMAND, name.as_str()).await.optional()?.ok_or_else(missing)
}

async fn stop(api: &Api, id: &str) -> Result<Value> {
    let query = find(api, id).await?;
    if !query.status.phase.is_terminal() {
        jobs::stop(api, &query).await?;
    }
    Ok(json!({}))
}

fn state_of(query: &Workload<Spec>) -> &'static str {
    match jobs::phase(query) {
        Phase::Queued => "QUEUED",
        Phase::Succeeded => "SUCCEEDED",
        Phase::Failed => "FAILED",
        Phase::Stopped => "CANCELLED",
        _ => "RUNNING",
    }
}

/// A page of the command's own copy of the result. The first row has the names, and a token is a place in the file.
async fn results(api: &Api, id: &str, request: &Value) -> Result<Value> {
    let query = find(api, id).await?;
    let state = state_of(&query);
    if state != "SUCCEEDED" {
        return Err(ApiError::validation(format!("The query has no results: it is {state}.")));
    }
    if request["QueryResultType"].as_str().is_some_and(|it| it != "DATA_ROWS") {
        return Err(ApiError::validation("The only QueryResultType here is DATA_ROWS."));
    }
    let store = api.store()?;
    let (saved, path) = (Tree::of_saved(&store, &query.id).await?, format!("{RESULT}/{id}.csv"));
    let file = saved.files().find(|(known, _)| **known == path).map(|(_, file)| file.clone());
    let (Some(file), Some(summary)) = (file, offline::summary_of(&store, &saved).await?) else {
        return Err(ApiError::validation("The result is only at the OutputLocation now."));
    };
    let number = |name: &str, usual: u64, max: u64| {
        let given = &request[name];
        let found = given.as_u64().or_else(|| given.as_str()?.parse().ok());
        match found.filter(|number| (1..=max).contains(number)) {
            None if !given.is_null() => Err(ApiError::validation(format!(
                "{name} is {:.80}: expected 1 to {max}.",
                given.to_string()
            ))),
            found => Ok(found.unwrap_or(usual)),
        }
    };
    let count = number("MaxResults", PAGE_ROWS, PAGE_ROWS)?;
    let start = number("NextToken", 0, file.bytes.saturating_sub(1))?;
    let range = start..file.bytes.min(start + PAGE_BYTES);
    let (rows, bytes) = match range.is_empty() {
        true => (Vec::new(), 0),
        false => rows::page(&store.get_range(&file.key, range, file.bytes).await?, count as usize),
    };
    let (next, columns) = (start + bytes as u64, super::items(&summary.details["columns"]));
    let set = json!({ "Rows": rows, "ResultSetMetadata": { "ColumnInfo": columns } });
    let mut reply = json!({ "UpdateCount": 0, "ResultSet": set });
    if next < file.bytes {
        if bytes == 0 {
            let text = "A row has more than 4 MiB: read the file at the OutputLocation.";
            return Err(ApiError::validation(text));
        }
        reply["NextToken"] = next.to_string().into();
    }
    Ok(reply)
}

async fn describe(api: &Api, id: &str) -> Result<Value> {
    let mut query = find(api, id).await?;
    let has_ended = |query: &Workload<Spec>| jobs::phase(query).is_terminal();
    if !has_ended(&query) {
        let ended = api.client.wait_until(KIND_COMMAND, query.id.as_str(), has_ended);
        let ended = tokio::time::timeout(HOLD, ended).await;
        query = match ended {
            Ok(Ok(Some(ended))) => ended,
            _ => find(api, id).await?,
        };
    }
    let (store, state) = (api.store()?, &query.status);
    let task = match &query.spec {
        Spec::Command(command) => offline::task_of(&store, command).await?,
        _ => Value::Null,
    };
    let name = state_of(&query);
    let mut status = json!({ "State": name, "SubmissionDateTime": seconds(state.submitted_ms) });
    let mut statistics = json!({});
    if let Some(end) = state.ended_ms.filter(|_| has_ended(&query)) {
        status["CompletionDateTime"] = seconds(end);
        statistics["TotalExecutionTimeInMillis"] = end.saturating_sub(state.submitted_ms).into();
    }
    if name == "FAILED" {
        let saved = Tree::of_saved(&store, &query.id).await?;
        let error = offline::summary_of(&store, &saved).await?.and_then(|it| it.error);
        let usual = || format!("{}; `cluster logs {}` shows more", state.reason, query.name);
        status["StateChangeReason"] = error.unwrap_or_else(usual).into();
    } else if name == "QUEUED" {
        status["StateChangeReason"] = json!(state.reason);
    }
    let request = &task["request"];
    let folder = text(&request["ResultConfiguration"], "OutputLocation").trim_end_matches('/');
    Ok(json!({ "QueryExecution": {
        "QueryExecutionId": id,
        "Query": task["sql"],
        "StatementType": if task["location"].is_null() { "DML" } else { "DDL" },
        "ResultConfiguration": { "OutputLocation": format!("{folder}/{id}.csv") },
        "QueryExecutionContext": request.get("QueryExecutionContext").unwrap_or(&json!({})),
        "WorkGroup": request["WorkGroup"].as_str().unwrap_or("primary"),
        "Status": status,
        "Statistics": statistics,
    } }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_found_in_definitions_and_queries() {
        let sql = "CREATE EXTERNAL TABLE Base_1 (a INT) ROW FORMAT SERDE 'x' LOCATION 's3://b/k';";
        let (_, found) = DEFINITION.captures(sql).expect("a definition").extract();
        assert_eq!(found, ["Base_1", "s3://b/k"]);
        let tables =
            tables_in("SELECT * FROM \"db\".\"Base_1\" x\nleft join other ON x.a = other.a");
        assert_eq!(Vec::from_iter(tables), ["base_1", "other"]);
    }
}
