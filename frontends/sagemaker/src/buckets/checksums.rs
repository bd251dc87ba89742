//! The checksums of objects and of their parts.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use s3s::checksum::ChecksumHasher;

/// Checksums in Base64, by the names of their headers.
pub(super) type Checksums = BTreeMap<String, String>;

/// The headers of all algorithms.
pub(super) const HEADERS: [&str; 5] = [
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
];

/// The [`Checksums`] in one of the many types of `s3s` that have a field for each algorithm.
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

/// Such a value, with these [`Checksums`].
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

/// The header of an algorithm, such as `SHA256`.
pub(super) fn header(algorithm: &str) -> String {
    format!("x-amz-checksum-{}", algorithm.to_lowercase())
}

/// Computes the checksums whose headers are wanted.
pub(super) fn hasher(is_wanted: impl Fn(&str) -> bool) -> ChecksumHasher {
    let [crc32, crc32c, crc64nvme, sha1, sha256] = HEADERS.map(is_wanted);
    ChecksumHasher {
        crc32: crc32.then(Default::default),
        crc32c: crc32c.then(Default::default),
        crc64nvme: crc64nvme.then(Default::default),
        sha1: sha1.then(Default::default),
        sha256: sha256.then(Default::default),
    }
}

/// The checksum of the checksums of all parts, with their number. `None` if a part lacks it.
pub(super) fn composite(header: &str, parts: &[&Checksums]) -> Option<Checksums> {
    let mut hasher = hasher(|name| name == header);
    for part in parts {
        hasher.update(&BASE64_STANDARD.decode(part.get(header)?).ok()?);
    }
    let mut sums = checksums_in!(hasher.finalize());
    sums.values_mut().for_each(|sum| *sum = format!("{sum}-{}", parts.len()));
    Some(sums)
}

/// S3's word for what these checksums cover.
pub(super) fn kind(sums: &Checksums) -> Option<&'static str> {
    sums.values().next().map(|sum| if sum.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" })
}

/// Describes a checksum of a client that differs from the one that was computed. The number of
/// parts may be left out.
pub(super) fn mismatch(given: &Checksums, found: &Checksums) -> Option<String> {
    found.iter().find_map(|(name, sum)| {
        let given = given.get(name)?;
        let is_same = given == sum || sum.split('-').next() == Some(given.as_str());
        (!is_same).then(|| format!("{name} does not match the content, which has {sum}"))
    })
}
