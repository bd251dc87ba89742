//! How texts and conversations become one sequence of tokens.

use std::collections::BTreeSet;

use crate::text::answers::{Passage, Tuning};
use crate::text::conversation::Conversation;
use crate::tokenizer::TextTokenizer;

/// Tokens of white space that a chat template may put after its end token.
const BLANKS_MAX: usize = 2;

/// Makes a text of a conversation, or says why it cannot.
pub type Render<'a> = &'a (dyn Fn(&Conversation, Part) -> Result<String, String> + Sync);

/// Which messages of a conversation are rendered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// All. It is an error if the template leaves one out.
    Whole,
    /// So many.
    First(usize),
    /// So many, and what begins the assistant's next message.
    Prompt(usize),
}

/// What a model needs of its training data. The default is the layout of a pack.
#[derive(Clone, Copy, Default)]
pub struct TextLayout<'a> {
    /// JSON that is not lines with a `text` or `content` is plain text, whatever it holds.
    pub texts_only: bool,
    /// The tokens around every text; none: the tokenizer's end of text is between texts.
    pub marks: Option<Marks<'a>>,
    /// None: conversations are refused.
    pub render: Option<Render<'a>>,
    /// None: rows with answers are joined and cut like other texts.
    pub tuning: Option<Tuning<'a>>,
}

/// The tokens with which a model's texts begin and end.
#[derive(Clone, Copy, Debug)]
pub struct Marks<'a> {
    /// The token before every prompt.
    pub start: Option<u32>,
    /// The tokens at which generation stops. The first ends a text that has none of them.
    pub ends: &'a [u32],
}

/// A text of the data.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Text {
    pub(crate) content: String,
    /// A chat template has made it, and so has decided how it begins.
    pub(crate) is_rendered: bool,
    /// Its tokens, if it is a whole example.
    pub(crate) passages: Vec<Passage>,
    /// What its row has and the model will not learn, as warnings.
    pub(crate) lost: BTreeSet<&'static str>,
}

impl From<String> for Text {
    fn from(content: String) -> Self {
        Self { content, is_rendered: false, passages: Vec::new(), lost: BTreeSet::new() }
    }
}

impl Marks<'_> {
    /// The start and the end that a text lacks.
    pub(crate) fn missing(
        self,
        tokens: &[u32],
        is_rendered: bool,
        tokenizer: &TextTokenizer,
    ) -> (Option<u32>, Option<u32>) {
        let start = self.start.filter(|start| !is_rendered && tokens.first() != Some(start));
        let mut last = tokens.iter().rev().take(BLANKS_MAX + 1);
        let is_ended = last
            .position(|token| self.ends.contains(token))
            .is_some_and(|after| tokenizer.is_blank(&tokens[tokens.len() - after..]));
        (start, self.ends.first().copied().filter(|_| !is_ended))
    }
}
