//! Incremental detokenization.

use std::ops::Deref;

use tokenizers::Tokenizer;

use super::text_tokenizer::{TextTokenizer, TokenizerKind};

/// Limits the tokens buffered for an incomplete character, since each new token decodes them all
/// again.
const MAX_PENDING_TOKENS: usize = 256;

/// Decodes tokens to text one at a time. The output never ends inside a character: an incomplete
/// character waits for the next token, and becomes U+FFFD if there is none.
pub struct StreamingDecoder<T> {
    tokenizer: T,
    /// The bytes of an incomplete character (byte-level tokenizers only).
    pending_bytes: Vec<u8>,
    /// All tokens so far (tokenizer.json only).
    ids: Vec<u32>,
    /// Number of tokens whose text has been returned.
    emitted_tokens: usize,
    /// The first token that is decoded again along with new ones. A token's text can depend on the
    /// previous token, for example for a leading space.
    context_start: usize,
}

impl<T: Deref<Target = TextTokenizer> + Clone> StreamingDecoder<T> {
    /// Creates a decoder that continues after `prompt`. The prompt is needed because some
    /// tokenizers drop a leading space.
    pub fn new(tokenizer: T, prompt: &[u32]) -> Self {
        Self {
            tokenizer,
            pending_bytes: Vec::new(),
            ids: prompt.to_vec(),
            emitted_tokens: prompt.len(),
            context_start: 0,
        }
    }

    /// Returns the text that `token` completes, which is empty while a character is incomplete.
    pub fn push(&mut self, token: u32) -> String {
        match &self.tokenizer.clone().kind {
            // A vocabulary padded beyond 256 has tokens that decode to nothing.
            TokenizerKind::Bytes => match u8::try_from(token) {
                Ok(byte) => {
                    self.pending_bytes.push(byte);
                    drain_complete_characters(&mut self.pending_bytes)
                }
                Err(_) => String::new(),
            },
            TokenizerKind::Json { tokenizer, .. } => {
                let added_vocabulary = tokenizer.get_added_vocabulary();
                if tokenizer
                    .id_to_token(token)
                    .is_none_or(|name| added_vocabulary.is_special_token(&name))
                {
                    return String::new();
                }

                self.ids.push(token);
                self.decode_pending(
                    tokenizer,
                    self.ids.len() - self.emitted_tokens >= MAX_PENDING_TOKENS,
                )
            }
        }
    }

    /// Flushes the remaining text, replacing an incomplete character with U+FFFD.
    pub fn finish(&mut self) -> String {
        match &self.tokenizer.clone().kind {
            TokenizerKind::Bytes => {
                String::from_utf8_lossy(&std::mem::take(&mut self.pending_bytes)).into_owned()
            }
            TokenizerKind::Json { tokenizer, .. } => self.decode_pending(tokenizer, true),
        }
    }

    fn decode_pending(&mut self, tokenizer: &Tokenizer, force_flush: bool) -> String {
        let decode = |ids: &[u32]| tokenizer.decode(ids, true).unwrap_or_default();
        let context_text = decode(&self.ids[self.context_start..self.emitted_tokens]);
        let full_text = decode(&self.ids[self.context_start..]);

        // An invalid byte can change how the preceding bytes decode.
        let decode_without_context = || decode(&self.ids[self.emitted_tokens..]);
        let new_text = full_text
            .strip_prefix(context_text.as_str())
            .map_or_else(decode_without_context, str::to_owned);
        if new_text.is_empty() || (!force_flush && new_text.ends_with(char::REPLACEMENT_CHARACTER))
        {
            return String::new();
        }

        self.context_start = self.emitted_tokens;
        self.emitted_tokens = self.ids.len();
        new_text
    }
}

/// Removes and returns all complete characters at the front of `bytes`. Invalid sequences become
/// U+FFFD.
fn drain_complete_characters(bytes: &mut Vec<u8>) -> String {
    let mut text = String::new();
    loop {
        match std::str::from_utf8(bytes) {
            Ok(valid_text) => {
                text.push_str(valid_text);
                bytes.clear();
                return text;
            }
            Err(error) => {
                let valid_length = error.valid_up_to();
                text.push_str(std::str::from_utf8(&bytes[..valid_length]).unwrap_or_default());
                match error.error_len() {
                    None => {
                        bytes.drain(..valid_length);
                        return text;
                    }
                    Some(length) => {
                        text.push(char::REPLACEMENT_CHARACTER);
                        bytes.drain(..valid_length + length);
                    }
                }
            }
        }
    }
}
