//! `POST /v1/completions`: continues prompts, and scores their tokens.

use algorithms::{Completion, GenerateInput, Prompt, RequestPreprocessor, ScoredToken};
use serde_json::{Map, Value, json};

use super::envelope::{ResponseEnvelope, error_events, finite_logprob, token_text};
use super::format;
use crate::generation::{GenerationRequest, ReplyFormatter};
use crate::queue::StreamEvent;
use crate::request_fields::{RequestFields, parse_one_or_many};

/// OpenAI's default.
const DEFAULT_MAX_TOKENS: u32 = 16;
const OBJECT_TYPE: &str = "text_completion";

pub(crate) fn parse_request(
    mut fields: RequestFields,
    preprocessor: Option<&RequestPreprocessor>,
) -> Result<GenerationRequest, String> {
    let raw_prompt = fields.take_prompts("prompt")?;
    let text_prompts = parse_one_or_many(&raw_prompt)
        .map(|text_prompts| Vec::from_iter(text_prompts.into_iter().map(Prompt::Text)));
    let prompts = text_prompts
        .or_else(|| Some(parse_one_or_many(&raw_prompt)?.into_iter().map(Prompt::Tokens).collect()))
        .ok_or("`prompt` must be a string, a list of token ids, or a list of either")?;

    let (mut envelope, mut input) = ResponseEnvelope::from_request(
        &mut fields,
        preprocessor,
        "cmpl-",
        prompts.len(),
        Some(DEFAULT_MAX_TOKENS),
    )?;
    input.echo = fields.take_flag("echo")?;
    if input.echo && input.truncate.is_some() {
        return Err("`echo` cannot be used with `truncate_prompt_tokens`".into());
    }

    input.logprobs = match fields.take::<Value>("logprobs")? {
        None | Some(Value::Bool(false)) => None,
        Some(top) => Some(serde_json::from_value(top).map_err(
            |_| "`logprobs` must be the number of alternatives for each token, such as 0 or 5",
        )?),
    };

    let format = format::parse_constraint(&mut fields, "response_format")?;
    envelope.requires_json = format.is_some();
    input.grammar = format.map(|it| format::compile("response_format", &it)).transpose()?;
    let inputs = fields.into_inputs(&input, prompts, envelope.choices_per_prompt)?;

    let needs_prompt_text = input.echo || input.logprobs.is_some();
    let choices_for_prompt = |same_prompt_inputs: &[GenerateInput]| {
        let prompt = match (&same_prompt_inputs[0].prompt, preprocessor) {
            _ if !needs_prompt_text => String::new(),
            (Prompt::Text(text), _) => text.clone(),
            (Prompt::Tokens(ids), Some(preprocessor))
                if ids.len() <= preprocessor.context_length() =>
            {
                preprocessor.decode(ids)
            }
            _ => String::new(),
        };
        vec![ChoiceState { offset: prompt.chars().count(), prompt }; same_prompt_inputs.len()]
    };
    let choices =
        inputs.chunks(envelope.choices_per_prompt as usize).flat_map(choices_for_prompt).collect();

    let framing = envelope.framing;
    let wants_logprobs = input.logprobs.is_some();
    Ok(GenerationRequest {
        inputs,
        framing,
        formatter: Box::new(CompletionsReply { envelope, choices, wants_logprobs }),
    })
}

struct CompletionsReply {
    envelope: ResponseEnvelope,
    choices: Vec<ChoiceState>,
    wants_logprobs: bool,
}

#[derive(Clone)]
struct ChoiceState {
    prompt: String,
    /// The number of characters, including the prompt's, before the next generated token.
    offset: usize,
}

impl CompletionsReply {
    /// Formats a choice, or one chunk of it. `echoed_tokens` are the prompt's tokens if `echo` is
    /// set.
    fn choice_json(
        &mut self,
        index: usize,
        echoed_tokens: &[ScoredToken],
        text: &str,
        generated_tokens: &[&ScoredToken],
        finish_reason: Option<&str>,
    ) -> Value {
        let ChoiceState { prompt, offset } = &mut self.choices[index];
        let mut offsets = Vec::new();
        let mut prompt_offset = 0;
        for token in echoed_tokens {
            offsets.push(prompt_offset.min(*offset));
            // A special token takes up characters only if the prompt contains its text. An added
            // start token does not.
            let appears_in_prompt = token.special && prompt.contains(&token.text);
            prompt_offset +=
                if appears_in_prompt { token.text.chars().count() } else { char_count(token) };
        }

        for token in generated_tokens {
            offsets.push(*offset);
            *offset += char_count(token);
        }

        let tokens = || echoed_tokens.iter().chain(generated_tokens.iter().copied());
        let logprobs = self.wants_logprobs.then(|| {
            json!({
                "tokens": Value::from_iter(tokens().map(token_text)),
                "token_logprobs": Value::from_iter(tokens().map(finite_logprob)),
                "top_logprobs": Value::from_iter(tokens().map(top_logprobs)),
                "text_offset": offsets,
            })
        });

        let text =
            if echoed_tokens.is_empty() { text.to_owned() } else { format!("{prompt}{text}") };
        json!({ "index": index, "text": text, "logprobs": logprobs, "finish_reason": finish_reason })
    }
}

/// Counts the UTF-8 characters that start in a token.
fn char_count(token: &ScoredToken) -> usize {
    // Skip UTF-8 continuation bytes, which start with the bits `10`.
    let leading_bytes = token.bytes.iter().filter(|&&byte| byte & 0xc0 != 0x80);
    if token.special { 0 } else { leading_bytes.count() }
}

/// Returns the most likely tokens at a position, plus the chosen token.
fn top_logprobs(token: &ScoredToken) -> Option<Map<String, Value>> {
    // Reversed, so that the most likely of several tokens with the same text wins.
    let candidates = token.top.iter().chain([token]).rev();
    token
        .logprob
        .map(|_| candidates.map(|it| (token_text(it), finite_logprob(it).into())).collect())
}

impl ReplyFormatter for CompletionsReply {
    fn format_response(&mut self, completions: Vec<Completion>) -> Value {
        let mut choices = Vec::new();
        for (index, completion) in completions.iter().enumerate() {
            let finish_reason = self.envelope.finish_choice(index, completion);
            // Include the end token: scoring clients request one extra token and drop the last.
            let generated_tokens: Vec<&ScoredToken> =
                completion.logprobs.iter().chain(&completion.end_token).collect();
            choices.push(self.choice_json(
                index,
                &completion.prompt,
                &completion.text,
                &generated_tokens,
                Some(finish_reason),
            ));
        }
        self.envelope.with_usage(OBJECT_TYPE, choices)
    }

    fn format_event(&mut self, stream_event: StreamEvent) -> Vec<Value> {
        let choice = match stream_event {
            StreamEvent::Chunk { index, part } => self.choice_json(
                index,
                &part.prompt,
                &part.text,
                &Vec::from_iter(&part.logprobs),
                None,
            ),
            StreamEvent::Finished { index, completion } => {
                let finish_reason = self.envelope.finish_choice(index, &completion);
                let end_token = Vec::from_iter(&completion.end_token);
                self.choice_json(index, &[], "", &end_token, Some(finish_reason))
            }
            StreamEvent::Failed(rejection) => return error_events(&rejection),
        };
        self.envelope.stream_chunks(OBJECT_TYPE, vec![choice])
    }
}
