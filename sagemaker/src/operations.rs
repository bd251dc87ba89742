//! All operations of SageMaker's API, and who answers them.

use std::sync::Arc;

use serde_json::Value;

use crate::error::ApiError;
use crate::front::{Api, Caller};
use crate::{endpoints, model, processing, resources, tags, training};

/// Who answers an operation.
enum Owner {
    Training,
    Processing,
    Endpoints,
    Tags,
    Resources,
}

fn owner(operation: &str) -> Option<Owner> {
    let lists = [
        (&training::OPERATIONS[..], Owner::Training),
        (&processing::OPERATIONS, Owner::Processing),
        (&endpoints::OPERATIONS, Owner::Endpoints),
        (&tags::OPERATIONS, Owner::Tags),
    ];
    let listed = lists.into_iter().find(|(list, _)| list.contains(&operation));
    listed.map(|(_, owner)| owner).or(resources::find(operation).map(|_| Owner::Resources))
}

/// Answers an operation whose request was checked.
pub(crate) async fn answer(
    api: &Arc<Api>,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    loop {
        match attempt(api, caller, operation, request).await {
            // Each time, another request has succeeded.
            Err(error) if error.is_overtaken() => {}
            answered => return answered,
        }
    }
}

async fn attempt(
    api: &Arc<Api>,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    match owner(operation) {
        Some(Owner::Training) => training::answer(api, caller, operation, request).await,
        Some(Owner::Processing) => processing::answer(api, caller, operation, request).await,
        Some(Owner::Endpoints) => endpoints::answer(api, caller, operation, request).await,
        Some(Owner::Tags) => tags::answer(api, operation, request).await,
        Some(Owner::Resources) => resources::answer(api, caller, operation, request).await,
        None => {
            let is_known = model::is_operation(operation);
            let what = if is_known { "is not available here yet" } else { "does not exist" };
            let text = format!(
                "the operation `{operation}` {what}; see docs/reference/sagemaker-operations.md"
            );
            Err(ApiError::new("UnknownOperationException", text))
        }
    }
}

/// Whether an operation is there.
pub(crate) fn is_available(operation: &str) -> bool {
    owner(operation).is_some()
}
