//! End-to-end chat tests with a mock model that generates a predefined text, its *script*. Because
//! the unconstrained output is known, the tests see exactly what tools, schemas and special tokens
//! change.

use std::sync::{Arc, Mutex};

use algorithms::{InferenceRequest, InferenceResponse, ModelDescriptor, TextGenerator};
use api::config::ServeSection;
use api::lock;
use api::units::ByteSize;
use inference::{Backend, PAGE_TOKENS, SequenceChunk};
use ops::random;
use serde_json::{Map, Value, json};

use super::chat;
use crate::generation::GenerationRequest;
use crate::queue;
use crate::request_fields::RequestFields;

const CONTEXT_LENGTH: usize = 2048;
/// Ends every prompt.
const PROMPT_END_TOKEN: u32 = '§' as u32;
/// The vocabulary after the first 256 characters. The first is the end token, and the tags may be
/// special tokens.
#[rustfmt::skip]
const WORDS: [&str; 19] = [
    "<end>", "<user>", "<tool_call>", "</tool_call>", "<think>", "</think>", "[TOOL_CALLS]",
    "{\"", "\":", "\": ", " {\"", "\"}", "}}", "}}\n", ".\n<", ">\n", ">\n\n{", "\n\n", "name",
];
const END_TOKEN: u32 = 256;
/// The model's preferred characters once it is forced off its script, most likely first.
const FALLBACK_CHARS: &str = "\"}7,";

/// A tool call's opening text, arguments key and closing text.
type CallSyntax = [&'static str; 3];
const HERMES: CallSyntax = ["<tool_call>\n", "arguments", "\n</tool_call>"];
const LLAMA: CallSyntax = ["", "parameters", ""];
const MISTRAL: CallSyntax = ["[TOOL_CALLS][", "arguments", "]"];

const TOOLS: &str = r#""tools": [{"name": "wait"}, {"name": "read", "parameters": {"required": ["path"], "properties": {
    "path": {"type": "string"}, "offset": {"type": "integer", "minimum": 0}, "mode": {"enum": ["é", "b"]}}}}]"#;
const JSON_FORMAT: &str = r#""response_format": {"type": "json_object"}"#;

struct ScriptedBackend {
    script: Arc<Mutex<Vec<u32>>>,
    /// A mock KV cache, which stores the token at each position of each page.
    cache: Vec<u32>,
    pages: usize,
    logits: Vec<f32>,
}

impl Backend for ScriptedBackend {
    fn vocab_size(&self) -> usize {
        256 + WORDS.len()
    }

    fn context_length(&self) -> usize {
        CONTEXT_LENGTH
    }

    fn page_bytes(&self) -> usize {
        1
    }

    fn reserve_cache(&mut self, cache_bytes: usize, _threads: usize) {
        self.pages = cache_bytes;
        self.cache = vec![0; self.pages * PAGE_TOKENS];
    }

    fn page_count(&self) -> usize {
        self.pages
    }

    fn step(&mut self, chunks: &[SequenceChunk<'_>]) -> &mut [f32] {
        self.logits.clear();
        for chunk in chunks {
            let mut logits = vec![0.0; self.vocab_size()];
            let slot = |index: usize| {
                chunk.pages[index / PAGE_TOKENS] as usize * PAGE_TOKENS + index % PAGE_TOKENS
            };
            (chunk.position..)
                .zip(chunk.tokens)
                .for_each(|(index, token)| self.cache[slot(index)] = *token);

            let text =
                (0..chunk.position + chunk.tokens.len()).map(|index| self.cache[slot(index)]);
            let mut generated: Vec<u32> =
                text.rev().take_while(|token| *token != PROMPT_END_TOKEN).collect();
            generated.reverse();

            let next =
                lock(&self.script).strip_prefix(&*generated).and_then(|rest| rest.first().copied());
            let ranked_tokens =
                next.into_iter().chain([END_TOKEN]).chain(FALLBACK_CHARS.chars().map(u32::from));
            for (rank, token) in ranked_tokens.enumerate() {
                logits[token as usize] = f32::max(logits[token as usize], 100.0 - rank as f32);
            }
            self.logits.extend(logits.repeat(chunk.logit_rows));
        }
        &mut self.logits
    }
}

struct ScriptedModel {
    generator: TextGenerator,
    script: Arc<Mutex<Vec<u32>>>,
    /// How many of the first entries of `WORDS` are special tokens.
    special_token_count: usize,
    random_draw_count: u64,
}

/// The reasoning, text, calls (name and arguments) and finish reason that a client receives.
type ClientView = (String, String, Vec<[String; 2]>, String);

fn client_view(
    reasoning: &str,
    text: &str,
    calls: &[[&str; 2]],
    finish_reason: &str,
) -> ClientView {
    let calls = calls.iter().map(|call| call.map(str::to_owned)).collect();
    (reasoning.into(), text.into(), calls, finish_reason.into())
}

impl ScriptedModel {
    /// Creates a model whose prompts end with `prompt_suffix`.
    fn new(syntax: CallSyntax, has_special_tags: bool, prompt_suffix: &str) -> Self {
        Self::with_message_template("{{ m.content }}", syntax, has_special_tags, prompt_suffix)
    }

    /// Creates a model that renders `message_template` before the calls of each message `m`.
    fn with_message_template(
        message_template: &str,
        [open, key, close]: CallSyntax,
        has_special_tags: bool,
        prompt_suffix: &str,
    ) -> Self {
        let letters = (0..=u8::MAX).map(|letter| char::from(letter).to_string());
        let tokens = letters.chain(WORDS.map(String::from));
        let vocabulary: Map<String, Value> = tokens.zip((0..).map(Value::from)).collect();
        // `<end>` and `<user>` are always special. The next five words are the tool and reasoning
        // tags.
        let special_token_count = if has_special_tags { 7 } else { 2 };
        let added_tokens = (END_TOKEN..).zip(&WORDS[..special_token_count]).map(|(id, word)| {
            json!({"id": id, "content": word, "special": true, "single_word": false, "lstrip": false, "rstrip": false, "normalized": false})
        });
        let tokenizer = json!({
            "version": "1.0", "decoder": {"type": "Fuse"}, "added_tokens": Value::from_iter(added_tokens),
            "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
        });

        let template = [
            "{{ tools | tojson }}{% for m in messages %}",
            message_template,
            "{% for c in m.tool_calls %}",
            open,
            r#"{"name": "{{ c.function.name }}", ""#,
            key,
            r#"": {{ c.function.arguments | tojson }}}"#,
            close,
            "{% endfor %}{% endfor %}{% if add_generation_prompt %}",
            prompt_suffix,
            "§{% endif %}",
        ];
        let parameters = json!({
            "architecture": {"layers": 1, "width": 8, "heads": 1, "sequence_length": CONTEXT_LENGTH, "vocabulary": 512},
            "tokenizer": tokenizer.to_string(), "chat_template": template.concat(), "end_tokens": [END_TOKEN],
        });

        let script = Arc::default();
        let backend = ScriptedBackend {
            script: Arc::clone(&script),
            cache: Vec::new(),
            pages: 0,
            logits: Vec::new(),
        };
        let descriptor = ModelDescriptor::new("transformer", &parameters);
        let generator =
            TextGenerator::with_backend(&descriptor, Box::new(backend)).expect("a language model");
        Self { generator, script, special_token_count, random_draw_count: 0 }
    }

    /// Returns a deterministic random number below `count`.
    fn random_below(&mut self, count: usize) -> usize {
        self.random_draw_count += 1;
        let unit = random::sample_unit_interval(&mut random::derive_rng(
            "recited",
            &[&self.random_draw_count.to_le_bytes()],
        ));
        (unit * count as f64) as usize % count
    }

    fn pick<'a>(&mut self, texts: &[&'a str]) -> &'a str {
        texts[self.random_below(texts.len())]
    }

    /// Tokenizes the script, with different token boundaries each time.
    fn set_script(&mut self, mut rest: &str) {
        let mut tokens = Vec::new();
        while let Some(letter) = rest.chars().next() {
            let words = (0..WORDS.len()).filter(|index| rest.starts_with(WORDS[*index]));
            let matching_words: Vec<usize> = words.collect();
            let word = match matching_words.first() {
                Some(index) if *index < self.special_token_count => Some(*index),
                _ => matching_words.get(self.random_below(matching_words.len() + 1)).copied(),
            };
            tokens.push(word.map_or(letter.into(), |index| END_TOKEN + index as u32));
            rest = &rest[word.map_or(letter.len_utf8(), |index| WORDS[index].len())..];
        }

        *lock(&self.script) = tokens;
    }

    fn parse_request(&self, settings: &str) -> GenerationRequest {
        let message = r#"{"role": "user", "content": "a", "name": "Ann"}"#;
        let body = format!(r#"{{{settings}, "temperature": 0, "messages": [{message}]}}"#);
        let settings = RequestFields::parse("the body", &body).expect("JSON");
        chat::parse_request(settings, Some(self.generator.preprocessor())).expect("accepted")
    }

    /// Runs a chat in which the model follows `script`. `settings` holds extra request fields, and
    /// `"n": 1` stands for none.
    fn run_script(&mut self, script: &str, settings: &str) -> ClientView {
        self.set_script(script);
        self.run_chat(script, settings)
    }

    /// Runs a chat, and checks that the streamed and the full response agree.
    fn run_chat(&mut self, script: &str, settings: &str) -> ClientView {
        let GenerationRequest { mut inputs, formatter: mut reply, .. } =
            self.parse_request(&format!(r#"{settings}, "logprobs": true"#));

        let mut chunks = Vec::new();
        let mut stream =
            |part| chunks.extend(reply.format_event(queue::StreamEvent::Chunk { index: 0, part }));
        let response = self
            .generator
            .generate(vec![InferenceRequest::Generate(inputs.remove(0))], &mut stream)
            .remove(0);
        let Ok(InferenceResponse::Text(completion)) = response else {
            panic!("{script}: {response:?}")
        };
        let tokens = completion.tokens as usize;
        let choice = reply.format_response(vec![completion])["choices"][0].take();

        let as_string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let merge_messages = |messages: Vec<&Value>| {
            let mut merged = client_view("", "", &[], &as_string(&choice["finish_reason"]));
            for message in messages {
                merged.0.push_str(&as_string(&message["reasoning_content"]));
                merged.1.push_str(&as_string(&message["content"]));
                for call in message["tool_calls"].as_array().into_iter().flatten() {
                    let function = &call["function"];
                    merged.2.extend(
                        call["id"]
                            .is_string()
                            .then(|| [as_string(&function["name"]), String::new()]),
                    );
                    merged.2.last_mut().expect("a call")[1]
                        .push_str(&as_string(&function["arguments"]));
                }
            }
            merged
        };

        let full_response = merge_messages(vec![&choice["message"]]);
        assert_eq!(
            merge_messages(chunks.iter().map(|it| &it["choices"][0]["delta"]).collect()),
            full_response,
            "{script}"
        );

        let logprob_count =
            |it: &Value| it["choices"][0]["logprobs"]["content"].as_array().map_or(0, Vec::len);
        assert_eq!(chunks.iter().map(logprob_count).sum::<usize>(), tokens, "{script}");
        full_response
    }

    /// Generates a valid call with random formatting. Returns its text, tool name and arguments.
    fn random_call(&mut self, [_, key, close]: CallSyntax) -> (String, [String; 2]) {
        let colon = self.pick(&[":", ": ", " : "]);
        let comma = self.pick(&[",", ", ", ",\n\n  "]);
        let closing = format!("\"{} é\"", close.trim());
        let path = self.pick(&[r#""a""#, r#""}\"{""#, closing.as_str(), r#""<think>\u00e9""#]);
        let mut members = vec![format!("\"path\"{colon}{path}")];

        let optional_members: [(&str, &[&str]); 3] = [
            ("offset", &["0", "500", "5e2", "7.0", "123456789012345678901234"]),
            ("mode", &[r#""é""#, r#""\u00e9""#]),
            ("unlisted", &["[1, {}]", "null"]),
        ];
        for (name, values) in optional_members {
            let member = format!("\"{name}\"{colon}{}", self.pick(values));
            let index = self.random_below(5);
            if index <= members.len() {
                members.insert(index, member);
            }
        }

        let (name, arguments) = match self.random_below(5) {
            0 => ("wait", self.pick(&["{}", "{ }"]).to_owned()),
            _ => ("read", format!("{{{}}}", members.join(comma))),
        };

        let mut keys =
            [format!("\"name\"{colon}\"{name}\""), format!("\"{key}\"{colon}{arguments}")];
        keys.rotate_left(self.random_below(2));
        (format!("{{{}}}", keys.join(comma)), [name.into(), arguments])
    }
}

fn all_models() -> impl Iterator<Item = (CallSyntax, ScriptedModel)> {
    let with_and_without_special_tags = |syntax| {
        [false, true].map(|is_special| (syntax, ScriptedModel::new(syntax, is_special, "")))
    };
    [HERMES, LLAMA, MISTRAL].into_iter().flat_map(with_and_without_special_tags)
}

#[test]
fn auto_tool_choice_leaves_plain_text_unchanged() {
    #[rustfmt::skip]
    let fragments = [
        "So.", " ", "\n", "<tool_call>", "</tool_call>", "<tool_", "[TOOL_CALLS]", "[", "]", "{", "}", "é", "<think>", "</think>",
        r#"{"name": "Ann", "age": 3}"#, r#"{"name": "rea", "arguments": {}, "parameters": {}}"#, r#"{"name": "#, "{'a': 1}",
    ];
    for (_, mut model) in all_models() {
        for _ in 0..40 {
            let script: String =
                (0..=model.random_below(6)).map(|_| model.pick(&fragments)).collect();
            let without_tools = model.run_script(&script, r#""n": 1"#);
            assert_eq!(model.run_chat(&script, TOOLS), without_tools, "{script}");
            let strip_tags =
                |text: &str| WORDS[..7].iter().fold(text.to_owned(), |it, tag| it.replace(tag, ""));
            assert_eq!(strip_tags(&without_tools.1), strip_tags(&script));
        }
    }
}

#[test]
fn auto_tool_choice_returns_valid_calls_verbatim() {
    for (syntax, mut model) in all_models() {
        for _ in 0..40 {
            let count = 1 + model.random_below(3);
            let (objects, calls): (Vec<_>, Vec<_>) =
                (0..count).map(|_| model.random_call(syntax)).unzip();
            let space = model.pick(&["", " ", "\n", "\n\n"]);
            let separator = match syntax {
                HERMES => "</tool_call>\n<tool_call>",
                LLAMA => model.pick(&[";", ""]),
                _ => ",",
            };

            let objects = objects.join(&format!("{space}{separator}{space}"));
            let reasoning = model.pick(&["", "<think><tool_call>{\"name\": \"wait\"}</think>"]);
            let before = if syntax == LLAMA { "" } else { model.pick(&["", "1 < 2."]) };
            let after = model.pick(&["", " Done."]);
            let open = syntax[0].trim();
            let close = syntax[2].trim();
            let closing = if close.is_empty() { String::new() } else { format!("{space}{close}") };
            let script =
                format!("{reasoning}{before}{space}{open}{space}{objects}{closing}{after}");
            let text = format!("{reasoning}{before}{after}").trim().replace("<tool_call>", "");

            let actual = model.run_script(&script, TOOLS);
            let mut expected = client_view("", "", &[], "tool_calls");
            expected.1 = text;
            expected.2 = calls;
            assert_eq!(
                (actual.0, actual.1.replace("<tool_call>", ""), actual.2, actual.3),
                expected,
                "{script}"
            );
        }
    }
}

#[test]
fn invalid_call_is_regenerated() {
    for ([open, key, close], mut model) in all_models() {
        for arguments in [
            r#"{"path": "a", "offset": -1}}"#,
            r#"{"path": "a", "mode": "x"}}"#,
            r#"{"offset": 1}}"#,
            r#"{'path': 'a'}}"#,
            r#"{"path": "a"}"#,
            "[]}",
        ] {
            let script = format!(r#"{open}{{"name": "read", "{key}": {arguments}{close}"#);
            let (_, text, calls, finish_reason) = model.run_script(&script, TOOLS);
            assert_eq!((&*text, calls.len(), &*finish_reason), ("", 1, "tool_calls"), "{script}");
            let actual: Value = serde_json::from_str(&calls[0][1]).expect("JSON");
            assert!(
                actual["path"].is_string() && actual["offset"] != -1 && actual["mode"] != "x",
                "{actual}"
            );
        }
    }
}

#[test]
fn a_required_call_keeps_the_order_of_its_arguments() {
    let arguments = r#"{"mode": "b", "path": "a", "offset": 5}"#;
    for ([open, key, close], mut model) in all_models() {
        let script = format!(r#"{open}{{"name": "read", "{key}": {arguments}}}{close}"#);
        let actual = model.run_script(&script, &format!(r#"{TOOLS}, "tool_choice": "required""#));
        assert_eq!(actual, client_view("", "", &[["read", arguments]], "tool_calls"));
    }
}

#[test]
fn calls_respect_stop_sequences_and_parallel_setting() {
    let call =
        "<tool_call>\n{\"name\": \"read\", \"arguments\": {\"path\": \"a!b\"}}\n</tool_call>";
    let two_calls = format!("{call}\n{call}");
    let complete_call = ["read", r#"{"path": "a!b"}"#];
    for (setting, expected) in [
        (r#""stop": "!""#, client_view("", "", &[["read", r#"{"path": "a"#]], "length")),
        (r#""stop": "</tool_call>""#, client_view("", "", &[complete_call], "tool_calls")),
        (r#""parallel_tool_calls": false"#, client_view("", "", &[complete_call], "tool_calls")),
        (r#""n": 1"#, client_view("", "", &[complete_call, complete_call], "tool_calls")),
        (JSON_FORMAT, client_view("", "", &[complete_call, complete_call], "tool_calls")),
    ] {
        for (choice, is_special) in
            [("auto", false), ("auto", true), ("required", false), ("required", true)]
        {
            let settings = format!(r#"{TOOLS}, {setting}, "tool_choice": "{choice}""#);
            assert_eq!(
                ScriptedModel::new(HERMES, is_special, "").run_script(&two_calls, &settings),
                expected,
                "{settings}"
            );
        }
    }

    let required = format!(r#"{TOOLS}, "tool_choice": "required", "max_tokens": 2"#);
    assert_eq!(
        ScriptedModel::new(HERMES, true, "").run_script(call, &required),
        client_view("", "", &[], "length")
    );
}

#[test]
fn json_and_tool_calls_follow_the_reasoning() {
    let enable_thinking = r#""chat_template_kwargs": {"enable_thinking": true}"#;
    let reasoning = r#"Not {"n": 0}."#;
    for (syntax @ [open, key, close], is_special) in
        [(HERMES, false), (HERMES, true), (LLAMA, false), (MISTRAL, true)]
    {
        let call = format!(r#"{open}{{"name": "wait", "{key}": {{}}}}{close}"#);
        let expected_call = client_view(reasoning, "", &[["wait", "{}"]], "tool_calls");
        for (prompt_suffix, start, reasoning_option) in
            [("<think>", "", r#""n": 1"#), ("", "<think>", enable_thinking)]
        {
            let mut model = ScriptedModel::new(syntax, is_special, prompt_suffix);
            for (response, settings, expected) in [
                (
                    r#"{"n": 7}"#,
                    JSON_FORMAT.to_owned(),
                    client_view(reasoning, r#"{"n": 7}"#, &[], "stop"),
                ),
                (&call, format!(r#"{TOOLS}, "tool_choice": "required""#), expected_call.clone()),
                (&call, format!("{TOOLS}, {JSON_FORMAT}"), expected_call.clone()),
                (&call, format!(r#"{TOOLS}, "separate_reasoning": true"#), expected_call.clone()),
                (
                    "Hi",
                    r#""separate_reasoning": true"#.into(),
                    client_view(reasoning, "Hi", &[], "stop"),
                ),
                (
                    "Hi",
                    TOOLS.into(),
                    client_view("", &format!("{start}\n{reasoning}\n</think>\n\nHi"), &[], "stop"),
                ),
            ] {
                let script = format!("{start}\n{reasoning}\n</think>\n\n{response}");
                assert_eq!(
                    model.run_script(&script, &format!("{settings}, {reasoning_option}")),
                    expected,
                    "{settings}"
                );
            }
        }
    }

    let mut model = ScriptedModel::new(HERMES, true, "<think></think>");
    let (reasoning, text, ..) =
        model.run_script("<think>a</think>{}", &format!("{JSON_FORMAT}, {enable_thinking}"));
    assert!(
        reasoning.is_empty() && text.starts_with('{'),
        "the prompt has ended the thought: {text}"
    );
}

#[test]
fn special_token_can_be_a_stop_sequence() {
    let mut model = ScriptedModel::new(HERMES, true, "");
    for (stop, expected) in [
        ("<user>", "a"),
        ("<us", "a"),
        ("<user>b", "a"),
        ("<user>x", "ab</think>c"),
        ("</think>", "ab"),
    ] {
        let settings = format!(r#""stop": "{stop}""#);
        assert_eq!(
            model.run_script("a<user>b</think>c", &settings),
            client_view("", expected, &[], "stop")
        );
    }
}

#[test]
fn text_next_to_a_call_is_reported_if_the_template_drops_it() {
    let messages = r#""temperature": 0, "messages": [{"role": "user", "content": "Q"},
        {"role": "assistant", "content": "Let me look.",
         "tool_calls": [{"id": "c1", "type": "function", "function": {"name": "wait", "arguments": "{}"}}]},
        {"role": "tool", "tool_call_id": "c1", "content": "R"}]"#;
    let dropping_template = "{% if not m.tool_calls %}{{ m.content }}{% endif %}";

    for syntax in [HERMES, LLAMA, MISTRAL] {
        for (message_template, expected) in
            [("{{ m.content }}", None), (dropping_template, Some("messages[1].content"))]
        {
            let mut model =
                ScriptedModel::with_message_template(message_template, syntax, false, "");
            let settings = RequestFields::parse("the body", &format!("{{{TOOLS}, {messages}}}"))
                .expect("JSON");
            let GenerationRequest { mut inputs, formatter: mut reply, .. } =
                chat::parse_request(settings, Some(model.generator.preprocessor()))
                    .expect("accepted");

            let headers = reply.headers();
            let omitted_parts =
                headers.get("x-cohort-left-out").map(|it| it.to_str().expect("a text"));
            assert_eq!(omitted_parts, expected, "{syntax:?}");

            model.set_script("Done.");
            let request = InferenceRequest::Generate(inputs.remove(0));
            let response = model.generator.generate(vec![request], &mut |_| ()).remove(0);
            let Ok(InferenceResponse::Text(completion)) = response else {
                panic!("{syntax:?}: {response:?}")
            };
            assert_eq!(
                reply.format_response(vec![completion])["choices"][0]["message"]["content"],
                "Done."
            );
        }
    }
}

#[test]
fn output_without_max_tokens_stops_at_the_context_or_cache_limit() {
    let script = "a".repeat(CONTEXT_LENGTH);
    // A mock page takes one byte and holds 16 tokens. A size of 0 selects the default cache.
    for (pages, token_capacity) in [(0, CONTEXT_LENGTH), (3, 48)] {
        let mut model = ScriptedModel::new(HERMES, false, "");
        model
            .generator
            .configure(&ServeSection { cache_size: ByteSize(pages), ..ServeSection::default() });
        let (_, text, _, finish_reason) = model.run_script(&script, r#""n": 1"#);
        // `nulla§` is the rendered prompt: no tools (`null`), the message `a`, and the end marker.
        assert_eq!(
            ("nulla§".chars().count() + text.len(), &*finish_reason),
            (token_capacity + 1, "length")
        );

        let GenerationRequest { inputs, formatter: reply, .. } =
            model.parse_request(r#""n": 128, "logprobs": true, "top_logprobs": 20"#);
        assert_eq!(crate::request::check_tokens(inputs.iter()), Ok(()));
        assert!(model.generator.preprocessor().prepare_requests(inputs).is_ok());
        assert_eq!(reply.headers()["x-cohort-left-out"], "messages[0].name");
    }
}
