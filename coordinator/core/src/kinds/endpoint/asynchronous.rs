//! Checks the settings of an asynchronous variant.

use api::spec::buckets::object_path;
use api::spec::serving::{AsyncInferenceConfig, ServingOptions};

use crate::kinds::trigger::check_topic;

pub(super) fn validate(serving: &ServingOptions) -> Result<(), String> {
    let Some(settings) = &serving.asynchronous else { return Ok(()) };
    for (setting, value, max) in [
        ("concurrency", settings.concurrency, AsyncInferenceConfig::MAX_CONCURRENCY),
        ("maximum backlog", settings.backlog_max, AsyncInferenceConfig::MAX_BACKLOG),
    ] {
        if !(1..=max).contains(&value) {
            return Err(format!(
                "the {setting} of asynchronous requests is {value}: expected 1 to {max}"
            ));
        }
    }

    let output = Some(&settings.output).filter(|uri| !uri.is_empty());
    if let Some(uri) =
        output.into_iter().chain(&settings.failures).find(|uri| !is_valid_folder_uri(uri))
    {
        return Err(format!("cannot write results to `{uri:.200}`: expected s3://BUCKET/PREFIX"));
    }

    let topics = &settings.topics;
    topics.success.iter().chain(&topics.error).try_for_each(|topic| Ok(check_topic(topic)?))
}

/// Returns whether a URI is a valid bucket prefix under which objects can be stored.
pub(super) fn is_valid_folder_uri(uri: &str) -> bool {
    let path = object_path(uri).unwrap_or_default().trim_end_matches('/');
    let bucket = path.split('/').next().unwrap_or_default();
    let is_bucket_char = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_valid_segment = |part: &str| !matches!(part, "" | "." | "..") && part.len() <= 240;

    (3..=63).contains(&bucket.len())
        && !bucket.starts_with(['.', '-'])
        && bucket.bytes().all(is_bucket_char)
        && path.split('/').all(is_valid_segment)
        && uri.len() <= 512
        && !uri.contains(char::is_control)
}
