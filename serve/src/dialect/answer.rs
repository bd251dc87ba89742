//! The answers of TGI and DJL to `inputs`.

use algorithms::{Scored, Written};
use serde_json::{Value, json};

use super::Dialect;
use crate::queue::Piece;
use crate::writing::{Failure, Reply};

pub(super) struct Generation {
    pub(super) dialect: Dialect,
    pub(super) prompts: Vec<String>,
    /// Whether the prompts came as a list.
    pub(super) is_list: bool,
    /// Whether the text begins with its prompt.
    pub(super) is_full: bool,
    pub(super) is_greedy: bool,
    pub(super) has_details: bool,
    /// The newest token of a stream. It waits, because the last one comes with the whole text.
    pub(super) held: Option<Scored>,
    /// Tokens of the stream so far.
    pub(super) sent: u32,
}

impl Generation {
    fn token(&self, Scored { id, text, logprob, special, .. }: &Scored) -> Value {
        let mut token = json!({ "id": id, "text": text, "logprob": logprob, "special": special });
        // DJL has had both names.
        if !self.dialect.is_like_tgi {
            token["log_prob"] = json!(logprob);
            token["special_token"] = json!(special);
        }
        token
    }

    fn tokens<'a>(&self, tokens: impl IntoIterator<Item = &'a Scored>) -> Value {
        tokens.into_iter().map(|token| self.token(token)).collect()
    }

    /// TGI keeps the stop sequence in the text.
    fn kept_stop<'a>(&self, written: &'a Written) -> &'a str {
        written.stop.as_deref().filter(|_| self.dialect.is_tgi).unwrap_or_default()
    }

    fn text(&self, at: usize, written: &Written) -> String {
        let prompt = if self.is_full { self.prompts[at].as_str() } else { "" };
        format!("{prompt}{}{}", written.text, self.kept_stop(written))
    }

    fn details(&self, at: usize, written: &Written) -> Value {
        let reason = match written.finish_reason.as_str() {
            "stop" if written.stop.is_some() => "stop_sequence",
            "stop" => "eos_token",
            other => other,
        };
        let mut details = json!({
            "finish_reason": reason,
            "generated_tokens": written.tokens + u32::from(written.end.is_some()),
            "seed": (!self.is_greedy).then_some(written.seed),
        });
        if !self.dialect.is_tgi {
            details["inputs"] = self.prompts[at].as_str().into();
        }
        details
    }

    fn answer(&self, at: usize, written: &Written) -> Value {
        let mut answer = json!({ "generated_text": self.text(at, written) });
        if self.has_details {
            let tokens = || written.logprobs.iter().chain(&written.end);
            let mut details = self.details(at, written);
            details["prefill"] = self.tokens(&written.prompt);
            details["tokens"] = self.tokens(tokens());
            if tokens().any(|token| !token.top.is_empty()) {
                details["top_tokens"] = tokens().map(|token| self.tokens(&token.top)).collect();
            }
            answer["details"] = details;
        }
        answer
    }

    /// Holds `next`, and gives the event of the token before it.
    fn hold(&mut self, next: Option<Scored>) -> Option<Value> {
        let token = std::mem::replace(&mut self.held, next)?;
        self.sent += 1;
        let mut event = json!({ "token": self.token(&token) });
        if self.dialect.is_tgi {
            event["index"] = self.sent.into();
            (event["generated_text"], event["details"]) = (Value::Null, Value::Null);
        }
        if !token.top.is_empty() {
            event["top_tokens"] = self.tokens(&token.top);
        }
        Some(event)
    }

    fn add_text(&mut self, text: &str) {
        if let Some(token) = self.held.as_mut().filter(|_| !text.is_empty()) {
            // Clients leave out the text of a special token.
            if std::mem::take(&mut token.special) {
                token.text.clear();
            }
            token.text.push_str(text);
        }
    }
}

impl Reply for Generation {
    fn whole(&mut self, texts: Vec<Written>) -> Value {
        let mut answers = texts.iter().enumerate().map(|(at, written)| self.answer(at, written));
        if self.is_list || self.dialect.is_like_tgi {
            answers.collect()
        } else {
            answers.next().into()
        }
    }

    fn parts(&mut self, piece: Piece) -> Vec<Value> {
        let mut events = Vec::new();
        match piece {
            Piece::Part { part, .. } => {
                // A token gets the text that is certain after it, so that the texts add up to the answer.
                for token in part.logprobs {
                    let text = if token.special { token.text.clone() } else { String::new() };
                    events.extend(self.hold(Some(Scored { text, ..token })));
                }
                self.add_text(&part.text);
            }
            Piece::End { written, .. } => {
                self.add_text(self.kept_stop(&written));
                if written.end.is_some() {
                    events.extend(self.hold(written.end.clone()));
                }
                let mut last = self.hold(None).unwrap_or_else(|| json!({}));
                last["generated_text"] = self.text(0, &written).into();
                if self.has_details {
                    last["details"] = self.details(0, &written);
                    last["details"]["input_length"] = written.prompt_tokens.into();
                }
                events.push(last);
            }
            Piece::Failed(refusal) => {
                events.extend(self.hold(None));
                events.push(self.dialect.error(&Failure::of(&refusal, false)).1);
            }
        }
        events
    }
}
