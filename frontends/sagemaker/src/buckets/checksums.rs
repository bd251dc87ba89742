//! The checksums of objects and of their parts.

use std::collections::BTreeMap;

use axum::http::HeaderMap;
use base64::prelude::{BASE64_STANDARD, Engine};
use s3s::checksum::ChecksumHasher;
use s3s::crypto::{Checksum as _, Md5};
use s3s::{S3Result, s3_error};

/// Base64 checksums, keyed by header name.
pub(super) type Checksums = BTreeMap<String, String>;

/// The header for each supported algorithm.
pub(super) const HEADERS: [&str; 5] = [
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
];

/// Extracts the [`Checksums`] from any of the `s3s` types that have one field per algorithm.
macro_rules! checksums_in {
    ($from:expr) => {{
        let from = &$from;
        let sums = [
            &from.checksum_crc32,
            &from.checksum_crc32c,
            &from.checksum_crc64nvme,
            &from.checksum_sha1,
            &from.checksum_sha256,
        ];
        let named = $crate::buckets::checksums::HEADERS.iter().zip(sums);
        named
            .filter_map(|(name, sum)| Some((name.to_string(), sum.clone()?)))
            .collect::<$crate::buckets::checksums::Checksums>()
    }};
}

/// Sets the per-algorithm fields of an `s3s` value from [`Checksums`].
macro_rules! with_checksums {
    ($value:expr, $sums:expr) => {{
        let mut value = $value;
        [
            value.checksum_crc32,
            value.checksum_crc32c,
            value.checksum_crc64nvme,
            value.checksum_sha1,
            value.checksum_sha256,
        ] = $crate::buckets::checksums::HEADERS.map(|name| $sums.get(name).cloned());
        value
    }};
}

pub(super) use {checksums_in, with_checksums};

/// Returns the header name for an algorithm such as `SHA256`.
pub(super) fn header_name(algorithm: &str) -> String {
    format!("x-amz-checksum-{}", algorithm.to_lowercase())
}

/// Creates a hasher for the algorithms whose header satisfies `is_wanted`.
pub(super) fn new_hasher(is_wanted: impl Fn(&str) -> bool) -> ChecksumHasher {
    let [crc32, crc32c, crc64nvme, sha1, sha256] = HEADERS.map(is_wanted);
    ChecksumHasher {
        crc32: crc32.then(Default::default),
        crc32c: crc32c.then(Default::default),
        crc64nvme: crc64nvme.then(Default::default),
        sha1: sha1.then(Default::default),
        sha256: sha256.then(Default::default),
        ..Default::default()
    }
}

/// Returns the value of the header `Content-MD5` for a body.
pub(super) fn content_md5(body: &[u8]) -> String {
    let mut md5 = Md5::new();
    md5.update(body);
    BASE64_STANDARD.encode(md5.finalize())
}

/// Verifies the checksums in the headers of an upload whose body is in memory.
pub(super) fn verify_body(headers: &HeaderMap, body: &[u8]) -> S3Result<()> {
    let mut hasher = new_hasher(|name| headers.contains_key(name));
    hasher.update(body);
    let mut sums = checksums_in!(hasher.finalize());
    if headers.contains_key("content-md5") {
        sums.insert("content-md5".to_owned(), content_md5(body));
    }

    match sums.iter().find(|(name, sum)| headers.get(*name).is_some_and(|sent| sent != *sum)) {
        Some((name, sum)) => {
            Err(s3_error!(BadDigest, "{name} does not match the content, which has {sum}"))
        }
        None => Ok(()),
    }
}

/// Computes the checksum of the parts' checksums, suffixed with the part count. Returns `None` if a
/// part lacks that checksum.
pub(super) fn composite(header: &str, parts: &[&Checksums]) -> Option<Checksums> {
    let mut hasher = new_hasher(|name| name == header);
    for part in parts {
        hasher.update(&BASE64_STANDARD.decode(part.get(header)?).ok()?);
    }
    let mut sums = checksums_in!(hasher.finalize());
    sums.values_mut().for_each(|sum| *sum = format!("{sum}-{}", parts.len()));
    Some(sums)
}

/// Returns S3's `ChecksumType` for these checksums.
pub(super) fn checksum_type(sums: &Checksums) -> Option<&'static str> {
    sums.values().next().map(|sum| if sum.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" })
}

/// Describes the first client checksum that differs from the computed one. The client may omit the
/// part count suffix.
pub(super) fn find_mismatch(client_sums: &Checksums, computed_sums: &Checksums) -> Option<String> {
    computed_sums.iter().find_map(|(name, sum)| {
        let client_sum = client_sums.get(name)?;
        let is_same = client_sum == sum || sum.split('-').next() == Some(client_sum.as_str());
        (!is_same).then(|| format!("{name} does not match the content, which has {sum}"))
    })
}
