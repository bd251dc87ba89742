//! Finds the run that the name of a trial component means.

use api::protocol::query::{Condition, Operator, Query};
use api::tracking::{KIND_RUN, RUN_KINDS};
use coordinator_core::kinds::run::Run;
use serde_json::Value;

use super::documents::{COMPONENT, missing, optional};
use super::reserved::{DELETED, NAME};
use crate::context::Api;
use crate::error::Result;
use crate::jobs;
use crate::values::{name_of, text};

/// The nouns of jobs, and how the names of their components end.
const JOBS: [(&str, &str); 2] =
    [("Training", "-aws-training-job"), ("Processing", "-aws-processing-job")];

/// The unique second name of the run of a component.
pub(super) fn alias(name: &str) -> String {
    format!("sagemaker/{}", name.to_lowercase())
}

/// The run that a component's name means.
pub(crate) async fn find(api: &Api, name: &str) -> Result<Run> {
    let lower = name.to_lowercase();
    let is_meant = |run: &Run| {
        self::name(run).eq_ignore_ascii_case(name)
            && !run.tracking.is_discarded
            && !run.tracking.details.contains_key(DELETED)
    };
    let job = JOBS.iter().find_map(|(noun, end)| Some((noun, lower.strip_suffix(end)?)));
    let mut keys = vec![alias(name)];
    match job {
        Some((noun, job)) => keys.extend(job_id(api, noun, job).await?.map(|id| format!("@{id}"))),
        None if name_of(name).is_ok() => keys.push(format!("@{lower}")),
        None => {}
    }
    for key in keys {
        if let Some(run) = optional(api.client.run(&key).await)?.filter(is_meant) {
            return Ok(run);
        }
    }
    Err(missing(COMPONENT, name))
}

/// The id of a job. `noun`: such as "Training".
pub(crate) async fn job_id(api: &Api, noun: &str, name: &str) -> Result<Option<String>> {
    match jobs::find(api, &format!("{noun}JobName"), name).await {
        Err(error) if !error.is_temporary() => Ok(None),
        found => Ok(Some(found?.id.to_string())),
    }
}

/// The name of the component that a resource name means: its own, or that of its job.
pub(crate) fn name_in(arn: &str) -> Option<String> {
    let (kind, name) = arn.rsplit(':').next()?.split_once('/')?;
    let job = JOBS.iter().find(|(_, end)| end.strip_prefix("-aws-") == Some(kind));
    let end = job.map(|(_, end)| *end).or((kind == COMPONENT).then_some(""))?;
    Some(format!("{name}{end}"))
}

/// Lists the runs that are components and satisfy a filter.
pub(crate) fn query(mut filter: Vec<Condition>) -> Query {
    for field in ["discarded".to_owned(), format!("details.{DELETED}")] {
        filter.push(Condition::new(&field, Operator::Equal, Value::Null));
    }
    Query { kinds: RUN_KINDS.map(str::to_owned).into(), filter, ..Query::default() }
}

/// The request that has created a job.
pub(crate) fn request(run: &Run) -> Option<&Value> {
    run.workload.as_ref()?.0.request()
}

/// Whether this API has created a run.
pub(super) fn is_of_sagemaker(run: &Run) -> bool {
    request(run).is_some() || run.tracking.details.contains_key(NAME)
}

/// The noun of a job, and how the name of its component ends.
pub(crate) fn job_kind(run: &Run) -> (&'static str, &'static str) {
    JOBS[usize::from(request(run).is_some_and(|it| it["ProcessingJobName"].is_string()))]
}

pub(crate) fn name(run: &Run) -> String {
    if run.kind == KIND_RUN {
        return run
            .tracking
            .details
            .get(NAME)
            .and_then(Value::as_str)
            .unwrap_or(&run.id)
            .to_owned();
    }
    let (noun, end) = job_kind(run);
    format!("{}{end}", request(run).map_or(&*run.id, |it| text(it, &format!("{noun}JobName"))))
}
