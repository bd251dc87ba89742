//! Builds the configuration that the SageMaker API and the task handlers share.

use sagemaker::ApiOptions;
use store::{Buckets, SigningKeys};
use worker::offload::Host;

use crate::commands::import::published::for_sagemaker;

/// Returns the options for a process on this host. The instance types and the catalogue from
/// cluster.toml are left empty.
pub fn of(Host { coordinators, tls, token, store, staging, .. }: Host) -> ApiOptions {
    ApiOptions {
        coordinators,
        tls,
        keys: SigningKeys::of_token(token),
        buckets: Buckets::of(&store),
        store,
        staging,
        instance_types: Default::default(),
        catalogue: Default::default(),
        algorithms: algorithms::algorithms().into(),
        convert: |algorithm, folder| {
            algorithms::import_learned(algorithm, folder)
                .map(drop)
                .map_err(|error| error.to_string())
        },
        convert_text: |model| {
            let converting = for_sagemaker(model);
            Box::pin(async {
                converting.await.map_err(|it| it.to_string().replace("\nhint: ", "; "))
            })
        },
    }
}
