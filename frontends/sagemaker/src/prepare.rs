//! Translates a SageMaker request made by a tuning job or a pipeline into the spec of the job or
//! record to create. These requests are validated and translated in the same way as client
//! requests.

use api::protocol::offload::TaskError;
use coordinator_core::kinds::child::{ChildSpec, SageMakerRequest};
use coordinator_core::kinds::function::INVOKE_OPERATION;
use serde_json::Value;

use crate::context::{ApiCaller, ApiContext, ApiOptions, OperationCall};
use crate::error::{ApiError, Result};
use crate::monitors::checks;
use crate::values::{get_str, to_record_name};
use crate::{
    automl, configs, endpoints, members, models, operations, processing, registry, training,
    transform, tuning,
};

/// Handles the [`PREPARE`](coordinator_core::kinds::child::PREPARE_REQUEST) task. Blocks the calling
/// thread.
///
/// # Errors
/// Returns the reason why the request is rejected.
pub async fn prepare(
    options: ApiOptions,
    request: SageMakerRequest,
) -> Result<ChildSpec, TaskError> {
    let SageMakerRequest { operation, mut arguments, sender } = request;
    let api = ApiContext::for_sender(options, &sender).await?;

    crate::model::coerce_types(&operation, &mut arguments);
    operations::validate_and_normalize(&api, &operation, &mut arguments)?;
    // A Lambda function must receive its event unmodified.
    if operation != INVOKE_OPERATION {
        crate::ecr::pin_registry_images(&api, &mut arguments).await?;
    }

    let caller = ApiCaller::from_sender(sender);
    let call = OperationCall::new(&api, &caller, &operation, &arguments);
    let ignored_settings = members::review_step(call).await?;

    let mut child = build_child(&api, &caller, &operation, &arguments).await?;
    members::attach_to_child(&mut child, ignored_settings);
    Ok(child)
}

async fn build_child(
    api: &ApiContext,
    caller: &ApiCaller,
    operation: &str,
    request: &Value,
) -> Result<ChildSpec> {
    let spec = match operation {
        "CreateTrainingJob" => {
            let name = to_record_name(get_str(request, "TrainingJobName"))?;
            training::build_workload(api, caller, name, &tuning::with_trial_checkpoint_uri(request))
                .await?
        }
        "CreateAutoMLJob" | "CreateAutoMLJobV2" => {
            automl::request::build_workload(api, caller, request).await?
        }
        "CreateHyperParameterTuningJob" => {
            return Ok(ChildSpec::Record(tuning::build_apply(api, caller, request).await?));
        }
        "CreateProcessingJob" if request[checks::CHECK_FIELD].is_object() => {
            return Ok(ChildSpec::Record(
                checks::build_check_analysis(api, caller, request).await?,
            ));
        }
        "CreateProcessingJob" => {
            let name = to_record_name(get_str(request, "ProcessingJobName"))?;
            processing::build_command(api, caller, name, request).await?.into()
        }
        "CreateTransformJob" => {
            return Ok(ChildSpec::Record(transform::build_apply(api, caller, request).await?));
        }
        INVOKE_OPERATION => {
            crate::functions::invocation::build_step_spec(api, caller, request).await?
        }
        "CreateModel" => {
            return Ok(ChildSpec::Record(models::build_step_apply(api, caller, request).await?));
        }
        "CreateModelPackage" => {
            return Ok(ChildSpec::Record(
                registry::build_package_apply(api, caller, request).await?,
            ));
        }
        "CreateEndpointConfig" => {
            return Ok(ChildSpec::Record(
                configs::build_create_request(api, caller, request).await?,
            ));
        }
        "CreateEndpoint" | "UpdateEndpoint" => {
            return Ok(ChildSpec::Record(
                endpoints::build_step_request(api, caller, request).await?,
            ));
        }
        other => return Err(ApiError::validation(format!("`{other}` cannot be a step here"))),
    };
    Ok(ChildSpec::Workload(spec))
}
