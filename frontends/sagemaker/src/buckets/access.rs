//! Authorizes S3 requests. A bucket belongs to the project that created it. The "store" is the
//! cluster's own object store, which is exposed as a special bucket.

use std::fs;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use api::caller::{AuthMethod, Caller, Frontend, Role};
use api::records::{DEFAULT_PROJECT, project_folder};
use axum::http::{Extensions, HeaderMap, StatusCode, Uri};
use coordinator_core::Records;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Bucket, claim_bucket_request, is_open_to_default_project};
use coordinator_core::permissions::{AccessRequest, Permissions, is_built_in};
use gate::{AccessError, AccessGate, AuthorizedRequest};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::Credentials;
use s3s::dto::{CopySource, DeleteObjectsInput, PutObjectInput};
use s3s::{S3Error, S3ErrorCode, S3Request, S3Result, s3_error};
use store::buckets::{buckets_root_for, default_uri, internal_key};
use store::{BucketBackend, Credential, STORE_BUCKET, Store};

use super::conversions::store_to_s3_error;
use super::objects::io_to_s3_error;
use super::{layout, members, settings, split_uri};
use crate::context::{ApiContext, ApiOptions};
use crate::error::Result;
use crate::{jumpstart, keys};

/// The reason for rejecting a request whose caller could not be identified.
pub(super) const INVALID_KEY_MESSAGE: &str = "the access key or the signature is wrong";
/// The largest XML request body. A list of 10,000 parts with checksums is about half this size.
pub(super) const MAX_XML_BYTES: usize = 4 << 20;
pub(super) const COPY_SOURCE_HEADER: &str = "x-amz-copy-source";
/// Operations that make no visible change.
const STAGING_OPERATIONS: [&str; 4] =
    ["AbortMultipartUpload", "CreateMultipartUpload", "UploadPart", "UploadPartCopy"];
const WRITING_OPERATIONS: [&str; 4] =
    ["CompleteMultipartUpload", "CopyObject", "PostObject", "PutObject"];

/// The operation and target to authorize. `bucket` and `key` are empty if the request names none.
#[derive(Clone, Copy)]
pub(super) struct BucketAccessRequest<'a> {
    pub(super) operation: &'a str,
    pub(super) bucket: &'a str,
    pub(super) key: &'a str,
    pub(super) uri: &'a Uri,
    pub(super) headers: &'a HeaderMap,
}

struct AccessGrant {
    authorization: AuthorizedRequest,
    operation: String,
    bucket: String,
    key: String,
}

/// A request extension that holds the authorization decision.
pub(super) struct S3RequestContext {
    api: ApiContext,
    gate: AccessGate,
    address: Option<IpAddr>,
    /// Unset until the signature has been checked. `None` if the request was then rejected.
    decision: OnceLock<Option<AccessGrant>>,
}

fn is_read_only(operation: &str) -> bool {
    ["Get", "Head", "List"].iter().any(|verb| operation.starts_with(verb))
}

/// Converts a rejection to an S3 error.
pub(super) fn to_s3_error(AccessError { status, message }: AccessError) -> S3Error {
    let code = match status {
        StatusCode::TOO_MANY_REQUESTS => S3ErrorCode::SlowDown,
        StatusCode::SERVICE_UNAVAILABLE => S3ErrorCode::ServiceUnavailable,
        StatusCode::NOT_FOUND => S3ErrorCode::NoSuchKey,
        _ => S3ErrorCode::AccessDenied,
    };
    S3Error::with_message(code, message)
}

/// Authorizes reading all objects whose URI starts with `uri`.
pub(crate) async fn authorize_read(
    authorization: &AuthorizedRequest,
    store_uri: &str,
    uri: &str,
) -> Result<(), AccessError> {
    let rule = |permissions: &Permissions, records: &Records| match internal_key(store_uri, uri) {
        _ if is_built_in(uri) => Ok(permissions.authorize(records, AccessRequest::AnyUser)?),
        Some(key) => layout::authorize_prefix_read(permissions, records, key),
        None => Ok(permissions.authorize(records, AccessRequest::Uri(Role::Viewer, uri))?),
    };
    authorization.authorize_with(uri, rule).await
}

impl BucketAccessRequest<'_> {
    /// Returns the bucket from which a copy reads.
    pub(super) fn copy_source_bucket(&self) -> Option<String> {
        let source = self.headers.get(COPY_SOURCE_HEADER)?.to_str().ok()?;
        match CopySource::parse(source).ok()? {
            CopySource::Bucket { bucket, .. } => Some(bucket.into()),
            _ => None,
        }
    }

    /// Returns the object key, or a listing's key prefix.
    fn key_or_prefix(&self) -> String {
        if !self.key.is_empty() || !self.operation.starts_with("List") {
            return self.key.to_owned();
        }

        let query = form_urlencoded::parse(self.uri.query().unwrap_or_default().as_bytes());
        let mut prefixes = query.filter(|(name, _)| name == "prefix");
        // With duplicate `prefix` parameters, servers disagree on which applies, so assume no
        // prefix.
        match (prefixes.next(), prefixes.next()) {
            (Some((_, prefix)), None) => prefix.into_owned(),
            _ => String::new(),
        }
    }
}

impl S3RequestContext {
    pub(super) fn new(api: ApiContext, extensions: &Extensions) -> Result<Self, AccessError> {
        let (gate, address) = (AccessGate::from_extensions(extensions)?, gate::peer_ip(extensions));
        Ok(Self { api, gate, address, decision: OnceLock::new() })
    }

    pub(super) fn from_extensions(extensions: &Extensions) -> S3Result<Arc<Self>> {
        extensions.get::<Arc<Self>>().cloned().ok_or_else(|| s3_error!(AccessDenied))
    }

    pub(super) fn options(&self) -> &ApiOptions {
        &self.api.options
    }

    pub(super) fn store(&self) -> S3Result<Store> {
        self.api.store().map_err(store_to_s3_error)
    }

    /// Refuses or reports the request's members that have no effect.
    fn check_members(&self, access: BucketAccessRequest<'_>) -> S3Result<()> {
        let is_own_bucket = |bucket: &str| {
            bucket == self.shared_bucket()
                || self.gate.records().get_live(Bucket::NAME, bucket).is_some()
        };
        members::check(&self.api.options, access, is_own_bucket)
    }

    /// Returns the request's authorization, or `AccessDenied` if it was not granted.
    pub(super) fn authorization(&self) -> S3Result<&AuthorizedRequest> {
        let grant = self.decision.get().and_then(Option::as_ref);
        grant.map(|grant| &grant.authorization).ok_or_else(|| s3_error!(AccessDenied))
    }

    /// Returns the default URI prefix for a project's files.
    fn project_files_uri(&self, project: &str) -> String {
        default_uri(&self.api.options.store.uri, &project_folder(project, ""))
    }

    /// Returns the bucket in which every project has a folder.
    pub(super) fn shared_bucket(&self) -> String {
        split_uri(&self.project_files_uri(DEFAULT_PROJECT)).unwrap_or_default().0.to_owned()
    }

    /// Returns whether `ListBuckets` shows this bucket to the caller.
    pub(super) fn can_see_bucket(&self, records: &Records, bucket: &str) -> bool {
        let uri = format!("s3://{bucket}/");
        let may_read = |authorization: &AuthorizedRequest| {
            authorization
                .permissions()
                .authorize(records, AccessRequest::Uri(Role::Viewer, &uri))
                .is_ok()
        };
        self.authorization().is_ok_and(may_read) || bucket == self.shared_bucket()
    }

    /// Authorizes a request and records the decision. Any signature has already been verified.
    pub(super) async fn check(
        &self,
        credentials: Option<&Credentials>,
        access: BucketAccessRequest<'_>,
    ) -> S3Result<()> {
        let result = self.authorize(credentials, access).await;
        let [operation, bucket, key] =
            [access.operation, access.bucket, access.key].map(str::to_owned);
        let grant = result.as_ref().ok().map(|authorization| AccessGrant {
            authorization: authorization.clone(),
            operation,
            bucket,
            key,
        });
        let _ = self.decision.set(grant);
        result.map(drop)
    }

    async fn authorize(
        &self,
        credentials: Option<&Credentials>,
        access: BucketAccessRequest<'_>,
    ) -> S3Result<AuthorizedRequest> {
        let Some(Credentials { access_key, .. }) = credentials else {
            return Err(to_s3_error(self.gate.reject_unauthenticated(
                &self.anonymous_caller(),
                access.operation,
                "Signature is required",
            )));
        };

        let caller = match Credential::derive(&self.api.options.keys.current_key(), access_key) {
            Some(credential) => credential.caller(),
            None => {
                Caller::from_user_name(&keys::user_from_access_key(access_key).unwrap_or_default())
            }
        };
        let authorization = self
            .gate
            .admit(caller.with_source(Frontend::S3, self.address), access.operation)
            .await
            .map_err(to_s3_error)?;

        let is_for_store = is_for_store(access.uri.path());
        if authorization.caller().auth_method == AuthMethod::Named && is_for_store {
            return Err(to_s3_error(
                authorization.reject("", "this needs a key: get one with `cluster key create`"),
            ));
        }

        // This comes first, because authorizing `CreateBucket` can create the bucket. A caller who
        // lacks the role is still told that, instead of what is wrong with the request.
        if let Err(refusal) = self.check_members(access) {
            let role_check = if is_for_store {
                layout::authorize(&authorization, access.operation, &access.key_or_prefix()).await
            } else if access.operation == "CreateBucket" {
                authorization.require_write_access().await
            } else {
                self.authorize_operation(&authorization, access).await
            };
            role_check.map_err(to_s3_error)?;
            return Err(refusal);
        }

        // `buckets_root_for` creates the shared bucket's folder as a side effect. When a default
        // key prefix is configured, the SageMaker SDK fails on a missing bucket instead of creating
        // it.
        if authorization.caller().auth_method != AuthMethod::Named
            && access.bucket == self.shared_bucket()
        {
            buckets_root_for(&self.project_files_uri(DEFAULT_PROJECT), &self.api.options.store);
        }
        if authorization.permissions().are_roles_strict
            && self.targets_unclaimed_cohort_bucket(&authorization, access)
        {
            return Err(self.reject_cohort_bucket(&authorization, access));
        }

        if is_for_store {
            layout::authorize(&authorization, access.operation, &access.key_or_prefix())
                .await
                .map_err(to_s3_error)?;
        } else if !self.create_project_bucket(&authorization, access).await? {
            self.authorize_operation(&authorization, access).await.map_err(|mut rejection| {
                let project = authorization.permissions().project();
                if access.bucket == self.shared_bucket() && project != DEFAULT_PROJECT {
                    rejection.message +=
                        &format!("; project `{project}` has {}", self.project_files_uri(project));
                }
                to_s3_error(rejection)
            })?;
        }
        Ok(authorization)
    }

    /// Returns whether a request targets the bucket `cohort` although the store is on S3 and nobody
    /// has claimed that bucket. Scripts written for a folder store use this name. Some servers
    /// would create the bucket, and on AWS it may belong to a stranger.
    pub(super) fn targets_unclaimed_cohort_bucket(
        &self,
        authorization: &AuthorizedRequest,
        access: BucketAccessRequest<'_>,
    ) -> bool {
        let Permissions { is_administrator, are_roles_on, .. } = *authorization.permissions();
        let is_intentional =
            !are_roles_on || is_read_only(access.operation) || access.operation == "CreateBucket";
        access.bucket == "cohort"
            && access.bucket != self.shared_bucket()
            && !(is_administrator && is_intentional)
            && authorization.records().get_live(Bucket::NAME, access.bucket).is_none()
    }

    /// Builds the rejection for a request to the unclaimed `cohort` bucket.
    pub(super) fn reject_cohort_bucket(
        &self,
        authorization: &AuthorizedRequest,
        access: BucketAccessRequest<'_>,
    ) -> S3Error {
        let files_uri = self.project_files_uri(authorization.permissions().project());
        let message = format!("a store in S3 has no bucket `cohort`: use {files_uri}");
        to_s3_error(authorization.reject(&format!("s3://cohort/{}", access.key), message))
    }

    async fn authorize_operation(
        &self,
        authorization: &AuthorizedRequest,
        access: BucketAccessRequest<'_>,
    ) -> Result<(), AccessError> {
        let BucketAccessRequest { operation, bucket, key, headers, .. } = access;
        let store_uri = &self.api.options.store.uri;
        let uri = format!("s3://{bucket}/{}", access.key_or_prefix());

        for source in headers.get_all(COPY_SOURCE_HEADER) {
            match CopySource::parse(source.to_str().unwrap_or_default()) {
                Ok(CopySource::Bucket { bucket, key, .. }) => {
                    authorize_read(authorization, store_uri, &format!("s3://{bucket}/{key}"))
                        .await?;
                }
                _ => authorization.authorize(AccessRequest::Administer).await?,
            }
        }

        let is_shared_bucket = bucket == self.shared_bucket();
        let (is_folder_backend, is_missing_bucket) = match &self.api.options.buckets {
            BucketBackend::Folder(root) => (true, key.is_empty() && !root.join(bucket).exists()),
            BucketBackend::Server(_) => (false, false),
        };

        match operation {
            "ListBuckets" => authorization.authorize(AccessRequest::AnyUser).await,
            // Clients probe a bucket before they create it.
            "HeadBucket" | "GetBucketLocation" | "GetBucketVersioning"
                if is_shared_bucket || is_missing_bucket =>
            {
                authorization.authorize(AccessRequest::AnyUser).await
            }
            "CreateBucket" if is_shared_bucket => authorization.require_write_access().await,
            "GetObject" | "HeadObject" if jumpstart::is_virtual_object(&uri) => {
                authorization.authorize(AccessRequest::AnyUser).await
            }
            _ if is_read_only(operation) => authorize_read(authorization, store_uri, &uri).await,
            // The keys are in the body, and `AccessControl` checks each one.
            "PostObject" | "DeleteObjects" if is_folder_backend => {
                authorization.require_write_access().await
            }
            // With an S3 backend, `authorize_delete` checks each key.
            "DeleteObjects" if is_shared_bucket => authorization.require_write_access().await,
            _ if !is_folder_backend
                && is_shared_bucket
                && (key.is_empty() || internal_key(store_uri, &uri).is_some()) =>
            {
                let message = "this bucket holds the cluster's store: only individual objects among the files of projects can be changed";
                Err(authorization.reject(&uri, message))
            }
            _ => authorization.authorize(AccessRequest::Uri(Role::Member, &uri)).await,
        }
    }

    /// Authorizes one key of a `DeleteObjects` request that has passed the initial check.
    pub(super) async fn authorize_delete(
        &self,
        access: BucketAccessRequest<'_>,
        key: &str,
    ) -> S3Result<()> {
        let access = BucketAccessRequest { operation: "DeleteObject", key, ..access };
        self.authorize_operation(self.authorization()?, access).await.map_err(to_s3_error)
    }

    /// For `CreateBucket`, creates a bucket owned by the caller's project, and returns whether it
    /// did. The default project needs no ownership record for a bucket that is open to it.
    async fn create_project_bucket(
        &self,
        authorization: &AuthorizedRequest,
        access: BucketAccessRequest<'_>,
    ) -> S3Result<bool> {
        let (BucketBackend::Folder(root), "CreateBucket") =
            (&self.api.options.buckets, access.operation)
        else {
            return Ok(false);
        };

        let folder = root.join(access.bucket);
        let project = authorization.permissions().project();
        let has_owner = authorization.records().get_live(Bucket::NAME, access.bucket).is_some();
        if (project == DEFAULT_PROJECT
            && is_open_to_default_project(&authorization.records(), access.bucket))
            || has_owner
            || folder.exists()
            || access.bucket == self.shared_bucket()
        {
            return Ok(false);
        }

        authorization
            .authorize(AccessRequest::InProject(Role::Member, project))
            .await
            .map_err(to_s3_error)?;
        // Create the folder before the ownership record. A bucket without a local folder is looked
        // up on AWS, so the record alone would let the project's jobs read the AWS bucket of that
        // name.
        fs::create_dir(&folder).map_err(io_to_s3_error)?;
        let client = self.api.client.as_caller(authorization.caller().clone());
        match client.apply_request::<Bucket>(claim_bucket_request(access.bucket)).await {
            Ok(_) => Ok(true),
            Err(error) => {
                let _ = fs::remove_dir(&folder);
                let message = format!("cannot assign the bucket to project `{project}`: {error}");
                Err(match error {
                    client::ClientError::Conflict(_) => s3_error!(BucketAlreadyExists, "{message}"),
                    _ => s3_error!(ServiceUnavailable, "{message}"),
                })
            }
        }
    }

    fn anonymous_caller(&self) -> Caller {
        Caller::default().with_source(Frontend::S3, self.address)
    }

    /// Audits a rejection that happened before the authorization check, such as a bad signature.
    pub(super) fn record_rejection(&self, action: &str) {
        if self.decision.get().is_none() {
            self.gate.reject_unauthenticated(&self.anonymous_caller(), action, INVALID_KEY_MESSAGE);
        }
    }

    /// Returns whether the request was granted, and uploads or copies an object.
    pub(super) fn writes_object(&self) -> bool {
        let grant = self.decision.get().and_then(Option::as_ref);
        grant.is_some_and(|grant| WRITING_OPERATIONS.contains(&grant.operation.as_str()))
    }

    /// Audits a successful change, and removes a deleted bucket's settings and ownership record.
    pub(super) async fn record_success(&self) -> Result<()> {
        let Some(Some(AccessGrant { authorization, operation, bucket, key })) = self.decision.get()
        else {
            return Ok(());
        };
        if is_read_only(operation) || STAGING_OPERATIONS.contains(&operation.as_str()) {
            return Ok(());
        }

        match bucket == STORE_BUCKET {
            // Count writes per prefix, because one uploaded folder has thousands of hash-named
            // files.
            true => authorization
                .audit_frequent_change(&Vec::from_iter(key.split('/').take(2)).join("/")),
            false => authorization.audit_change(&format!("s3://{bucket}/{key}")),
        }

        if operation == "DeleteBucket"
            && let Err(error) = settings::delete_all(&self.api.store()?, bucket).await
        {
            tracing::warn!(bucket, %error, "cannot delete the settings of a deleted bucket");
        }

        let has_owner = || authorization.records().get_live(Bucket::NAME, bucket).is_some();
        if let BucketBackend::Folder(root) = &self.api.options.buckets
            && operation == "DeleteBucket"
            && has_owner()
        {
            let client = self.api.client.as_caller(authorization.caller().clone());
            if let Err(error) = client.delete(Bucket::NAME, bucket).await {
                // Restore the folder, so that no ownership record exists without one.
                fs::create_dir_all(root.join(bucket))?;
                return Err(error.into());
            }
        }
        Ok(())
    }
}

/// The access control hooks that `s3s` calls.
pub(super) struct AccessControl;

async fn authorize_write(extensions: &Extensions, bucket: &str, key: &str) -> S3Result<()> {
    let context = S3RequestContext::from_extensions(extensions)?;
    let uri = format!("s3://{bucket}/{key}");
    context
        .authorization()?
        .authorize(AccessRequest::Uri(Role::Member, &uri))
        .await
        .map_err(to_s3_error)
}

#[async_trait::async_trait]
impl S3Access for AccessControl {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        let context = S3RequestContext::from_extensions(cx.extensions_mut())?;
        let access = BucketAccessRequest {
            operation: cx.s3_op().name(),
            bucket: cx.s3_path().get_bucket_name().unwrap_or_default(),
            key: cx.s3_path().get_object_key().unwrap_or_default(),
            uri: cx.uri(),
            headers: cx.headers(),
        };

        let length = access.headers.get("content-length").and_then(|it| it.to_str().ok());
        // Reject oversized XML here, because s3s would respond with an internal error, which
        // clients retry.
        if matches!(access.operation, "DeleteObjects" | "CompleteMultipartUpload")
            && length.and_then(|it| it.parse::<usize>().ok()) > Some(MAX_XML_BYTES)
        {
            return Err(s3_error!(
                MaxMessageLengthExceeded,
                "the request has more than {MAX_XML_BYTES} bytes of XML: specify fewer keys or parts"
            ));
        }

        context.check(cx.credentials(), access).await
    }

    /// Checks the key and the members of a `PostObject` request, which are in the form body.
    async fn put_object(&self, request: &mut S3Request<PutObjectInput>) -> S3Result<()> {
        if request.method != axum::http::Method::POST {
            return Ok(());
        }
        authorize_write(&request.extensions, &request.input.bucket, &request.input.key).await?;

        // The request's own headers describe the form, not the object.
        request.headers = members::form_members(&request.input);
        S3RequestContext::from_extensions(&request.extensions)?.check_members(BucketAccessRequest {
            operation: "PutObject",
            bucket: &request.input.bucket,
            key: &request.input.key,
            uri: &request.uri,
            headers: &request.headers,
        })
    }

    async fn delete_objects(&self, request: &mut S3Request<DeleteObjectsInput>) -> S3Result<()> {
        for object in &request.input.delete.objects {
            authorize_write(&request.extensions, &request.input.bucket, &object.key).await?;
        }
        Ok(())
    }
}

/// Returns whether a path targets the bucket of the store itself.
pub(super) fn is_for_store(path: &str) -> bool {
    path.split('/').nth(1) == Some(STORE_BUCKET)
}

/// Returns whether the bucket's name and the key are valid. `s3s` checks this only for requests that
/// no custom route takes, so a route must leave the others to it.
pub(super) fn is_valid_s3_path(path: &str) -> bool {
    let path = percent_encoding::percent_decode_str(path).decode_utf8();
    path.is_ok_and(|path| s3s::path::parse_path_style(&path).is_ok())
}
