//! What SageMaker's API and the handlers of tasks need to know.

use sagemaker::ApiOptions;
use store::{Buckets, SigningKeys};
use worker::offload::Host;

use crate::commands::import::published::for_sagemaker;

/// The options of a process on this host, without the instance types and the catalogue of cluster.toml.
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
