//! Listings of objects, in the three forms that S3 has for them.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::dto::{
    CommonPrefix, EncodingType, ListObjectVersionsInput, ListObjectVersionsOutput,
    ListObjectsInput, ListObjectsOutput, ListObjectsV2Input, ListObjectsV2Output, Object,
    ObjectStorageClass, ObjectVersion, ObjectVersionStorageClass, Owner,
};
use s3s::{S3ErrorCode, S3Result, s3_error};

use super::objects::Objects;
use crate::context::ACCOUNT;

/// S3's limit for the entries of one answer.
const PAGE_MAX: i32 = 1000;
/// The version of every object in a bucket without versioning.
pub(super) const VERSION: &str = "null";
/// What `encoding-type=url` encodes.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Which keys a request asks for, and how they are written.
pub(super) struct Query {
    pub(super) prefix: String,
    pub(super) delimiter: Option<String>,
    pub(super) encoding: Option<EncodingType>,
}

impl Query {
    pub(super) fn new(
        prefix: Option<String>,
        delimiter: Option<String>,
        encoding: Option<EncodingType>,
    ) -> S3Result<Self> {
        if encoding.as_ref().is_some_and(|it| it.as_str() != EncodingType::URL) {
            return Err(s3_error!(InvalidArgument, "the only encoding-type is `url`"));
        }
        let delimiter = delimiter.filter(|delimiter| !delimiter.is_empty());
        Ok(Self { prefix: prefix.unwrap_or_default(), delimiter, encoding })
    }

    /// The length of the common prefix under which a key is listed, if it has one.
    pub(super) fn group(&self, key: &str) -> Option<usize> {
        let delimiter = self.delimiter.as_deref()?;
        let found = key.strip_prefix(&self.prefix)?.find(delimiter)?;
        Some(self.prefix.len() + found + delimiter.len())
    }

    /// A key as the answer has it.
    pub(super) fn write(&self, key: &str) -> String {
        if self.encoding.is_some() { encode(key) } else { key.to_owned() }
    }

    pub(super) fn written(&self, key: &Option<String>) -> Option<String> {
        key.as_deref().map(|key| self.write(key))
    }
}

/// Cuts a list to the length that a request asks for. Returns that length, and whether more follows.
pub(super) fn cut<T>(all: &mut Vec<T>, most: Option<i32>) -> S3Result<(i32, bool)> {
    let most = most.unwrap_or(PAGE_MAX).min(PAGE_MAX);
    let count = usize::try_from(most)
        .map_err(|_| s3_error!(InvalidArgument, "the length of a page cannot be negative"))?;
    let has_more = count > 0 && all.len() > count;
    all.truncate(count);
    Ok((most, has_more))
}

/// All users share the buckets.
pub(super) fn owner() -> Option<Owner> {
    Some(Owner { id: Some(ACCOUNT.to_owned()), display_name: Some("cohort".to_owned()) })
}

fn encode(key: &str) -> String {
    utf8_percent_encode(key, ENCODED).to_string()
}

fn decode(token: &str) -> String {
    percent_decode_str(token).decode_utf8_lossy().into_owned()
}

/// The key in a token, as a marker of the older listings.
fn marker(page: &ListObjectsV2Output) -> Option<String> {
    let token = page.next_continuation_token.as_deref()?;
    Some(if page.encoding_type.is_some() { token.to_owned() } else { decode(token) })
}

impl Objects {
    pub(super) fn list(&self, input: ListObjectsV2Input) -> S3Result<ListObjectsV2Output> {
        let query = Query::new(input.prefix, input.delimiter, input.encoding_type)?;
        let mut keys = self.keys(&input.bucket, &query.prefix)?;
        keys.iter_mut().for_each(|key| key.truncate(query.group(key).unwrap_or(key.len())));
        let token = input.continuation_token.as_deref().filter(|token| !token.is_empty());
        let after = token.map(decode).or_else(|| input.start_after.clone());
        keys.retain(|key| Some(key) > after.as_ref());
        keys.sort();
        keys.dedup();
        let (most, has_more) = cut(&mut keys, input.max_keys)?;
        let next = keys.last().filter(|_| has_more).map(|key| encode(key));
        let (mut contents, mut groups) = (Vec::new(), Vec::new());
        for key in keys {
            if query.group(&key).is_some() {
                groups.push(CommonPrefix { prefix: Some(query.write(&key)) });
                continue;
            }
            let object = match self.open(&self.path(&input.bucket, &key)?) {
                Err(error) if *error.code() == S3ErrorCode::NoSuchKey => continue,
                object => object?,
            };
            contents.push(Object {
                key: Some(query.write(&key)),
                e_tag: object.e_tag(),
                size: Some(object.bytes as i64),
                last_modified: Some(object.modified),
                storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
                owner: owner().filter(|_| input.fetch_owner == Some(true)),
                ..Default::default()
            });
        }
        Ok(ListObjectsV2Output {
            name: Some(input.bucket),
            prefix: Some(query.write(&query.prefix)),
            delimiter: query.written(&query.delimiter),
            start_after: query.written(&input.start_after),
            continuation_token: input.continuation_token,
            max_keys: Some(most),
            key_count: Some((contents.len() + groups.len()) as i32),
            contents: Some(contents),
            common_prefixes: Some(groups),
            is_truncated: Some(has_more),
            next_continuation_token: next,
            encoding_type: query.encoding,
            ..Default::default()
        })
    }

    pub(super) fn list_v1(&self, input: ListObjectsInput) -> S3Result<ListObjectsOutput> {
        // boto3 does not decode the prefix of this answer.
        let prefix = Some(input.prefix.clone().unwrap_or_default());
        let page = self.list(ListObjectsV2Input { fetch_owner: Some(true), ..input.into() })?;
        Ok(ListObjectsOutput {
            next_marker: marker(&page),
            marker: Some(page.start_after.unwrap_or_default()),
            prefix,
            name: page.name,
            delimiter: page.delimiter,
            max_keys: page.max_keys,
            contents: page.contents,
            common_prefixes: page.common_prefixes,
            is_truncated: page.is_truncated,
            encoding_type: page.encoding_type,
            ..Default::default()
        })
    }

    /// Tools use this listing to empty any bucket.
    pub(super) fn list_versions(
        &self,
        input: ListObjectVersionsInput,
    ) -> S3Result<ListObjectVersionsOutput> {
        let page = self.list(ListObjectsV2Input {
            bucket: input.bucket,
            prefix: input.prefix,
            delimiter: input.delimiter,
            encoding_type: input.encoding_type,
            max_keys: input.max_keys,
            start_after: input.key_marker,
            ..Default::default()
        })?;
        let version = |object: Object| ObjectVersion {
            key: object.key,
            e_tag: object.e_tag,
            size: object.size,
            last_modified: object.last_modified,
            owner: owner(),
            storage_class: Some(ObjectVersionStorageClass::from_static(
                ObjectStorageClass::STANDARD,
            )),
            version_id: Some(VERSION.to_owned()),
            is_latest: Some(true),
            ..Default::default()
        };
        Ok(ListObjectVersionsOutput {
            next_key_marker: marker(&page),
            next_version_id_marker: page.next_continuation_token.map(|_| VERSION.to_owned()),
            key_marker: Some(page.start_after.unwrap_or_default()),
            version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
            versions: Some(page.contents.into_iter().flatten().map(version).collect()),
            name: page.name,
            prefix: page.prefix,
            delimiter: page.delimiter,
            max_keys: page.max_keys,
            common_prefixes: page.common_prefixes,
            is_truncated: page.is_truncated,
            encoding_type: page.encoding_type,
            ..Default::default()
        })
    }
}
