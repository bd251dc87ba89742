//! The files of JumpStart as objects. No bucket has them.

use std::time::SystemTime;

use axum::http::{Method, Uri};
use percent_encoding::percent_decode_str;
use s3s::dto::{ETag, GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput};
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};

use super::objects::failed;
use crate::catalogue::Catalogue;
use crate::jumpstart;

type Reply<T> = S3Result<S3Response<T>>;

pub(super) struct BuiltIn(pub(super) Catalogue);

/// Whether a request reads one of them.
pub(super) fn is_asked(method: &Method, uri: &Uri) -> bool {
    let path = percent_decode_str(uri.path()).decode_utf8_lossy();
    method.is_safe() && jumpstart::has_object(&format!("s3:/{path}"))
}

impl BuiltIn {
    fn read(&self, bucket: &str, key: &str) -> S3Result<(Vec<u8>, ETag)> {
        let found = jumpstart::object(&self.0, &format!("s3://{bucket}/{key}")).map_err(failed)?;
        let content = found.ok_or_else(|| s3_error!(NoSuchKey))?;
        let tag = ETag::Strong(api::hex(&blake3::hash(&content).as_bytes()[..16]));
        Ok((content, tag))
    }
}

#[async_trait::async_trait]
impl S3 for BuiltIn {
    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
        let (content, tag) = self.read(&request.input.bucket, &request.input.key)?;
        Ok(S3Response::new(HeadObjectOutput {
            content_length: Some(content.len() as i64),
            last_modified: Some(SystemTime::UNIX_EPOCH.into()),
            e_tag: Some(tag),
            ..Default::default()
        }))
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        let (content, tag) = self.read(&request.input.bucket, &request.input.key)?;
        Ok(S3Response::new(GetObjectOutput {
            content_length: Some(content.len() as i64),
            last_modified: Some(SystemTime::UNIX_EPOCH.into()),
            e_tag: Some(tag),
            body: Some(s3s::Body::from(content).into()),
            ..Default::default()
        }))
    }
}
