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
use coordinator_core::kinds::feature_group::Request;
use features::{Error, Groups, Options, parse_request};
use futures::StreamExt;
use store::Store;
use store::objects::Objects;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use self::reads::Reads;
use crate::leader::leadership::Leadership;
use crate::rpc::entrance::{Entrance, Items};
use crate::rpc::forward::Forwarder;

/// Longer requests are parsed on a separate thread.
const SHORT_BYTES: usize = 64 << 10;

/// Returns the feature store options that this coordinator uses while it leads.
pub(crate) fn options(config: &ClusterConfig, store: Store) -> Result<Arc<Options>, ConfigError> {
    let valkey = config.features.valkey.as_ref().map(|address| address.reveal().parse());
    let wrong = |why: String| ConfigError::Disagreement(format!("features.valkey: {why}"));
    Ok(Arc::new(Options {
        store,
        objects: Objects::of(&config.store_section()),
        folder: config.cluster.dir.join("raft").join(config.coordinator.node.to_string()),
        valkey: valkey.transpose().map_err(wrong)?,
        // Each leader term overrides this.
        has_peers: true,
    }))
}

/// Handles the task that erases a deleted feature group.
pub(crate) async fn erase(groups: Arc<Groups>, name: String) -> Result<(), TaskError> {
    groups.erase(&name).await.map_err(|error| TaskError {
        is_temporary: !matches!(error, Error::Broken(_)),
        message: error.to_string(),
        code: None,
    })
}

async fn parse<T: Send + 'static>(
    json: Vec<u8>,
    read: fn(&[u8]) -> serde_json::Result<T>,
) -> Result<T, Status> {
    let parsed = match json.len() > SHORT_BYTES {
        true => store::off_runtime(move || async move { read(&json) }).await,
        false => read(&json),
    };
    parsed.map_err(|error| Status::invalid_argument(format!("cannot read the request: {error}")))
}

/// Handles one gRPC call on the leader.
pub(crate) async fn answer_call(
    entrance: &Entrance,
    caller: &Caller,
    leadership: Leadership,
    request: pb::FeaturesRequest,
) -> Result<pb::ExecuteReply, Status> {
    let rights = entrance.rights(caller, "features")?;
    let (mut group, request) = (request.group, parse(request.json, parse_request).await?);

    let name = coordinator_core::kinds::feature_group::name_of(&group);
    match rights.id_of(&entrance.raft.records(), "feature-group", name.as_str()) {
        Ok(id) if id != name.as_str() => group = id,
        Ok(_) => {}
        Err(refusal) => return Err(crate::rpc::status::refused(refusal)),
    }

    entrance.allow_features(&rights, &group, &request)?;
    answer(leadership, &group, request).await
}

/// Handles a stream of calls on the leader, until its term ends.
pub(crate) fn answer_stream(
    entrance: Entrance,
    caller: Caller,
    leadership: Leadership,
    requests: Streaming<pb::FeaturesRequest>,
) -> Items<pb::ExecuteReply> {
    let over = leadership.over.clone().cancelled_owned();
    let shared = Arc::new((entrance, caller, leadership));
    let replies = requests.then(move |request| {
        let shared = Arc::clone(&shared);
        async move {
            let (entrance, caller, leadership) = &*shared;
            answer_call(entrance, caller, leadership.clone(), request?).await
        }
    });
    Box::pin(replies.take_until(over))
}

async fn answer(
    leadership: Leadership,
    group: &str,
    request: Request,
) -> Result<pb::ExecuteReply, Status> {
    match leadership.features.answer(group, request).await {
        Ok(json) => Ok(pb::ExecuteReply { json: json.into_bytes(), notices: Vec::new() }),
        Err(error) => Err(error_status(error)),
    }
}

fn error_status(error: Error) -> Status {
    match error {
        Error::Invalid(text) => Status::invalid_argument(text),
        Error::NotFound(text) => Status::not_found(text),
        Error::Conflict(text) | Error::Broken(text) => Status::failed_precondition(text),
        Error::Unavailable(text) | Error::Lost(text) => Status::unavailable(text),
        Error::InRow { row, error } => {
            let row_error = RowError { row, problem: error.to_string() };
            row_error.to_status(error_status(*error).code())
        }
    }
}

/// Sends feature requests from this coordinator's HTTP port to the leader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Access(watch::Sender<Option<Arc<Reads>>>);

impl Access {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    /// Sets the route to the leader. Called each time Raft starts.
    pub(crate) fn follow(&self, forwarder: Forwarder) {
        self.0.send_replace(Some(Arc::new(Reads::new(forwarder))));
    }

    /// Sends a request to the leader, and returns the response as JSON.
    pub(crate) async fn ask(&self, group: &str, request: Request) -> Result<Vec<u8>, Status> {
        let reads = self.0.borrow().clone();
        let reads = reads.ok_or_else(|| Status::unavailable("this coordinator is starting"))?;

        if let Some(shared) = reads.join(group, &request)
            && let Ok(answer) = shared.await
        {
            return answer;
        }

        let here = |leadership, request| answer(leadership, group, request);
        let there = |mut rpc: ClusterClient<Channel>, request: tonic::Request<Request>| {
            let request = request.map(|request| message(group, &request));
            // Box the future, so that it does not enlarge the future for requests that the leader
            // handles itself.
            Box::pin(async move { rpc.features(request).await })
        };
        let answer = reads.forwarder.answer(tonic::Request::new(request), here, there).await?;
        Ok(answer.into_inner().json)
    }
}

fn message(group: &str, request: &Request) -> pb::FeaturesRequest {
    let json = serde_json::to_vec(request).unwrap_or_default();
    pb::FeaturesRequest { group: group.to_owned(), json }
}
