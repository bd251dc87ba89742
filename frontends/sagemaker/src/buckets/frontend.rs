//! Routes each S3 request to the service that holds its bucket, and records the outcome in the
//! audit log.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use gateway::RequestId;
use s3s::auth::{S3Auth, SecretKey};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3Result, s3_error};
use store::{BucketBackend, SigningKeys};
use tracing::Instrument;

use super::access::{
    AccessControl, COPY_SOURCE_HEADER, INVALID_KEY_MESSAGE, S3RequestContext, is_for_store,
};
use super::built_in::{self, JumpStartObjects};
use super::forward::S3Proxy;
use super::members::{self, ENCRYPTION_HEADER};
use super::objects::LocalBuckets;
use super::request_config::{self, REQUEST_CONFIG, RequestConfigProvider};
use super::server::UnquotedETag;
use super::settings::SettingsRoute;
use super::store_bucket::StoreBucket;
use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::keys;
use crate::signature::RequestSignature;

/// The entry point for all S3 requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct S3Frontend {
    api: ApiContext,
    /// Serves the buckets if they are local folders.
    folder_service: Option<S3Service>,
    /// Serves the store itself, and proxies the buckets if they are on an S3 server.
    store_service: S3Service,
    built_in_service: S3Service,
}

impl S3Frontend {
    pub(crate) fn new(api: &ApiContext) -> io::Result<Self> {
        let build = |mut service: S3ServiceBuilder| {
            service.set_config(Arc::new(RequestConfigProvider));
            service.set_auth(SecretKeyProvider(api.options.keys.clone()));
            service.set_access(AccessControl);
            service.build()
        };

        let store = api.store().map_err(io::Error::other)?;
        let mut store_service = S3ServiceBuilder::new(StoreBucket(store.clone()));
        let folder_service = match &api.options.buckets {
            BucketBackend::Folder(folder) => {
                let buckets = LocalBuckets::new(folder)?;
                let mut folder_service = S3ServiceBuilder::new(buckets.clone());
                folder_service.set_route(SettingsRoute { buckets, store });
                Some(build(folder_service))
            }
            BucketBackend::Server(store_config) => {
                store_service.set_route(S3Proxy::new(store_config));
                None
            }
        };
        let built_in_service =
            build(S3ServiceBuilder::new(JumpStartObjects(api.options.catalogue.clone())));
        Ok(Self {
            api: api.clone(),
            folder_service,
            store_service: build(store_service),
            built_in_service,
        })
    }

    pub(crate) async fn serve(self, request: Request) -> Response {
        // Run deletions in their own task, so that a deleted bucket's ownership record is removed
        // even if the caller disconnects.
        let result = match request.method() == Method::DELETE {
            true => tokio::spawn(self.dispatch(request).in_current_span())
                .await
                .unwrap_or_else(|it| Err(ApiError::unavailable(&it))),
            false => self.dispatch(request).await,
        };
        result.map_or_else(ApiError::into_response, finalize_response)
    }

    async fn dispatch(self, mut request: Request) -> Result<Response<s3s::Body>> {
        if is_for_s3_control(&request) {
            return Ok(refuse_s3_control());
        }

        let context = Arc::new(S3RequestContext::new(self.api.clone(), request.extensions())?);
        let service = match &self.folder_service {
            _ if is_for_store(request.uri().path()) => &self.store_service,
            _ if built_in::is_built_in_read(request.method(), request.uri()) => {
                &self.built_in_service
            }
            Some(folder_service) => folder_service,
            None if uses_upstream_key(&request) => {
                let message = "S3 is at a different URL here: use the variables from `cluster env`";
                return Err(ApiError::validation(message));
            }
            None => &self.store_service,
        };

        request.extensions_mut().insert(Arc::clone(&context));
        let method = request.method().to_string();
        let (mut head, body) = request.into_parts();
        let has_sent_copy_source = head.headers.contains_key(COPY_SOURCE_HEADER);
        members::copy_url_members(&head.uri, &mut head.headers);
        let config = request_config::config_for(&head.headers, has_sent_copy_source);

        let token = RequestSignature::from_headers(&head.headers)
            .and_then(|it| it.token_for_s3(&self.api.options.keys, &head));
        let request = Request::from_parts(head, body).map(s3s::Body::http_body_unsync);
        let response =
            TOKEN.scope(token, REQUEST_CONFIG.scope(config, service.call(request))).await;
        let mut response = response.map_err(|error| ApiError::validation(format!("{error:?}")))?;

        match response.status() {
            StatusCode::FORBIDDEN => context.record_rejection(&method),
            status if status.is_success() => context.record_success().await?,
            _ => {}
        }

        if response.status().is_success()
            && context.writes_object()
            && self.api.options.is_encrypted_at_rest()
        {
            response.headers_mut().insert(ENCRYPTION_HEADER, HeaderValue::from_static("AES256"));
        }
        Ok(response)
    }
}

/// Returns whether the request is for S3 Control, whose signatures name the service `s3` too.
fn is_for_s3_control(request: &Request) -> bool {
    request.uri().path().starts_with("/v20180820/")
        && request.headers().contains_key("x-amz-account-id")
}

/// Builds the error after which Terraform uses S3's own operations for the tags of a bucket.
fn refuse_s3_control() -> Response<s3s::Body> {
    let xml = "<ErrorResponse><Error><Code>MethodNotAllowed</Code><Message>S3 Control is not available \
               here: use GetBucketTagging and PutBucketTagging</Message></Error></ErrorResponse>";
    let mut response = Response::new(xml.to_owned().into());
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response
}

/// Returns whether the request is signed with a key for the backing S3 server rather than for the
/// cluster.
fn uses_upstream_key(request: &Request) -> bool {
    RequestSignature::from_headers(request.headers())
        .is_some_and(|signature| !signature.has_cluster_key())
}

/// Adds the request id that clients show with errors, and patches the XML body where needed.
fn finalize_response(response: Response<s3s::Body>) -> Response {
    let (mut head, mut body) = response.into_parts();
    let id = RequestId::current().map(|id| id.to_string()).unwrap_or_default();

    let replacements = match head.extensions.get::<UnquotedETag>() {
        Some(_) => {
            Some(vec![("<ETag>\"", "<ETag>".to_owned()), ("\"</ETag>", "</ETag>".to_owned())])
        }
        None if head.status.is_success() => None,
        None => Some(vec![
            // s3s gives this error no message.
            (
                "NotMatch</Code></Error>",
                format!("NotMatch</Code><Message>{INVALID_KEY_MESSAGE}</Message></Error>"),
            ),
            ("</Error>", format!("<RequestId>{id}</RequestId></Error>")),
        ]),
    };

    if let (Some(replacements), Some(xml)) = (replacements, body.bytes()) {
        let xml = String::from_utf8_lossy(&xml).into_owned();
        body = replacements.iter().fold(xml, |xml, (old, new)| xml.replace(old, new)).into();
        head.headers.remove(header::CONTENT_LENGTH);
    }

    if let Ok(id) = id.parse() {
        head.headers.insert("x-amz-request-id", id);
    }
    Response::from_parts(head, Body::new(body))
}

/// Derives users' secret keys from the cluster's signing keys.
struct SecretKeyProvider(SigningKeys);

tokio::task_local! {
    /// The cluster token behind the current request's signature, if its access key only names a
    /// user. Such a key's secret is derived from a token. Two tokens can be valid at once, but s3s
    /// checks only one secret, so the matching token is determined beforehand.
    static TOKEN: Option<api::Secret>;
}

#[async_trait::async_trait]
impl S3Auth for SecretKeyProvider {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let token = || {
            TOKEN.try_with(Clone::clone).ok().flatten().unwrap_or_else(|| self.0.current_token())
        };
        let name_only_secret = || {
            keys::user_from_access_key(access_key).map(|_| keys::secret_key(&token(), access_key))
        };
        let secret = self.0.credential(access_key).map(|it| it.secret).or_else(name_only_secret);
        secret.map(|secret| secret.reveal().into()).ok_or_else(|| s3_error!(InvalidAccessKeyId))
    }
}
