//! Writes answers in the format of the request, or in another one that the client accepts.

use algorithms::Response;

use crate::content::{accepts, media_type};

/// How several answers are wrapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerForm {
    /// One request, one JSON object.
    Single,
    /// `{"predictions": […]}`.
    Instances,
    /// One JSON object a line.
    Lines,
    /// `label,probability` a line.
    Csv,
    /// `[0.1, 0.9]`: the probabilities of all classes, for one image.
    List,
}

impl AnswerForm {
    fn content_type(self) -> &'static str {
        match self {
            Self::Single | Self::Instances | Self::List => "application/json",
            Self::Lines => "application/jsonlines",
            Self::Csv => "text/csv",
        }
    }

    /// This format if the client accepts it, else another one that it accepts. `accept` is the
    /// request's header, empty if there is none.
    pub fn accepted_by(self, accept: &str) -> Result<Self, String> {
        if accept.trim().is_empty() {
            return Ok(self);
        }
        let ranges: Vec<String> = accept.split(',').map(media_type).collect();
        let json = if self == Self::Single { self } else { Self::Instances };
        [self, json, Self::Lines, Self::Csv]
            .into_iter()
            .find(|form| accepts(form.content_type(), &ranges))
            .ok_or_else(|| {
                format!(
                    "cannot answer as `{accept}` (the header `accept`), only as application/json, \
                     application/jsonlines or text/csv"
                )
            })
    }
}

/// The answers' body and its content type.
pub fn write_answers(form: AnswerForm, answers: &[Response]) -> (&'static str, String) {
    let json = |answer: &Response| serde_json::to_string(answer).unwrap_or_default();
    let list = |answer: &Response| match answer {
        Response::Class { probabilities, .. } => {
            let values = probabilities.iter().map(|(_, probability)| *probability);
            serde_json::Value::from_iter(values).to_string()
        }
        _ => json(answer),
    };
    let body = match form {
        AnswerForm::Single => answers.first().map(json).unwrap_or_default(),
        AnswerForm::Instances => serde_json::json!({ "predictions": answers }).to_string(),
        AnswerForm::Lines => answers.iter().map(|answer| json(answer) + "\n").collect(),
        AnswerForm::List => answers.first().map(list).unwrap_or_default(),
        AnswerForm::Csv => answers
            .iter()
            .map(|answer| match answer {
                Response::Class { label, probability, .. } => format!("{label},{probability}\n"),
                Response::Body(_) => String::new(),
                Response::Text(written) => {
                    serde_json::Value::from(written.text.as_str()).to_string() + "\n"
                }
            })
            .collect(),
    };
    (form.content_type(), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_has_the_format_of_the_request_or_one_that_the_client_accepts() {
        use AnswerForm::{Csv, Instances, Lines, Single};
        for (form, accept, expected) in [
            (Single, "*/*", Some(Single)),
            (Lines, "", Some(Lines)),
            (Csv, "text/html, */*;q=0.1", Some(Csv)),
            (Csv, "application/json", Some(Instances)),
            (Lines, "application/x-ndjson", Some(Lines)),
            (Single, "Text/CSV; charset=utf-8", Some(Csv)),
            (Instances, "application/*", Some(Instances)),
            (Single, "image/png, text/html", None),
        ] {
            assert_eq!(form.accepted_by(accept).ok(), expected, "{accept}");
        }
        let error = Single.accepted_by("text/html").expect_err("cannot be made");
        assert!(error.contains("`text/html`") && error.contains("only as application/json"));
    }
}
