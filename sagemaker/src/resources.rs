//! What is only described, such as models and endpoint configurations: the coordinators record the request that has created
//! it, and that is also the answer to `Describe…`.

use api::NodeId;
use chrono::Utc;
use client::ClientError;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use store::{Store, StoreError};

use crate::error::ApiError;
use crate::front::{Api, Caller};
use crate::hosting;
use crate::values::{page, seconds, text};

/// A kind of things that are only described.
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
/// Those for which this file has all operations.
pub(crate) static KINDS: [Kind; 2] = [MODEL, ENDPOINT_CONFIG];

/// Something that was created. Each coordinator may change its record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Resource {
    /// The id of the record.
    pub(crate) id: String,
    /// The version that was read. `None`: it is new.
    #[serde(skip)]
    version: Option<u64>,
    /// The coordinator that attends to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) keeper: Option<NodeId>,
    pub(crate) request: Value,
    pub(crate) created_ms: u64,
    pub(crate) modified_ms: u64,
    /// More about its state.
    #[serde(default)]
    pub(crate) state: Value,
}

impl Resource {
    pub(crate) fn new(id: String, request: &Value) -> Self {
        let (now, request, state) = (now_ms(), request.clone(), Value::Null);
        let (version, keeper) = (None, None);
        Self { id, version, keeper, request, created_ms: now, modified_ms: now, state }
    }

    pub(crate) async fn read(api: &Api, id: &str) -> Result<Option<Self>, ApiError> {
        match api.client().await?.resource::<Self>(id).await {
            Ok((version, read)) => Ok(Some(Self { version: Some(version), ..read })),
            Err(ClientError::NotFound(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// All of a kind.
    pub(crate) async fn all(api: &Api, kind: &str) -> Result<Vec<Self>, ApiError> {
        let all = api.client().await?.resources(&format!("{kind}/")).await?.into_iter();
        Ok(all.map(|(version, read)| Self { version: Some(version), ..read }).collect())
    }

    /// Records it. This fails if somebody else has written the record since it was read.
    pub(crate) async fn write(&self, api: &Api) -> Result<(), ApiError> {
        self.replace(api, Some(json!(self))).await
    }

    /// Whether this coordinator attends to it. It takes the place of one that is not `present`.
    pub(crate) async fn keep(&mut self, api: &Api, present: &[NodeId]) -> Result<bool, ApiError> {
        let own = Some(api.options.node);
        if self.keeper == own || self.keeper.is_some_and(|keeper| present.contains(&keeper)) {
            return Ok(self.keeper == own);
        }
        self.keeper = own;
        match self.write(api).await {
            Err(error) if error.is_overtaken() => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Deletes the record under the same condition.
    pub(crate) async fn delete(&self, api: &Api) -> Result<Value, ApiError> {
        self.replace(api, None).await.map(|()| json!({}))
    }

    async fn replace(&self, api: &Api, new: Option<Value>) -> Result<(), ApiError> {
        match api.client().await?.write(&self.id, self.version, new).await {
            Err(ClientError::Conflict(text)) => Err(ApiError::overtaken(&text)),
            written => Ok(written?),
        }
    }
}

pub(crate) fn now_ms() -> u64 {
    Utc::now().timestamp_millis().unsigned_abs()
}

impl Kind {
    fn id(&self, name: &str) -> String {
        format!("{}/{}", self.name, name.to_lowercase())
    }

    /// What a request creates.
    pub(crate) fn resource(&self, request: &Value) -> Resource {
        Resource::new(self.id(text(request, &self.member())), request)
    }

    /// The member with the name of a resource.
    pub(crate) fn member(&self) -> String {
        format!("{}Name", self.name)
    }

    fn missing(&self, caller: &Caller, name: &str) -> ApiError {
        let arn = caller.arn(self.arn, name);
        ApiError::validation(format!("Could not find {} \"{arn}\".", self.noun))
    }

    pub(crate) async fn create(
        &self,
        api: &Api,
        caller: &Caller,
        resource: &Resource,
    ) -> Result<Value, ApiError> {
        let arn = caller.arn(self.arn, text(&resource.request, &self.member()));
        resource.write(api).await.map_err(|error| match error.is_overtaken() {
            true => {
                let text = format!("Cannot create already existing {} \"{arn}\".", self.noun);
                ApiError::validation(text)
            }
            false => error,
        })?;
        Ok(json!({ format!("{}Arn", self.name): arn }))
    }

    pub(crate) async fn find(
        &self,
        api: &Api,
        caller: &Caller,
        name: &str,
    ) -> Result<Resource, ApiError> {
        self.read(api, name).await?.ok_or_else(|| self.missing(caller, name))
    }

    pub(crate) async fn read(&self, api: &Api, name: &str) -> Result<Option<Resource>, ApiError> {
        Resource::read(api, &self.id(name)).await
    }

    pub(crate) async fn all(&self, api: &Api) -> Result<Vec<Resource>, ApiError> {
        Resource::all(api, self.name).await
    }

    /// The members that lists contain, too.
    pub(crate) fn summary(&self, caller: &Caller, resource: &Resource) -> Map<String, Value> {
        let name = text(&resource.request, &self.member());
        let members = [
            (self.member(), name.into()),
            (format!("{}Arn", self.name), caller.arn(self.arn, name).into()),
            ("CreationTime".to_owned(), seconds(resource.created_ms)),
        ];
        members.into_iter().collect()
    }

    /// The answer to `Describe…`.
    pub(crate) fn describe(&self, caller: &Caller, resource: &Resource) -> Map<String, Value> {
        let mut reply = resource.request.as_object().cloned().unwrap_or_default();
        reply.remove("Tags");
        reply.extend(self.summary(caller, resource));
        reply
    }
}

/// Answers an operation on something that is only described.
pub(crate) async fn answer(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    let Some((kind, verb)) = find(operation) else { return Ok(Value::Null) };
    let name = text(request, &kind.member());
    match verb {
        "Create" => {
            hosting::check(kind, request)?;
            for variant in request["ProductionVariants"].as_array().into_iter().flatten() {
                MODEL.find(api, caller, text(variant, "ModelName")).await?;
            }
            let resource = Resource { state: hosting::state(kind), ..kind.resource(request) };
            kind.create(api, caller, &resource).await
        }
        "Delete" => kind.find(api, caller, name).await?.delete(api).await,
        "Describe" => {
            kind.find(api, caller, name).await.map(|found| kind.describe(caller, &found).into())
        }
        _ => {
            let all = kind.all(api).await?;
            let all = all.iter().map(|one| kind.summary(caller, one)).collect();
            page(request, kind.name, &format!("{}s", kind.name), all)
        }
    }
}

/// The kind and the verb of an operation of this file.
pub(crate) fn find(operation: &str) -> Option<(&'static Kind, &str)> {
    KINDS.iter().find_map(|kind| {
        let one = operation.strip_suffix(kind.name);
        let many = operation.strip_suffix('s').and_then(|name| name.strip_suffix(kind.name));
        let verb = one.filter(|verb| ["Create", "Describe", "Delete"].contains(verb));
        Some((kind, verb.or(many.filter(|verb| *verb == "List"))?))
    })
}

pub(crate) fn store(api: &Api) -> Result<Store, StoreError> {
    Store::open(&api.options.store, &api.options.store.uri)
}
