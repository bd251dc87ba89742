//! Reads requests from the bodies of invocations.
//!
//! JSON: one request, or `{"instances": […]}` with several (`document.rs`). JSON lines: one a line.
//! CSV: one image a row (`rows.rs`). A picture or a plain text is a request by itself, and a form
//! holds such bodies as files.

use std::convert::Infallible;

use algorithms::{Adapter, GenerateInput, ImageInput, Prompt, Request};
use axum::body::Bytes;
use futures::{FutureExt, future, stream};
use multer::Multipart;
use serde::de::IgnoredAny;
use serde_json::error::Category;

use crate::answer::AnswerForm;
use crate::content::{accepts, media_type, text, type_from_content};
use crate::document::{Document, Input, picture};
use crate::rows::parse_rows;

/// Most requests in one body.
pub const REQUESTS_MAX: usize = 1024;
/// Generated tokens after a text, unless the request says otherwise. An answer in a conversation ends by itself.
const MAX_TOKENS_DEFAULT: u32 = 64;
/// Most tokens that the requests of one body may ask for together: so many take minutes.
const BODY_TOKENS_MAX: u64 = 64 << 10;
// A full body with the default number of tokens is always allowed.
const _: () = assert!(REQUESTS_MAX as u64 * MAX_TOKENS_DEFAULT as u64 <= BODY_TOKENS_MAX);
/// The first bytes of every gzip file.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A parsed body.
#[derive(Debug, PartialEq)]
pub struct Body {
    /// What is asked, in order; never empty.
    pub requests: Vec<Request>,
    /// How the answers are wrapped.
    pub form: AnswerForm,
    /// Whether to stream the text.
    pub stream: bool,
    /// What was guessed or skipped in a table.
    pub notes: Vec<String>,
}

impl Body {
    /// Its requests to a language model.
    pub(crate) fn prompts(&self) -> impl Iterator<Item = &GenerateInput> {
        self.requests.iter().filter_map(|request| match request {
            Request::Generate(input) => Some(input),
            Request::Image(_) | Request::Body { .. } => None,
        })
    }
}

/// Why a body cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// The model reads no such content.
    #[error("{0}")]
    WrongType(String),
    /// The content does not have its type, or asks for something that does not exist.
    #[error("{0}")]
    Mistake(String),
}

impl From<String> for BodyError {
    fn from(message: String) -> Self {
        Self::Mistake(message)
    }
}

/// Reads a whole body. If `content_type` is empty, the content tells the type. `accepted` lists the
/// model's content types.
pub fn parse_body(content_type: &str, body: &[u8], accepted: &[String]) -> Result<Body, BodyError> {
    if media_type(content_type) != "multipart/form-data" {
        return parse_file(content_type, body, accepted);
    }
    let mut bodies = Vec::new();
    for (name, content_type, file) in files_of_form(content_type, body)? {
        bodies.push(parse_file(&content_type, &file, accepted).map_err(|error| match error {
            BodyError::WrongType(text) => BodyError::WrongType(format!("file `{name}`: {text}")),
            BodyError::Mistake(text) => BodyError::Mistake(format!("file `{name}`: {text}")),
        })?);
    }
    if bodies.len() == 1 {
        return Ok(bodies.remove(0));
    }
    if bodies.iter().any(|body| body.stream) {
        return Err(cannot_stream().into());
    }
    let notes = bodies.iter().flat_map(|body| body.notes.clone()).collect();
    let requests: Vec<Request> = bodies.into_iter().flat_map(|body| body.requests).collect();
    check_count(requests.len(), "files")?;
    Ok(Body { requests, form: AnswerForm::Instances, stream: false, notes })
}

/// Name, content type and bytes of every file in a form.
fn files_of_form(content_type: &str, body: &[u8]) -> Result<Vec<(String, String, Bytes)>, String> {
    let unreadable = |error: multer::Error| format!("the form cannot be read: {error}");
    let boundary = multer::parse_boundary(content_type).map_err(unreadable)?;
    let body = Ok::<_, Infallible>(Bytes::copy_from_slice(body));
    let mut form = Multipart::new(stream::once(future::ready(body)), boundary);
    let files = async {
        let mut files = Vec::new();
        while let Some(field) = form.next_field().await.map_err(unreadable)? {
            let name = field.name().unwrap_or_default().to_owned();
            if field.file_name().is_none() && field.content_type().is_none() {
                return Err(format!(
                    "the form's field `{name}` is not a file: send files only (`curl -F file=@NAME`), \
                     or JSON"
                ));
            }
            let content_type = field.content_type().map(ToString::to_string).unwrap_or_default();
            files.push((name, content_type, field.bytes().await.map_err(unreadable)?));
            check_count(files.len(), "files")?;
        }
        Ok(files)
    };
    // The whole body is in memory, so this never waits.
    files.now_or_never().unwrap_or_else(|| Err("the form cannot be read: it ends early".into()))
}

/// Reads a body that is no form.
fn parse_file(content_type: &str, body: &[u8], accepted: &[String]) -> Result<Body, BodyError> {
    if body.starts_with(&GZIP_MAGIC) {
        return Err(BodyError::WrongType(
            "the body is compressed with gzip: say so in a header `content-encoding: gzip`, or \
             unpack it first"
                .into(),
        ));
    }
    if body.is_empty() {
        return Err(BodyError::Mistake("the body is empty".into()));
    }
    let media = media_of(content_type, body, accepted)?;
    if !accepts(&media, accepted) {
        let is_found = media != media_type(content_type);
        let source = if is_found { " (found from the content)" } else { "" };
        return Err(BodyError::WrongType(format!(
            "content type `{media}`{source} is not one this model reads: {}",
            accepted.join(", ")
        )));
    }
    let mut notes = Vec::new();
    let (documents, form) = documents_of(&media, content_type, body, &mut notes)?;
    let stream = documents.iter().any(|(_, document)| document.stream == Some(true));
    if stream && form != AnswerForm::Single {
        return Err(cannot_stream().into());
    }
    let takes_prompts = accepts("text/plain", accepted);
    let requests: Result<Vec<Request>, String> = documents
        .into_iter()
        .map(|(place, document)| {
            request(document, takes_prompts).map_err(|error| format!("{place}{error}"))
        })
        .collect();
    Ok(Body { requests: requests?, form, stream, notes })
}

fn cannot_stream() -> String {
    "`stream` is for a body with one request, and this one may hold several".into()
}

/// The type to read a body as.
fn media_of(content_type: &str, body: &[u8], accepted: &[String]) -> Result<String, String> {
    let declared = media_type(content_type);
    let found = type_from_content(body);
    let is_unnamed = matches!(declared.as_str(), "" | "*/*" | "application/octet-stream");
    match declared.as_str() {
        // For a model that takes no prompts, a text can only be rows of numbers.
        _ if is_unnamed && found == "text/plain" && !accepts(found, accepted) => {
            Ok("text/csv".into())
        }
        _ if is_unnamed => Ok(found.into()),
        // curl sends this type unless told otherwise.
        "application/x-www-form-urlencoded" if found != "text/plain" => Ok(found.into()),
        "application/x-www-form-urlencoded" => Err(format!(
            "the body came as `{declared}`, which curl sends unless told otherwise, and is \
             not JSON: send JSON, or name the type (`curl -H 'content-type: text/csv'`)"
        )),
        // JavaScript's `fetch` sends this type with a JSON text.
        "text/plain" if found == "application/json" && is_json(content_type, body) => {
            Ok(found.into())
        }
        _ => Ok(declared),
    }
}

fn is_json(content_type: &str, body: &[u8]) -> bool {
    text(content_type, body).is_ok_and(|text| serde_json::from_str::<IgnoredAny>(&text).is_ok())
}

/// Every request of a body, with its place there for error messages.
fn documents_of(
    media: &str,
    content_type: &str,
    body: &[u8],
    notes: &mut Vec<String>,
) -> Result<(Vec<(String, Document)>, AnswerForm), String> {
    let one = |document| (vec![(String::new(), document)], AnswerForm::Single);
    Ok(match media {
        "application/json" => {
            let document = read_document(&text(content_type, body)?)?;
            match document.input {
                Some(Input::Several(instances)) => {
                    let shared = Document { input: None, ..document };
                    (instances_of(instances, &shared)?, AnswerForm::Instances)
                }
                _ => one(document),
            }
        }
        "application/jsonlines" => {
            let mut documents = Vec::new();
            for (at, line) in text(content_type, body)?.lines().enumerate() {
                if !line.trim().is_empty() {
                    check_count(documents.len() + 1, "lines")?;
                    let place = format!("line {}: ", at + 1);
                    let document =
                        read_document(line).map_err(|error| format!("{place}{error}"))?;
                    documents.push((place, document));
                }
            }
            check_count(documents.len(), "lines")?;
            (documents, AnswerForm::Lines)
        }
        "text/csv" => {
            let rows = parse_rows(&text(content_type, body)?, notes)?;
            (rows.into_iter().map(|row| (String::new(), row)).collect(), AnswerForm::Csv)
        }
        "text/plain" => one(Input::Prompt(text(content_type, body)?.into_owned().into()).into()),
        _ => one(Input::Image(ImageInput::Encoded(body.to_vec())).into()),
    })
}

/// Adds what is given beside `instances` to each of them.
fn instances_of(
    instances: Vec<Document>,
    shared: &Document,
) -> Result<Vec<(String, Document)>, String> {
    check_count(instances.len(), "instances")?;
    let place = |at: usize| format!("instances[{at}]: ");
    instances
        .into_iter()
        .enumerate()
        .map(|(at, mut instance)| match instance.add(shared.clone()) {
            Ok(()) => Ok((place(at), instance)),
            Err(error) => Err(format!("{}{error}", place(at))),
        })
        .collect()
}

fn read_document(text: &str) -> Result<Document, String> {
    serde_json::from_str(text).map_err(|error| match error.classify() {
        Category::Data => api::document::with_suggestion(&error.to_string()),
        _ => {
            let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
            let rest = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
            let found: String = rest.chars().take(20).collect();
            format!("the text is not JSON: {error}, found `{found}`")
        }
    })
}

/// Refuses a body with no requests, or with too many.
pub(crate) fn check_count(count: usize, what: &str) -> Result<(), String> {
    match count {
        0 => Err(format!("the body holds no {what}")),
        1..=REQUESTS_MAX => Ok(()),
        _ => Err(format!("the body holds more than {REQUESTS_MAX} {what}")),
    }
}

/// Refuses a body whose requests ask for more tokens than one body may. Those without a limit ask for no number.
pub(crate) fn check_tokens<'a>(
    inputs: impl Iterator<Item = &'a GenerateInput>,
) -> Result<(), String> {
    let asked: u64 = inputs.filter(|it| !it.is_unlimited).map(|it| u64::from(it.max_tokens)).sum();
    if asked <= BODY_TOKENS_MAX {
        return Ok(());
    }
    Err(format!(
        "the body asks for {asked} tokens (the sum of `max_tokens`), expected at most \
         {BODY_TOKENS_MAX}: send several bodies"
    ))
}

/// The request that a document describes. A text without a key is a prompt or a picture, whichever
/// the model takes.
fn request(document: Document, takes_prompts: bool) -> Result<Request, String> {
    let prompt = match document.input {
        None => {
            return Err(
                "expected one of `pixels`, `image`, `prompt`, `messages` and `instances`".into()
            );
        }
        Some(Input::Several(_)) => return Err("`instances` must be the whole body".into()),
        Some(Input::Image(image)) => return Ok(Request::Image(image)),
        Some(Input::Text(text)) if !takes_prompts => return Ok(Request::Image(picture(&text)?)),
        Some(Input::Text(text)) => text.into(),
        Some(Input::Prompt(prompt)) => prompt,
    };
    Ok(Request::Generate(GenerateInput {
        is_unlimited: matches!(prompt, Prompt::Chat(_)) && document.max_tokens.is_none(),
        prompt,
        max_tokens: document.max_tokens.unwrap_or(MAX_TOKENS_DEFAULT),
        temperature: document.temperature,
        top_k: document.top_k,
        seed: document.seed,
        adapter: document.adapter.map_or(Adapter::Default, Adapter::Named),
        ..GenerateInput::default()
    }))
}

/// A prompt as the JSON document that [`parse_body`] reads, if it has that form.
pub(crate) fn prompt_json(input: &GenerateInput) -> Option<String> {
    let mut document = serde_json::json!({
        "max_tokens": if input.is_unlimited { MAX_TOKENS_DEFAULT } else { input.max_tokens.max(1) },
        "temperature": input.temperature,
        "top_k": input.top_k,
        "seed": input.seed,
    });
    match &input.prompt {
        Prompt::Text(text) => document["prompt"] = text.as_str().into(),
        Prompt::Chat(talk) => document["messages"] = serde_json::json!(talk.messages),
        Prompt::Tokens(_) => return None,
    }
    // Whole, the prompt might be too long.
    input.truncate.is_none().then(|| document.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A model that takes prompts and pictures.
    const BOTH: [&str; 5] =
        ["application/json", "application/jsonlines", "text/csv", "text/plain", "image/*"];
    const PICTURES: [&str; 4] =
        ["application/json", "application/jsonlines", "text/csv", "image/*"];

    fn parse_for(model: &[&str], content_type: &str, body: &[u8]) -> Result<Body, String> {
        let accepted: Vec<String> = model.iter().map(ToString::to_string).collect();
        parse_body(content_type, body, &accepted).map_err(|e| e.to_string())
    }

    fn parse(content_type: &str, body: &str) -> Result<Body, String> {
        parse_for(&BOTH, content_type, body.as_bytes())
    }

    fn pixels(values: &[f32]) -> Request {
        rows(values, &[values.len()])
    }

    fn rows(values: &[f32], shape: &[usize]) -> Request {
        Request::Image(ImageInput::Pixels { values: values.to_vec(), shape: shape.to_vec() })
    }

    fn encoded(bytes: &[u8]) -> Request {
        Request::Image(ImageInput::Encoded(bytes.to_vec()))
    }

    fn prompt(text: &str, max_tokens: u32) -> Request {
        Request::Generate(GenerateInput {
            prompt: text.into(),
            max_tokens,
            ..GenerateInput::default()
        })
    }

    #[test]
    fn json_is_read_however_it_is_wrapped() {
        for (body, expected) in [
            (r#"{"pixels":[1,2.5,true,-1e1]}"#, vec![pixels(&[1.0, 2.5, 1.0, -10.0])]),
            ("\u{feff} [1, 2]", vec![pixels(&[1.0, 2.0])]),
            (r#"{"pixels":[[0,1],[2,3]]}"#, vec![rows(&[0.0, 1.0, 2.0, 3.0], &[2, 2])]),
            (r#"{"image":[[[1,2,3]]]}"#, vec![rows(&[1.0, 2.0, 3.0], &[1, 1, 3])]),
            (r#"{"instances":[[1,2],[3,4]]}"#, vec![pixels(&[1.0, 2.0]), pixels(&[3.0, 4.0])]),
            (r#"{"instances":[[[1],[2]]]}"#, vec![rows(&[1.0, 2.0], &[2, 1])]),
            (
                r#"{"instances":[{"features":[1]},{"pixels":[2]}]}"#,
                vec![pixels(&[1.0]), pixels(&[2.0])],
            ),
            (r#"{"instances":[{"data":{"features":{"values":[1]}}}]}"#, vec![pixels(&[1.0])]),
            (r#"{"prompt":"a","max_tokens":5,"top_k":null}"#, vec![prompt("a", 5)]),
            (r#"{"inputs":"a","parameters":{"max_new_tokens":20}}"#, vec![prompt("a", 20)]),
            (r#"{"instances":["a","b"]}"#, vec![prompt("a", 64), prompt("b", 64)]),
            (
                r#"{"instances":["a",{"prompt":"b"}],"max_tokens":7}"#,
                vec![prompt("a", 7), prompt("b", 7)],
            ),
            (r#""a""#, vec![prompt("a", 64)]),
            (r#"{"image":"aGVsbG8="}"#, vec![encoded(b"hello")]),
        ] {
            assert_eq!(parse("application/json", body).expect(body).requests, expected, "{body}");
        }
        let body = r#"{"instances":["aGVsbG8="]}"#;
        let body = parse_for(&PICTURES, "application/json", body.as_bytes()).expect("a picture");
        assert_eq!(body.requests, [encoded(b"hello")], "no prompt for a model that takes none");
    }

    #[test]
    fn base64_is_read_as_clients_write_it() {
        let bytes = [0xfb, 0xff, 0xbf, 0x01];
        for text in [
            "+/+/AQ==",
            "-_-_AQ",
            "+/+/\\r\\nAQ==\\n",
            "+/ +/ AQ",
            "data:image/png;base64,+/+/AQ==",
        ] {
            let body = parse("application/json", &format!(r#"{{"image":"{text}"}}"#)).expect(text);
            assert_eq!(body.requests, [encoded(&bytes)], "{text}");
        }
    }

    #[test]
    fn csv_is_read_as_spreadsheets_write_it() {
        let expected = [pixels(&[1.0, 2.5]), pixels(&[3.0, 0.0])];
        for text in [
            "1,2.5\n\n3,0\n",
            "\u{feff}a,b\r\n1, 2.5\r\n3,0\r\n",
            "\"a\";\"b\"\n\"1\";\"2.5\"\n3;False",
            "1\t2.5\n3\t0\n",
            "1;2,5\n3;0\n",
            "1 2.5\n3 0\n",
        ] {
            assert_eq!(parse("text/csv", text).expect(text).requests, expected, "{text:?}");
        }
    }

    #[test]
    fn a_type_that_the_header_lacks_is_found_from_the_content() {
        let json = r#" {"prompt":"a"}"#;
        for content_type in [
            "",
            "*/*",
            "application/octet-stream",
            "application/x-www-form-urlencoded",
            "text/plain;charset=UTF-8",
        ] {
            let body = parse(content_type, json).expect(content_type);
            assert_eq!(body.requests, [prompt("a", 64)], "{content_type}");
        }
        for text in ["hi", r#"{"a": 1,"#, "[INST] hi"] {
            assert_eq!(parse("text/plain", text).expect(text).requests, [prompt(text, 64)]);
        }
        let body = parse_for(&PICTURES, "", b"1,2\n").expect("rows");
        assert_eq!(body.requests, [pixels(&[1.0, 2.0])], "no prompt for a model that takes none");
        let webp = b"RIFF\x24\0\0\0WEBPVP8 ";
        for content_type in ["", "image/jpeg", "application/x-www-form-urlencoded"] {
            let body = parse_for(&PICTURES, content_type, webp).expect(content_type);
            assert_eq!(body.requests, [encoded(webp)], "{content_type}");
        }
    }

    /// A form as curl sends it, with the headers and the content of each part.
    fn form(parts: &[(&str, &str)]) -> String {
        let mut body = String::new();
        for (headers, content) in parts {
            body +=
                &format!("--XX\r\nContent-Disposition: form-data; {headers}\r\n\r\n{content}\r\n");
        }
        body + "--XX--\r\n"
    }

    #[test]
    fn files_of_a_form_are_bodies() {
        let kind = "multipart/form-data; boundary=XX";
        let csv = "name=\"a\"; filename=\"a.csv\"\r\nContent-Type: text/csv";
        let json = "name=\"b\"; filename=\"b\"";
        let body = parse(kind, &form(&[(json, r#"{"pixels":[1]}"#)])).expect("one file");
        assert_eq!((body.requests, body.form), (vec![pixels(&[1.0])], AnswerForm::Single));
        let body = parse(kind, &form(&[(csv, "1\n2\n"), (json, "[3]")])).expect("two files");
        assert_eq!(body.requests, [pixels(&[1.0]), pixels(&[2.0]), pixels(&[3.0])]);
        assert_eq!(body.form, AnswerForm::Instances);

        let mut cut = form(&[(json, "[3]")]);
        cut.truncate(cut.len() - 12);
        for (body, expected) in [
            (form(&[(csv, "x1\n1\nz\n")]), "file `a`: row 3, column 1: `z`"),
            (form(&[("name=\"max_tokens\"", "5")]), "`max_tokens` is not a file"),
            (form(&[]), "holds no files"),
            (cut, "the form cannot be read"),
        ] {
            let error = parse(kind, &body).expect_err(&body);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn errors_name_the_place_and_the_mistake() {
        let json = "application/json";
        for (content_type, body, expected) in [
            (json, "{", "not JSON"),
            (json, r#"{"pixels":[1,NaN]}"#, "line 1 column 14, found `NaN]}`"),
            (json, r#"{"pixels":[1,null]}"#, "invalid type: null, expected numbers"),
            (
                json,
                r#"{"pixels":[[1,2],[3]]}"#,
                "element 2 is a list of 1, the first is a list of 2",
            ),
            (json, r#"{"pixels":[1,[2]]}"#, "element 2 is a list of 1, the first is a number"),
            (json, r#"[{"prompt":"a"}]"#, "several requests go under `instances`"),
            (json, "{}", "expected one of"),
            (json, r#"{"pixel":[1]}"#, "did you mean `pixels`?"),
            (json, r#"{"pixels":[1],"prompt":"a"}"#, "the input (`pixels`, `image`, `prompt`"),
            (
                json,
                r#"{"max_tokens":1,"parameters":{"max_new_tokens":2}}"#,
                "`max_tokens` is given twice",
            ),
            (json, r#"{"instances":[]}"#, "no instances"),
            (json, r#"{"instances":[{"prompt":1}]}"#, "instances[0]"),
            (json, r#"{"instances":[{"pixels":[1]},{"pixel":[2]}]}"#, "[1]: unknown"),
            (json, r#"{"instances":[{"pixel":[1]}]}"#, "did you mean `pixels`?"),
            (json, r#"{"instances":[{"instances":[]}]}"#, "whole body"),
            (json, r#"{"instances":["a"],"stream":true}"#, "one request"),
            (json, r#"{"image":"?"}"#, "not base64"),
            (json, r#"{"image":"data:image/png,x"}"#, "the data URL is not in base64"),
            (json, "\u{1f}\u{8b}", "not JSON"),
            ("application/jsonlines", "{\"prompt\":\"a\"}\n{\"pixel\":[1]}\n", "line 2: unknown"),
            ("application/jsonlines", "{\"prompt\":\"a\"}\n\nx\n", "line 3: the text is not JSON"),
            ("text/csv", "1,2\n3,x\n", "row 2, column 2: `x`"),
            ("text/csv", "1,234;2\n7;3\n", "can be read in two ways"),
            ("text/csv", "a,b\n", "holds no rows"),
            ("text/csv", "#DIV/0!,NA\n1,2\n", "row 1, column 1: `#DIV/0!`"),
            (
                "application/x-www-form-urlencoded",
                "prompt=a",
                "not JSON: send JSON, or name the type",
            ),
            ("application/xml", "<a/>", "not one this model reads"),
            (json, "", "the body is empty"),
        ] {
            let error = parse(content_type, body).expect_err(body);
            assert!(error.contains(expected), "{body}: {error}");
        }
        let error = parse_for(&BOTH, json, b"\x1f\x8b\x08").expect_err("compressed");
        assert!(error.contains("content-encoding: gzip"), "{error}");
        let error = parse_for(&PICTURES, "", b"hello").expect_err("a text");
        assert!(error.contains("no rows of numbers"), "{error}");
        let prompts = ["application/json", "text/plain"];
        let error = parse_for(&prompts, "", b"\x89PNG\r\n\x1a\n\0\0").expect_err("a picture");
        assert!(error.contains("`image/png` (found from the content) is not one"), "{error}");
    }

    #[test]
    fn one_body_asks_for_a_bounded_number_of_requests_and_tokens() {
        let several = |count: usize, document: &str| {
            let documents = vec![document; count].join(",");
            parse("application/json", &format!(r#"{{"instances":[{documents}]}}"#))
        };
        let full = several(REQUESTS_MAX, r#"{"prompt":"a"}"#).expect("as many as there may be");
        assert_eq!(check_tokens(full.prompts()), Ok(()));
        let error = several(REQUESTS_MAX + 1, r#"{"prompt":"a"}"#).expect_err("one more");
        assert!(error.contains("more than 1024 instances"), "{error}");
        let greedy = several(1024, r#"{"prompt":"a","max_tokens":8192}"#).expect("well-formed");
        let error = check_tokens(greedy.prompts()).expect_err("too many tokens");
        assert!(error.contains("8388608") && error.contains("at most 65536"), "{error}");
    }

    #[test]
    fn a_prompt_that_is_written_is_read_back() {
        let input = GenerateInput {
            prompt: "say \"hi\"".into(),
            max_tokens: 5,
            temperature: Some(0.7),
            top_k: Some(3),
            seed: Some(9),
            ..GenerateInput::default()
        };
        let body = parse("application/json", &prompt_json(&input).expect("a text")).expect("valid");
        assert_eq!(body.requests, [Request::Generate(input)]);
    }
}
