//! Renders a conversation with the model's chat template, as `transformers` does. It is an error if
//! the template drops a whole message. Dropped fields are reported to the caller.

mod calls;
mod json;
mod reasoning;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, ErrorKind, Value, context};
use minijinja_contrib::pycompat::unknown_method_callback;

pub use calls::ToolCallFormat;
use data::{Conversation, Message, Tool, ToolCall};
pub use reasoning::ReasoningFormat;

/// The template execution budget. Long conversations take thousands of steps, and an endless
/// template is stopped within milliseconds.
const MAX_TEMPLATE_STEPS: u64 = 1 << 20;
const TEMPLATE_NAME: &str = "chat template";
/// The prefix of probe markers: unique strings that are inserted into messages to detect which
/// fields the template renders.
const PROBE_PREFIX: &str = "cohortprobe";
/// The date that templates see during training, fixed so that training data is reproducible. 26
/// July 2024 is the default in Llama's templates.
const TRAINING_DATE: Duration = Duration::from_secs(1_721_952_000);

/// The reason for rendering a conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RenderPurpose {
    /// A prompt that the assistant's next message continues.
    Prompt,
    /// A complete conversation to train on.
    Training,
}

/// Describes how a chat template renders a conversation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PromptPreview {
    /// The fields that the model does not see, such as `messages[0].name`.
    pub omitted_fields: Vec<String>,
    /// The reasoning tags, and their state at the end of the prompt.
    pub reasoning: ReasoningFormat,
}

/// A Jinja2 chat template.
pub(super) struct ChatTemplate {
    /// Compilation errors are deferred, so that a model with a broken template can still complete
    /// plain text.
    environment: Result<Environment<'static>, String>,
    purpose: RenderPurpose,
    source: String,
    /// The template's tool call format, if it renders tools, calls and results.
    native_call_format: Option<ToolCallFormat>,
    /// The template to use instead for conversations with tools.
    tool_template: Option<Box<Self>>,
}

impl ChatTemplate {
    /// Compiles a template. `tokens` holds the special tokens that it may refer to, such as
    /// `bos_token`.
    pub(super) fn new(
        source: &str,
        tokens: BTreeMap<String, String>,
        purpose: RenderPurpose,
    ) -> Self {
        let environment = compile(source, tokens, purpose)
            .map_err(|error| format!("the model's chat template cannot be read: {error}"));
        let template = Self {
            environment,
            purpose,
            source: source.into(),
            native_call_format: None,
            tool_template: None,
        };
        Self { native_call_format: template.detect_call_format(), ..template }
    }

    /// Adds a separate template for conversations with tools, provided that its call format is
    /// recognized.
    pub(super) fn with_tool_template(self, tool_template: Option<Self>) -> Self {
        Self {
            tool_template: tool_template.filter(|it| it.native_call_format.is_some()).map(Box::new),
            ..self
        }
    }

    /// Returns the format in which the model is expected to write tool calls.
    pub(super) fn tool_call_format(&self) -> ToolCallFormat {
        self.tool_template
            .as_deref()
            .unwrap_or(self)
            .native_call_format
            .unwrap_or(ToolCallFormat::HERMES)
    }

    /// Detects the model's reasoning tags.
    pub(super) fn reasoning_format(&self, is_token: impl Fn(&str) -> bool) -> ReasoningFormat {
        ReasoningFormat::detect(&self.source, is_token)
    }

    /// Renders a conversation and reports the omitted fields and the resulting reasoning state.
    pub(super) fn preview(
        &self,
        conversation: &Conversation,
        reasoning: ReasoningFormat,
    ) -> Result<PromptPreview, String> {
        let (prompt, omitted_fields) = self.render_checked(conversation)?;
        // Render all messages again, this time without the generation prompt.
        let history =
            self.render_prefix(conversation, usize::MAX, false).unwrap_or_else(|_| prompt.clone());
        Ok(PromptPreview { omitted_fields, reasoning: reasoning.after_prompt(&prompt, &history) })
    }

    fn tool_template_for(&self, conversation: &Conversation) -> Option<&Self> {
        self.tool_template.as_deref().filter(|_| !conversation.tools.is_empty())
    }

    /// Renders a conversation.
    pub(super) fn render(&self, conversation: &Conversation) -> Result<String, String> {
        self.render_checked(conversation).map(|(text, _)| text)
    }

    /// Renders a conversation and lists the fields that the template omits. For a prompt, omitted
    /// fields are not errors, because clients often just copy them from earlier responses.
    pub(super) fn render_checked(
        &self,
        conversation: &Conversation,
    ) -> Result<(String, Vec<String>), String> {
        if let Some(tool_template) = self.tool_template_for(conversation) {
            return tool_template.render_checked(conversation);
        }

        let add_generation_prompt = self.purpose == RenderPurpose::Prompt;
        let text = self.render_prefix(conversation, usize::MAX, add_generation_prompt)?;

        // Render again with a numbered marker in each field, to see which fields reach the output.
        // Contents, names and tool calls each use their own range of `message_count` numbers.
        let mut marked_conversation = conversation.clone();
        let message_count = conversation.messages.len();
        for (index, message) in marked_conversation.messages.iter_mut().enumerate() {
            // Some templates render calls only if the message has no text.
            if message.tool_calls.is_empty() || !message.content.is_empty() {
                message.content = probe_text(index);
            }
            // A tool message's name only repeats the name in the call.
            if let Some(name) = message.name.as_mut().filter(|_| message.role != "tool") {
                name.push_str(&probe_marker(message_count + index));
            }
            if let Some(call) = message.tool_calls.last_mut() {
                call.name.push_str(&probe_marker(2 * message_count + index));
            }
        }
        let marked_text = self
            .render_prefix(&marked_conversation, usize::MAX, add_generation_prompt)?
            .to_lowercase();
        let parse_marker = |rest: &str| rest.split_once('x')?.0.parse::<usize>().ok();
        let rendered_markers: BTreeSet<usize> =
            marked_text.split(PROBE_PREFIX).skip(1).filter_map(parse_marker).collect();

        let mut omitted_fields = Vec::new();
        let mut checked_roles = BTreeSet::from(["system", "user", "assistant"]);
        checked_roles.extend(conversation.uses_tools().then_some("tool"));
        for (index, message) in conversation.messages.iter().enumerate() {
            let role = self.resolve_role(&message.role);
            let has_calls = !message.tool_calls.is_empty();
            let omits_content = !rendered_markers.contains(&index) && !message.content.is_empty();
            if omits_content && !(add_generation_prompt && has_calls) {
                return Err(format!(
                    "`messages[{index}]` has the role `{role}`, but the model's chat template \
                     drops such messages: put its text into another message"
                ));
            }
            // Reject unknown roles, because many templates would render them as the assistant.
            if checked_roles.insert(role)
                && !self.mentions_role(role)
                && !self.renders_arbitrary_roles(role)
            {
                return Err(format!(
                    "`messages[{index}]` has the role `{role}`, which the model's chat template \
                     does not support: use `system`, `user` or `assistant`"
                ));
            }

            let omits_reasoning =
                !message.reasoning.is_empty() && !self.source.contains("reasoning_content");
            if omits_reasoning && !add_generation_prompt {
                return Err(format!(
                    "`messages[{index}]` has `reasoning_content`, which the model's chat template \
                     does not support: remove it"
                ));
            }

            let is_named = message.name.is_some() && message.role != "tool";
            let parts = [
                ("content", omits_content),
                ("name", is_named && !rendered_markers.contains(&(message_count + index))),
                ("reasoning_content", omits_reasoning),
                (
                    "tool_calls",
                    has_calls && !rendered_markers.contains(&(2 * message_count + index)),
                ),
            ];
            let omitted_parts = parts.into_iter().filter(|(_, is_omitted)| *is_omitted);
            omitted_fields.extend(omitted_parts.map(|(key, _)| format!("messages[{index}].{key}")));
        }
        Ok((text, omitted_fields))
    }

    /// Renders the first `count` messages without checking for omissions. `add_generation_prompt`
    /// opens the assistant's turn.
    pub(super) fn render_prefix(
        &self,
        conversation: &Conversation,
        count: usize,
        add_generation_prompt: bool,
    ) -> Result<String, String> {
        if let Some(tool_template) = self.tool_template_for(conversation) {
            return tool_template.render_prefix(conversation, count, add_generation_prompt);
        }

        let (messages, tools) = if self.native_call_format.is_none() && conversation.uses_tools() {
            let supports_system_role = self
                .render_probe(&["system", "user"])
                .is_ok_and(|text| text.contains(&probe_marker(0)));
            (
                Cow::from(calls::inline_tools_as_text(conversation, count, supports_system_role)?),
                &[][..],
            )
        } else {
            (
                Cow::from(&conversation.messages[..count.min(conversation.messages.len())]),
                &conversation.tools[..],
            )
        };
        self.render_messages(&messages, tools, &conversation.variables, add_generation_prompt)
    }

    /// Returns the text that the template puts after the assistant's last message.
    pub(super) fn assistant_suffix(&self) -> Option<String> {
        let text = self.render_probe(&["user", "assistant"]).ok()?;
        Some(text.rsplit_once(&probe_marker(1))?.1.to_owned())
    }

    /// Detects the tool call format by rendering a sample tool, call and result.
    fn detect_call_format(&self) -> Option<ToolCallFormat> {
        let name = probe_marker(0);
        let id = "123456789".to_owned();
        let [description, argument, result] = [1, 2, 3].map(probe_marker);
        let parameters = r#"{"type": "object", "properties": {"a": {"type": "string", "description": ""}}, "required": []}"#;
        let function = format!(
            r#"{{"name": "{name}", "description": "{description}", "parameters": {parameters}}}"#
        );
        let tool =
            Tool { name: name.clone(), parameters: parameters.into(), is_strict: false, function };
        let arguments = format!(r#"{{"a": "{argument}"}}"#);
        let call = ToolCall { id: id.clone(), name: name.clone(), arguments };

        let with_calls = |count: usize| {
            let messages = [
                Message::new("user", "a"),
                Message { tool_calls: vec![call.clone(); count], ..Message::new("assistant", "") },
                Message { tool_call_id: Some(id.clone()), ..Message::new("tool", result.as_str()) },
            ];
            self.render_messages(&messages, std::slice::from_ref(&tool), &BTreeMap::new(), true)
                .ok()
        };

        let text = with_calls(1)?;
        let renders_everything =
            [&description, &argument, &result].iter().all(|mark| text.contains(*mark));
        let call_format = ToolCallFormat::detect(&text, &name).filter(|_| renders_everything)?;
        let renders_multiple_calls =
            || with_calls(2).is_some_and(|text| text.matches(&argument).count() > 1);
        Some(ToolCallFormat {
            supports_multiple_calls: call_format.supports_multiple_calls
                || renders_multiple_calls(),
            ..call_format
        })
    }

    /// Maps `developer`, OpenAI's newer name for the system role, to `system`, unless the template
    /// supports `developer`.
    fn resolve_role<'a>(&self, name: &'a str) -> &'a str {
        if name == "developer" && !self.mentions_role(name) { "system" } else { name }
    }

    fn mentions_role(&self, role: &str) -> bool {
        ['"', '\''].iter().any(|quote| self.source.contains(&format!("{quote}{role}{quote}")))
    }

    /// Returns whether the template writes unknown role names into the prompt.
    fn renders_arbitrary_roles(&self, role: &str) -> bool {
        let unknown_role = format!("{role}{PROBE_PREFIX}");
        let text = self.render_probe(&["user", &unknown_role]).unwrap_or_default();
        text.to_lowercase().contains(&unknown_role.to_lowercase())
    }

    fn render_probe(&self, roles: &[&str]) -> Result<String, String> {
        let message = |(index, role): (usize, &&str)| Message::new(role, probe_text(index));
        let messages: Vec<Message> = roles.iter().enumerate().map(message).collect();
        self.render_messages(
            &messages,
            &[],
            &BTreeMap::new(),
            self.purpose == RenderPurpose::Prompt,
        )
    }

    fn render_messages(
        &self,
        messages: &[Message],
        tools: &[Tool],
        variables: &BTreeMap<String, String>,
        add_generation_prompt: bool,
    ) -> Result<String, String> {
        let mut values = BTreeMap::new();
        for (name, value) in variables {
            values.insert(name.as_str(), json::parse(value)?);
        }
        let messages = messages.iter().map(|message| self.message_to_value(message));
        values.insert("messages", messages.collect::<Result<_, _>>()?);
        values.insert("add_generation_prompt", add_generation_prompt.into());
        if !tools.is_empty() {
            let tools = tools.iter().map(|tool| {
                json::parse(&format!(r#"{{"type": "function", "function": {}}}"#, tool.function))
            });
            values.insert("tools", tools.collect::<Result<_, _>>()?);
        }

        let environment = self.environment.as_ref().map_err(String::clone)?;
        environment
            .get_template(TEMPLATE_NAME)
            .and_then(|template| template.render(Value::from_pairs(values)))
            .map_err(|error| format!("the model's chat template rejected these messages: {error}"))
    }

    /// Converts a message for the template. Empty optional keys are omitted, because templates test
    /// which keys are present.
    fn message_to_value(&self, source: &Message) -> Result<Value, String> {
        let Message { role, content, reasoning, tool_calls, tool_call_id, name } = source;
        let call = |call: &ToolCall| {
            let arguments = json::parse(&call.arguments)?;
            let function = [("name", Value::from(call.name.as_str())), ("arguments", arguments)];
            let id = self.normalize_call_id(&call.id);
            let function = Value::from_pairs(function);
            Ok::<_, String>(context! { id => id, type => "function", function => function })
        };
        let calls: Value = tool_calls.iter().map(call).collect::<Result<_, _>>()?;

        let has_id =
            tool_call_id.is_some() || self.native_call_format == Some(ToolCallFormat::MISTRAL);
        let id = self.normalize_call_id(tool_call_id.as_deref().unwrap_or_default());
        let keys = [
            ("role", Some(Value::from(self.resolve_role(role)))),
            ("content", Some(content.as_str().into())),
            ("reasoning_content", (!reasoning.is_empty()).then(|| reasoning.as_str().into())),
            ("tool_calls", (!tool_calls.is_empty()).then_some(calls)),
            ("tool_call_id", (has_id && role == "tool").then_some(id)),
            ("name", name.as_deref().map(Value::from)),
        ];
        Ok(Value::from_pairs(keys.into_iter().filter_map(|(key, value)| Some((key, value?)))))
    }

    /// Adapts a call ID for Mistral's templates, which accept only nine alphanumeric characters.
    fn normalize_call_id(&self, call_id: &str) -> Value {
        if self.native_call_format != Some(ToolCallFormat::MISTRAL) {
            return call_id.into();
        }
        let alphanumeric: String = call_id.chars().filter(char::is_ascii_alphanumeric).collect();
        format!("{:0>9}", &alphanumeric[alphanumeric.len().saturating_sub(9)..]).into()
    }
}

/// Returns whether a template renders tools and results, and writes calls in a recognized format.
pub(crate) fn supports_tool_calls(source: &str) -> bool {
    let tokens = ["bos_token", "eos_token"].map(|name| (name.to_owned(), String::new()));
    ChatTemplate::new(source, tokens.into(), RenderPurpose::Prompt).native_call_format.is_some()
}

fn probe_marker(index: usize) -> String {
    format!("{PROBE_PREFIX}{index}x")
}

fn probe_text(index: usize) -> String {
    format!(" {}", probe_marker(index))
}

fn compile(
    source: &str,
    tokens: BTreeMap<String, String>,
    purpose: RenderPurpose,
) -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
    environment.set_fuel(Some(MAX_TEMPLATE_STEPS));
    environment.set_unknown_method_callback(unknown_method_callback);

    environment.add_filter("tojson", json::tojson_filter);
    // minijinja treats `none` as an empty list, but Python does not.
    environment.add_test("iterable", |value: Value| !value.is_none() && value.try_iter().is_ok());
    environment.add_function("raise_exception", |message: String| {
        Err::<String, _>(Error::new(ErrorKind::InvalidOperation, message))
    });
    environment.add_function("strftime_now", move |format: String| {
        let now = match purpose {
            RenderPurpose::Prompt => SystemTime::now(),
            RenderPurpose::Training => SystemTime::UNIX_EPOCH + TRAINING_DATE,
        };
        let mut text = String::new();
        write!(text, "{}", DateTime::<Utc>::from(now).format(&format))
            .map_err(|_| Error::new(ErrorKind::InvalidOperation, "invalid date format"))?;
        Ok::<_, Error>(text)
    });

    for name in ["tools", "documents"] {
        environment.add_global(name, Value::from(()));
    }
    for (name, token) in tokens {
        environment.add_global(name, token);
    }
    environment.add_template_owned(TEMPLATE_NAME, without_generation_tags(source))?;
    Ok(environment)
}

/// Replaces `{% generation %}`, which marks the assistant's text for `transformers`, with
/// `{% with %}`. Both open a scope and leave the text unchanged.
fn without_generation_tags(source: &str) -> String {
    let replace = |piece: &str| {
        let tag = piece.split_once("%}").map_or("", |(tag, _)| tag);
        match tag.trim_matches(['-', '+']).trim() {
            "generation" | "endgeneration" => piece.replacen("generation", "with", 1),
            _ => piece.to_owned(),
        }
    };
    source.split("{%").map(replace).collect::<Vec<_>>().join("{%")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_as(template: &str, role: &str, purpose: RenderPurpose) -> Result<String, String> {
        let messages = vec![Message::new(role, "<Be 'brief'>"), Message::new("user", " Hi ")];
        let tokens = BTreeMap::from([("bos_token".to_owned(), "<s>".to_owned())]);
        ChatTemplate::new(template, tokens, purpose).render(&messages.into())
    }

    /// Renders `template`. All messages are appended to pass the omission check, then stripped from
    /// the result.
    fn render(template: &str, purpose: RenderPurpose) -> Result<String, String> {
        let text = render_as(&format!("{template}|{{{{ messages }}}}"), "system", purpose)?;
        Ok(text.split('|').next().unwrap_or_default().to_owned())
    }

    #[test]
    fn templates_are_rendered_as_python_does() {
        let turns = "{{ bos_token }}{% for message in messages %}\n    \
                     {%- if message['role'].startswith('sys') %}\n{% continue %}\n{% endif %}\n\
                     <{{ message.role }}>{{ message['content'].strip() + '\\n' }}\n\
                     {%- endfor %}\n{% if add_generation_prompt %}\n<assistant>{% endif %}";
        assert_eq!(render(turns, RenderPurpose::Training).as_deref(), Ok("<s><user>Hi\n"));
        for (template, expected) in [
            (turns, "<s><user>Hi\n<assistant>"),
            ("a {%- generation -%} generation {%endgeneration%}\nb", "ageneration b"),
            ("{% if tools is not none %}tools{% endif %}", ""),
            ("{% if messages is iterable and tools is not iterable %}a{% endif %}", "a"),
            ("{{ messages[0].content | tojson(ensure_ascii=false) }}", "\"<Be 'brief'>\""),
        ] {
            assert_eq!(render(template, RenderPurpose::Prompt).as_deref(), Ok(expected));
        }

        let date = |purpose| render("{{ strftime_now('%F') }}", purpose).expect("a date");
        assert_eq!(date(RenderPurpose::Training), "2024-07-26");
        assert!(date(RenderPurpose::Prompt).as_str() > "2025");
    }

    #[test]
    fn raising_or_endless_templates_are_errors() {
        let error = |template| render(template, RenderPurpose::Prompt).expect_err("refused");
        let text = error("{{ raise_exception('no system message') }}");
        assert!(text.contains("rejected these messages") && text.contains("no system message"));
        error("{{ strftime_now('%!') }}");
        error("{% for a in range(9999) %}{% for b in range(9999) %}{% endfor %}{% endfor %}");
        assert!(error("{% if %}").contains("cannot be read"));
    }

    #[test]
    fn tools_use_the_template_or_fall_back_to_plain_messages() {
        let messages = r#"[{"role": "user", "content": "Q"},
            {"role": "assistant", "tool_calls": [{"id": "call_1", "name": "f", "arguments": {"b":1,"a":"<"}}]},
            {"role": "tool", "tool_call_id": "call_1", "content": "R"}]"#;
        let conversation = Conversation {
            messages: data::read_messages("messages", messages).expect("messages"),
            tools: data::read_tools("tools", r#"[{"name":"f","description":"D"}]"#).expect("tools"),
            variables: BTreeMap::from([("mood".into(), "\"calm\"".into())]),
        };

        let render = |start: &str, call: &str| {
            let source = format!(
                "{start}{{% for m in messages %}}|{{{{ m.role[0] }}}}:{{{{ m.content }}}}\
                 {{% for c in m.tool_calls %}}{call}{{% endfor %}}{{% endfor %}}"
            );
            let template = ChatTemplate::new(&source, BTreeMap::new(), RenderPurpose::Prompt);
            (template.tool_call_format(), template.render(&conversation).expect(&source))
        };

        let tools = "{{ tools[0].function | tojson }}";
        let tool = r#"{"name": "f", "description": "D"}"#;
        let call = r#"{"name": "f", "arguments": {"b": 1, "a": "<"}}"#;
        let native_result = render(tools, "[{{ c.function | tojson }}]{{ c.id }}{{ mood }}");
        assert_eq!(
            native_result,
            (ToolCallFormat::MISTRAL, format!("{tool}|u:Q|a:[{call}]0000call1calm|t:R"))
        );
        let llama = r#"{"name": "{{ c.function.name }}", "parameters": {{ c.function.arguments | tojson }}}"#;
        assert_eq!(
            render(tools, llama).0,
            ToolCallFormat { supports_multiple_calls: true, ..ToolCallFormat::LLAMA }
        );
        let first_call_only = format!("{{% if loop.first %}}{llama}{{% endif %}}");
        assert_eq!(render(tools, &first_call_only).0, ToolCallFormat::LLAMA);

        let end =
            format!("Q|a:<tool_call>\n{call}\n</tool_call>|u:<tool_response>\nR\n</tool_response>");
        let no_system =
            "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}";
        for (start, first) in [("", "|s:You can call"), (no_system, "|u:You can call")] {
            let (call_format, text) = render(start, llama);
            assert_eq!(call_format, ToolCallFormat::HERMES, "the template does not show the tools");
            assert!(
                text.starts_with(first) && text.contains(tool) && text.ends_with(&end),
                "{text}"
            );
        }
    }

    const TOOL_CALL_TEMPLATE: &str = r#"{{ tools | tojson }}{% for m in messages %}{% if m.tool_calls %}{% for c in m.tool_calls %}
        {"name": "{{ c.function.name }}", "parameters": {{ c.function.arguments | tojson }}}{% endfor %}
        {% else %}{{ m.content }}{% endif %}{% endfor %}"#;

    fn template(source: &str, purpose: RenderPurpose) -> ChatTemplate {
        ChatTemplate::new(source, BTreeMap::new(), purpose)
    }

    #[test]
    fn omitted_fields_are_reported_for_prompts_and_rejected_for_training() {
        let messages = r#"[{"role": "user", "content": "Q", "name": "Ann"},
            {"role": "assistant", "content": "So.", "reasoning_content": "hm", "tool_calls": [{"name": "f"}]},
            {"role": "tool", "content": "R", "name": "f"}]"#;
        let conversation =
            Conversation::from(data::read_messages("messages", messages).expect("messages"));

        let omitted_by = |source: &str| {
            template(source, RenderPurpose::Prompt).render_checked(&conversation).expect(source).1
        };
        let expected_fields =
            ["messages[0].name", "messages[1].content", "messages[1].reasoning_content"];
        assert_eq!(omitted_by(TOOL_CALL_TEMPLATE), expected_fields);
        assert_eq!(
            omitted_by(&format!("{TOOL_CALL_TEMPLATE}{{{{ messages[0].name }}}}")),
            expected_fields[1..]
        );
        assert_eq!(
            omitted_by(&TOOL_CALL_TEMPLATE.replace("if m.tool_calls", "if not m.content"))[2],
            "messages[1].tool_calls"
        );
        template(TOOL_CALL_TEMPLATE, RenderPurpose::Training)
            .render(&conversation)
            .expect_err("the text would not be learnt");
    }

    #[test]
    fn the_template_for_tools_is_used_only_with_tools() {
        let with_both_templates = |tool_source| {
            template("plain{{ messages }}", RenderPurpose::Prompt)
                .with_tool_template(Some(template(tool_source, RenderPurpose::Prompt)))
        };

        let mut conversation = Conversation::from(vec![Message::new("user", "Q")]);
        let is_plain = |tool_source, conversation: &Conversation| {
            with_both_templates(tool_source)
                .render(conversation)
                .expect("a text")
                .starts_with("plain")
        };
        assert!(is_plain(TOOL_CALL_TEMPLATE, &conversation));
        conversation.tools = data::read_tools("tools", r#"[{"name": "f"}]"#).expect("tools");
        assert!(
            !is_plain(TOOL_CALL_TEMPLATE, &conversation)
                && with_both_templates(TOOL_CALL_TEMPLATE).tool_call_format().tag.is_none()
        );
        assert!(
            is_plain("{{ messages[0].content }}", &conversation),
            "its calls could not be read"
        );
    }

    #[test]
    fn only_the_generation_prompt_opens_or_closes_reasoning() {
        for (start, expected) in [
            ("{% if add_generation_prompt %}A:{% endif %}", ("<think>", false, false)),
            ("{% if add_generation_prompt %}<think>\nOkay{% endif %}", ("<think>", true, false)),
            (
                "{% if add_generation_prompt %}<think>\n\n</think>\n\n{% endif %}",
                ("<think>", false, true),
            ),
            ("[THINK]\n", ("[THINK]", true, false)),
        ] {
            let template =
                template(&format!("{{{{ messages[0].content }}}}{start}"), RenderPurpose::Prompt);
            let conversation = vec![Message::new("user", "What is <think>")].into();
            let reasoning = template
                .preview(&conversation, template.reasoning_format(|_| false))
                .expect(start)
                .reasoning;
            assert_eq!(
                (reasoning.open, reasoning.is_open, reasoning.is_closed),
                expected,
                "{start}"
            );
        }
    }

    #[test]
    fn every_message_is_rendered_or_rejected() {
        let render_turns = |turn: &str, role| {
            let template = format!("{{% for m in messages %}}{turn}{{% endfor %}}");
            render_as(&template, role, RenderPurpose::Prompt).unwrap_or_else(|error| error)
        };
        let any_role = "{{ m.role }}:{{ m.content }}";
        let user_only = "{% if m.role == 'user' %}{{ m.content }}{% endif %}";
        let two_roles = "{% if m.role == 'user' %}Q{% else %}A{% endif %}{{ m.content }}";
        for (turn, role, expected) in [
            (any_role, "developer", "system:<Be"),
            (any_role, "tool", "tool:<Be"),
            (
                user_only,
                "system",
                "`messages[0]` has the role `system`, but the model's chat template",
            ),
            (two_roles, "assistant", "A<Be"),
            (
                two_roles,
                "User",
                "`messages[0]` has the role `User`, which the model's chat template",
            ),
        ] {
            assert!(render_turns(turn, role).starts_with(expected), "{}", render_turns(turn, role));
        }
    }
}
