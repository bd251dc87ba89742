use algorithms::{Part, Prompt, Scored, Written};
use axum::http::StatusCode;
use gateway::openai_error;
use serde_json::{Value, json};

use super::{chat, completions};
use crate::queue::Piece;
use crate::settings::Settings;
use crate::writing::Order;

const TOOL: &str = r#""tools": [{"type": "function", "function": {"name": "f"}}]"#;

fn chat_with(settings: &str) -> Result<Order, String> {
    let body = format!(r#"{{"messages": [{{"role": "user", "content": "a"}}], {settings}}}"#);
    chat::read(Settings::read("the body", &body)?, None)
}

fn written(text: &str) -> Written {
    let (text, finish_reason) = (text.into(), "stop".into());
    Written { text, tokens: 2, prompt_tokens: 5, finish_reason, ..Written::default() }
}

#[test]
fn a_setting_is_used_or_asks_for_nothing_or_is_refused() {
    let nothing = r#""top_p": 1, "n": 1.0, "stop": [], "tools": [], "tool_choice": "auto",
        "logprobs": false, "logit_bias": { }, "presence_penalty": 0.0, "user": "a", "new": null,
        "response_format": {"type": "text"}, "max_tokens": 7, "max_completion_tokens": null,
        "seed": -1, "top_k": -1, "parallel_tool_calls": 0"#;
    let input = chat_with(nothing).expect("accepted").inputs.remove(0);
    assert_eq!((input.max_tokens, input.seed, input.temperature), (7, Some(u64::MAX), None));
    assert_eq!((input.shaping.top_p, input.grammar), (Some(1.0), None));
    let used = r#""n": 2, "stop": " ", "logit_bias": {"1": 5}, "response_format": {"type": "json_object"}"#;
    let input = chat_with(used).expect("accepted").inputs.remove(1);
    assert_eq!((input.stop, input.logit_bias), (vec![" ".to_owned()], vec![(1, 5.0)]));
    assert!(
        matches!(input.prompt, Prompt::Chat(talk) if talk.variables["enable_thinking"] == "false")
    );
    let impossible = r#"{"type": "object", "properties": {"a": false}, "required": ["a"]}"#;
    let tools = format!(r#""tools": [{{"name": "f", "parameters": {impossible}}}]"#);
    let headers = chat_with(&tools).expect("it may never be called").reply.headers();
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
            r#""response_format": {{"type": "json_schema", "json_schema": {{"schema": {impossible}}}}}"#
        ),
        r#""response_format": {"type": "json_schema"}"#,
        r#""response_format": {"type": "json_object", "json_schema": {"schema": {}}}"#,
        r#""options": {"temperature": 0}"#,
        r#""chat_template_kwargs": {"messages": []}"#,
        r#""add_generation_prompt": false"#,
        r#""max_tokns": 5"#,
        r#""max_tokens": -5"#,
    ] {
        let error = chat_with(setting).err().expect(setting);
        let param = &openai_error(StatusCode::BAD_REQUEST, &error, None)["error"]["param"];
        assert!(setting.starts_with(&param.to_string()), "{error}");
    }
}

#[test]
fn a_long_prompt_has_its_code_whatever_the_message_says() {
    let error = algorithms::RequestError::ContextLengthExceeded("too long".into());
    let refusal = crate::queue::Refusal::Mistake { at: 0, error };

    let events = crate::openai::envelope::failed(&refusal);

    assert_eq!(events[0]["error"]["code"], "context_length_exceeded");
}

#[test]
fn a_stream_names_the_role_once_and_ends_with_the_usage() {
    let order = chat_with(r#""n": 2, "stream_options": {"include_usage": true}"#);
    let mut reply = order.expect("accepted").reply;
    let part =
        |text: &str| Piece::Part { at: 0, part: Part { text: text.into(), ..Part::default() } };
    let end = |at| Piece::End { at, written: written("ab") };
    let pieces = [part("a"), end(1), part("b"), end(0)];
    let parts: Vec<Value> = pieces.into_iter().flat_map(|piece| reply.parts(piece)).collect();
    let deltas: Value = parts.iter().map(|part| part["choices"][0]["delta"].clone()).collect();
    let first = |text| json!({"role": "assistant", "content": text});
    assert_eq!(deltas, json!([first("a"), first(""), {"content": "b"}, {}, null]));
    assert_eq!(parts[4]["usage"]["total_tokens"], 9, "the prompt counts once");
}

#[test]
fn json_that_a_stop_sequence_cuts_has_not_stopped() {
    let cut = || Written { stop: Some("\n".into()), ..written("{") };
    for (kind, expected) in [("text", "stop"), ("json_object", "length")] {
        let format = format!(r#""response_format": {{"type": "{kind}"}}"#);
        let completion =
            Settings::read("the body", &format!(r#"{{"prompt": "a", "n": 2, {format}}}"#));
        let chat = chat_with(&format!(r#""n": 2, {format}"#));
        for order in [chat, completions::read(completion.expect("JSON"), None)] {
            let mut reply = order.expect("accepted").reply;
            let last = reply.parts(Piece::End { at: 1, written: cut() }).pop().expect("a chunk");
            for answer in [last, reply.whole(vec![cut()])] {
                assert_eq!(answer["choices"][0]["finish_reason"], expected);
            }
        }
    }
}

#[test]
fn an_echo_scores_the_prompt_and_the_end_token() {
    let body = r#"{"prompt": "aé", "echo": true, "logprobs": 0, "max_tokens": 1}"#;
    let order = completions::read(Settings::read("the body", body).expect("JSON"), None);
    let token = |bytes: &[u8], logprob| Scored {
        text: String::from_utf8_lossy(bytes).into(),
        bytes: bytes.into(),
        special: bytes.starts_with(b"<"),
        logprob,
        ..Scored::default()
    };
    let prompt = vec![token(b"<s>", None), token(b"a\xc3", Some(-1.0)), token(b"\xa9", Some(-2.0))];
    let written = Written { prompt, end: Some(token(b"</s>", Some(-3.0))), ..written("") };
    let choice = order.expect("accepted").reply.whole(vec![written])["choices"][0].take();
    let (first, second) = ("bytes:\\x61\\xc3", "bytes:\\xa9");
    let expected = json!({
        "tokens": ["<s>", first, second, "</s>"],
        "token_logprobs": [null, -1.0, -2.0, -3.0],
        "top_logprobs": [null, {first: -1.0}, {second: -2.0}, {"</s>": -3.0}],
        "text_offset": [0, 0, 2, 2],
    });
    assert_eq!((&choice["text"], &choice["logprobs"]), (&json!("aé"), &expected));
}
