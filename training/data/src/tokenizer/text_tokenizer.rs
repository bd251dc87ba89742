//! Turns text into tokens, for packs, jobs and endpoints.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tokenizers::{PostProcessor, PostProcessorWrapper, Tokenizer};

use super::pieces::{self, Cut};
use super::stream::TextStream;

/// Tokens of a byte-level model.
const BYTES: usize = 256;
/// Largest tokenizer.json: the largest published ones have about 35 MB.
pub const TOKENIZER_BYTES_MAX: u64 = 128 << 20;
/// Tokens that end a text in common tokenizers; the first that one knows is its own.
const END_TOKENS: [&str; 5] = ["<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]"];

/// Turns text into tokens and back.
pub struct TextTokenizer {
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Bytes,
    Json {
        tokenizer: Box<Tokenizer>,
        text: String,
        vocabulary: usize,
        start: Option<u32>,
        adds_more: bool,
    },
}

impl std::fmt::Debug for TextTokenizer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TextTokenizer").field("vocabulary", &self.vocabulary()).finish()
    }
}

impl TextTokenizer {
    /// Every byte of the UTF-8 text is a token.
    pub fn bytes() -> Self {
        Self { kind: Kind::Bytes }
    }

    /// The text of a tokenizer.json.
    ///
    /// # Errors
    /// Says what is wrong with it.
    pub fn from_json(text: &str) -> Result<Self, TokenizerError> {
        let mut tokenizer = Tokenizer::from_bytes(text).map_err(TokenizerError::Parse)?;
        // Both are for batches of short texts: a corpus must be neither cut nor filled up.
        tokenizer.with_truncation(None).map_err(TokenizerError::Truncation)?;
        tokenizer.with_padding(None);
        let start = added_start(&tokenizer);
        let around = tokenizer.get_post_processor().map_or(0, |step| step.added_tokens(false));
        let adds_more = around > usize::from(start.is_some());
        // It adds special tokens around a text, which are not wanted, and moves the places of tokens,
        // which are needed to join the pieces of a long text.
        tokenizer.with_post_processor(None::<PostProcessorWrapper>);
        // Ids may have gaps, so the table must reach the largest id, not only hold their number.
        let largest = tokenizer.get_vocab(true).into_values().max();
        let largest = largest.ok_or(TokenizerError::EmptyVocabulary)?;
        let vocabulary = largest as usize + 1;
        let tokenizer = Box::new(tokenizer);
        Ok(Self {
            kind: Kind::Json { tokenizer, text: text.to_owned(), vocabulary, start, adds_more },
        })
    }

    /// One more than the largest token.
    pub fn vocabulary(&self) -> usize {
        match &self.kind {
            Kind::Bytes => BYTES,
            Kind::Json { vocabulary, .. } => *vocabulary,
        }
    }

    /// The tokenizer.json, unless tokens are bytes.
    pub fn json(&self) -> Option<&str> {
        match &self.kind {
            Kind::Bytes => None,
            Kind::Json { text, .. } => Some(text),
        }
    }

    /// The token that other software puts before every text, if the tokenizer.json says so.
    pub fn added_start(&self) -> Option<u32> {
        match &self.kind {
            Kind::Bytes => None,
            Kind::Json { start, .. } => *start,
        }
    }

    /// Whether other software puts further tokens around every text, such as an end token.
    pub fn adds_more(&self) -> bool {
        matches!(self.kind, Kind::Json { adds_more: true, .. })
    }

    /// The token that ends a text, if the tokenizer.json has one.
    pub fn end_of_text(&self) -> Option<u32> {
        END_TOKENS.iter().find_map(|token| self.id(token))
    }

    /// The text that stands for a token, also for a special one.
    pub fn token(&self, id: u32) -> Option<String> {
        self.library()?.id_to_token(id)
    }

    /// The token for which a text stands.
    pub fn id(&self, token: &str) -> Option<u32> {
        self.library()?.token_to_id(token)
    }

    /// The texts that are one token wherever they occur.
    pub fn added(&self) -> BTreeSet<String> {
        let added = self.library().map(|tokenizer| tokenizer.get_added_vocabulary().get_vocab());
        added.into_iter().flat_map(|added| added.keys().cloned()).collect()
    }

    /// Whether a token controls the model, and is no part of a text.
    pub fn is_special(&self, id: u32) -> bool {
        let found = self.library().zip(self.token(id));
        found.is_some_and(|(tokenizer, token)| {
            tokenizer.get_added_vocabulary().is_special_token(&token)
        })
    }

    /// For every token: the bytes that it adds to a text, and whether it is special. A special token
    /// has its name.
    pub fn spelling(&self) -> Vec<(Vec<u8>, bool)> {
        let Some(tokenizer) = self.library() else {
            return (0..=u8::MAX).map(|byte| (vec![byte], false)).collect();
        };
        let decode = |ids: &[u32]| tokenizer.decode(ids, false).unwrap_or_default();
        // After another token, because some tokenizers drop the first blank of a text.
        let is_whole = |id: &u32| {
            let text = decode(&[*id]);
            !self.is_special(*id) && !text.is_empty() && text.chars().all(char::is_alphanumeric)
        };
        let first = Vec::from_iter((0..self.vocabulary() as u32).find(is_whole));
        let before = decode(&first);
        let bytes: BTreeMap<char, u8> = byte_letters().zip(0..=u8::MAX).collect();
        // A part of a character is written `<0xC3>`, or with a letter for each byte.
        let raw = |id| {
            let name = self.token(id)?;
            match name.strip_prefix("<0x").and_then(|rest| rest.strip_suffix('>')) {
                Some(digits) => u8::from_str_radix(digits, 16).ok().map(|byte| vec![byte]),
                None => name.chars().map(|letter| bytes.get(&letter).copied()).collect(),
            }
        };
        let spell = |id| {
            if self.is_special(id) {
                return (self.token(id).unwrap_or_default().into_bytes(), true);
            }
            let text = decode(&[&first[..], &[id]].concat());
            let raw = text.contains(char::REPLACEMENT_CHARACTER).then(|| raw(id)).flatten();
            (raw.unwrap_or_else(|| text.strip_prefix(&before).unwrap_or(&text).into()), false)
        };
        (0..self.vocabulary() as u32).map(spell).collect()
    }

    /// Whether tokens are at most white space.
    pub(crate) fn is_blank(&self, tokens: &[u32]) -> bool {
        let mut stream = self.stream(&[]);
        tokens.iter().all(|&token| stream.push(token).trim().is_empty())
            && stream.finish().is_empty()
    }

    /// A character of the text that has no token, and so would vanish.
    pub fn unknown_character(&self, text: &str) -> Option<char> {
        let tokenizer = self.library()?;
        let letters: BTreeSet<char> = text.chars().filter(|c| !c.is_whitespace()).collect();
        let mut unknown = letters.into_iter().filter(|letter| {
            tokenizer.encode_fast(letter.to_string(), false).is_ok_and(|tokens| tokens.is_empty())
        });
        // Inside an added token, a character needs no token of its own.
        let rest = LazyCell::new(|| {
            self.added().iter().rev().fold(text.to_owned(), |rest, added| rest.replace(added, ""))
        });
        unknown.find(|letter| rest.contains(*letter))
    }

    fn library(&self) -> Option<&Tokenizer> {
        match &self.kind {
            Kind::Bytes => None,
            Kind::Json { tokenizer, .. } => Some(tokenizer),
        }
    }

    /// The tokens of a text of any length, without special tokens around it.
    ///
    /// # Errors
    /// Says why when the tokenizer cannot express it.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, TokenizerError> {
        match &self.kind {
            Kind::Bytes => Ok(text.bytes().map(u32::from).collect()),
            Kind::Json { tokenizer, .. } => {
                pieces::encode(tokenizer, text, Cut::DEFAULT).map_err(TokenizerError::Encode)
            }
        }
    }

    /// A tokenizer.json that gives other software the same tokens, also for bytes: without what would
    /// cut a text or fill it up, or put special tokens around it unless the model `has_start`.
    pub fn portable_json(&self, has_start: bool) -> String {
        let mut document = match &self.kind {
            Kind::Bytes => bytes_json(),
            Kind::Json { text, .. } => {
                serde_json::from_str(text).expect("it was read as JSON before")
            }
        };
        for step in ["post_processor", "truncation", "padding"] {
            if step != "post_processor" || !has_start {
                document[step] = Value::Null;
            }
        }
        // `transformers` wants a list, even an empty one.
        if document["added_tokens"].is_null() {
            document["added_tokens"] = json!([]);
        }
        document.to_string()
    }

    /// Begins to turn the tokens that follow a prompt into text, piece by piece.
    pub fn stream(&self, prompt: &[u32]) -> TextStream<&Self> {
        TextStream::new(self, prompt)
    }
}

/// The special token that the post-processor puts before a text.
fn added_start(tokenizer: &Tokenizer) -> Option<u32> {
    let encoding = tokenizer.encode("a", true).ok()?;
    let is_special = *encoding.get_special_tokens_mask().first()? == 1;
    is_special.then(|| encoding.get_ids().first().copied())?
}

/// The letters for all bytes. A tokenizer.json holds characters, not bytes: as GPT-2 did, those that
/// print stand for themselves, and the others for one each from U+0100 on.
fn byte_letters() -> impl Iterator<Item = char> {
    let mut others = '\u{100}'..;
    let letter = move |byte: u8| match byte {
        b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff => Some(char::from(byte)),
        _ => others.next(),
    };
    (0..=u8::MAX).filter_map(letter)
}

/// A tokenizer.json in which every byte is its own token.
fn bytes_json() -> Value {
    let letters = byte_letters();
    let vocabulary: serde_json::Map<_, _> =
        letters.enumerate().map(|(byte, letter)| (letter.to_string(), byte.into())).collect();
    let bytes = json!({
        "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false
    });
    json!({
        "version": "1.0",
        "pre_tokenizer": bytes,
        "decoder": bytes,
        "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
    })
}

/// A byte-level BPE as GPT-2's, with every byte and one merge.
pub fn byte_level_json() -> String {
    let mut vocabulary = serde_json::Map::new();
    let mut letters: Vec<char> =
        tokenizers::pre_tokenizers::byte_level::ByteLevel::alphabet().into_iter().collect();
    letters.sort_unstable();
    for (id, letter) in letters.iter().enumerate() {
        vocabulary.insert(letter.to_string(), id.into());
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

/// The same, with the token 256 before every text.
pub fn json_with_start() -> String {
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
    #[error("the tokenizer refuses the text: {0}")]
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

    fn pieces(tokenizer: &TextTokenizer, tokens: &[u32]) -> Vec<String> {
        let mut stream = tokenizer.stream(&[]);
        let mut pieces: Vec<String> = tokens.iter().map(|&token| stream.push(token)).collect();
        pieces.push(stream.finish());
        pieces
    }

    #[test]
    fn bytes_wait_for_whole_characters() {
        let tokenizer = TextTokenizer::bytes();
        let tokens = tokenizer.encode("aé€").expect("bytes");
        assert_eq!(tokens.len(), 6);
        assert_eq!(pieces(&tokenizer, &tokens), ["a", "", "é", "", "", "€", ""]);
        // Cut short, then nonsense, then text again; 300 is beyond the bytes.
        assert_eq!(pieces(&tokenizer, &[0xe2, 0x82]), ["", "", "\u{fffd}"]);
        assert_eq!(
            pieces(&tokenizer, &[0xe2, 0x41, 0xff, 300]),
            ["", "\u{fffd}A", "\u{fffd}", "", ""]
        );
    }

    #[test]
    fn a_tokenizer_json_round_trips_and_streams_whole_characters() {
        let tokenizer = TextTokenizer::from_json(&byte_level_json()).expect("valid");
        assert_eq!(tokenizer.vocabulary(), 257);
        let text = "he said: héhe €";
        let tokens = tokenizer.encode(text).expect("encodes");
        assert!(tokens.contains(&256) && tokens.len() < text.len());
        let given = pieces(&tokenizer, &tokens);
        assert_eq!(given.concat(), text);
        let spelling = tokenizer.spelling();
        let spelled = tokens.iter().flat_map(|token| spelling[*token as usize].0.clone());
        assert_eq!(Vec::from_iter(spelled), text.as_bytes());
        assert!(given.iter().all(|piece| !piece.contains(char::REPLACEMENT_CHARACTER)));
        let cut = pieces(&tokenizer, &tokens[..tokens.len() - 1]);
        assert!(
            cut.last().is_some_and(|last| last.contains(char::REPLACEMENT_CHARACTER)),
            "{cut:?}"
        );
    }

    #[test]
    fn a_continuation_keeps_its_first_blank_and_survives_a_stray_byte() {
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
        let pieces = [0, 1, 2, 2, 0].map(|token| stream.push(token));
        assert_eq!(pieces, [" a", "", "ö", "", "\u{fffd} a"]);
        // Neither special tokens nor stray bytes pile up.
        let text: String =
            [[4; 300], [2; 300]].concat().iter().map(|id| stream.push(*id)).collect();
        assert_eq!(text, "\u{fffd}".repeat(256));
        assert_eq!(tokenizer.unknown_character("<a>b c"), Some('c'));
        let spelling = tokenizer.spelling();
        assert_eq!(spelling[..2], [(b" a".into(), false), (vec![0xc3], false)]);
        assert_eq!(spelling[4], (b"<a>".into(), true));
    }

    #[test]
    fn the_start_that_other_software_adds_is_known() {
        let added = |json: &str| TextTokenizer::from_json(json).expect("valid").added_start();
        assert_eq!(added(&byte_level_json()), None);
        let tokenizer = TextTokenizer::from_json(&json_with_start()).expect("valid");
        assert_eq!(tokenizer.added_start(), Some(256));
        assert_eq!(tokenizer.encode("a").expect("encodes").len(), 1);
        let theirs = |json: &str| {
            let tokenizer = Tokenizer::from_bytes(json).expect("valid");
            tokenizer.encode("a", true).expect("encodes").get_ids().len()
        };
        assert_eq!(theirs(&tokenizer.portable_json(true)), 2);
        assert_eq!(theirs(&tokenizer.portable_json(false)), 1);
    }

    #[test]
    fn a_file_that_is_no_tokenizer_is_named() {
        let error = TextTokenizer::from_json("{}").expect_err("refused").to_string();
        assert!(error.contains("not a tokenizer.json"), "{error}");
    }

    #[test]
    fn other_software_gets_the_same_tokens() {
        let text: String = (0..0x900).filter_map(char::from_u32).chain("€ 😀".chars()).collect();
        let bytes = TextTokenizer::bytes();
        let portable = TextTokenizer::from_json(&bytes.portable_json(false)).expect("valid");
        assert_eq!(portable.vocabulary(), 256);
        assert_eq!(portable.encode(&text).expect("tokens"), bytes.encode(&text).expect("tokens"));
        assert_eq!(pieces(&portable, &portable.encode(&text).expect("encodes")).concat(), text);
        let mut cutting: Value = serde_json::from_str(&byte_level_json()).expect("JSON");
        cutting["truncation"] = json!({
            "direction": "Right", "max_length": 2, "strategy": "LongestFirst", "stride": 0
        });
        let own = TextTokenizer::from_json(&cutting.to_string()).expect("valid");
        let portable = Tokenizer::from_bytes(own.portable_json(false)).expect("valid");
        let tokens = portable.encode("he says he", true).expect("encodes").get_ids().to_vec();
        assert_eq!(own.encode("he says he").ok(), Some(tokens));
    }
}
