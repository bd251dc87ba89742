//! Text from tokens that come one by one.

use std::ops::Deref;

use tokenizers::Tokenizer;

use super::text_tokenizer::{Kind, TextTokenizer};

/// Most tokens that wait for the end of a character. They are all decoded again for each new one.
const WAITING_MAX: usize = 256;

/// Text from a stream of tokens. A piece never ends inside a character: an incomplete one waits for
/// the next token, and becomes U+FFFD if there is none.
pub struct TextStream<T> {
    tokenizer: T,
    /// Bytes of a character that is not complete.
    bytes: Vec<u8>,
    /// All tokens so far (tokenizer.json only).
    ids: Vec<u32>,
    /// Number of tokens whose text has been returned.
    shown: usize,
    /// First token decoded again together with new ones, since a token's text may depend on the one
    /// before it (a leading space, for example).
    context: usize,
}

impl<T: Deref<Target = TextTokenizer> + Clone> TextStream<T> {
    /// After the tokens of a prompt. Some tokenizers drop the first blank of a text.
    pub fn new(tokenizer: T, prompt: &[u32]) -> Self {
        Self { tokenizer, bytes: Vec::new(), ids: prompt.to_vec(), shown: prompt.len(), context: 0 }
    }

    /// The text that `token` completes; empty while a character is incomplete.
    pub fn push(&mut self, token: u32) -> String {
        match &self.tokenizer.clone().kind {
            // A vocabulary padded beyond 256 has tokens without a meaning.
            Kind::Bytes => match u8::try_from(token) {
                Ok(byte) => {
                    self.bytes.push(byte);
                    take_characters(&mut self.bytes)
                }
                Err(_) => String::new(),
            },
            Kind::Json { tokenizer, .. } => {
                let added = tokenizer.get_added_vocabulary();
                if tokenizer.id_to_token(token).is_none_or(|name| added.is_special_token(&name)) {
                    return String::new();
                }
                self.ids.push(token);
                self.piece(tokenizer, self.ids.len() - self.shown >= WAITING_MAX)
            }
        }
    }

    /// The rest of the text: an incomplete character as U+FFFD.
    pub fn finish(&mut self) -> String {
        match &self.tokenizer.clone().kind {
            Kind::Bytes => String::from_utf8_lossy(&std::mem::take(&mut self.bytes)).into_owned(),
            Kind::Json { tokenizer, .. } => self.piece(tokenizer, true),
        }
    }

    fn piece(&mut self, tokenizer: &Tokenizer, last: bool) -> String {
        let decode = |ids: &[u32]| tokenizer.decode(ids, true).unwrap_or_default();
        let before = decode(&self.ids[self.context..self.shown]);
        let now = decode(&self.ids[self.context..]);
        // A byte that fits no character can change the text of the bytes before it.
        let alone = || decode(&self.ids[self.shown..]);
        let new = now.strip_prefix(before.as_str()).map_or_else(alone, str::to_owned);
        if new.is_empty() || (!last && new.ends_with(char::REPLACEMENT_CHARACTER)) {
            return String::new();
        }
        self.context = self.shown;
        self.shown = self.ids.len();
        new
    }
}

/// Takes every complete character off the front; bytes that can never become one are U+FFFD.
fn take_characters(bytes: &mut Vec<u8>) -> String {
    let mut text = String::new();
    loop {
        match std::str::from_utf8(bytes) {
            Ok(valid) => {
                text.push_str(valid);
                bytes.clear();
                return text;
            }
            Err(error) => {
                let valid = error.valid_up_to();
                text.push_str(std::str::from_utf8(&bytes[..valid]).unwrap_or_default());
                match error.error_len() {
                    None => {
                        bytes.drain(..valid);
                        return text;
                    }
                    Some(length) => {
                        text.push(char::REPLACEMENT_CHARACTER);
                        bytes.drain(..valid + length);
                    }
                }
            }
        }
    }
}
