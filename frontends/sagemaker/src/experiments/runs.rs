//! Maps between trial component names and runs.

use api::protocol::query::{Condition, Operator, Query};
use api::tracking::{KIND_RUN, RUN_KINDS};
use coordinator_core::kinds::run::Run;
use serde_json::Value;

use super::documents::{COMPONENT_ARN_TYPE, none_if_not_found, not_found};
use super::reserved::{DELETED_KEY, NAME_KEY};
use crate::context::ApiContext;
use crate::error::Result;
use crate::jobs;
use crate::values::{get_str, to_record_name};

/// Each job type, with the suffix of its trial component's name.
const JOB_TYPES: [(&str, &str); 2] =
    [("Training", "-aws-training-job"), ("Processing", "-aws-processing-job")];

/// Returns the unique alias under which a component's run can be looked up.
pub(super) fn alias(name: &str) -> String {
    format!("sagemaker/{}", name.to_lowercase())
}

/// Finds the run for a component name.
pub(crate) async fn find(api: &ApiContext, name: &str) -> Result<Run> {
    let lowercase_name = name.to_lowercase();
    let is_match = |run: &Run| {
        component_name(run).eq_ignore_ascii_case(name)
            && !run.tracking.is_discarded
            && !run.tracking.details.contains_key(DELETED_KEY)
    };

    let job = JOB_TYPES
        .iter()
        .find_map(|(job_type, suffix)| Some((job_type, lowercase_name.strip_suffix(suffix)?)));
    // Look the run up by alias first, then by id, which is written `@id`.
    let mut lookup_keys = vec![alias(name)];
    match job {
        Some((job_type, job)) => {
            lookup_keys.extend(find_job_id(api, job_type, job).await?.map(|id| format!("@{id}")))
        }
        None if to_record_name(name).is_ok() => lookup_keys.push(format!("@{lowercase_name}")),
        None => {}
    }

    for key in lookup_keys {
        if let Some(run) = none_if_not_found(api.client.run(&key).await)?.filter(is_match) {
            return Ok(run);
        }
    }
    Err(not_found(COMPONENT_ARN_TYPE, name))
}

/// Finds a job's id. `job_type` is a name such as "Training".
pub(crate) async fn find_job_id(
    api: &ApiContext,
    job_type: &str,
    name: &str,
) -> Result<Option<String>> {
    match jobs::find_job(api, &format!("{job_type}JobName"), name).await {
        Err(error) if !error.is_temporary() => Ok(None),
        result => Ok(Some(result?.id.to_string())),
    }
}

/// Returns the component name for the ARN of a component or a job.
pub(crate) fn component_name_from_arn(arn: &str) -> Option<String> {
    let (arn_type, name) = arn.rsplit(':').next()?.split_once('/')?;
    let job = JOB_TYPES.iter().find(|(_, suffix)| suffix.strip_prefix("-aws-") == Some(arn_type));
    let suffix =
        job.map(|(_, suffix)| *suffix).or((arn_type == COMPONENT_ARN_TYPE).then_some(""))?;
    Some(format!("{name}{suffix}"))
}

/// Builds a query for the non-deleted components that match `filter`.
pub(crate) fn components_query(mut filter: Vec<Condition>) -> Query {
    for field in ["discarded".to_owned(), format!("details.{DELETED_KEY}")] {
        filter.push(Condition::new(&field, Operator::Equal, Value::Null));
    }
    Query { kinds: RUN_KINDS.map(str::to_owned).into(), filter, ..Query::default() }
}

/// Returns the SageMaker request that created a job.
pub(crate) fn job_request(run: &Run) -> Option<&Value> {
    run.workload.as_ref()?.0.sagemaker_request()
}

/// Returns whether this API created the run.
pub(super) fn is_created_by_sagemaker(run: &Run) -> bool {
    job_request(run).is_some() || run.tracking.details.contains_key(NAME_KEY)
}

/// Returns a job's type and the suffix of its component's name.
pub(crate) fn job_type_and_suffix(run: &Run) -> (&'static str, &'static str) {
    JOB_TYPES[usize::from(job_request(run).is_some_and(|it| it["ProcessingJobName"].is_string()))]
}

pub(crate) fn component_name(run: &Run) -> String {
    if run.kind == KIND_RUN {
        return run
            .tracking
            .details
            .get(NAME_KEY)
            .and_then(Value::as_str)
            .unwrap_or(&run.id)
            .to_owned();
    }

    let (job_type, suffix) = job_type_and_suffix(run);
    format!(
        "{}{suffix}",
        job_request(run).map_or(&*run.id, |it| get_str(it, &format!("{job_type}JobName")))
    )
}
