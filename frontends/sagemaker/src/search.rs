//! Implements `Search`. Listing experiments, trials and trial components is also done as a search.
//!
//! Each candidate is converted to its `Describe…` document, then filtered and sorted. Filtering
//! happens before pagination, so only the last page can be short.

mod candidates;
mod expression;
mod property;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::protocol::query::{Condition, Operator, Query};
use coordinator_core::kinds::run::Run;
use serde_json::{Map, Value, json};

use self::candidates::Candidates;
use self::expression::{Expression, Operand};
use self::property::Property;
use crate::context::{ApiCaller, ApiContext, OperationCall, PollingStyle};
use crate::error::{ApiError, Result};
use crate::experiments::catalog::ExperimentCatalog;
use crate::experiments::documents::none_if_not_found;
use crate::experiments::{component, documents, trials};
use crate::values::{
    Pager, array_items, get_str, get_timestamp, invalid_page_token, number_sort_key,
};
use crate::{
    cards, endpoints, features, jobs, models, pipelines, registry, tags, training, tuning,
};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 1] = ["Search"];
/// A search is aborted after this long, because clients time out after a minute.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(50);
/// Strings are sorted by this many leading characters, because the pagination token contains the
/// sort key.
const SORTED_CHARS: usize = 500;

/// A resource type that can be searched.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SearchResource {
    TrainingJob,
    Experiment,
    Trial,
    TrialComponent,
    Endpoint,
    Model,
    PackageGroup,
    Package,
    ModelCard,
    Pipeline,
    Execution,
    TuningJob,
    FeatureGroup,
    Feature,
}

const RESOURCES: [(&str, SearchResource); 14] = [
    ("TrainingJob", SearchResource::TrainingJob),
    ("Experiment", SearchResource::Experiment),
    ("ExperimentTrial", SearchResource::Trial),
    ("ExperimentTrialComponent", SearchResource::TrialComponent),
    ("Endpoint", SearchResource::Endpoint),
    ("Model", SearchResource::Model),
    ("ModelPackageGroup", SearchResource::PackageGroup),
    ("ModelPackage", SearchResource::Package),
    ("ModelCard", SearchResource::ModelCard),
    ("Pipeline", SearchResource::Pipeline),
    ("PipelineExecution", SearchResource::Execution),
    (tuning::FIELD_PREFIX, SearchResource::TuningJob),
    ("FeatureGroup", SearchResource::FeatureGroup),
    ("FeatureMetadata", SearchResource::Feature),
];

impl SearchResource {
    /// Returns the name of this resource's type (its *shape*) in SageMaker's API definition.
    fn shape(self) -> &'static str {
        if self == Self::TuningJob {
            "HyperParameterTuningJobSearchEntity"
        } else {
            self.type_name()
        }
    }

    /// Returns the name of this resource type in search results.
    fn type_name(self) -> &'static str {
        match self {
            Self::TrainingJob => "TrainingJob",
            Self::Experiment => "Experiment",
            Self::Trial => "Trial",
            Self::TrialComponent => "TrialComponent",
            Self::Endpoint => "Endpoint",
            Self::Model => "Model",
            Self::PackageGroup => "ModelPackageGroup",
            Self::Package => "ModelPackage",
            Self::ModelCard => "ModelCard",
            Self::Pipeline => "Pipeline",
            Self::Execution => "PipelineExecution",
            Self::TuningJob => tuning::FIELD_PREFIX,
            Self::FeatureGroup => "FeatureGroup",
            Self::Feature => "FeatureMetadata",
        }
    }
}

pub(crate) async fn handle_operation(
    OperationCall { api, caller, request, .. }: OperationCall<'_>,
) -> Result<Value> {
    let Some((_, resource)) = RESOURCES.into_iter().find(|(name, _)| request["Resource"] == *name)
    else {
        return Err(ApiError::validation(format!(
            "Search for {} is not available here yet: expected one of {}",
            get_str(request, "Resource"),
            RESOURCES.map(|(name, _)| name).join(", ")
        )));
    };
    if request["CrossAccountFilterOption"] == "CrossAccount" {
        return Ok(json!({ "Results": [] }));
    }

    let visibility_filters =
        request["VisibilityConditions"].as_array().into_iter().flatten().map(|tag| {
            let key = get_str(tag, "Key");
            let operator = if tag["Value"].is_null() { "Exists" } else { "Equals" };
            let name = format!("Tags.{}", key.strip_prefix("Tags.").unwrap_or(key));
            json!({ "Name": name, "Operator": operator, "Value": tag["Value"] })
        });
    let expression = json!({
        "Filters": visibility_filters.collect::<Value>(),
        "SubExpressions": [request["SearchExpression"]],
    });

    let default_sort = if matches!(resource, SearchResource::Model | SearchResource::PackageGroup) {
        "CreationTime"
    } else {
        "LastModifiedTime"
    };
    let sort_by = request["SortBy"].as_str().unwrap_or(default_sort);

    let catalog = ExperimentCatalog::read(api).await?;
    // The default page size is 100.
    let mut search =
        Search::new(api, caller, &catalog, resource, &expression, sort_by, request, 100)?;
    search.run().await?;
    let (mut page, token) = search.pager.finish();
    // If filtering did not load the expensive fields, load them now, for this page only.
    if !search.needs_expensive_fields {
        search.load_expensive_fields(&mut page).await?;
    }

    let to_result = |candidate: SearchDocument| match resource {
        SearchResource::Model => json!({ "Model": { "Model": candidate.document } }),
        _ => json!({ resource.type_name(): candidate.document }),
    };
    let relation = if search.has_skipped_candidates { "GreaterThanOrEqualTo" } else { "EqualTo" };
    let mut response = json!({
        "Results": page.into_iter().map(to_result).collect::<Value>(),
        "TotalHits": { "Value": search.matched_ids.len(), "Relation": relation },
    });
    token.into_iter().for_each(|token| response["NextToken"] = token.into());
    Ok(response)
}

/// Handles `List…`, returning the resources that match both the request and `filters`.
pub(crate) async fn list(
    call: OperationCall<'_>,
    catalog: &ExperimentCatalog,
    resource: SearchResource,
    mut filters: Vec<Value>,
) -> Result<Value> {
    let OperationCall { api, caller, request, .. } = call;
    for (field, operator) in [("CreatedAfter", "GreaterThan"), ("CreatedBefore", "LessThan")] {
        let filter = |time: f64| json!({ "Name": "CreationTime", "Operator": operator, "Value": time.to_string() });
        filters.extend(get_timestamp(request, field)?.map(filter));
    }

    let type_name = resource.type_name();
    let sort_by =
        if request["SortBy"] == "Name" { &format!("{type_name}Name") } else { "CreationTime" };
    let expression = json!({ "Filters": filters });
    // The default page size is 10.
    let mut search =
        Search::new(api, caller, catalog, resource, &expression, sort_by, request, 10)?;
    search.run().await?;

    let (page, token) = search.pager.finish();
    let summaries = page.into_iter().map(|candidate| summarize(type_name, &candidate.document));
    let mut response = json!({ format!("{type_name}Summaries"): summaries.collect::<Value>() });
    token.into_iter().for_each(|token| response["NextToken"] = token.into());
    Ok(response)
}

/// Reduces a document to the fields of a list entry.
fn summarize(type_name: &str, document: &Value) -> Map<String, Value> {
    let is_summary_field = |name: &str| {
        name.starts_with(type_name)
            || name.ends_with("Time")
            || ["DisplayName", "Status", "CreatedBy"].contains(&name)
    };
    let fields = document.as_object().into_iter().flatten().filter_map(|(name, value)| {
        let name = if name == "Source" { format!("{type_name}Source") } else { name.clone() };
        is_summary_field(&name).then(|| (name, value.clone()))
    });
    fields.collect()
}

/// A candidate's document, identified by its run ID or else its name.
struct SearchDocument {
    id: String,
    document: Value,
}

struct Search<'a> {
    api: &'a ApiContext,
    caller: &'a ApiCaller,
    catalog: &'a ExperimentCatalog,
    resource: SearchResource,
    expression: Expression,
    sort_by: Property,
    /// The prefix of every sort key. It names the resource and the sort order, so that a pagination
    /// token from a different search is rejected.
    key_prefix: String,
    /// Whether the filter or sort order uses expensive fields: those that need store reads or extra
    /// queries.
    needs_expensive_fields: bool,
    pager: Pager<SearchDocument>,
    /// The ids of the matches so far.
    matched_ids: BTreeSet<String>,
    /// Whether any candidates were skipped because they cannot be on this page.
    has_skipped_candidates: bool,
    started_at: Instant,
}

impl<'a> Search<'a> {
    #[allow(clippy::too_many_arguments, reason = "a private constructor")]
    fn new(
        api: &'a ApiContext,
        caller: &'a ApiCaller,
        catalog: &'a ExperimentCatalog,
        resource: SearchResource,
        expression: &Value,
        sort_by: &str,
        request: &Value,
        default_page_size: u64,
    ) -> Result<Self> {
        let pager = Pager::new(request, request["SortOrder"] == "Ascending", default_page_size)?;
        let key_prefix = format!("{} {sort_by} {} ", resource.type_name(), pager.is_ascending);
        if pager.after_key.as_ref().is_some_and(|key| !key.starts_with(&key_prefix)) {
            return Err(invalid_page_token());
        }

        let expression = Expression::new(resource.shape(), expression)?;
        let sort_by = Property::new(resource.shape(), sort_by)?;
        Ok(Self {
            needs_expensive_fields: expression.is_expensive() || sort_by.is_expensive(),
            matched_ids: BTreeSet::new(),
            has_skipped_candidates: false,
            started_at: Instant::now(),
            api,
            caller,
            catalog,
            resource,
            expression,
            sort_by,
            key_prefix,
            pager,
        })
    }

    async fn run(&mut self) -> Result<()> {
        let api = self.api;
        let caller = self.caller;
        let catalog = self.catalog;
        let candidates = match self.resource {
            SearchResource::TrainingJob => {
                candidates::for_training_jobs(api, &self.expression).await?
            }
            SearchResource::TrialComponent => {
                candidates::for_trial_components(api, catalog, &self.expression).await?
            }
            SearchResource::Experiment => {
                let batch = catalog
                    .iter()
                    .map(|(name, it)| documents::describe_experiment(caller, name, it));
                let batch = batch.map(|document| self.with_name_as_id(document)).collect();
                return self.collect_matches(batch).await;
            }
            SearchResource::ModelCard => {
                let batch = cards::search_documents(api, caller).await?;
                let batch =
                    batch.into_iter().map(|document| self.with_name_as_id(document)).collect();
                return self.collect_matches(batch).await;
            }
            SearchResource::Trial => return self.match_trials().await,
            SearchResource::FeatureGroup | SearchResource::Feature => {
                let are_groups = self.resource == SearchResource::FeatureGroup;
                let batch = features::search_documents(api, caller, are_groups).await?.into_iter();
                return self
                    .collect_matches(
                        batch.map(|(id, document)| SearchDocument { id, document }).collect(),
                    )
                    .await;
            }
            SearchResource::TuningJob
            | SearchResource::Endpoint
            | SearchResource::PackageGroup
            | SearchResource::Package
            | SearchResource::Pipeline
            | SearchResource::Execution
            | SearchResource::Model => return self.match_via_describe().await,
        };

        match candidates {
            Candidates::Runs(runs) => self.match_runs(runs).await,
            Candidates::Queries(queries) => {
                for query in queries {
                    self.scan_query(query).await?;
                }
                Ok(())
            }
        }
    }

    /// Matches the runs that a query returns. When sorting by creation time, the scan starts at the
    /// pagination token and stops once the page is full.
    async fn scan_query(&mut self, mut query: Query) -> Result<()> {
        let sorts_by_creation = self.sort_by.has_path(&["CreationTime"]);
        let is_ascending = self.pager.is_ascending;
        query.descending = !is_ascending;
        if sorts_by_creation {
            query.limit = u32::try_from(self.pager.page_size + 2).ok();
            if let Some(start_ms) =
                self.pager.after_key.as_ref().and_then(|key| self.time_from_key(key))
            {
                let operator =
                    if is_ascending { Operator::GreaterOrEqual } else { Operator::LessOrEqual };
                query.filter.push(Condition::new("created", operator, start_ms));
                self.has_skipped_candidates = true;
            }
        }

        loop {
            let (runs, cursor) = self.api.client.runs(&query).await?;
            let last_created_ms = runs.last().map(|run| run.created_ms);
            self.match_runs(runs).await?;
            let Some(cursor) = cursor else { return Ok(()) };

            let cutoff_ms = self
                .pager
                .cutoff_key()
                .filter(|_| sorts_by_creation)
                .and_then(|key| self.time_from_key(key));
            // Stop once the scan has passed the last creation time that can be on this page.
            if last_created_ms.zip(cutoff_ms).is_some_and(|(last_ms, cutoff_ms)| {
                last_ms != cutoff_ms && (last_ms > cutoff_ms) == is_ascending
            }) {
                self.has_skipped_candidates = true;
                return Ok(());
            }
            (query.cursor, query.limit) =
                (Some(cursor), query.limit.map(|it| it.saturating_mul(4)));
        }
    }

    async fn match_runs(&mut self, runs: Vec<Run>) -> Result<()> {
        let batch = runs.into_iter().filter_map(|run| {
            let document = match self.resource {
                SearchResource::TrialComponent => {
                    component::describe(self.api, self.caller, self.catalog, &run)
                }
                _ => {
                    let job = component::job_record(&run).filter(jobs::is_training)?;
                    let mut job = training::describe_job(self.api, self.caller, &job);
                    job["Tags"] = tags::to_json(&run.tags);
                    job
                }
            };
            Some(SearchDocument { id: run.id, document })
        });
        self.collect_matches(batch.collect()).await
    }

    async fn match_trials(&mut self) -> Result<()> {
        let api = self.api;
        let catalog = self.catalog;
        let mut batch = Vec::new();
        if let Some(names) = self.expression.allowed_values(&["TrialName"]) {
            for name in names {
                batch.extend(none_if_not_found(trials::find(api, catalog, name).await)?);
            }
        } else if let Some(names) = self.expression.allowed_values(&["ExperimentName"]) {
            for name in names {
                let Ok((_, experiment)) = catalog.find_by_name(name) else { continue };
                batch.extend(trials::list_all(api, catalog, Some(&experiment.id)).await?);
            }
        } else {
            batch = trials::list_all(api, catalog, None).await?;
        }

        let batch = batch
            .iter()
            .map(|trial| self.with_name_as_id(trials::describe(self.caller, catalog, trial)));
        self.collect_matches(batch.collect()).await
    }

    /// Matches resources by calling `List…` and `Describe…` as a client would. This is slow, but
    /// there are few endpoints, models, pipelines and tuning jobs.
    async fn match_via_describe(&mut self) -> Result<()> {
        let api = self.api;
        let resource = self.resource;
        let type_name = self.resource.type_name();
        let caller = &ApiCaller { polling: PollingStyle::Once, ..self.caller.clone() };
        let requests = match resource {
            SearchResource::Package => vec![json!({ "ModelPackageType": "Both" })],
            SearchResource::Execution => {
                let pipelines = list_all_pages(api, caller, "Pipeline", json!({})).await?;
                pipelines.iter().map(|it| json!({ "PipelineName": it["PipelineName"] })).collect()
            }
            _ => vec![json!({})],
        };

        for request in requests {
            for summary in list_all_pages(api, caller, type_name, request).await? {
                let id = get_str(&summary, &format!("{type_name}Arn")).to_owned();
                match describe_resource(api, caller, resource, summary).await {
                    Ok(document) => {
                        self.collect_matches(vec![SearchDocument { id, document }]).await?
                    }
                    Err(error) if error.is_temporary() => return Err(error),
                    // The resource was deleted after it was listed.
                    Err(_) => {}
                }
            }
        }
        Ok(())
    }

    fn with_name_as_id(&self, document: Value) -> SearchDocument {
        SearchDocument {
            id: get_str(&document, &format!("{}Name", self.resource.type_name())).to_owned(),
            document,
        }
    }

    /// Adds the matching candidates to the pager.
    async fn collect_matches(&mut self, mut batch: Vec<SearchDocument>) -> Result<()> {
        if self.started_at.elapsed() > SEARCH_TIMEOUT {
            return Err(ApiError::validation(format!(
                "The search takes more than {} seconds: filter by an experiment, a tag or a CreationTime.",
                SEARCH_TIMEOUT.as_secs()
            )));
        }

        // Filter on the cheap fields first. The flag says whether the expensive fields are loaded.
        batch.retain(|candidate| self.expression.matches(&candidate.document, false));
        if self.needs_expensive_fields {
            self.load_expensive_fields(&mut batch).await?;
            batch.retain(|candidate| self.expression.matches(&candidate.document, true));
        }

        for candidate in batch {
            if self.matched_ids.insert(candidate.id.clone()) {
                self.pager.add(self.sort_key(&candidate), candidate);
            }
        }
        Ok(())
    }

    /// Adds the fields that need store reads or extra queries.
    async fn load_expensive_fields(&self, batch: &mut [SearchDocument]) -> Result<()> {
        let api = self.api;
        let catalog = self.catalog;
        if self.resource == SearchResource::TrialComponent {
            let documents = batch.iter_mut().map(|it| (it.id.as_str(), &mut it.document)).collect();
            component::add_stored_data(api, documents).await?;
        } else if self.resource == SearchResource::Trial {
            for candidate in batch {
                let Some(trial) =
                    none_if_not_found(trials::find(api, catalog, &candidate.id).await)?
                else {
                    continue;
                };
                let runs = trials::member_runs(api, catalog, &trial, usize::MAX).await?;
                let documents =
                    runs.iter().map(|run| component::describe(api, self.caller, catalog, run));
                candidate.document["TrialComponentSummaries"] =
                    documents.map(|document| summarize("TrialComponent", &document)).collect();
            }
        }
        Ok(())
    }

    /// Encodes a document's sort position as a string. Numbers sort before strings, and missing
    /// values always sort last.
    fn sort_key(&self, candidate: &SearchDocument) -> String {
        let value = self.sort_by.scalar_values(&candidate.document).pop();
        let value = match value.map(|value| Operand::from_value(value, self.sort_by.kind)) {
            Some(Operand { number: Some(number), .. }) => format!("1{}", number_sort_key(number)),
            Some(Operand { text, .. }) => format!("2{text:.SORTED_CHARS$}"),
            None => if self.pager.is_ascending { "3" } else { "0" }.to_owned(),
        };
        format!("{}{value}\0{}", self.key_prefix, candidate.id)
    }

    /// Decodes the timestamp, in milliseconds, from a sort key.
    fn time_from_key(&self, key: &str) -> Option<u64> {
        // Undo `number_sort_key`: 16 hex digits hold the float's bits, with the sign bit flipped.
        let digits = key.strip_prefix(&self.key_prefix)?.strip_prefix('1')?.get(..16)?;
        let bits = u64::from_str_radix(digits, 16).ok()? ^ 1 << 63;
        Some((f64::from_bits(bits) * 1e3).round() as u64)
    }
}

/// Collects the summaries from every page of a `List…` operation.
async fn list_all_pages(
    api: &ApiContext,
    caller: &ApiCaller,
    type_name: &str,
    mut request: Value,
) -> Result<Vec<Value>> {
    let mut summaries = Vec::new();
    request["MaxResults"] = 100.into();
    loop {
        let mut page = call_operation(api, caller, &format!("List{type_name}s"), &request).await?;
        for suffix in ["s", "Summaries", "SummaryList"] {
            summaries.extend_from_slice(array_items(&page[format!("{type_name}{suffix}")]));
        }
        request["NextToken"] = page["NextToken"].take();
        if request["NextToken"].is_null() {
            return Ok(summaries);
        }
    }
}

/// Fetches the full document for a list summary.
async fn describe_resource(
    api: &ApiContext,
    caller: &ApiCaller,
    resource: SearchResource,
    mut summary: Value,
) -> Result<Value> {
    let type_name = resource.type_name();
    let tags_request = json!({ "ResourceArn": summary[format!("{type_name}Arn")] });
    if resource == SearchResource::Package {
        summary["ModelPackageName"] = tags_request["ResourceArn"].clone();
    }

    let mut document =
        call_operation(api, caller, &format!("Describe{type_name}"), &summary).await?;
    if resource == SearchResource::Execution {
        summary["MaxResults"] = u32::MAX.into();
        let mut parameters =
            call_operation(api, caller, "ListPipelineParametersForExecution", &summary).await?;
        document["PipelineParameters"] = parameters["PipelineParameters"].take();
    } else {
        let list_tags =
            OperationCall { api, caller, operation: "ListTags", request: &tags_request };
        document["Tags"] = tags::handle_operation(list_tags).await?["Tags"].take();
    }

    if let Value::Object(fields) = &mut document {
        // The definition can be large and is not part of search results.
        fields.remove("PipelineDefinition");
    }
    Ok(document)
}

async fn call_operation(
    api: &ApiContext,
    caller: &ApiCaller,
    operation: &str,
    request: &Value,
) -> Result<Value> {
    let call = OperationCall { api, caller, operation, request };
    if operation.contains(tuning::FIELD_PREFIX) {
        tuning::handle_operation(call).await
    } else if operation.contains("Pipeline") {
        Box::pin(pipelines::handle_operation(call)).await
    } else if operation.contains("Model") && operation.contains("Package") {
        registry::handle_operation(call).await
    } else if operation.contains("Model") {
        models::handle_operation(call).await
    } else {
        endpoints::handle_operation(call).await
    }
}
