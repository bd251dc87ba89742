//! Options for turning documents and conversations into a token sequence.

use std::collections::BTreeSet;

use crate::text::conversation::Conversation;
use crate::text::loss_masking::{FineTuningOptions, TrainingSequence};
use crate::tokenizer::TextTokenizer;

/// Number of whitespace tokens that a chat template may put after its end token.
const MAX_TRAILING_BLANK_TOKENS: usize = 2;

/// A function that renders a conversation with a chat template.
pub type ChatRenderer<'a> =
    &'a (dyn Fn(&Conversation, RenderScope) -> Result<String, String> + Sync);

/// Which messages of a conversation are rendered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenderScope {
    /// All messages. Rendering fails if the template omits one.
    Whole,
    /// The first `n` messages.
    First(usize),
    /// The first `n` messages, followed by the assistant's generation prompt.
    Prompt(usize),
}

/// The formatting that a model requires of its training data. The default matches a pack (a
/// pre-tokenized corpus file).
#[derive(Clone, Copy, Default)]
pub struct TextLayout<'a> {
    /// If set, any JSON other than lines with a `text` or `content` key is read as plain text.
    pub texts_only: bool,
    /// If set, a folder's files are read whatever their split, in the format that their names
    /// suggest.
    pub reads_all_files: bool,
    /// The key or column that holds each row's text. If `None`, the rows' format is detected.
    pub text_column: Option<&'a str>,
    /// The tokens that wrap each document. If `None`, the tokenizer's end-of-text token separates
    /// documents.
    pub special_tokens: Option<SpecialTokens<'a>>,
    /// Renders conversations. If `None`, they are rejected.
    pub render: Option<ChatRenderer<'a>>,
    /// Everything that the output of `render` depends on. It is part of the key of stored tokens.
    pub render_key: &'a str,
    /// If `None`, conversations and completions are concatenated and windowed like plain text.
    pub tuning: Option<FineTuningOptions<'a>>,
}

impl TextLayout<'_> {
    /// Returns whether a file's name decides if it holds rows, rather than its content.
    pub(crate) fn trusts_names(&self) -> bool {
        self.text_column.is_none() && (self.reads_all_files || self.texts_only)
    }
}

/// The tokens that start and end a model's documents.
#[derive(Clone, Copy, Debug)]
pub struct SpecialTokens<'a> {
    /// The token before every prompt.
    pub start: Option<u32>,
    /// The tokens that stop generation. The first is appended to a document that ends with none of
    /// them.
    pub ends: &'a [u32],
}

/// A document or example from the training data.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TextDocument {
    pub(crate) content: String,
    /// Whether a chat template produced the content. If so, no start token is added, because that
    /// is the template's job.
    pub(crate) is_rendered: bool,
    /// The tokenized sequences of a fine-tuning example. Empty for plain text.
    pub(crate) sequences: Vec<TrainingSequence>,
    /// The tokens of a document that is already tokenized. It has no content.
    pub(crate) tokens: Vec<u32>,
    /// Warnings about parts of the row that the model will not learn.
    pub(crate) warnings: BTreeSet<&'static str>,
}

impl From<String> for TextDocument {
    fn from(content: String) -> Self {
        Self {
            content,
            is_rendered: false,
            sequences: Vec::new(),
            tokens: Vec::new(),
            warnings: BTreeSet::new(),
        }
    }
}

impl TextDocument {
    pub(crate) fn is_empty(&self) -> bool {
        self.content.is_empty() && self.tokens.is_empty() && self.sequences.is_empty()
    }
}

impl SpecialTokens<'_> {
    /// Returns the start and end tokens that must be added to `tokens`.
    pub(crate) fn missing_from(
        self,
        tokens: &[u32],
        is_rendered: bool,
        tokenizer: &TextTokenizer,
    ) -> (Option<u32>, Option<u32>) {
        let start = self.start.filter(|start| !is_rendered && tokens.first() != Some(start));
        let mut trailing_tokens = tokens.iter().rev().take(MAX_TRAILING_BLANK_TOKENS + 1);
        let has_end_token =
            trailing_tokens.position(|token| self.ends.contains(token)).is_some_and(
                |trailing_count| tokenizer.is_blank(&tokens[tokens.len() - trailing_count..]),
            );
        (start, self.ends.first().copied().filter(|_| !has_end_token))
    }
}
