//! S3's three object listings: `ListObjects`, `ListObjectsV2` and `ListObjectVersions`.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::dto::{
    CommonPrefix, EncodingType, ListBucketsInput, ListObjectVersionsInput,
    ListObjectVersionsOutput, ListObjectsInput, ListObjectsOutput, ListObjectsV2Input,
    ListObjectsV2Output, Object, ObjectStorageClass, ObjectVersion, ObjectVersionStorageClass,
    Owner,
};
use s3s::{S3ErrorCode, S3Result, s3_error};

use super::objects::LocalBuckets;
use crate::context::AWS_ACCOUNT_ID;

/// S3's limit on entries per response.
const MAX_PAGE_SIZE: i32 = 1000;
/// The version of every object in a bucket without versioning.
pub(super) const NULL_VERSION: &str = "null";
/// The characters that `encoding-type=url` escapes.
const URL_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// The keys that a listing selects, and how to encode them.
pub(super) struct ListingQuery {
    pub(super) prefix: String,
    pub(super) delimiter: Option<String>,
    pub(super) encoding: Option<EncodingType>,
}

impl ListingQuery {
    pub(super) fn new(
        prefix: Option<String>,
        delimiter: Option<String>,
        encoding: Option<EncodingType>,
    ) -> S3Result<Self> {
        if encoding.as_ref().is_some_and(|it| it.as_str() != EncodingType::URL) {
            return Err(s3_error!(InvalidArgument, "the only supported encoding-type is `url`"));
        }
        let delimiter = delimiter.filter(|delimiter| !delimiter.is_empty());
        Ok(Self { prefix: prefix.unwrap_or_default(), delimiter, encoding })
    }

    /// Returns the length of the common prefix under which a key is listed, if any.
    pub(super) fn common_prefix_len(&self, key: &str) -> Option<usize> {
        let delimiter = self.delimiter.as_deref()?;
        let offset = key.strip_prefix(&self.prefix)?.find(delimiter)?;
        Some(self.prefix.len() + offset + delimiter.len())
    }

    /// Encodes a key for the response.
    pub(super) fn encode_key(&self, key: &str) -> String {
        if self.encoding.is_some() { encode(key) } else { key.to_owned() }
    }

    pub(super) fn encode_optional(&self, key: &Option<String>) -> Option<String> {
        key.as_deref().map(|key| self.encode_key(key))
    }
}

/// Truncates `entries` to the requested page size. Returns that size and whether more entries
/// follow.
pub(super) fn truncate_page<T>(
    entries: &mut Vec<T>,
    page_size: Option<i32>,
) -> S3Result<(i32, bool)> {
    let page_size = page_size.unwrap_or(MAX_PAGE_SIZE).min(MAX_PAGE_SIZE);
    let count = usize::try_from(page_size)
        .map_err(|_| s3_error!(InvalidArgument, "the page size cannot be negative"))?;
    let has_more = count > 0 && entries.len() > count;
    entries.truncate(count);
    Ok((page_size, has_more))
}

/// Returns the single owner that is reported to all users.
pub(super) fn shared_owner() -> Option<Owner> {
    Some(Owner { id: Some(AWS_ACCOUNT_ID.to_owned()), display_name: Some("cohort".to_owned()) })
}

/// Keeps the page of the sorted bucket `names` that the request asks for, and returns the token for
/// the next page.
pub(super) fn select_bucket_page(
    names: &mut Vec<String>,
    request: &ListBucketsInput,
) -> S3Result<Option<String>> {
    let prefix = request.prefix.as_deref().unwrap_or_default();
    names.retain(|name| {
        name.starts_with(prefix) && Some(name) > request.continuation_token.as_ref()
    });

    let has_more = request.max_buckets.is_some() && truncate_page(names, request.max_buckets)?.1;
    Ok(names.last().filter(|_| has_more).cloned())
}

fn encode(key: &str) -> String {
    utf8_percent_encode(key, URL_ESCAPES).to_string()
}

fn decode(token: &str) -> String {
    percent_decode_str(token).decode_utf8_lossy().into_owned()
}

/// Converts the continuation token to the marker that the older listings use.
fn next_marker(page: &ListObjectsV2Output) -> Option<String> {
    let token = page.next_continuation_token.as_deref()?;
    Some(if page.encoding_type.is_some() { token.to_owned() } else { decode(token) })
}

impl LocalBuckets {
    pub(super) fn list(&self, input: ListObjectsV2Input) -> S3Result<ListObjectsV2Output> {
        let query = ListingQuery::new(input.prefix, input.delimiter, input.encoding_type)?;
        let mut keys = self.list_keys(&input.bucket, &query.prefix)?;
        keys.iter_mut()
            .for_each(|key| key.truncate(query.common_prefix_len(key).unwrap_or(key.len())));

        let token = input.continuation_token.as_deref().filter(|token| !token.is_empty());
        let after = token.map(decode).or_else(|| input.start_after.clone());
        keys.retain(|key| Some(key) > after.as_ref());
        keys.sort();
        keys.dedup();
        let (page_size, has_more) = truncate_page(&mut keys, input.max_keys)?;
        let next_token = keys.last().filter(|_| has_more).map(|key| encode(key));

        let mut contents = Vec::new();
        let mut common_prefixes = Vec::new();
        for key in keys {
            if query.common_prefix_len(&key).is_some() {
                common_prefixes.push(CommonPrefix { prefix: Some(query.encode_key(&key)) });
                continue;
            }
            let object = match self.open(&self.object_path(&input.bucket, &key)?) {
                Err(error) if *error.code() == S3ErrorCode::NoSuchKey => continue,
                object => object?,
            };
            contents.push(Object {
                key: Some(query.encode_key(&key)),
                e_tag: object.e_tag(),
                size: Some(object.bytes as i64),
                last_modified: Some(object.modified),
                storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
                owner: shared_owner().filter(|_| input.fetch_owner == Some(true)),
                ..Default::default()
            });
        }

        Ok(ListObjectsV2Output {
            name: Some(input.bucket),
            prefix: Some(query.encode_key(&query.prefix)),
            delimiter: query.encode_optional(&query.delimiter),
            start_after: query.encode_optional(&input.start_after),
            continuation_token: input.continuation_token,
            max_keys: Some(page_size),
            key_count: Some((contents.len() + common_prefixes.len()) as i32),
            contents: Some(contents),
            common_prefixes: Some(common_prefixes),
            is_truncated: Some(has_more),
            next_continuation_token: next_token,
            encoding_type: query.encoding,
            ..Default::default()
        })
    }

    pub(super) fn list_v1(&self, input: ListObjectsInput) -> S3Result<ListObjectsOutput> {
        // Return the prefix unencoded, because boto3 does not decode it in this response.
        let prefix = Some(input.prefix.clone().unwrap_or_default());
        let page = self.list(ListObjectsV2Input { fetch_owner: Some(true), ..input.into() })?;
        Ok(ListObjectsOutput {
            next_marker: next_marker(&page),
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

    /// Lists each object as a single version. Tools use this listing to empty a bucket, even
    /// without versioning.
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
            owner: shared_owner(),
            storage_class: Some(ObjectVersionStorageClass::from_static(
                ObjectStorageClass::STANDARD,
            )),
            version_id: Some(NULL_VERSION.to_owned()),
            is_latest: Some(true),
            ..Default::default()
        };

        Ok(ListObjectVersionsOutput {
            next_key_marker: next_marker(&page),
            next_version_id_marker: page.next_continuation_token.map(|_| NULL_VERSION.to_owned()),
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
