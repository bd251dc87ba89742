//! Serves SageMaker JumpStart's files as virtual S3 objects, which are not stored in any bucket.

use std::time::SystemTime;

use axum::http::{Method, Uri};
use percent_encoding::percent_decode_str;
use s3s::dto::{ETag, GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput};
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};

use super::objects::io_to_s3_error;
use crate::catalogue::Catalogue;
use crate::jumpstart;

type S3Reply<T> = S3Result<S3Response<T>>;

pub(super) struct JumpStartObjects(pub(super) Catalogue);

/// Returns whether a request reads a JumpStart object.
pub(super) fn is_built_in_read(method: &Method, uri: &Uri) -> bool {
    let path = percent_decode_str(uri.path()).decode_utf8_lossy();
    method.is_safe() && jumpstart::is_virtual_object(&format!("s3:/{path}"))
}

impl JumpStartObjects {
    fn read(&self, bucket: &str, key: &str) -> S3Result<(Vec<u8>, ETag)> {
        let object = jumpstart::read_virtual_object(&self.0, &format!("s3://{bucket}/{key}"))
            .map_err(io_to_s3_error)?;
        let content = object.ok_or_else(|| s3_error!(NoSuchKey))?;
        let e_tag = ETag::Strong(api::hex(&blake3::hash(&content).as_bytes()[..16]));
        Ok((content, e_tag))
    }
}

#[async_trait::async_trait]
impl S3 for JumpStartObjects {
    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> S3Reply<HeadObjectOutput> {
        let (content, e_tag) = self.read(&request.input.bucket, &request.input.key)?;
        Ok(S3Response::new(HeadObjectOutput {
            content_length: Some(content.len() as i64),
            last_modified: Some(SystemTime::UNIX_EPOCH.into()),
            e_tag: Some(e_tag),
            ..Default::default()
        }))
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> S3Reply<GetObjectOutput> {
        let (content, e_tag) = self.read(&request.input.bucket, &request.input.key)?;
        Ok(S3Response::new(GetObjectOutput {
            content_length: Some(content.len() as i64),
            last_modified: Some(SystemTime::UNIX_EPOCH.into()),
            e_tag: Some(e_tag),
            body: Some(s3s::Body::from(content).into()),
            ..Default::default()
        }))
    }
}
