//! Builds the configuration that the SageMaker API and the task handlers share.

use sagemaker::ApiOptions;
use store::{BucketBackend, SigningKeys};
use worker::offload::OffloadHost;

use crate::commands::import::on_demand::convert_for_sagemaker;

/// Returns the options for a process on this host. The instance types and the catalogue from
/// cluster.toml are left empty.
pub fn from_host(
    OffloadHost { coordinators, tls, token, store, staging_dir, .. }: OffloadHost,
) -> ApiOptions {
    ApiOptions {
        coordinators,
        tls,
        keys: SigningKeys::from_token(token),
        buckets: BucketBackend::from_config(&store),
        store,
        staging_dir,
        instance_types: Default::default(),
        refuse_ignored_protections: false,
        catalogue: Default::default(),
        algorithms: algorithms::algorithm_schemas().into(),
        choose_gpu_settings: planner::choose_gpu_settings,
        convert_model: |algorithm, folder| {
            algorithms::import_learner_model(algorithm, folder)
                .map(drop)
                .map_err(|error| error.to_string())
        },
        convert_language_model: |model| {
            let conversion = convert_for_sagemaker(model);
            Box::pin(async {
                conversion.await.map_err(|error| error.to_string().replace("\nhint: ", "; "))
            })
        },
    }
}
