//! Parses a JSON request in the forms that different client libraries send.
//!
//! A document is a string, a nested list of numbers, or an object. An object holds the input
//! (`pixels`, `image`, `prompt`, `messages`) and options (`max_tokens`, …). Keys such as `inputs`,
//! `data` or `parameters` hold a nested document, which is merged into its parent. These are all
//! equivalent: `{"pixels": [1, 2]}`, `{"features": [1, 2]}`,
//! `{"data": {"features": {"values": [[1, 2]]}}}`.
//!
//! No intermediate tree of JSON values is built, because it would take sixteen times the memory of
//! the text.

use std::fmt;

use algorithms::{Conversation, ImageInput, Prompt, read_messages};
use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::request::check_count;

/// A parsed request, not yet validated against the model.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RequestDocument {
    pub(crate) input: Option<DocumentInput>,
    pub(crate) max_tokens: Option<u32>,
    pub(crate) temperature: Option<f32>,
    pub(crate) top_k: Option<u32>,
    pub(crate) seed: Option<u64>,
    pub(crate) stream: Option<bool>,
    pub(crate) adapter: Option<String>,
}

/// The input for the model.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum DocumentInput {
    Image(ImageInput),
    Prompt(Prompt),
    /// A prompt or a base64 image, whichever the model takes.
    Text(String),
    Batch(Vec<RequestDocument>),
}

impl From<DocumentInput> for RequestDocument {
    fn from(input: DocumentInput) -> Self {
        Self { input: Some(input), ..Self::default() }
    }
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum DocumentKey {
    Pixels,
    Image,
    Prompt,
    Messages,
    #[serde(alias = "max_new_tokens")]
    MaxTokens,
    Temperature,
    TopK,
    Seed,
    Stream,
    Adapter,
    Instances,
    #[serde(alias = "data", alias = "features", alias = "values", alias = "parameters")]
    Inputs,
}

impl RequestDocument {
    /// Merges another document into this one. Fails if both set the same field.
    pub(crate) fn merge(&mut self, other: Self) -> Result<(), String> {
        fn set_once<T>(slot: &mut Option<T>, value: Option<T>, name: &str) -> Result<(), String> {
            if value.is_some() && slot.is_some() {
                return Err(format!("{name} is specified twice"));
            }
            *slot = value.or(slot.take());
            Ok(())
        }

        set_once(
            &mut self.input,
            other.input,
            "the input (`pixels`, `image`, `prompt`, `messages`, `instances`)",
        )?;
        set_once(&mut self.max_tokens, other.max_tokens, "`max_tokens`")?;
        set_once(&mut self.temperature, other.temperature, "`temperature`")?;
        set_once(&mut self.top_k, other.top_k, "`top_k`")?;
        set_once(&mut self.seed, other.seed, "`seed`")?;
        set_once(&mut self.adapter, other.adapter, "`adapter`")?;
        set_once(&mut self.stream, other.stream, "`stream`")
    }
}

impl<'de> Deserialize<'de> for RequestDocument {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DocumentVisitor)
    }
}

struct DocumentVisitor;

impl<'de> Visitor<'de> for DocumentVisitor {
    type Value = RequestDocument;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object, a string or a list of numbers")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<RequestDocument, E> {
        Ok(DocumentInput::Text(text.to_owned()).into())
    }

    /// `null` is an empty document.
    fn visit_unit<E: Error>(self) -> Result<RequestDocument, E> {
        Ok(RequestDocument::default())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<RequestDocument, A::Error> {
        let mut values = Vec::new();
        let shape = FlattenRows(&mut values).visit_seq(list)?;
        // Free the spare capacity, because the request may wait in the queue for a while.
        values.shrink_to_fit();
        Ok(DocumentInput::Image(ImageInput::Pixels { values, shape }).into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<RequestDocument, A::Error> {
        let mut document = RequestDocument::default();
        while let Some(key) = object.next_key()? {
            let defaults = RequestDocument::default();
            let fragment = match key {
                DocumentKey::Prompt => RequestDocument {
                    input: object
                        .next_value::<Option<String>>()?
                        .map(|text| DocumentInput::Prompt(text.into())),
                    ..defaults
                },
                DocumentKey::Messages => {
                    let messages =
                        read_messages("messages", object.next_value::<&RawValue>()?.get());
                    let conversation = Conversation::from(messages.map_err(A::Error::custom)?);
                    DocumentInput::Prompt(Prompt::Chat(conversation.into())).into()
                }
                DocumentKey::Image => match object.next_value()? {
                    RequestDocument { input: Some(DocumentInput::Text(text)), .. } => {
                        DocumentInput::Image(decode_base64_image(&text).map_err(A::Error::custom)?)
                            .into()
                    }
                    other => other,
                },
                DocumentKey::Pixels | DocumentKey::Inputs => object.next_value()?,
                DocumentKey::Instances => {
                    DocumentInput::Batch(object.next_value::<Instances>()?.0).into()
                }
                DocumentKey::MaxTokens => {
                    RequestDocument { max_tokens: object.next_value()?, ..defaults }
                }
                DocumentKey::Temperature => {
                    RequestDocument { temperature: object.next_value()?, ..defaults }
                }
                DocumentKey::TopK => RequestDocument { top_k: object.next_value()?, ..defaults },
                DocumentKey::Seed => RequestDocument { seed: object.next_value()?, ..defaults },
                DocumentKey::Adapter => {
                    RequestDocument { adapter: object.next_value()?, ..defaults }
                }
                DocumentKey::Stream => RequestDocument { stream: object.next_value()?, ..defaults },
            };
            document.merge(fragment).map_err(A::Error::custom)?;
        }

        Ok(document)
    }
}

/// Appends arbitrarily nested numbers to one flat list. Yields their shape, outermost dimension
/// first; a scalar has an empty shape.
struct FlattenRows<'a>(&'a mut Vec<f32>);

impl<'de> DeserializeSeed<'de> for FlattenRows<'_> {
    type Value = Vec<usize>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<usize>, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FlattenRows<'_> {
    type Value = Vec<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("numbers (several requests go under `instances`)")
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Vec<usize>, E> {
        self.0.push(number as f32);
        Ok(Vec::new())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Vec<usize>, E> {
        self.visit_f64(number as f64)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Vec<usize>, E> {
        self.visit_f64(number as f64)
    }

    fn visit_bool<E: Error>(self, is_set: bool) -> Result<Vec<usize>, E> {
        self.visit_f64(f64::from(u8::from(is_set)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<usize>, A::Error> {
        let mut count = 0;
        let mut first_shape = None;
        while let Some(shape) = list.next_element_seed(FlattenRows(self.0))? {
            count += 1;
            let expected = first_shape.get_or_insert_with(|| shape.clone());
            if shape != *expected {
                return Err(A::Error::custom(format!(
                    "the rows differ: element {count} is {}, the first is {}",
                    describe_shape(&shape),
                    describe_shape(expected)
                )));
            }
        }

        let mut shape = first_shape.unwrap_or_default();
        shape.insert(0, count);
        Ok(shape)
    }
}

fn describe_shape(shape: &[usize]) -> String {
    let sizes: Vec<String> = shape.iter().map(usize::to_string).collect();
    if sizes.is_empty() { "a number".into() } else { format!("a list of {}", sizes.join("x")) }
}

/// A batch of requests. Errors name the index of the invalid one.
struct Instances(Vec<RequestDocument>);

impl<'de> Deserialize<'de> for Instances {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct InstancesVisitor;
        impl<'de> Visitor<'de> for InstancesVisitor {
            type Value = Instances;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of requests")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Instances, A::Error> {
                let mut documents = Vec::new();
                loop {
                    let index = documents.len();
                    match list.next_element() {
                        Ok(None) => return Ok(Instances(documents)),
                        Ok(Some(document)) => documents.push(document),
                        Err(error) => {
                            let message = api::document::with_suggestion(&error.to_string());
                            return Err(A::Error::custom(format!("instances[{index}]: {message}")));
                        }
                    }
                    check_count(documents.len(), "instances").map_err(A::Error::custom)?;
                }
            }
        }

        deserializer.deserialize_seq(InstancesVisitor)
    }
}

/// Decodes a base64 image. Accepts either alphabet, line breaks, missing padding and data URLs.
pub(crate) fn decode_base64_image(text: &str) -> Result<ImageInput, String> {
    const ENGINE: GeneralPurpose = GeneralPurpose::new(
        &STANDARD,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );

    let data = match text.trim_start().strip_prefix("data:") {
        Some(url) => url.split_once(";base64,").ok_or("the data URL is not in base64")?.1,
        None => text,
    };

    let to_standard_alphabet = |digit: u8| match digit {
        b'-' => b'+',
        b'_' => b'/',
        other => other,
    };
    let digits: Vec<u8> =
        data.bytes().filter(|byte| !byte.is_ascii_whitespace()).map(to_standard_alphabet).collect();

    let bytes = ENGINE.decode(digits);
    bytes.map(ImageInput::Encoded).map_err(|error| format!("the image is not base64: {error}"))
}
