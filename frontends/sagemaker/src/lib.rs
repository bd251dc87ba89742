//! SageMaker's API and the services of AWS that its clients use, in front of a cluster. boto3, the `aws` command and the
//! SageMaker SDK find it at `AWS_ENDPOINT_URL`.
//!
//! All services have one port. The signature of a request tells for which one it is.
//! Requests are checked against `api-model.json`. The API is a client of the cluster: it keeps no state and decides nothing.

#![forbid(unsafe_code)]

mod buckets;
mod built_in;
pub mod catalogue;
mod channels;
mod codebuild;
mod context;
mod ecr;
mod error;
mod fingerprint;
mod front;
mod functions;
mod hosting;
mod identity;
mod images;
mod instances;
mod jobs;
pub mod jumpstart;
mod keys;
mod logs;
mod metrics;
mod model;
mod operations;
mod packages;
mod prepare;
mod recommended;
mod rerun;
mod resources;
mod rights;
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

pub use buckets::Buckets;
pub use context::{ApiOptions, TextModel, TextSource};
pub use front::router;
pub use hosting::import_model;
pub use keys::{is_direct, variables, variables_of};
pub use models::current_model;
pub use packages::write_image;
pub use pipelines::describe_step;
pub use prepare::prepare;
pub use rerun::{is_reserved, renamed, repeated, set_hyperparameter};
use serde_json::Value;

use self::context::{Api, Call, Caller};
use self::error::Result;

/// Declares the modules with operations. Each has `OPERATIONS` and `answer`. After a colon follows what finds the
/// records of its resource names, for their tags.
macro_rules! kinds {
    ($(mod $module:ident $(: $($of:ident::$($tagged:ident).+),+)?;)*) => {
        $(mod $module;)*

        fn is_available(operation: &str) -> bool {
            $($module::OPERATIONS.contains(&operation))||*
        }

        async fn dispatch(call: Call<'_>) -> Option<Result<Value>> {
            $(if $module::OPERATIONS.contains(&call.operation) {
                return Some($module::answer(call).await);
            })*
            None
        }

        async fn tagged(api: &Api, caller: &Caller, arn: &str, name: &str) -> resources::Tagged {
            $($($(if let Some(found) = $of::$($tagged).+(api, caller, arn, name).await? {
                return Ok(Some(found));
            })+)?)*
            Ok(None)
        }
    };
}

kinds! {
    mod automl: automl::tagged;
    mod cards: cards::CARD.tagged;
    mod compilation: compilation::JOB.tagged;
    mod configs: configs::tagged;
    mod endpoints: endpoints::ENDPOINT.tagged;
    mod experiments: experiments::tagged;
    mod features: features::tagged;
    mod inference_components: inference_components::COMPONENT.tagged;
    mod labeling: labeling::JOB.tagged;
    mod lineage;
    mod models: models::tagged;
    mod monitors: monitors::tagged;
    mod notebooks: notebooks::INSTANCE.tagged, notebooks::CONFIG.tagged;
    mod pipelines: pipelines::tagged;
    mod processing;
    mod recommendations: recommendations::JOB.tagged;
    mod registry: registry::tagged;
    mod search;
    mod tags;
    mod tracking_servers: tracking_servers::tagged;
    mod training: jobs::tagged;
    mod transform: transform::JOB.tagged;
    mod tuning: tuning::JOB.tagged;
}
