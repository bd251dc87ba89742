//! SageMaker endpoint configurations. These records only store settings, which an endpoint copies.
//! They run nothing.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kind::Kind;

/// The record kind for endpoint configurations.
#[derive(Debug)]
pub struct EndpointConfig;

/// The specification of an endpoint configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointConfigSpec {
    /// The original `CreateEndpointConfig` request.
    pub request: Value,
}

impl Kind for EndpointConfig {
    const NAME: &'static str = "endpoint-config";
    const IS_RECONCILED: bool = false;
    type Spec = EndpointConfigSpec;
    type Status = ();
}
