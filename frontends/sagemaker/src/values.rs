//! Helpers for reading request fields, building responses and paginating lists.

use std::collections::BTreeMap;
use std::future::ready;
use std::time::{Duration, Instant};

use api::Name;
use api::protocol::query::{Condition, MAX_PAGE_RECORDS, Operator, Query};
use api::records::Phase;
use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, NaiveDate, NaiveDateTime};
use client::ClientError;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::context::ApiContext;
use crate::error::{ApiError, Result};

/// After this long, a page is returned even if it is not full.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The lists that default to ascending order. All others default to descending.
const ASCENDING_BY_DEFAULT: [&str; 7] = [
    "CompilationJob",
    "HyperParameterTuningJob",
    "LabelingJob",
    "ModelPackageGroup",
    "NotebookInstance",
    "ProcessingJob",
    "TrainingJob",
];
/// The lists that are sorted by name by default. All others are sorted by creation time.
const SORTED_BY_NAME_BY_DEFAULT: [&str; 3] =
    ["AutoMLJob", "HyperParameterTuningJob", "NotebookInstance"];
/// The `SortBy` values that the record index cannot sort by.
const UNINDEXED_SORT_FIELDS: [&str; 2] = ["LastModifiedTime", "ScheduledTime"];

/// Returns a string field, or an empty string if it is absent.
pub(crate) fn get_str<'a>(request: &'a Value, name: &str) -> &'a str {
    request[name].as_str().unwrap_or_default()
}

/// Returns a JSON array's elements, or an empty slice for any other value.
pub(crate) fn array_items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the strings in a JSON array.
pub(crate) fn string_items(list: &Value) -> Vec<String> {
    array_items(list).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns an object's non-null fields.
pub(crate) fn non_null_fields(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else { return Map::new() };
    fields.retain(|_, value| !value.is_null());
    fields
}

/// Converts milliseconds to an API timestamp, which is in fractional seconds.
pub(crate) fn to_epoch_seconds(time_ms: u64) -> Value {
    (time_ms as f64 / 1e3).into()
}

/// Reads a timestamp field as seconds since the Unix epoch.
pub(crate) fn get_timestamp(request: &Value, name: &str) -> Result<Option<f64>> {
    let Some(text) = request[name].as_str() else { return Ok(request[name].as_f64()) };
    let invalid_time =
        || ApiError::validation(format!("`{name}` is `{text:.80}`, expected a time"));
    parse_time(text).map(Some).ok_or_else(invalid_time)
}

/// Returns whether a timestamp in seconds lies between the request's `{prefix}After` and
/// `{prefix}Before`.
pub(crate) fn is_in_time_range(request: &Value, prefix: &str, timestamp: f64) -> Result<bool> {
    let limit = |side: &str| get_timestamp(request, &format!("{prefix}{side}"));
    Ok(limit("After")?.is_none_or(|it| timestamp > it)
        && limit("Before")?.is_none_or(|it| timestamp < it))
}

/// Parses epoch seconds or an ISO 8601 time. A time without a zone is taken as UTC.
pub(crate) fn parse_time(text: &str) -> Option<f64> {
    let zoned_time = DateTime::parse_from_rfc3339(text).ok().map(|time| time.naive_utc());
    let parse_date = || text.parse::<NaiveDate>().ok().map(NaiveDateTime::from);
    let time = zoned_time.or_else(|| text.parse().ok()).or_else(parse_date);
    time.map(|time| time.and_utc().timestamp_micros() as f64 / 1e6)
        .or_else(|| parse_lossless_number(text))
}

/// Parses a number, unless that would lose digits, as with `007` or a long ID.
pub(crate) fn parse_lossless_number(text: &str) -> Option<f64> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let is_id = digits.bytes().all(|byte| byte.is_ascii_digit())
        && (digits.len() > 15 || (digits.len() > 1 && digits.starts_with('0')));
    text.parse::<f64>().ok().filter(|number| number.is_finite() && !is_id)
}

/// Encodes a number as a string that sorts in numeric order.
pub(crate) fn number_sort_key(number: f64) -> String {
    let bits = number.to_bits();
    // Set the sign bit of positive numbers and invert negative ones, so that the bits sort like the
    // values.
    format!("{:016x}", if bits >> 63 == 0 { bits | 1 << 63 } else { !bits })
}

/// Converts a SageMaker name to a cluster name, which must be lowercase.
pub(crate) fn to_record_name(name: &str) -> Result<Name> {
    let name = name.to_lowercase().parse::<Name>();
    name.map_err(|error| ApiError::validation(error.to_string()))
}

/// Converts a trial or pipeline name to a cluster name. A name that is too long is truncated and
/// given a hash suffix.
pub(crate) fn to_record_id(name: &str) -> Result<Name> {
    let name = name.to_lowercase();
    let digest = api::hex(&Sha256::digest(&name)[..8]);
    to_record_name(&name).or_else(|_| to_record_name(&format!("{name:.46}-{digest}")))
}

/// Reads a request's `Tags` field.
pub(crate) fn parse_tags(request: &Value) -> BTreeMap<String, String> {
    let tags = request["Tags"].as_array().into_iter().flatten();
    tags.map(|tag| (get_str(tag, "Key").to_owned(), get_str(tag, "Value").to_owned())).collect()
}

/// Describes how a `List…` operation maps to cluster records.
pub(crate) struct ListOperation<'a> {
    /// The prefix of the summary fields: `TrainingJob` gives `TrainingJobStatus`.
    pub(crate) field_prefix: &'a str,
    /// The record kinds to list.
    pub(crate) kinds: &'a [&'a str],
    /// The conditions that listed records must satisfy.
    pub(crate) filter: Vec<Condition>,
    /// The statuses in alphabetical order, each with the phases in which a record can have it.
    pub(crate) statuses: &'a [(&'a str, &'a [Phase])],
    /// The response field that holds the entries.
    pub(crate) list_field: &'a str,
}

impl<'a> ListOperation<'a> {
    /// Lists every record of the given kinds, with no status mapping.
    pub(crate) fn unfiltered(
        field_prefix: &'a str,
        kinds: &'a [&'a str],
        list_field: &'a str,
    ) -> Self {
        Self { field_prefix, kinds, filter: Vec::new(), statuses: &[], list_field }
    }

    fn is_ascending(&self, request: &Value) -> bool {
        request["SortOrder"]
            .as_str()
            .map_or(ASCENDING_BY_DEFAULT.contains(&self.field_prefix), |it| it == "Ascending")
    }

    /// Builds the queries whose concatenated results form the list. Filtering or sorting by status
    /// uses one query per status.
    fn build_queries(&self, request: &Value) -> Vec<(Option<&'a str>, Query)> {
        // No job has a warm pool or a training plan.
        if !request["WarmPoolStatusEquals"].is_null() || !request["TrainingPlanArnEquals"].is_null()
        {
            return Vec::new();
        }

        let mut filter = self.filter.clone();
        let name_fragment = request["NameContains"].as_str().map(str::to_lowercase);
        filter.extend(
            name_fragment
                .map(|name_fragment| Condition::new("name", Operator::Contains, name_fragment)),
        );
        for (limit, operator) in [("After", Operator::Greater), ("Before", Operator::Less)] {
            let time = request[format!("CreationTime{limit}")].as_f64();
            let time_ms = time.map(|time| (time * 1e3).round() as i64);
            filter.extend(time_ms.map(|time| Condition::new("created", operator, time)));
        }

        let default_sort = if SORTED_BY_NAME_BY_DEFAULT.contains(&self.field_prefix) {
            "Name"
        } else {
            "CreationTime"
        };
        let sort_by = request["SortBy"].as_str().unwrap_or(default_sort);
        let order = match sort_by {
            "Name" => "name",
            "PipelineExecutionArn" => "id",
            _ => "created",
        };
        let descending = !self.is_ascending(request);
        let query = Query {
            kinds: self.kinds.iter().map(|kind| (*kind).to_owned()).collect(),
            filter,
            order: Some(order.to_owned()),
            descending,
            ..Query::default()
        };

        let status_filter = request["StatusEquals"].as_str();
        if status_filter.is_none() && sort_by != "Status" {
            return vec![(None, query)];
        }

        let statuses = self
            .statuses
            .iter()
            .filter(|(it, _)| status_filter.is_none_or(|expected| expected == *it));
        let status_queries = statuses.map(|(status, phases)| {
            let mut query = query.clone();
            query.filter.push(Condition::new("state", Operator::In, json!(phases)));
            (Some(*status), query)
        });
        if descending { status_queries.rev().collect() } else { status_queries.collect() }
    }
}

/// Returns one page of a list, filtered and sorted as requested.
pub(crate) async fn list_records<T: DeserializeOwned>(
    api: &ApiContext,
    request: &Value,
    listing: &ListOperation<'_>,
    summarize: impl Fn(T) -> Map<String, Value>,
) -> Result<Value> {
    let summarize_page = |page: Vec<T>| ready(Ok(page.into_iter().map(&summarize).collect()));
    list_pages(api, request, listing, summarize_page).await
}

/// Returns one page of a list. Unlike `list_records`, this summarizes a batch of records at a time
/// with an async callback, which can make further requests.
pub(crate) async fn list_pages<T, Summaries>(
    api: &ApiContext,
    request: &Value,
    listing: &ListOperation<'_>,
    summarize_page: impl Fn(Vec<T>) -> Summaries,
) -> Result<Value>
where
    T: DeserializeOwned,
    Summaries: Future<Output = Result<Vec<Map<String, Value>>>>,
{
    let sort_by = get_str(request, "SortBy");
    if !UNINDEXED_SORT_FIELDS.contains(&sort_by) {
        return read_indexed_page(api, request, listing, &summarize_page).await;
    }

    // The index cannot sort by this field, so read every page and sort in memory.
    let mut scan_request = request.clone();
    let mut entries = Vec::new();
    (scan_request["MaxResults"], scan_request["NextToken"]) = (MAX_PAGE_RECORDS.into(), "".into());
    while scan_request["NextToken"].is_string() {
        let mut page = read_indexed_page(api, &scan_request, listing, &summarize_page).await?;
        for entry in array_items(&page[listing.list_field]) {
            let time = number_sort_key(entry[sort_by].as_f64().unwrap_or_default());
            entries.push((
                format!("{time} {}", api::hex(Sha256::digest(entry.to_string()))),
                entry.clone(),
            ));
        }
        scan_request["NextToken"] = page["NextToken"].take();
    }

    paginate_entries(request, listing.list_field, entries, listing.is_ascending(request), 10)
}

/// Reads one page in an order that the record index supports.
async fn read_indexed_page<T, Summaries>(
    api: &ApiContext,
    request: &Value,
    listing: &ListOperation<'_>,
    summarize_page: &impl Fn(Vec<T>) -> Summaries,
) -> Result<Value>
where
    T: DeserializeOwned,
    Summaries: Future<Output = Result<Vec<Map<String, Value>>>>,
{
    // A token has the form `QUERY_INDEX.CURSOR`.
    let (mut query_index, mut cursor) = match get_str(request, "NextToken") {
        "" => (0, None),
        token => {
            let (query_index, cursor) = token.split_once('.').ok_or_else(invalid_page_token)?;
            let cursor = Some(cursor.to_owned()).filter(|cursor| !cursor.is_empty());
            (query_index.parse::<usize>().map_err(|_| invalid_page_token())?, cursor)
        }
    };

    let matches_filters = |entry: &Map<String, Value>, status: Option<&str>| {
        let time = entry.get("LastModifiedTime").and_then(Value::as_f64).unwrap_or_default();
        let actual_status =
            entry.get(&format!("{}Status", listing.field_prefix)).and_then(Value::as_str);
        request["LastModifiedTimeAfter"].as_f64().is_none_or(|after| time > after)
            && request["LastModifiedTimeBefore"].as_f64().is_none_or(|before| time < before)
            && status.is_none_or(|_| actual_status == status)
    };

    let page_size = request["MaxResults"].as_u64().unwrap_or(10).max(1) as usize;
    let queries = listing.build_queries(request);
    let mut entries = Vec::new();
    let started_at = Instant::now();
    while let Some((status, query)) = queries.get(query_index)
        && entries.len() < page_size
        && started_at.elapsed() < PAGE_TIMEOUT
    {
        let limit = u32::try_from(page_size - entries.len()).ok();
        let page = match api.client.query(&Query { limit, cursor, ..query.clone() }).await {
            Err(ClientError::Invalid(_)) if request["NextToken"].is_string() => {
                Err(invalid_page_token())?
            }
            page => page?,
        };

        query_index += usize::from(page.cursor.is_none());
        cursor = page.cursor;
        let page_entries =
            summarize_page(page.records.into_iter().map(|it| it.record).collect()).await?;
        entries.extend(page_entries.into_iter().filter(|entry| matches_filters(entry, *status)));
    }

    let mut response = json!({ listing.list_field: entries });
    if query_index < queries.len() {
        response["NextToken"] = format!("{query_index}.{}", cursor.unwrap_or_default()).into();
    }
    Ok(response)
}

pub(crate) fn invalid_page_token() -> ApiError {
    ApiError::validation("The pagination token is not valid.")
}

/// Collects one page of a list that is sorted by unique keys. The token contains the last key, so that nothing is skipped
/// or repeated if the list changes between two pages.
pub(crate) struct Pager<T> {
    /// The last key of the previous page.
    pub(crate) after_key: Option<String>,
    pub(crate) is_ascending: bool,
    /// The maximum number of entries on a page.
    pub(crate) page_size: usize,
    /// The page, and the first entry of the next one.
    entries: BTreeMap<String, T>,
}

impl<T> Pager<T> {
    /// Creates a pager from the request's `NextToken` and `MaxResults`.
    pub(crate) fn new(request: &Value, is_ascending: bool, default_page_size: u64) -> Result<Self> {
        let token = request["NextToken"].as_str().filter(|token| !token.is_empty());
        let decode_key =
            |token| serde_json::from_slice(&BASE64_STANDARD.decode(token).unwrap_or_default());
        let after_key = token.map(decode_key).transpose().map_err(|_| invalid_page_token())?;
        let page_size = request["MaxResults"].as_u64().unwrap_or(default_page_size).max(1) as usize;
        Ok(Self { after_key, is_ascending, page_size, entries: BTreeMap::new() })
    }

    /// Offers an entry for the page. Entries may arrive in any order.
    pub(crate) fn add(&mut self, key: String, entry: T) {
        if self
            .after_key
            .as_ref()
            .is_none_or(|last| key != *last && (key > *last) == self.is_ascending)
        {
            self.entries.insert(key, entry);
        }
        if self.entries.len().saturating_sub(1) > self.page_size {
            drop(if self.is_ascending {
                self.entries.pop_last()
            } else {
                self.entries.pop_first()
            });
        }
    }

    /// Returns the key beyond which entries cannot affect the page, or `None` if the page is not
    /// yet full.
    pub(crate) fn cutoff_key(&self) -> Option<&String> {
        let mut keys = self.entries.keys();
        let last = if self.is_ascending { keys.next_back() } else { keys.next() };
        last.filter(|_| self.entries.len() > self.page_size)
    }

    /// Returns the page and the token for the next page.
    pub(crate) fn finish(&mut self) -> (Vec<T>, Option<String>) {
        let mut page: Vec<_> = std::mem::take(&mut self.entries).into_iter().collect();
        if !self.is_ascending {
            page.reverse();
        }

        let has_more = page.len() > self.page_size;
        page.truncate(self.page_size);
        let last = page.last().filter(|_| has_more);
        let token = last.map(|(key, _)| BASE64_STANDARD.encode(json!(key).to_string()));
        (page.into_iter().map(|(_, entry)| entry).collect(), token)
    }
}

/// Returns one page of an in-memory list whose entries have unique sort keys.
pub(crate) fn paginate_entries(
    request: &Value,
    list_field: &str,
    entries: Vec<(String, Value)>,
    is_ascending: bool,
    default_page_size: u64,
) -> Result<Value> {
    let mut pager = Pager::new(request, is_ascending, default_page_size)?;
    entries.into_iter().for_each(|(key, entry)| pager.add(key, entry));
    let (page, token) = pager.finish();
    let mut response = json!({ list_field: page });
    token.into_iter().for_each(|token| response["NextToken"] = token.into());
    Ok(response)
}

/// Rejects unsupported features instead of silently behaving differently from AWS. Each entry is a
/// feature name and whether the request uses it.
pub(crate) fn reject_if_used(unsupported_features: &[(&str, bool)]) -> Result<()> {
    match unsupported_features.iter().find(|(_, is_used)| *is_used) {
        Some((feature, _)) => Err(ApiError::validation(format!(
            "{feature} is not available here yet; see docs/guides/sagemaker.md"
        ))),
        None => Ok(()),
    }
}

/// Hyperparameters with this prefix configure the container rather than the user's script.
pub(crate) const RESERVED_HYPERPARAMETER_PREFIX: &str = "sagemaker_";

/// The hyperparameter that tells a trial its objective.
pub(crate) const OBJECTIVE_PARAMETER: &str = "_tuning_objective_metric";

/// Parses an ISO 8601 duration. As in AWS's examples, the `P` is optional and lowercase letters are
/// accepted.
pub(crate) fn parse_duration_ms(text: &str) -> Option<u64> {
    const DAY: u64 = 24 * 3600;
    const DATE_UNITS: [(char, u64); 4] =
        [('Y', 365 * DAY), ('M', 30 * DAY), ('W', 7 * DAY), ('D', DAY)];
    const TIME_UNITS: [(char, u64); 3] = [('H', 3600), ('M', 60), ('S', 1)];

    let text = text.to_ascii_uppercase();
    let text = text.strip_prefix('P').unwrap_or(&text);
    let (date, time) = text.split_once('T').unwrap_or((text, ""));

    let mut seconds = None;
    for (mut rest, units) in [(date, &DATE_UNITS[..]), (time, &TIME_UNITS[..])] {
        for (letter, unit) in units {
            if let Some((amount, remainder)) = rest.split_once(*letter) {
                let part = amount.parse::<u64>().ok()?.saturating_mul(*unit);
                seconds = Some(part.saturating_add(seconds.unwrap_or(0)));
                rest = remainder;
            }
        }
        if !rest.is_empty() {
            return None;
        }
    }
    seconds.map(|seconds| seconds.saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected defaults come from the documentation in botocore's service model.
    #[test]
    fn default_sort_orders_match_aws() {
        let order = |field_prefix: &str, request: Value| {
            let (_, query) =
                ListOperation::unfiltered(field_prefix, &[], "").build_queries(&request).remove(0);
            (query.order.expect("an order"), query.descending)
        };
        for (prefixes, field, descends) in [
            ("TrainingJob ProcessingJob LabelingJob CompilationJob", "created", false),
            ("ModelPackageGroup", "created", false),
            ("TransformJob Model Endpoint EndpointConfig JobDefinition", "created", true),
            ("MonitoringSchedule MonitoringExecution", "created", true),
            ("HyperParameterTuningJob NotebookInstance", "name", false),
        ] {
            for field_prefix in prefixes.split(' ') {
                assert_eq!(
                    order(field_prefix, json!({})),
                    (field.to_owned(), descends),
                    "{field_prefix}"
                );
                let explicit_order = json!({ "SortBy": "CreationTime", "SortOrder": "Descending" });
                assert_eq!(
                    order(field_prefix, explicit_order),
                    ("created".to_owned(), true),
                    "{field_prefix}"
                );
            }
        }
    }
}
