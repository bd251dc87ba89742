//! Creates local buckets, and serves their settings. These requests bypass the typed operations of
//! `s3s`, which would drop the tags of a new bucket.

use std::fs;

use axum::http::{Extensions, HeaderMap, Method, Uri};
use percent_encoding::percent_decode_str;
use s3s::route::S3Route;
use s3s::{Body, S3Request, S3Response, S3Result, s3_error};
use store::Store;

use super::{OWNERSHIP, Review, Setting, TAGGING, review};
use crate::buckets::access::{
    BucketAccessRequest, MAX_XML_BYTES, S3RequestContext, is_valid_s3_path,
};
use crate::buckets::forward::forwarded_parameters;
use crate::buckets::objects::{LocalBuckets, io_to_s3_error};

pub(in crate::buckets) struct SettingsRoute {
    pub(in crate::buckets) buckets: LocalBuckets,
    pub(in crate::buckets) store: Store,
}

/// Returns the bucket's name if the path names a bucket and no object.
fn bucket_name(uri: &Uri) -> Option<String> {
    let path = percent_decode_str(uri.path()).decode_utf8_lossy();
    let name = path.strip_prefix('/')?;
    let name = name.strip_suffix('/').unwrap_or(name);
    (!name.is_empty() && !name.contains('/')).then(|| name.to_owned())
}

impl SettingsRoute {
    /// Creates the bucket with the settings in the request. As in AWS's us-east-1 region, this
    /// succeeds for an existing bucket.
    async fn create_bucket(
        &self,
        bucket: &str,
        is_new: bool,
        settings: Vec<(Setting, Vec<u8>)>,
    ) -> S3Result<()> {
        // Somebody may have removed an earlier bucket's folder by hand.
        if is_new {
            super::delete_all(&self.store, bucket).await?;
        }
        fs::create_dir_all(self.buckets.0.join(bucket)).map_err(io_to_s3_error)?;

        // Everybody may "create" the shared bucket, which must not change its settings.
        for (setting, document) in settings.into_iter().filter(|_| is_new) {
            setting.save(&self.store, bucket, document).await?;
        }
        Ok(())
    }
}

/// Returns the settings that a `CreateBucket` request includes.
fn initial_settings(headers: &HeaderMap, body: &[u8]) -> S3Result<Vec<(Setting, Vec<u8>)>> {
    let tags = review::tags_of_new_bucket(body)?.map(|document| (TAGGING, document));
    let ownership = review::ownership_of_new_bucket(headers)?.map(|document| (OWNERSHIP, document));
    Ok(tags.into_iter().chain(ownership).collect())
}

#[async_trait::async_trait]
impl S3Route for SettingsRoute {
    fn is_match(&self, method: &Method, uri: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        is_valid_s3_path(uri.path())
            && bucket_name(uri).is_some()
            && (method == Method::PUT || Setting::find(&forwarded_parameters(uri)).is_some())
    }

    /// Defers to `call`, which authorizes the request and also audits unsigned ones.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let bucket = bucket_name(&request.uri).unwrap_or_default();
        let setting = Setting::find(&forwarded_parameters(&request.uri));
        let operation = setting.map_or(Ok("CreateBucket"), |it| it.operation(&request.method))?;

        // Authorizing `CreateBucket` can create the folder, so look at it and at the body first.
        let is_new =
            self.buckets.bucket_path(&bucket).is_err() && bucket != store::buckets::DEFAULT_BUCKET;
        let body = match request.credentials {
            Some(_) => request.input.store_all_limited(MAX_XML_BYTES).await.map_err(|error| {
                s3_error!(IncompleteBody, "expected at most {MAX_XML_BYTES} bytes: {error}")
            })?,
            None => Default::default(),
        };
        let initial_settings = match setting {
            Some(_) => Vec::new(),
            None => initial_settings(&request.headers, &body)?,
        };

        let context = S3RequestContext::from_extensions(&request.extensions)?;
        let access = BucketAccessRequest {
            operation,
            bucket: &bucket,
            key: "",
            uri: &request.uri,
            headers: &request.headers,
        };
        context.check(request.credentials.as_ref(), access).await?;

        let Some(setting) = setting else {
            self.create_bucket(&bucket, is_new, initial_settings).await?;
            return Ok(S3Response::new(Body::empty()));
        };

        self.buckets.bucket_path(&bucket)?;
        let review = Review::new(context.options(), &request, &body);
        setting.serve(&self.store, &request.method, &bucket, &review).await
    }
}
