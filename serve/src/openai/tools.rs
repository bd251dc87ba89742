//! Parses `tools` and `tool_choice`, and builds the grammar that tool calls must follow.
//!
//! A grammar allows only one formatting of a call, which can change the model's output. With `auto`
//! the model therefore generates freely, and only an invalid call is regenerated under a grammar.

use algorithms::{ReasoningFormat, Tool, ToolCallConfig, ToolCallFormat, read_tools};
use grammar::{Grammar, OutputShape};
use serde_json::Value;

use super::format::compile;
use crate::request_fields::RequestFields;

/// The tools that a response may call, and how.
pub(super) struct ToolConfig {
    pub(super) tools: Vec<Tool>,
    call_format: ToolCallFormat,
    is_required: bool,
    is_parallel: bool,
    /// The constraint on a response without calls. `None` allows any text.
    format: Option<OutputShape>,
}

/// The constraints that make generation follow a `ToolConfig`.
pub(super) struct DecodingConstraints {
    pub(super) grammar: Option<Grammar>,
    pub(super) tool_calling: Option<ToolCallConfig>,
    /// The indices of the tools whose arguments may be any object.
    pub(super) unchecked_tools: Vec<usize>,
}

impl ToolConfig {
    pub(super) fn from_request(
        fields: &mut RequestFields,
        call_format: ToolCallFormat,
        response_format: Option<OutputShape>,
    ) -> Result<Self, String> {
        let mut tools = read_tools("tools", &fields.take_raw("tools").unwrap_or_default())?;
        let mut is_parallel =
            tools.is_empty() || fields.take("parallel_tool_calls")? != Some(false);

        let choice: Value = fields.take("tool_choice")?.unwrap_or_else(|| "auto".into());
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
        Ok(Self { tools, call_format, is_required, is_parallel, format: response_format })
    }

    pub(super) fn forbids_free_text(&self) -> bool {
        self.is_required || self.format.is_some()
    }

    /// Builds the constraints for a response that may start with reasoning.
    ///
    /// If a tool's schema is unsupported, its arguments are left unchecked where possible. The
    /// model might never call that tool, so the request should not fail.
    pub(super) fn build_constraints(
        &self,
        reasoning: ReasoningFormat,
        may_reason: bool,
    ) -> Result<DecodingConstraints, String> {
        let after_reasoning = |output: OutputShape| {
            let reasoning_tail =
                [OutputShape::TextThrough(reasoning.close.into()), OutputShape::Whitespace];
            let reasoning_block = [OutputShape::Whitespace, literal(reasoning.open)]
                .into_iter()
                .chain(reasoning_tail.clone());
            // `is_open` means that the prompt has already opened the reasoning block.
            match (reasoning.is_open, may_reason) {
                (true, _) => OutputShape::Sequence(vec![
                    OutputShape::Sequence(reasoning_tail.into()),
                    output,
                ]),
                (false, true) => OutputShape::Sequence(vec![
                    optional(OutputShape::Sequence(reasoning_block.collect())),
                    output,
                ]),
                (false, false) => output,
            }
        };

        let format_grammar =
            self.format.clone().map(|it| compile("response_format", &after_reasoning(it)));
        let format_grammar = format_grammar.transpose()?;
        if self.tools.is_empty() {
            return Ok(DecodingConstraints {
                grammar: format_grammar,
                tool_calling: None,
                unchecked_tools: Vec::new(),
            });
        }

        let call_prefixes =
            self.tools.iter().map(|tool| literal(&self.call_format.call_prefix(&tool.name)));
        let any_call = OutputShape::Sequence(vec![
            OutputShape::OneOf(call_prefixes.collect()),
            OutputShape::Object,
            literal("}"),
        ]);
        // The strict shape checks arguments against their schemas. It covers the whole response if
        // a call is required, and otherwise starts at the invalid call that is regenerated.
        let strict_shape = |arguments: &[OutputShape]| {
            let call = self.single_call_shape(arguments);
            match &self.format {
                _ if self.is_required => after_reasoning(self.call_list_shape(&call)),
                Some(_) => OutputShape::Sequence(vec![call, self.remaining_calls_shape(&any_call)]),
                None => OutputShape::Sequence(vec![call, OutputShape::Text]),
            }
        };

        let arguments_shape = |tool: &Tool| match tool.parameters.as_str() {
            "" => literal("{}"),
            schema => OutputShape::Schema(schema.into()),
        };
        let mut arguments: Vec<OutputShape> = self.tools.iter().map(arguments_shape).collect();

        // Prefer any argument order. Schema order is cheaper, but stops the model from returning to
        // an argument that it skipped.
        let compile_strict = |arguments: &[OutputShape]| {
            let unordered = arguments.iter().map(|shape| match shape {
                OutputShape::Schema(schema) => OutputShape::UnorderedSchema(schema.clone()),
                other => other.clone(),
            });
            let grammar = compile("tools", &strict_shape(&Vec::from_iter(unordered)));
            grammar.or_else(|_| compile("tools", &strict_shape(arguments)))
        };

        let (strict_grammar, unchecked_tools) = match compile_strict(&arguments) {
            Ok(grammar) => (grammar, Vec::new()),
            Err(_) => {
                let unchecked_tools = self.find_unchecked_tools(&arguments)?;
                unchecked_tools.iter().for_each(|index| arguments[*index] = OutputShape::Object);
                (compile_strict(&arguments)?, unchecked_tools)
            }
        };

        let (grammar, repair_grammar) = match self.format.clone() {
            _ if self.is_required => (Some(strict_grammar), None),
            Some(format) => {
                let calls_or_format =
                    OutputShape::OneOf(vec![self.call_list_shape(&any_call), format]);
                (Some(compile("tools", &after_reasoning(calls_or_format))?), Some(strict_grammar))
            }
            None => (None, Some(strict_grammar)),
        };

        let schemas = arguments.into_iter().map(|shape| match shape {
            OutputShape::Schema(schema) => schema,
            OutputShape::Object => "{}".into(),
            _ => r#"{"additionalProperties": false}"#.into(),
        });
        let tools = self.tools.iter().map(|tool| tool.name.clone()).zip(schemas).collect();
        let tool_calling = ToolCallConfig {
            format: self.call_format,
            tools,
            is_parallel: self.is_parallel,
            repair_grammar,
        };
        Ok(DecodingConstraints { grammar, tool_calling: Some(tool_calling), unchecked_tools })
    }

    /// Returns the indices of the tools with unsupported schemas. Fails if such a tool is strict or
    /// a call is required.
    fn find_unchecked_tools(&self, arguments: &[OutputShape]) -> Result<Vec<usize>, String> {
        let mut unchecked_tools = Vec::new();
        let schema_errors = Grammar::validate_each(arguments);
        let schema_errors =
            schema_errors.map_err(|error| format!("`tools` cannot be used: {error}"))?;

        for (index, (tool, schema_error)) in self.tools.iter().zip(schema_errors).enumerate() {
            let Some(error) = schema_error else { continue };
            if tool.is_strict || self.is_required {
                let name = &tool.name;
                return Err(format!("`tools` has `{name}`, whose schema cannot be used: {error}"));
            }
            unchecked_tools.push(index);
        }
        Ok(unchecked_tools)
    }

    /// Returns the shape of one call's JSON object.
    fn single_call_shape(&self, arguments: &[OutputShape]) -> OutputShape {
        let shape_for_tool = |(tool, arguments): (&Tool, &OutputShape)| {
            OutputShape::Sequence(vec![
                literal(&self.call_format.call_prefix(&tool.name)),
                arguments.clone(),
                literal("}"),
            ])
        };
        OutputShape::OneOf(self.tools.iter().zip(arguments).map(shape_for_tool).collect())
    }

    /// Returns the shape of a response that consists only of tool calls, each with the shape
    /// `call`.
    fn call_list_shape(&self, call: &OutputShape) -> OutputShape {
        let tag = self.call_format.optional_tag().map(|tag| {
            optional(OutputShape::Sequence(vec![literal(tag), OutputShape::Whitespace]))
        });
        let rest = [literal(self.call_format.open), call.clone(), self.remaining_calls_shape(call)];
        OutputShape::Sequence(tag.into_iter().chain(rest).collect())
    }

    fn remaining_calls_shape(&self, call: &OutputShape) -> OutputShape {
        let further_calls = self.call_format.separator.filter(|_| self.is_parallel);
        let further_calls = further_calls
            .map(|separator| OutputShape::Sequence(vec![literal(separator), call.clone()]));
        let further_calls = further_calls.map(|next_call| OutputShape::Repeat(Box::new(next_call)));
        OutputShape::Sequence(
            further_calls.into_iter().chain([literal(self.call_format.close)]).collect(),
        )
    }
}

fn literal(content: &str) -> OutputShape {
    OutputShape::Literal(content.into())
}

fn optional(shape: OutputShape) -> OutputShape {
    OutputShape::OneOf(vec![literal(""), shape])
}
