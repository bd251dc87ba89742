//! The tokens of an example for fine-tuning, and which of them the loss counts.
//!
//! Each answer follows exactly the tokens that an endpoint makes of the messages before it. Usually that is one passage for the
//! whole conversation. A template that rewrites earlier turns, as Qwen3's does, gives a passage for each answer.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::text::conversation::{Conversation, Message};
use crate::text::layout::{Marks, Part, Render};
use crate::tokenizer::TextTokenizer;

/// Most answers of a conversation. Each is rendered with all messages before it.
const ANSWERS_MAX: usize = 1000;
/// The roles of which it is known whether they answer. `ipython` is Llama's name of `tool`.
const ROLES: [&str; 6] = ["assistant", "system", "developer", "user", "tool", "ipython"];
/// Stands for an answer, to see where the template puts it.
const PROBE: &str = "cohortanswer";

const CUT: &str = "the chat template cuts a part of an answer, such as its thought, so that part is not \
                   learnt (import the model with a chat_template.jinja that keeps it)";
const NO_CALL: &str = "the chat template leaves out a call of a tool, so that call is not learnt";
const NO_NAME: &str = "the chat template leaves out the assistant's `name`";
const NO_THOUGHT: &str = "the chat template begins every answer with a thought, but this one does not \
                          end one with </think>, so the model will not learn to answer after it";
const UNASKED: &str = "an answer before the first message of the user is not learnt";
const UNANSWERED: &str = "the messages after the last answer are not learnt";

/// Warnings about what a model will not learn.
type Lost = BTreeSet<&'static str>;

/// What `text`, the whole conversation, lacks of its answers.
pub(crate) fn lost_in(talk: &Conversation, text: &str) -> Lost {
    let (mut lost, mut rest) = (Lost::new(), text);
    for answer in talk.messages.iter().filter(|message| message.role == "assistant") {
        rest = find_answer(answer, text, rest, &mut lost);
    }
    lost
}

/// Looks for an answer in `rest`, the end of `text`, and returns what follows its content. Only words count, because
/// templates change the white space and the tags around a thought.
fn find_answer<'a>(answer: &Message, text: &str, rest: &'a str, lost: &mut Lost) -> &'a str {
    let skip = |rest: &'a str, word: &str| Some(rest.split_once(word)?.1);
    let said = [&answer.reasoning, &answer.content];
    let words = said.into_iter().flat_map(|it| it.split(|letter: char| !letter.is_alphanumeric()));
    let after = words.filter(|word| !word.eq_ignore_ascii_case("think")).try_fold(rest, skip);
    lost.extend(after.is_none().then_some(CUT));
    let calls = answer.tool_calls.iter().map(|call| call.name.as_str()).try_fold(rest, skip);
    lost.extend(calls.is_none().then_some(NO_CALL));
    lost.extend(answer.name.as_deref().filter(|name| !text.contains(name)).map(|_| NO_NAME));
    after.unwrap_or(rest)
}

/// How rows with answers become whole examples.
#[derive(Clone, Copy, Debug)]
pub struct Tuning<'a> {
    /// The model's tokenizer.
    pub tokenizer: &'a TextTokenizer,
    /// The tokens with which its prompts begin and its answers end.
    pub marks: Marks<'a>,
    /// Whether the loss counts the prompts, too.
    pub counts_all: bool,
    /// Most tokens of an example.
    pub length_max: usize,
    /// What to do about a longer one.
    pub if_longer: &'a str,
}

/// Tokens that see each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Passage {
    pub(crate) tokens: Vec<u32>,
    /// The tokens that the loss counts, in order. There is one, and the first token is none.
    pub(crate) answers: Vec<Range<usize>>,
}

impl Passage {
    /// With the loss on the tokens from `start` on.
    pub(crate) fn new(tokens: Vec<u32>, start: usize) -> Result<Self, String> {
        let answer = start.max(1)..tokens.len();
        if answer.is_empty() {
            return Err("has no token to learn".into());
        }
        Ok(Self { tokens, answers: Vec::from([answer]) })
    }
}

impl Tuning<'_> {
    /// A prompt that is a text, and its completion.
    pub(crate) fn completion(&self, prompt: &str, completion: &str) -> Result<Passage, String> {
        if self.counts_all {
            return self.whole(&format!("{prompt}{completion}"), false);
        }
        if completion.is_empty() {
            return Err("has no answer: its `completion` is empty".into());
        }
        let (tokens, start) = self.encode(prompt, completion)?;
        let (first, end) = self.marks.missing(&tokens, false, self.tokenizer);
        let tokens = first.into_iter().chain(tokens).chain(end).collect();
        Passage::new(tokens, start + usize::from(first.is_some()))
    }

    /// A conversation that the template renders as `text`. `is_learnt` says which messages may count.
    pub(crate) fn conversation(
        &self,
        (talk, text): (&Conversation, &str),
        is_learnt: impl Fn(usize) -> bool,
        render: Render<'_>,
    ) -> Result<(Vec<Passage>, Lost), String> {
        if self.counts_all {
            return Ok((vec![self.whole(text, true)?], lost_in(talk, text)));
        }
        let mut roles = talk.messages.iter().map(|message| message.role.as_str()).enumerate();
        if let Some((at, role)) = roles.find(|(at, role)| is_learnt(*at) && !ROLES.contains(role)) {
            return Err(format!(
                "message {} has the role `{role:.40}` and would not be learnt: use `system`, `user`, \
                 `assistant` (also with `tool_calls`) or `tool`, or give it `\"weight\": 0`",
                at + 1
            ));
        }
        // No request can ask for a greeting that opens the conversation.
        let is_answer = |at: &usize| talk.messages[*at].role == "assistant" && is_learnt(*at);
        let answers: Vec<usize> = (1..talk.messages.len()).filter(is_answer).collect();
        if answers.len() > ANSWERS_MAX {
            return Err(format!("has {} answers, expected at most {ANSWERS_MAX}", answers.len()));
        }
        let (mut passages, mut lost) = (Vec::<Passage>::new(), Lost::new());
        lost.extend(is_answer(&0).then_some(UNASKED));
        let is_unanswered = talk.messages.last().is_some_and(|last| last.role != "assistant");
        lost.extend(is_unanswered.then_some(UNANSWERED));
        for &at in answers.iter().rev() {
            let Message { content, tool_calls, reasoning, .. } = &talk.messages[at];
            if content.trim().is_empty() && tool_calls.is_empty() && reasoning.is_empty() {
                return Err(format!("has an empty answer: message {} says nothing", at + 1));
            }
            let turn = match self.turn(talk, at, render, &mut lost) {
                Ok(turn) => turn,
                // Some templates make no prompt without a user's message.
                Err(_) if !talk.messages[..at].iter().any(|one| one.role == "user") => {
                    lost.insert(UNASKED);
                    continue;
                }
                Err(reason) => return Err(reason),
            };
            match passages.last_mut() {
                Some(later) if later.tokens[..later.answers[0].start].starts_with(&turn.tokens) => {
                    later.answers.splice(..0, turn.answers);
                }
                // The caller refuses it.
                _ if turn.tokens.len() > self.length_max => return Ok((vec![turn], lost)),
                _ => passages.push(turn),
            }
        }
        if passages.is_empty() {
            return Err(
                "has no answer to learn: expected a message of the `assistant` after a prompt"
                    .into(),
            );
        }
        passages.reverse();
        Ok((passages, lost))
    }

    fn whole(&self, text: &str, is_rendered: bool) -> Result<Passage, String> {
        let tokens = self.tokenizer.encode(text)?;
        let (first, end) = self.marks.missing(&tokens, is_rendered, self.tokenizer);
        Passage::new(first.into_iter().chain(tokens).chain(end).collect(), 0)
    }

    /// The answer in message `at`, after its prompt.
    fn turn(
        &self,
        talk: &Conversation,
        at: usize,
        render: Render<'_>,
        lost: &mut Lost,
    ) -> Result<Passage, String> {
        let (prompt, text) = (render(talk, Part::Prompt(at))?, render(talk, Part::First(at + 1))?);
        let border = if text.starts_with(&prompt) {
            prompt.len()
        } else {
            // The prompt ends with something that a finished turn lacks, such as the start of a thought.
            let mut probed = talk.clone();
            probed.messages[at] = Message::new("assistant", PROBE);
            let probed = render(&probed, Part::First(at + 1))?;
            let head =
                probed.rsplit_once(PROBE).ok_or("the chat template leaves its answer out")?.0;
            let same = text.chars().zip(head.chars()).take_while(|(a, b)| a == b);
            same.map(|(letter, _)| letter.len_utf8()).sum()
        };
        let answer = &talk.messages[at];
        find_answer(answer, &text, &text[border..], lost);
        let has_thought =
            answer.content.contains("</think>") || text[border..].contains("</think>");
        lost.extend((prompt.trim_end().ends_with("<think>") && !has_thought).then_some(NO_THOUGHT));
        let (mut tokens, start) = self.encode(&text[..border], &text[border..])?;
        match self.end_of_turn(&tokens[start..], &answer.content) {
            Some(end) => tokens.truncate(start + end + 1),
            None => tokens.extend(self.marks.ends.first()),
        }
        Passage::new(tokens, start)
    }

    /// The place of the token at which generation stops, if the template has put one after `content`.
    fn end_of_turn(&self, answer: &[u32], content: &str) -> Option<usize> {
        let is_end = |token: &u32| self.marks.ends.contains(token);
        let last = answer.iter().rposition(is_end)?;
        let rest = self.decode(answer, last + 1);
        if !rest.trim().is_empty() && content.trim_end().ends_with(rest.trim()) {
            return None;
        }
        // A conversation may end with a second one.
        let run = (0..=last)
            .rev()
            .take_while(|&at| is_end(&answer[at]) || self.tokenizer.is_blank(&answer[at..=at]));
        run.filter(|&at| is_end(&answer[at])).last()
    }

    /// The tokens of both texts, and the place of the answer's first.
    fn encode(&self, prompt: &str, answer: &str) -> Result<(Vec<u32>, usize), String> {
        let mut apart = self.tokenizer.encode(prompt)?;
        let together = self.tokenizer.encode(&format!("{prompt}{answer}"))?;
        let same = apart.iter().zip(&together).take_while(|(a, b)| a == b).count();
        let start = apart.len();
        if same == start {
            return Ok((together, start));
        }
        // A token spans the border, but a request has only the prompt. Some tokenizers put a space before a text of its own.
        apart.extend(self.tokenizer.encode(answer)?);
        let says_the_same = self.decode(&apart, same) == self.decode(&together, same);
        Ok(if says_the_same { (apart, start) } else { (together, same) })
    }

    /// The text of the tokens from `first` on.
    fn decode(&self, tokens: &[u32], first: usize) -> String {
        let mut stream = self.tokenizer.stream(&tokens[..first]);
        let text: String = tokens[first..].iter().map(|&token| stream.push(token)).collect();
        text + &stream.finish()
    }
}
