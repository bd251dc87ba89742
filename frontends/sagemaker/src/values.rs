//! Members of requests and answers.

use std::collections::BTreeMap;
use std::future::ready;
use std::time::{Duration, Instant};

use api::Name;
use api::protocol::query::{Condition, Operator, PAGE_RECORDS_MAX, Query};
use api::records::Phase;
use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, NaiveDate, NaiveDateTime};
use client::ClientError;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::context::Api;
use crate::error::{ApiError, Result};

/// After this time, a page is sent although it is not full.
const PAGE_WAIT: Duration = Duration::from_secs(20);
/// The lists that ascend by default. The others begin with the newest.
const ASCENDING: [&str; 7] = [
    "CompilationJob",
    "HyperParameterTuningJob",
    "LabelingJob",
    "ModelPackageGroup",
    "NotebookInstance",
    "ProcessingJob",
    "TrainingJob",
];
/// The lists that are sorted by name by default. The others are sorted by the time of creation.
const BY_NAME: [&str; 3] = ["AutoMLJob", "HyperParameterTuningJob", "NotebookInstance"];
/// The values of `SortBy` by which the index cannot sort.
const OTHER_TIMES: [&str; 2] = ["LastModifiedTime", "ScheduledTime"];

/// A member of a request that is a text; empty if it is absent.
pub(crate) fn text<'a>(request: &'a Value, name: &str) -> &'a str {
    request[name].as_str().unwrap_or_default()
}

/// A member that is a list; empty if it is absent.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// A member that is a list of texts.
pub(crate) fn texts(list: &Value) -> Vec<String> {
    items(list).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The members of an object that are not null.
pub(crate) fn present(object: Value) -> Map<String, Value> {
    let Value::Object(mut members) = object else { return Map::new() };
    members.retain(|_, value| !value.is_null());
    members
}

/// A time in milliseconds as the API writes it.
pub(crate) fn seconds(time_ms: u64) -> Value {
    (time_ms as f64 / 1e3).into()
}

/// A member of a request that is a time, in seconds.
pub(crate) fn time(request: &Value, name: &str) -> Result<Option<f64>> {
    let Some(text) = request[name].as_str() else { return Ok(request[name].as_f64()) };
    let wrong = || ApiError::validation(format!("`{name}` is `{text:.80}`, expected a time"));
    parse_time(text).map(Some).ok_or_else(wrong)
}

/// Seconds since the Unix epoch, or a time of ISO 8601. One without a zone is in UTC.
pub(crate) fn parse_time(text: &str) -> Option<f64> {
    let zoned = DateTime::parse_from_rfc3339(text).ok().map(|time| time.naive_utc());
    let day = || text.parse::<NaiveDate>().ok().map(NaiveDateTime::from);
    let time = zoned.or_else(|| text.parse().ok()).or_else(day);
    time.map(|time| time.and_utc().timestamp_micros() as f64 / 1e6).or_else(|| number(text))
}

/// The number in a text, unless that would lose digits, as for `007` or a long id.
pub(crate) fn number(text: &str) -> Option<f64> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let is_id = digits.bytes().all(|byte| byte.is_ascii_digit())
        && (digits.len() > 15 || (digits.len() > 1 && digits.starts_with('0')));
    text.parse::<f64>().ok().filter(|number| number.is_finite() && !is_id)
}

/// A text that sorts as the number does.
pub(crate) fn sortable(number: f64) -> String {
    let bits = number.to_bits();
    format!("{:016x}", if bits >> 63 == 0 { bits | 1 << 63 } else { !bits })
}

/// The name of something in the cluster. Those of SageMaker can have capitals.
pub(crate) fn name_of(name: &str) -> Result<Name> {
    let name = name.to_lowercase().parse::<Name>();
    name.map_err(|error| ApiError::validation(error.to_string()))
}

/// The same for trials and pipelines, whose names can be longer than those in the cluster.
pub(crate) fn id_of(name: &str) -> Result<Name> {
    let name = name.to_lowercase();
    let digest = api::hex(&Sha256::digest(&name)[..8]);
    name_of(&name).or_else(|_| name_of(&format!("{name:.46}-{digest}")))
}

/// The member `Tags` of a request.
pub(crate) fn tags(request: &Value) -> BTreeMap<String, String> {
    let tags = request["Tags"].as_array().into_iter().flatten();
    tags.map(|tag| (text(tag, "Key").to_owned(), text(tag, "Value").to_owned())).collect()
}

/// An operation `List…`.
pub(crate) struct Listing<'a> {
    /// Such as `TrainingJob`, whose summaries have the member `TrainingJobStatus`.
    pub(crate) noun: &'a str,
    /// The kinds of its records.
    pub(crate) kinds: &'a [&'a str],
    /// Which of them it lists.
    pub(crate) filter: Vec<Condition>,
    /// Its statuses in alphabetical order, each with the phases in which a record can have it.
    pub(crate) statuses: &'a [(&'a str, &'a [Phase])],
    /// The name of the list in the answer.
    pub(crate) member: &'a str,
}

impl<'a> Listing<'a> {
    /// All records of some kinds that have no status.
    pub(crate) fn plain(noun: &'a str, kinds: &'a [&'a str], member: &'a str) -> Self {
        Self { noun, kinds, filter: Vec::new(), statuses: &[], member }
    }

    fn is_ascending(&self, request: &Value) -> bool {
        request["SortOrder"].as_str().map_or(ASCENDING.contains(&self.noun), |it| it == "Ascending")
    }

    /// The queries whose records, one after another, are the list. Each may be for one status.
    fn queries(&self, request: &Value) -> Vec<(Option<&'a str>, Query)> {
        // No job has a warm pool or a training plan.
        if !request["WarmPoolStatusEquals"].is_null() || !request["TrainingPlanArnEquals"].is_null()
        {
            return Vec::new();
        }
        let mut filter = self.filter.clone();
        let part = request["NameContains"].as_str().map(str::to_lowercase);
        filter.extend(part.map(|part| Condition::new("name", Operator::Contains, part)));
        for (limit, operator) in [("After", Operator::Greater), ("Before", Operator::Less)] {
            let time = request[format!("CreationTime{limit}")].as_f64();
            let time_ms = time.map(|time| (time * 1e3).round() as i64);
            filter.extend(time_ms.map(|time| Condition::new("created", operator, time)));
        }
        let usual = if BY_NAME.contains(&self.noun) { "Name" } else { "CreationTime" };
        let sort_by = request["SortBy"].as_str().unwrap_or(usual);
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
        let wanted = request["StatusEquals"].as_str();
        if wanted.is_none() && sort_by != "Status" {
            return vec![(None, query)];
        }
        let statuses = self.statuses.iter().filter(|(it, _)| wanted.is_none_or(|one| one == *it));
        let of_status = statuses.map(|(status, phases)| {
            let mut query = query.clone();
            query.filter.push(Condition::new("state", Operator::In, json!(phases)));
            (Some(*status), query)
        });
        if descending { of_status.rev().collect() } else { of_status.collect() }
    }
}

/// One page of a list, filtered and sorted as the request wants it.
pub(crate) async fn list<T: DeserializeOwned>(
    api: &Api,
    request: &Value,
    listing: &Listing<'_>,
    summary: impl Fn(T) -> Map<String, Value>,
) -> Result<Value> {
    let summaries = |page: Vec<T>| ready(Ok(page.into_iter().map(&summary).collect()));
    list_pages(api, request, listing, summaries).await
}

/// The same if the summaries need further requests.
pub(crate) async fn list_pages<T, Summaries>(
    api: &Api,
    request: &Value,
    listing: &Listing<'_>,
    summaries: impl Fn(Vec<T>) -> Summaries,
) -> Result<Value>
where
    T: DeserializeOwned,
    Summaries: Future<Output = Result<Vec<Map<String, Value>>>>,
{
    let sort_by = text(request, "SortBy");
    if !OTHER_TIMES.contains(&sort_by) {
        return indexed_page(api, request, listing, &summaries).await;
    }
    let (mut whole, mut all) = (request.clone(), Vec::new());
    (whole["MaxResults"], whole["NextToken"]) = (PAGE_RECORDS_MAX.into(), "".into());
    while whole["NextToken"].is_string() {
        let mut page = indexed_page(api, &whole, listing, &summaries).await?;
        for one in items(&page[listing.member]) {
            let time = sortable(one[sort_by].as_f64().unwrap_or_default());
            all.push((
                format!("{time} {}", api::hex(Sha256::digest(one.to_string()))),
                one.clone(),
            ));
        }
        whole["NextToken"] = page["NextToken"].take();
    }
    cut(request, listing.member, all, listing.is_ascending(request), 10)
}

/// One page in an order of the index.
async fn indexed_page<T, Summaries>(
    api: &Api,
    request: &Value,
    listing: &Listing<'_>,
    summaries: &impl Fn(Vec<T>) -> Summaries,
) -> Result<Value>
where
    T: DeserializeOwned,
    Summaries: Future<Output = Result<Vec<Map<String, Value>>>>,
{
    // The number of a query, and the cursor in it.
    let (mut number, mut cursor) = match text(request, "NextToken") {
        "" => (0, None),
        token => {
            let (number, cursor) = token.split_once('.').ok_or_else(wrong_token)?;
            let cursor = Some(cursor.to_owned()).filter(|cursor| !cursor.is_empty());
            (number.parse::<usize>().map_err(|_| wrong_token())?, cursor)
        }
    };
    let is_wanted = |one: &Map<String, Value>, status: Option<&str>| {
        let time = one.get("LastModifiedTime").and_then(Value::as_f64).unwrap_or_default();
        let found = one.get(&format!("{}Status", listing.noun)).and_then(Value::as_str);
        request["LastModifiedTimeAfter"].as_f64().is_none_or(|after| time > after)
            && request["LastModifiedTimeBefore"].as_f64().is_none_or(|before| time < before)
            && status.is_none_or(|_| found == status)
    };
    let count = request["MaxResults"].as_u64().unwrap_or(10).max(1) as usize;
    let (queries, mut all, begun) = (listing.queries(request), Vec::new(), Instant::now());
    while let Some((status, query)) = queries.get(number)
        && all.len() < count
        && begun.elapsed() < PAGE_WAIT
    {
        let limit = u32::try_from(count - all.len()).ok();
        let page = match api.client.query(&Query { limit, cursor, ..query.clone() }).await {
            Err(ClientError::Invalid(_)) if request["NextToken"].is_string() => Err(wrong_token())?,
            page => page?,
        };
        number += usize::from(page.cursor.is_none());
        cursor = page.cursor;
        let found = summaries(page.records.into_iter().map(|it| it.record).collect()).await?;
        all.extend(found.into_iter().filter(|one| is_wanted(one, *status)));
    }
    let mut reply = json!({ listing.member: all });
    if number < queries.len() {
        reply["NextToken"] = format!("{number}.{}", cursor.unwrap_or_default()).into();
    }
    Ok(reply)
}

pub(crate) fn wrong_token() -> ApiError {
    ApiError::validation("The pagination token is not valid.")
}

/// Collects one page of a list that is sorted by unique keys. The token contains the last key, so that nothing is skipped
/// or repeated if the list changes between two pages.
pub(crate) struct Pager<T> {
    /// The last key of the former page.
    pub(crate) after: Option<String>,
    pub(crate) is_ascending: bool,
    /// The length of the page.
    pub(crate) count: usize,
    /// The page, and the first entry of the next one.
    kept: BTreeMap<String, T>,
}

impl<T> Pager<T> {
    /// `count`: the length of a page unless the request names one.
    pub(crate) fn new(request: &Value, is_ascending: bool, count: u64) -> Result<Self> {
        let token = request["NextToken"].as_str().filter(|token| !token.is_empty());
        let key =
            |token| serde_json::from_slice(&BASE64_STANDARD.decode(token).unwrap_or_default());
        let after = token.map(key).transpose().map_err(|_| wrong_token())?;
        let count = request["MaxResults"].as_u64().unwrap_or(count).max(1) as usize;
        Ok(Self { after, is_ascending, count, kept: BTreeMap::new() })
    }

    /// Takes entries in any order.
    pub(crate) fn add(&mut self, key: String, entry: T) {
        if self.after.as_ref().is_none_or(|last| key != *last && (key > *last) == self.is_ascending)
        {
            self.kept.insert(key, entry);
        }
        if self.kept.len().saturating_sub(1) > self.count {
            drop(if self.is_ascending { self.kept.pop_last() } else { self.kept.pop_first() });
        }
    }

    /// If the page is full: no entry behind this key changes it.
    pub(crate) fn end(&self) -> Option<&String> {
        let mut keys = self.kept.keys();
        let last = if self.is_ascending { keys.next_back() } else { keys.next() };
        last.filter(|_| self.kept.len() > self.count)
    }

    /// Takes the page, and the token of the next one.
    pub(crate) fn finish(&mut self) -> (Vec<T>, Option<String>) {
        let mut page: Vec<_> = std::mem::take(&mut self.kept).into_iter().collect();
        if !self.is_ascending {
            page.reverse();
        }
        let has_more = page.len() > self.count;
        page.truncate(self.count);
        let last = page.last().filter(|_| has_more);
        let token = last.map(|(key, _)| BASE64_STANDARD.encode(json!(key).to_string()));
        (page.into_iter().map(|(_, entry)| entry).collect(), token)
    }
}

/// One page of a whole list with unique keys.
pub(crate) fn cut(
    request: &Value,
    member: &str,
    all: Vec<(String, Value)>,
    is_ascending: bool,
    count: u64,
) -> Result<Value> {
    let mut pager = Pager::new(request, is_ascending, count)?;
    all.into_iter().for_each(|(key, entry)| pager.add(key, entry));
    let (page, token) = pager.finish();
    let mut reply = json!({ member: page });
    token.into_iter().for_each(|token| reply["NextToken"] = token.into());
    Ok(reply)
}

/// Refuses what would silently be something else. `missing`: what is not there, and whether it is used.
pub(crate) fn refuse(missing: &[(&str, bool)]) -> Result<()> {
    match missing.iter().find(|(_, is_used)| *is_used) {
        Some((what, _)) => Err(ApiError::validation(format!(
            "{what} is not available here yet; see docs/guides/sagemaker.md"
        ))),
        None => Ok(()),
    }
}

/// Hyperparameters with this prefix are for the container.
pub(crate) const OWN: &str = "sagemaker_";

/// The hyperparameter that tells a trial its objective.
pub(crate) const OBJECTIVE_PARAMETER: &str = "_tuning_objective_metric";

/// A duration of ISO 8601. AWS's examples also leave out the `P`, and use small letters.
pub(crate) fn duration_ms(text: &str) -> Option<u64> {
    const DAY: u64 = 24 * 3600;
    const DATE: [(char, u64); 4] = [('Y', 365 * DAY), ('M', 30 * DAY), ('W', 7 * DAY), ('D', DAY)];
    const TIME: [(char, u64); 3] = [('H', 3600), ('M', 60), ('S', 1)];
    let text = text.to_ascii_uppercase();
    let text = text.strip_prefix('P').unwrap_or(&text);
    let (date, time) = text.split_once('T').unwrap_or((text, ""));
    let mut seconds = None;
    for (mut rest, units) in [(date, &DATE[..]), (time, &TIME[..])] {
        for (letter, unit) in units {
            if let Some((count, after)) = rest.split_once(*letter) {
                let part = count.parse::<u64>().ok()?.saturating_mul(*unit);
                (seconds, rest) = (Some(part.saturating_add(seconds.unwrap_or(0))), after);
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

    /// As the documentation in botocore's model states them.
    #[test]
    fn lists_have_the_default_order_of_aws() {
        let order = |noun: &str, request: Value| {
            let (_, query) = Listing::plain(noun, &[], "").queries(&request).remove(0);
            (query.order.expect("an order"), query.descending)
        };
        for (nouns, field, descends) in [
            ("TrainingJob ProcessingJob LabelingJob CompilationJob", "created", false),
            ("ModelPackageGroup", "created", false),
            ("TransformJob Model Endpoint EndpointConfig JobDefinition", "created", true),
            ("MonitoringSchedule MonitoringExecution", "created", true),
            ("HyperParameterTuningJob NotebookInstance", "name", false),
        ] {
            for noun in nouns.split(' ') {
                assert_eq!(order(noun, json!({})), (field.to_owned(), descends), "{noun}");
                let asked = json!({ "SortBy": "CreationTime", "SortOrder": "Descending" });
                assert_eq!(order(noun, asked), ("created".to_owned(), true), "{noun}");
            }
        }
    }
}
