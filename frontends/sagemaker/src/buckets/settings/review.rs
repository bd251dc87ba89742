//! Decides whether a bucket setting promises only what the cluster does. Each function returns the
//! document to store, or a refusal with advice.

use axum::http::HeaderMap;
use gateway::EncryptedTransport;
use s3s::dto::{
    AccelerateConfiguration, AccessControlPolicy, BucketAccelerateStatus,
    BucketLifecycleConfiguration, BucketLoggingStatus, BucketVersioningStatus, ExpirationStatus,
    Grant, Grantee, LifecycleRule, MFADelete, NotificationConfiguration, ObjectOwnership,
    OwnershipControls, OwnershipControlsRule, Payer, Permission, PublicAccessBlockConfiguration,
    RequestPaymentConfiguration, ServerSideEncryption, ServerSideEncryptionConfiguration, Tagging,
    Type, VersioningConfiguration,
};
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{Body, S3Error, S3Request, S3Result, s3_error};
use store::BucketBackend;

use crate::buckets::tags::{self, MAX_BUCKET_TAGS};
use crate::context::{AWS_ACCOUNT_ID, ApiOptions};

/// The canned ACLs that give only the bucket's owner access.
const PRIVATE_ACLS: [&str; 3] = ["private", "bucket-owner-read", "bucket-owner-full-control"];

/// A request for a setting, with the facts that decide whether its value would be true.
pub(in crate::buckets) struct Review<'a> {
    pub(super) headers: &'a HeaderMap,
    pub(super) body: &'a [u8],
    pub(super) is_encrypted_at_rest: bool,
    /// Whether every request for the bucket uses TLS.
    pub(super) requires_tls: bool,
}

impl<'a> Review<'a> {
    pub(in crate::buckets) fn new(
        options: &ApiOptions,
        request: &'a S3Request<Body>,
        body: &'a [u8],
    ) -> Self {
        // A port with TLS accepts nothing else. An S3 server has other clients than the cluster.
        let requires_tls = request.extensions.get::<EncryptedTransport>().is_some()
            && matches!(options.buckets, BucketBackend::Folder(_));
        Self {
            headers: &request.headers,
            body,
            is_encrypted_at_rest: options.is_encrypted_at_rest(),
            requires_tls,
        }
    }
}

pub(super) fn refusal(reason: &str) -> S3Error {
    s3_error!(NotImplemented, "{reason}")
}

fn parse<T: for<'xml> Deserialize<'xml>>(xml: &[u8]) -> S3Result<T> {
    T::deserialize(&mut Deserializer::new(xml)).map_err(|error| s3_error!(MalformedXML, "{error}"))
}

fn to_xml(document: &impl Serialize) -> S3Result<Vec<u8>> {
    let mut xml = Vec::new();
    document.serialize(&mut Serializer::new(&mut xml)).map_err(S3Error::internal_error)?;
    Ok(xml)
}

/// Returns the request's document if `is_true` accepts it, and otherwise refuses it with `reason`.
fn keep_if<T: Serialize + for<'xml> Deserialize<'xml>>(
    request: &Review<'_>,
    is_true: impl Fn(&T) -> bool,
    reason: &str,
) -> S3Result<Vec<u8>> {
    let document = parse(request.body)?;
    if is_true(&document) { to_xml(&document) } else { Err(refusal(reason)) }
}

pub(super) fn tagging(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let document: Tagging = parse(request.body)?;
    tags::from_tag_set(&document.tag_set, MAX_BUCKET_TAGS)?;
    to_xml(&document)
}

/// Returns the tags in the body of `CreateBucket`, as the body of `PutBucketTagging`.
pub(in crate::buckets) fn tags_of_new_bucket(body: &[u8]) -> S3Result<Option<Vec<u8>>> {
    if body.is_empty() {
        return Ok(None);
    }

    let mut tag_set = Vec::new();
    let read_member = |xml: &mut Deserializer<'_>, name: &[u8]| {
        match name {
            b"Tags" => tag_set = xml.list_content("Tag")?,
            b"Location" | b"Bucket" => xml.for_each_element(|xml, _| xml.text(|_| Ok(())))?,
            _ => xml.text(|_| Ok(()))?,
        }
        Ok(())
    };
    Deserializer::new(body)
        .element(|xml, _| xml.for_each_element(read_member))
        .map_err(|error| s3_error!(MalformedXML, "{error}"))?;

    tags::from_tag_set(&tag_set, MAX_BUCKET_TAGS)?;
    (!tag_set.is_empty()).then(|| to_xml(&Tagging { tag_set })).transpose()
}

/// Every value is true, because no bucket is ever public.
pub(super) fn public_access_block(request: &Review<'_>) -> S3Result<Vec<u8>> {
    to_xml(&parse::<PublicAccessBlockConfiguration>(request.body)?)
}

pub(super) fn blocks_all_public_access(body: &[u8]) -> bool {
    parse(body).is_ok_and(|block: PublicAccessBlockConfiguration| {
        let switches = [
            block.block_public_acls,
            block.block_public_policy,
            block.ignore_public_acls,
            block.restrict_public_buckets,
        ];
        switches == [Some(true); 4]
    })
}

/// Every value is true, because one account owns all buckets and objects.
pub(super) fn ownership(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let document: OwnershipControls = parse(request.body)?;
    let known_values = [
        ObjectOwnership::BUCKET_OWNER_ENFORCED,
        ObjectOwnership::BUCKET_OWNER_PREFERRED,
        ObjectOwnership::OBJECT_WRITER,
    ];
    match &document.rules[..] {
        [rule] if known_values.contains(&rule.object_ownership.as_str()) => to_xml(&document),
        _ => Err(s3_error!(MalformedXML, "expected one rule, with one of {known_values:?}")),
    }
}

/// Returns the `ObjectOwnership` of `CreateBucket`, as the body of `PutBucketOwnershipControls`.
pub(super) fn ownership_of_new_bucket(headers: &HeaderMap) -> S3Result<Option<Vec<u8>>> {
    let Some(value) = headers.get("x-amz-object-ownership") else { return Ok(None) };
    let object_ownership = String::from_utf8_lossy(value.as_bytes()).into_owned().into();
    to_xml(&OwnershipControls { rules: vec![OwnershipControlsRule { object_ownership }] }).map(Some)
}

pub(super) fn disables_acls(body: &[u8]) -> bool {
    parse(body).is_ok_and(|controls: OwnershipControls| {
        matches!(&controls.rules[..], [rule] if rule.object_ownership.as_str() == ObjectOwnership::BUCKET_OWNER_ENFORCED)
    })
}

pub(super) fn encryption(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let document: ServerSideEncryptionConfiguration = parse(request.body)?;

    for rule in &document.rules {
        let Some(default) = &rule.apply_server_side_encryption_by_default else { continue };
        if default.sse_algorithm.as_str() != ServerSideEncryption::AES256 {
            return Err(refusal(
                "there are no KMS keys here: set a key in `[store.encryption]`, and ask for AES256; \
                 see docs/guides/storage.md",
            ));
        }
        if !request.is_encrypted_at_rest {
            return Err(refusal(
                "this cluster's store is not encrypted, so the bucket would not be: remove the \
                 setting, or start a new store with a key in `[store.encryption]`; see \
                 docs/guides/storage.md",
            ));
        }
    }
    to_xml(&document)
}

pub(super) fn acl(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let policy = (!request.body.is_empty()).then(|| parse(request.body)).transpose()?;
    require_private_acl(request.headers, policy.as_ref())?;
    Ok(super::PRIVATE_ACL.into())
}

/// Refuses an ACL that gives anybody but the owner access.
pub(in crate::buckets) fn require_private_acl(
    headers: &HeaderMap,
    policy: Option<&AccessControlPolicy>,
) -> S3Result<()> {
    let is_private_header = |(name, value): (&axum::http::HeaderName, &axum::http::HeaderValue)| {
        let value = value.to_str().unwrap_or_default();
        match name.as_str() {
            "x-amz-acl" => PRIVATE_ACLS.contains(&value),
            name if name.starts_with("x-amz-grant-") => {
                value.replace('"', "").strip_prefix("id=") == Some(AWS_ACCOUNT_ID)
            }
            _ => true,
        }
    };
    let is_for_owner = |grant: &Grant| {
        grant.grantee.as_ref().is_some_and(|it| it.id.as_deref() == Some(AWS_ACCOUNT_ID))
    };

    let mut grants = policy.and_then(|it| it.grants.as_ref()).into_iter().flatten();
    if headers.iter().all(is_private_header) && grants.all(is_for_owner) {
        return Ok(());
    }
    Err(refusal(
        "ACLs grant nothing here, so only a private ACL is accepted: give users a role in the \
         bucket's project with `cluster user set`, or share a presigned URL",
    ))
}

/// Returns the grants of a private ACL.
pub(in crate::buckets) fn owner_grants() -> Vec<Grant> {
    let grantee = Grantee {
        id: Some(AWS_ACCOUNT_ID.to_owned()),
        type_: Type::from_static(Type::CANONICAL_USER),
        display_name: None,
        email_address: None,
        uri: None,
    };
    let permission = Permission::from_static(Permission::FULL_CONTROL);
    vec![Grant { grantee: Some(grantee), permission: Some(permission) }]
}

pub(super) fn versioning(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let is_off = |document: &VersioningConfiguration| {
        document.status.as_ref().is_none_or(|it| it.as_str() == BucketVersioningStatus::SUSPENDED)
            && document.mfa_delete.as_ref().is_none_or(|it| it.as_str() == MFADelete::DISABLED)
    };
    let reason = "versioning is not available here, so a replaced or deleted object would be lost: \
                  keep earlier states with `cluster backup`, or use an S3 store with versioning";
    keep_if(request, is_off, reason)
}

pub(super) fn enables_versioning(body: &[u8]) -> bool {
    parse(body).is_ok_and(|versioning: VersioningConfiguration| {
        versioning.status.is_some_and(|it| it.as_str() == BucketVersioningStatus::ENABLED)
            && versioning.mfa_delete.is_none()
    })
}

/// Rules about noncurrent versions and delete markers are true, because there are none.
pub(super) fn lifecycle(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let has_no_effect = |rule: &LifecycleRule| {
        let expires_objects =
            rule.expiration.as_ref().is_some_and(|it| it.date.is_some() || it.days.is_some());
        let has_action = expires_objects
            || rule.abort_incomplete_multipart_upload.is_some()
            || rule.transitions.as_ref().is_some_and(|it| !it.is_empty());
        !has_action || rule.status.as_str() == ExpirationStatus::DISABLED
    };
    let reason = "lifecycle rules do not run here, so nothing would expire, move or be aborted: \
                  remove or disable the rule, and delete old objects with `cluster schedule`";
    keep_if(request, |it: &BucketLifecycleConfiguration| it.rules.iter().all(has_no_effect), reason)
}

pub(super) fn logging(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let reason = "access logs are not written to buckets here: `cluster audit` lists changes and \
                  rejected requests";
    keep_if(request, |it: &BucketLoggingStatus| it.logging_enabled.is_none(), reason)
}

pub(super) fn notification(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let reason = "buckets send no notifications here: watch for new objects with `cluster trigger \
                  create`";
    keep_if(request, |it: &NotificationConfiguration| *it == Default::default(), reason)
}

pub(super) fn acceleration(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let is_off = |document: &AccelerateConfiguration| {
        document.status.as_ref().is_none_or(|it| it.as_str() == BucketAccelerateStatus::SUSPENDED)
    };
    keep_if(request, is_off, "transfer acceleration is not available here: remove the setting")
}

pub(super) fn request_payment(request: &Review<'_>) -> S3Result<Vec<u8>> {
    let reason = "requesters are not charged here: remove the setting";
    keep_if(
        request,
        |it: &RequestPaymentConfiguration| it.payer.as_str() == Payer::BUCKET_OWNER,
        reason,
    )
}
