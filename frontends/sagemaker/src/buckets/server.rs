//! The operations of S3 on a folder. The crate `s3s` speaks the protocol and checks the signatures.

use std::collections::BTreeMap;
use std::fs;
use std::time::SystemTime;

use axum::http::{HeaderMap, HeaderName, header};
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};

use super::access::Visit;
use super::checksums::{self, with_checksums};
use super::listing::{VERSION, cut, owner};
use super::objects::{self, Attributes, Conditions, Objects, failed, names};

type Reply<T> = S3Result<S3Response<T>>;

/// Marks an answer whose ETag has no quotes in S3. `s3s` always writes them.
#[derive(Clone)]
pub(super) struct Unquoted;

impl Objects {
    fn object(&self, bucket: &str, key: &str, version: Option<&str>) -> S3Result<objects::Object> {
        require_only_version(version)?;
        self.open(&self.path(bucket, key)?)
    }

    /// The source of a copy. `is` and `is_not`: the conditions for it, each by ETag and by time.
    fn source(
        &self,
        source: &CopySource,
        is: (&Option<ETagCondition>, &Option<Timestamp>),
        is_not: (&Option<ETagCondition>, &Option<Timestamp>),
    ) -> S3Result<objects::Object> {
        let CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(s3_error!(NotImplemented));
        };
        let object = self.object(bucket, key, version_id.as_deref())?;
        require(object.is(is.0, is.1))?;
        require(object.is(is_not.0, is_not.1).map(|is_old| !is_old))?;
        Ok(object)
    }

    /// Deletes an object if it has the ETag, time and size that are named.
    fn delete(&self, bucket: &str, named: &ObjectIdentifier) -> S3Result<()> {
        require_only_version(named.version_id.as_deref())?;
        self.remove(&self.path(bucket, &named.key)?, |object| {
            named
                .e_tag
                .as_ref()
                .is_none_or(|it| ["*", &object.attributes.e_tag].contains(&it.value()))
                && named.last_modified_time.as_ref().is_none_or(|it| *it == object.modified)
                && named.size.is_none_or(|it| it == object.bytes as i64)
        })
    }
}

#[async_trait::async_trait]
impl S3 for Objects {
    async fn create_bucket(
        &self,
        request: S3Request<CreateBucketInput>,
    ) -> Reply<CreateBucketOutput> {
        // As in AWS's region us-east-1, it may exist already.
        fs::create_dir_all(self.0.join(request.input.bucket)).map_err(failed).and_then(done)
    }

    async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> Reply<HeadBucketOutput> {
        self.bucket(&request.input.bucket).and_then(done)
    }

    async fn get_bucket_location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> Reply<GetBucketLocationOutput> {
        self.bucket(&request.input.bucket).and_then(done)
    }

    async fn delete_bucket(
        &self,
        request: S3Request<DeleteBucketInput>,
    ) -> Reply<DeleteBucketOutput> {
        let bucket = request.input.bucket;
        let delete = move |objects: Self| {
            let mut uploads = Vec::new();
            for (key, id) in objects.uploads(&bucket)? {
                uploads.extend(objects.upload(&bucket, &key, &id).ok());
            }
            objects.remove_bucket(&bucket)?;
            uploads.iter().try_for_each(|upload| objects.remove_upload(upload))
        };
        self.blocking(delete).await.and_then(done)
    }

    async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> Reply<ListBucketsOutput> {
        let ListBucketsInput { prefix, continuation_token, max_buckets, .. } = request.input;
        let visit = Visit::of(&request.extensions)?;
        let (records, mut names) = (visit.pass()?.records(), names(&self.0)?);
        names.retain(|name| {
            name.starts_with(prefix.as_deref().unwrap_or_default())
                && Some(name) > continuation_token.as_ref()
                && self.bucket(name).is_ok()
                && visit.sees(&records, name)
        });
        let has_more = max_buckets.is_some() && cut(&mut names, max_buckets)?.1;
        let continuation_token = names.last().filter(|_| has_more).cloned();
        let buckets = names.into_iter().filter_map(|name| {
            let found = self.bucket(&name).ok()?.metadata().ok()?;
            let creation_date = found.created().or(found.modified()).ok().map(Timestamp::from);
            Some(Bucket { name: Some(name), creation_date, bucket_region: None })
        });
        reply(ListBucketsOutput {
            buckets: Some(buckets.collect()),
            continuation_token,
            owner: owner(),
            prefix,
        })
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> Reply<ListObjectsV2Output> {
        self.blocking(move |objects| objects.list(request.input)).await.and_then(reply)
    }

    async fn list_objects(&self, request: S3Request<ListObjectsInput>) -> Reply<ListObjectsOutput> {
        self.blocking(move |objects| objects.list_v1(request.input)).await.and_then(reply)
    }

    async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> Reply<ListObjectVersionsOutput> {
        self.blocking(move |objects| objects.list_versions(request.input)).await.and_then(reply)
    }

    /// No status says that versioning was never enabled.
    async fn get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> Reply<GetBucketVersioningOutput> {
        self.bucket(&request.input.bucket).and_then(done)
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        let input = request.input;
        let object = self.object(&input.bucket, &input.key, input.version_id.as_deref())?;
        require(object.is(&input.if_match, &input.if_unmodified_since))?;
        if object.is(&input.if_none_match, &input.if_modified_since) == Some(true) {
            let mut error = s3_error!(NotModified);
            let e_tag = object.e_tag().and_then(|it| it.to_http_header().ok());
            error.set_headers(e_tag.map(|it| (header::ETAG, it)).into_iter().collect());
            return Err(error);
        }
        let bytes = object.bytes;
        let Attributes { mut headers, mut checksums, parts, .. } = object.attributes.clone();
        let kind = checksums::kind(&checksums);
        let range = match (input.part_number, input.range) {
            (Some(_), Some(_)) => {
                return Err(s3_error!(InvalidRequest, "use either Range or PartNumber"));
            }
            (None, Some(range)) => {
                checksums.clear();
                Some(range.check(bytes)?)
            }
            (Some(number), None) if number != 1 || !parts.is_empty() => {
                let index = usize::try_from(number).ok().and_then(|it| it.checked_sub(1));
                let index = index.filter(|index| *index < parts.len());
                let index =
                    index.ok_or_else(|| s3_error!(InvalidPart, "the object has no such part"))?;
                let start: u64 = parts[..index].iter().map(|part| part.bytes).sum();
                checksums = parts[index].checksums.clone();
                headers.insert("x-amz-mp-parts-count".into(), parts.len().to_string());
                Some(start..start + parts[index].bytes)
            }
            _ => None,
        };
        headers.entry("content-type".into()).or_insert_with(|| "binary/octet-stream".into());
        headers.insert("accept-ranges".into(), "bytes".into());
        let is_wanted = input.checksum_mode.is_some() || input.part_number.is_some();
        if let Some(kind) = kind.filter(|_| is_wanted && !checksums.is_empty()) {
            headers.insert("x-amz-checksum-type".into(), kind.into());
            headers.extend(checksums);
        }
        // An address can override headers, such as the name of a download.
        let query = request.uri.query().unwrap_or_default();
        headers.retain(|name, _| !query.contains(&format!("response-{name}=")));
        let output = GetObjectOutput {
            e_tag: object.e_tag(),
            last_modified: Some(object.modified.clone()),
            content_length: Some(range.as_ref().map_or(bytes, |it| it.end - it.start) as i64),
            content_range: range
                .as_ref()
                .filter(|it| !it.is_empty())
                .map(|it| format!("bytes {}-{}/{bytes}", it.start, it.end - 1)),
            body: Some(object.read(range)?),
            ..Default::default()
        };
        reply_with(output, &headers)
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
        let request = request.map_input(|input| GetObjectInput {
            bucket: input.bucket,
            key: input.key,
            range: input.range,
            part_number: input.part_number,
            version_id: input.version_id,
            checksum_mode: input.checksum_mode,
            if_match: input.if_match,
            if_none_match: input.if_none_match,
            if_modified_since: input.if_modified_since,
            if_unmodified_since: input.if_unmodified_since,
            ..Default::default()
        });
        Ok(self.get_object(request).await?.map_output(|found| HeadObjectOutput {
            e_tag: found.e_tag,
            last_modified: found.last_modified,
            content_length: found.content_length,
            content_range: found.content_range,
            ..Default::default()
        }))
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Reply<GetObjectAttributesOutput> {
        let input = request.input;
        let object = self.object(&input.bucket, &input.key, input.version_id.as_deref())?;
        let wants = |name: &str| {
            let mut names =
                input.object_attributes.iter().flat_map(|list| list.as_str().split(','));
            names.any(|wanted| wanted.trim() == name)
        };
        let Attributes { checksums, parts, .. } = &object.attributes;
        let later = parts.iter().zip(1..).filter(|(_, it)| Some(*it) > input.part_number_marker);
        let later = later.map(|(piece, number)| {
            let (part_number, size) = (Some(number), Some(piece.bytes as i64));
            with_checksums!(ObjectPart { part_number, size, ..Default::default() }, piece.checksums)
        });
        let mut page: Vec<ObjectPart> = later.collect();
        let (most, has_more) = cut(&mut page, input.max_parts)?;
        let object_parts = GetObjectAttributesParts {
            is_truncated: Some(has_more),
            max_parts: Some(most),
            part_number_marker: input.part_number_marker,
            next_part_number_marker: page.last().and_then(|part| part.part_number),
            parts: Some(page),
            total_parts_count: Some(parts.len() as i32),
        };
        let checksum = checksums::kind(checksums).map(|kind| {
            let checksum_type = Some(ChecksumType::from_static(kind));
            with_checksums!(Checksum { checksum_type, ..Default::default() }, checksums)
        });
        let class = StorageClass::from_static(StorageClass::STANDARD);
        let mut answer = S3Response::new(GetObjectAttributesOutput {
            checksum: checksum.filter(|_| wants(ObjectAttributes::CHECKSUM)),
            e_tag: object.e_tag().filter(|_| wants(ObjectAttributes::ETAG)),
            object_parts: (wants(ObjectAttributes::OBJECT_PARTS) && !parts.is_empty())
                .then_some(object_parts),
            object_size: wants(ObjectAttributes::OBJECT_SIZE).then_some(object.bytes as i64),
            storage_class: wants(ObjectAttributes::STORAGE_CLASS).then_some(class),
            last_modified: Some(object.modified.clone()),
            ..Default::default()
        });
        answer.extensions.insert(Unquoted);
        Ok(answer)
    }

    /// The `aws` command asks before it copies a large object.
    async fn get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> Reply<GetObjectTaggingOutput> {
        self.open(&self.path(&request.input.bucket, &request.input.key)?).and_then(done)
    }

    async fn put_object(&self, mut request: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
        let (body, input) = (request.input.body.take(), &request.input);
        let path = self.path(&input.bucket, &input.key)?;
        if input.write_offset_bytes.is_some() {
            return Err(s3_error!(NotImplemented, "objects cannot be appended to here"));
        }
        let draft = self.receive(body, &request, None).await?;
        // The bucket may have been deleted meanwhile.
        let bucket = self.bucket(&input.bucket)?;
        if input.key.ends_with('/') {
            // Jobs get an empty folder.
            fs::create_dir_all(bucket.join(&input.key)).map_err(failed)?;
        }
        let checksums = draft.attributes.checksums.clone();
        let e_tag = self.commit(draft, &path, Conditions::of(&request.headers)?).await?;
        reply_with(PutObjectOutput { e_tag, ..Default::default() }, &checksums)
    }

    async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> Reply<CopyObjectOutput> {
        let input = request.input;
        let source = self.source(
            &input.copy_source,
            (&input.copy_source_if_match, &input.copy_source_if_unmodified_since),
            (&input.copy_source_if_none_match, &input.copy_source_if_modified_since),
        )?;
        let to = self.path(&input.bucket, &input.key)?;
        let mut draft = self.draft(Attributes { upload: None, ..source.attributes.clone() })?;
        if input.metadata_directive.is_some_and(|it| it.as_str() == MetadataDirective::REPLACE) {
            draft.attributes.headers = Attributes::of(&request.headers).headers;
        }
        let wanted = input.checksum_algorithm.map(|it| checksums::header(it.as_str()));
        let mut hasher = checksums::hasher(|name| wanted.as_deref() == Some(name));
        draft.append(source.read(None)?, |bytes| hasher.update(bytes)).await?;
        if wanted.is_some() {
            draft.attributes.checksums = checksums::checksums_in!(hasher.finalize());
        }
        let checksums = draft.attributes.checksums.clone();
        let e_tag = self.commit(draft, &to, Conditions::of(&request.headers)?).await?;
        let last_modified = Some(SystemTime::now().into());
        let result = with_checksums!(
            CopyObjectResult { e_tag, last_modified, ..Default::default() },
            checksums
        );
        reply(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
    }

    async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> Reply<DeleteObjectOutput> {
        let input = request.input;
        let named = ObjectIdentifier {
            key: input.key,
            version_id: input.version_id,
            e_tag: input.if_match.and_then(ETagCondition::into_etag),
            last_modified_time: input.if_match_last_modified_time,
            size: input.if_match_size,
        };
        self.blocking(move |objects| objects.delete(&input.bucket, &named)).await.and_then(done)
    }

    async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> Reply<DeleteObjectsOutput> {
        let DeleteObjectsInput { bucket, delete, .. } = request.input;
        self.bucket(&bucket)?;
        self.blocking(move |objects| {
            let (mut deleted, mut errors) = (Vec::new(), Vec::new());
            for named in delete.objects {
                let outcome = objects.delete(&bucket, &named);
                let (key, version_id) = (Some(named.key), named.version_id);
                match outcome {
                    Ok(()) => deleted.push(DeletedObject { key, version_id, ..Default::default() }),
                    Err(error) => {
                        let code = Some(error.code().as_str().to_owned());
                        let message = error.message().map(str::to_owned);
                        errors.push(Error { code, key, message, version_id });
                    }
                }
            }
            let deleted = (delete.quiet != Some(true)).then_some(deleted);
            reply(DeleteObjectsOutput { deleted, errors: Some(errors), ..Default::default() })
        })
        .await
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Reply<CreateMultipartUploadOutput> {
        self.begin(request).await.and_then(reply)
    }

    async fn upload_part(
        &self,
        mut request: S3Request<UploadPartInput>,
    ) -> Reply<UploadPartOutput> {
        let (body, input) = (request.input.body.take(), &request.input);
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id)?;
        let path = upload.part(input.part_number)?;
        let draft = self.receive(body, &request, upload.checksum()).await?;
        // The upload may have been aborted meanwhile.
        self.upload(&input.bucket, &input.key, &input.upload_id)?;
        let checksums = draft.attributes.checksums.clone();
        let e_tag = self.commit(draft, &path, Conditions::default()).await?;
        reply_with(UploadPartOutput { e_tag, ..Default::default() }, &checksums)
    }

    async fn upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> Reply<UploadPartCopyOutput> {
        let input = &request.input;
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id)?;
        let path = upload.part(input.part_number)?;
        let source = self.source(
            &input.copy_source,
            (&input.copy_source_if_match, &input.copy_source_if_unmodified_since),
            (&input.copy_source_if_none_match, &input.copy_source_if_modified_since),
        )?;
        let range = match input.copy_source_range.as_deref().map(Range::parse) {
            None => None,
            Some(Ok(Range::Int { last: Some(last), .. })) if last >= source.bytes => {
                return Err(s3_error!(InvalidRange, "the source has {} bytes", source.bytes));
            }
            Some(Ok(range)) => Some(range.check(source.bytes)?),
            Some(Err(_)) => return Err(s3_error!(InvalidArgument, "expected `bytes=FIRST-LAST`")),
        };
        let draft = self.receive(Some(source.read(range)?), &request, upload.checksum()).await?;
        let checksums = draft.attributes.checksums.clone();
        let e_tag = self.commit(draft, &path, Conditions::default()).await?;
        let last_modified = Some(SystemTime::now().into());
        let result = with_checksums!(
            CopyPartResult { e_tag, last_modified, ..Default::default() },
            checksums
        );
        reply(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
    }

    async fn list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> Reply<ListMultipartUploadsOutput> {
        self.blocking(move |objects| objects.list_uploads(request.input)).await.and_then(reply)
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
        self.blocking(move |objects| objects.parts(request.input)).await.and_then(reply)
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Reply<CompleteMultipartUploadOutput> {
        self.complete(request.input).await.and_then(reply)
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Reply<AbortMultipartUploadOutput> {
        let input = request.input;
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id)?;
        self.blocking(move |objects| objects.remove_upload(&upload)).await.and_then(done)
    }
}

/// A request for another version must not read or delete the only one.
fn require_only_version(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("" | VERSION) => Ok(()),
        Some(_) => Err(s3_error!(InvalidArgument, "objects have only the version `null` here")),
    }
}

fn require(condition: Option<bool>) -> S3Result<()> {
    if condition == Some(false) { Err(s3_error!(PreconditionFailed)) } else { Ok(()) }
}

fn done<T, Output: Default>(_: T) -> Reply<Output> {
    reply(Output::default())
}

fn reply<T>(output: T) -> Reply<T> {
    Ok(S3Response::new(output))
}

fn reply_with<T>(output: T, headers: &BTreeMap<String, String>) -> Reply<T> {
    let headers = headers
        .iter()
        .filter_map(|(name, value)| Some((name.parse::<HeaderName>().ok()?, value.parse().ok()?)));
    Ok(S3Response::with_headers(output, headers.collect::<HeaderMap>()))
}
