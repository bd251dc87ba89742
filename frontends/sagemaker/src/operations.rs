//! All operations of SageMaker's API, and who answers them.

use serde_json::Value;

use crate::context::{Api, Caller};
use crate::error::ApiError;
use crate::{
    configs, endpoints, experiments, lineage, model, models, pipelines, processing, registry,
    search, tags, training, transform, tuning,
};

/// Who answers an operation.
enum Owner {
    Training,
    Processing,
    Transform,
    Compilation,
    Labeling,
    Tuning,
    Endpoints,
    Tags,
    Models,
    Configs,
    Registry,
    Experiments,
    Lineage,
    Features,
    Search,
    Pipelines,
    Monitors,
    Notebooks,
    Recommendations,
}

fn owner(operation: &str) -> Option<Owner> {
    let lists = [
        (&training::OPERATIONS[..], Owner::Training),
        (&processing::OPERATIONS, Owner::Processing),
        (&tuning::OPERATIONS, Owner::Tuning),
        (&transform::OPERATIONS, Owner::Transform),
        (&crate::compilation::OPERATIONS, Owner::Compilation),
        (&crate::labeling::OPERATIONS, Owner::Labeling),
        (&endpoints::OPERATIONS, Owner::Endpoints),
        (&tags::OPERATIONS, Owner::Tags),
        (&models::OPERATIONS, Owner::Models),
        (&configs::OPERATIONS, Owner::Configs),
        (&registry::OPERATIONS, Owner::Registry),
        (&experiments::OPERATIONS, Owner::Experiments),
        (&lineage::OPERATIONS, Owner::Lineage),
        (&crate::features::OPERATIONS, Owner::Features),
        (&search::OPERATIONS, Owner::Search),
        (&pipelines::OPERATIONS, Owner::Pipelines),
        (&crate::monitors::OPERATIONS, Owner::Monitors),
        (&crate::notebooks::OPERATIONS, Owner::Notebooks),
        (&crate::recommendations::OPERATIONS, Owner::Recommendations),
    ];
    let listed = lists.into_iter().find(|(list, _)| list.contains(&operation));
    listed.map(|(_, owner)| owner)
}

/// Checks a request against the service model, and gives its addresses one form.
pub(crate) fn check(api: &Api, operation: &str, request: &mut Value) -> Result<(), ApiError> {
    if is_available(operation) {
        let added = &api.options.instance_types;
        model::check(operation, &crate::instances::for_check(added, request))?;
    }
    crate::urls::shorten(request);
    Ok(())
}

/// Answers an operation whose request was checked.
pub(crate) async fn answer(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    match owner(operation) {
        Some(Owner::Training) => training::answer(api, caller, operation, request).await,
        Some(Owner::Processing) => processing::answer(api, caller, operation, request).await,
        Some(Owner::Tuning) => tuning::answer(api, caller, operation, request).await,
        Some(Owner::Compilation) => {
            crate::compilation::answer(api, caller, operation, request).await
        }
        Some(Owner::Labeling) => crate::labeling::answer(api, caller, operation, request).await,
        Some(Owner::Transform) => transform::answer(api, caller, operation, request).await,
        Some(Owner::Endpoints) => endpoints::answer(api, caller, operation, request).await,
        Some(Owner::Tags) => tags::answer(api, caller, operation, request).await,
        Some(Owner::Models) => models::answer(api, caller, operation, request).await,
        Some(Owner::Registry) => registry::answer(api, caller, operation, request).await,
        Some(Owner::Configs) => configs::answer(api, caller, operation, request).await,
        Some(Owner::Experiments) => experiments::answer(api, caller, operation, request).await,
        Some(Owner::Lineage) => lineage::answer(api, caller, operation, request).await,
        Some(Owner::Features) => crate::features::answer(api, caller, operation, request).await,
        Some(Owner::Search) => search::answer(api, caller, request).await,
        Some(Owner::Recommendations) => {
            crate::recommendations::answer(api, caller, operation, request).await
        }
        Some(Owner::Monitors) => crate::monitors::answer(api, caller, operation, request).await,
        Some(Owner::Notebooks) => crate::notebooks::answer(api, caller, operation, request).await,
        Some(Owner::Pipelines) => pipelines::answer(api, caller, operation, request).await,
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
