//! Endpoint configurations of SageMaker's API. They only describe; an endpoint copies what it needs.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kind::Kind;

/// An endpoint configuration.
#[derive(Debug)]
pub struct EndpointConfig;

/// What it says.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointConfigSpec {
    /// The request `CreateEndpointConfig`.
    pub request: Value,
}

impl Kind for EndpointConfig {
    const NAME: &'static str = "endpoint-config";
    const IS_ACTIVE: bool = false;
    type Spec = EndpointConfigSpec;
    type Status = ();
}
