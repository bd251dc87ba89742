//! Routes feature store requests to the leader, which holds the feature values.

mod reads;
mod routes;

use std::sync::Arc;

use api::caller::Caller;
use api::config::{ClusterConfig, ConfigError};
use api::pb;
use api::pb::cluster_client::ClusterClient;
use api::protocol::offload::TaskError;
use api::protocol::row_error::RowError;
use coordinator_core::kinds::feature_group::FeatureStoreRequest;
use features::{FeatureGroups, FeatureStoreConfig, FeatureStoreError, parse_request};
use futures::StreamExt;
use store::Store;
use store::objects::ObjectClient;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use self::reads::ReadBatcher;
use crate::leader::leadership::LeaderHandle;
use crate::rpc::authenticator::{Authenticator, ResponseStream};
use crate::rpc::forward::LeaderForwarder;

/// Longer requests are parsed on a separate thread.
const MAX_INLINE_PARSE_BYTES: usize = 64 << 10;

/// Returns the feature store options that this coordinator uses while it leads.
pub(crate) fn feature_store_config(
    config: &ClusterConfig,
    store: Store,
) -> Result<Arc<FeatureStoreConfig>, ConfigError> {
    let valkey = config.features.valkey.as_ref().map(|address| address.reveal().parse());
    let config_error =
        |reason: String| ConfigError::InvalidValue(format!("features.valkey: {reason}"));
    Ok(Arc::new(FeatureStoreConfig {
        store,
        objects: ObjectClient::from_config(&config.store_section()),
        folder: config.cluster.dir.join("raft").join(config.coordinator.node.to_string()),
        valkey: valkey.transpose().map_err(config_error)?,
        // A placeholder: the real value is set from the Raft membership at the start of each leader
        // term.
        has_peers: true,
    }))
}

/// Handles the task that erases a deleted feature group.
pub(crate) async fn erase_group(groups: Arc<FeatureGroups>, name: String) -> Result<(), TaskError> {
    groups.erase(&name).await.map_err(|error| TaskError {
        is_temporary: !matches!(error, FeatureStoreError::Broken(_)),
        message: error.to_string(),
        code: None,
    })
}

async fn parse_json<T: Send + 'static>(
    json: Vec<u8>,
    deserialize: fn(&[u8]) -> serde_json::Result<T>,
) -> Result<T, Status> {
    let result = match json.len() > MAX_INLINE_PARSE_BYTES {
        true => store::run_off_runtime(move || async move { deserialize(&json) }).await,
        false => deserialize(&json),
    };
    result.map_err(|error| Status::invalid_argument(format!("cannot read the request: {error}")))
}

/// Handles one gRPC call on the leader.
pub(crate) async fn handle_call(
    authenticator: &Authenticator,
    caller: &Caller,
    leadership: LeaderHandle,
    request: pb::FeaturesRequest,
) -> Result<pb::ExecuteReply, Status> {
    let permissions = authenticator.permissions(caller, "features")?;
    let mut group = request.group;
    let request = parse_json(request.json, parse_request).await?;

    // If several projects use this name, switch to the id of the caller's group.
    let name = coordinator_core::kinds::feature_group::name_from_title(&group);
    match permissions.resolve_id(&authenticator.raft.records(), "feature-group", name.as_str()) {
        Ok(id) if id != name.as_str() => group = id,
        Ok(_) => {}
        Err(error) => return Err(crate::rpc::status::rejection_status(error)),
    }

    authenticator.authorize_features(&permissions, &group, &request)?;
    handle_on_leader(leadership, &group, request).await
}

/// Handles a stream of calls on the leader, until its term ends.
pub(crate) fn handle_stream(
    authenticator: Authenticator,
    caller: Caller,
    leadership: LeaderHandle,
    requests: Streaming<pb::FeaturesRequest>,
) -> ResponseStream<pb::ExecuteReply> {
    let term_ended = leadership.term_ended.clone().cancelled_owned();
    let context = Arc::new((authenticator, caller, leadership));
    let replies = requests.then(move |request| {
        let context = Arc::clone(&context);
        async move {
            let (authenticator, caller, leadership) = &*context;
            handle_call(authenticator, caller, leadership.clone(), request?).await
        }
    });
    Box::pin(replies.take_until(term_ended))
}

async fn handle_on_leader(
    leadership: LeaderHandle,
    group: &str,
    request: FeatureStoreRequest,
) -> Result<pb::ExecuteReply, Status> {
    match leadership.features.handle_request(group, request).await {
        Ok(json) => Ok(pb::ExecuteReply { json: json.into_bytes(), notices: Vec::new() }),
        Err(error) => Err(error_status(error)),
    }
}

fn error_status(error: FeatureStoreError) -> Status {
    match error {
        FeatureStoreError::Invalid(message) => Status::invalid_argument(message),
        FeatureStoreError::NotFound(message) => Status::not_found(message),
        FeatureStoreError::Conflict(message) | FeatureStoreError::Broken(message) => {
            Status::failed_precondition(message)
        }
        FeatureStoreError::Unavailable(message) | FeatureStoreError::SessionLost(message) => {
            Status::unavailable(message)
        }
        FeatureStoreError::InRow { row, error } => {
            let row_error = RowError { row, problem: error.to_string() };
            row_error.to_status(error_status(*error).code())
        }
    }
}

/// Sends feature requests from this coordinator's HTTP port to the leader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FeatureStoreClient(watch::Sender<Option<Arc<ReadBatcher>>>);

impl FeatureStoreClient {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    /// Sets the route to the leader. Called each time Raft starts.
    pub(crate) fn set_forwarder(&self, forwarder: LeaderForwarder) {
        self.0.send_replace(Some(Arc::new(ReadBatcher::new(forwarder))));
    }

    /// Returns the feature groups if this coordinator leads.
    pub(crate) fn local_groups(&self) -> Option<Arc<FeatureGroups>> {
        let batcher = self.0.borrow();
        let leadership = batcher.as_ref()?.forwarder.leaderships.borrow();
        Some(Arc::clone(&leadership.as_ref()?.features))
    }

    /// Sends a request to the leader, and returns the response as JSON.
    pub(crate) async fn send(
        &self,
        group: &str,
        request: FeatureStoreRequest,
    ) -> Result<Vec<u8>, Status> {
        let batcher = self.0.borrow().clone();
        let batcher = batcher.ok_or_else(|| Status::unavailable("this coordinator is starting"))?;

        if let Some(batched_read) = batcher.enqueue(group, &request)
            && let Ok(response) = batched_read.await
        {
            return response;
        }

        let handle_locally = |leadership, request| handle_on_leader(leadership, group, request);
        let forward_to_leader =
            |mut rpc: ClusterClient<Channel>, request: tonic::Request<FeatureStoreRequest>| {
                let request = request.map(|request| encode_request(group, &request));
                // Box this large future. Otherwise it would enlarge the future of every `send`
                // call, including those handled locally.
                Box::pin(async move { rpc.features(request).await })
            };
        let response = batcher
            .forwarder
            .route_to_leader(tonic::Request::new(request), handle_locally, forward_to_leader)
            .await?;
        Ok(response.into_inner().json)
    }
}

fn encode_request(group: &str, request: &FeatureStoreRequest) -> pb::FeaturesRequest {
    let json = serde_json::to_vec(request).unwrap_or_default();
    pb::FeaturesRequest { group: group.to_owned(), json }
}
