//! `tools` and `tool_choice`: what the model is offered, and the grammar that its calls must follow.

use algorithms::{CallForm, Tool, read_tools};
use grammar::{Grammar, Shape};
use serde_json::Value;

use super::calls::Calls;
use super::format::compile;
use crate::settings::Settings;

/// The tools that an answer may call.
pub(super) struct Offer {
    pub(super) tools: Vec<Tool>,
    form: CallForm,
    is_required: bool,
    is_parallel: bool,
    /// What an answer without calls must be; none: any text.
    format: Option<Shape>,
}

impl Offer {
    pub(super) fn read(
        settings: &mut Settings,
        form: CallForm,
        format: Option<Shape>,
    ) -> Result<Self, String> {
        let mut tools = read_tools("tools", &settings.raw("tools").unwrap_or_default())?;
        let mut is_parallel =
            tools.is_empty() || settings.take("parallel_tool_calls")? != Some(false);
        let choice: Value = settings.take("tool_choice")?.unwrap_or_else(|| "auto".into());
        match (choice.as_str(), choice["function"]["name"].as_str()) {
            (Some("none"), _) => tools.clear(),
            (Some("required"), _) if tools.is_empty() => {
                return Err("`tool_choice` is `required`, but there are no `tools`".into());
            }
            (Some("auto" | "required"), _) => {}
            (_, Some(name)) => {
                tools.retain(|tool| tool.name == name);
                is_parallel = false;
                if tools.is_empty() {
                    return Err(format!(
                        "`tool_choice` names `{name:.80}`, which is not in `tools`"
                    ));
                }
            }
            _ => {
                return Err("`tool_choice` must be `auto`, `none`, `required` or `{\"type\": \
                            \"function\", \"function\": {\"name\": …}}`"
                    .into());
            }
        }
        let is_required = !tools.is_empty() && choice != "auto";
        Ok(Self { tools, form, is_required, is_parallel, format })
    }

    /// Whether the answer is never free text.
    pub(super) fn is_fixed(&self) -> bool {
        self.is_required || self.format.is_some()
    }

    /// What finds the calls in an answer.
    pub(super) fn calls(&self) -> Calls {
        let names = self.tools.iter().map(|tool| tool.name.clone()).collect();
        let is_anywhere = self.form.tag.is_some() && !self.is_fixed();
        Calls::new(self.form, names, is_anywhere, self.is_required)
    }

    /// The grammar of the answer, and the places of the tools whose arguments may be any object. One
    /// schema that we cannot follow must not stop a conversation that may never call its tool.
    pub(super) fn grammar(&self) -> Result<(Option<Grammar>, Vec<usize>), String> {
        let format = self.format.as_ref().map(|it| compile("response_format", it)).transpose()?;
        if self.tools.is_empty() {
            return Ok((format, Vec::new()));
        }
        let shape = |tool: &Tool| match tool.parameters.as_str() {
            "" => Shape::Literal("{}".into()),
            schema => Shape::Schema(schema.into()),
        };
        let mut arguments: Vec<Shape> = self.tools.iter().map(shape).collect();
        if let Ok(grammar) = Grammar::new(&self.shape(&arguments)) {
            return Ok((Some(grammar), Vec::new()));
        }
        let mut unchecked = Vec::new();
        let faults = Grammar::faults(&arguments);
        let faults = faults.map_err(|error| format!("`tools` cannot be used: {error}"))?;
        for (at, (tool, fault)) in self.tools.iter().zip(faults).enumerate() {
            let Some(error) = fault else { continue };
            if tool.is_strict || self.is_required {
                let name = &tool.name;
                return Err(format!("`tools` has `{name}`, whose schema cannot be used: {error}"));
            }
            arguments[at] = Shape::Object;
            unchecked.push(at);
        }
        Ok((Some(compile("tools", &self.shape(&arguments))?), unchecked))
    }

    fn shape(&self, arguments: &[Shape]) -> Shape {
        let form = self.form;
        let text = |text: &str| Shape::Literal(text.into());
        // A call after `before`, without its first `skipped` bytes.
        let call = |before: &str, skipped: usize| {
            let of_tool = |(tool, arguments): (&Tool, &Shape)| {
                let head = format!("{before}{}", form.head(&tool.name));
                Shape::Sequence(vec![text(&head[skipped..]), arguments.clone(), text("}")])
            };
            Shape::OneOf(self.tools.iter().zip(arguments).map(of_tool).collect())
        };
        let calls = |skipped: usize| {
            let more = form.between.filter(|_| self.is_parallel);
            let more = more.map(|between| Shape::Repeat(Box::new(call(between, 0))));
            let all = [Some(call(form.open, skipped)), more, Some(text(form.close))];
            Shape::Sequence(all.into_iter().flatten().collect())
        };
        match (&self.format, form.tag) {
            _ if self.is_required => calls(0),
            (Some(format), _) => Shape::OneOf(vec![calls(0), format.clone()]),
            (None, Some(tag)) => {
                Shape::TextUntil { trigger: tag.into(), then: Box::new(calls(tag.len())) }
            }
            (None, None) => {
                let start = format!("{}{}", form.open, CallForm::BEFORE_NAME);
                Shape::TextUnless { then: Box::new(calls(start.len())), start }
            }
        }
    }
}
