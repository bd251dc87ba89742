//! Checks the members of S3 requests against `members/s3.toml`, so that none is dropped in silence.
//!
//! A member arrives as a header, as a parameter of a presigned URL, or as a field of an HTML form.
//! The last two are first copied to the headers, where the check and the handlers read them.

use api::spec::buckets::is_outside_s3;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use s3s::dto::{PutObjectInput, TimestampFormat};
use s3s::{S3Result, s3_error};
use serde_json::{Map, Value};
use store::BucketBackend;

use super::access::BucketAccessRequest;
use super::forward;
use super::tags::TAGGING_HEADER;
use crate::context::{AWS_ACCOUNT_ID, ApiOptions};

pub(super) const ENCRYPTION_HEADER: &str = "x-amz-server-side-encryption";
pub(super) const OWNER_HEADERS: [&str; 2] =
    ["x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"];

/// The header of every member that at least one backend does not apply. `s3_members.py` fails for
/// a member that is missing here.
const MEMBER_HEADERS: [(&str, &str); 34] = [
    ("ACL", "x-amz-acl"),
    ("BucketNamespace", "x-amz-bucket-namespace"),
    ("ChecksumMD5", "x-amz-checksum-md5"),
    ("ChecksumSHA512", "x-amz-checksum-sha512"),
    ("ChecksumXXHASH128", "x-amz-checksum-xxhash128"),
    ("ChecksumXXHASH3", "x-amz-checksum-xxhash3"),
    ("ChecksumXXHASH64", "x-amz-checksum-xxhash64"),
    (
        "CopySourceSSECustomerAlgorithm",
        "x-amz-copy-source-server-side-encryption-customer-algorithm",
    ),
    ("CopySourceSSECustomerKey", "x-amz-copy-source-server-side-encryption-customer-key"),
    ("CopySourceSSECustomerKeyMD5", "x-amz-copy-source-server-side-encryption-customer-key-md5"),
    ("ExpectedBucketOwner", OWNER_HEADERS[0]),
    ("ExpectedSourceBucketOwner", OWNER_HEADERS[1]),
    ("GrantFullControl", "x-amz-grant-full-control"),
    ("GrantRead", "x-amz-grant-read"),
    ("GrantReadACP", "x-amz-grant-read-acp"),
    ("GrantWrite", "x-amz-grant-write"),
    ("GrantWriteACP", "x-amz-grant-write-acp"),
    ("ObjectLockEnabledForBucket", "x-amz-bucket-object-lock-enabled"),
    ("ObjectLockEventHold", "x-amz-object-lock-event-hold"),
    ("ObjectLockEventHoldDurationDays", "x-amz-object-lock-event-hold-duration-days"),
    ("ObjectLockEventHoldDurationYears", "x-amz-object-lock-event-hold-duration-years"),
    ("ObjectLockLegalHoldStatus", "x-amz-object-lock-legal-hold"),
    ("ObjectLockMode", "x-amz-object-lock-mode"),
    ("ObjectLockRetainUntilDate", "x-amz-object-lock-retain-until-date"),
    ("SSECustomerAlgorithm", "x-amz-server-side-encryption-customer-algorithm"),
    ("SSECustomerKey", "x-amz-server-side-encryption-customer-key"),
    ("SSECustomerKeyMD5", "x-amz-server-side-encryption-customer-key-md5"),
    ("SSEKMSEncryptionContext", "x-amz-server-side-encryption-context"),
    ("SSEKMSKeyId", "x-amz-server-side-encryption-aws-kms-key-id"),
    ("ServerSideEncryption", ENCRYPTION_HEADER),
    ("StorageClass", "x-amz-storage-class"),
    ("Tagging", TAGGING_HEADER),
    ("WebsiteRedirectLocation", "x-amz-website-redirect-location"),
    ("WriteOffsetBytes", "x-amz-write-offset-bytes"),
];

/// The query parameters that select an operation which is not offered. `s3s` does not know most of
/// them, and would take a `RenameObject` for a `PutObject` that empties the object.
const UNSUPPORTED_SUBRESOURCES: [&str; 12] = [
    "abac",
    "analytics",
    "annotation",
    "intelligent-tiering",
    "inventory",
    "metadataAnnotationTable",
    "metadataConfiguration",
    "metadataInventoryTable",
    "metadataJournalTable",
    "metadataTable",
    "metrics",
    "renameObject",
];

/// The prefixes of the `x-amz-` parameters of a presigned URL that are no members. Checksums are
/// among them, because SDKs compute these for an empty body when they sign the URL.
const SIGNATURE_PARAMETERS: [&str; 11] = [
    "algorithm",
    "checksum-",
    "content-sha256",
    "credential",
    "date",
    "expires",
    "sdk-checksum-algorithm",
    "security-token",
    "signature",
    "signedheaders",
    "user-agent",
];

/// Refuses or reports the members that the backend does not apply. `is_own_bucket` tells whether a
/// bucket on the S3 server is known to belong to this cluster.
pub(super) fn check(
    options: &ApiOptions,
    request: BucketAccessRequest<'_>,
    is_own_bucket: impl Fn(&str) -> bool,
) -> S3Result<()> {
    reject_unsupported_subresource(request)?;

    let has_delete_condition =
        || request.headers.keys().any(|name| name.as_str().starts_with("x-amz-if-match-"));
    if is_outside_s3(&options.store.uri) && has_delete_condition() {
        return Err(s3_error!(
            NotImplemented,
            "a store on Google Cloud or Azure cannot check conditions on deletions: remove them"
        ));
    }

    let mut unapplied_members = Map::new();
    for (member, header_name) in MEMBER_HEADERS {
        let Some(value) = member_value(request.headers, header_name) else { continue };

        let is_applied = match &options.buckets {
            BucketBackend::Folder(_) => check_on_folder(options, header_name, &value)?,
            BucketBackend::Server(store) if is_outside_s3(&store.uri) => {
                check_on_google_or_azure(header_name, &value)?
            }
            // The server does not know the cluster's account id, so it cannot check this owner.
            BucketBackend::Server(_) if is_cluster_owner(header_name, &value) => {
                match header_name == OWNER_HEADERS[0] {
                    true => is_own_bucket(request.bucket),
                    false => request.copy_source_bucket().is_none_or(|it| is_own_bucket(&it)),
                }
            }
            BucketBackend::Server(_) => forward::is_forwarded_header(header_name),
        };
        if !is_applied {
            unapplied_members.insert(member.to_owned(), value);
        }
    }

    if unapplied_members.is_empty() {
        return Ok(());
    }
    match crate::members::check(options, "s3", request.operation, &unapplied_members.into()) {
        Ok(_) => Ok(()),
        Err(refusal) => Err(s3_error!(NotImplemented, "{}", refusal.message)),
    }
}

fn is_cluster_owner(header_name: &str, value: &Value) -> bool {
    OWNER_HEADERS.contains(&header_name) && value == AWS_ACCOUNT_ID
}

/// Returns whether local buckets apply a member. Fails if it names another owner.
fn check_on_folder(options: &ApiOptions, header_name: &str, value: &Value) -> S3Result<bool> {
    match header_name {
        ENCRYPTION_HEADER => Ok(options.is_encrypted_at_rest() && asks_for_plain_encryption(value)),
        TAGGING_HEADER => Ok(true),
        _ => check_owner(header_name, value),
    }
}

/// Like [`check_on_folder`], for the adapter that serves a Google or Azure store as a bucket.
fn check_on_google_or_azure(header_name: &str, value: &Value) -> S3Result<bool> {
    match header_name {
        // Both services encrypt every object.
        ENCRYPTION_HEADER => Ok(asks_for_plain_encryption(value)),
        _ => check_owner(header_name, value),
    }
}

/// Returns whether any encryption at rest satisfies `ServerSideEncryption`. The SageMaker SDK sends
/// `aws:kms` by default, which leaves the key to the service. `SSEKMSKeyId` is checked separately.
fn asks_for_plain_encryption(value: &Value) -> bool {
    value == "AES256" || value == "aws:kms"
}

/// Returns whether the member names the bucket's owner. Fails if it names another account.
fn check_owner(header_name: &str, value: &Value) -> S3Result<bool> {
    match header_name {
        _ if is_cluster_owner(header_name, value) => Ok(true),
        _ if OWNER_HEADERS.contains(&header_name) => Err(s3_error!(
            AccessDenied,
            "the expected bucket owner is {:.40}, but all buckets here belong to the account \
             {AWS_ACCOUNT_ID}: use the account that GetCallerIdentity returns",
            value.to_string()
        )),
        _ => Ok(false),
    }
}

/// Returns a member's value, in the form that the table's `unless` lists use.
fn member_value(headers: &HeaderMap, header_name: &str) -> Option<Value> {
    let is_trailer = headers.get("x-amz-trailer").is_some_and(|name| name == header_name);
    let Some(value) = headers.get(header_name) else { return is_trailer.then_some(true.into()) };

    match String::from_utf8_lossy(value.as_bytes()).as_ref() {
        "" => None,
        // A customer's key must never reach a message.
        _ if header_name.ends_with("customer-key") => Some(true.into()),
        text if text.eq_ignore_ascii_case("false") => Some(false.into()),
        text => Some(text.into()),
    }
}

fn reject_unsupported_subresource(request: BucketAccessRequest<'_>) -> S3Result<()> {
    let is_object_request = !request.key.is_empty();
    for (name, _) in form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes()) {
        if UNSUPPORTED_SUBRESOURCES.contains(&&*name) || (is_object_request && name == "encryption")
        {
            return Err(s3_error!(
                NotImplemented,
                "the S3 operations with `?{name}` are not available here; see docs/reference/s3.md"
            ));
        }
    }
    Ok(())
}

/// Copies the members in a presigned URL to the headers. The signature covers them either way.
pub(super) fn copy_url_members(uri: &Uri, headers: &mut HeaderMap) {
    if headers.contains_key(header::AUTHORIZATION) {
        return;
    }

    for (name, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
        let name = name.to_ascii_lowercase();
        let Some(suffix) = name.strip_prefix("x-amz-") else { continue };
        if SIGNATURE_PARAMETERS.iter().any(|prefix| suffix.starts_with(prefix)) {
            continue;
        }
        insert_header(headers, &name, &value);
    }
}

/// Formats a time as the value of a header.
pub(super) fn format_time(time: &s3s::dto::Timestamp, format: TimestampFormat) -> Option<String> {
    let mut text = Vec::new();
    time.format(format, &mut text).ok()?;
    String::from_utf8(text).ok()
}

/// Returns the headers that a `PutObject` with the fields of this HTML form would have.
pub(super) fn form_members(form: &PutObjectInput) -> HeaderMap {
    let format_condition = |condition: &Option<s3s::dto::ETagCondition>| {
        let value = condition.as_ref()?.to_http_header().ok()?;
        value.to_str().ok().map(str::to_owned)
    };
    let retain_until = form.object_lock_retain_until_date.as_ref();
    let retain_until = retain_until.and_then(|it| format_time(it, TimestampFormat::DateTime));
    let if_match = format_condition(&form.if_match);
    let if_none_match = format_condition(&form.if_none_match);

    let fields = [
        ("cache-control", form.cache_control.as_deref()),
        ("content-disposition", form.content_disposition.as_deref()),
        ("content-encoding", form.content_encoding.as_deref()),
        ("content-language", form.content_language.as_deref()),
        ("content-md5", form.content_md5.as_deref()),
        ("content-type", form.content_type.as_deref()),
        ("expires", form.expires.as_deref()),
        ("if-match", if_match.as_deref()),
        ("if-none-match", if_none_match.as_deref()),
        ("x-amz-acl", form.acl.as_ref().map(|it| it.as_str())),
        ("x-amz-checksum-crc32", form.checksum_crc32.as_deref()),
        ("x-amz-checksum-crc32c", form.checksum_crc32c.as_deref()),
        ("x-amz-checksum-crc64nvme", form.checksum_crc64nvme.as_deref()),
        ("x-amz-checksum-sha1", form.checksum_sha1.as_deref()),
        ("x-amz-checksum-sha256", form.checksum_sha256.as_deref()),
        (OWNER_HEADERS[0], form.expected_bucket_owner.as_deref()),
        ("x-amz-grant-full-control", form.grant_full_control.as_deref()),
        ("x-amz-grant-read", form.grant_read.as_deref()),
        ("x-amz-grant-read-acp", form.grant_read_acp.as_deref()),
        ("x-amz-grant-write-acp", form.grant_write_acp.as_deref()),
        (
            "x-amz-object-lock-legal-hold",
            form.object_lock_legal_hold_status.as_ref().map(|it| it.as_str()),
        ),
        ("x-amz-object-lock-mode", form.object_lock_mode.as_ref().map(|it| it.as_str())),
        ("x-amz-object-lock-retain-until-date", retain_until.as_deref()),
        (ENCRYPTION_HEADER, form.server_side_encryption.as_ref().map(|it| it.as_str())),
        ("x-amz-server-side-encryption-aws-kms-key-id", form.ssekms_key_id.as_deref()),
        ("x-amz-server-side-encryption-context", form.ssekms_encryption_context.as_deref()),
        ("x-amz-server-side-encryption-customer-algorithm", form.sse_customer_algorithm.as_deref()),
        ("x-amz-server-side-encryption-customer-key", form.sse_customer_key.as_deref()),
        ("x-amz-server-side-encryption-customer-key-md5", form.sse_customer_key_md5.as_deref()),
        ("x-amz-storage-class", form.storage_class.as_ref().map(|it| it.as_str())),
        (TAGGING_HEADER, form.tagging.as_deref()),
        ("x-amz-website-redirect-location", form.website_redirect_location.as_deref()),
    ];

    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        if let Some(value) = value {
            insert_header(&mut headers, name, value);
        }
    }
    for (name, value) in form.metadata.iter().flatten() {
        insert_header(&mut headers, &format!("x-amz-meta-{name}"), value);
    }
    headers
}

fn insert_header(headers: &mut HeaderMap, name: &str, value: &str) {
    // Replace control characters instead of skipping the header, which may ask for a protection.
    let value = HeaderValue::try_from(value.replace(char::is_control, " "));
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), value) {
        // A full map belongs to a request that the server rejects anyway.
        let _ = headers.try_insert(name, value);
    }
}
