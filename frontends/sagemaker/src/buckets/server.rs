//! Implements the S3 operations on a local folder. The `s3s` crate handles the protocol and
//! verifies signatures. `settings/route.rs` creates buckets and serves their settings.

use std::collections::BTreeMap;
use std::fs;
use std::time::SystemTime;

use axum::http::{HeaderMap, HeaderName, header};
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};

use super::access::S3RequestContext;
use super::checksums::{self, with_checksums};
use super::listing::{NULL_VERSION, select_bucket_page, shared_owner, truncate_page};
use super::members::ENCRYPTION_HEADER;
use super::objects::{
    self, LocalBuckets, StoredAttributes, WritePreconditions, io_to_s3_error, list_names,
};
use super::settings::{owner_grants, require_private_acl};
use super::tags::{self, MAX_OBJECT_TAGS, Tags};

type S3Reply<T> = S3Result<S3Response<T>>;

/// Marks a response in which S3 writes the ETag without quotes. `s3s` always adds them.
#[derive(Clone)]
pub(super) struct UnquotedETag;

impl LocalBuckets {
    fn open_object(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
    ) -> S3Result<objects::OpenObject> {
        require_null_version(version)?;
        self.open(&self.object_path(bucket, key)?)
    }

    /// Opens the source of a copy and checks its preconditions, each given as an ETag and a time.
    fn open_copy_source(
        &self,
        source: &CopySource,
        if_match: (&Option<ETagCondition>, &Option<Timestamp>),
        if_none_match: (&Option<ETagCondition>, &Option<Timestamp>),
    ) -> S3Result<objects::OpenObject> {
        let CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(s3_error!(NotImplemented));
        };

        let object = self.open_object(bucket, key, version_id.as_deref())?;
        require_precondition(object.matches_version(if_match.0, if_match.1))?;
        require_precondition(
            object.matches_version(if_none_match.0, if_none_match.1).map(|is_match| !is_match),
        )?;
        Ok(object)
    }

    /// Deletes an object if it matches the ETag, time and size in `identifier`.
    fn delete_if_matches(&self, bucket: &str, identifier: &ObjectIdentifier) -> S3Result<()> {
        require_null_version(identifier.version_id.as_deref())?;
        self.remove(&self.object_path(bucket, &identifier.key)?, |object| {
            identifier
                .e_tag
                .as_ref()
                .is_none_or(|it| ["*", &object.attributes.e_tag].contains(&it.value()))
                && identifier.last_modified_time.as_ref().is_none_or(|it| *it == object.modified)
                && identifier.size.is_none_or(|it| it == object.bytes as i64)
        })
    }
}

#[async_trait::async_trait]
impl S3 for LocalBuckets {
    async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> S3Reply<HeadBucketOutput> {
        self.bucket_path(&request.input.bucket).and_then(empty_reply)
    }

    async fn get_bucket_location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> S3Reply<GetBucketLocationOutput> {
        self.bucket_path(&request.input.bucket).and_then(empty_reply)
    }

    async fn delete_bucket(
        &self,
        request: S3Request<DeleteBucketInput>,
    ) -> S3Reply<DeleteBucketOutput> {
        let bucket = request.input.bucket;
        let delete = move |buckets: Self| {
            let mut uploads = Vec::new();
            for (key, id) in buckets.upload_ids(&bucket)? {
                uploads.extend(buckets.open_upload(&bucket, &key, &id).ok());
            }
            buckets.remove_bucket(&bucket)?;
            uploads.iter().try_for_each(|upload| buckets.remove_upload(upload))
        };
        self.run_blocking(delete).await.and_then(empty_reply)
    }

    async fn list_buckets(
        &self,
        request: S3Request<ListBucketsInput>,
    ) -> S3Reply<ListBucketsOutput> {
        let context = S3RequestContext::from_extensions(&request.extensions)?;
        let records = context.authorization()?.records();
        let mut names = list_names(&self.0)?;
        names.retain(|name| {
            self.bucket_path(name).is_ok() && context.can_see_bucket(&records, name)
        });

        let continuation_token = select_bucket_page(&mut names, &request.input)?;
        let buckets = names.into_iter().filter_map(|name| {
            let metadata = self.bucket_path(&name).ok()?.metadata().ok()?;
            let creation_date =
                metadata.created().or(metadata.modified()).ok().map(Timestamp::from);
            Some(Bucket { name: Some(name), creation_date, ..Default::default() })
        });
        reply(ListBucketsOutput {
            buckets: Some(buckets.collect()),
            continuation_token,
            owner: shared_owner(),
            prefix: request.input.prefix,
        })
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> S3Reply<ListObjectsV2Output> {
        self.run_blocking(move |buckets| buckets.list(request.input)).await.and_then(reply)
    }

    async fn list_objects(
        &self,
        request: S3Request<ListObjectsInput>,
    ) -> S3Reply<ListObjectsOutput> {
        self.run_blocking(move |buckets| buckets.list_v1(request.input)).await.and_then(reply)
    }

    async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> S3Reply<ListObjectVersionsOutput> {
        self.run_blocking(move |buckets| buckets.list_versions(request.input)).await.and_then(reply)
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> S3Reply<GetObjectOutput> {
        let input = request.input;
        let object = self.open_object(&input.bucket, &input.key, input.version_id.as_deref())?;
        require_precondition(object.matches_version(&input.if_match, &input.if_unmodified_since))?;
        if object.matches_version(&input.if_none_match, &input.if_modified_since) == Some(true) {
            let mut error = s3_error!(NotModified);
            let e_tag = object.e_tag().and_then(|it| it.to_http_header().ok());
            error.set_headers(e_tag.map(|it| (header::ETAG, it)).into_iter().collect());
            return Err(error);
        }

        let bytes = object.bytes;
        let StoredAttributes { mut headers, mut checksums, parts, .. } = object.attributes.clone();
        let checksum_kind = checksums::checksum_type(&checksums);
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
        if object.is_encrypted() {
            headers.insert(ENCRYPTION_HEADER.into(), ServerSideEncryption::AES256.into());
        }

        let wants_checksums = input.checksum_mode.is_some() || input.part_number.is_some();
        if let Some(checksum_kind) =
            checksum_kind.filter(|_| wants_checksums && !checksums.is_empty())
        {
            headers.insert("x-amz-checksum-type".into(), checksum_kind.into());
            headers.extend(checksums);
        }

        // Query parameters can override headers, such as the download's file name.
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
        reply_with_headers(output, &headers)
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> S3Reply<HeadObjectOutput> {
        let expires = request.input.response_expires.as_ref();
        let overridden_headers = HeadObjectOutput {
            cache_control: request.input.response_cache_control.clone(),
            content_disposition: request.input.response_content_disposition.clone(),
            content_encoding: request.input.response_content_encoding.clone(),
            content_language: request.input.response_content_language.clone(),
            content_type: request.input.response_content_type.clone(),
            expires: expires
                .and_then(|it| super::members::format_time(it, TimestampFormat::HttpDate)),
            ..Default::default()
        };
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

        Ok(self.get_object(request).await?.map_output(|output| HeadObjectOutput {
            e_tag: output.e_tag,
            last_modified: output.last_modified,
            content_length: output.content_length,
            content_range: output.content_range,
            ..overridden_headers
        }))
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> S3Reply<GetObjectAttributesOutput> {
        let input = request.input;
        let object = self.open_object(&input.bucket, &input.key, input.version_id.as_deref())?;
        let wants = |name: &str| {
            let mut names =
                input.object_attributes.iter().flat_map(|list| list.as_str().split(','));
            names.any(|attribute| attribute.trim() == name)
        };

        let StoredAttributes { checksums, parts, .. } = &object.attributes;
        let remaining_parts =
            parts.iter().zip(1..).filter(|(_, it)| Some(*it) > input.part_number_marker);
        let remaining_parts = remaining_parts.map(|(part_info, number)| {
            let part_number = Some(number);
            let size = Some(part_info.bytes as i64);
            with_checksums!(
                ObjectPart { part_number, size, ..Default::default() },
                part_info.checksums
            )
        });
        let mut page: Vec<ObjectPart> = remaining_parts.collect();
        let (page_size, has_more) = truncate_page(&mut page, input.max_parts)?;
        let object_parts = GetObjectAttributesParts {
            is_truncated: Some(has_more),
            max_parts: Some(page_size),
            part_number_marker: input.part_number_marker,
            next_part_number_marker: page.last().and_then(|part| part.part_number),
            parts: Some(page),
            total_parts_count: Some(parts.len() as i32),
        };

        let checksum = checksums::checksum_type(checksums).map(|checksum_kind| {
            let checksum_type = Some(ChecksumType::from_static(checksum_kind));
            with_checksums!(Checksum { checksum_type, ..Default::default() }, checksums)
        });

        let class = StorageClass::from_static(StorageClass::STANDARD);
        let mut response = S3Response::new(GetObjectAttributesOutput {
            checksum: checksum.filter(|_| wants(ObjectAttributes::CHECKSUM)),
            e_tag: object.e_tag().filter(|_| wants(ObjectAttributes::ETAG)),
            object_parts: (wants(ObjectAttributes::OBJECT_PARTS) && !parts.is_empty())
                .then_some(object_parts),
            object_size: wants(ObjectAttributes::OBJECT_SIZE).then_some(object.bytes as i64),
            storage_class: wants(ObjectAttributes::STORAGE_CLASS).then_some(class),
            last_modified: Some(object.modified.clone()),
            ..Default::default()
        });
        response.extensions.insert(UnquotedETag);
        Ok(response)
    }

    async fn get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> S3Reply<GetObjectTaggingOutput> {
        let input = request.input;
        let object = self.open_object(&input.bucket, &input.key, input.version_id.as_deref())?;
        reply(GetObjectTaggingOutput {
            tag_set: tags::to_tag_set(object.attributes.tags),
            version_id: None,
        })
    }

    async fn put_object_tagging(
        &self,
        request: S3Request<PutObjectTaggingInput>,
    ) -> S3Reply<PutObjectTaggingOutput> {
        let input = request.input;
        require_null_version(input.version_id.as_deref())?;
        let path = self.object_path(&input.bucket, &input.key)?;
        let tags = tags::from_tag_set(&input.tagging.tag_set, MAX_OBJECT_TAGS)?;
        self.run_blocking(move |buckets| buckets.set_tags(&path, tags)).await.and_then(empty_reply)
    }

    async fn delete_object_tagging(
        &self,
        request: S3Request<DeleteObjectTaggingInput>,
    ) -> S3Reply<DeleteObjectTaggingOutput> {
        let input = request.input;
        require_null_version(input.version_id.as_deref())?;
        let path = self.object_path(&input.bucket, &input.key)?;
        self.run_blocking(move |buckets| buckets.set_tags(&path, Tags::new()))
            .await
            .and_then(empty_reply)
    }

    async fn get_object_acl(
        &self,
        request: S3Request<GetObjectAclInput>,
    ) -> S3Reply<GetObjectAclOutput> {
        let input = request.input;
        self.open_object(&input.bucket, &input.key, input.version_id.as_deref())?;
        reply(GetObjectAclOutput {
            grants: Some(owner_grants()),
            owner: shared_owner(),
            request_charged: None,
        })
    }

    /// Accepts a private ACL, which every object already has.
    async fn put_object_acl(
        &self,
        request: S3Request<PutObjectAclInput>,
    ) -> S3Reply<PutObjectAclOutput> {
        let input = request.input;
        self.open_object(&input.bucket, &input.key, input.version_id.as_deref())?;
        require_private_acl(&request.headers, input.access_control_policy.as_ref())
            .and_then(empty_reply)
    }

    async fn put_object(&self, mut request: S3Request<PutObjectInput>) -> S3Reply<PutObjectOutput> {
        let body = request.input.body.take();
        let input = &request.input;
        let path = self.object_path(&input.bucket, &input.key)?;
        // `members.rs` refuses the header, but an HTML form can have this member too.
        if input.write_offset_bytes.is_some() {
            return Err(s3_error!(NotImplemented, "objects cannot be appended to here"));
        }

        let pending = self.receive(body, &request, None).await?;
        // The bucket may have been deleted during the upload.
        let bucket = self.bucket_path(&input.bucket)?;
        if input.key.ends_with('/') {
            // Create the folder itself, so that jobs see it.
            fs::create_dir_all(bucket.join(&input.key)).map_err(io_to_s3_error)?;
        }

        let checksums = pending.attributes.checksums.clone();
        let e_tag = self
            .commit(pending, &path, WritePreconditions::from_headers(&request.headers)?)
            .await?;
        reply_with_headers(PutObjectOutput { e_tag, ..Default::default() }, &checksums)
    }

    async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> S3Reply<CopyObjectOutput> {
        let input = request.input;
        let source = self.open_copy_source(
            &input.copy_source,
            (&input.copy_source_if_match, &input.copy_source_if_unmodified_since),
            (&input.copy_source_if_none_match, &input.copy_source_if_modified_since),
        )?;

        let destination = self.object_path(&input.bucket, &input.key)?;
        let mut pending =
            self.create_pending(StoredAttributes { upload: None, ..source.attributes.clone() })?;
        if input.metadata_directive.is_some_and(|it| it.as_str() == MetadataDirective::REPLACE) {
            pending.attributes.headers = StoredAttributes::from_headers(&request.headers).headers;
        }
        if input.tagging_directive.is_some_and(|it| it.as_str() == TaggingDirective::REPLACE) {
            pending.attributes.tags = tags::from_header(&request.headers);
        }

        let checksum_header =
            input.checksum_algorithm.map(|it| checksums::header_name(it.as_str()));
        let mut hasher = checksums::new_hasher(|name| checksum_header.as_deref() == Some(name));
        pending.append(source.read(None)?, |bytes| hasher.update(bytes)).await?;
        if checksum_header.is_some() {
            pending.attributes.checksums = checksums::checksums_in!(hasher.finalize());
        }

        let checksums = pending.attributes.checksums.clone();
        let e_tag = self
            .commit(pending, &destination, WritePreconditions::from_headers(&request.headers)?)
            .await?;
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
    ) -> S3Reply<DeleteObjectOutput> {
        let input = request.input;
        let identifier = ObjectIdentifier {
            key: input.key,
            version_id: input.version_id,
            e_tag: input.if_match.and_then(ETagCondition::into_etag),
            last_modified_time: input.if_match_last_modified_time,
            size: input.if_match_size,
        };
        self.run_blocking(move |buckets| buckets.delete_if_matches(&input.bucket, &identifier))
            .await
            .and_then(empty_reply)
    }

    async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> S3Reply<DeleteObjectsOutput> {
        let DeleteObjectsInput { bucket, delete, .. } = request.input;
        self.bucket_path(&bucket)?;

        self.run_blocking(move |buckets| {
            let mut deleted = Vec::new();
            let mut errors = Vec::new();
            for identifier in delete.objects {
                let outcome = buckets.delete_if_matches(&bucket, &identifier);
                let key = Some(identifier.key);
                let version_id = identifier.version_id;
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
    ) -> S3Reply<CreateMultipartUploadOutput> {
        self.start_upload(request).await.and_then(reply)
    }

    async fn upload_part(
        &self,
        mut request: S3Request<UploadPartInput>,
    ) -> S3Reply<UploadPartOutput> {
        let body = request.input.body.take();
        let input = &request.input;
        let upload = self.open_upload(&input.bucket, &input.key, &input.upload_id)?;
        let path = upload.part_path(input.part_number)?;
        let pending = self.receive(body, &request, upload.checksum_header()).await?;
        // The upload may have been aborted in the meantime.
        self.open_upload(&input.bucket, &input.key, &input.upload_id)?;

        let checksums = pending.attributes.checksums.clone();
        let e_tag = self.commit(pending, &path, WritePreconditions::default()).await?;
        reply_with_headers(UploadPartOutput { e_tag, ..Default::default() }, &checksums)
    }

    async fn upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> S3Reply<UploadPartCopyOutput> {
        let input = &request.input;
        let upload = self.open_upload(&input.bucket, &input.key, &input.upload_id)?;
        let path = upload.part_path(input.part_number)?;
        let source = self.open_copy_source(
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

        let pending =
            self.receive(Some(source.read(range)?), &request, upload.checksum_header()).await?;
        let checksums = pending.attributes.checksums.clone();
        let e_tag = self.commit(pending, &path, WritePreconditions::default()).await?;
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
    ) -> S3Reply<ListMultipartUploadsOutput> {
        self.run_blocking(move |buckets| buckets.list_uploads(request.input)).await.and_then(reply)
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> S3Reply<ListPartsOutput> {
        self.run_blocking(move |buckets| buckets.list_upload_parts(request.input))
            .await
            .and_then(reply)
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> S3Reply<CompleteMultipartUploadOutput> {
        self.complete_upload(request.input).await.and_then(reply)
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> S3Reply<AbortMultipartUploadOutput> {
        let input = request.input;
        let upload = self.open_upload(&input.bucket, &input.key, &input.upload_id)?;
        require_precondition(
            input.if_match_initiated_time.map(|time| time == *upload.started_at()),
        )?;
        self.run_blocking(move |buckets| buckets.remove_upload(&upload)).await.and_then(empty_reply)
    }
}

/// Rejects any version id other than `null`. Ignoring the id would make a request for an old
/// version read or delete the current object.
fn require_null_version(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("" | NULL_VERSION) => Ok(()),
        Some(_) => Err(s3_error!(InvalidArgument, "objects have only the version `null` here")),
    }
}

fn require_precondition(condition: Option<bool>) -> S3Result<()> {
    if condition == Some(false) { Err(s3_error!(PreconditionFailed)) } else { Ok(()) }
}

fn empty_reply<T, Output: Default>(_: T) -> S3Reply<Output> {
    reply(Output::default())
}

fn reply<T>(output: T) -> S3Reply<T> {
    Ok(S3Response::new(output))
}

fn reply_with_headers<T>(output: T, headers: &BTreeMap<String, String>) -> S3Reply<T> {
    let headers = headers
        .iter()
        .filter_map(|(name, value)| Some((name.parse::<HeaderName>().ok()?, value.parse().ok()?)));
    Ok(S3Response::with_headers(output, headers.collect::<HeaderMap>()))
}
