//! Checks and answers an operation of SageMaker's API. The table in `lib.rs` says who answers it.

use serde_json::Value;

use crate::context::{Api, Call};
use crate::error::{ApiError, Result};
use crate::{is_available, model};

/// Checks a request against the service model, and gives its addresses one form.
pub(crate) fn check(api: &Api, operation: &str, request: &mut Value) -> Result<()> {
    if is_available(operation) {
        let added = &api.options.instance_types;
        model::check(operation, &crate::instances::for_check(added, request))?;
    }
    crate::urls::shorten(request);
    Ok(())
}

/// Answers an operation whose request was checked.
pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { operation, .. } = call;
    crate::dispatch(call).await.unwrap_or_else(|| {
        let is_known = model::is_operation(operation);
        let what = if is_known { "is not available here yet" } else { "does not exist" };
        let text = format!(
            "the operation `{operation}` {what}; see docs/reference/sagemaker-operations.md"
        );
        Err(ApiError::new("UnknownOperationException", text))
    })
}
