//! Reads one request in JSON, in the forms that different client libraries send.
//!
//! A document is a text, numbers in rows, or an object. An object says what to answer (`pixels`,
//! `image`, `prompt`, `messages`) and how (`max_tokens`, …). Keys such as `inputs`, `data` or `parameters` hold
//! a document again, whose content counts as if it were outside. So all of these are the same:
//! `{"pixels": [1, 2]}`, `{"features": [1, 2]}`, `{"data": {"features": {"values": [[1, 2]]}}}`.
//!
//! It is read without an intermediate value: a tree of JSON values takes sixteen times the memory of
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

/// The content of a request, which is not checked against the model yet.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Document {
    pub(crate) input: Option<Input>,
    pub(crate) max_tokens: Option<u32>,
    pub(crate) temperature: Option<f32>,
    pub(crate) top_k: Option<u32>,
    pub(crate) seed: Option<u64>,
    pub(crate) stream: Option<bool>,
    pub(crate) adapter: Option<String>,
}

/// The input for the model.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Input {
    Image(ImageInput),
    Prompt(Prompt),
    /// A prompt or a picture in base64, whichever the model takes.
    Text(String),
    Several(Vec<Document>),
}

impl From<Input> for Document {
    fn from(input: Input) -> Self {
        Self { input: Some(input), ..Self::default() }
    }
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum Key {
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

impl Document {
    /// Adds the content of another document. Nothing may be given twice.
    pub(crate) fn add(&mut self, other: Self) -> Result<(), String> {
        fn put<T>(place: &mut Option<T>, found: Option<T>, name: &str) -> Result<(), String> {
            if found.is_some() && place.is_some() {
                return Err(format!("{name} is given twice"));
            }
            *place = found.or(place.take());
            Ok(())
        }
        put(
            &mut self.input,
            other.input,
            "the input (`pixels`, `image`, `prompt`, `messages`, `instances`)",
        )?;
        put(&mut self.max_tokens, other.max_tokens, "`max_tokens`")?;
        put(&mut self.temperature, other.temperature, "`temperature`")?;
        put(&mut self.top_k, other.top_k, "`top_k`")?;
        put(&mut self.seed, other.seed, "`seed`")?;
        put(&mut self.adapter, other.adapter, "`adapter`")?;
        put(&mut self.stream, other.stream, "`stream`")
    }
}

impl<'de> Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DocumentVisitor)
    }
}

struct DocumentVisitor;

impl<'de> Visitor<'de> for DocumentVisitor {
    type Value = Document;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object, a text or a list of numbers")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Document, E> {
        Ok(Input::Text(text.to_owned()).into())
    }

    /// `null` is an empty document.
    fn visit_unit<E: Error>(self) -> Result<Document, E> {
        Ok(Document::default())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Document, A::Error> {
        let mut values = Vec::new();
        let shape = Rows(&mut values).visit_seq(list)?;
        // The list grew by doubling, and may wait in the queue for a while.
        values.shrink_to_fit();
        Ok(Input::Image(ImageInput::Pixels { values, shape }).into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Document, A::Error> {
        let mut document = Document::default();
        while let Some(key) = object.next_key()? {
            let nothing = Document::default();
            let said = match key {
                Key::Prompt => Document {
                    input: object
                        .next_value::<Option<String>>()?
                        .map(|text| Input::Prompt(text.into())),
                    ..nothing
                },
                Key::Messages => {
                    let messages =
                        read_messages("messages", object.next_value::<&RawValue>()?.get());
                    let talk = Conversation::from(messages.map_err(A::Error::custom)?);
                    Input::Prompt(Prompt::Chat(talk.into())).into()
                }
                Key::Image => match object.next_value()? {
                    Document { input: Some(Input::Text(text)), .. } => {
                        Input::Image(picture(&text).map_err(A::Error::custom)?).into()
                    }
                    other => other,
                },
                Key::Pixels | Key::Inputs => object.next_value()?,
                Key::Instances => Input::Several(object.next_value::<Instances>()?.0).into(),
                Key::MaxTokens => Document { max_tokens: object.next_value()?, ..nothing },
                Key::Temperature => Document { temperature: object.next_value()?, ..nothing },
                Key::TopK => Document { top_k: object.next_value()?, ..nothing },
                Key::Seed => Document { seed: object.next_value()?, ..nothing },
                Key::Adapter => Document { adapter: object.next_value()?, ..nothing },
                Key::Stream => Document { stream: object.next_value()?, ..nothing },
            };
            document.add(said).map_err(A::Error::custom)?;
        }
        Ok(document)
    }
}

/// Appends numbers in rows, nested as deep as they come, to one list. Its value is their shape: none
/// for a number, and the length of the list before that of its elements.
struct Rows<'a>(&'a mut Vec<f32>);

impl<'de> DeserializeSeed<'de> for Rows<'_> {
    type Value = Vec<usize>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<usize>, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Rows<'_> {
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
        let (mut count, mut first) = (0, None);
        while let Some(shape) = list.next_element_seed(Rows(self.0))? {
            count += 1;
            let expected = first.get_or_insert_with(|| shape.clone());
            if shape != *expected {
                return Err(A::Error::custom(format!(
                    "the rows differ: element {count} is {}, the first is {}",
                    describe(&shape),
                    describe(expected)
                )));
            }
        }
        let mut shape = first.unwrap_or_default();
        shape.insert(0, count);
        Ok(shape)
    }
}

fn describe(shape: &[usize]) -> String {
    let sizes: Vec<String> = shape.iter().map(usize::to_string).collect();
    if sizes.is_empty() { "a number".into() } else { format!("a list of {}", sizes.join("x")) }
}

/// Several requests; an error names the one with the mistake.
struct Instances(Vec<Document>);

impl<'de> Deserialize<'de> for Instances {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct List;
        impl<'de> Visitor<'de> for List {
            type Value = Instances;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of requests")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Instances, A::Error> {
                let mut documents = Vec::new();
                loop {
                    let at = documents.len();
                    match list.next_element() {
                        Ok(None) => return Ok(Instances(documents)),
                        Ok(Some(document)) => documents.push(document),
                        Err(error) => {
                            let text = api::document::with_suggestion(&error.to_string());
                            return Err(A::Error::custom(format!("instances[{at}]: {text}")));
                        }
                    }
                    check_count(documents.len(), "instances").map_err(A::Error::custom)?;
                }
            }
        }
        deserializer.deserialize_seq(List)
    }
}

/// A picture in base64: either alphabet, in lines, padded or not, bare or as a data URL.
pub(crate) fn picture(text: &str) -> Result<ImageInput, String> {
    const ENGINE: GeneralPurpose = GeneralPurpose::new(
        &STANDARD,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    let data = match text.trim_start().strip_prefix("data:") {
        Some(url) => url.split_once(";base64,").ok_or("the data URL is not in base64")?.1,
        None => text,
    };
    let standard = |digit: u8| match digit {
        b'-' => b'+',
        b'_' => b'/',
        other => other,
    };
    let digits: Vec<u8> =
        data.bytes().filter(|byte| !byte.is_ascii_whitespace()).map(standard).collect();
    let bytes = ENGINE.decode(digits);
    bytes.map(ImageInput::Encoded).map_err(|error| format!("the image is not base64: {error}"))
}
