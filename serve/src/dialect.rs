//! Emulates `/invocations` of SageMaker's text generation images: Hugging Face TGI and DJL LMI.
//! Both accept `inputs` with `parameters`, as well as OpenAI's `messages` and `prompt`.

mod response;

use std::collections::BTreeMap;

use algorithms::{AdapterSelection, GenerateInput, Prompt, RequestPreprocessor};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::generation::{GenerationError, GenerationRequest, StreamFraming};
use crate::openai::{chat, completions, format};
use crate::request_fields::{RequestFields, parse_one_or_many};
use response::DialectReply;

/// DJL's default of `max_new_tokens`.
const DJL_DEFAULT_MAX_TOKENS: u32 = 30;
/// By default, TGI generates until the context is full. Cohort stops after at most this many
/// tokens.
const TGI_DEFAULT_MAX_TOKENS: usize = 8192;

/// The container image whose request and response format a model emulates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApiDialect {
    is_tgi: bool,
    /// True for TGI, and for DJL when it imitates TGI's responses.
    is_tgi_compatible: bool,
    /// The stream format that DJL's `OPTION_OUTPUT_FORMATTER` forces. `None` leaves the choice to
    /// the request's `stream` field, and `Some(None)` disables streaming.
    forced_framing: Option<Option<StreamFraming>>,
    /// The default of `return_full_text`.
    returns_full_text: bool,
}

impl ApiDialect {
    /// Returns the dialect selected by a model's environment variables, if any.
    ///
    /// # Errors
    /// If a variable has an unknown value.
    pub(crate) fn from_environment(
        environment: &BTreeMap<String, String>,
    ) -> Result<Option<Self>, String> {
        let read_choice = |name: &str, choices: &[&'static str]| {
            let Some(value) = environment.get(name) else { return Ok(None) };
            let choice = choices.iter().copied().find(|it| it.eq_ignore_ascii_case(value.trim()));
            let error_message =
                || format!("{name} is `{value:.80}`, expected one of {}", choices.join(", "));
            choice.map(Some).ok_or_else(error_message)
        };

        let Some(format) = read_choice("COHORT_REQUEST_FORMAT", &["tgi", "djl"])? else {
            return Ok(None);
        };
        if format == "tgi" {
            return Ok(Some(Self {
                is_tgi: true,
                is_tgi_compatible: true,
                forced_framing: None,
                returns_full_text: true,
            }));
        }

        let is_tgi_compatible =
            read_choice("OPTION_TGI_COMPAT", &["true", "false"])? == Some("true");
        let formatter = read_choice("OPTION_OUTPUT_FORMATTER", &["json", "jsonlines", "sse"])?;
        let forced_framing = formatter.map(|formatter| match formatter {
            "jsonlines" => Some(StreamFraming::Lines),
            "sse" => Some(StreamFraming::Events),
            _ => None,
        });
        Ok(Some(Self {
            is_tgi: false,
            is_tgi_compatible,
            forced_framing,
            returns_full_text: false,
        }))
    }

    /// Omits the prompt by default, for models whose output does not continue the prompt.
    pub(crate) fn without_prompt_in_output(self) -> Self {
        Self { returns_full_text: false, ..self }
    }

    pub(crate) fn parse_request(
        self,
        mut fields: RequestFields,
        preprocessor: Option<&RequestPreprocessor>,
    ) -> Result<GenerationRequest, String> {
        let default_framing =
            if self.is_tgi_compatible { StreamFraming::Events } else { StreamFraming::Lines };
        // DJL selects adapters with this field.
        let adapters = fields.take_strings("adapters")?;

        let mut request = if fields.contains("messages") || fields.contains("prompt") {
            let parse = if fields.contains("messages") {
                chat::parse_request
            } else {
                completions::parse_request
            };
            let request = parse(fields, preprocessor)?;
            let uses_json_lines =
                self.forced_framing.flatten().unwrap_or(default_framing) == StreamFraming::Lines;
            let framing =
                request.framing.map(|it| if uses_json_lines { StreamFraming::Lines } else { it });
            GenerationRequest { framing, ..request }
        } else {
            self.parse_inputs_request(fields, default_framing, preprocessor)?
        };

        if adapters.len() > 1 && adapters.len() != request.inputs.len() {
            return Err("`adapters` must have one name, or one for each of `inputs`".into());
        }
        for (input, name) in request.inputs.iter_mut().zip(adapters.iter().cycle()) {
            input.adapter =
                AdapterSelection::Named(if name.is_empty() { "base" } else { name }.into());
        }
        Ok(request)
    }

    fn parse_inputs_request(
        self,
        mut fields: RequestFields,
        default_framing: StreamFraming,
        preprocessor: Option<&RequestPreprocessor>,
    ) -> Result<GenerationRequest, String> {
        let raw_inputs = fields.take_prompts("inputs")?;
        let has_parameters = fields.contains("parameters");
        fields.flatten("parameters")?;
        let framing =
            self.forced_framing.unwrap_or(fields.take_flag("stream")?.then_some(default_framing));
        let is_list = raw_inputs.starts_with('[');
        let prompts: Vec<String> = parse_one_or_many(&raw_inputs)
            .filter(|_| !is_list || (!self.is_tgi && framing.is_none()))
            .ok_or(
                "`inputs` must be a string; only DJL's image accepts a list, and only without streaming",
            )?;

        let mut input = fields.take_sampling()?;
        self.apply_sampling_defaults(&mut input, fields.take("do_sample")?, has_parameters);
        let context_limit = preprocessor
            .map_or(usize::MAX, RequestPreprocessor::context_length)
            .min(TGI_DEFAULT_MAX_TOKENS) as u32;
        let limits = [fields.take_u32("max_new_tokens")?, fields.take_u32("max_tokens")?];
        let default_max_tokens = if self.is_tgi { context_limit } else { DJL_DEFAULT_MAX_TOKENS };
        input.max_tokens = limits.into_iter().flatten().min().unwrap_or(default_max_tokens);
        input.min_tokens = fields.take_u32("min_new_tokens")?.unwrap_or(input.min_tokens);
        input.truncate = fields.take_u32("truncate")?;

        if let Some(name) = fields.take("adapter_id")? {
            input.adapter = AdapterSelection::Named(name);
        }
        let constraint = format::parse_constraint(&mut fields, "grammar")?;
        input.grammar =
            constraint.map(|constraint| format::compile("grammar", &constraint)).transpose()?;

        input.echo = fields.take_flag("decoder_input_details")?;
        if input.echo && framing.is_some() {
            return Err("`decoder_input_details` cannot be used with streaming".into());
        }
        let details = fields.take("details")?.unwrap_or(self.is_tgi_compatible && !self.is_tgi);
        let has_details = details || input.echo;
        let top_n_tokens = fields.take_u32("top_n_tokens")?;
        input.logprobs =
            (has_details || framing.is_some()).then_some(top_n_tokens.unwrap_or_default());

        let reply = DialectReply {
            dialect: self,
            prompts: prompts.clone(),
            is_list,
            returns_full_text: fields.take("return_full_text")?.unwrap_or(self.returns_full_text),
            is_greedy: input.temperature == Some(0.0),
            has_details,
            pending_token: None,
            sent_token_count: 0,
        };
        // Generate one completion per prompt.
        let inputs =
            fields.into_inputs(&input, prompts.into_iter().map(Prompt::Text).collect(), 1)?;
        Ok(GenerationRequest { inputs, framing, formatter: Box::new(reply) })
    }

    /// Applies the image's sampling defaults instead of the model's. TGI and DJL differ in when
    /// they sample.
    fn apply_sampling_defaults(
        self,
        input: &mut GenerateInput,
        do_sample: Option<bool>,
        has_parameters: bool,
    ) {
        let temperature = input.temperature;
        let top_k = *input.top_k.get_or_insert(u32::MAX);
        let top_p = *input.sampling_options.top_p.get_or_insert(1.0);
        input.sampling_options.repetition_penalty.get_or_insert(1.0);

        let should_sample = if self.is_tgi {
            let has_sampling_options =
                temperature.is_some_and(|it| it != 1.0) || top_k < u32::MAX || top_p < 1.0;
            has_sampling_options || do_sample.unwrap_or(!has_parameters)
        } else {
            do_sample.unwrap_or(temperature.is_some())
        };
        input.temperature = Some(if should_sample { temperature.unwrap_or(1.0) } else { 0.0 });
    }

    /// Returns the status and body that the image uses for a failure. 503 is preserved, so that the
    /// gateway tries another replica.
    fn error_parts(
        self,
        GenerationError { status, message, .. }: &GenerationError,
    ) -> (StatusCode, Value) {
        let (status, error_type) = match *status {
            StatusCode::BAD_REQUEST if self.is_tgi => {
                (StatusCode::UNPROCESSABLE_ENTITY, "validation")
            }
            StatusCode::BAD_REQUEST => (StatusCode::FAILED_DEPENDENCY, "validation"),
            StatusCode::SERVICE_UNAVAILABLE => (*status, "overloaded"),
            status => (status, "generation"),
        };

        match self.is_tgi {
            true => (status, json!({ "error": message, "error_type": error_type })),
            false => (status, json!({ "error": message, "code": status.as_u16() })),
        }
    }

    pub(crate) fn error_response(self, failure: GenerationError) -> Response {
        let (status, body) = self.error_parts(&failure);
        (status, failure.into_response().into_parts().0.headers, body.to_string()).into_response()
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Completion, CompletionDelta, ScoredToken};

    use super::*;
    use crate::queue::StreamEvent;

    fn parse_for_image(image: &str, extra_fields: &str) -> GenerationRequest {
        let variables = BTreeMap::from([("COHORT_REQUEST_FORMAT".into(), image.into())]);
        let dialect = ApiDialect::from_environment(&variables).expect("known").expect("named");
        let fields =
            RequestFields::parse("the body", &format!(r#"{{"inputs": "a"{extra_fields}}}"#));
        dialect.parse_request(fields.expect("JSON"), None).expect(extra_fields)
    }

    #[test]
    fn sampling_defaults_match_the_sagemaker_images() {
        // Each case is (request parameters, TGI's temperature, DJL's temperature). 0 means greedy.
        for (parameters, tgi, djl) in [
            ("null", 1.0, 0.0),
            ("{}", 0.0, 0.0),
            (r#"{"do_sample": true}"#, 1.0, 1.0),
            (r#"{"temperature": 1}"#, 0.0, 1.0),
            (r#"{"top_k": 5}"#, 1.0, 0.0),
            (r#"{"temperature": 0.5, "do_sample": false}"#, 0.5, 0.0),
        ] {
            let extra_fields = format!(r#", "parameters": {parameters}"#);
            let temperatures = ["tgi", "djl"]
                .map(|image| parse_for_image(image, &extra_fields).inputs[0].temperature);
            assert_eq!(temperatures, [Some(tgi), Some(djl)], "{parameters}");
        }
    }

    #[test]
    fn only_tgi_repeats_the_prompt_and_keeps_the_stop_sequence() {
        let text = "b".into();
        let finish_reason = "stop".into();
        let stop = Some("!".into());
        let completion =
            Completion { text, finish_reason, stop, tokens: 2, ..Completion::default() };
        let full_response =
            |image| parse_for_image(image, "").formatter.format_response(vec![completion.clone()]);
        assert_eq!(full_response("tgi"), json!([{"generated_text": "ab!"}]));
        assert_eq!(full_response("djl"), json!({"generated_text": "b"}));

        let stream = r#", "stream": true, "parameters": {"details": true}"#;
        let mut tgi = parse_for_image("tgi", stream);
        let djl = parse_for_image("djl", stream);
        assert_eq!(
            [tgi.framing, djl.framing],
            [Some(StreamFraming::Events), Some(StreamFraming::Lines)]
        );

        let token = |text: &str| {
            let part = CompletionDelta {
                text: text.into(),
                logprobs: vec![ScoredToken::default()],
                ..CompletionDelta::default()
            };
            StreamEvent::Chunk { index: 0, part }
        };
        let stream_events = [token("b"), token(""), StreamEvent::Finished { index: 0, completion }];
        let events: Vec<Value> =
            stream_events.into_iter().flat_map(|it| tgi.formatter.format_event(it)).collect();

        let summarize_event =
            |it: &Value| json!([it["index"], it["token"]["text"], it["generated_text"]]);
        assert_eq!(
            Value::from_iter(events.iter().map(summarize_event)),
            json!([[1, "b", null], [2, "!", "ab!"]])
        );
        assert_eq!(events[1]["details"]["finish_reason"], "stop_sequence");
    }
}
