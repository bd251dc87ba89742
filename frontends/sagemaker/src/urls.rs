//! Converts AWS `https` object URLs in requests to `s3://` URIs, the only form that the rest of
//! this crate handles.

use percent_encoding::percent_decode_str;
use serde_json::Value;

/// The fields that hold the location of an object or prefix.
const URI_FIELDS: [&str; 3] = ["S3Uri", "S3OutputPath", "ModelDataUrl"];
/// The fields whose keys are chosen by the user. Their contents are left alone.
const USER_DEFINED_FIELDS: [&str; 4] =
    ["HyperParameters", "StaticHyperParameters", "Environment", "Payload"];

/// Rewrites every S3 URL in a request as `s3://BUCKET/KEY`.
pub(crate) fn normalize_s3_urls(request: &mut Value) {
    match request {
        Value::Array(items) => items.iter_mut().for_each(normalize_s3_urls),
        Value::Object(fields) => {
            for (name, value) in fields {
                if URI_FIELDS.contains(&name.as_str())
                    && let Some(uri) = value.as_str().and_then(to_s3_uri)
                {
                    *value = uri.into();
                } else if !USER_DEFINED_FIELDS.contains(&name.as_str()) {
                    normalize_s3_urls(value);
                }
            }
        }
        _ => {}
    }
}

/// Converts one URL. The bucket either precedes `s3` in the hostname or is the first path segment.
fn to_s3_uri(url: &str) -> Option<String> {
    let rest = url.strip_prefix("https://")?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let host = host.strip_suffix(".cn").unwrap_or(host).strip_suffix(".amazonaws.com")?;
    let labels: Vec<&str> = host.split('.').collect();
    let service_index =
        labels.iter().rposition(|label| *label == "s3" || label.starts_with("s3-"))?;

    let path = percent_decode_str(path).decode_utf8().ok()?;
    Some(match service_index {
        0 => format!("s3://{path}"),
        _ => format!("s3://{}/{path}", labels[..service_index].join(".")),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_path_style_and_virtual_hosted_urls() {
        for (url, uri) in [
            ("https://s3-us-east-1.amazonaws.com/mine/a/b", Some("s3://mine/a/b")),
            ("https://s3.amazonaws.com/mine/a/", Some("s3://mine/a/")),
            ("https://s3.dualstack.cn-north-1.amazonaws.com.cn/mine", Some("s3://mine")),
            ("https://s3-my.data.s3.eu-west-1.amazonaws.com/a%20b", Some("s3://s3-my.data/a b")),
            ("https://sts.amazonaws.com/mine", None),
            ("https://s3.example.com/mine", None),
            ("s3://mine/a%20b", None),
        ] {
            assert_eq!(to_s3_uri(url).as_deref(), uri, "{url}");
        }
    }

    #[test]
    fn hyperparameters_are_not_rewritten() {
        let url = "https://mine.s3.amazonaws.com/a";
        let request_with =
            |uri| json!({ "All": [{ "S3Uri": uri }], "HyperParameters": { "S3Uri": url } });
        let mut request = request_with(url);
        normalize_s3_urls(&mut request);
        assert_eq!(request, request_with("s3://mine/a"));
    }
}
