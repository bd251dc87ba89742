//! Requests can name objects by the `https` addresses of AWS. The rest of this crate knows only `s3://`.

use percent_encoding::percent_decode_str;
use serde_json::Value;

/// The members that name an object or a prefix.
const ADDRESSES: [&str; 3] = ["S3Uri", "S3OutputPath", "ModelDataUrl"];
/// The members in which the user chooses the names.
const FREE: [&str; 4] = ["HyperParameters", "StaticHyperParameters", "Environment", "Payload"];

/// Writes all addresses of a request as `s3://BUCKET/KEY`.
pub(crate) fn shorten(request: &mut Value) {
    match request {
        Value::Array(all) => all.iter_mut().for_each(shorten),
        Value::Object(members) => {
            for (name, value) in members {
                if ADDRESSES.contains(&name.as_str())
                    && let Some(uri) = value.as_str().and_then(short)
                {
                    *value = uri.into();
                } else if !FREE.contains(&name.as_str()) {
                    shorten(value);
                }
            }
        }
        _ => {}
    }
}

/// The bucket is before `s3` in the name of the host, or else the first part of the path.
fn short(url: &str) -> Option<String> {
    let rest = url.strip_prefix("https://")?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let host = host.strip_suffix(".cn").unwrap_or(host).strip_suffix(".amazonaws.com")?;
    let labels: Vec<&str> = host.split('.').collect();
    let service = labels.iter().rposition(|label| *label == "s3" || label.starts_with("s3-"))?;
    let path = percent_decode_str(path).decode_utf8().ok()?;
    Some(match service {
        0 => format!("s3://{path}"),
        _ => format!("s3://{}/{path}", labels[..service].join(".")),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_styles_of_addresses_are_understood() {
        for (url, uri) in [
            ("https://s3-us-east-1.amazonaws.com/mine/a/b", Some("s3://mine/a/b")),
            ("https://s3.amazonaws.com/mine/a/", Some("s3://mine/a/")),
            ("https://s3.dualstack.cn-north-1.amazonaws.com.cn/mine", Some("s3://mine")),
            ("https://s3-my.data.s3.eu-west-1.amazonaws.com/a%20b", Some("s3://s3-my.data/a b")),
            ("https://sts.amazonaws.com/mine", None),
            ("https://s3.example.com/mine", None),
            ("s3://mine/a%20b", None),
        ] {
            assert_eq!(short(url).as_deref(), uri, "{url}");
        }
    }

    #[test]
    fn hyperparameters_stay_as_they_are() {
        let url = "https://mine.s3.amazonaws.com/a";
        let with = |uri| json!({ "All": [{ "S3Uri": uri }], "HyperParameters": { "S3Uri": url } });
        let mut request = with(url);
        shorten(&mut request);
        assert_eq!(request, with("s3://mine/a"));
    }
}
