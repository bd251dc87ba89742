//! The `/features/GROUP/…` HTTP routes on every coordinator. The gateway checks roles; writes need
//! a key or the cluster token.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use coordinator_core::kinds::feature_group::{
    FeatureStoreRequest as GroupRequest, FlushProgress, MAX_WRITE_BYTES, RecordDeletion, WriteBatch,
};
use gateway::{BodyReadError, BodyReader, TrustedCaller, reject, with_retry_after};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::{FeatureStoreClient, parse_json};

/// The limit on the total size of request bodies in memory.
const MAX_BUFFERED_BODY_BYTES: u64 = 64 << 20;

struct RouteState {
    client: FeatureStoreClient,
    body_reader: BodyReader,
}

/// An error response's status and message.
struct HttpError(StatusCode, String);

type HttpResult = Result<Response, HttpError>;

impl From<Status> for HttpError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::FailedPrecondition => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(code, status.message().to_owned())
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let Self(status, message) = self;
        let response = reject(status, &message);
        if status == StatusCode::SERVICE_UNAVAILABLE {
            with_retry_after(response)
        } else {
            response
        }
    }
}

fn bad_request(message: impl Into<String>) -> HttpError {
    HttpError(StatusCode::BAD_REQUEST, message.into())
}

impl FeatureStoreClient {
    /// Returns the routes. The gateway authorizes their callers.
    pub(crate) fn routes(&self) -> Router {
        let body_reader = BodyReader::new(MAX_WRITE_BYTES as u64, MAX_BUFFERED_BODY_BYTES);
        let wrong_method =
            async || reject(StatusCode::METHOD_NOT_ALLOWED, "wrong method: use GET, PUT or DELETE");
        let records = get(read_one).put(write).delete(delete).fallback(wrong_method);
        Router::new()
            .route("/features/{group}/records", records)
            .route("/features/{group}/read", post(read_batch))
            .route("/features/{group}/flush", post(flush))
            .with_state(Arc::new(RouteState { client: self.clone(), body_reader }))
    }
}

impl RouteState {
    /// Reads and parses a body. The permit reserves the body's share of the memory limit.
    async fn read_json_body<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request,
    ) -> Result<(T, OwnedSemaphorePermit), HttpError> {
        let (request_parts, body) = request.into_parts();
        let buffered_body =
            self.body_reader.read(&request_parts.headers, body).await.map_err(|error| {
                let message = match &error {
                    BodyReadError::TooLarge { max } => {
                        format!("the body is larger than {max} bytes: send fewer records at once")
                    }
                    BodyReadError::BudgetExhausted => {
                        "too many requests are in progress: try again".to_owned()
                    }
                    other => other.to_string(),
                };
                HttpError(error.status(), message)
            })?;
        Ok((
            parse_json(buffered_body.bytes, |json| serde_json::from_slice(json)).await?,
            buffered_body.permit,
        ))
    }
}

fn json_response(json: Vec<u8>) -> HttpResult {
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], json)
        .into_response())
}

fn require_authentication(request: &Request) -> Result<(), HttpError> {
    let message = "writing features needs `Authorization: Bearer TOKEN` with the contents of the \
                coordinator's token file (cluster.token_file), or with a key";
    let marker = request.extensions().get::<TrustedCaller>();
    marker.map(drop).ok_or_else(|| HttpError(StatusCode::UNAUTHORIZED, message.to_owned()))
}

fn parse_query<T: DeserializeOwned>(uri: &Uri) -> Result<T, HttpError> {
    Query::try_from_uri(uri).map(|Query(it)| it).map_err(|error| bad_request(error.body_text()))
}

async fn read_one(
    State(state): State<Arc<RouteState>>,
    Path(group): Path<String>,
    uri: Uri,
) -> HttpResult {
    let usage_error = || {
        bad_request("expected exactly one ?id=ID, and optionally &feature=NAME for each feature")
    };
    let mut ids = Vec::new();
    let mut features = Vec::new();
    for (name, value) in parse_query::<Vec<(String, String)>>(&uri)? {
        match name.as_str() {
            "id" => ids.push(value),
            "feature" => features.push(value),
            _ => return Err(usage_error()),
        }
    }

    let [id] = <[String; 1]>::try_from(ids).map_err(|_| usage_error())?;
    let records_json =
        state.client.send(&group, GroupRequest::Read { ids: vec![id.clone()], features }).await?;
    // The response is a JSON array with one element. Strip its brackets instead of parsing it.
    match records_json.as_slice() {
        [b'[', record @ .., b']'] if record != b"null" => json_response(record.to_vec()),
        _ => {
            let message = format!("feature group `{group}` has no record {}", json!(id));
            Err(HttpError(StatusCode::NOT_FOUND, message))
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchReadRequest {
    ids: Vec<Value>,
    #[serde(default)]
    features: Vec<String>,
}

async fn read_batch(
    State(state): State<Arc<RouteState>>,
    Path(group): Path<String>,
    request: Request,
) -> HttpResult {
    let (BatchReadRequest { ids, features }, _permit) = state.read_json_body(request).await?;
    let id_to_string = |id: Value| match id {
        Value::String(id) => Ok(id),
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        _ => Err(bad_request("an id must be a string or a 64-bit integer")),
    };
    let ids = ids.into_iter().map(id_to_string).collect::<Result<_, _>>()?;

    let records_json = state.client.send(&group, GroupRequest::Read { ids, features }).await?;
    json_response([br#"{"records":"#.as_slice(), &records_json, b"}"].concat())
}

async fn write(
    State(state): State<Arc<RouteState>>,
    Path(group): Path<String>,
    request: Request,
) -> HttpResult {
    let authentication = require_authentication(&request);
    // Read the body before rejecting, or the caller may see only a closed connection.
    let body = state.read_json_body(request).await;
    let (writes, _permit) = authentication.and(body)?;
    json_response(state.client.send(&group, GroupRequest::Write(writes)).await?)
}

async fn delete(
    State(state): State<Arc<RouteState>>,
    Path(group): Path<String>,
    request: Request,
) -> HttpResult {
    require_authentication(&request)?;
    let writes = WriteBatch {
        delete: vec![parse_query::<RecordDeletion>(request.uri())?],
        ..WriteBatch::default()
    };
    json_response(state.client.send(&group, GroupRequest::Write(writes)).await?)
}

async fn flush(
    State(state): State<Arc<RouteState>>,
    Path(group): Path<String>,
    request: Request,
) -> HttpResult {
    require_authentication(&request)?;
    // An unfinished flush returns the journal position that it must reach. Poll with it until the
    // flush is done.
    let mut through = None;
    loop {
        let response = state.client.send(&group, GroupRequest::Flush { through }).await?;
        let progress: FlushProgress =
            parse_json(response, |json| serde_json::from_slice(json)).await?;
        through = progress.through;
        if through.is_none() {
            return json_response(b"{}".to_vec());
        }
    }
}
