//! Parses invocation bodies into model requests.
//!
//! - JSON: one request, or several in `{"instances": […]}` (`document.rs`).
//! - JSON Lines: one request per line.
//! - CSV: one image per row (`rows.rs`).
//! - An image or plain text: a single request.
//! - A multipart form: any of these as files.

use algorithms::{AdapterSelection, GenerateInput, ImageInput, InferenceRequest, Prompt};
use axum::body::Bytes;
use futures::{FutureExt, future, stream};
use multer::Multipart;
use serde::de::IgnoredAny;
use serde_json::error::Category;

use crate::content::{decode_text, is_accepted, media_type, sniff_content_type};
use crate::document::{DocumentInput, RequestDocument, decode_base64_image};
use crate::response_format::ResponseFormat;
use crate::rows::parse_rows;

/// The maximum number of requests in one body.
pub const MAX_REQUESTS: usize = 1024;
/// The default output length for a text prompt. Chat responses have no default limit.
const DEFAULT_MAX_TOKENS: u32 = 64;
/// The limit on the sum of `max_tokens` in one body. Generating this many takes minutes.
const MAX_BODY_TOKENS: u64 = 64 << 10;
// A body of `MAX_REQUESTS` requests with the default `max_tokens` must be within the limit.
const _: () = assert!(MAX_REQUESTS as u64 * DEFAULT_MAX_TOKENS as u64 <= MAX_BODY_TOKENS);
/// The first bytes of every gzip file.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A parsed body.
#[derive(Debug, PartialEq)]
pub struct ParsedBody {
    /// The requests, in order; never empty.
    pub requests: Vec<InferenceRequest>,
    /// The response format that matches the body.
    pub format: ResponseFormat,
    /// Whether to stream the text.
    pub stream: bool,
    /// Describes anything guessed or skipped while parsing a table.
    pub notes: Vec<String>,
}

impl ParsedBody {
    /// Returns the text generation requests.
    pub(crate) fn prompts(&self) -> impl Iterator<Item = &GenerateInput> {
        self.requests.iter().filter_map(|request| match request {
            InferenceRequest::Generate(input) => Some(input),
            InferenceRequest::Image(_) | InferenceRequest::Body { .. } => None,
        })
    }
}

/// Why a body cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// The model does not accept this content type.
    #[error("{0}")]
    UnsupportedType(String),
    /// The content is malformed, or uses an unknown option.
    #[error("{0}")]
    Invalid(String),
}

impl From<String> for BodyError {
    fn from(message: String) -> Self {
        Self::Invalid(message)
    }
}

/// Parses a body for a model that reads `accepted_types`. An empty `content_type` is sniffed from
/// the content.
pub fn parse_body(
    content_type: &str,
    body: &[u8],
    accepted_types: &[String],
) -> Result<ParsedBody, BodyError> {
    if media_type(content_type) != "multipart/form-data" {
        return parse_file(content_type, body, accepted_types);
    }

    let mut bodies = Vec::new();
    for (name, content_type, file) in parse_multipart(content_type, body)? {
        bodies.push(parse_file(&content_type, &file, accepted_types).map_err(
            |error| match error {
                BodyError::UnsupportedType(text) => {
                    BodyError::UnsupportedType(format!("file `{name}`: {text}"))
                }
                BodyError::Invalid(text) => BodyError::Invalid(format!("file `{name}`: {text}")),
            },
        )?);
    }

    if bodies.len() == 1 {
        return Ok(bodies.remove(0));
    }
    if bodies.iter().any(|body| body.stream) {
        return Err(batch_streaming_error().into());
    }

    let notes = bodies.iter().flat_map(|body| body.notes.clone()).collect();
    let requests: Vec<InferenceRequest> =
        bodies.into_iter().flat_map(|body| body.requests).collect();
    check_count(requests.len(), "files")?;
    Ok(ParsedBody { requests, format: ResponseFormat::Instances, stream: false, notes })
}

/// Returns the name, content type and bytes of every file in a form.
fn parse_multipart(
    content_type: &str,
    body: &[u8],
) -> Result<Vec<(String, String, Bytes)>, String> {
    let form_error = |error: multer::Error| format!("the form cannot be read: {error}");
    let boundary = multer::parse_boundary(content_type).map_err(form_error)?;
    let body = Ok::<_, !>(Bytes::copy_from_slice(body));
    let mut form = Multipart::new(stream::once(future::ready(body)), boundary);

    let files = async {
        let mut files = Vec::new();
        while let Some(field) = form.next_field().await.map_err(form_error)? {
            let name = field.name().unwrap_or_default().to_owned();
            if field.file_name().is_none() && field.content_type().is_none() {
                return Err(format!(
                    "the form's field `{name}` is not a file: send files only (`curl -F file=@NAME`), \
                     or JSON"
                ));
            }
            let content_type = field.content_type().map(ToString::to_string).unwrap_or_default();
            files.push((name, content_type, field.bytes().await.map_err(form_error)?));
            check_count(files.len(), "files")?;
        }
        Ok(files)
    };

    // The whole body is in memory, so this never waits.
    files.now_or_never().unwrap_or_else(|| Err("the form cannot be read: it is truncated".into()))
}

/// Parses a body that is not multipart.
fn parse_file(
    content_type: &str,
    body: &[u8],
    accepted_types: &[String],
) -> Result<ParsedBody, BodyError> {
    if body.starts_with(&GZIP_MAGIC) {
        return Err(BodyError::UnsupportedType(
            "the body is compressed with gzip: set the header `content-encoding: gzip`, or \
             decompress it first"
                .into(),
        ));
    }
    if body.is_empty() {
        return Err(BodyError::Invalid("the body is empty".into()));
    }

    let media = resolve_media_type(content_type, body, accepted_types)?;
    if !is_accepted(&media, accepted_types) {
        let was_sniffed = media != media_type(content_type);
        let source = if was_sniffed { " (detected from the content)" } else { "" };
        return Err(BodyError::UnsupportedType(format!(
            "content type `{media}`{source} is not supported by this model: {}",
            accepted_types.join(", ")
        )));
    }

    let mut notes = Vec::new();
    let (documents, format) = parse_documents(&media, content_type, body, &mut notes)?;
    let stream = documents.iter().any(|(_, document)| document.stream == Some(true));
    if stream && format != ResponseFormat::Single {
        return Err(batch_streaming_error().into());
    }

    let takes_prompts = is_accepted("text/plain", accepted_types);
    let requests: Result<Vec<InferenceRequest>, String> = documents
        .into_iter()
        .map(|(location, document)| {
            build_request(document, takes_prompts).map_err(|error| format!("{location}{error}"))
        })
        .collect();
    Ok(ParsedBody { requests: requests?, format, stream, notes })
}

fn batch_streaming_error() -> String {
    "`stream` requires a body with a single request, but this body may contain several".into()
}

/// Chooses the media type to parse a body as.
fn resolve_media_type(
    content_type: &str,
    body: &[u8],
    accepted_types: &[String],
) -> Result<String, String> {
    let declared = media_type(content_type);
    let sniffed = sniff_content_type(body);
    let is_unspecified = matches!(declared.as_str(), "" | "*/*" | "application/octet-stream");

    match declared.as_str() {
        // If the model takes no prompts, plain text can only be rows of numbers.
        _ if is_unspecified && sniffed == "text/plain" && !is_accepted(sniffed, accepted_types) => {
            Ok("text/csv".into())
        }
        _ if is_unspecified => Ok(sniffed.into()),
        // curl sends this type unless told otherwise.
        "application/x-www-form-urlencoded" if sniffed != "text/plain" => Ok(sniffed.into()),
        "application/x-www-form-urlencoded" => Err(format!(
            "the body was sent as `{declared}`, curl's default, and is not JSON: send JSON, or \
             set the content type (`curl -H 'content-type: text/csv'`)"
        )),
        // JavaScript's `fetch` sends JSON strings with this type.
        "text/plain" if sniffed == "application/json" && is_json(content_type, body) => {
            Ok(sniffed.into())
        }
        _ => Ok(declared),
    }
}

fn is_json(content_type: &str, body: &[u8]) -> bool {
    decode_text(content_type, body)
        .is_ok_and(|text| serde_json::from_str::<IgnoredAny>(&text).is_ok())
}

/// Returns each request of a body, with its location for error messages.
fn parse_documents(
    media: &str,
    content_type: &str,
    body: &[u8],
    notes: &mut Vec<String>,
) -> Result<(Vec<(String, RequestDocument)>, ResponseFormat), String> {
    let single = |document| (vec![(String::new(), document)], ResponseFormat::Single);
    Ok(match media {
        "application/json" => {
            let document = read_document(&decode_text(content_type, body)?)?;
            match document.input {
                Some(DocumentInput::Batch(instances)) => {
                    let shared_options = RequestDocument { input: None, ..document };
                    (expand_instances(instances, &shared_options)?, ResponseFormat::Instances)
                }
                _ => single(document),
            }
        }
        "application/jsonlines" => {
            let mut documents = Vec::new();
            for (index, line) in decode_text(content_type, body)?.lines().enumerate() {
                if !line.trim().is_empty() {
                    check_count(documents.len() + 1, "lines")?;
                    let location = format!("line {}: ", index + 1);
                    let document =
                        read_document(line).map_err(|error| format!("{location}{error}"))?;
                    documents.push((location, document));
                }
            }
            check_count(documents.len(), "lines")?;
            (documents, ResponseFormat::Lines)
        }
        "text/csv" => {
            let rows = parse_rows(&decode_text(content_type, body)?, notes)?;
            (rows.into_iter().map(|row| (String::new(), row)).collect(), ResponseFormat::Csv)
        }
        "text/plain" => single(
            DocumentInput::Prompt(decode_text(content_type, body)?.into_owned().into()).into(),
        ),
        _ => single(DocumentInput::Image(ImageInput::Encoded(body.to_vec())).into()),
    })
}

/// Merges the options given next to `instances` into each instance.
fn expand_instances(
    instances: Vec<RequestDocument>,
    shared_options: &RequestDocument,
) -> Result<Vec<(String, RequestDocument)>, String> {
    check_count(instances.len(), "instances")?;
    let location = |index: usize| format!("instances[{index}]: ");
    instances
        .into_iter()
        .enumerate()
        .map(|(index, mut instance)| match instance.merge(shared_options.clone()) {
            Ok(()) => Ok((location(index), instance)),
            Err(error) => Err(format!("{}{error}", location(index))),
        })
        .collect()
}

fn read_document(text: &str) -> Result<RequestDocument, String> {
    serde_json::from_str(text).map_err(|error| match error.classify() {
        Category::Data => api::document::with_suggestion(&error.to_string()),
        _ => {
            let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
            let rest = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
            let excerpt: String = rest.chars().take(20).collect();
            format!("the text is not JSON: {error}, found `{excerpt}`")
        }
    })
}

/// Rejects a body with no requests, or with too many.
pub(crate) fn check_count(count: usize, item_name: &str) -> Result<(), String> {
    match count {
        0 => Err(format!("the body contains no {item_name}")),
        1..=MAX_REQUESTS => Ok(()),
        _ => Err(format!("the body contains more than {MAX_REQUESTS} {item_name}")),
    }
}

/// Rejects a body that requests too many tokens in total. Requests without a limit do not count.
pub(crate) fn check_tokens<'a>(
    inputs: impl Iterator<Item = &'a GenerateInput>,
) -> Result<(), String> {
    let requested_tokens: u64 =
        inputs.filter(|it| !it.is_unlimited).map(|it| u64::from(it.max_tokens)).sum();
    if requested_tokens <= MAX_BODY_TOKENS {
        return Ok(());
    }

    Err(format!(
        "the body requests {requested_tokens} tokens (the sum of `max_tokens`), expected at most \
         {MAX_BODY_TOKENS}: split it into several requests"
    ))
}

/// Converts a document to a request. A bare string is a prompt or an image, whichever the model
/// takes.
fn build_request(
    document: RequestDocument,
    takes_prompts: bool,
) -> Result<InferenceRequest, String> {
    let prompt = match document.input {
        None => {
            return Err(
                "expected one of `pixels`, `image`, `prompt`, `messages` and `instances`".into()
            );
        }
        Some(DocumentInput::Batch(_)) => return Err("`instances` must be the whole body".into()),
        Some(DocumentInput::Image(image)) => return Ok(InferenceRequest::Image(image)),
        Some(DocumentInput::Text(text)) if !takes_prompts => {
            return Ok(InferenceRequest::Image(decode_base64_image(&text)?));
        }
        Some(DocumentInput::Text(text)) => text.into(),
        Some(DocumentInput::Prompt(prompt)) => prompt,
    };

    Ok(InferenceRequest::Generate(GenerateInput {
        is_unlimited: matches!(prompt, Prompt::Chat(_)) && document.max_tokens.is_none(),
        prompt,
        max_tokens: document.max_tokens.unwrap_or(DEFAULT_MAX_TOKENS),
        temperature: document.temperature,
        top_k: document.top_k,
        seed: document.seed,
        adapter: document.adapter.map_or(AdapterSelection::Default, AdapterSelection::Named),
        ..GenerateInput::default()
    }))
}

/// Serializes a prompt as JSON that [`parse_body`] accepts, if it can be expressed that way.
pub(crate) fn prompt_json(input: &GenerateInput) -> Option<String> {
    let mut document = serde_json::json!({
        "max_tokens": if input.is_unlimited { DEFAULT_MAX_TOKENS } else { input.max_tokens.max(1) },
        "temperature": input.temperature,
        "top_k": input.top_k,
        "seed": input.seed,
    });
    match &input.prompt {
        Prompt::Text(text) => document["prompt"] = text.as_str().into(),
        Prompt::Chat(conversation) => {
            document["messages"] = serde_json::json!(conversation.messages)
        }
        Prompt::Tokens(_) => return None,
    }

    // This format cannot express truncation, and the full prompt might be too long.
    input.truncate.is_none().then(|| document.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The types of a model that takes prompts and images.
    const TEXT_AND_IMAGE_TYPES: [&str; 5] =
        ["application/json", "application/jsonlines", "text/csv", "text/plain", "image/*"];
    const IMAGE_TYPES: [&str; 4] =
        ["application/json", "application/jsonlines", "text/csv", "image/*"];

    fn parse_for(
        model_types: &[&str],
        content_type: &str,
        body: &[u8],
    ) -> Result<ParsedBody, String> {
        let accepted_types: Vec<String> = model_types.iter().map(ToString::to_string).collect();
        parse_body(content_type, body, &accepted_types).map_err(|e| e.to_string())
    }

    fn parse(content_type: &str, body: &str) -> Result<ParsedBody, String> {
        parse_for(&TEXT_AND_IMAGE_TYPES, content_type, body.as_bytes())
    }

    fn pixels(values: &[f32]) -> InferenceRequest {
        rows(values, &[values.len()])
    }

    fn rows(values: &[f32], shape: &[usize]) -> InferenceRequest {
        InferenceRequest::Image(ImageInput::Pixels {
            values: values.to_vec(),
            shape: shape.to_vec(),
        })
    }

    fn encoded_image(bytes: &[u8]) -> InferenceRequest {
        InferenceRequest::Image(ImageInput::Encoded(bytes.to_vec()))
    }

    fn prompt(text: &str, max_tokens: u32) -> InferenceRequest {
        InferenceRequest::Generate(GenerateInput {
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
            (r#"{"image":"aGVsbG8="}"#, vec![encoded_image(b"hello")]),
        ] {
            assert_eq!(parse("application/json", body).expect(body).requests, expected, "{body}");
        }

        let body = r#"{"instances":["aGVsbG8="]}"#;
        let body = parse_for(&IMAGE_TYPES, "application/json", body.as_bytes()).expect("an image");
        assert_eq!(
            body.requests,
            [encoded_image(b"hello")],
            "no prompt for a model that takes none"
        );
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
            assert_eq!(body.requests, [encoded_image(&bytes)], "{text}");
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
    fn missing_content_type_is_sniffed() {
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

        let body = parse_for(&IMAGE_TYPES, "", b"1,2\n").expect("rows");
        assert_eq!(body.requests, [pixels(&[1.0, 2.0])], "no prompt for a model that takes none");

        let webp = b"RIFF\x24\0\0\0WEBPVP8 ";
        for content_type in ["", "image/jpeg", "application/x-www-form-urlencoded"] {
            let body = parse_for(&IMAGE_TYPES, content_type, webp).expect(content_type);
            assert_eq!(body.requests, [encoded_image(webp)], "{content_type}");
        }
    }

    /// Builds a form as curl sends it, from each part's headers and content.
    fn multipart_body(parts: &[(&str, &str)]) -> String {
        let mut body = String::new();
        for (headers, content) in parts {
            body +=
                &format!("--XX\r\nContent-Disposition: form-data; {headers}\r\n\r\n{content}\r\n");
        }
        body + "--XX--\r\n"
    }

    #[test]
    fn multipart_files_are_parsed_as_bodies() {
        let content_type = "multipart/form-data; boundary=XX";
        let csv = "name=\"a\"; filename=\"a.csv\"\r\nContent-Type: text/csv";
        let json = "name=\"b\"; filename=\"b\"";
        let body =
            parse(content_type, &multipart_body(&[(json, r#"{"pixels":[1]}"#)])).expect("one file");
        assert_eq!((body.requests, body.format), (vec![pixels(&[1.0])], ResponseFormat::Single));
        let body = parse(content_type, &multipart_body(&[(csv, "1\n2\n"), (json, "[3]")]))
            .expect("two files");
        assert_eq!(body.requests, [pixels(&[1.0]), pixels(&[2.0]), pixels(&[3.0])]);
        assert_eq!(body.format, ResponseFormat::Instances);

        let mut truncated = multipart_body(&[(json, "[3]")]);
        truncated.truncate(truncated.len() - 12);
        for (body, expected) in [
            (multipart_body(&[(csv, "x1\n1\nz\n")]), "file `a`: row 3, column 1: `z`"),
            (multipart_body(&[("name=\"max_tokens\"", "5")]), "`max_tokens` is not a file"),
            (multipart_body(&[]), "contains no files"),
            (truncated, "the form cannot be read"),
        ] {
            let error = parse(content_type, &body).expect_err(&body);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn errors_give_location_and_cause() {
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
                "`max_tokens` is specified twice",
            ),
            (json, r#"{"instances":[]}"#, "no instances"),
            (json, r#"{"instances":[{"prompt":1}]}"#, "instances[0]"),
            (json, r#"{"instances":[{"pixels":[1]},{"pixel":[2]}]}"#, "[1]: unknown"),
            (json, r#"{"instances":[{"pixel":[1]}]}"#, "did you mean `pixels`?"),
            (json, r#"{"instances":[{"instances":[]}]}"#, "whole body"),
            (json, r#"{"instances":["a"],"stream":true}"#, "a single request"),
            (json, r#"{"image":"?"}"#, "not base64"),
            (json, r#"{"image":"data:image/png,x"}"#, "the data URL is not in base64"),
            (json, "\u{1f}\u{8b}", "not JSON"),
            ("application/jsonlines", "{\"prompt\":\"a\"}\n{\"pixel\":[1]}\n", "line 2: unknown"),
            ("application/jsonlines", "{\"prompt\":\"a\"}\n\nx\n", "line 3: the text is not JSON"),
            ("text/csv", "1,2\n3,x\n", "row 2, column 2: `x`"),
            ("text/csv", "1,234;2\n7;3\n", "can be read in two ways"),
            ("text/csv", "a,b\n", "contains no rows"),
            ("text/csv", "#DIV/0!,NA\n1,2\n", "row 1, column 1: `#DIV/0!`"),
            (
                "application/x-www-form-urlencoded",
                "prompt=a",
                "not JSON: send JSON, or set the content type",
            ),
            ("application/xml", "<a/>", "not supported by this model"),
            (json, "", "the body is empty"),
        ] {
            let error = parse(content_type, body).expect_err(body);
            assert!(error.contains(expected), "{body}: {error}");
        }

        let error =
            parse_for(&TEXT_AND_IMAGE_TYPES, json, b"\x1f\x8b\x08").expect_err("compressed");
        assert!(error.contains("content-encoding: gzip"), "{error}");
        let error = parse_for(&IMAGE_TYPES, "", b"hello").expect_err("a text");
        assert!(error.contains("no rows of numbers"), "{error}");
        let prompt_types = ["application/json", "text/plain"];
        let error = parse_for(&prompt_types, "", b"\x89PNG\r\n\x1a\n\0\0").expect_err("an image");
        assert!(
            error.contains("`image/png` (detected from the content) is not supported by"),
            "{error}"
        );
    }

    #[test]
    fn requests_and_tokens_per_body_are_limited() {
        let parse_instances = |count: usize, document: &str| {
            let documents = vec![document; count].join(",");
            parse("application/json", &format!(r#"{{"instances":[{documents}]}}"#))
        };
        let at_limit =
            parse_instances(MAX_REQUESTS, r#"{"prompt":"a"}"#).expect("as many as there may be");
        assert_eq!(check_tokens(at_limit.prompts()), Ok(()));

        let error = parse_instances(MAX_REQUESTS + 1, r#"{"prompt":"a"}"#).expect_err("one more");
        assert!(error.contains("more than 1024 instances"), "{error}");

        let oversized =
            parse_instances(1024, r#"{"prompt":"a","max_tokens":8192}"#).expect("well-formed");
        let error = check_tokens(oversized.prompts()).expect_err("too many tokens");
        assert!(error.contains("8388608") && error.contains("at most 65536"), "{error}");
    }

    #[test]
    fn prompt_round_trips_through_json() {
        let input = GenerateInput {
            prompt: "say \"hi\"".into(),
            max_tokens: 5,
            temperature: Some(0.7),
            top_k: Some(3),
            seed: Some(9),
            ..GenerateInput::default()
        };
        let body = parse("application/json", &prompt_json(&input).expect("a text")).expect("valid");
        assert_eq!(body.requests, [InferenceRequest::Generate(input)]);
    }
}
