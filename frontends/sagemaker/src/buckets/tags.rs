//! The tags of buckets and objects.

use std::collections::BTreeMap;

use axum::http::HeaderMap;
use s3s::dto::Tag;
use s3s::{S3Result, s3_error};

pub(super) type Tags = BTreeMap<String, String>;

pub(super) const TAGGING_HEADER: &str = "x-amz-tagging";
/// S3's limits.
pub(super) const MAX_BUCKET_TAGS: usize = 50;
pub(super) const MAX_OBJECT_TAGS: usize = 10;
const MAX_KEY_CHARS: usize = 128;
const MAX_VALUE_CHARS: usize = 256;

/// Reads an upload's tags. They are not validated, because earlier releases accepted any value.
pub(super) fn from_header(headers: &HeaderMap) -> Tags {
    let encoded_tags = headers.get(TAGGING_HEADER).map(|it| it.as_bytes()).unwrap_or_default();
    form_urlencoded::parse(encoded_tags).into_owned().collect()
}

/// Validates the tags in a request's body.
pub(super) fn from_tag_set(tag_set: &[Tag], max_tags: usize) -> S3Result<Tags> {
    if tag_set.len() > max_tags {
        let count = tag_set.len();
        return Err(s3_error!(InvalidTag, "found {count} tags, expected at most {max_tags}"));
    }

    let mut tags = Tags::new();
    for tag in tag_set {
        let key = tag.key.clone().unwrap_or_default();
        let value = tag.value.clone().unwrap_or_default();
        if !(1..=MAX_KEY_CHARS).contains(&key.chars().count())
            || value.chars().count() > MAX_VALUE_CHARS
        {
            return Err(s3_error!(
                InvalidTag,
                "tag `{key:.40}`: expected a key of 1 to {MAX_KEY_CHARS} characters, and a value of \
                 at most {MAX_VALUE_CHARS}"
            ));
        }
        if tags.insert(key.clone(), value).is_some() {
            return Err(s3_error!(InvalidTag, "two tags have the key `{key}`"));
        }
    }
    Ok(tags)
}

pub(super) fn to_tag_set(tags: Tags) -> Vec<Tag> {
    tags.into_iter().map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect()
}
