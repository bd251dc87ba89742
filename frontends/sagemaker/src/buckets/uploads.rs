//! Multipart uploads. An upload is a folder of parts, which are joined into one file at the end.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use api::random::random_hex;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Result, s3_error};

use super::checksums::{self, Checksums, HEADERS, checksums_in, with_checksums};
use super::listing::{ListingQuery, shared_owner, truncate_page};
use super::objects::{
    self, LocalBuckets, PartInfo, StoredAttributes, UPLOADS_FOLDER, WritePreconditions,
    io_to_s3_error, list_names,
};

/// S3's limits: the number of parts, and the minimum size of every part but the last.
const MAX_PARTS: i32 = 10_000;
const MIN_PART_BYTES: u64 = 5 << 20;
/// The name of the metadata file stored next to an upload's parts. It contains `bucket/key` and
/// carries the final object's attributes.
const HEAD_FILE: &str = "head";
/// If joining the parts takes longer than this, the response is started so that the client does not
/// time out. A later error can then no longer set the HTTP status.
const RESPONSE_START_TIMEOUT: Duration = Duration::from_secs(10);

/// A multipart upload in progress.
pub(super) struct ActiveUpload {
    folder: PathBuf,
    head: objects::OpenObject,
}

impl ActiveUpload {
    pub(super) fn part_path(&self, number: i32) -> S3Result<PathBuf> {
        match number {
            1..=MAX_PARTS => Ok(self.folder.join(number.to_string())),
            _ => Err(s3_error!(InvalidArgument, "part numbers must be from 1 to {MAX_PARTS}")),
        }
    }

    pub(super) fn started_at(&self) -> &Timestamp {
        &self.head.modified
    }

    /// Returns the header name of the checksum that is computed for every part.
    pub(super) fn checksum_header(&self) -> Option<String> {
        self.head.attributes.algorithm.as_deref().map(checksums::header_name)
    }
}

impl LocalBuckets {
    pub(super) fn open_upload(&self, bucket: &str, key: &str, id: &str) -> S3Result<ActiveUpload> {
        self.bucket_path(bucket)?;
        let folder = self.0.join(UPLOADS_FOLDER).join(id);
        let exists = id.bytes().all(|digit| digit.is_ascii_hexdigit())
            && read_upload_key(&folder, bucket).is_some_and(|upload_key| upload_key == key);
        let head = exists.then(|| self.open(&folder.join(HEAD_FILE)).ok()).flatten();
        Ok(ActiveUpload { head: head.ok_or_else(|| s3_error!(NoSuchUpload))?, folder })
    }

    /// Returns the key and id of each upload to a bucket.
    pub(super) fn upload_ids(&self, bucket: &str) -> S3Result<Vec<(String, String)>> {
        let uploads_dir = self.0.join(UPLOADS_FOLDER);
        let ids = list_names(&uploads_dir)?.into_iter();
        Ok(ids
            .filter_map(|id| Some((read_upload_key(&uploads_dir.join(&id), bucket)?, id)))
            .collect())
    }

    pub(super) fn remove_upload(&self, upload: &ActiveUpload) -> S3Result<()> {
        for name in list_names(&upload.folder)? {
            self.remove(&upload.folder.join(name), |_| true)?;
        }
        store::nfs::remove_dir_all(&upload.folder).map_err(io_to_s3_error)
    }

    pub(super) async fn start_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Result<CreateMultipartUploadOutput> {
        let input = request.input;
        self.object_path(&input.bucket, &input.key)?;

        let mut attributes = StoredAttributes::from_headers(&request.headers);
        attributes.algorithm = input.checksum_algorithm.map(|it| it.as_str().to_uppercase());
        attributes.is_full_object_checksum = attributes.algorithm.as_deref()
            == Some(ChecksumAlgorithm::CRC64NVME)
            || input.checksum_type.is_some_and(|it| it.as_str() == ChecksumType::FULL_OBJECT);
        let (checksum_algorithm, checksum_type) = declared_checksum(&attributes);
        let is_known = |name: &String| HEADERS.contains(&checksums::header_name(name).as_str());
        if !attributes.algorithm.iter().all(is_known) {
            return Err(s3_error!(
                InvalidRequest,
                "the supported checksums are CRC32, CRC32C, CRC64NVME, SHA1 and SHA256"
            ));
        }

        let random = random_hex::<8>().map_err(|error| s3_error!(ServiceUnavailable, "{error}"))?;
        // Start the id with the time: a key's uploads are listed by id and must be in chronological
        // order.
        let id = format!("{:016x}{random}", UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos());
        let mut head = self.create_pending(attributes)?;
        let target = format!("{}/{}", input.bucket, input.key);
        head.append(s3s::Body::from(target).into(), |_| ()).await?;
        self.commit(
            head,
            &self.0.join(UPLOADS_FOLDER).join(&id).join(HEAD_FILE),
            WritePreconditions::default(),
        )
        .await?;

        let [bucket, key, upload_id] = [input.bucket, input.key, id].map(Some);
        Ok(CreateMultipartUploadOutput {
            bucket,
            key,
            upload_id,
            checksum_algorithm,
            checksum_type,
            ..Default::default()
        })
    }

    pub(super) fn list_uploads(
        &self,
        input: ListMultipartUploadsInput,
    ) -> S3Result<ListMultipartUploadsOutput> {
        self.bucket_path(&input.bucket)?;
        let query = ListingQuery::new(input.prefix, input.delimiter, input.encoding_type)?;
        let mut entries = self.upload_ids(&input.bucket)?;
        // An entry with an empty id stands for a common prefix rather than an upload.
        for (key, id) in &mut entries {
            if let Some(length) = query.common_prefix_len(key) {
                key.truncate(length);
                id.clear();
            }
        }

        let key_marker = input.key_marker.as_deref().unwrap_or_default();
        let upload_id_marker = input.upload_id_marker.as_ref().filter(|id| !id.is_empty());
        entries.retain(|(key, id)| {
            let is_later_upload_of_marker_key =
                key == key_marker && upload_id_marker.is_some_and(|marker| id > marker);
            key.starts_with(&query.prefix)
                && (key.as_str() > key_marker || is_later_upload_of_marker_key)
        });
        entries.sort();
        entries.dedup();

        let (page_size, has_more) = truncate_page(&mut entries, input.max_uploads)?;
        let (next_key, next_upload_id_marker) =
            entries.last().filter(|_| has_more).cloned().unzip();
        let (common_prefixes, uploads): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|(_, id)| id.is_empty());
        let uploads = uploads.into_iter().filter_map(|(key, id)| {
            let head = self.open_upload(&input.bucket, &key, &id).ok()?.head;
            let (checksum_algorithm, checksum_type) = declared_checksum(&head.attributes);
            Some(MultipartUpload {
                key: Some(query.encode_key(&key)),
                upload_id: Some(id),
                initiated: Some(head.modified),
                owner: shared_owner(),
                storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
                checksum_algorithm,
                checksum_type,
                ..Default::default()
            })
        });
        let common_prefixes = common_prefixes
            .iter()
            .map(|(key, _)| CommonPrefix { prefix: Some(query.encode_key(key)) });

        Ok(ListMultipartUploadsOutput {
            uploads: Some(uploads.collect()),
            common_prefixes: Some(common_prefixes.collect()),
            prefix: Some(query.encode_key(&query.prefix)),
            delimiter: query.encode_optional(&query.delimiter),
            key_marker: query.encode_optional(&input.key_marker),
            upload_id_marker: input.upload_id_marker,
            next_key_marker: query.encode_optional(&next_key),
            next_upload_id_marker,
            max_uploads: Some(page_size),
            is_truncated: Some(has_more),
            bucket: Some(input.bucket),
            encoding_type: query.encoding,
            ..Default::default()
        })
    }

    pub(super) fn list_upload_parts(&self, input: ListPartsInput) -> S3Result<ListPartsOutput> {
        let upload = self.open_upload(&input.bucket, &input.key, &input.upload_id)?;
        let mut numbers: Vec<i32> =
            list_names(&upload.folder)?.iter().filter_map(|name| name.parse().ok()).collect();
        numbers.retain(|number| Some(*number) > input.part_number_marker);
        numbers.sort_unstable();
        let (page_size, has_more) = truncate_page(&mut numbers, input.max_parts)?;

        let describe = |number: &i32| -> S3Result<Part> {
            let object = self.open(&upload.part_path(*number)?)?;
            let part = Part {
                part_number: Some(*number),
                size: Some(object.bytes as i64),
                e_tag: object.e_tag(),
                last_modified: Some(object.modified),
                ..Default::default()
            };
            Ok(with_checksums!(part, object.attributes.checksums))
        };

        let (checksum_algorithm, checksum_type) = declared_checksum(&upload.head.attributes);
        Ok(ListPartsOutput {
            parts: Some(numbers.iter().map(describe).collect::<S3Result<_>>()?),
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(input.upload_id),
            part_number_marker: input.part_number_marker,
            next_part_number_marker: numbers.last().copied(),
            max_parts: Some(page_size),
            is_truncated: Some(has_more),
            owner: shared_owner(),
            checksum_algorithm,
            checksum_type,
            ..Default::default()
        })
    }

    fn open_listed_part(
        &self,
        upload: &ActiveUpload,
        listed_part: &CompletedPart,
    ) -> S3Result<objects::OpenObject> {
        let part = self.open(&upload.part_path(listed_part.part_number.unwrap_or(0))?).ok();
        let part = part.filter(|part| part.e_tag() == listed_part.e_tag);
        let part = part.ok_or_else(|| s3_error!(InvalidPart))?;
        match checksums::find_mismatch(&checksums_in!(listed_part), &part.attributes.checksums) {
            Some(message) => Err(s3_error!(InvalidPart, "{message}")),
            None => Ok(part),
        }
    }

    /// Validates the parts and computes the final object's attributes, except for a full-object
    /// checksum.
    fn combined_attributes(
        &self,
        upload: &ActiveUpload,
        parts: &[CompletedPart],
    ) -> S3Result<StoredAttributes> {
        let last =
            parts.last().ok_or_else(|| s3_error!(MalformedXML, "no parts were specified"))?;
        if !parts.is_sorted_by(|previous, next| previous.part_number < next.part_number) {
            return Err(s3_error!(InvalidPartOrder));
        }

        let mut md5 = Md5::new();
        let mut part_infos = Vec::new();
        let header = upload.checksum_header();
        for listed_part in parts {
            let objects::OpenObject { bytes, attributes, .. } =
                self.open_listed_part(upload, listed_part)?;
            if bytes < MIN_PART_BYTES && listed_part.part_number != last.part_number {
                return Err(s3_error!(EntityTooSmall));
            }
            md5.update(&u128::from_str_radix(&attributes.e_tag, 16).unwrap_or(0).to_be_bytes());
            let mut checksums = attributes.checksums;
            checksums.retain(|name, _| Some(name) == header.as_ref());
            part_infos.push(PartInfo { bytes, checksums });
        }

        let sums: Vec<&Checksums> =
            part_infos.iter().map(|part_info| &part_info.checksums).collect();
        let header = header.filter(|_| !upload.head.attributes.is_full_object_checksum);
        Ok(StoredAttributes {
            e_tag: format!("{}-{}", api::hex(md5.finalize()), parts.len()),
            headers: upload.head.attributes.headers.clone(),
            tags: upload.head.attributes.tags.clone(),
            checksums: header.and_then(|it| checksums::composite(&it, &sums)).unwrap_or_default(),
            parts: part_infos,
            ..StoredAttributes::default()
        })
    }

    pub(super) async fn complete_upload(
        &self,
        mut input: CompleteMultipartUploadInput,
    ) -> S3Result<CompleteMultipartUploadOutput> {
        let destination = self.object_path(&input.bucket, &input.key)?;
        let upload = match (
            self.open_upload(&input.bucket, &input.key, &input.upload_id),
            self.open(&destination),
        ) {
            // A client retries the request if the response was lost.
            (Err(_), Ok(object)) if object.attributes.upload.as_ref() == Some(&input.upload_id) => {
                return Ok(completion_output(input, &object.attributes));
            }
            (upload, _) => upload?,
        };

        let parts = input.multipart_upload.take().and_then(|it| it.parts).unwrap_or_default();
        let mut attributes = self.combined_attributes(&upload, &parts)?;
        attributes.upload = Some(input.upload_id.clone());
        let bytes: u64 = attributes.parts.iter().map(|part_info| part_info.bytes).sum();
        if input.mpu_object_size.is_some_and(|size| size != bytes as i64) {
            return Err(s3_error!(
                InvalidRequest,
                "the parts total {bytes} bytes, which does not match the specified size"
            ));
        }

        let client_sums = checksums_in!(input);
        verify_checksums(&client_sums, &attributes.checksums)?;
        let conditions = WritePreconditions {
            if_match: input.if_match.take(),
            if_none_match: input.if_none_match.take(),
        };
        // Fail early. Both checks are repeated after the slow join.
        store::buckets::prepare_object_path(&destination).map_err(io_to_s3_error)?;
        conditions.check(self, &destination)?;

        let is_full_object =
            input.checksum_type.as_ref().is_some_and(|it| it.as_str() == ChecksumType::FULL_OBJECT);
        let mut hasher = checksums::new_hasher(|name| match upload.checksum_header() {
            Some(header) => header == name && upload.head.attributes.is_full_object_checksum,
            None => is_full_object && client_sums.contains_key(name),
        });
        let buckets = self.clone();
        let mut pending = self.create_pending(attributes)?;
        let mut assembly = tokio::spawn(async move {
            for listed_part in &parts {
                let part = buckets.open_listed_part(&upload, listed_part)?.read(None)?;
                pending.append(part, |bytes| hasher.update(bytes)).await?;
            }
            pending.attributes.checksums.extend(checksums_in!(hasher.finalize()));
            verify_checksums(&client_sums, &pending.attributes.checksums)?;
            let output = completion_output(input, &pending.attributes);
            buckets.commit(pending, &destination, conditions).await?;
            buckets.run_blocking(move |buckets| buckets.remove_upload(&upload)).await?;
            Ok::<_, S3Error>(output)
        });

        match tokio::time::timeout(RESPONSE_START_TIMEOUT, &mut assembly).await {
            Ok(result) => result.map_err(S3Error::internal_error)?,
            Err(_) => {
                let completion = async move { assembly.await.map_err(S3Error::internal_error)? };
                Ok(CompleteMultipartUploadOutput {
                    future: Some(Box::pin(completion)),
                    ..Default::default()
                })
            }
        }
    }
}

fn verify_checksums(client_sums: &Checksums, computed_sums: &Checksums) -> S3Result<()> {
    checksums::find_mismatch(client_sums, computed_sums)
        .map_or(Ok(()), |message| Err(s3_error!(BadDigest, "{message}")))
}

fn completion_output(
    input: CompleteMultipartUploadInput,
    object: &StoredAttributes,
) -> CompleteMultipartUploadOutput {
    let output = CompleteMultipartUploadOutput {
        location: Some(format!("/{}/{}", input.bucket, input.key)),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: Some(ETag::Strong(object.e_tag.clone())),
        checksum_type: checksums::checksum_type(&object.checksums).map(ChecksumType::from_static),
        ..Default::default()
    };
    with_checksums!(output, object.checksums)
}

/// Returns the checksum algorithm and type that the upload was started with.
fn declared_checksum(head: &StoredAttributes) -> (Option<ChecksumAlgorithm>, Option<ChecksumType>) {
    let kind = if head.is_full_object_checksum {
        ChecksumType::FULL_OBJECT
    } else {
        ChecksumType::COMPOSITE
    };
    head.algorithm.clone().map(|it| (it.into(), ChecksumType::from_static(kind))).unzip()
}

/// Returns the key of the upload in a folder, if the upload targets `bucket`.
fn read_upload_key(upload: &Path, bucket: &str) -> Option<String> {
    let head = store::bucket_files::BucketFileReader::open(&upload.join(HEAD_FILE)).ok()?;
    let target = String::from_utf8(head.read(0..head.bytes).ok()?.into()).ok()?;
    Some(target.strip_prefix(bucket)?.strip_prefix('/')?.to_owned())
}
