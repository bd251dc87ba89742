//! The tags around a model's thoughts, and what a prompt says about the next one.

/// Those of DeepSeek and Qwen, of Mistral, of Seed, and of EXAONE. The first are the default.
const TAGS: [[&str; 2]; 4] = [
    ["<think>", "</think>"],
    ["[THINK]", "[/THINK]"],
    ["<seed:think>", "</seed:think>"],
    ["<thought>", "</thought>"],
];

/// The thought with which an answer can begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thought {
    /// Begins it.
    pub open: &'static str,
    /// Ends it.
    pub close: &'static str,
    /// The prompt has begun it.
    pub is_open: bool,
    /// The prompt has ended it, which is how templates switch thinking off.
    pub is_over: bool,
    /// The template knows thoughts, and has no switch for them.
    pub is_usual: bool,
}

impl Default for Thought {
    fn default() -> Self {
        let [open, close] = TAGS[0];
        Self { open, close, is_open: false, is_over: false, is_usual: false }
    }
}

impl Thought {
    /// Of a model with this template.
    pub(super) fn of(source: &str, is_token: impl Fn(&str) -> bool) -> Self {
        let named = TAGS.into_iter().find(|tags| tags.iter().any(|tag| source.contains(tag)));
        let tags = named.or_else(|| TAGS.into_iter().find(|[_, close]| is_token(close)));
        let [open, close] = tags.unwrap_or(TAGS[0]);
        let is_usual = named.is_some() && !source.contains("enable_thinking");
        Self { open, close, is_usual, ..Self::default() }
    }

    /// After `prompt`. `before` is its conversation without the start of the answer: tags in messages do not count.
    pub(super) fn after(self, prompt: &str, before: &str) -> Self {
        let same = prompt.chars().zip(before.chars()).take_while(|(one, other)| one == other);
        let start = &prompt[same.map(|(letter, _)| letter.len_utf8()).sum::<usize>()..];
        let (open, close) = (start.rfind(self.open), start.rfind(self.close));
        // Some templates always begin the answer.
        let ends = |tag| start.is_empty() && prompt.trim_end().ends_with(tag);
        Self {
            is_open: open > close || ends(self.open),
            is_over: close > open || ends(self.close),
            ..self
        }
    }
}
