use algorithms::{Completion, CompletionDelta, Prompt, ScoredToken};
use axum::http::StatusCode;
use gateway::openai_error;
use serde_json::{Value, json};

use super::{chat, completions};
use crate::generation::GenerationRequest;
use crate::queue::StreamEvent;
use crate::request_fields::RequestFields;

const TOOL: &str = r#""tools": [{"type": "function", "function": {"name": "f"}}]"#;

fn parse_chat(settings: &str) -> Result<GenerationRequest, String> {
    let body = format!(r#"{{"messages": [{{"role": "user", "content": "a"}}], {settings}}}"#);
    chat::parse_request(RequestFields::parse("the body", &body)?, None)
}

fn finished_completion(text: &str) -> Completion {
    let text = text.into();
    let finish_reason = "stop".into();
    Completion { text, tokens: 2, prompt_tokens: 5, finish_reason, ..Completion::default() }
}

#[test]
fn each_field_is_applied_a_no_op_or_rejected() {
    let no_op_fields = r#""top_p": 1, "n": 1.0, "stop": [], "tools": [], "tool_choice": "auto",
        "logprobs": false, "logit_bias": { }, "presence_penalty": 0.0, "user": "a", "new": null,
        "response_format": {"type": "text"}, "max_tokens": 7, "max_completion_tokens": null,
        "seed": -1, "top_k": -1, "parallel_tool_calls": 0"#;
    let input = parse_chat(no_op_fields).expect("accepted").inputs.remove(0);
    assert_eq!((input.max_tokens, input.seed, input.temperature), (7, Some(u64::MAX), None));
    assert_eq!((input.sampling_options.top_p, input.grammar), (Some(1.0), None));

    let effective_fields = r#""n": 2, "stop": " ", "logit_bias": {"1": 5}, "response_format": {"type": "json_object"}"#;
    let input = parse_chat(effective_fields).expect("accepted").inputs.remove(1);
    assert_eq!((input.stop, input.logit_bias), (vec![" ".to_owned()], vec![(1, 5.0)]));
    assert!(
        matches!(input.prompt, Prompt::Chat(conversation) if conversation.variables["enable_thinking"] == "false")
    );

    let unsatisfiable_schema =
        r#"{"type": "object", "properties": {"a": false}, "required": ["a"]}"#;
    let tools = format!(r#""tools": [{{"name": "f", "parameters": {unsatisfiable_schema}}}]"#);
    let headers = parse_chat(&tools).expect("it may never be called").formatter.headers();
    assert_eq!(headers["x-cohort-unchecked-tools"], "0");

    for setting in [
        r#""n": 129"#,
        r#""best_of": 2"#,
        r#""stop": [1]"#,
        r#""frequency_penalty": true"#,
        r#""logit_bias": {"a": 5}"#,
        r#""top_logprobs": 2"#,
        r#""tool_choice": "required""#,
        &format!(r#""tool_choice": {{"function": {{"name": "g"}}}}, {TOOL}"#),
        &format!(r#"{tools}, "tool_choice": "required""#),
        &format!(
            r#""response_format": {{"type": "json_schema", "json_schema": {{"schema": {unsatisfiable_schema}}}}}"#
        ),
        r#""response_format": {"type": "json_schema"}"#,
        r#""response_format": {"type": "json_object", "json_schema": {"schema": {}}}"#,
        r#""options": {"temperature": 0}"#,
        r#""chat_template_kwargs": {"messages": []}"#,
        r#""add_generation_prompt": false"#,
        r#""max_tokns": 5"#,
        r#""max_tokens": -5"#,
    ] {
        let error = parse_chat(setting).err().expect(setting);
        let param = &openai_error(StatusCode::BAD_REQUEST, &error, None)["error"]["param"];
        assert!(setting.starts_with(&param.to_string()), "{error}");
    }
}

#[test]
fn context_length_error_code_does_not_depend_on_the_message() {
    let error = algorithms::RequestError::ContextLengthExceeded("too long".into());
    let rejection = crate::queue::InferenceError::InvalidRequest { index: 0, error };

    let events = crate::openai::envelope::error_events(&rejection);

    assert_eq!(events[0]["error"]["code"], "context_length_exceeded");
}

#[test]
fn a_stream_names_the_role_once_and_ends_with_the_usage() {
    let request = parse_chat(r#""n": 2, "stream_options": {"include_usage": true}"#);
    let mut reply = request.expect("accepted").formatter;
    let part = |text: &str| StreamEvent::Chunk {
        index: 0,
        part: CompletionDelta { text: text.into(), ..CompletionDelta::default() },
    };
    let end = |index| StreamEvent::Finished { index, completion: finished_completion("ab") };
    let events = [part("a"), end(1), part("b"), end(0)];

    let chunks: Vec<Value> =
        events.into_iter().flat_map(|event| reply.format_event(event)).collect();
    let deltas: Value = chunks.iter().map(|part| part["choices"][0]["delta"].clone()).collect();
    let first_delta = |text| json!({"role": "assistant", "content": text});
    assert_eq!(deltas, json!([first_delta("a"), first_delta(""), {"content": "b"}, {}, null]));
    assert_eq!(chunks[4]["usage"]["total_tokens"], 9, "the prompt counts once");
}

#[test]
fn json_cut_by_a_stop_sequence_finishes_with_length() {
    let truncated = || Completion { stop: Some("\n".into()), ..finished_completion("{") };
    for (kind, expected) in [("text", "stop"), ("json_object", "length")] {
        let format = format!(r#""response_format": {{"type": "{kind}"}}"#);
        let completion_fields =
            RequestFields::parse("the body", &format!(r#"{{"prompt": "a", "n": 2, {format}}}"#));
        let chat = parse_chat(&format!(r#""n": 2, {format}"#));
        for request in [chat, completions::parse_request(completion_fields.expect("JSON"), None)] {
            let mut reply = request.expect("accepted").formatter;
            let last = reply
                .format_event(StreamEvent::Finished { index: 1, completion: truncated() })
                .pop()
                .expect("a chunk");
            for response in [last, reply.format_response(vec![truncated()])] {
                assert_eq!(response["choices"][0]["finish_reason"], expected);
            }
        }
    }
}

#[test]
fn an_echo_scores_the_prompt_and_the_end_token() {
    let body = r#"{"prompt": "aé", "echo": true, "logprobs": 0, "max_tokens": 1}"#;
    let request =
        completions::parse_request(RequestFields::parse("the body", body).expect("JSON"), None);
    let token = |bytes: &[u8], logprob| ScoredToken {
        text: String::from_utf8_lossy(bytes).into(),
        bytes: bytes.into(),
        special: bytes.starts_with(b"<"),
        logprob,
        ..ScoredToken::default()
    };
    let prompt = vec![token(b"<s>", None), token(b"a\xc3", Some(-1.0)), token(b"\xa9", Some(-2.0))];
    let completion = Completion {
        prompt,
        end_token: Some(token(b"</s>", Some(-3.0))),
        ..finished_completion("")
    };

    let choice =
        request.expect("accepted").formatter.format_response(vec![completion])["choices"][0].take();
    let first = "bytes:\\x61\\xc3";
    let second = "bytes:\\xa9";
    let expected = json!({
        "tokens": ["<s>", first, second, "</s>"],
        "token_logprobs": [null, -1.0, -2.0, -3.0],
        "top_logprobs": [null, {first: -1.0}, {second: -2.0}, {"</s>": -3.0}],
        "text_offset": [0, 0, 2, 2],
    });
    assert_eq!((&choice["text"], &choice["logprobs"]), (&json!("aé"), &expected));
}
