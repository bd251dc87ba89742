//! The tokenizer shared by data preparation, training and serving.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tokenizers::{PostProcessor, PostProcessorWrapper, Tokenizer};

use super::chunked::{self, ChunkSizes};
use super::stream::StreamingDecoder;

const BYTE_VOCABULARY_SIZE: usize = 256;
/// Size limit for a `tokenizer.json`. The largest published ones are about 35 MB.
pub const MAX_TOKENIZER_BYTES: u64 = 128 << 20;
/// Common end-of-text tokens. The first one in a tokenizer's vocabulary is used.
const END_TOKENS: [&str; 5] = ["<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]"];

/// Turns text into tokens and back.
pub struct TextTokenizer {
    pub(super) kind: TokenizerKind,
}

pub(super) enum TokenizerKind {
    Bytes,
    Json {
        tokenizer: Box<Tokenizer>,
        text: String,
        vocabulary: usize,
        start: Option<u32>,
        end: Option<u32>,
        adds_other_special_tokens: bool,
    },
}

impl std::fmt::Debug for TextTokenizer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TextTokenizer").field("vocabulary", &self.vocabulary_size()).finish()
    }
}

impl TextTokenizer {
    /// The warning in a channel's report if its documents run together.
    pub const NO_SEPARATOR_WARNING: &str =
        "nothing separates the texts: the tokenizer has no known end token";

    /// Creates a tokenizer in which every UTF-8 byte is a token.
    pub fn byte_level() -> Self {
        Self { kind: TokenizerKind::Bytes }
    }

    /// Parses the contents of a `tokenizer.json`.
    ///
    /// # Errors
    /// Fails if the file is invalid or its vocabulary is empty.
    pub fn from_json(text: &str) -> Result<Self, TokenizerError> {
        let mut tokenizer = Tokenizer::from_bytes(text).map_err(TokenizerError::Parse)?;

        // Truncation and padding are meant for batches of short inputs, and must not apply to a
        // corpus.
        tokenizer.with_truncation(None).map_err(TokenizerError::Truncation)?;
        tokenizer.with_padding(None);

        let start = detect_start_token(&tokenizer);
        let end = detect_end_token(&tokenizer);
        let added_token_count =
            tokenizer.get_post_processor().map_or(0, |step| step.added_tokens(false));
        let adds_other_special_tokens =
            added_token_count > usize::from(start.is_some()) + usize::from(end.is_some());

        // Remove the post-processor. It adds unwanted special tokens, and shifts the token offsets
        // that chunked encoding relies on.
        tokenizer.with_post_processor(None::<PostProcessorWrapper>);

        // IDs may have gaps, so size the vocabulary by the largest ID instead of the token count.
        let max_id = tokenizer.get_vocab(true).into_values().max();
        let max_id = max_id.ok_or(TokenizerError::EmptyVocabulary)?;
        let vocabulary = max_id as usize + 1;
        let tokenizer = Box::new(tokenizer);
        Ok(Self {
            kind: TokenizerKind::Json {
                tokenizer,
                text: text.to_owned(),
                vocabulary,
                start,
                end,
                adds_other_special_tokens,
            },
        })
    }

    /// Returns the largest token ID plus one.
    pub fn vocabulary_size(&self) -> usize {
        match &self.kind {
            TokenizerKind::Bytes => BYTE_VOCABULARY_SIZE,
            TokenizerKind::Json { vocabulary, .. } => *vocabulary,
        }
    }

    /// Returns the `tokenizer.json`, or `None` for a byte-level tokenizer.
    pub fn json(&self) -> Option<&str> {
        match &self.kind {
            TokenizerKind::Bytes => None,
            TokenizerKind::Json { text, .. } => Some(text),
        }
    }

    /// Returns whether the `tokenizer.json` in `json` gives every text the same IDs as this
    /// tokenizer. The files may differ in their formatting, and in steps that [`Self::encode`] does
    /// not use.
    pub fn encodes_like(&self, json: &[u8]) -> bool {
        if self.json().map(str::as_bytes) == Some(json) {
            return true;
        }
        let other = str::from_utf8(json).ok().and_then(|text| Self::from_json(text).ok());
        let other_rules = other.and_then(|other| other.encoding_rules());
        other_rules.is_some() && other_rules == self.encoding_rules()
    }

    /// Returns everything that determines a text's IDs, as the library writes it.
    fn encoding_rules(&self) -> Option<Value> {
        let mut rules = serde_json::to_value(self.hf_tokenizer()?).ok()?;
        rules["decoder"] = Value::Null;
        for token in rules["added_tokens"].as_array_mut().into_iter().flatten() {
            token["special"] = Value::Null;
        }
        for affix in ["continuing_subword_prefix", "end_of_word_suffix"] {
            if rules["model"][affix] == "" {
                rules["model"][affix] = Value::Null;
            }
        }
        Some(rules)
    }

    /// Returns the start token that the `tokenizer.json`'s post-processor would prepend, if any.
    pub fn added_start_token(&self) -> Option<u32> {
        match &self.kind {
            TokenizerKind::Bytes => None,
            TokenizerKind::Json { start, .. } => *start,
        }
    }

    /// Returns the end token that the post-processor would append, if any.
    pub fn added_end_token(&self) -> Option<u32> {
        match &self.kind {
            TokenizerKind::Bytes => None,
            TokenizerKind::Json { end, .. } => *end,
        }
    }

    /// Returns whether the post-processor would add more than one start token and one end token.
    pub fn adds_other_special_tokens(&self) -> bool {
        matches!(self.kind, TokenizerKind::Json { adds_other_special_tokens: true, .. })
    }

    /// Returns the end-of-text token, if the vocabulary has a known one.
    pub fn end_of_text(&self) -> Option<u32> {
        END_TOKENS.iter().find_map(|token| self.token_to_id(token))
    }

    /// Returns the vocabulary entry for `id`, including for special tokens.
    pub fn id_to_token(&self, id: u32) -> Option<String> {
        self.hf_tokenizer()?.id_to_token(id)
    }

    /// Returns the ID of a vocabulary entry.
    pub fn token_to_id(&self, token: &str) -> Option<u32> {
        self.hf_tokenizer()?.token_to_id(token)
    }

    /// Returns the added tokens, which are never split wherever they occur.
    pub fn added_tokens(&self) -> BTreeSet<String> {
        let added_vocabulary =
            self.hf_tokenizer().map(|tokenizer| tokenizer.get_added_vocabulary().get_vocab());
        added_vocabulary.into_iter().flat_map(|entries| entries.keys().cloned()).collect()
    }

    /// Returns whether `id` is a control token instead of ordinary text.
    pub fn is_special(&self, id: u32) -> bool {
        let tokenizer_and_token = self.hf_tokenizer().zip(self.id_to_token(id));
        tokenizer_and_token.is_some_and(|(tokenizer, token)| {
            tokenizer.get_added_vocabulary().is_special_token(&token)
        })
    }

    /// Returns, for every token, the bytes it decodes to and whether it is special. A special
    /// token's bytes are its name.
    pub fn token_bytes(&self) -> Vec<(Vec<u8>, bool)> {
        let Some(tokenizer) = self.hf_tokenizer() else {
            return (0..=u8::MAX).map(|byte| (vec![byte], false)).collect();
        };

        let decode = |ids: &[u32]| tokenizer.decode(ids, false).unwrap_or_default();
        // Some tokenizers drop a leading space at the start of a text. So decode each token after
        // an ordinary "anchor" token, and then strip the anchor's text.
        let is_alphanumeric_token = |id: &u32| {
            let text = decode(&[*id]);
            !self.is_special(*id) && !text.is_empty() && text.chars().all(char::is_alphanumeric)
        };
        let anchor_tokens =
            Vec::from_iter((0..self.vocabulary_size() as u32).find(is_alphanumeric_token));
        let anchor_text = decode(&anchor_tokens);

        let byte_by_char: BTreeMap<char, u8> = byte_alphabet().zip(0..=u8::MAX).collect();
        // A partial character is written as `<0xC3>`, or in GPT-2's byte alphabet.
        let decode_raw_bytes = |id| {
            let name = self.id_to_token(id)?;
            match name.strip_prefix("<0x").and_then(|rest| rest.strip_suffix('>')) {
                Some(digits) => u8::from_str_radix(digits, 16).ok().map(|byte| vec![byte]),
                None => {
                    name.chars().map(|character| byte_by_char.get(&character).copied()).collect()
                }
            }
        };

        let bytes_of = |id| {
            if self.is_special(id) {
                return (self.id_to_token(id).unwrap_or_default().into_bytes(), true);
            }
            let text = decode(&[&anchor_tokens[..], &[id]].concat());
            let raw_bytes =
                text.contains(char::REPLACEMENT_CHARACTER).then(|| decode_raw_bytes(id)).flatten();
            (
                raw_bytes
                    .unwrap_or_else(|| text.strip_prefix(&anchor_text).unwrap_or(&text).into()),
                false,
            )
        };
        (0..self.vocabulary_size() as u32).map(bytes_of).collect()
    }

    /// Returns whether `tokens` decode to nothing but whitespace.
    pub(crate) fn is_blank(&self, tokens: &[u32]) -> bool {
        let mut stream = self.stream(&[]);
        tokens.iter().all(|&token| stream.push(token).trim().is_empty())
            && stream.finish().is_empty()
    }

    /// Returns a character in `text` that has no token and would be silently dropped.
    pub fn find_unknown_character(&self, text: &str) -> Option<char> {
        let tokenizer = self.hf_tokenizer()?;
        let characters: BTreeSet<char> = text.chars().filter(|c| !c.is_whitespace()).collect();
        let mut unknown_characters = characters.into_iter().filter(|character| {
            tokenizer
                .encode_fast(character.to_string(), false)
                .is_ok_and(|tokens| tokens.is_empty())
        });

        // Inside an added token, a character needs no token of its own.
        let without_added_tokens = LazyCell::new(|| {
            self.added_tokens()
                .iter()
                .rev()
                .fold(text.to_owned(), |rest, added_token| rest.replace(added_token, ""))
        });
        unknown_characters.find(|character| without_added_tokens.contains(*character))
    }

    fn hf_tokenizer(&self) -> Option<&Tokenizer> {
        match &self.kind {
            TokenizerKind::Bytes => None,
            TokenizerKind::Json { tokenizer, .. } => Some(tokenizer),
        }
    }

    /// Tokenizes text of any length, without adding special tokens.
    ///
    /// # Errors
    /// Fails if the tokenizer cannot encode the text.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, TokenizerError> {
        match &self.kind {
            TokenizerKind::Bytes => Ok(text.bytes().map(u32::from).collect()),
            TokenizerKind::Json { tokenizer, .. } => {
                chunked::encode(tokenizer, text, ChunkSizes::DEFAULT)
                    .map_err(TokenizerError::Encode)
            }
        }
    }

    /// Returns a `tokenizer.json` with which other libraries produce the same tokens, even for a
    /// byte-level tokenizer. Truncation and padding are removed, and so is the post-processor
    /// unless `has_start` is set.
    pub fn portable_json(&self, has_start: bool) -> String {
        let mut document = match &self.kind {
            TokenizerKind::Bytes => byte_tokenizer_json(),
            TokenizerKind::Json { text, .. } => {
                serde_json::from_str(text).expect("it was read as JSON before")
            }
        };

        for step in ["post_processor", "truncation", "padding"] {
            if step != "post_processor" || !has_start {
                document[step] = Value::Null;
            }
        }

        // `transformers` requires a list, even if it is empty.
        if document["added_tokens"].is_null() {
            document["added_tokens"] = json!([]);
        }
        document.to_string()
    }

    /// Creates a streaming decoder for the tokens that follow `prompt`.
    pub fn stream(&self, prompt: &[u32]) -> StreamingDecoder<&Self> {
        StreamingDecoder::new(self, prompt)
    }
}

/// Returns the special token that the post-processor prepends, if any.
fn detect_start_token(tokenizer: &Tokenizer) -> Option<u32> {
    let encoding = tokenizer.encode("a", true).ok()?;
    let is_special = *encoding.get_special_tokens_mask().first()? == 1;
    is_special.then(|| encoding.get_ids().first().copied())?
}

/// Returns the special token that the post-processor appends, if any.
fn detect_end_token(tokenizer: &Tokenizer) -> Option<u32> {
    let encoding = tokenizer.encode("a", true).ok()?;
    let mask = encoding.get_special_tokens_mask();
    // If the tokenizer drops the text, the last token may be the start token.
    let is_appended = mask.contains(&0) && mask.last() == Some(&1);
    encoding.get_ids().last().copied().filter(|_| is_appended)
}

/// Returns the character that represents each byte in a `tokenizer.json`. As in GPT-2, printable
/// bytes map to themselves, and the rest to consecutive characters from U+0100.
fn byte_alphabet() -> impl Iterator<Item = char> {
    let mut substitutes = '\u{100}'..;
    let byte_to_char = move |byte: u8| match byte {
        b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff => Some(char::from(byte)),
        _ => substitutes.next(),
    };
    (0..=u8::MAX).filter_map(byte_to_char)
}

/// Builds a `tokenizer.json` in which every byte is its own token.
fn byte_tokenizer_json() -> Value {
    let characters = byte_alphabet();
    let vocabulary: serde_json::Map<_, _> = characters
        .enumerate()
        .map(|(byte, character)| (character.to_string(), byte.into()))
        .collect();
    let byte_level_step = json!({
        "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false
    });
    json!({
        "version": "1.0",
        "pre_tokenizer": byte_level_step,
        "decoder": byte_level_step,
        "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
    })
}

/// Builds a GPT-2-style byte-level BPE tokenizer with one merge, for tests.
pub fn byte_level_json() -> String {
    let mut vocabulary = serde_json::Map::new();
    let mut characters: Vec<char> =
        tokenizers::pre_tokenizers::byte_level::ByteLevel::alphabet().into_iter().collect();
    characters.sort_unstable();
    for (id, character) in characters.iter().enumerate() {
        vocabulary.insert(character.to_string(), id.into());
    }
    vocabulary.insert("he".into(), 256.into());

    serde_json::json!({
        "version": "1.0",
        "pre_tokenizer": {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true},
        "decoder": {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true},
        "model": {"type": "BPE", "vocab": vocabulary, "merges": ["h e"]},
    })
    .to_string()
}

/// Builds the `byte_level_json` tokenizer with a post-processor that prepends token 256.
pub fn json_with_start_token() -> String {
    let mut document: Value = serde_json::from_str(&byte_level_json()).expect("JSON");
    let text = |id: &str| json!({"Sequence": {"id": id, "type_id": 0}});
    document["post_processor"] = json!({
        "type": "TemplateProcessing",
        "single": [{"SpecialToken": {"id": "he", "type_id": 0}}, text("A")],
        "pair": [text("A"), text("B")],
        "special_tokens": {"he": {"id": "he", "ids": [256], "tokens": ["he"]}},
    });
    document.to_string()
}

/// A tokenizer cannot be loaded, or cannot encode a text.
#[derive(Debug, thiserror::Error)]
pub enum TokenizerError {
    /// The file is not a valid `tokenizer.json`.
    #[error("is not a tokenizer.json: {0}")]
    Parse(tokenizers::Error),
    /// The tokenizer rejects the text.
    #[error("the tokenizer rejected the text: {0}")]
    Encode(tokenizers::Error),
    /// Truncation cannot be disabled.
    #[error(transparent)]
    Truncation(tokenizers::Error),
    /// The vocabulary has no tokens.
    #[error("has an empty vocabulary")]
    EmptyVocabulary,
}

api_job::error_into_message!(TokenizerError);

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_chunks(tokenizer: &TextTokenizer, tokens: &[u32]) -> Vec<String> {
        let mut stream = tokenizer.stream(&[]);
        let mut chunks: Vec<String> = tokens.iter().map(|&token| stream.push(token)).collect();
        chunks.push(stream.finish());
        chunks
    }

    #[test]
    fn bytes_wait_for_whole_characters() {
        let tokenizer = TextTokenizer::byte_level();
        let tokens = tokenizer.encode("aé€").expect("bytes");
        assert_eq!(tokens.len(), 6);
        assert_eq!(decode_chunks(&tokenizer, &tokens), ["a", "", "é", "", "", "€", ""]);

        // Check a truncated character, then invalid bytes mixed with text. Token 300 is not a byte.
        assert_eq!(decode_chunks(&tokenizer, &[0xe2, 0x82]), ["", "", "\u{fffd}"]);
        assert_eq!(
            decode_chunks(&tokenizer, &[0xe2, 0x41, 0xff, 300]),
            ["", "\u{fffd}A", "\u{fffd}", "", ""]
        );
    }

    #[test]
    fn a_tokenizer_json_round_trips_and_streams_whole_characters() {
        let tokenizer = TextTokenizer::from_json(&byte_level_json()).expect("valid");
        assert_eq!(tokenizer.vocabulary_size(), 257);
        let text = "he said: héhe €";
        let tokens = tokenizer.encode(text).expect("encodes");
        assert!(tokens.contains(&256) && tokens.len() < text.len());

        let chunks = decode_chunks(&tokenizer, &tokens);
        assert_eq!(chunks.concat(), text);

        let token_bytes = tokenizer.token_bytes();
        let decoded_bytes = tokens.iter().flat_map(|token| token_bytes[*token as usize].0.clone());
        assert_eq!(Vec::from_iter(decoded_bytes), text.as_bytes());
        assert!(chunks.iter().all(|chunk| !chunk.contains(char::REPLACEMENT_CHARACTER)));

        let truncated_chunks = decode_chunks(&tokenizer, &tokens[..tokens.len() - 1]);
        assert!(
            truncated_chunks.last().is_some_and(|last| last.contains(char::REPLACEMENT_CHARACTER)),
            "{truncated_chunks:?}"
        );
    }

    #[test]
    fn continuation_keeps_its_leading_space_and_survives_an_invalid_byte() {
        let steps = json!([
            {"type": "Replace", "pattern": {"String": "▁"}, "content": " "},
            {"type": "ByteFallback"}, {"type": "Fuse"},
            {"type": "Strip", "content": " ", "start": 1, "stop": 0},
        ]);
        let vocabulary = json!({"▁a": 0, "<0xC3>": 1, "<0xB6>": 2, "b": 3});
        let document = json!({
            "added_tokens": [{
                "id": 4, "content": "<a>", "special": true,
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
            }],
            "version": "1.0", "decoder": {"type": "Sequence", "decoders": steps},
            "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
        });
        let tokenizer = TextTokenizer::from_json(&document.to_string()).expect("valid");

        let mut stream = tokenizer.stream(&[0]);
        let chunks = [0, 1, 2, 2, 0].map(|token| stream.push(token));
        assert_eq!(chunks, [" a", "", "ö", "", "\u{fffd} a"]);

        // Neither special tokens nor invalid bytes accumulate in the buffer.
        let text: String =
            [[4; 300], [2; 300]].concat().iter().map(|id| stream.push(*id)).collect();
        assert_eq!(text, "\u{fffd}".repeat(256));

        assert_eq!(tokenizer.find_unknown_character("<a>b c"), Some('c'));
        let token_bytes = tokenizer.token_bytes();
        assert_eq!(token_bytes[..2], [(b" a".into(), false), (vec![0xc3], false)]);
        assert_eq!(token_bytes[4], (b"<a>".into(), true));
    }

    #[test]
    fn post_processor_start_token_is_detected() {
        let start_token_of =
            |json: &str| TextTokenizer::from_json(json).expect("valid").added_start_token();
        assert_eq!(start_token_of(&byte_level_json()), None);

        let tokenizer = TextTokenizer::from_json(&json_with_start_token()).expect("valid");
        assert_eq!(tokenizer.added_start_token(), Some(256));
        assert_eq!(tokenizer.encode("a").expect("encodes").len(), 1);

        let hf_token_count = |json: &str| {
            let tokenizer = Tokenizer::from_bytes(json).expect("valid");
            tokenizer.encode("a", true).expect("encodes").get_ids().len()
        };
        assert_eq!(hf_token_count(&tokenizer.portable_json(true)), 2);
        assert_eq!(hf_token_count(&tokenizer.portable_json(false)), 1);
    }

    #[test]
    fn tokenizers_are_compared_by_the_ids_that_they_give() {
        let tokenizer = TextTokenizer::from_json(&json_with_start_token()).expect("valid");
        let mut document: Value = serde_json::from_str(&byte_level_json()).expect("JSON");
        document["decoder"] = Value::Null;
        document["model"]["merges"] = json!([["h", "e"]]);
        assert!(tokenizer.encodes_like(format!("{document:#}").as_bytes()));

        document["model"]["merges"] = json!([]);
        assert!(!tokenizer.encodes_like(document.to_string().as_bytes()));
        assert!(!tokenizer.encodes_like(b""));
        assert!(!TextTokenizer::byte_level().encodes_like(byte_level_json().as_bytes()));
    }

    #[test]
    fn invalid_tokenizer_json_is_rejected() {
        let error = TextTokenizer::from_json("{}").expect_err("refused").to_string();
        assert!(error.contains("not a tokenizer.json"), "{error}");
    }

    #[test]
    fn portable_json_produces_the_same_tokens() {
        let text: String = (0..0x900).filter_map(char::from_u32).chain("€ 😀".chars()).collect();
        let bytes = TextTokenizer::byte_level();
        let portable = TextTokenizer::from_json(&bytes.portable_json(false)).expect("valid");
        assert_eq!(portable.vocabulary_size(), 256);
        assert_eq!(portable.encode(&text).expect("tokens"), bytes.encode(&text).expect("tokens"));
        assert_eq!(
            decode_chunks(&portable, &portable.encode(&text).expect("encodes")).concat(),
            text
        );

        let mut truncating_config: Value = serde_json::from_str(&byte_level_json()).expect("JSON");
        truncating_config["truncation"] = json!({
            "direction": "Right", "max_length": 2, "strategy": "LongestFirst", "stride": 0
        });
        let tokenizer = TextTokenizer::from_json(&truncating_config.to_string()).expect("valid");
        let portable = Tokenizer::from_bytes(tokenizer.portable_json(false)).expect("valid");
        let tokens = portable.encode("he says he", true).expect("encodes").get_ids().to_vec();
        assert_eq!(tokenizer.encode("he says he").ok(), Some(tokens));
    }
}
