//! The rights that requests for S3 need. A bucket belongs to the project that has created it.

use std::fs;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use api::caller::{Caller, Front, Proof, Role};
use api::records::{DEFAULT_PROJECT, place};
use axum::http::{Extensions, HeaderMap, StatusCode, Uri};
use coordinator_core::Records;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Bucket, claim, is_open};
use coordinator_core::rights::{Action, Rights, is_built_in};
use gate::{Gate, Pass, Refused};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::Credentials;
use s3s::dto::{CopySource, DeleteObjectsInput, PutObjectInput};
use s3s::{S3Error, S3ErrorCode, S3Request, S3Result, s3_error};
use store::buckets::{default_uri, folder_of, in_store};
use store::{Buckets, Credential, STORE_BUCKET};

use super::objects::failed;
use super::{layout, split};
use crate::context::Api;
use crate::error::Result;
use crate::{jumpstart, keys};

/// Why a request is refused before its caller is known.
pub(super) const WRONG_KEY: &str = "the access key or the signature is wrong";
/// Largest request in XML. A list of 10,000 parts with checksums has about half of it.
pub(super) const XML_BYTES_MAX: usize = 4 << 20;
pub(super) const COPY_SOURCE: &str = "x-amz-copy-source";
/// Operations after which nobody sees a change.
const PREPARATIONS: [&str; 4] =
    ["AbortMultipartUpload", "CreateMultipartUpload", "UploadPart", "UploadPartCopy"];

/// What a request wants. `bucket` and `key` are empty if it names none.
#[derive(Clone, Copy)]
pub(super) struct Asked<'a> {
    pub(super) operation: &'a str,
    pub(super) bucket: &'a str,
    pub(super) key: &'a str,
    pub(super) uri: &'a Uri,
    pub(super) headers: &'a HeaderMap,
}

struct Allowed {
    pass: Pass,
    operation: String,
    bucket: String,
    key: String,
}

/// An extension of a request: what has been decided about it.
pub(super) struct Visit {
    api: Api,
    gate: Gate,
    address: Option<IpAddr>,
    /// Empty until its signature is checked; `None` if it was refused then.
    decided: OnceLock<Option<Allowed>>,
}

fn only_reads(operation: &str) -> bool {
    ["Get", "Head", "List"].iter().any(|verb| operation.starts_with(verb))
}

/// A refusal as S3's clients read it.
pub(super) fn denied(Refused { status, message }: Refused) -> S3Error {
    let code = match status {
        StatusCode::TOO_MANY_REQUESTS => S3ErrorCode::SlowDown,
        StatusCode::SERVICE_UNAVAILABLE => S3ErrorCode::ServiceUnavailable,
        StatusCode::NOT_FOUND => S3ErrorCode::NoSuchKey,
        _ => S3ErrorCode::AccessDenied,
    };
    S3Error::with_message(code, message)
}

/// Decides about reading the objects that begin with an address.
pub(crate) async fn allow_reading(pass: &Pass, store_uri: &str, uri: &str) -> Result<(), Refused> {
    let rule = |rights: &Rights, records: &Records| match in_store(store_uri, uri) {
        _ if is_built_in(uri) => Ok(rights.allow(records, Action::Enter)?),
        Some(key) => layout::allow_prefix(rights, records, key),
        None => Ok(rights.allow(records, Action::Address(Role::Viewer, uri))?),
    };
    pass.decide(uri, rule).await
}

impl Asked<'_> {
    /// The key, or how all keys of a listing begin.
    fn prefix(&self) -> String {
        if !self.key.is_empty() || !self.operation.starts_with("List") {
            return self.key.to_owned();
        }
        let query = form_urlencoded::parse(self.uri.query().unwrap_or_default().as_bytes());
        let mut prefixes = query.filter(|(name, _)| name == "prefix");
        // Servers differ in which of two they take.
        match (prefixes.next(), prefixes.next()) {
            (Some((_, prefix)), None) => prefix.into_owned(),
            _ => String::new(),
        }
    }
}

impl Visit {
    pub(super) fn new(api: Api, extensions: &Extensions) -> Result<Self, Refused> {
        let (gate, address) = (Gate::of(extensions)?, gate::address(extensions));
        Ok(Self { api, gate, address, decided: OnceLock::new() })
    }

    pub(super) fn of(extensions: &Extensions) -> S3Result<Arc<Self>> {
        extensions.get::<Arc<Self>>().cloned().ok_or_else(|| s3_error!(AccessDenied))
    }

    /// The pass of a request that is allowed.
    pub(super) fn pass(&self) -> S3Result<&Pass> {
        let allowed = self.decided.get().and_then(Option::as_ref);
        allowed.map(|allowed| &allowed.pass).ok_or_else(|| s3_error!(AccessDenied))
    }

    /// The address of the files for which a project names no place.
    fn files(&self, project: &str) -> String {
        default_uri(&self.api.options.store.uri, &place(project, ""))
    }

    /// The bucket in which every project has a folder.
    pub(super) fn shared_bucket(&self) -> String {
        split(&self.files(DEFAULT_PROJECT)).unwrap_or_default().0.to_owned()
    }

    /// Whether a list of buckets shows this one.
    pub(super) fn sees(&self, records: &Records, bucket: &str) -> bool {
        let uri = format!("s3://{bucket}/");
        let may_read =
            |pass: &Pass| pass.rights().allow(records, Action::Address(Role::Viewer, &uri)).is_ok();
        self.pass().is_ok_and(may_read) || bucket == self.shared_bucket()
    }

    /// Decides about a request whose signature, if it has one, is right.
    pub(super) async fn check(
        &self,
        credentials: Option<&Credentials>,
        asked: Asked<'_>,
    ) -> S3Result<()> {
        let checked = self.decide(credentials, asked).await;
        let [operation, bucket, key] =
            [asked.operation, asked.bucket, asked.key].map(str::to_owned);
        let allowed = checked.as_ref().ok().map(|pass| Allowed {
            pass: pass.clone(),
            operation,
            bucket,
            key,
        });
        let _ = self.decided.set(allowed);
        checked.map(drop)
    }

    async fn decide(&self, credentials: Option<&Credentials>, asked: Asked<'_>) -> S3Result<Pass> {
        let Some(Credentials { access_key, .. }) = credentials else {
            return Err(denied(self.gate.refuse(
                &self.unknown(),
                asked.operation,
                "Signature is required",
            )));
        };
        let caller = match Credential::of(&self.api.options.keys.current(), access_key) {
            Some(credential) => credential.caller(),
            None => Caller::named(&keys::user_of(access_key).unwrap_or_default()),
        };
        let pass = self
            .gate
            .admit(caller.at(Front::S3, self.address), asked.operation)
            .await
            .map_err(denied)?;
        let is_for_store = is_for_store(asked.uri.path());
        if pass.caller().proof == Proof::Named && is_for_store {
            return Err(denied(
                pass.refuse("", "this needs a key: get one with `cluster key create`"),
            ));
        }
        // With a default prefix, SageMaker's SDK fails on a bucket that is missing instead of creating it.
        if pass.caller().proof != Proof::Named && asked.bucket == self.shared_bucket() {
            folder_of(&self.files(DEFAULT_PROJECT), &self.api.options.store);
        }
        if pass.rights().are_roles_strict && self.is_beside_store(&pass, asked) {
            return Err(self.refuse_beside_store(&pass, asked));
        }
        if is_for_store {
            layout::allow(&pass, asked.operation, &asked.prefix()).await.map_err(denied)?;
        } else if !self.create(&pass, asked).await? {
            self.allow(&pass, asked).await.map_err(|mut refused| {
                let project = pass.rights().project();
                if asked.bucket == self.shared_bucket() && project != DEFAULT_PROJECT {
                    refused.message +=
                        &format!("; project `{project}` has {}", self.files(project));
                }
                denied(refused)
            })?;
        }
        Ok(pass)
    }

    /// Whether a request is for the bucket `cohort` beside a store in S3, and nobody has said that it is the cluster's. Programs
    /// that were written for a store in a folder name it. Some servers would create it, and in AWS it may be a stranger's.
    pub(super) fn is_beside_store(&self, pass: &Pass, asked: Asked<'_>) -> bool {
        let Rights { is_administrator, are_roles_on, .. } = *pass.rights();
        let is_meant =
            !are_roles_on || only_reads(asked.operation) || asked.operation == "CreateBucket";
        asked.bucket == "cohort"
            && asked.bucket != self.shared_bucket()
            && !(is_administrator && is_meant)
            && pass.records().get_live(Bucket::NAME, asked.bucket).is_none()
    }

    /// The answer to such a request, unless the bucket is in use.
    pub(super) fn refuse_beside_store(&self, pass: &Pass, asked: Asked<'_>) -> S3Error {
        let files = self.files(pass.rights().project());
        let text = format!("a store in S3 has no bucket `cohort`: use {files}");
        denied(pass.refuse(&format!("s3://cohort/{}", asked.key), text))
    }

    async fn allow(&self, pass: &Pass, asked: Asked<'_>) -> Result<(), Refused> {
        let Asked { operation, bucket, key, headers, .. } = asked;
        let (store_uri, uri) =
            (&self.api.options.store.uri, format!("s3://{bucket}/{}", asked.prefix()));
        for source in headers.get_all(COPY_SOURCE) {
            match CopySource::parse(source.to_str().unwrap_or_default()) {
                Ok(CopySource::Bucket { bucket, key, .. }) => {
                    allow_reading(pass, store_uri, &format!("s3://{bucket}/{key}")).await?;
                }
                _ => pass.allow(Action::Administer).await?,
            }
        }
        let is_shared = bucket == self.shared_bucket();
        let (is_folder, is_missing) = match &self.api.options.buckets {
            Buckets::Folder(all) => (true, key.is_empty() && !all.join(bucket).exists()),
            Buckets::Server(_) => (false, false),
        };
        match operation {
            "ListBuckets" => pass.allow(Action::Enter).await,
            // Clients ask before they create a bucket.
            "HeadBucket" | "GetBucketLocation" | "GetBucketVersioning"
                if is_shared || is_missing =>
            {
                pass.allow(Action::Enter).await
            }
            "CreateBucket" if is_shared => pass.allow_changes().await,
            "GetObject" | "HeadObject" if jumpstart::has_object(&uri) => {
                pass.allow(Action::Enter).await
            }
            _ if only_reads(operation) => allow_reading(pass, store_uri, &uri).await,
            // Their keys are in the body. `Access` checks each.
            "PostObject" | "DeleteObjects" if is_folder => pass.allow_changes().await,
            // The same, by `allow_deleting`.
            "DeleteObjects" if is_shared => pass.allow_changes().await,
            _ if !is_folder
                && is_shared
                && (key.is_empty() || in_store(store_uri, &uri).is_some()) =>
            {
                let text = "this bucket has the cluster's store: only single objects among the files of projects can be changed";
                Err(pass.refuse(&uri, text))
            }
            _ => pass.allow(Action::Address(Role::Member, &uri)).await,
        }
    }

    /// Decides about one of the keys of an allowed `DeleteObjects`.
    pub(super) async fn allow_deleting(&self, asked: Asked<'_>, key: &str) -> S3Result<()> {
        let asked = Asked { operation: "DeleteObject", key, ..asked };
        self.allow(self.pass()?, asked).await.map_err(denied)
    }

    /// Makes a new bucket for the caller's project, if that is what it asks for. The default project needs no record for one that is open to it.
    async fn create(&self, pass: &Pass, asked: Asked<'_>) -> S3Result<bool> {
        let (Buckets::Folder(all), "CreateBucket") = (&self.api.options.buckets, asked.operation)
        else {
            return Ok(false);
        };
        let (folder, project) = (all.join(asked.bucket), pass.rights().project());
        let has_owner = pass.records().get_live(Bucket::NAME, asked.bucket).is_some();
        if (project == DEFAULT_PROJECT && is_open(&pass.records(), asked.bucket))
            || has_owner
            || folder.exists()
            || asked.bucket == self.shared_bucket()
        {
            return Ok(false);
        }
        pass.allow(Action::In(Role::Member, project)).await.map_err(denied)?;
        // First, because an owner of a name without a folder could have jobs read the bucket of that name in AWS.
        fs::create_dir(&folder).map_err(failed)?;
        let client = self.api.client.as_caller(pass.caller().clone());
        match client.applied::<Bucket>(claim(asked.bucket)).await {
            Ok(_) => Ok(true),
            Err(error) => {
                let _ = fs::remove_dir(&folder);
                let text = format!("cannot give the bucket to project `{project}`: {error}");
                Err(match error {
                    client::ClientError::Conflict(_) => s3_error!(BucketAlreadyExists, "{text}"),
                    _ => s3_error!(ServiceUnavailable, "{text}"),
                })
            }
        }
    }

    fn unknown(&self) -> Caller {
        Caller::default().at(Front::S3, self.address)
    }

    /// Notes a refusal that has come before any decision here.
    pub(super) fn refused(&self, what: &str) {
        if self.decided.get().is_none() {
            self.gate.refuse(&self.unknown(), what, WRONG_KEY);
        }
    }

    /// Notes what the request has changed.
    pub(super) async fn succeeded(&self) -> Result<()> {
        let Some(Some(Allowed { pass, operation, bucket, key })) = self.decided.get() else {
            return Ok(());
        };
        if only_reads(operation) || PREPARATIONS.contains(&operation.as_str()) {
            return Ok(());
        }
        match bucket == STORE_BUCKET {
            // A folder has thousands of files, whose names are hashes.
            true => pass.counted(&Vec::from_iter(key.split('/').take(2)).join("/")),
            false => pass.changed(&format!("s3://{bucket}/{key}")),
        }
        let has_owner = || pass.records().get_live(Bucket::NAME, bucket).is_some();
        if let Buckets::Folder(all) = &self.api.options.buckets
            && operation == "DeleteBucket"
            && has_owner()
        {
            let client = self.api.client.as_caller(pass.caller().clone());
            if let Err(error) = client.delete(Bucket::NAME, bucket).await {
                fs::create_dir_all(all.join(bucket))?;
                return Err(error.into());
            }
        }
        Ok(())
    }
}

/// How `s3s` asks.
pub(super) struct Access;

async fn allow_writing(extensions: &Extensions, bucket: &str, key: &str) -> S3Result<()> {
    let (visit, uri) = (Visit::of(extensions)?, format!("s3://{bucket}/{key}"));
    visit.pass()?.allow(Action::Address(Role::Member, &uri)).await.map_err(denied)
}

#[async_trait::async_trait]
impl S3Access for Access {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        let visit = Visit::of(cx.extensions_mut())?;
        let asked = Asked {
            operation: cx.s3_op().name(),
            bucket: cx.s3_path().get_bucket_name().unwrap_or_default(),
            key: cx.s3_path().get_object_key().unwrap_or_default(),
            uri: cx.uri(),
            headers: cx.headers(),
        };
        let length = asked.headers.get("content-length").and_then(|it| it.to_str().ok());
        // s3s would answer with an internal error, which clients repeat.
        if matches!(asked.operation, "DeleteObjects" | "CompleteMultipartUpload")
            && length.and_then(|it| it.parse::<usize>().ok()) > Some(XML_BYTES_MAX)
        {
            return Err(s3_error!(
                MaxMessageLengthExceeded,
                "the request has more than {XML_BYTES_MAX} bytes of XML: name fewer keys or parts"
            ));
        }
        visit.check(cx.credentials(), asked).await
    }

    /// Also for `PostObject`, whose key is in a form.
    async fn put_object(&self, request: &mut S3Request<PutObjectInput>) -> S3Result<()> {
        if request.method != axum::http::Method::POST {
            return Ok(());
        }
        allow_writing(&request.extensions, &request.input.bucket, &request.input.key).await
    }

    async fn delete_objects(&self, request: &mut S3Request<DeleteObjectsInput>) -> S3Result<()> {
        for named in &request.input.delete.objects {
            allow_writing(&request.extensions, &request.input.bucket, &named.key).await?;
        }
        Ok(())
    }
}

/// Whether a path names the bucket of the store itself.
pub(super) fn is_for_store(path: &str) -> bool {
    path.split('/').nth(1) == Some(STORE_BUCKET)
}
