//! A request to a model, and what comes back.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;
use std::sync::OnceLock;

use data::excerpt;
use encoding_rs::{Encoding, UTF_8};
use sniff::Decoded;

use crate::formats::{Format, essence, parameter, request_types};

/// The body of an invocation.
#[derive(Debug)]
pub struct Request<'a> {
    /// The header `content-type` with its parameters; empty: the content tells the type.
    pub content_type: &'a str,
    /// The header `accept`; empty: any type.
    pub accept: &'a str,
    /// The bytes, unpacked.
    pub body: &'a [u8],
    /// Set when its rows are read, and passed on with the answer.
    pub(crate) remarks: OnceLock<Remarks>,
}

impl<'a> Request<'a> {
    /// A request that was not read yet.
    pub fn new(content_type: &'a str, accept: &'a str, body: &'a [u8]) -> Self {
        Self { content_type, accept, body, remarks: OnceLock::new() }
    }

    /// The format of the body, if its content type tells one.
    pub fn format(&self) -> Result<Option<Format>, Refusal> {
        // Clients send these when their user has named no type.
        let silent = [
            "",
            "application/octet-stream",
            "application/x-www-form-urlencoded",
            "text/plain",
            // The first bytes tell a workbook.
            "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
        ];
        match Format::of(self.content_type) {
            None if !silent.contains(&essence(self.content_type).as_str()) => {
                let (found, known) = (excerpt(self.content_type), request_types().join(", "));
                Err(Refusal::WrongType(format!(
                    "the content type is `{found}`, expected one of {known}"
                )))
            }
            format => Ok(format),
        }
    }

    /// The body of text as UTF-8. A few letters do not tell their encoding, so `charset` comes first.
    pub fn text(&self) -> Result<Cow<'_, [u8]>, Refusal> {
        if str::from_utf8(self.body).is_ok() && !self.body.contains(&0) {
            return Ok(self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(self.body).into());
        }
        let named = parameter(self.content_type, "charset").map(str::as_bytes);
        if let Some(encoding) = named.and_then(Encoding::for_label).filter(|it| *it != UTF_8) {
            return match encoding.decode(self.body) {
                (text, _, false) => Ok(text.into_owned().into_bytes().into()),
                _ => {
                    Err(format!("the request is not {}: correct `charset`", encoding.name()).into())
                }
            };
        }
        let mut text = Vec::new();
        let read = Decoded::new(Box::new(self.body)).read_to_end(&mut text);
        read.map_err(|error| format!("the request cannot be read: {error}"))?;
        Ok(text.into())
    }

    /// The offered format that the caller likes best. The first is the default.
    pub fn accepted(&self, offered: &[Format]) -> Result<Format, Refusal> {
        let quality = |it: &str| parameter(it, "q").and_then(|q| q.parse().ok()).unwrap_or(1.0_f32);
        let mut wanted: Vec<&str> = self.accept.split(',').filter(|it| quality(it) > 0.0).collect();
        wanted.sort_by(|a, b| {
            quality(b).total_cmp(&quality(a)).then(a.contains('*').cmp(&b.contains('*')))
        });
        let found = wanted.into_iter().map(essence).find_map(|wanted| {
            let begin = wanted.strip_suffix('*').map(|begin| begin.trim_start_matches("*/"));
            let fits = |name: &str| {
                wanted.is_empty() || begin.map_or(name == wanted, |it| name.starts_with(it))
            };
            let mut offered = offered.iter().copied();
            offered.find(|it| fits(it.content_type()) || Format::of(&wanted) == Some(*it))
        });
        found.ok_or_else(|| {
            let offered: Vec<&str> = offered.iter().map(|format| format.content_type()).collect();
            let (found, offered) = (excerpt(self.accept), offered.join(", "));
            Refusal::NotAcceptable(format!("`accept` is `{found}`, expected one of {offered}"))
        })
    }

    /// Whether `accept` has `verbose=true`.
    pub fn is_verbose(&self) -> bool {
        let mut values = self.accept.split(',').filter_map(|it| parameter(it, "verbose"));
        values.any(|value| value.eq_ignore_ascii_case("true"))
    }
}

/// The body of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// Its type.
    pub content_type: &'static str,
    /// Its bytes.
    pub body: Vec<u8>,
    /// What the caller should know about how the request was read.
    pub remarks: Remarks,
}

impl Answer {
    /// An answer without remarks.
    pub fn new(format: Format, body: Vec<u8>) -> Self {
        Self { content_type: format.content_type(), body, remarks: Remarks::default() }
    }
}

/// How a request was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remarks {
    /// What was guessed or skipped.
    pub notes: Vec<String>,
    /// For each column, the cells with a category that training lacked.
    pub unknown: BTreeMap<String, u64>,
}

impl Remarks {
    /// Adds those of another request. A note is kept once.
    pub fn add(&mut self, other: Self) {
        for note in other.notes {
            if !self.notes.contains(&note) {
                self.notes.push(note);
            }
        }
        for (name, count) in other.unknown {
            let sum = self.unknown.entry(name).or_default();
            *sum = sum.saturating_add(count);
        }
    }

    /// A sentence about the unknown categories, if there are any.
    pub fn warning(&self) -> Option<String> {
        let columns = self.unknown.iter().map(|(name, it)| format!("`{}` ({it})", excerpt(name)));
        let columns = columns.collect::<Vec<_>>().join(", ");
        (!columns.is_empty())
            .then(|| format!("cells with a category that the model does not know: {columns}"))
    }
}

/// A caller's mistake: what was found, and what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The model reads no such content (415).
    #[error("{0}")]
    WrongType(String),
    /// The model cannot answer in any accepted type (406).
    #[error("{0}")]
    NotAcceptable(String),
    /// The content is wrong (400).
    #[error("{0}")]
    Mistake(String),
}

impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Self::Mistake(message)
    }
}
