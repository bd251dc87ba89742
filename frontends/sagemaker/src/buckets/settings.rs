//! Bucket settings, such as tags, policies and the public access block.
//!
//! A setting is accepted only if it promises nothing false (`review.rs`). For local buckets, the
//! accepted documents are objects in the store, so all coordinators see them. Buckets on an S3
//! server have that server's settings, and each [`Setting`] says which changes are forwarded.

mod policy;
mod review;
mod route;

use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use s3s::{Body, S3Error, S3ErrorCode, S3Response, S3Result, s3_error};
use store::Store;

pub(super) use self::review::{Review, owner_grants, require_private_acl, tags_of_new_bucket};
pub(super) use self::route::SettingsRoute;
use super::conversions::store_to_s3_error;

/// The store's folder for the settings of buckets.
const SETTINGS_FOLDER: &str = "bucket-settings";

/// One setting of a bucket.
pub(super) struct Setting {
    /// The query parameter that selects the setting.
    pub(super) parameter: &'static str,
    /// The operations that get, put and delete it. A name is empty if S3 has no such operation.
    operations: [&'static str; 3],
    when_unset: Unset,
    /// Checks a new value, and returns the document to store.
    review: fn(&Review<'_>) -> S3Result<Vec<u8>>,
    pub(super) on_server: ServerChange,
}

/// The response for a setting that has no value.
enum Unset {
    /// A 404 error with this code.
    Error(&'static str),
    Document(&'static str),
}

/// The rule for forwarding a changed setting when the bucket is on an S3 server.
#[derive(Clone, Copy)]
pub(super) enum ServerChange {
    Forwarded,
    /// A change could lift a protection that the server's owner has set.
    ForwardedForAdministrators,
    /// As above, but members may put a value for which this function finds that it only protects.
    ForwardedIfProtecting(fn(&[u8]) -> bool),
    /// The cluster stores the value as for a local bucket. On the server it would grant access.
    Stored,
    Refused,
}

const TAGGING: Setting = Setting {
    parameter: "tagging",
    operations: ["GetBucketTagging", "PutBucketTagging", "DeleteBucketTagging"],
    when_unset: Unset::Error("NoSuchTagSet"),
    review: review::tagging,
    on_server: ServerChange::Forwarded,
};

const OWNERSHIP: Setting = Setting {
    parameter: "ownershipControls",
    operations: [
        "GetBucketOwnershipControls",
        "PutBucketOwnershipControls",
        "DeleteBucketOwnershipControls",
    ],
    when_unset: Unset::Error("OwnershipControlsNotFoundError"),
    review: review::ownership,
    on_server: ServerChange::ForwardedIfProtecting(review::disables_acls),
};

const ENCRYPTION: Setting = Setting {
    parameter: "encryption",
    operations: ["GetBucketEncryption", "PutBucketEncryption", "DeleteBucketEncryption"],
    when_unset: Unset::Error("ServerSideEncryptionConfigurationNotFoundError"),
    review: review::encryption,
    on_server: ServerChange::ForwardedForAdministrators,
};

/// The response to `GetBucketEncryption` if the store is encrypted and the bucket has no setting.
const DEFAULT_ENCRYPTION: &str = "<ServerSideEncryptionConfiguration><Rule>\
    <ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm>\
    </ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>";

const PRIVATE_ACL: &str = "<AccessControlPolicy>\
    <Owner><ID>000000000000</ID><DisplayName>cohort</DisplayName></Owner><AccessControlList><Grant>\
    <Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\">\
    <ID>000000000000</ID><DisplayName>cohort</DisplayName></Grantee>\
    <Permission>FULL_CONTROL</Permission></Grant></AccessControlList></AccessControlPolicy>";

static SETTINGS: [Setting; 17] = [
    TAGGING,
    OWNERSHIP,
    ENCRYPTION,
    Setting {
        parameter: "publicAccessBlock",
        operations: ["GetPublicAccessBlock", "PutPublicAccessBlock", "DeletePublicAccessBlock"],
        when_unset: Unset::Error("NoSuchPublicAccessBlockConfiguration"),
        review: review::public_access_block,
        on_server: ServerChange::ForwardedIfProtecting(review::blocks_all_public_access),
    },
    Setting {
        parameter: "policy",
        operations: ["GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"],
        when_unset: Unset::Error("NoSuchBucketPolicy"),
        review: policy::review,
        on_server: ServerChange::Stored,
    },
    Setting {
        parameter: "policyStatus",
        operations: ["GetBucketPolicyStatus", "", ""],
        when_unset: Unset::Document("<PolicyStatus><IsPublic>false</IsPublic></PolicyStatus>"),
        review: |_| Err(s3_error!(MethodNotAllowed)),
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "acl",
        operations: ["GetBucketAcl", "PutBucketAcl", ""],
        when_unset: Unset::Document(PRIVATE_ACL),
        review: review::acl,
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "versioning",
        operations: ["GetBucketVersioning", "PutBucketVersioning", ""],
        when_unset: Unset::Document("<VersioningConfiguration/>"),
        review: review::versioning,
        on_server: ServerChange::ForwardedIfProtecting(review::enables_versioning),
    },
    Setting {
        parameter: "lifecycle",
        operations: [
            "GetBucketLifecycleConfiguration",
            "PutBucketLifecycleConfiguration",
            "DeleteBucketLifecycle",
        ],
        when_unset: Unset::Error("NoSuchLifecycleConfiguration"),
        review: review::lifecycle,
        on_server: ServerChange::ForwardedForAdministrators,
    },
    Setting {
        parameter: "object-lock",
        operations: ["GetObjectLockConfiguration", "PutObjectLockConfiguration", ""],
        when_unset: Unset::Error("ObjectLockConfigurationNotFoundError"),
        review: |_| {
            Err(review::refusal(
                "Object Lock is not available here, so objects could still be deleted: give users \
                 the role `viewer`, or use an S3 store with Object Lock",
            ))
        },
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "cors",
        operations: ["GetBucketCors", "PutBucketCors", "DeleteBucketCors"],
        when_unset: Unset::Error("NoSuchCORSConfiguration"),
        review: |_| {
            Err(review::refusal(
                "CORS rules are not available here, so browsers would still block other sites: \
                 read the objects through your own server",
            ))
        },
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "website",
        operations: ["GetBucketWebsite", "PutBucketWebsite", "DeleteBucketWebsite"],
        when_unset: Unset::Error("NoSuchWebsiteConfiguration"),
        review: |_| {
            Err(review::refusal("buckets cannot be websites here: share presigned URLs instead"))
        },
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "replication",
        operations: ["GetBucketReplication", "PutBucketReplication", "DeleteBucketReplication"],
        when_unset: Unset::Error("ReplicationConfigurationNotFoundError"),
        review: |_| {
            Err(review::refusal(
                "buckets are not replicated here: keep copies with `cluster backup`",
            ))
        },
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "logging",
        operations: ["GetBucketLogging", "PutBucketLogging", ""],
        when_unset: Unset::Document("<BucketLoggingStatus/>"),
        review: review::logging,
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "notification",
        operations: [
            "GetBucketNotificationConfiguration",
            "PutBucketNotificationConfiguration",
            "",
        ],
        when_unset: Unset::Document("<NotificationConfiguration/>"),
        review: review::notification,
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "accelerate",
        operations: ["GetBucketAccelerateConfiguration", "PutBucketAccelerateConfiguration", ""],
        when_unset: Unset::Document("<AccelerateConfiguration/>"),
        review: review::acceleration,
        on_server: ServerChange::Refused,
    },
    Setting {
        parameter: "requestPayment",
        operations: ["GetBucketRequestPayment", "PutBucketRequestPayment", ""],
        when_unset: Unset::Document(
            "<RequestPaymentConfiguration><Payer>BucketOwner</Payer></RequestPaymentConfiguration>",
        ),
        review: review::request_payment,
        on_server: ServerChange::Refused,
    },
];

impl Setting {
    /// Returns the setting that a request for a bucket selects with one of its query parameters.
    pub(super) fn find(parameters: &[(String, String)]) -> Option<&'static Self> {
        SETTINGS.iter().find(|it| parameters.iter().any(|(name, _)| name == it.parameter))
    }

    pub(super) fn operation(&self, method: &Method) -> S3Result<&'static str> {
        let index = [Method::GET, Method::PUT, Method::DELETE].iter().position(|it| it == method);
        let operation = index.map(|index| self.operations[index]).filter(|name| !name.is_empty());
        operation.ok_or_else(|| s3_error!(MethodNotAllowed))
    }

    fn store_key(&self, bucket: &str) -> String {
        format!("{SETTINGS_FOLDER}/{bucket}/{}", self.parameter)
    }

    /// Returns the value that the cluster has stored.
    pub(super) async fn load(&self, store: &Store, bucket: &str) -> S3Result<Option<Bytes>> {
        match store.get(&self.store_key(bucket)).await {
            Ok(document) => Ok(Some(document)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(store_to_s3_error(error)),
        }
    }

    async fn save(&self, store: &Store, bucket: &str, document: Vec<u8>) -> S3Result<()> {
        store.put(&self.store_key(bucket), document.into()).await.map_err(store_to_s3_error)
    }

    /// Gets, puts or deletes the value in the cluster's store. The caller is already authorized.
    pub(super) async fn serve(
        &self,
        store: &Store,
        method: &Method,
        bucket: &str,
        request: &Review<'_>,
    ) -> S3Result<S3Response<Body>> {
        let mut response = S3Response::new(Body::empty());
        match *method {
            Method::PUT => self.save(store, bucket, (self.review)(request)?).await?,
            Method::DELETE => {
                store.delete(&self.store_key(bucket)).await.map_err(store_to_s3_error)?;
                response.status = Some(StatusCode::NO_CONTENT);
            }
            _ => {
                let document = match self.load(store, bucket).await? {
                    Some(document) => document,
                    None => self.default_document(request)?.into(),
                };
                response = S3Response::with_headers(document.into(), self.response_headers());
            }
        }
        Ok(response)
    }

    fn default_document(&self, request: &Review<'_>) -> S3Result<&'static str> {
        match self.when_unset {
            _ if self.parameter == ENCRYPTION.parameter && request.is_encrypted_at_rest => {
                Ok(DEFAULT_ENCRYPTION)
            }
            Unset::Document(document) => Ok(document),
            Unset::Error(code) => {
                let message = format!("the bucket has no `{}` setting", self.parameter);
                let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
                error.set_status_code(StatusCode::NOT_FOUND);
                Err(error)
            }
        }
    }

    fn response_headers(&self) -> HeaderMap {
        let content_type =
            if self.parameter == "policy" { "application/json" } else { "application/xml" };
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));

        // Terraform waits until it reads back AWS's default.
        if self.parameter == "lifecycle" {
            let minimum_size = HeaderValue::from_static("all_storage_classes_128K");
            headers.insert("x-amz-transition-default-minimum-object-size", minimum_size);
        }
        headers
    }
}

/// Deletes all stored settings of a bucket, so that a new bucket with its name starts without any.
pub(super) async fn delete_all(store: &Store, bucket: &str) -> S3Result<()> {
    let folder = format!("{SETTINGS_FOLDER}/{bucket}");
    store.delete_prefix(&folder, |_| false).await.map(drop).map_err(store_to_s3_error)
}
