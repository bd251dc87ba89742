//! Multipart uploads. An upload is a folder of parts, which are joined into one file at the end.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use api::random::random_hex;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Result, s3_error};

use super::checksums::{self, Checksums, HEADERS, checksums_in, with_checksums};
use super::listing::{Query, cut, owner};
use super::objects::{self, Attributes, Conditions, Objects, Piece, UPLOADS, failed, names};

/// Limits of S3: the parts of an upload, and the size of each part but the last.
const PARTS_MAX: i32 = 10_000;
const PART_BYTES_MIN: u64 = 5 << 20;
/// An object beside the parts of an upload. It contains `bucket/key`, and has the attributes of the whole.
const HEAD: &str = "head";
/// If joining the parts takes longer, the answer begins, so that the client does not time out. An
/// error can then no longer have its own status.
const JOIN_WAIT: Duration = Duration::from_secs(10);

/// An upload that is under way.
pub(super) struct Upload {
    folder: PathBuf,
    head: objects::Object,
}

impl Upload {
    pub(super) fn part(&self, number: i32) -> S3Result<PathBuf> {
        match number {
            1..=PARTS_MAX => Ok(self.folder.join(number.to_string())),
            _ => Err(s3_error!(InvalidArgument, "parts have numbers from 1 to {PARTS_MAX}")),
        }
    }

    /// The header of the checksum that all parts get.
    pub(super) fn checksum(&self) -> Option<String> {
        self.head.attributes.algorithm.as_deref().map(checksums::header)
    }
}

impl Objects {
    pub(super) fn upload(&self, bucket: &str, key: &str, id: &str) -> S3Result<Upload> {
        self.bucket(bucket)?;
        let folder = self.0.join(UPLOADS).join(id);
        let is_there = id.bytes().all(|digit| digit.is_ascii_hexdigit())
            && key_of(&folder, bucket).is_some_and(|found| found == key);
        let head = is_there.then(|| self.open(&folder.join(HEAD)).ok()).flatten();
        Ok(Upload { head: head.ok_or_else(|| s3_error!(NoSuchUpload))?, folder })
    }

    /// The keys and ids of the uploads to a bucket.
    pub(super) fn uploads(&self, bucket: &str) -> S3Result<Vec<(String, String)>> {
        let all = self.0.join(UPLOADS);
        let ids = names(&all)?.into_iter();
        Ok(ids.filter_map(|id| Some((key_of(&all.join(&id), bucket)?, id))).collect())
    }

    pub(super) fn remove_upload(&self, upload: &Upload) -> S3Result<()> {
        for name in names(&upload.folder)? {
            self.remove(&upload.folder.join(name), |_| true)?;
        }
        fs::remove_dir_all(&upload.folder).map_err(failed)
    }

    pub(super) async fn begin(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Result<CreateMultipartUploadOutput> {
        let input = request.input;
        self.path(&input.bucket, &input.key)?;
        let mut attributes = Attributes::of(&request.headers);
        attributes.algorithm = input.checksum_algorithm.map(|it| it.as_str().to_uppercase());
        attributes.is_full = attributes.algorithm.as_deref() == Some(ChecksumAlgorithm::CRC64NVME)
            || input.checksum_type.is_some_and(|it| it.as_str() == ChecksumType::FULL_OBJECT);
        let (checksum_algorithm, checksum_type) = declared(&attributes);
        let is_known = |name: &String| HEADERS.contains(&checksums::header(name).as_str());
        if !attributes.algorithm.iter().all(is_known) {
            return Err(s3_error!(
                InvalidRequest,
                "the checksums here are CRC32, CRC32C, CRC64NVME, SHA1 and SHA256"
            ));
        }
        let random = random_hex::<8>().map_err(|error| s3_error!(ServiceUnavailable, "{error}"))?;
        // The uploads of a key are listed by their ids, and must be in the order of time.
        let id = format!("{:016x}{random}", UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos());
        let mut head = self.draft(attributes)?;
        let target = format!("{}/{}", input.bucket, input.key);
        head.append(s3s::Body::from(target).into(), |_| ()).await?;
        self.commit(head, &self.0.join(UPLOADS).join(&id).join(HEAD), Conditions::default())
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
        self.bucket(&input.bucket)?;
        let query = Query::new(input.prefix, input.delimiter, input.encoding_type)?;
        let mut all = self.uploads(&input.bucket)?;
        for (key, id) in &mut all {
            if let Some(length) = query.group(key) {
                key.truncate(length);
                id.clear();
            }
        }
        let after = input.key_marker.as_deref().unwrap_or_default();
        let after_id = input.upload_id_marker.as_ref().filter(|id| !id.is_empty());
        all.retain(|(key, id)| {
            let is_later = key == after && after_id.is_some_and(|after| id > after);
            key.starts_with(&query.prefix) && (key.as_str() > after || is_later)
        });
        all.sort();
        all.dedup();
        let (most, has_more) = cut(&mut all, input.max_uploads)?;
        let (next_key, next_upload_id_marker) = all.last().filter(|_| has_more).cloned().unzip();
        let (groups, uploads): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|(_, id)| id.is_empty());
        let uploads = uploads.into_iter().filter_map(|(key, id)| {
            let head = self.upload(&input.bucket, &key, &id).ok()?.head;
            let (checksum_algorithm, checksum_type) = declared(&head.attributes);
            Some(MultipartUpload {
                key: Some(query.write(&key)),
                upload_id: Some(id),
                initiated: Some(head.modified),
                owner: owner(),
                storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
                checksum_algorithm,
                checksum_type,
                ..Default::default()
            })
        });
        let groups = groups.iter().map(|(key, _)| CommonPrefix { prefix: Some(query.write(key)) });
        Ok(ListMultipartUploadsOutput {
            uploads: Some(uploads.collect()),
            common_prefixes: Some(groups.collect()),
            prefix: Some(query.write(&query.prefix)),
            delimiter: query.written(&query.delimiter),
            key_marker: query.written(&input.key_marker),
            upload_id_marker: input.upload_id_marker,
            next_key_marker: query.written(&next_key),
            next_upload_id_marker,
            max_uploads: Some(most),
            is_truncated: Some(has_more),
            bucket: Some(input.bucket),
            encoding_type: query.encoding,
            ..Default::default()
        })
    }

    pub(super) fn parts(&self, input: ListPartsInput) -> S3Result<ListPartsOutput> {
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id)?;
        let mut numbers: Vec<i32> =
            names(&upload.folder)?.iter().filter_map(|name| name.parse().ok()).collect();
        numbers.retain(|number| Some(*number) > input.part_number_marker);
        numbers.sort_unstable();
        let (most, has_more) = cut(&mut numbers, input.max_parts)?;
        let describe = |number: &i32| -> S3Result<Part> {
            let found = self.open(&upload.part(*number)?)?;
            let part = Part {
                part_number: Some(*number),
                size: Some(found.bytes as i64),
                e_tag: found.e_tag(),
                last_modified: Some(found.modified),
                ..Default::default()
            };
            Ok(with_checksums!(part, found.attributes.checksums))
        };
        let (checksum_algorithm, checksum_type) = declared(&upload.head.attributes);
        Ok(ListPartsOutput {
            parts: Some(numbers.iter().map(describe).collect::<S3Result<_>>()?),
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(input.upload_id),
            part_number_marker: input.part_number_marker,
            next_part_number_marker: numbers.last().copied(),
            max_parts: Some(most),
            is_truncated: Some(has_more),
            owner: owner(),
            checksum_algorithm,
            checksum_type,
            ..Default::default()
        })
    }

    fn named_part(&self, upload: &Upload, named: &CompletedPart) -> S3Result<objects::Object> {
        let part = self.open(&upload.part(named.part_number.unwrap_or(0))?).ok();
        let part = part.filter(|part| part.e_tag() == named.e_tag);
        let part = part.ok_or_else(|| s3_error!(InvalidPart))?;
        match checksums::mismatch(&checksums_in!(named), &part.attributes.checksums) {
            Some(problem) => Err(s3_error!(InvalidPart, "{problem}")),
            None => Ok(part),
        }
    }

    /// The attributes of the object that consists of these parts, but for a checksum of the whole.
    fn joined(&self, upload: &Upload, parts: &[CompletedPart]) -> S3Result<Attributes> {
        let last = parts.last().ok_or_else(|| s3_error!(MalformedXML, "no part is named"))?;
        if !parts.is_sorted_by(|one, next| one.part_number < next.part_number) {
            return Err(s3_error!(InvalidPartOrder));
        }
        let (mut md5, mut pieces, header) = (Md5::new(), Vec::new(), upload.checksum());
        for named in parts {
            let objects::Object { bytes, attributes, .. } = self.named_part(upload, named)?;
            if bytes < PART_BYTES_MIN && named.part_number != last.part_number {
                return Err(s3_error!(EntityTooSmall));
            }
            md5.update(&u128::from_str_radix(&attributes.e_tag, 16).unwrap_or(0).to_be_bytes());
            let mut checksums = attributes.checksums;
            checksums.retain(|name, _| Some(name) == header.as_ref());
            pieces.push(Piece { bytes, checksums });
        }
        let sums: Vec<&Checksums> = pieces.iter().map(|piece| &piece.checksums).collect();
        let header = header.filter(|_| !upload.head.attributes.is_full);
        Ok(Attributes {
            e_tag: format!("{}-{}", api::hex(md5.finalize()), parts.len()),
            headers: upload.head.attributes.headers.clone(),
            checksums: header.and_then(|it| checksums::composite(&it, &sums)).unwrap_or_default(),
            parts: pieces,
            ..Attributes::default()
        })
    }

    pub(super) async fn complete(
        &self,
        mut input: CompleteMultipartUploadInput,
    ) -> S3Result<CompleteMultipartUploadOutput> {
        let to = self.path(&input.bucket, &input.key)?;
        let upload =
            match (self.upload(&input.bucket, &input.key, &input.upload_id), self.open(&to)) {
                // A client repeats the request if the answer was lost.
                (Err(_), Ok(object))
                    if object.attributes.upload.as_ref() == Some(&input.upload_id) =>
                {
                    return Ok(completed(input, &object.attributes));
                }
                (upload, _) => upload?,
            };
        let parts = input.multipart_upload.take().and_then(|it| it.parts).unwrap_or_default();
        let mut attributes = self.joined(&upload, &parts)?;
        attributes.upload = Some(input.upload_id.clone());
        let bytes: u64 = attributes.parts.iter().map(|piece| piece.bytes).sum();
        if input.mpu_object_size.is_some_and(|size| size != bytes as i64) {
            return Err(s3_error!(
                InvalidRequest,
                "the parts have {bytes} bytes, not the given size"
            ));
        }
        let given = checksums_in!(input);
        verify(&given, &attributes.checksums)?;
        let conditions =
            Conditions { is: input.if_match.take(), is_not: input.if_none_match.take() };
        // Both are checked again after the join, which takes long.
        store::buckets::make_room(&to).map_err(failed)?;
        conditions.check(self, &to)?;
        let is_full =
            input.checksum_type.as_ref().is_some_and(|it| it.as_str() == ChecksumType::FULL_OBJECT);
        let mut hasher = checksums::hasher(|name| match upload.checksum() {
            Some(header) => header == name && upload.head.attributes.is_full,
            None => is_full && given.contains_key(name),
        });
        let (objects, mut draft) = (self.clone(), self.draft(attributes)?);
        let mut join = tokio::spawn(async move {
            for named in &parts {
                let part = objects.named_part(&upload, named)?.read(None)?;
                draft.append(part, |bytes| hasher.update(bytes)).await?;
            }
            draft.attributes.checksums.extend(checksums_in!(hasher.finalize()));
            verify(&given, &draft.attributes.checksums)?;
            let output = completed(input, &draft.attributes);
            objects.commit(draft, &to, conditions).await?;
            objects.blocking(move |objects| objects.remove_upload(&upload)).await?;
            Ok::<_, S3Error>(output)
        });
        match tokio::time::timeout(JOIN_WAIT, &mut join).await {
            Ok(joined) => joined.map_err(S3Error::internal_error)?,
            Err(_) => {
                let rest = async move { join.await.map_err(S3Error::internal_error)? };
                Ok(CompleteMultipartUploadOutput {
                    future: Some(Box::pin(rest)),
                    ..Default::default()
                })
            }
        }
    }
}

fn verify(given: &Checksums, found: &Checksums) -> S3Result<()> {
    checksums::mismatch(given, found)
        .map_or(Ok(()), |problem| Err(s3_error!(BadDigest, "{problem}")))
}

fn completed(
    input: CompleteMultipartUploadInput,
    object: &Attributes,
) -> CompleteMultipartUploadOutput {
    let output = CompleteMultipartUploadOutput {
        location: Some(format!("/{}/{}", input.bucket, input.key)),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: Some(ETag::Strong(object.e_tag.clone())),
        checksum_type: checksums::kind(&object.checksums).map(ChecksumType::from_static),
        ..Default::default()
    };
    with_checksums!(output, object.checksums)
}

/// The checksum that an upload was begun with.
fn declared(head: &Attributes) -> (Option<ChecksumAlgorithm>, Option<ChecksumType>) {
    let kind = if head.is_full { ChecksumType::FULL_OBJECT } else { ChecksumType::COMPOSITE };
    head.algorithm.clone().map(|it| (it.into(), ChecksumType::from_static(kind))).unzip()
}

/// The key of the upload in a folder, if it is for this bucket.
fn key_of(upload: &Path, bucket: &str) -> Option<String> {
    let head = store::bucket_files::Reader::open(&upload.join(HEAD)).ok()?;
    let target = String::from_utf8(head.read(0..head.bytes).ok()?.into()).ok()?;
    Some(target.strip_prefix(bucket)?.strip_prefix('/')?.to_owned())
}
