//! Makes a text of a conversation with the model's own template, as `transformers` does it. A
//! message that the template would leave out is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::Kwargs;
use minijinja::{Environment, Error, ErrorKind, Value, context, filters};
use minijinja_contrib::pycompat::unknown_method_callback;

use data::Message;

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

/// A template in Jinja2.
pub(super) struct ChatTemplate {
    /// A model with a broken template still continues texts.
    environment: Result<Environment<'static>, String>,
    purpose: Purpose,
    source: String,
}

impl ChatTemplate {
    /// `tokens` are those that it may name, such as `bos_token`.
    pub(super) fn new(source: &str, tokens: BTreeMap<String, String>, purpose: Purpose) -> Self {
        let environment = compile(source, tokens, purpose)
            .map_err(|error| format!("the model's chat template cannot be read: {error}"));
        Self { environment, purpose, source: source.into() }
    }

    /// The text of a conversation.
    pub(super) fn render(&self, messages: &[Message]) -> Result<String, String> {
        let roles: Vec<&str> = messages.iter().map(|message| self.role(&message.role)).collect();
        let contents = messages.iter().map(|message| message.content.clone());
        let text = self.run(&roles, contents)?;
        let probed = self.probe(&roles)?.to_lowercase();
        let number = |rest: &str| rest.split_once('x')?.0.parse::<usize>().ok();
        let shown: BTreeSet<usize> = probed.split(PROBE).skip(1).filter_map(number).collect();
        let mut known = BTreeSet::from(["system", "user", "assistant"]);
        for (at, (message, role)) in messages.iter().zip(roles).enumerate() {
            if !shown.contains(&at) && !message.content.is_empty() {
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
        }
        Ok(text)
    }

    /// What the template puts after the assistant's last message.
    pub(super) fn after_answer(&self) -> Option<String> {
        let text = self.probe(&["user", "assistant"]).ok()?;
        Some(text.rsplit_once(&format!("{PROBE}1x"))?.1.to_owned())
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
        self.run(roles, (0..).map(|at: usize| format!(" {PROBE}{at}x")))
    }

    fn run(
        &self,
        roles: &[&str],
        contents: impl Iterator<Item = String>,
    ) -> Result<String, String> {
        let message = |(role, content): (&&str, String)| {
            context! { role => *role, content => content.as_str() }
        };
        let values = context! {
            messages => roles.iter().zip(contents).map(message).collect::<Vec<Value>>(),
            add_generation_prompt => self.purpose == Purpose::Prompt,
        };
        let environment = self.environment.as_ref().map_err(String::clone)?;
        environment
            .get_template(NAME)
            .and_then(|template| template.render(values))
            .map_err(|error| format!("the model's chat template refuses these messages: {error}"))
    }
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
    environment.add_filter("tojson", to_json);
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

/// `tojson` without Jinja's escapes for HTML.
fn to_json(value: &Value, indent: Option<Value>, options: Kwargs) -> Result<String, Error> {
    if options.get::<Option<bool>>("ensure_ascii")? == Some(true) {
        return Err(Error::new(ErrorKind::InvalidOperation, "`ensure_ascii` is not supported"));
    }
    let json = filters::tojson(value, indent, options)?.to_string();
    let restore = |text: &str| {
        ["<", ">", "&", "'"].into_iter().fold(text.to_owned(), |text, letter| {
            text.replace(&format!("\\u{:04x}", letter.as_bytes()[0]), letter)
        })
    };
    Ok(json.split("\\\\").map(restore).collect::<Vec<_>>().join("\\\\"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_as(template: &str, role: &str, purpose: Purpose) -> Result<String, String> {
        let message =
            |role: &str, content: &str| Message { role: role.into(), content: content.into() };
        let tokens = BTreeMap::from([("bos_token".to_owned(), "<s>".to_owned())]);
        ChatTemplate::new(template, tokens, purpose)
            .render(&[message(role, "<Be 'brief'>"), message("user", " Hi ")])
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
