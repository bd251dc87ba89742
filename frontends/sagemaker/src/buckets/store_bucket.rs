//! Exposes the cluster's store as a bucket, with the operations that a logged-in CLI needs. Objects
//! are decrypted here, so the store's key never leaves the hosts.

use std::time::SystemTime;

use api::caller::Role;
use api::random::random_hex;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team;
use coordinator_core::permissions::stored_sources::sources_of_week;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use gate::AuthorizedRequest;
use s3s::dto::*;
use s3s::{S3, S3Error, S3Request, S3Response, S3Result, s3_error};
use store::objects::ContentStream;
use store::{FileTree, ObjectInfo, Store, StoreError};

use super::access::S3RequestContext;
use super::conversions::{store_to_s3_error, to_s3_body};
use super::layout::{is_strict, this_week};
use super::listing::{select_bucket_page, shared_owner};
use super::store_writes::{upload_receipts_folder, verify_and_store};

/// The largest part of an upload. Clients send at most 10,000 parts.
const MAX_PART_BYTES: u64 = 256 << 20;

type S3Reply<T> = S3Result<S3Response<T>>;

pub(super) struct StoreBucket(pub(super) Store);

fn to_content(body: Option<StreamingBlob>) -> ContentStream {
    let interrupted =
        |error| StoreError::InvalidAddress(format!("the upload was interrupted: {error}"));
    stream::iter(body).flatten().map_err(interrupted).boxed()
}

/// Returns a constant ETag. Clients require an ETag and a time, but the objects they read never
/// change.
fn fixed_e_tag() -> Option<ETag> {
    Some(ETag::Strong("0".to_owned()))
}

fn fixed_timestamp() -> Option<Timestamp> {
    Some(SystemTime::UNIX_EPOCH.into())
}

/// Returns the folder for a multipart upload's parts. Sources are stored and garbage-collected by
/// week. The parts go in that week's folder, so that abandoned parts are deleted with it.
fn parts_folder(id: &str) -> S3Result<String> {
    let (week, secret) = id.split_once('-').unwrap_or_default();
    let is_valid_secret = secret.len() == 32 && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
    let week = week.parse::<u64>().ok().filter(|week| *week <= this_week() + 1 && is_valid_secret);
    week.map(|week| format!("source/{week}/uploads/{secret}"))
        .ok_or_else(|| s3_error!(NoSuchUpload))
}

impl StoreBucket {
    /// Authorizes reading a source file that is stored without a project prefix. In strict roles
    /// mode, the file appears to be missing unless it belongs to a source snapshot that the caller
    /// may see.
    async fn authorize_content(
        &self,
        authorization: &AuthorizedRequest,
        key: &str,
    ) -> S3Result<()> {
        let permissions = authorization.permissions().clone();
        let parts = Vec::from_iter(key.split('/'));
        let ["source", week, "content", _] = parts[..] else { return Ok(()) };
        if permissions.is_administrator || !is_strict(&permissions) {
            return Ok(());
        }

        let records = authorization.records();
        let week = week.parse().unwrap_or_default();
        let search = move || {
            let sources =
                sources_of_week(&records, week, &|it| permissions.has_role(Role::Viewer, it));
            std::future::ready(records.check_archive_reads().map(|()| sources))
        };
        let source_ids = store::run_off_runtime(search).await;

        for id in source_ids.map_err(|error| s3_error!(ServiceUnavailable, "{error}"))? {
            match FileTree::load_source(&self.0, &id).await {
                Ok(tree) if tree.files().any(|(_, file)| file.key == key) => return Ok(()),
                Err(error) if error.is_retryable() => return Err(store_to_s3_error(error)),
                _ => {}
            }
        }

        Err(s3_error!(NoSuchKey))
    }
}

#[async_trait::async_trait]
impl S3 for StoreBucket {
    /// Lists the buckets known to the cluster. Used when the buckets are on an S3 server.
    async fn list_buckets(
        &self,
        request: S3Request<ListBucketsInput>,
    ) -> S3Reply<ListBucketsOutput> {
        let context = S3RequestContext::from_extensions(&request.extensions)?;
        let records = context.authorization()?.records();
        let known_buckets =
            records.list_live(team::Bucket::NAME, "").map(|(key, _)| key.id.clone());
        let known_buckets = known_buckets.filter(|name| !api::spec::buckets::is_outside_s3(name));
        let names =
            std::collections::BTreeSet::from_iter(known_buckets.chain([context.shared_bucket()]));

        let mut names =
            Vec::from_iter(names.into_iter().filter(|name| context.can_see_bucket(&records, name)));
        let continuation_token = select_bucket_page(&mut names, &request.input)?;
        let buckets = names.into_iter().map(|name| Bucket {
            name: Some(name),
            creation_date: fixed_timestamp(),
            ..Default::default()
        });
        let buckets = Some(buckets.collect());
        Ok(S3Response::new(ListBucketsOutput {
            buckets,
            continuation_token,
            owner: shared_owner(),
            prefix: request.input.prefix,
        }))
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> S3Reply<ListObjectsV2Output> {
        let context = S3RequestContext::from_extensions(&request.extensions)?;
        let prefix = request.input.prefix.unwrap_or_default();
        let folder = prefix.trim_end_matches('/');

        // For content without a project prefix, list the project's upload receipts instead, so that
        // it sees only the files that it uploaded itself.
        let listed_folder =
            match folder.strip_prefix("source/").and_then(|it| it.strip_suffix("/content")) {
                Some(week) if !week.contains('/') => {
                    upload_receipts_folder(week, context.authorization()?)
                }
                _ => folder.to_owned(),
            };
        let objects = self.0.list(&listed_folder).await.map_err(store_to_s3_error)?;

        let object = |ObjectInfo { key, bytes }| Object {
            key: Some(format!(
                "{folder}{}",
                key.strip_prefix(listed_folder.as_str()).unwrap_or_default()
            )),
            size: Some(bytes as i64),
            last_modified: fixed_timestamp(),
            ..Default::default()
        };
        let contents = Some(objects.into_iter().map(object).collect());
        Ok(S3Response::new(ListObjectsV2Output {
            contents,
            is_truncated: Some(false),
            ..Default::default()
        }))
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> S3Reply<HeadObjectOutput> {
        self.authorize_content(
            S3RequestContext::from_extensions(&request.extensions)?.authorization()?,
            &request.input.key,
        )
        .await?;
        let bytes = self.0.size(&request.input.key).await.map_err(store_to_s3_error)?;
        let content_length = Some(bytes as i64);
        let last_modified = fixed_timestamp();
        Ok(S3Response::new(HeadObjectOutput {
            content_length,
            last_modified,
            e_tag: fixed_e_tag(),
            ..Default::default()
        }))
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> S3Reply<GetObjectOutput> {
        self.authorize_content(
            S3RequestContext::from_extensions(&request.extensions)?.authorization()?,
            &request.input.key,
        )
        .await?;
        let object = self.0.open_object(&request.input.key).await.map_err(store_to_s3_error)?;

        let requested_range =
            request.input.range.map(|range| range.check(object.bytes)).transpose()?;
        let content_range = requested_range.as_ref().filter(|range| !range.is_empty());
        let content_range =
            content_range.map(|it| format!("bytes {}-{}/{}", it.start, it.end - 1, object.bytes));
        let range = requested_range.unwrap_or(0..object.bytes);

        Ok(S3Response::new(GetObjectOutput {
            content_length: Some((range.end - range.start) as i64),
            content_range,
            body: Some(to_s3_body(object.read(range)).into()),
            e_tag: fixed_e_tag(),
            last_modified: fixed_timestamp(),
            ..Default::default()
        }))
    }

    async fn put_object(&self, request: S3Request<PutObjectInput>) -> S3Reply<PutObjectOutput> {
        let context = S3RequestContext::from_extensions(&request.extensions)?;
        let PutObjectInput { key, body, .. } = request.input;
        verify_and_store(&self.0, context.authorization()?, &key, None, to_content(body))
            .await
            .map_err(store_to_s3_error)?;
        Ok(S3Response::new(PutObjectOutput { e_tag: fixed_e_tag(), ..Default::default() }))
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Reply<CreateMultipartUploadOutput> {
        let secret =
            random_hex::<16>().map_err(|error| s3_error!(ServiceUnavailable, "{error}"))?;
        Ok(S3Response::new(CreateMultipartUploadOutput {
            bucket: Some(request.input.bucket),
            key: Some(request.input.key),
            upload_id: Some(format!("{}-{secret}", this_week())),
            ..Default::default()
        }))
    }

    async fn upload_part(&self, request: S3Request<UploadPartInput>) -> S3Reply<UploadPartOutput> {
        let UploadPartInput { upload_id, part_number, body, .. } = request.input;
        let key = format!("{}/{part_number:05}", parts_folder(&upload_id)?);
        self.0.put_stream(&key, None, to_content(body)).await.map_err(store_to_s3_error)?;
        Ok(S3Response::new(UploadPartOutput { e_tag: fixed_e_tag(), ..Default::default() }))
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> S3Reply<CompleteMultipartUploadOutput> {
        let store = self.0.clone();
        let authorization =
            S3RequestContext::from_extensions(&request.extensions)?.authorization()?.clone();
        let CompleteMultipartUploadInput { key, upload_id, multipart_upload, .. } = request.input;
        let folder = parts_folder(&upload_id)?;
        let parts = store.list(&folder).await.map_err(store_to_s3_error)?;
        let listed_parts = multipart_upload.and_then(|upload| upload.parts).unwrap_or_default();
        if parts.is_empty() || parts.len() != listed_parts.len() {
            return Err(s3_error!(
                InvalidPart,
                "found {} parts, expected {}",
                parts.len(),
                listed_parts.len()
            ));
        }

        let bytes = parts.iter().map(|part| part.bytes).sum::<u64>();
        let reader = store.clone();
        let read = move |part: ObjectInfo| {
            let store = reader.clone();
            async move { store.get_bounded(&part.key, MAX_PART_BYTES).await }
        };
        let content: ContentStream = stream::iter(parts).then(read).boxed();

        // Assembly can take minutes, during which `s3s` keeps the connection alive.
        let assemble = async move {
            verify_and_store(&store, &authorization, &key, Some(bytes), content)
                .await
                .map_err(store_to_s3_error)?;
            let _ = store.delete_prefix(&folder, |_| false).await;
            Ok::<_, S3Error>(CompleteMultipartUploadOutput {
                e_tag: fixed_e_tag(),
                ..Default::default()
            })
        };
        Ok(S3Response::new(CompleteMultipartUploadOutput {
            future: Some(assemble.boxed()),
            ..Default::default()
        }))
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> S3Reply<AbortMultipartUploadOutput> {
        let folder = parts_folder(&request.input.upload_id)?;
        self.0.delete_prefix(&folder, |_| false).await.map_err(store_to_s3_error)?;
        Ok(S3Response::new(AbortMultipartUploadOutput::default()))
    }
}
