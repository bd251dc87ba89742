//! `tools` and `tool_choice`: what the model is offered, and the grammar that its calls must follow.
//!
//! A grammar allows one spelling of a call, and so can change what the model says. So under `auto` the model writes freely, and
//! only a call that is not valid is written again with a grammar.

use algorithms::{CallForm, Calling, Thought, Tool, read_tools};
use grammar::{Grammar, Shape};
use serde_json::Value;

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

/// How an answer is kept to an offer.
pub(super) struct Rules {
    pub(super) grammar: Option<Grammar>,
    pub(super) calling: Option<Calling>,
    /// The places of the tools whose arguments may be any object.
    pub(super) unchecked: Vec<usize>,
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

    /// The rules for an answer that `may_think` first. One schema that we cannot follow must not stop a
    /// conversation that may never call its tool.
    pub(super) fn rules(&self, thought: Thought, may_think: bool) -> Result<Rules, String> {
        let after_thought = |answer: Shape| {
            let rest = [Shape::Through(thought.close.into()), Shape::Space];
            let opened = [Shape::Space, text(thought.open)].into_iter().chain(rest.clone());
            match (thought.is_open, may_think) {
                (true, _) => Shape::Sequence(vec![Shape::Sequence(rest.into()), answer]),
                (false, true) => {
                    Shape::Sequence(vec![optional(Shape::Sequence(opened.collect())), answer])
                }
                (false, false) => answer,
            }
        };
        let format = self.format.clone().map(|it| compile("response_format", &after_thought(it)));
        let format = format.transpose()?;
        if self.tools.is_empty() {
            return Ok(Rules { grammar: format, calling: None, unchecked: Vec::new() });
        }
        let heads = self.tools.iter().map(|tool| text(&self.form.head(&tool.name)));
        let any_call =
            Shape::Sequence(vec![Shape::OneOf(heads.collect()), Shape::Object, text("}")]);
        let strict = |arguments: &[Shape]| {
            let call = self.call(arguments);
            match &self.format {
                _ if self.is_required => after_thought(self.calls(&call)),
                Some(_) => Shape::Sequence(vec![call, self.after_first(&any_call)]),
                None => Shape::Sequence(vec![call, Shape::Text]),
            }
        };
        let shape = |tool: &Tool| match tool.parameters.as_str() {
            "" => text("{}"),
            schema => Shape::Schema(schema.into()),
        };
        let mut arguments: Vec<Shape> = self.tools.iter().map(shape).collect();
        // The schema's order is less work, but would make the model leave out an argument that it has skipped.
        let compiled = |arguments: &[Shape]| {
            let unordered = arguments.iter().map(|shape| match shape {
                Shape::Schema(schema) => Shape::Unordered(schema.clone()),
                other => other.clone(),
            });
            let grammar = compile("tools", &strict(&Vec::from_iter(unordered)));
            grammar.or_else(|_| compile("tools", &strict(arguments)))
        };
        let (strict, unchecked) = match compiled(&arguments) {
            Ok(grammar) => (grammar, Vec::new()),
            Err(_) => {
                let unchecked = self.unchecked(&arguments)?;
                unchecked.iter().for_each(|at| arguments[*at] = Shape::Object);
                (compiled(&arguments)?, unchecked)
            }
        };
        let (grammar, repair) = match self.format.clone() {
            _ if self.is_required => (Some(strict), None),
            Some(format) => {
                let either = Shape::OneOf(vec![self.calls(&any_call), format]);
                (Some(compile("tools", &after_thought(either))?), Some(strict))
            }
            None => (None, Some(strict)),
        };
        let schemas = arguments.into_iter().map(|shape| match shape {
            Shape::Schema(schema) => schema,
            Shape::Object => "{}".into(),
            _ => r#"{"additionalProperties": false}"#.into(),
        });
        let tools = self.tools.iter().map(|tool| tool.name.clone()).zip(schemas).collect();
        let calling = Calling { form: self.form, tools, is_parallel: self.is_parallel, repair };
        Ok(Rules { grammar, calling: Some(calling), unchecked })
    }

    /// The places of the tools whose schemas cannot be used, unless the caller relies on one.
    fn unchecked(&self, arguments: &[Shape]) -> Result<Vec<usize>, String> {
        let mut unchecked = Vec::new();
        let faults = Grammar::faults(arguments);
        let faults = faults.map_err(|error| format!("`tools` cannot be used: {error}"))?;
        for (at, (tool, fault)) in self.tools.iter().zip(faults).enumerate() {
            let Some(error) = fault else { continue };
            if tool.is_strict || self.is_required {
                let name = &tool.name;
                return Err(format!("`tools` has `{name}`, whose schema cannot be used: {error}"));
            }
            unchecked.push(at);
        }
        Ok(unchecked)
    }

    /// The object of one call.
    fn call(&self, arguments: &[Shape]) -> Shape {
        let of_tool = |(tool, arguments): (&Tool, &Shape)| {
            Shape::Sequence(vec![text(&self.form.head(&tool.name)), arguments.clone(), text("}")])
        };
        Shape::OneOf(self.tools.iter().zip(arguments).map(of_tool).collect())
    }

    /// An answer of such calls.
    fn calls(&self, call: &Shape) -> Shape {
        let tag = self
            .form
            .optional_tag()
            .map(|tag| optional(Shape::Sequence(vec![text(tag), Shape::Space])));
        let rest = [text(self.form.open), call.clone(), self.after_first(call)];
        Shape::Sequence(tag.into_iter().chain(rest).collect())
    }

    fn after_first(&self, call: &Shape) -> Shape {
        let more = self.form.between.filter(|_| self.is_parallel);
        let more = more.map(|between| Shape::Sequence(vec![text(between), call.clone()]));
        let more = more.map(|one| Shape::Repeat(Box::new(one)));
        Shape::Sequence(more.into_iter().chain([text(self.form.close)]).collect())
    }
}

fn text(text: &str) -> Shape {
    Shape::Literal(text.into())
}

fn optional(shape: Shape) -> Shape {
    Shape::OneOf(vec![text(""), shape])
}
