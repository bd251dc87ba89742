//! The store itself as a bucket, with the operations that the command line of a login needs. Objects are decrypted here, so the
//! store's key stays on the hosts.

use std::time::SystemTime;

use api::caller::Role;
use api::random::random_hex;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team;
use coordinator_core::rights::stored::sources_of_week;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use gate::Pass;
use s3s::dto::*;
use s3s::{S3, S3Error, S3Request, S3Response, S3Result, s3_error};
use store::objects::Content;
use store::{ObjectInfo, Store, StoreError, Tree};

use super::access::Visit;
use super::layout::{is_strict, this_week};
use super::listing::owner;
use super::received::{receive, sent};

/// Largest part of an upload. Clients send 10,000 of them at most.
const PART_BYTES_MAX: u64 = 256 << 20;

type Reply<T> = S3Result<S3Response<T>>;

pub(super) struct Stored(pub(super) Store);

pub(super) fn failed(error: StoreError) -> S3Error {
    match error {
        _ if error.is_not_found() => s3_error!(NoSuchKey),
        _ if error.is_retryable() => s3_error!(ServiceUnavailable, "{error}"),
        // The command line shows the message of this error.
        _ => s3_error!(AccessDenied, "{error}"),
    }
}

/// A body of `s3s`, which must be `Sync`.
pub(super) fn body_of(content: Content) -> s3s::Body {
    s3s::Body::http_body_unsync(axum::body::Body::from_stream(content))
}

fn content_of(body: Option<StreamingBlob>) -> Content {
    let broken = |error| StoreError::Address(format!("the upload has broken off: {error}"));
    stream::iter(body).flatten().map_err(broken).boxed()
}

/// Clients insist on a tag and a time. No object that they read ever changes.
fn e_tag() -> Option<ETag> {
    Some(ETag::Strong("0".to_owned()))
}

fn modified() -> Option<Timestamp> {
    Some(SystemTime::UNIX_EPOCH.into())
}

/// The folder with the parts of an upload. It is among the sources of a week, so parts that are left go with them.
fn parts_of(id: &str) -> S3Result<String> {
    let (week, secret) = id.split_once('-').unwrap_or_default();
    let is_secret = secret.len() == 32 && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
    let week = week.parse::<u64>().ok().filter(|week| *week <= this_week() + 1 && is_secret);
    week.map(|week| format!("source/{week}/uploads/{secret}"))
        .ok_or_else(|| s3_error!(NoSuchUpload))
}

impl Stored {
    /// With strict roles, the content of a source without a prefix is there only for the projects whose folders have it.
    async fn check_content(&self, pass: &Pass, key: &str) -> S3Result<()> {
        let (rights, parts) = (pass.rights().clone(), Vec::from_iter(key.split('/')));
        let ["source", week, "content", _] = parts[..] else { return Ok(()) };
        if rights.is_administrator || !is_strict(&rights) {
            return Ok(());
        }
        let (records, week) = (pass.records(), week.parse().unwrap_or_default());
        let search = move || {
            let all = sources_of_week(&records, week, &|it| rights.has(Role::Viewer, it));
            std::future::ready(records.sound().map(|()| all))
        };
        let found = store::off_runtime(search).await;
        for id in found.map_err(|fault| s3_error!(ServiceUnavailable, "{fault}"))? {
            match Tree::of_source(&self.0, &id).await {
                Ok(tree) if tree.files().any(|(_, file)| file.key == key) => return Ok(()),
                Err(error) if error.is_retryable() => return Err(failed(error)),
                _ => {}
            }
        }
        Err(s3_error!(NoSuchKey))
    }
}

#[async_trait::async_trait]
impl S3 for Stored {
    /// If the buckets are on a server: those that the cluster knows.
    async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> Reply<ListBucketsOutput> {
        let visit = Visit::of(&request.extensions)?;
        let records = visit.pass()?.records();
        let known = records.live(team::Bucket::NAME, "").map(|(key, _)| key.id.clone());
        let known = known.filter(|name| !api::spec::buckets::is_outside_s3(name));
        let names = std::collections::BTreeSet::from_iter(known.chain([visit.shared_bucket()]));
        let buckets = names.into_iter().filter(|name| visit.sees(&records, name));
        let buckets = buckets.map(|name| Bucket {
            name: Some(name),
            creation_date: modified(),
            bucket_region: None,
        });
        let buckets = Some(buckets.collect());
        Ok(S3Response::new(ListBucketsOutput { buckets, owner: owner(), ..Default::default() }))
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> Reply<ListObjectsV2Output> {
        let visit = Visit::of(&request.extensions)?;
        let prefix = request.input.prefix.unwrap_or_default();
        let folder = prefix.trim_end_matches('/');
        // Of the sources without a prefix, a project sees only what it has sent itself.
        let listed = match folder.strip_prefix("source/").and_then(|it| it.strip_suffix("/content"))
        {
            Some(week) if !week.contains('/') => sent(week, visit.pass()?),
            _ => folder.to_owned(),
        };
        let found = self.0.list(&listed).await.map_err(failed)?;
        let object = |ObjectInfo { key, bytes }| Object {
            key: Some(format!("{folder}{}", key.strip_prefix(listed.as_str()).unwrap_or_default())),
            size: Some(bytes as i64),
            last_modified: modified(),
            ..Default::default()
        };
        let contents = Some(found.into_iter().map(object).collect());
        Ok(S3Response::new(ListObjectsV2Output {
            contents,
            is_truncated: Some(false),
            ..Default::default()
        }))
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
        self.check_content(Visit::of(&request.extensions)?.pass()?, &request.input.key).await?;
        let bytes = self.0.size(&request.input.key).await.map_err(failed)?;
        let (content_length, last_modified) = (Some(bytes as i64), modified());
        Ok(S3Response::new(HeadObjectOutput {
            content_length,
            last_modified,
            e_tag: e_tag(),
            ..Default::default()
        }))
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        self.check_content(Visit::of(&request.extensions)?.pass()?, &request.input.key).await?;
        let object = self.0.open_object(&request.input.key).await.map_err(failed)?;
        let asked = request.input.range.map(|range| range.check(object.bytes)).transpose()?;
        let content_range = asked.as_ref().filter(|range| !range.is_empty());
        let content_range =
            content_range.map(|it| format!("bytes {}-{}/{}", it.start, it.end - 1, object.bytes));
        let range = asked.unwrap_or(0..object.bytes);
        Ok(S3Response::new(GetObjectOutput {
            content_length: Some((range.end - range.start) as i64),
            content_range,
            body: Some(body_of(object.read(range)).into()),
            e_tag: e_tag(),
            last_modified: modified(),
            ..Default::default()
        }))
    }

    async fn put_object(&self, request: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
        let visit = Visit::of(&request.extensions)?;
        let PutObjectInput { key, body, .. } = request.input;
        receive(&self.0, visit.pass()?, &key, None, content_of(body)).await.map_err(failed)?;
        Ok(S3Response::new(PutObjectOutput { e_tag: e_tag(), ..Default::default() }))
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Reply<CreateMultipartUploadOutput> {
        let secret =
            random_hex::<16>().map_err(|error| s3_error!(ServiceUnavailable, "{error}"))?;
        Ok(S3Response::new(CreateMultipartUploadOutput {
            bucket: Some(request.input.bucket),
            key: Some(request.input.key),
            upload_id: Some(format!("{}-{secret}", this_week())),
            ..Default::default()
        }))
    }

    async fn upload_part(&self, request: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
        let UploadPartInput { upload_id, part_number, body, .. } = request.input;
        let key = format!("{}/{part_number:05}", parts_of(&upload_id)?);
        self.0.put_stream(&key, None, content_of(body)).await.map_err(failed)?;
        Ok(S3Response::new(UploadPartOutput { e_tag: e_tag(), ..Default::default() }))
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Reply<CompleteMultipartUploadOutput> {
        let (store, pass) = (self.0.clone(), Visit::of(&request.extensions)?.pass()?.clone());
        let CompleteMultipartUploadInput { key, upload_id, multipart_upload, .. } = request.input;
        let folder = parts_of(&upload_id)?;
        let parts = store.list(&folder).await.map_err(failed)?;
        let named = multipart_upload.and_then(|upload| upload.parts).unwrap_or_default();
        if parts.is_empty() || parts.len() != named.len() {
            return Err(s3_error!(
                InvalidPart,
                "found {} parts, expected {}",
                parts.len(),
                named.len()
            ));
        }
        let (bytes, reader) = (parts.iter().map(|part| part.bytes).sum::<u64>(), store.clone());
        let read = move |part: ObjectInfo| {
            let store = reader.clone();
            async move { store.get_bounded(&part.key, PART_BYTES_MAX).await }
        };
        let content: Content = stream::iter(parts).then(read).boxed();
        // It can take minutes, during which `s3s` keeps the connection alive.
        let joined = async move {
            receive(&store, &pass, &key, Some(bytes), content).await.map_err(failed)?;
            let _ = store.delete_below(&folder, |_| false).await;
            Ok::<_, S3Error>(CompleteMultipartUploadOutput { e_tag: e_tag(), ..Default::default() })
        };
        Ok(S3Response::new(CompleteMultipartUploadOutput {
            future: Some(joined.boxed()),
            ..Default::default()
        }))
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Reply<AbortMultipartUploadOutput> {
        let folder = parts_of(&request.input.upload_id)?;
        self.0.delete_below(&folder, |_| false).await.map_err(failed)?;
        Ok(S3Response::new(AbortMultipartUploadOutput::default()))
    }
}
