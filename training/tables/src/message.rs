//! Inference requests, responses and errors.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;
use std::sync::OnceLock;

use data::excerpt;
use table_reader::{Utf8Reader, content_type_parameter};

use crate::formats::{Format, base_media_type, request_content_types};

/// The headers and body of a model invocation.
#[derive(Debug)]
pub struct InferenceRequest<'a> {
    /// The `content-type` header with its parameters. If empty, the type is detected from the body.
    pub content_type: &'a str,
    /// The `accept` header. If empty, any type is accepted.
    pub accept: &'a str,
    /// The decompressed body.
    pub body: &'a [u8],
    /// Set when the rows are parsed, and copied to the response.
    pub(crate) parse_notes: OnceLock<ParseNotes>,
}

impl<'a> InferenceRequest<'a> {
    /// Creates a request without parsing it.
    pub fn new(content_type: &'a str, accept: &'a str, body: &'a [u8]) -> Self {
        Self { content_type, accept, body, parse_notes: OnceLock::new() }
    }

    /// Returns the body's format, if the content type specifies one.
    pub fn format(&self) -> Result<Option<Format>, InferenceError> {
        // Clients send these types when the user has not specified one.
        let generic_types = [
            "",
            "application/octet-stream",
            "application/x-www-form-urlencoded",
            "text/plain",
            // Excel workbooks have no `Format`. The reader recognizes them from their first bytes.
            "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
        ];

        match Format::from_content_type(self.content_type) {
            None if !generic_types.contains(&base_media_type(self.content_type).as_str()) => {
                let actual = excerpt(self.content_type);
                let supported_types = request_content_types().join(", ");
                Err(InferenceError::UnsupportedContentType(format!(
                    "the content type is `{actual}`, expected one of {supported_types}"
                )))
            }
            format => Ok(format),
        }
    }

    /// Returns the body as UTF-8. Its encoding is that of its byte order mark, else `charset`, else
    /// UTF-8.
    pub fn text(&self) -> Result<Cow<'_, [u8]>, InferenceError> {
        let charset = content_type_parameter(self.content_type, "charset");
        let expects_utf8 = charset.is_none_or(|it| it.eq_ignore_ascii_case("utf-8"));
        if expects_utf8 && str::from_utf8(self.body).is_ok() && !self.body.contains(&0) {
            return Ok(self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(self.body).into());
        }

        let reader = Utf8Reader::with_label(charset, Box::new(self.body));
        let mut reader = reader.map_err(|error| format!("the request {error}"))?;
        let mut text = Vec::new();
        let result = reader.read_to_end(&mut text);
        result.map_err(|error| format!("the request cannot be read: {error}"))?;
        Ok(text.into())
    }

    /// Returns the offered format that the caller prefers. The first one is the default.
    pub fn negotiate_format(&self, offered: &[Format]) -> Result<Format, InferenceError> {
        let quality = |it: &str| {
            content_type_parameter(it, "q").and_then(|q| q.parse().ok()).unwrap_or(1.0_f32)
        };
        let mut media_ranges: Vec<&str> =
            self.accept.split(',').filter(|it| quality(it) > 0.0).collect();
        media_ranges.sort_by(|a, b| {
            quality(b).total_cmp(&quality(a)).then(a.contains('*').cmp(&b.contains('*')))
        });

        let best_match = media_ranges.into_iter().map(base_media_type).find_map(|media_range| {
            let prefix =
                media_range.strip_suffix('*').map(|prefix| prefix.trim_start_matches("*/"));
            let matches_range = |name: &str| {
                media_range.is_empty()
                    || prefix.map_or(name == media_range, |it| name.starts_with(it))
            };
            let mut offered = offered.iter().copied();
            offered.find(|it| {
                matches_range(it.content_type())
                    || Format::from_content_type(&media_range) == Some(*it)
            })
        });

        best_match.ok_or_else(|| {
            let offered: Vec<&str> = offered.iter().map(|format| format.content_type()).collect();
            let actual = excerpt(self.accept);
            let offered = offered.join(", ");
            InferenceError::NotAcceptable(format!(
                "`accept` is `{actual}`, expected one of {offered}"
            ))
        })
    }

    /// Returns whether `accept` has `verbose=true`.
    pub fn is_verbose(&self) -> bool {
        let mut values =
            self.accept.split(',').filter_map(|it| content_type_parameter(it, "verbose"));
        values.any(|value| value.eq_ignore_ascii_case("true"))
    }
}

/// A model's encoded response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedResponse {
    /// The content type of the body.
    pub content_type: &'static str,
    /// The encoded predictions.
    pub body: Vec<u8>,
    /// Notes for the caller about how the request was parsed.
    pub parse_notes: ParseNotes,
}

impl EncodedResponse {
    /// Creates a response without parse notes.
    pub fn new(format: Format, body: Vec<u8>) -> Self {
        Self { content_type: format.content_type(), body, parse_notes: ParseNotes::default() }
    }
}

/// Notes about how a request was parsed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParseNotes {
    /// Descriptions of anything that was inferred or skipped.
    pub notes: Vec<String>,
    /// The number of cells per column whose category was not seen in training.
    pub unknown_categories: BTreeMap<String, u64>,
}

impl ParseNotes {
    /// Merges another request's notes, dropping duplicates.
    pub fn merge(&mut self, other: Self) {
        for note in other.notes {
            if !self.notes.contains(&note) {
                self.notes.push(note);
            }
        }

        for (name, count) in other.unknown_categories {
            let sum = self.unknown_categories.entry(name).or_default();
            *sum = sum.saturating_add(count);
        }
    }

    /// Returns a warning about unknown categories, if there are any.
    pub fn warning(&self) -> Option<String> {
        let columns = self
            .unknown_categories
            .iter()
            .map(|(name, count)| format!("`{}` ({count})", excerpt(name)));
        let columns = columns.collect::<Vec<_>>().join(", ");
        (!columns.is_empty())
            .then(|| format!("cells with a category that the model does not know: {columns}"))
    }
}

/// An invalid request. The message states the actual and the expected input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InferenceError {
    /// The model does not support the content type (415).
    #[error("{0}")]
    UnsupportedContentType(String),
    /// The model cannot respond in any accepted type (406).
    #[error("{0}")]
    NotAcceptable(String),
    /// The body is invalid (400).
    #[error("{0}")]
    BadRequest(String),
}

impl From<String> for InferenceError {
    fn from(message: String) -> Self {
        Self::BadRequest(message)
    }
}
