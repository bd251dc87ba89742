//! The subset of Athena needed to query the feature store. A query runs as a command (a program
//! that the cluster runs on a worker) and writes its result as a CSV file to a bucket. The tables
//! are the feature groups, plus tables defined by earlier queries.
//!
//! Follows botocore's `athena` service model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use api::protocol::query::{Condition, Operator, Query};
use api::random::random_hex;
use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use axum::http::request::Parts;
use client::offline::{
    self, MAX_SQL_BYTES, OfflineTask, OfflineTaskError, RESULT_FOLDER, groups_named_in_sql,
};
use client::{ClientError, Optional};
use regex::Regex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use store::FileTree;

use super::rows;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::values::{get_str, to_epoch_seconds, to_record_name};

/// The tag on a command that defined a table. Its value is the table name.
const TABLE_TAG: &str = "athena-table";
/// How long a response waits for a query to finish. The SDK polls only every five seconds.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// How many table names are looked up for one query.
const MAX_TABLES: usize = 200;
/// Athena's limit on rows per result page.
const MAX_PAGE_ROWS: u64 = 1_000;
const MAX_PAGE_BYTES: u64 = 4 << 20;

/// Captures a new table's name and location. The Python query runner validates the rest.
static CREATE_TABLE_REGEX: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?is)^\s*CREATE\s+EXTERNAL\s+TABLE\s+(\w{1,200})\s*\(.*\bLOCATION\s+'([^']+)'")
        .expect("a test uses it")
});
/// Captures the unqualified table name after `FROM` or `JOIN`.
static TABLE_REFERENCE_REGEX: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?i)\b(?:FROM|JOIN)\s+(?:"?\w+"?\.)*"?(\w+)"#).expect("a test uses it")
});

impl From<OfflineTaskError> for ApiError {
    fn from(error: OfflineTaskError) -> Self {
        match error {
            OfflineTaskError::Client(error) => error.into(),
            OfflineTaskError::Store(error) => error.into(),
            OfflineTaskError::Host(error) => error.into(),
        }
    }
}

/// Returns the operation and its request. Older clients name the operation in a header, and newer
/// ones in the path.
pub(crate) fn resolve_operation(
    head: &Parts,
    operation: String,
    request: Value,
) -> (String, Value) {
    let method = head.method.as_str();
    let path = head.uri.path();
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

pub(crate) async fn answer(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    let id = get_str(request, "QueryExecutionId");
    let result = match operation {
        "StartQueryExecution" => start_query(api, caller, request).await,
        "GetQueryExecution" => describe(api, id).await,
        "GetQueryResults" => get_results(api, id, request).await,
        "StopQueryExecution" => stop(api, id).await,
        _ => Err(ApiError::new(
            "UnknownOperationException",
            format!(
                "the Athena operation `{operation:.80}` is not available here: the supported \
                 operations are StartQueryExecution, GetQueryExecution, GetQueryResults and \
                 StopQueryExecution"
            ),
        )),
    };

    result.map_err(|error| match error.kind {
        "ValidationException" | "ResourceNotFound" | "ResourceInUse" => {
            ApiError::new("InvalidRequestException", error.message)
        }
        _ => error,
    })
}

/// Generates a query's id. A retried request has the same token and gets the same id.
fn query_id(caller: &ApiCaller, request: &Value) -> Result<String> {
    let id = match request["ClientRequestToken"].as_str() {
        Some(_) => api::hex(&Sha256::digest(format!("{} {request}", caller.user))[..16]),
        None => random_hex::<16>().map_err(|error| ApiError::unavailable(&error))?,
    };
    Ok([&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-"))
}

async fn start_query(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let sql = get_str(request, "QueryString");
    let id = query_id(caller, request)?;
    let output = get_str(&request["ResultConfiguration"], "OutputLocation").trim_end_matches('/');
    let rejection = match sql.len() {
        0 => Some("QueryString is empty."),
        bytes if bytes > MAX_SQL_BYTES => Some("QueryString has more than 262144 bytes."),
        _ if output.is_empty() => Some("No output location provided: set ResultConfiguration."),
        _ if !request["ExecutionParameters"].is_null() => {
            Some("ExecutionParameters are not available here: write the values in the query.")
        }
        _ => None,
    };
    rejection.map_or(Ok(()), |message| Err(ApiError::validation(message)))?;

    let response = json!({ "QueryExecutionId": id });
    // A retried request finds the query that it already started.
    if find(api, &id).await.is_ok() {
        return Ok(response);
    }

    let task =
        json!({ "do": "athena", "sql": sql, "file": format!("{id}.csv"), "request": request });
    let groups = api.client.feature_groups().await?;
    let mut offline_task =
        OfflineTask { task, output: Some(output.to_owned()), ..OfflineTask::default() };
    let mut tags = BTreeMap::new();
    if let Some((_, [name, location])) = CREATE_TABLE_REGEX.captures(sql).map(|it| it.extract()) {
        if !api.options.buckets.can_write_to(location) {
            let message = format!("LOCATION {location:.200}: there is no such bucket here");
            return Err(ApiError::validation(message));
        }
        offline_task.task["location"] = location.into();
        tags.insert(TABLE_TAG.to_owned(), name.to_lowercase());
    } else {
        offline_task.groups = groups_named_in_sql(sql, &groups);
        offline_task.task["tables"] =
            json!(find_table_definitions(api, sql, &mut offline_task.channels).await?);
    }

    let name = to_record_name(&format!("query-{id}"))?;
    let command = api.client.offline_command(&api.options.store, name, offline_task).await?;
    match api.client.submit(&CommandSpec { tags, ..command }).await {
        Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Ok(response),
        Err(error) => Err(error.into()),
    }
}

fn referenced_tables(sql: &str) -> BTreeSet<String> {
    TABLE_REFERENCE_REGEX.captures_iter(sql).map(|it| it[1].to_lowercase()).collect()
}

/// Looks up the tables that `sql` uses and adds an input channel for each table's files to
/// `channels`. Returns the tables' `CREATE` statements, keyed by channel name.
async fn find_table_definitions(
    api: &ApiContext,
    sql: &str,
    channels: &mut BTreeMap<String, String>,
) -> Result<BTreeMap<String, Value>> {
    let mut names = referenced_tables(sql);
    let mut definitions = BTreeMap::new();
    if names.is_empty() {
        return Ok(definitions);
    }

    let table_names = Vec::from_iter(names.iter().take(MAX_TABLES).cloned());
    let filter = vec![
        Condition::new(&format!("tags.{TABLE_TAG}"), Operator::In, table_names),
        Condition::new("state", Operator::Equal, json!(Phase::Succeeded)),
    ];
    let kinds = vec![KIND_COMMAND.to_owned()];
    let query = Query { kinds, filter, descending: true, ..Query::default() };

    for entry in api.client.query::<Workload<CommandSpec>>(&query).await?.records {
        // The newest definition wins.
        if entry.record.tags.get(TABLE_TAG).is_some_and(|name| names.remove(name)) {
            let task = offline::read_task(&api.store()?, &entry.record.spec).await?;
            let channel = format!("table{}", definitions.len());
            channels.insert(channel.clone(), get_str(&task, "location").to_owned());
            definitions.insert(channel, task["sql"].clone());
        }
    }
    Ok(definitions)
}

async fn find(api: &ApiContext, id: &str) -> Result<Workload<WorkloadSpec>> {
    let not_found = || ApiError::validation(format!("QueryExecution {id:.80} was not found"));
    let name = to_record_name(&format!("query-{id}")).map_err(|_| not_found())?;
    api.client.workload(KIND_COMMAND, name.as_str()).await.optional()?.ok_or_else(not_found)
}

async fn stop(api: &ApiContext, id: &str) -> Result<Value> {
    let query = find(api, id).await?;
    if !query.status.phase.is_terminal() {
        jobs::stop(api, &query).await?;
    }
    Ok(json!({}))
}

fn athena_state(query: &Workload<WorkloadSpec>) -> &'static str {
    match jobs::reported_phase(query) {
        Phase::Queued => "QUEUED",
        Phase::Succeeded => "SUCCEEDED",
        Phase::Failed => "FAILED",
        Phase::Stopped => "CANCELLED",
        _ => "RUNNING",
    }
}

/// Returns one page of the result. It is read from the command's saved files rather than from
/// `OutputLocation`. The first row holds the column names, and the page token is a byte offset.
async fn get_results(api: &ApiContext, id: &str, request: &Value) -> Result<Value> {
    let query = find(api, id).await?;
    let state = athena_state(&query);
    if state != "SUCCEEDED" {
        return Err(ApiError::validation(format!("The query has no results: it is {state}.")));
    }
    if request["QueryResultType"].as_str().is_some_and(|it| it != "DATA_ROWS") {
        return Err(ApiError::validation("The only QueryResultType here is DATA_ROWS."));
    }

    let store = api.store()?;
    let saved_files = FileTree::load_saved(&store, &query.id).await?;
    let path = format!("{RESULT_FOLDER}/{id}.csv");
    let file = saved_files
        .files()
        .find(|(file_path, _)| **file_path == path)
        .map(|(_, file)| file.clone());
    let (Some(file), Some(summary)) = (file, offline::read_summary(&store, &saved_files).await?)
    else {
        return Err(ApiError::validation(
            "The result is now only available at the OutputLocation.",
        ));
    };

    let parse_bounded_field = |name: &str, default: u64, max: u64| {
        let raw_value = &request[name];
        let value = raw_value.as_u64().or_else(|| raw_value.as_str()?.parse().ok());
        match value.filter(|number| (1..=max).contains(number)) {
            None if !raw_value.is_null() => Err(ApiError::validation(format!(
                "{name} is {:.80}: expected 1 to {max}.",
                raw_value.to_string()
            ))),
            value => Ok(value.unwrap_or(default)),
        }
    };
    let max_rows = parse_bounded_field("MaxResults", MAX_PAGE_ROWS, MAX_PAGE_ROWS)?;
    let start = parse_bounded_field("NextToken", 0, file.bytes.saturating_sub(1))?;

    let range = start..file.bytes.min(start + MAX_PAGE_BYTES);
    let (rows, bytes) = match range.is_empty() {
        true => (Vec::new(), 0),
        false => rows::parse_page(
            &store.get_range(&file.key, range, file.bytes).await?,
            max_rows as usize,
        ),
    };

    let next_offset = start + bytes as u64;
    let columns = super::array_items(&summary.details["columns"]);
    let result_set = json!({ "Rows": rows, "ResultSetMetadata": { "ColumnInfo": columns } });
    let mut response = json!({ "UpdateCount": 0, "ResultSet": result_set });
    if next_offset < file.bytes {
        if bytes == 0 {
            let message = "A row has more than 4 MiB: read the file at the OutputLocation.";
            return Err(ApiError::validation(message));
        }
        response["NextToken"] = next_offset.to_string().into();
    }
    Ok(response)
}

async fn describe(api: &ApiContext, id: &str) -> Result<Value> {
    let mut query = find(api, id).await?;
    let has_finished = |query: &Workload<WorkloadSpec>| jobs::reported_phase(query).is_terminal();
    if !has_finished(&query) {
        let finish = api.client.wait_until(KIND_COMMAND, query.id.as_str(), has_finished);
        let outcome = tokio::time::timeout(LONG_POLL_TIMEOUT, finish).await;
        query = match outcome {
            Ok(Ok(Some(finished_query))) => finished_query,
            _ => find(api, id).await?,
        };
    }

    let store = api.store()?;
    let workload_status = &query.status;
    let task = match &query.spec {
        WorkloadSpec::Command(command) => offline::read_task(&store, command).await?,
        _ => Value::Null,
    };

    let state_name = athena_state(&query);
    let mut status = json!({ "State": state_name, "SubmissionDateTime": to_epoch_seconds(workload_status.submitted_ms) });
    let mut statistics = json!({});
    if let Some(end) = workload_status.ended_ms.filter(|_| has_finished(&query)) {
        status["CompletionDateTime"] = to_epoch_seconds(end);
        statistics["TotalExecutionTimeInMillis"] =
            end.saturating_sub(workload_status.submitted_ms).into();
    }
    if state_name == "FAILED" {
        let saved_files = FileTree::load_saved(&store, &query.id).await?;
        let error = offline::read_summary(&store, &saved_files).await?.and_then(|it| it.error);
        let fallback_reason =
            || format!("{}; `cluster logs {}` shows more", workload_status.reason, query.name);
        status["StateChangeReason"] = error.unwrap_or_else(fallback_reason).into();
    } else if state_name == "QUEUED" {
        status["StateChangeReason"] = json!(workload_status.reason);
    }

    let request = &task["request"];
    let folder = get_str(&request["ResultConfiguration"], "OutputLocation").trim_end_matches('/');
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
        let (_, captures) = CREATE_TABLE_REGEX.captures(sql).expect("a definition").extract();
        assert_eq!(captures, ["Base_1", "s3://b/k"]);

        let tables = referenced_tables(
            "SELECT * FROM \"db\".\"Base_1\" x\nleft join other ON x.a = other.a",
        );
        assert_eq!(Vec::from_iter(tables), ["base_1", "other"]);
    }
}
