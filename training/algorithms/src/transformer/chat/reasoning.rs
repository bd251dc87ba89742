//! Detects the tags that enclose a model's reasoning, and whether a prompt leaves them open or
//! closed.

/// The tags used by DeepSeek and Qwen, Mistral, Seed, and EXAONE. The first pair is the default.
const TAGS: [[&str; 2]; 4] = [
    ["<think>", "</think>"],
    ["[THINK]", "[/THINK]"],
    ["<seed:think>", "</seed:think>"],
    ["<thought>", "</thought>"],
];

/// Describes the reasoning section with which a response may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReasoningFormat {
    /// The opening tag.
    pub open: &'static str,
    /// The closing tag.
    pub close: &'static str,
    /// Whether the prompt has already opened the section.
    pub is_open: bool,
    /// Whether the prompt has already closed the section, which is how templates disable reasoning.
    pub is_closed: bool,
    /// Whether the template uses reasoning and has no switch to disable it.
    pub is_always_on: bool,
}

impl Default for ReasoningFormat {
    fn default() -> Self {
        let [open, close] = TAGS[0];
        Self { open, close, is_open: false, is_closed: false, is_always_on: false }
    }
}

impl ReasoningFormat {
    /// Detects the tags from the template source, or else from the tokenizer's vocabulary.
    pub(super) fn detect(source: &str, is_token: impl Fn(&str) -> bool) -> Self {
        let template_tags =
            TAGS.into_iter().find(|tags| tags.iter().any(|tag| source.contains(tag)));
        let tags = template_tags.or_else(|| TAGS.into_iter().find(|[_, close]| is_token(close)));
        let [open, close] = tags.unwrap_or(TAGS[0]);
        let is_always_on = template_tags.is_some() && !source.contains("enable_thinking");
        Self { open, close, is_always_on, ..Self::default() }
    }

    /// Returns the state at the end of `prompt`. `history` is the same conversation rendered
    /// without the generation prompt. Only the text beyond `history` is searched, so tags inside
    /// messages are ignored.
    pub(super) fn after_prompt(self, prompt: &str, history: &str) -> Self {
        let common_prefix =
            prompt.chars().zip(history.chars()).take_while(|(left, right)| left == right);
        let generation_prompt =
            &prompt[common_prefix.map(|(character, _)| character.len_utf8()).sum::<usize>()..];
        let last_open_offset = generation_prompt.rfind(self.open);
        let last_close_offset = generation_prompt.rfind(self.close);

        // Some templates always include the generation prompt, so `history` equals `prompt`. In
        // that case, check how the prompt ends.
        let ends_with_tag = |tag| generation_prompt.is_empty() && prompt.trim_end().ends_with(tag);
        Self {
            is_open: last_open_offset > last_close_offset || ends_with_tag(self.open),
            is_closed: last_close_offset > last_open_offset || ends_with_tag(self.close),
            ..self
        }
    }
}
