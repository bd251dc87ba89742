//! Checks the settings of an asynchronous variant.

use api::spec::buckets::object_path;
use api::spec::serving::{Asynchronous, Serving};

use crate::kinds::trigger::check_topic;

pub(super) fn check(serving: &Serving) -> Result<(), String> {
    let Some(settings) = &serving.asynchronous else { return Ok(()) };
    for (what, found, max) in [
        ("concurrency", settings.concurrency, Asynchronous::CONCURRENCY_MAX),
        ("largest backlog", settings.backlog_max, Asynchronous::BACKLOG_MAX),
    ] {
        if !(1..=max).contains(&found) {
            return Err(format!(
                "the {what} of asynchronous requests is {found}: expected 1 to {max}"
            ));
        }
    }
    let output = Some(&settings.output).filter(|uri| !uri.is_empty());
    if let Some(uri) = output.into_iter().chain(&settings.failures).find(|uri| !is_folder(uri)) {
        return Err(format!("cannot write results to `{uri:.200}`: expected s3://BUCKET/PREFIX"));
    }
    let topics = &settings.topics;
    topics.success.iter().chain(&topics.error).try_for_each(|topic| Ok(check_topic(topic)?))
}

/// Whether objects can be below an address.
pub(super) fn is_folder(uri: &str) -> bool {
    let path = object_path(uri).unwrap_or_default().trim_end_matches('/');
    let bucket = path.split('/').next().unwrap_or_default();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_part = |part: &str| !matches!(part, "" | "." | "..") && part.len() <= 240;
    (3..=63).contains(&bucket.len())
        && !bucket.starts_with(['.', '-'])
        && bucket.bytes().all(is_plain)
        && path.split('/').all(is_part)
        && uri.len() <= 512
        && !uri.contains(char::is_control)
}
