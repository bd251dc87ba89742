//! Passes a request for S3 to the server that has its bucket, and notes its outcome in the audit log.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use gateway::RequestId;
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3Result, s3_error};
use store::{Buckets, SigningKeys};
use tracing::Instrument;

use super::access::{Access, Visit, WRONG_KEY, XML_BYTES_MAX, is_for_store};
use super::built_in::{self, BuiltIn};
use super::forward::Forward;
use super::objects::Objects;
use super::server::Unquoted;
use super::stored::Stored;
use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::keys;
use crate::signature::Scope;

/// All of S3; cheap to clone.
#[derive(Clone)]
pub(crate) struct S3Front {
    api: Api,
    /// The buckets, if they are folders.
    folders: Option<S3Service>,
    /// The store itself, and the buckets if they are on a server.
    others: S3Service,
    built_in: S3Service,
}

impl S3Front {
    pub(crate) fn new(api: &Api) -> io::Result<Self> {
        let build = |mut service: S3ServiceBuilder| {
            let mut config = S3Config::default();
            config.xml_max_body_size = XML_BYTES_MAX;
            service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
            service.set_auth(Keys(api.options.keys.clone()));
            service.set_access(Access);
            service.build()
        };
        let store = api.store().map_err(io::Error::other)?;
        let mut others = S3ServiceBuilder::new(Stored(store));
        let folders = match &api.options.buckets {
            Buckets::Folder(folder) => Some(build(S3ServiceBuilder::new(Objects::new(folder)?))),
            Buckets::Server(section) => {
                others.set_route(Forward::new(section));
                None
            }
        };
        let built_in = build(S3ServiceBuilder::new(BuiltIn(api.options.catalogue.clone())));
        Ok(Self { api: api.clone(), folders, others: build(others), built_in })
    }

    pub(crate) async fn serve(self, request: Request) -> Response {
        // A deleted bucket must lose its owner even if the caller does not wait.
        let answered = match request.method() == Method::DELETE {
            true => tokio::spawn(self.answer(request).in_current_span())
                .await
                .unwrap_or_else(|it| Err(ApiError::unavailable(&it))),
            false => self.answer(request).await,
        };
        answered.map_or_else(ApiError::into_response, finish)
    }

    async fn answer(self, mut request: Request) -> Result<Response<s3s::Body>> {
        let visit = Arc::new(Visit::new(self.api.clone(), request.extensions())?);
        let service = match &self.folders {
            _ if is_for_store(request.uri().path()) => &self.others,
            _ if built_in::is_asked(request.method(), request.uri()) => &self.built_in,
            Some(folders) => folders,
            None if has_old_key(&request) => {
                let text = "S3 is at another address here: use the variables of `cluster env`";
                return Err(ApiError::validation(text));
            }
            None => &self.others,
        };
        request.extensions_mut().insert(Arc::clone(&visit));
        let what = request.method().to_string();
        let (head, body) = request.into_parts();
        let token =
            Scope::of(&head.headers).and_then(|it| it.token_for_s3(&self.api.options.keys, &head));
        let request = Request::from_parts(head, body).map(s3s::Body::http_body_unsync);
        let answer = TOKEN.scope(token, service.call(request)).await;
        let answer = answer.map_err(|error| ApiError::validation(format!("{error:?}")))?;
        match answer.status() {
            StatusCode::FORBIDDEN => visit.refused(&what),
            status if status.is_success() => visit.succeeded().await?,
            _ => {}
        }
        Ok(answer)
    }
}

/// Whether it is signed with a key that reaches the S3 server itself.
fn has_old_key(request: &Request) -> bool {
    Scope::of(request.headers()).is_some_and(|scope| !scope.is_of_cluster())
}

/// Gives an answer the id that clients show with errors.
fn finish(answer: Response<s3s::Body>) -> Response {
    let (mut head, mut body) = answer.into_parts();
    let id = RequestId::current().map(|id| id.to_string()).unwrap_or_default();
    let change = match head.extensions.get::<Unquoted>() {
        Some(_) => {
            Some(vec![("<ETag>\"", "<ETag>".to_owned()), ("\"</ETag>", "</ETag>".to_owned())])
        }
        None if head.status.is_success() => None,
        None => Some(vec![
            // s3s gives this error no message.
            (
                "NotMatch</Code></Error>",
                format!("NotMatch</Code><Message>{WRONG_KEY}</Message></Error>"),
            ),
            ("</Error>", format!("<RequestId>{id}</RequestId></Error>")),
        ]),
    };
    if let (Some(change), Some(xml)) = (change, body.bytes()) {
        let xml = String::from_utf8_lossy(&xml).into_owned();
        body = change.iter().fold(xml, |xml, (old, new)| xml.replace(old, new)).into();
        head.headers.remove(header::CONTENT_LENGTH);
    }
    if let Ok(id) = id.parse() {
        head.headers.insert("x-amz-request-id", id);
    }
    Response::from_parts(head, Body::new(body))
}

/// The secret keys of the users, which follow from the cluster's.
struct Keys(SigningKeys);

tokio::task_local! {
    /// The token with which a key that only names a user was made, while two are accepted. s3s asks for one secret.
    static TOKEN: Option<api::Secret>;
}

#[async_trait::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let token =
            || TOKEN.try_with(Clone::clone).ok().flatten().unwrap_or_else(|| self.0.token());
        let old = || keys::user_of(access_key).map(|_| keys::secret_key(&token(), access_key));
        let secret = self.0.credential(access_key).map(|it| it.secret).or_else(old);
        secret.map(|secret| secret.reveal().into()).ok_or_else(|| s3_error!(InvalidAccessKeyId))
    }
}
