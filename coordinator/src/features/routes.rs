//! The `/features/GROUP/…` HTTP routes on every coordinator. The gateway checks roles; writes need
//! a key or the cluster token.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use coordinator_core::kinds::feature_group::{
    Deletion, Flushed, Request as GroupRequest, WRITES_BYTES_MAX, Writes,
};
use gateway::{Intake, Trusted, Unread, refuse, retry_later};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::{Access, parse};

/// The limit on the total size of request bodies in memory.
const BODIES_BYTES_MAX: u64 = 64 << 20;

struct Shared {
    access: Access,
    intake: Intake,
}

/// An error response's status and message.
struct Refused(StatusCode, String);

type Answer = Result<Response, Refused>;

impl From<Status> for Refused {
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

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let Self(status, message) = self;
        let response = refuse(status, &message);
        if status == StatusCode::SERVICE_UNAVAILABLE { retry_later(response) } else { response }
    }
}

fn invalid(text: impl Into<String>) -> Refused {
    Refused(StatusCode::BAD_REQUEST, text.into())
}

impl Access {
    /// Returns the routes. The gateway authorizes their callers.
    pub(crate) fn routes(&self) -> Router {
        let intake = Intake::new(WRITES_BYTES_MAX as u64, BODIES_BYTES_MAX);
        let wrong_method =
            async || refuse(StatusCode::METHOD_NOT_ALLOWED, "wrong method: use GET, PUT or DELETE");
        let records = get(read_one).put(write).delete(delete).fallback(wrong_method);
        Router::new()
            .route("/features/{group}/records", records)
            .route("/features/{group}/read", post(read))
            .route("/features/{group}/flush", post(flush))
            .with_state(Arc::new(Shared { access: self.clone(), intake }))
    }
}

impl Shared {
    /// Reads and parses a body. The permit reserves the body's share of the memory limit.
    async fn body<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request,
    ) -> Result<(T, OwnedSemaphorePermit), Refused> {
        let (head, body) = request.into_parts();
        let held = self.intake.read(&head.headers, body).await.map_err(|unread| {
            let text = match &unread {
                Unread::TooLarge { max } => {
                    format!("the body is larger than {max} bytes: send fewer records at once")
                }
                Unread::NoRoom => "too many requests are being answered: try again".to_owned(),
                other => other.to_string(),
            };
            Refused(unread.status(), text)
        })?;
        Ok((parse(held.bytes, |json| serde_json::from_slice(json)).await?, held.share))
    }
}

fn ok(json: Vec<u8>) -> Answer {
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], json)
        .into_response())
}

fn check_trust(request: &Request) -> Result<(), Refused> {
    let text = "writing features needs `Authorization: Bearer TOKEN` with the contents of the \
                coordinator's token file (cluster.token_file), or with a key";
    let trusted = request.extensions().get::<Trusted>();
    trusted.map(drop).ok_or_else(|| Refused(StatusCode::UNAUTHORIZED, text.to_owned()))
}

fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Refused> {
    Query::try_from_uri(uri).map(|Query(it)| it).map_err(|error| invalid(error.body_text()))
}

async fn read_one(
    State(shared): State<Arc<Shared>>,
    Path(group): Path<String>,
    uri: Uri,
) -> Answer {
    let wrong = || invalid("expected ?id=ID once, and &feature=NAME for each feature or for none");
    let (mut ids, mut features) = (Vec::new(), Vec::new());
    for (name, value) in query::<Vec<(String, String)>>(&uri)? {
        match name.as_str() {
            "id" => ids.push(value),
            "feature" => features.push(value),
            _ => return Err(wrong()),
        }
    }

    let [id] = <[String; 1]>::try_from(ids).map_err(|_| wrong())?;
    let list = shared.access.ask(&group, GroupRequest::Read { ids: vec![id.clone()], features }).await?;
    match list.as_slice() {
        [b'[', record @ .., b']'] if record != b"null" => ok(record.to_vec()),
        _ => {
            let text = format!("feature group `{group}` has no record {}", json!(id));
            Err(Refused(StatusCode::NOT_FOUND, text))
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Read {
    ids: Vec<Value>,
    #[serde(default)]
    features: Vec<String>,
}

async fn read(
    State(shared): State<Arc<Shared>>,
    Path(group): Path<String>,
    request: Request,
) -> Answer {
    let (Read { ids, features }, _share) = shared.body(request).await?;
    let text = |id: Value| match id {
        Value::String(text) => Ok(text),
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        _ => Err(invalid("an id must be a string or an integer of 64 bits")),
    };
    let ids = ids.into_iter().map(text).collect::<Result<_, _>>()?;

    let list = shared.access.ask(&group, GroupRequest::Read { ids, features }).await?;
    ok([br#"{"records":"#.as_slice(), &list, b"}"].concat())
}

async fn write(
    State(shared): State<Arc<Shared>>,
    Path(group): Path<String>,
    request: Request,
) -> Answer {
    let trust = check_trust(&request);
    // Read the body before refusing, or the caller may see only a closed connection.
    let body = shared.body(request).await;
    let (writes, _share) = trust.and(body)?;
    ok(shared.access.ask(&group, GroupRequest::Write(writes)).await?)
}

async fn delete(
    State(shared): State<Arc<Shared>>,
    Path(group): Path<String>,
    request: Request,
) -> Answer {
    check_trust(&request)?;
    let writes = Writes { delete: vec![query::<Deletion>(request.uri())?], ..Writes::default() };
    ok(shared.access.ask(&group, GroupRequest::Write(writes)).await?)
}

async fn flush(
    State(shared): State<Arc<Shared>>,
    Path(group): Path<String>,
    request: Request,
) -> Answer {
    check_trust(&request)?;
    let mut through = None;
    loop {
        let response = shared.access.ask(&group, GroupRequest::Flush { through }).await?;
        let flushed: Flushed = parse(response, |json| serde_json::from_slice(json)).await?;
        through = flushed.through;
        if through.is_none() {
            return ok(b"{}".to_vec());
        }
    }
}
