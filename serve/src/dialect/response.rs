//! Formats TGI and DJL responses to `inputs` requests.

use algorithms::{Completion, ScoredToken};
use serde_json::{Value, json};

use super::ApiDialect;
use crate::generation::{GenerationError, ReplyFormatter};
use crate::queue::StreamEvent;

pub(super) struct DialectReply {
    pub(super) dialect: ApiDialect,
    pub(super) prompts: Vec<String>,
    /// Whether the prompts came as a list.
    pub(super) is_list: bool,
    /// Whether the returned text starts with the prompt.
    pub(super) returns_full_text: bool,
    pub(super) is_greedy: bool,
    pub(super) has_details: bool,
    /// The stream's latest token, held back because the final token's event also carries the full
    /// text.
    pub(super) pending_token: Option<ScoredToken>,
    pub(super) sent_token_count: u32,
}

impl DialectReply {
    fn token_json(&self, ScoredToken { id, text, logprob, special, .. }: &ScoredToken) -> Value {
        let mut token = json!({ "id": id, "text": text, "logprob": logprob, "special": special });
        // DJL versions differ in the names of these fields.
        if !self.dialect.is_tgi_compatible {
            token["log_prob"] = json!(logprob);
            token["special_token"] = json!(special);
        }
        token
    }

    fn token_list<'a>(&self, scored_tokens: impl IntoIterator<Item = &'a ScoredToken>) -> Value {
        scored_tokens.into_iter().map(|token| self.token_json(token)).collect()
    }

    /// Returns the stop sequence for TGI, which includes it in the text.
    fn stop_suffix<'a>(&self, completion: &'a Completion) -> &'a str {
        completion.stop.as_deref().filter(|_| self.dialect.is_tgi).unwrap_or_default()
    }

    fn generated_text(&self, index: usize, completion: &Completion) -> String {
        let prompt = if self.returns_full_text { self.prompts[index].as_str() } else { "" };
        format!("{prompt}{}{}", completion.text, self.stop_suffix(completion))
    }

    fn details_json(&self, index: usize, completion: &Completion) -> Value {
        let reason = match completion.finish_reason.as_str() {
            "stop" if completion.stop.is_some() => "stop_sequence",
            "stop" => "eos_token",
            other => other,
        };

        let mut details = json!({
            "finish_reason": reason,
            "generated_tokens": completion.tokens + u32::from(completion.end_token.is_some()),
            "seed": (!self.is_greedy).then_some(completion.seed),
        });
        if !self.dialect.is_tgi {
            details["inputs"] = self.prompts[index].as_str().into();
        }
        details
    }

    fn completion_json(&self, index: usize, completion: &Completion) -> Value {
        let mut response = json!({ "generated_text": self.generated_text(index, completion) });
        if self.has_details {
            let tokens = || completion.logprobs.iter().chain(&completion.end_token);
            let mut details = self.details_json(index, completion);
            details["prefill"] = self.token_list(&completion.prompt);
            details["tokens"] = self.token_list(tokens());
            if tokens().any(|token| !token.top.is_empty()) {
                details["top_tokens"] = tokens().map(|token| self.token_list(&token.top)).collect();
            }
            response["details"] = details;
        }
        response
    }

    /// Holds back `next`, and returns the event for the previous token.
    fn replace_pending_token(&mut self, next: Option<ScoredToken>) -> Option<Value> {
        let token = std::mem::replace(&mut self.pending_token, next)?;
        self.sent_token_count += 1;

        let mut event = json!({ "token": self.token_json(&token) });
        if self.dialect.is_tgi {
            event["index"] = self.sent_token_count.into();
            (event["generated_text"], event["details"]) = (Value::Null, Value::Null);
        }
        if !token.top.is_empty() {
            event["top_tokens"] = self.token_list(&token.top);
        }
        Some(event)
    }

    fn append_to_pending_token(&mut self, text: &str) {
        if let Some(token) = self.pending_token.as_mut().filter(|_| !text.is_empty()) {
            // Clients do not display special tokens. Turn this token into an ordinary one, so that
            // the appended text is displayed.
            if std::mem::take(&mut token.special) {
                token.text.clear();
            }
            token.text.push_str(text);
        }
    }
}

impl ReplyFormatter for DialectReply {
    fn format_response(&mut self, completions: Vec<Completion>) -> Value {
        let mut responses = completions
            .iter()
            .enumerate()
            .map(|(index, completion)| self.completion_json(index, completion));
        if self.is_list || self.dialect.is_tgi_compatible {
            responses.collect()
        } else {
            responses.next().into()
        }
    }

    fn format_event(&mut self, stream_event: StreamEvent) -> Vec<Value> {
        let mut events = Vec::new();
        match stream_event {
            StreamEvent::Chunk { part, .. } => {
                // Send the chunk's decoded text with its last token, instead of each token's own
                // text. The streamed texts then add up to the full response.
                for token in part.logprobs {
                    let text = if token.special { token.text.clone() } else { String::new() };
                    events.extend(self.replace_pending_token(Some(ScoredToken { text, ..token })));
                }
                self.append_to_pending_token(&part.text);
            }
            StreamEvent::Finished { completion, .. } => {
                self.append_to_pending_token(self.stop_suffix(&completion));
                if completion.end_token.is_some() {
                    events.extend(self.replace_pending_token(completion.end_token.clone()));
                }

                let mut final_event = self.replace_pending_token(None).unwrap_or_else(|| json!({}));
                final_event["generated_text"] = self.generated_text(0, &completion).into();
                if self.has_details {
                    final_event["details"] = self.details_json(0, &completion);
                    final_event["details"]["input_length"] = completion.prompt_tokens.into();
                }
                events.push(final_event);
            }
            StreamEvent::Failed(rejection) => {
                events.extend(self.replace_pending_token(None));
                // The HTTP status has already been sent, so only the error's body is used.
                events.push(
                    self.dialect
                        .error_parts(&GenerationError::from_inference_error(&rejection, false))
                        .1,
                );
            }
        }
        events
    }
}
