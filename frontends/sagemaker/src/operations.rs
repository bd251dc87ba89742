//! Validates SageMaker requests and dispatches them to the modules listed in `lib.rs`.

use serde_json::Value;

use crate::context::{ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::{is_available, model};

/// Validates a request against the service model and normalizes its URIs.
pub(crate) fn validate_and_normalize(
    api: &ApiContext,
    operation: &str,
    request: &mut Value,
) -> Result<()> {
    if is_available(operation) {
        let custom_types = &api.options.instance_types;
        model::validate_request(
            operation,
            &crate::instances::mask_custom_types(custom_types, request),
        )?;
    }
    crate::urls::normalize_s3_urls(request);
    Ok(())
}

/// Dispatches a request that has already been validated, and whose members have been reviewed.
pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { operation, .. } = call;
    crate::dispatch_operation(call).await.unwrap_or_else(|| {
        let is_known = model::is_operation(operation);
        let problem = if is_known { "is not available here yet" } else { "does not exist" };
        let message = format!(
            "the operation `{operation}` {problem}; see docs/reference/sagemaker-operations.md"
        );
        Err(ApiError::new("UnknownOperationException", message))
    })
}
