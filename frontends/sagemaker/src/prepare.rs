//! Turns the requests that tuning jobs and pipelines make into the records that they start. They pass the same checks and
//! translations as those of clients.

use api::protocol::offload::TaskError;
use coordinator_core::kinds::child::{Child, Request};
use coordinator_core::kinds::function::INVOKE;
use serde_json::Value;

use crate::context::{Api, ApiOptions, Caller};
use crate::error::{ApiError, Result};
use crate::monitors::checks;
use crate::values::{name_of, text};
use crate::{
    automl, configs, endpoints, models, operations, processing, registry, training, transform,
    tuning,
};

/// The handler of [`PREPARE`](coordinator_core::kinds::child::PREPARE). It blocks.
///
/// # Errors
/// Why the request is refused.
pub async fn prepare(options: ApiOptions, request: Request) -> Result<Child, TaskError> {
    let Request { operation, mut arguments, sender } = request;
    let api = Api::of_sender(options, &sender).await?;
    crate::model::convert(&operation, &mut arguments);
    operations::check(&api, &operation, &mut arguments)?;
    // A function gets its event as it was written.
    if operation != INVOKE {
        crate::ecr::prefer_kept(&api, &mut arguments).await?;
    }
    Ok(child(&api, &Caller::of(sender), &operation, &arguments).await?)
}

async fn child(api: &Api, caller: &Caller, operation: &str, request: &Value) -> Result<Child> {
    let spec = match operation {
        "CreateTrainingJob" => {
            let name = name_of(text(request, "TrainingJobName"))?;
            training::workload(api, caller, name, &tuning::of_trial(request)).await?
        }
        "CreateAutoMLJob" | "CreateAutoMLJobV2" => {
            automl::request::workload(api, caller, request).await?
        }
        "CreateHyperParameterTuningJob" => {
            return Ok(Child::Record(tuning::apply(api, caller, request).await?));
        }
        "CreateProcessingJob" if request[checks::CHECK].is_object() => {
            return Ok(Child::Record(checks::apply(api, caller, request).await?));
        }
        "CreateProcessingJob" => {
            let name = name_of(text(request, "ProcessingJobName"))?;
            processing::command(api, caller, name, request).await?.into()
        }
        "CreateTransformJob" => {
            return Ok(Child::Record(transform::apply(api, caller, request).await?));
        }
        INVOKE => crate::functions::invocation::step(api, caller, request).await?,
        "CreateModel" => return Ok(Child::Record(models::step(api, caller, request).await?)),
        "CreateModelPackage" => return Ok(Child::Record(registry::package(api, request).await?)),
        "CreateEndpointConfig" => {
            return Ok(Child::Record(configs::config(api, caller, request).await?));
        }
        "CreateEndpoint" | "UpdateEndpoint" => {
            return Ok(Child::Record(endpoints::step(api, caller, request).await?));
        }
        other => return Err(ApiError::validation(format!("`{other}` cannot be a step here"))),
    };
    Ok(Child::Workload(spec))
}
