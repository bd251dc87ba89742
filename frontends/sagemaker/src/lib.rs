//! Serves the SageMaker API, and the other AWS services that its clients use, on top of a Cohort
//! cluster. boto3, the `aws` CLI and the SageMaker SDK connect through `AWS_ENDPOINT_URL`.
//!
//! All services share one port, and the request signature identifies the service. Requests are
//! validated against `api-model.json`, and `members` says which of their members have an effect.
//! This frontend is an ordinary cluster client: it holds no state and makes no decisions.

#![forbid(unsafe_code)]

mod buckets;
mod built_in;
pub mod catalogue;
mod channels;
mod codebuild;
mod context;
mod deployment_recommendation;
mod dispatch;
mod ecr;
mod error;
mod fingerprint;
mod functions;
mod hosting;
mod identity;
mod images;
mod instances;
mod jobs;
pub mod jumpstart;
mod keys;
mod logs;
mod members;
mod metrics;
mod model;
mod operations;
mod packages;
mod permissions;
mod prepare;
mod rerun;
mod resources;
mod runtime;
mod scaling;
mod scheduler;
mod signature;
mod sizes;
#[cfg(test)]
mod tests;
mod topics;
mod urls;
mod values;

pub use buckets::BucketBackend;
pub use context::{ApiOptions, LanguageModelConversion, LanguageModelSource};
pub use dispatch::router;
pub use hosting::import_model;
pub use keys::{client_variables, clients_use_s3_directly, credential_variables};
pub use models::current_model;
pub use packages::write_image_environment;
pub use pipelines::describe_step;
pub use prepare::prepare;
pub use rerun::{
    is_reserved_hyperparameter, rename_command, set_hyperparameter, update_request_for_rerun,
};
use serde_json::Value;

use self::context::{ApiCaller, ApiContext, OperationCall};
use self::error::Result;

/// Creates a future on the heap, so that it does not enlarge its caller's. With a plain `Box::pin`, a
/// development build would still keep the futures of all modules in the dispatcher's stack frame.
fn on_heap<F: Future>(create: impl FnOnce() -> F) -> std::pin::Pin<Box<F>> {
    Box::pin(create())
}

/// Declares the operation modules. Each provides `OPERATIONS` and `handle_operation`. The functions
/// after a colon resolve the module's ARNs to records for the tagging operations.
macro_rules! kinds {
    ($(mod $module:ident $(: $($of:ident::$($tagged:ident).+),+)?;)*) => {
        $(mod $module;)*

        fn is_available(operation: &str) -> bool {
            $($module::OPERATIONS.contains(&operation))||*
        }

        #[cfg(test)]
        fn available_operations() -> impl Iterator<Item = &'static str> {
            std::iter::empty()$(.chain($module::OPERATIONS))*
        }

        async fn dispatch_operation(call: OperationCall<'_>) -> Option<Result<Value>> {
            $(if $module::OPERATIONS.contains(&call.operation) {
                return Some(on_heap(|| $module::handle_operation(call)).await);
            })*
            None
        }

        async fn tagged(api: &ApiContext, caller: &ApiCaller, arn: &str, name: &str) -> resources::TagLookup {
            $($($(if let Some(found) = $of::$($tagged).+(api, caller, arn, name).await? {
                return Ok(Some(found));
            })+)?)*
            Ok(None)
        }
    };
}

kinds! {
    mod automl: automl::find_tags;
    mod cards: cards::CARD.tagged;
    mod compilation: compilation::JOB.tagged;
    mod configs: configs::find_tags;
    mod endpoints: endpoints::ENDPOINT.tagged;
    mod experiments: experiments::find_tags;
    mod features: features::find_tags;
    mod inference_components: inference_components::COMPONENT.tagged;
    mod labeling: labeling::JOB.tagged;
    mod lineage;
    mod models: models::find_tags;
    mod monitors: monitors::find_tags;
    mod notebooks: notebooks::INSTANCE.tagged, notebooks::CONFIG.tagged;
    mod pipelines: pipelines::find_tags;
    mod processing;
    mod recommendations: recommendations::JOB.tagged;
    mod registry: registry::find_tags;
    mod search;
    mod tags;
    mod tracking_servers: tracking_servers::find_tags;
    mod training: jobs::find_tags;
    mod transform: transform::JOB.tagged;
    mod tuning: tuning::JOB.tagged;
}
