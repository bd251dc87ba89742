//! What the operations on models, endpoint configurations and endpoints have in common.

use std::collections::BTreeMap;

use api::protocol::command::{Apply, Command, Expected};
use client::ClientError;
use coordinator_core::kinds;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::context::{Api, Caller};
use crate::error::ApiError;
use crate::values::{name_of, seconds};

/// What a kind is called in SageMaker's API.
pub(crate) struct Kind {
    /// Such as `Model`: then there are `CreateModel`, `DescribeModel`, `ListModels` and `DeleteModel`.
    pub(crate) name: &'static str,
    /// What it is called in names of resources.
    pub(crate) arn: &'static str,
    /// What the service calls it in messages.
    noun: &'static str,
}

pub(crate) const MODEL: Kind = Kind { name: "Model", arn: "model", noun: "model" };
pub(crate) const ENDPOINT_CONFIG: Kind =
    Kind { name: "EndpointConfig", arn: "endpoint-config", noun: "endpoint configuration" };
pub(crate) const ENDPOINT: Kind = Kind { name: "Endpoint", arn: "endpoint", noun: "endpoint" };

impl Kind {
    pub(crate) fn missing(&self, caller: &Caller, name: &str) -> ApiError {
        let arn = caller.arn(self.arn, name);
        ApiError::validation(format!("Could not find {} \"{arn}\".", self.noun))
    }

    /// Answers `Create…`.
    pub(crate) async fn create<K: kinds::Kind>(
        &self,
        api: &Api,
        caller: &Caller,
        name: &str,
        spec: &K::Spec,
        tags: BTreeMap<String, String>,
    ) -> Result<Value, ApiError> {
        self.send(api, caller, name, new::<K>(name, spec, tags)?).await
    }

    /// The same with the request for the cluster.
    pub(crate) async fn send(
        &self,
        api: &Api,
        caller: &Caller,
        name: &str,
        apply: Apply,
    ) -> Result<Value, ApiError> {
        let arn = caller.arn(self.arn, name);
        match api.client.execute::<IgnoredAny>(&Command::Apply(apply)).await {
            Ok(_) => Ok(json!({ format!("{}Arn", self.name): arn })),
            Err(ClientError::Exists(_)) => Err(ApiError::validation(format!(
                "Cannot create already existing {} \"{arn}\".",
                self.noun
            ))),
            Err(error) => Err(error.into()),
        }
    }

    /// The members that lists contain, too.
    pub(crate) fn summary(
        &self,
        caller: &Caller,
        name: &str,
        created_ms: u64,
    ) -> Map<String, Value> {
        let members = [
            (format!("{}Name", self.name), name.into()),
            (format!("{}Arn", self.name), caller.arn(self.arn, name).into()),
            ("CreationTime".to_owned(), seconds(created_ms)),
        ];
        members.into_iter().collect()
    }
}

/// What creates a record whose name is free.
pub(crate) fn new<K: kinds::Kind>(
    name: &str,
    spec: &K::Spec,
    tags: BTreeMap<String, String>,
) -> Result<Apply, ApiError> {
    Ok(Apply {
        tags,
        expected: Expected::Absent,
        ..Apply::new(K::NAME, name_of(name)?, json!(spec))
    })
}

/// A request as its record keeps it. The tags are those of the record.
pub(crate) fn without_tags(request: &Value) -> Value {
    let mut request = request.as_object().cloned().unwrap_or_default();
    request.remove("Tags");
    request.into()
}
