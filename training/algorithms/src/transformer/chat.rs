//! Makes a text of a conversation with the model's own template, as `transformers` does it. A
//! message that the template would leave out is an error, and lesser parts are named.

mod calls;
mod json;
mod thoughts;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, ErrorKind, Value, context};
use minijinja_contrib::pycompat::unknown_method_callback;

pub use calls::CallForm;
use data::{Conversation, Message, Tool, ToolCall};
pub use thoughts::Thought;

/// Steps of a template. Long conversations take thousands; a template without an end is stopped after
/// milliseconds.
const STEPS_MAX: u64 = 1 << 20;
const NAME: &str = "chat template";
/// Stands for the content of a message, to see where the template puts it.
const PROBE: &str = "cohortprobe";
/// The date in training data, which must be the same whenever they are read: 26 July 2024, the
/// default of Llama's templates.
const TRAINING_DAY: Duration = Duration::from_secs(1_721_952_000);

/// What the text of a conversation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The assistant's next message continues it.
    Prompt,
    /// It is complete.
    Training,
}

/// What a chat template makes of a conversation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// The parts that the model does not see, such as `messages[0].name`.
    pub left_out: Vec<String>,
    /// How the answer can think.
    pub thought: Thought,
}

/// A template in Jinja2.
pub(super) struct ChatTemplate {
    /// A model with a broken template still continues texts.
    environment: Result<Environment<'static>, String>,
    purpose: Purpose,
    source: String,
    /// How it writes calls, if it passes on tools, calls and results.
    own_form: Option<CallForm>,
    /// Takes its place in conversations with tools.
    for_tools: Option<Box<Self>>,
}

impl ChatTemplate {
    /// `tokens` are those that it may name, such as `bos_token`.
    pub(super) fn new(source: &str, tokens: BTreeMap<String, String>, purpose: Purpose) -> Self {
        let environment = compile(source, tokens, purpose)
            .map_err(|error| format!("the model's chat template cannot be read: {error}"));
        let template =
            Self { environment, purpose, source: source.into(), own_form: None, for_tools: None };
        Self { own_form: template.find_form(), ..template }
    }

    /// With a second template for conversations with tools, if its calls can be read.
    pub(super) fn with_tools(self, other: Option<Self>) -> Self {
        Self { for_tools: other.filter(|it| it.own_form.is_some()).map(Box::new), ..self }
    }

    /// How the model is to write calls of tools.
    pub(super) fn call_form(&self) -> CallForm {
        self.for_tools.as_deref().unwrap_or(self).own_form.unwrap_or(CallForm::HERMES)
    }

    /// The tags of the model's thoughts.
    pub(super) fn thought(&self, is_token: impl Fn(&str) -> bool) -> Thought {
        Thought::of(&self.source, is_token)
    }

    /// What becomes of a conversation, for a model with this `thought`.
    pub(super) fn preview(&self, talk: &Conversation, thought: Thought) -> Result<Preview, String> {
        let (prompt, left_out) = self.render_checked(talk)?;
        let before = self.render_first(talk, usize::MAX, false).unwrap_or_else(|_| prompt.clone());
        Ok(Preview { left_out, thought: thought.after(&prompt, &before) })
    }

    fn other_for(&self, talk: &Conversation) -> Option<&Self> {
        self.for_tools.as_deref().filter(|_| !talk.tools.is_empty())
    }

    /// The text of a conversation.
    pub(super) fn render(&self, talk: &Conversation) -> Result<String, String> {
        self.render_checked(talk).map(|(text, _)| text)
    }

    /// The same, and the parts that it lacks. Clients send these back as they have got them, so a prompt can do without them.
    pub(super) fn render_checked(
        &self,
        talk: &Conversation,
    ) -> Result<(String, Vec<String>), String> {
        if let Some(other) = self.other_for(talk) {
            return other.render_checked(talk);
        }
        let asks = self.purpose == Purpose::Prompt;
        let text = self.render_first(talk, usize::MAX, asks)?;
        let (mut probed, count) = (talk.clone(), talk.messages.len());
        for (at, message) in probed.messages.iter_mut().enumerate() {
            // A template may write calls only if there is no text beside them.
            if message.tool_calls.is_empty() || !message.content.is_empty() {
                message.content = probe_text(at);
            }
            // A tool's name only repeats that of its call.
            if let Some(name) = message.name.as_mut().filter(|_| message.role != "tool") {
                name.push_str(&probe_mark(count + at));
            }
            if let Some(call) = message.tool_calls.last_mut() {
                call.name.push_str(&probe_mark(2 * count + at));
            }
        }
        let probed = self.render_first(&probed, usize::MAX, asks)?.to_lowercase();
        let number = |rest: &str| rest.split_once('x')?.0.parse::<usize>().ok();
        let shown: BTreeSet<usize> = probed.split(PROBE).skip(1).filter_map(number).collect();
        let mut left_out = Vec::new();
        let mut known = BTreeSet::from(["system", "user", "assistant"]);
        known.extend(talk.uses_tools().then_some("tool"));
        for (at, message) in talk.messages.iter().enumerate() {
            let role = self.role(&message.role);
            let has_calls = !message.tool_calls.is_empty();
            let lacks_content = !shown.contains(&at) && !message.content.is_empty();
            if lacks_content && !(asks && has_calls) {
                return Err(format!(
                    "`messages[{at}]` has the role `{role}`, and the model's chat template leaves \
                     such a message out: put its text into another message"
                ));
            }
            // Many templates take every role that they do not know for the assistant's.
            if known.insert(role) && !self.names(role) && !self.writes(role) {
                return Err(format!(
                    "`messages[{at}]` has the role `{role}`, which the model's chat template does \
                     not know: use `system`, `user` or `assistant`"
                ));
            }
            let lacks_thought =
                !message.reasoning.is_empty() && !self.source.contains("reasoning_content");
            if lacks_thought && !asks {
                return Err(format!(
                    "`messages[{at}]` has `reasoning_content`, which the model's chat template \
                     does not know: leave it out"
                ));
            }
            let is_named = message.name.is_some() && message.role != "tool";
            let parts = [
                ("content", lacks_content),
                ("name", is_named && !shown.contains(&(count + at))),
                ("reasoning_content", lacks_thought),
                ("tool_calls", has_calls && !shown.contains(&(2 * count + at))),
            ];
            let lacking = parts.into_iter().filter(|(_, is_lacking)| *is_lacking);
            left_out.extend(lacking.map(|(key, _)| format!("messages[{at}].{key}")));
        }
        Ok((text, left_out))
    }

    /// The text of the first `count` messages, unchecked. With `asks`, the assistant's turn begins.
    pub(super) fn render_first(
        &self,
        talk: &Conversation,
        count: usize,
        asks: bool,
    ) -> Result<String, String> {
        if let Some(other) = self.other_for(talk) {
            return other.render_first(talk, count, asks);
        }
        let (messages, tools) = if self.own_form.is_none() && talk.uses_tools() {
            let takes_system =
                self.probe(&["system", "user"]).is_ok_and(|text| text.contains(&probe_mark(0)));
            (Cow::from(calls::as_text(talk, count, takes_system)?), &[][..])
        } else {
            (Cow::from(&talk.messages[..count.min(talk.messages.len())]), &talk.tools[..])
        };
        self.run(&messages, tools, &talk.variables, asks)
    }

    /// What the template puts after the assistant's last message.
    pub(super) fn after_answer(&self) -> Option<String> {
        let text = self.probe(&["user", "assistant"]).ok()?;
        Some(text.rsplit_once(&probe_mark(1))?.1.to_owned())
    }

    /// Tries a tool, its call and its result.
    fn find_form(&self) -> Option<CallForm> {
        let (name, id) = (probe_mark(0), "123456789".to_owned());
        let [description, argument, result] = [1, 2, 3].map(probe_mark);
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
            self.run(&messages, std::slice::from_ref(&tool), &BTreeMap::new(), true).ok()
        };
        let text = with_calls(1)?;
        let is_whole = [&description, &argument, &result].iter().all(|mark| text.contains(*mark));
        let form = CallForm::found_in(&text, &name).filter(|_| is_whole)?;
        let shows_two = || with_calls(2).is_some_and(|text| text.matches(&argument).count() > 1);
        Some(CallForm { repeats: form.repeats || shows_two(), ..form })
    }

    /// `developer` is OpenAI's newer name of `system`.
    fn role<'a>(&self, role: &'a str) -> &'a str {
        if role == "developer" && !self.names(role) { "system" } else { role }
    }

    fn names(&self, role: &str) -> bool {
        ['"', '\''].iter().any(|quote| self.source.contains(&format!("{quote}{role}{quote}")))
    }

    /// Whether the template passes any role on to the model.
    fn writes(&self, role: &str) -> bool {
        let other = format!("{role}{PROBE}");
        let text = self.probe(&["user", &other]).unwrap_or_default();
        text.to_lowercase().contains(&other.to_lowercase())
    }

    fn probe(&self, roles: &[&str]) -> Result<String, String> {
        let message = |(at, role): (usize, &&str)| Message::new(role, probe_text(at));
        let messages: Vec<Message> = roles.iter().enumerate().map(message).collect();
        self.run(&messages, &[], &BTreeMap::new(), self.purpose == Purpose::Prompt)
    }

    fn run(
        &self,
        messages: &[Message],
        tools: &[Tool],
        variables: &BTreeMap<String, String>,
        asks: bool,
    ) -> Result<String, String> {
        let mut values = BTreeMap::new();
        for (name, value) in variables {
            values.insert(name.as_str(), json::parse(value)?);
        }
        let messages = messages.iter().map(|message| self.message(message));
        values.insert("messages", messages.collect::<Result<_, _>>()?);
        values.insert("add_generation_prompt", asks.into());
        if !tools.is_empty() {
            let tools = tools.iter().map(|tool| {
                json::parse(&format!(r#"{{"type": "function", "function": {}}}"#, tool.function))
            });
            values.insert("tools", tools.collect::<Result<_, _>>()?);
        }
        let environment = self.environment.as_ref().map_err(String::clone)?;
        environment
            .get_template(NAME)
            .and_then(|template| template.render(Value::from_pairs(values)))
            .map_err(|error| format!("the model's chat template refuses these messages: {error}"))
    }

    /// Templates ask which keys a message has, so it gets no empty ones.
    fn message(&self, message: &Message) -> Result<Value, String> {
        let Message { role, content, reasoning, tool_calls, tool_call_id, name } = message;
        let call = |call: &ToolCall| {
            let arguments = json::parse(&call.arguments)?;
            let function = [("name", Value::from(call.name.as_str())), ("arguments", arguments)];
            let (id, function) = (self.id(&call.id), Value::from_pairs(function));
            Ok::<_, String>(context! { id => id, type => "function", function => function })
        };
        let calls: Value = tool_calls.iter().map(call).collect::<Result<_, _>>()?;
        let has_id = tool_call_id.is_some() || self.own_form == Some(CallForm::MISTRAL);
        let id = self.id(tool_call_id.as_deref().unwrap_or_default());
        let keys = [
            ("role", Some(Value::from(self.role(role)))),
            ("content", Some(content.as_str().into())),
            ("reasoning_content", (!reasoning.is_empty()).then(|| reasoning.as_str().into())),
            ("tool_calls", (!tool_calls.is_empty()).then_some(calls)),
            ("tool_call_id", (has_id && role == "tool").then_some(id)),
            ("name", name.as_deref().map(Value::from)),
        ];
        Ok(Value::from_pairs(keys.into_iter().filter_map(|(key, value)| Some((key, value?)))))
    }

    /// Mistral's templates take only ids of nine letters and digits.
    fn id(&self, id: &str) -> Value {
        if self.own_form != Some(CallForm::MISTRAL) {
            return id.into();
        }
        let plain: String = id.chars().filter(char::is_ascii_alphanumeric).collect();
        format!("{:0>9}", &plain[plain.len().saturating_sub(9)..]).into()
    }
}

/// Whether a template passes on tools and results, and writes calls in a form that can be read.
pub(crate) fn has_call_form(source: &str) -> bool {
    let tokens = ["bos_token", "eos_token"].map(|name| (name.to_owned(), String::new()));
    ChatTemplate::new(source, tokens.into(), Purpose::Prompt).own_form.is_some()
}

fn probe_mark(at: usize) -> String {
    format!("{PROBE}{at}x")
}

fn probe_text(at: usize) -> String {
    format!(" {}", probe_mark(at))
}

fn compile(
    source: &str,
    tokens: BTreeMap<String, String>,
    purpose: Purpose,
) -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
    environment.set_fuel(Some(STEPS_MAX));
    environment.set_unknown_method_callback(unknown_method_callback);
    environment.add_filter("tojson", json::filter);
    // minijinja takes `none` for an empty list, and Python does not.
    environment.add_test("iterable", |value: Value| !value.is_none() && value.try_iter().is_ok());
    environment.add_function("raise_exception", |message: String| {
        Err::<String, _>(Error::new(ErrorKind::InvalidOperation, message))
    });
    environment.add_function("strftime_now", move |format: String| {
        let now = match purpose {
            Purpose::Prompt => SystemTime::now(),
            Purpose::Training => SystemTime::UNIX_EPOCH + TRAINING_DAY,
        };
        let mut text = String::new();
        write!(text, "{}", DateTime::<Utc>::from(now).format(&format))
            .map_err(|_| Error::new(ErrorKind::InvalidOperation, "not a format of dates"))?;
        Ok::<_, Error>(text)
    });
    for name in ["tools", "documents"] {
        environment.add_global(name, Value::from(()));
    }
    for (name, token) in tokens {
        environment.add_global(name, token);
    }
    environment.add_template_owned(NAME, without_generation_tags(source))?;
    Ok(environment)
}

/// `{% generation %}` marks the assistant's text for `transformers`. It changes no text, and has a
/// scope of its own, as `{% with %}` has.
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

    fn render_as(template: &str, role: &str, purpose: Purpose) -> Result<String, String> {
        let messages = vec![Message::new(role, "<Be 'brief'>"), Message::new("user", " Hi ")];
        let tokens = BTreeMap::from([("bos_token".to_owned(), "<s>".to_owned())]);
        ChatTemplate::new(template, tokens, purpose).render(&messages.into())
    }

    /// The template, and then all messages where they do not count.
    fn render(template: &str, purpose: Purpose) -> Result<String, String> {
        let text = render_as(&format!("{template}|{{{{ messages }}}}"), "system", purpose)?;
        Ok(text.split('|').next().unwrap_or_default().to_owned())
    }

    #[test]
    fn templates_are_rendered_as_python_does() {
        let turns = "{{ bos_token }}{% for message in messages %}\n    \
                     {%- if message['role'].startswith('sys') %}\n{% continue %}\n{% endif %}\n\
                     <{{ message.role }}>{{ message['content'].strip() + '\\n' }}\n\
                     {%- endfor %}\n{% if add_generation_prompt %}\n<assistant>{% endif %}";
        assert_eq!(render(turns, Purpose::Training).as_deref(), Ok("<s><user>Hi\n"));
        for (template, expected) in [
            (turns, "<s><user>Hi\n<assistant>"),
            ("a {%- generation -%} generation {%endgeneration%}\nb", "ageneration b"),
            ("{% if tools is not none %}tools{% endif %}", ""),
            ("{% if messages is iterable and tools is not iterable %}a{% endif %}", "a"),
            ("{{ messages[0].content | tojson(ensure_ascii=false) }}", "\"<Be 'brief'>\""),
        ] {
            assert_eq!(render(template, Purpose::Prompt).as_deref(), Ok(expected));
        }
        let date = |purpose| render("{{ strftime_now('%F') }}", purpose).expect("a date");
        assert_eq!(date(Purpose::Training), "2024-07-26");
        assert!(date(Purpose::Prompt).as_str() > "2025");
    }

    #[test]
    fn a_template_that_refuses_or_never_ends_is_an_error() {
        let error = |template| render(template, Purpose::Prompt).expect_err("refused");
        let text = error("{{ raise_exception('no system message') }}");
        assert!(text.contains("refuses these messages") && text.contains("no system message"));
        error("{{ strftime_now('%!') }}");
        error("{% for a in range(9999) %}{% for b in range(9999) %}{% endfor %}{% endfor %}");
        assert!(error("{% if %}").contains("cannot be read"));
    }

    #[test]
    fn tools_go_through_the_template_or_through_plain_messages() {
        let messages = r#"[{"role": "user", "content": "Q"},
            {"role": "assistant", "tool_calls": [{"id": "call_1", "name": "f", "arguments": {"b":1,"a":"<"}}]},
            {"role": "tool", "tool_call_id": "call_1", "content": "R"}]"#;
        let talk = Conversation {
            messages: data::read_messages("messages", messages).expect("messages"),
            tools: data::read_tools("tools", r#"[{"name":"f","description":"D"}]"#).expect("tools"),
            variables: BTreeMap::from([("mood".into(), "\"calm\"".into())]),
        };
        let render = |start: &str, call: &str| {
            let source = format!(
                "{start}{{% for m in messages %}}|{{{{ m.role[0] }}}}:{{{{ m.content }}}}\
                 {{% for c in m.tool_calls %}}{call}{{% endfor %}}{{% endfor %}}"
            );
            let template = ChatTemplate::new(&source, BTreeMap::new(), Purpose::Prompt);
            (template.call_form(), template.render(&talk).expect(&source))
        };
        let (tools, tool) =
            ("{{ tools[0].function | tojson }}", r#"{"name": "f", "description": "D"}"#);
        let call = r#"{"name": "f", "arguments": {"b": 1, "a": "<"}}"#;
        let own = render(tools, "[{{ c.function | tojson }}]{{ c.id }}{{ mood }}");
        assert_eq!(own, (CallForm::MISTRAL, format!("{tool}|u:Q|a:[{call}]0000call1calm|t:R")));
        let llama = r#"{"name": "{{ c.function.name }}", "parameters": {{ c.function.arguments | tojson }}}"#;
        assert_eq!(render(tools, llama).0, CallForm { repeats: true, ..CallForm::LLAMA });
        let only = format!("{{% if loop.first %}}{llama}{{% endif %}}");
        assert_eq!(render(tools, &only).0, CallForm::LLAMA);

        let end =
            format!("Q|a:<tool_call>\n{call}\n</tool_call>|u:<tool_response>\nR\n</tool_response>");
        let no_system =
            "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}";
        for (start, first) in [("", "|s:You can call"), (no_system, "|u:You can call")] {
            let (form, text) = render(start, llama);
            assert_eq!(form, CallForm::HERMES, "the template does not show the tools");
            assert!(
                text.starts_with(first) && text.contains(tool) && text.ends_with(&end),
                "{text}"
            );
        }
    }

    const CALLS: &str = r#"{{ tools | tojson }}{% for m in messages %}{% if m.tool_calls %}{% for c in m.tool_calls %}
        {"name": "{{ c.function.name }}", "parameters": {{ c.function.arguments | tojson }}}{% endfor %}
        {% else %}{{ m.content }}{% endif %}{% endfor %}"#;

    fn template(source: &str, purpose: Purpose) -> ChatTemplate {
        ChatTemplate::new(source, BTreeMap::new(), purpose)
    }

    #[test]
    fn a_prompt_names_what_it_lacks_and_training_refuses_it() {
        let messages = r#"[{"role": "user", "content": "Q", "name": "Ann"},
            {"role": "assistant", "content": "So.", "reasoning_content": "hm", "tool_calls": [{"name": "f"}]},
            {"role": "tool", "content": "R", "name": "f"}]"#;
        let talk = Conversation::from(data::read_messages("messages", messages).expect("messages"));
        let lacks =
            |source: &str| template(source, Purpose::Prompt).render_checked(&talk).expect(source).1;
        let all = ["messages[0].name", "messages[1].content", "messages[1].reasoning_content"];
        assert_eq!(lacks(CALLS), all);
        assert_eq!(lacks(&format!("{CALLS}{{{{ messages[0].name }}}}")), all[1..]);
        assert_eq!(
            lacks(&CALLS.replace("if m.tool_calls", "if not m.content"))[2],
            "messages[1].tool_calls"
        );
        template(CALLS, Purpose::Training).render(&talk).expect_err("the text would not be learnt");
    }

    #[test]
    fn the_template_for_tools_is_used_only_with_tools() {
        let both = |other| {
            template("plain{{ messages }}", Purpose::Prompt)
                .with_tools(Some(template(other, Purpose::Prompt)))
        };
        let mut talk = Conversation::from(vec![Message::new("user", "Q")]);
        let is_plain = |other, talk: &Conversation| {
            both(other).render(talk).expect("a text").starts_with("plain")
        };
        assert!(is_plain(CALLS, &talk));
        talk.tools = data::read_tools("tools", r#"[{"name": "f"}]"#).expect("tools");
        assert!(!is_plain(CALLS, &talk) && both(CALLS).call_form().tag.is_none());
        assert!(is_plain("{{ messages[0].content }}", &talk), "its calls could not be read");
    }

    #[test]
    fn only_the_start_of_the_answer_opens_or_ends_a_thought() {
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
                template(&format!("{{{{ messages[0].content }}}}{start}"), Purpose::Prompt);
            let talk = vec![Message::new("user", "What is <think>")].into();
            let found = template.preview(&talk, template.thought(|_| false)).expect(start).thought;
            assert_eq!((found.open, found.is_open, found.is_over), expected, "{start}");
        }
    }

    #[test]
    fn every_message_reaches_the_model_or_is_refused() {
        let ask = |turn: &str, role| {
            let template = format!("{{% for m in messages %}}{turn}{{% endfor %}}");
            render_as(&template, role, Purpose::Prompt).unwrap_or_else(|error| error)
        };
        let any = "{{ m.role }}:{{ m.content }}";
        let users = "{% if m.role == 'user' %}{{ m.content }}{% endif %}";
        let two = "{% if m.role == 'user' %}Q{% else %}A{% endif %}{{ m.content }}";
        for (turn, role, expected) in [
            (any, "developer", "system:<Be"),
            (any, "tool", "tool:<Be"),
            (users, "system", "`messages[0]` has the role `system`, and the model's chat template"),
            (two, "assistant", "A<Be"),
            (two, "User", "`messages[0]` has the role `User`, which the model's chat template"),
        ] {
            assert!(ask(turn, role).starts_with(expected), "{}", ask(turn, role));
        }
    }
}
