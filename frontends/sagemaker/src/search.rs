//! `Search`, and the lists of experiments, trials and trial components, which are searches too.
//!
//! Each candidate becomes the document that `Describe…` returns, and the expression and the order are about that. So a page
//! is only short if it is the last one.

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
use crate::context::{Api, Asks, Call, Caller};
use crate::error::{ApiError, Result};
use crate::experiments::catalog::Catalog;
use crate::experiments::documents::optional;
use crate::experiments::{component, documents, trials};
use crate::values::{Pager, items, sortable, text, time, wrong_token};
use crate::{
    cards, endpoints, features, jobs, models, pipelines, registry, tags, training, tuning,
};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 1] = ["Search"];
/// A search that takes longer is refused. Clients wait a minute.
const TIME_MAX: Duration = Duration::from_secs(50);
/// So much of a text decides the order. The token of a page contains it.
const SORTED_CHARS: usize = 500;

/// What can be searched.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Resource {
    TrainingJob,
    Experiment,
    Trial,
    Component,
    Endpoint,
    Model,
    Group,
    Package,
    Card,
    Pipeline,
    Execution,
    Tuning,
    FeatureGroup,
    Feature,
}

const RESOURCES: [(&str, Resource); 14] = [
    ("TrainingJob", Resource::TrainingJob),
    ("Experiment", Resource::Experiment),
    ("ExperimentTrial", Resource::Trial),
    ("ExperimentTrialComponent", Resource::Component),
    ("Endpoint", Resource::Endpoint),
    ("Model", Resource::Model),
    ("ModelPackageGroup", Resource::Group),
    ("ModelPackage", Resource::Package),
    ("ModelCard", Resource::Card),
    ("Pipeline", Resource::Pipeline),
    ("PipelineExecution", Resource::Execution),
    (tuning::NOUN, Resource::Tuning),
    ("FeatureGroup", Resource::FeatureGroup),
    ("FeatureMetadata", Resource::Feature),
];

impl Resource {
    /// The shape of its documents in the service model.
    fn shape(self) -> &'static str {
        if self == Self::Tuning { "HyperParameterTuningJobSearchEntity" } else { self.noun() }
    }

    /// What results call it.
    fn noun(self) -> &'static str {
        match self {
            Self::TrainingJob => "TrainingJob",
            Self::Experiment => "Experiment",
            Self::Trial => "Trial",
            Self::Component => "TrialComponent",
            Self::Endpoint => "Endpoint",
            Self::Model => "Model",
            Self::Group => "ModelPackageGroup",
            Self::Package => "ModelPackage",
            Self::Card => "ModelCard",
            Self::Pipeline => "Pipeline",
            Self::Execution => "PipelineExecution",
            Self::Tuning => tuning::NOUN,
            Self::FeatureGroup => "FeatureGroup",
            Self::Feature => "FeatureMetadata",
        }
    }
}

pub(crate) async fn answer(Call { api, caller, request, .. }: Call<'_>) -> Result<Value> {
    let Some((_, resource)) = RESOURCES.into_iter().find(|(name, _)| request["Resource"] == *name)
    else {
        return Err(ApiError::validation(format!(
            "Search for {} is not available here yet: expected one of {}",
            text(request, "Resource"),
            RESOURCES.map(|(name, _)| name).join(", ")
        )));
    };
    if request["CrossAccountFilterOption"] == "CrossAccount" {
        return Ok(json!({ "Results": [] }));
    }
    let visible = request["VisibilityConditions"].as_array().into_iter().flatten().map(|tag| {
        let key = text(tag, "Key");
        let operator = if tag["Value"].is_null() { "Exists" } else { "Equals" };
        let name = format!("Tags.{}", key.strip_prefix("Tags.").unwrap_or(key));
        json!({ "Name": name, "Operator": operator, "Value": tag["Value"] })
    });
    let expression = json!({
        "Filters": visible.collect::<Value>(),
        "SubExpressions": [request["SearchExpression"]],
    });
    let usual = if matches!(resource, Resource::Model | Resource::Group) {
        "CreationTime"
    } else {
        "LastModifiedTime"
    };
    let order = request["SortBy"].as_str().unwrap_or(usual);
    let catalog = Catalog::read(api).await?;
    let mut search =
        Search::new(api, caller, &catalog, resource, &expression, order, request, 100)?;
    search.run().await?;
    let (mut page, token) = search.pager.finish();
    if !search.is_costly {
        search.complete(&mut page).await?;
    }
    let result = |found: Found| match resource {
        Resource::Model => json!({ "Model": { "Model": found.document } }),
        _ => json!({ resource.noun(): found.document }),
    };
    let relation = if search.has_skipped { "GreaterThanOrEqualTo" } else { "EqualTo" };
    let mut reply = json!({
        "Results": page.into_iter().map(result).collect::<Value>(),
        "TotalHits": { "Value": search.hits.len(), "Relation": relation },
    });
    token.into_iter().for_each(|token| reply["NextToken"] = token.into());
    Ok(reply)
}

/// Answers `List…` with those that satisfy the request and further filters.
pub(crate) async fn list(
    call: Call<'_>,
    catalog: &Catalog,
    resource: Resource,
    mut filters: Vec<Value>,
) -> Result<Value> {
    let Call { api, caller, request, .. } = call;
    for (member, operator) in [("CreatedAfter", "GreaterThan"), ("CreatedBefore", "LessThan")] {
        let filter = |time: f64| json!({ "Name": "CreationTime", "Operator": operator, "Value": time.to_string() });
        filters.extend(time(request, member)?.map(filter));
    }
    let noun = resource.noun();
    let order = if request["SortBy"] == "Name" { &format!("{noun}Name") } else { "CreationTime" };
    let expression = json!({ "Filters": filters });
    let mut search = Search::new(api, caller, catalog, resource, &expression, order, request, 10)?;
    search.run().await?;
    let (page, token) = search.pager.finish();
    let summaries = page.into_iter().map(|found| summary(noun, &found.document));
    let mut reply = json!({ format!("{noun}Summaries"): summaries.collect::<Value>() });
    token.into_iter().for_each(|token| reply["NextToken"] = token.into());
    Ok(reply)
}

/// What lists have of a document.
fn summary(noun: &str, document: &Value) -> Map<String, Value> {
    let is_listed = |name: &str| {
        name.starts_with(noun)
            || name.ends_with("Time")
            || ["DisplayName", "Status", "CreatedBy"].contains(&name)
    };
    let members = document.as_object().into_iter().flatten().filter_map(|(name, value)| {
        let name = if name == "Source" { format!("{noun}Source") } else { name.clone() };
        is_listed(&name).then(|| (name, value.clone()))
    });
    members.collect()
}

/// A document, with the id of its run or else its name.
struct Found {
    id: String,
    document: Value,
}

struct Search<'a> {
    api: &'a Api,
    caller: &'a Caller,
    catalog: &'a Catalog,
    resource: Resource,
    expression: Expression,
    order: Property,
    /// All keys begin with it, so that a token of another order is noticed.
    prefix: String,
    /// Whether candidates are completed before they are compared.
    is_costly: bool,
    pager: Pager<Found>,
    /// The ids of the matches so far.
    hits: BTreeSet<String>,
    /// Whether some were left out because they cannot be on this page.
    has_skipped: bool,
    begun: Instant,
}

impl<'a> Search<'a> {
    #[allow(clippy::too_many_arguments, reason = "it has two callers")]
    fn new(
        api: &'a Api,
        caller: &'a Caller,
        catalog: &'a Catalog,
        resource: Resource,
        expression: &Value,
        order: &str,
        request: &Value,
        count: u64,
    ) -> Result<Self> {
        let pager = Pager::new(request, request["SortOrder"] == "Ascending", count)?;
        let prefix = format!("{} {order} {} ", resource.noun(), pager.is_ascending);
        if pager.after.as_ref().is_some_and(|key| !key.starts_with(&prefix)) {
            return Err(wrong_token());
        }
        let expression = Expression::new(resource.shape(), expression)?;
        let order = Property::new(resource.shape(), order)?;
        Ok(Self {
            is_costly: expression.is_costly() || order.is_costly(),
            hits: BTreeSet::new(),
            has_skipped: false,
            begun: Instant::now(),
            api,
            caller,
            catalog,
            resource,
            expression,
            order,
            prefix,
            pager,
        })
    }

    async fn run(&mut self) -> Result<()> {
        let (api, caller, catalog) = (self.api, self.caller, self.catalog);
        let candidates = match self.resource {
            Resource::TrainingJob => candidates::training_jobs(api, &self.expression).await?,
            Resource::Component => candidates::components(api, catalog, &self.expression).await?,
            Resource::Experiment => {
                let all = catalog.all().map(|(name, it)| documents::document(caller, name, it));
                let all = all.map(|document| self.named(document)).collect();
                return self.offer(all).await;
            }
            Resource::Card => {
                let all = cards::searched(api, caller).await?;
                let all = all.into_iter().map(|document| self.named(document)).collect();
                return self.offer(all).await;
            }
            Resource::Trial => return self.offer_trials().await,
            Resource::FeatureGroup | Resource::Feature => {
                let are_groups = self.resource == Resource::FeatureGroup;
                let all = features::searched(api, caller, are_groups).await?.into_iter();
                return self
                    .offer(all.map(|(id, document)| Found { id, document }).collect())
                    .await;
            }
            Resource::Tuning
            | Resource::Endpoint
            | Resource::Group
            | Resource::Package
            | Resource::Pipeline
            | Resource::Execution
            | Resource::Model => return self.offer_described().await,
        };
        match candidates {
            Candidates::Named(runs) => self.offer_runs(runs).await,
            Candidates::Listed(queries) => {
                for query in queries {
                    self.offer_listed(query).await?;
                }
                Ok(())
            }
        }
    }

    /// In the order of creation, only the runs between the token and the end of the page are read.
    async fn offer_listed(&mut self, mut query: Query) -> Result<()> {
        let (is_ordered, is_ascending) =
            (self.order.is(&["CreationTime"]), self.pager.is_ascending);
        query.descending = !is_ascending;
        if is_ordered {
            query.limit = u32::try_from(self.pager.count + 2).ok();
            if let Some(first) = self.pager.after.as_ref().and_then(|key| self.time_in(key)) {
                let operator =
                    if is_ascending { Operator::GreaterOrEqual } else { Operator::LessOrEqual };
                query.filter.push(Condition::new("created", operator, first));
                self.has_skipped = true;
            }
        }
        loop {
            let (runs, cursor) = self.api.client.runs(&query).await?;
            let reached = runs.last().map(|run| run.created_ms);
            self.offer_runs(runs).await?;
            let Some(cursor) = cursor else { return Ok(()) };
            let end = self.pager.end().filter(|_| is_ordered).and_then(|key| self.time_in(key));
            if reached.zip(end).is_some_and(|(at, end)| at != end && (at > end) == is_ascending) {
                self.has_skipped = true;
                return Ok(());
            }
            (query.cursor, query.limit) =
                (Some(cursor), query.limit.map(|it| it.saturating_mul(4)));
        }
    }

    async fn offer_runs(&mut self, runs: Vec<Run>) -> Result<()> {
        let found = runs.into_iter().filter_map(|run| {
            let document = match self.resource {
                Resource::Component => {
                    component::document(self.api, self.caller, self.catalog, &run)
                }
                _ => {
                    let job = component::job(&run).filter(jobs::is_training)?;
                    let mut job = training::document(self.api, self.caller, &job);
                    job["Tags"] = tags::listed(&run.tags);
                    job
                }
            };
            Some(Found { id: run.id, document })
        });
        self.offer(found.collect()).await
    }

    async fn offer_trials(&mut self) -> Result<()> {
        let (api, catalog, mut all) = (self.api, self.catalog, Vec::new());
        if let Some(names) = self.expression.choices(&["TrialName"]) {
            for name in names {
                all.extend(optional(trials::find(api, catalog, name).await)?);
            }
        } else if let Some(names) = self.expression.choices(&["ExperimentName"]) {
            for name in names {
                let Ok((_, experiment)) = catalog.named(name) else { continue };
                all.extend(trials::all(api, catalog, Some(&experiment.id)).await?);
            }
        } else {
            all = trials::all(api, catalog, None).await?;
        }
        let all = all.iter().map(|trial| self.named(trials::document(self.caller, catalog, trial)));
        self.offer(all.collect()).await
    }

    /// Endpoints, models, pipelines and tuning jobs are few, so each is asked for as a client would.
    async fn offer_described(&mut self) -> Result<()> {
        let (api, resource, noun) = (self.api, self.resource, self.resource.noun());
        let caller = &Caller { asks: Asks::Once, ..self.caller.clone() };
        let requests = match resource {
            Resource::Package => vec![json!({ "ModelPackageType": "Both" })],
            Resource::Execution => {
                let pipelines = listed(api, caller, "Pipeline", json!({})).await?;
                pipelines.iter().map(|it| json!({ "PipelineName": it["PipelineName"] })).collect()
            }
            _ => vec![json!({})],
        };
        for request in requests {
            for summary in listed(api, caller, noun, request).await? {
                let id = text(&summary, &format!("{noun}Arn")).to_owned();
                match described(api, caller, resource, summary).await {
                    Ok(document) => self.offer(vec![Found { id, document }]).await?,
                    Err(error) if error.is_temporary() => return Err(error),
                    // It was deleted meanwhile.
                    Err(_) => {}
                }
            }
        }
        Ok(())
    }

    fn named(&self, document: Value) -> Found {
        Found { id: text(&document, &format!("{}Name", self.resource.noun())).to_owned(), document }
    }

    /// Keeps the candidates that match and can be on the page.
    async fn offer(&mut self, mut all: Vec<Found>) -> Result<()> {
        if self.begun.elapsed() > TIME_MAX {
            return Err(ApiError::validation(format!(
                "The search takes more than {} seconds: name an experiment, a tag or a CreationTime in it.",
                TIME_MAX.as_secs()
            )));
        }
        all.retain(|found| self.expression.matches(&found.document, false));
        if self.is_costly {
            self.complete(&mut all).await?;
            all.retain(|found| self.expression.matches(&found.document, true));
        }
        for found in all {
            if self.hits.insert(found.id.clone()) {
                self.pager.add(self.key(&found), found);
            }
        }
        Ok(())
    }

    /// Adds what is costly to find out.
    async fn complete(&self, all: &mut [Found]) -> Result<()> {
        let (api, catalog) = (self.api, self.catalog);
        if self.resource == Resource::Component {
            let documents = all.iter_mut().map(|it| (it.id.as_str(), &mut it.document)).collect();
            component::complete(api, documents).await?;
        } else if self.resource == Resource::Trial {
            for found in all {
                let Some(trial) = optional(trials::find(api, catalog, &found.id).await)? else {
                    continue;
                };
                let runs = trials::members(api, catalog, &trial, usize::MAX).await?;
                let documents =
                    runs.iter().map(|run| component::document(api, self.caller, catalog, run));
                found.document["TrialComponentSummaries"] =
                    documents.map(|document| summary("TrialComponent", &document)).collect();
            }
        }
        Ok(())
    }

    /// A text that sorts as the document does: numbers before texts, and those without a value always last.
    fn key(&self, found: &Found) -> String {
        let value = self.order.values(&found.document).pop();
        let value = match value.map(|value| Operand::of(value, self.order.kind)) {
            Some(Operand { number: Some(number), .. }) => format!("1{}", sortable(number)),
            Some(Operand { text, .. }) => format!("2{text:.SORTED_CHARS$}"),
            None => if self.pager.is_ascending { "3" } else { "0" }.to_owned(),
        };
        format!("{}{value}\0{}", self.prefix, found.id)
    }

    /// The milliseconds in the key of a time.
    fn time_in(&self, key: &str) -> Option<u64> {
        let digits = key.strip_prefix(&self.prefix)?.strip_prefix('1')?.get(..16)?;
        let bits = u64::from_str_radix(digits, 16).ok()? ^ 1 << 63;
        Some((f64::from_bits(bits) * 1e3).round() as u64)
    }
}

/// The summaries on all pages of `List…`.
async fn listed(api: &Api, caller: &Caller, noun: &str, mut request: Value) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    request["MaxResults"] = 100.into();
    loop {
        let mut page = ask(api, caller, &format!("List{noun}s"), &request).await?;
        for end in ["s", "Summaries", "SummaryList"] {
            all.extend_from_slice(items(&page[format!("{noun}{end}")]));
        }
        request["NextToken"] = page["NextToken"].take();
        if request["NextToken"].is_null() {
            return Ok(all);
        }
    }
}

/// The document of what a summary names.
async fn described(
    api: &Api,
    caller: &Caller,
    resource: Resource,
    mut summary: Value,
) -> Result<Value> {
    let noun = resource.noun();
    let tagged = json!({ "ResourceArn": summary[format!("{noun}Arn")] });
    if resource == Resource::Package {
        summary["ModelPackageName"] = tagged["ResourceArn"].clone();
    }
    let mut document = ask(api, caller, &format!("Describe{noun}"), &summary).await?;
    if resource == Resource::Execution {
        summary["MaxResults"] = u32::MAX.into();
        let mut found = ask(api, caller, "ListPipelineParametersForExecution", &summary).await?;
        document["PipelineParameters"] = found["PipelineParameters"].take();
    } else {
        let list_tags = Call { api, caller, operation: "ListTags", request: &tagged };
        document["Tags"] = tags::answer(list_tags).await?["Tags"].take();
    }
    if let Value::Object(members) = &mut document {
        // It can be large, and results have no such member.
        members.remove("PipelineDefinition");
    }
    Ok(document)
}

async fn ask(api: &Api, caller: &Caller, operation: &str, request: &Value) -> Result<Value> {
    let call = Call { api, caller, operation, request };
    match operation.contains("Model") {
        _ if operation.contains(tuning::NOUN) => tuning::answer(call).await,
        _ if operation.contains("Pipeline") => Box::pin(pipelines::answer(call)).await,
        true if operation.contains("Package") => registry::answer(call).await,
        true => models::answer(call).await,
        false => endpoints::answer(call).await,
    }
}
