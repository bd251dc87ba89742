//! Encodes predictions in the request's format, or in another that the client accepts.

use algorithms::InferenceResponse;

use crate::content::{is_accepted, media_type};

/// The layout of predictions in a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseFormat {
    /// One request, one JSON object.
    Single,
    /// `{"predictions": […]}`.
    Instances,
    /// A JSON object per line.
    Lines,
    /// A `label,probability` pair per line.
    Csv,
    /// `[0.1, 0.9]`: the probabilities of all classes, for one image.
    List,
}

impl ResponseFormat {
    fn content_type(self) -> &'static str {
        match self {
            Self::Single | Self::Instances | Self::List => "application/json",
            Self::Lines => "application/jsonlines",
            Self::Csv => "text/csv",
        }
    }

    /// Returns this format if the client accepts it, otherwise another accepted one. `accept` is
    /// the request's header, or empty if absent.
    pub(crate) fn negotiate(self, accept: &str) -> Result<Self, String> {
        if accept.trim().is_empty() {
            return Ok(self);
        }

        let media_ranges: Vec<String> = accept.split(',').map(media_type).collect();
        let json_format = if self == Self::Single { self } else { Self::Instances };
        [self, json_format, Self::Lines, Self::Csv]
            .into_iter()
            .find(|format| is_accepted(format.content_type(), &media_ranges))
            .ok_or_else(|| {
                format!(
                    "cannot respond with `{accept}` (the `accept` header), only with \
                     application/json, application/jsonlines or text/csv"
                )
            })
    }
}

/// Returns the content type and the encoded body.
pub fn encode_responses(
    format: ResponseFormat,
    responses: &[InferenceResponse],
) -> (&'static str, String) {
    let to_json =
        |response: &InferenceResponse| serde_json::to_string(response).unwrap_or_default();
    let to_probability_list = |response: &InferenceResponse| match response {
        InferenceResponse::Class { probabilities, .. } => {
            let values = probabilities.iter().map(|(_, probability)| *probability);
            serde_json::Value::from_iter(values).to_string()
        }
        _ => to_json(response),
    };

    let body = match format {
        ResponseFormat::Single => responses.first().map(to_json).unwrap_or_default(),
        ResponseFormat::Instances => serde_json::json!({ "predictions": responses }).to_string(),
        ResponseFormat::Lines => {
            responses.iter().map(|response| to_json(response) + "\n").collect()
        }
        ResponseFormat::List => responses.first().map(to_probability_list).unwrap_or_default(),
        ResponseFormat::Csv => responses
            .iter()
            .map(|response| match response {
                InferenceResponse::Class { label, probability, .. } => {
                    format!("{label},{probability}\n")
                }
                InferenceResponse::Body(_) => String::new(),
                InferenceResponse::Text(generation) => {
                    serde_json::Value::from(generation.text.as_str()).to_string() + "\n"
                }
            })
            .collect(),
    };
    (format.content_type(), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_uses_request_format_or_an_accepted_one() {
        use ResponseFormat::{Csv, Instances, Lines, Single};
        for (format, accept, expected) in [
            (Single, "*/*", Some(Single)),
            (Lines, "", Some(Lines)),
            (Csv, "text/html, */*;q=0.1", Some(Csv)),
            (Csv, "application/json", Some(Instances)),
            (Lines, "application/x-ndjson", Some(Lines)),
            (Single, "Text/CSV; charset=utf-8", Some(Csv)),
            (Instances, "application/*", Some(Instances)),
            (Single, "image/png, text/html", None),
        ] {
            assert_eq!(format.negotiate(accept).ok(), expected, "{accept}");
        }

        let error = Single.negotiate("text/html").expect_err("unsupported type");
        assert!(error.contains("`text/html`") && error.contains("only with application/json"));
    }
}
