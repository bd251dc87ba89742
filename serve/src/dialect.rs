//! `/invocations` as SageMaker's images for text generation answer it: Hugging Face's TGI, and DJL's
//! LMI. Both take `inputs` with `parameters`, and OpenAI's `messages` and `prompt`.

mod answer;

use std::collections::BTreeMap;

use algorithms::{Adapter, GenerateInput, Prompt, Reader};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::openai::{chat, completions, format};
use crate::settings::{Settings, one_or_more};
use crate::writing::{Failure, Framing, Order};
use answer::Generation;

/// DJL's default of `max_new_tokens`.
const DJL_TOKENS_DEFAULT: u32 = 30;
/// TGI writes until the context is full, and we no more than this.
const TGI_TOKENS_DEFAULT: usize = 8192;

/// The image whose format a model speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dialect {
    is_tgi: bool,
    /// DJL can imitate the answers of TGI.
    is_like_tgi: bool,
    /// DJL can have one framing for all answers, whatever `stream` says.
    forced: Option<Option<Framing>>,
    /// The default of `return_full_text`.
    is_full: bool,
}

impl Dialect {
    /// The format that a model's variables name, if any.
    ///
    /// # Errors
    /// If a variable has an unknown value.
    pub fn of(environment: &BTreeMap<String, String>) -> Result<Option<Self>, String> {
        let choose = |name: &str, known: &[&'static str]| {
            let Some(found) = environment.get(name) else { return Ok(None) };
            let choice = known.iter().copied().find(|it| it.eq_ignore_ascii_case(found.trim()));
            let wrong = || format!("{name} is `{found:.80}`, expected one of {}", known.join(", "));
            choice.map(Some).ok_or_else(wrong)
        };
        let Some(format) = choose("COHORT_REQUEST_FORMAT", &["tgi", "djl"])? else {
            return Ok(None);
        };
        if format == "tgi" {
            return Ok(Some(Self { is_tgi: true, is_like_tgi: true, forced: None, is_full: true }));
        }
        let is_like_tgi = choose("OPTION_TGI_COMPAT", &["true", "false"])? == Some("true");
        let formatter = choose("OPTION_OUTPUT_FORMATTER", &["json", "jsonlines", "sse"])?;
        let forced = formatter.map(|formatter| match formatter {
            "jsonlines" => Some(Framing::Lines),
            "sse" => Some(Framing::Events),
            _ => None,
        });
        Ok(Some(Self { is_tgi: false, is_like_tgi, forced, is_full: false }))
    }

    /// For a model whose text does not continue its prompt.
    pub(crate) fn without_prompt(self) -> Self {
        Self { is_full: false, ..self }
    }

    /// Reads a request.
    pub(crate) fn read(
        self,
        mut settings: Settings,
        reader: Option<&Reader>,
    ) -> Result<Order, String> {
        let usual = if self.is_like_tgi { Framing::Events } else { Framing::Lines };
        // DJL's choice of an adapter.
        let adapters = settings.texts("adapters")?;
        let mut order = if settings.has("messages") || settings.has("prompt") {
            let read = if settings.has("messages") { chat::read } else { completions::read };
            let order = read(settings, reader)?;
            let is_lines = self.forced.flatten().unwrap_or(usual) == Framing::Lines;
            let framing = order.framing.map(|it| if is_lines { Framing::Lines } else { it });
            Order { framing, ..order }
        } else {
            self.generation(settings, usual, reader)?
        };
        if adapters.len() > 1 && adapters.len() != order.inputs.len() {
            return Err("`adapters` must have one name, or one for each of `inputs`".into());
        }
        for (input, name) in order.inputs.iter_mut().zip(adapters.iter().cycle()) {
            input.adapter = Adapter::Named(if name.is_empty() { "base" } else { name }.into());
        }
        Ok(order)
    }

    fn generation(
        self,
        mut settings: Settings,
        usual: Framing,
        reader: Option<&Reader>,
    ) -> Result<Order, String> {
        let (raw, has_parameters) = (settings.prompts("inputs")?, settings.has("parameters"));
        settings.flatten("parameters")?;
        let framing = self.forced.unwrap_or(settings.flag("stream")?.then_some(usual));
        let is_list = raw.starts_with('[');
        let prompts: Vec<String> =
            one_or_more(&raw).filter(|_| !is_list || (!self.is_tgi && framing.is_none())).ok_or(
                "`inputs` must be a text; only DJL's image takes a list of texts, without a stream",
            )?;
        let mut input = settings.sampling()?;
        self.fill_in(&mut input, settings.take("do_sample")?, has_parameters);
        let room = reader.map_or(usize::MAX, Reader::window).min(TGI_TOKENS_DEFAULT) as u32;
        let limits = [settings.count("max_new_tokens")?, settings.count("max_tokens")?];
        let tokens_default = if self.is_tgi { room } else { DJL_TOKENS_DEFAULT };
        input.max_tokens = limits.into_iter().flatten().min().unwrap_or(tokens_default);
        input.min_tokens = settings.count("min_new_tokens")?.unwrap_or(input.min_tokens);
        input.truncate = settings.count("truncate")?;
        if let Some(name) = settings.take("adapter_id")? {
            input.adapter = Adapter::Named(name);
        }
        let shape = format::read(&mut settings, "grammar")?;
        input.grammar = shape.map(|shape| format::compile("grammar", &shape)).transpose()?;
        input.echo = settings.flag("decoder_input_details")?;
        if input.echo && framing.is_some() {
            return Err("`decoder_input_details` cannot be used with a stream".into());
        }
        let details = settings.take("details")?.unwrap_or(self.is_like_tgi && !self.is_tgi);
        let (has_details, top) = (details || input.echo, settings.count("top_n_tokens")?);
        input.logprobs = (has_details || framing.is_some()).then_some(top.unwrap_or_default());
        let reply = Generation {
            dialect: self,
            prompts: prompts.clone(),
            is_list,
            is_full: settings.take("return_full_text")?.unwrap_or(self.is_full),
            is_greedy: input.temperature == Some(0.0),
            has_details,
            held: None,
            sent: 0,
        };
        let inputs = settings.finish(&input, prompts.into_iter().map(Prompt::Text).collect(), 1)?;
        Ok(Order { inputs, framing, reply: Box::new(reply) })
    }

    /// The images have their own defaults, not the model's, and differ in when they sample.
    fn fill_in(self, input: &mut GenerateInput, do_sample: Option<bool>, has_parameters: bool) {
        let temperature = input.temperature;
        let top_k = *input.top_k.get_or_insert(u32::MAX);
        let top_p = *input.shaping.top_p.get_or_insert(1.0);
        input.shaping.repetition_penalty.get_or_insert(1.0);
        let samples = if self.is_tgi {
            let is_shaped =
                temperature.is_some_and(|it| it != 1.0) || top_k < u32::MAX || top_p < 1.0;
            is_shaped || do_sample.unwrap_or(!has_parameters)
        } else {
            do_sample.unwrap_or(temperature.is_some())
        };
        input.temperature = Some(if samples { temperature.unwrap_or(1.0) } else { 0.0 });
    }

    /// The image's status and body for a failure. 503 stays, so that a gateway tries another replica.
    fn error(self, Failure { status, message, .. }: &Failure) -> (StatusCode, Value) {
        let (status, kind) = match *status {
            StatusCode::BAD_REQUEST if self.is_tgi => {
                (StatusCode::UNPROCESSABLE_ENTITY, "validation")
            }
            StatusCode::BAD_REQUEST => (StatusCode::FAILED_DEPENDENCY, "validation"),
            StatusCode::SERVICE_UNAVAILABLE => (*status, "overloaded"),
            status => (status, "generation"),
        };
        match self.is_tgi {
            true => (status, json!({ "error": message, "error_type": kind })),
            false => (status, json!({ "error": message, "code": status.as_u16() })),
        }
    }

    pub(crate) fn refuse(self, failure: Failure) -> Response {
        let (status, body) = self.error(&failure);
        (status, failure.into_response().into_parts().0.headers, body.to_string()).into_response()
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Part, Scored, Written};

    use super::*;
    use crate::queue::Piece;

    fn order(image: &str, more: &str) -> Order {
        let variables = BTreeMap::from([("COHORT_REQUEST_FORMAT".into(), image.into())]);
        let dialect = Dialect::of(&variables).expect("known").expect("named");
        let settings = Settings::read("the body", &format!(r#"{{"inputs": "a"{more}}}"#));
        dialect.read(settings.expect("JSON"), None).expect(more)
    }

    #[test]
    fn each_image_samples_when_it_does_on_sagemaker() {
        for (parameters, tgi, djl) in [
            ("null", 1.0, 0.0),
            ("{}", 0.0, 0.0),
            (r#"{"do_sample": true}"#, 1.0, 1.0),
            (r#"{"temperature": 1}"#, 0.0, 1.0),
            (r#"{"top_k": 5}"#, 1.0, 0.0),
            (r#"{"temperature": 0.5, "do_sample": false}"#, 0.5, 0.0),
        ] {
            let more = format!(r#", "parameters": {parameters}"#);
            let found = ["tgi", "djl"].map(|image| order(image, &more).inputs[0].temperature);
            assert_eq!(found, [Some(tgi), Some(djl)], "{parameters}");
        }
    }

    #[test]
    fn only_tgi_repeats_the_prompt_and_keeps_the_stop_sequence() {
        let (text, finish_reason, stop) = ("b".into(), "stop".into(), Some("!".into()));
        let written = Written { text, finish_reason, stop, tokens: 2, ..Written::default() };
        let whole = |image| order(image, "").reply.whole(vec![written.clone()]);
        assert_eq!(whole("tgi"), json!([{"generated_text": "ab!"}]));
        assert_eq!(whole("djl"), json!({"generated_text": "b"}));

        let stream = r#", "stream": true, "parameters": {"details": true}"#;
        let (mut tgi, djl) = (order("tgi", stream), order("djl", stream));
        assert_eq!([tgi.framing, djl.framing], [Some(Framing::Events), Some(Framing::Lines)]);
        let token = |text: &str| {
            let part =
                Part { text: text.into(), logprobs: vec![Scored::default()], ..Part::default() };
            Piece::Part { at: 0, part }
        };
        let pieces = [token("b"), token(""), Piece::End { at: 0, written }];
        let events: Vec<Value> = pieces.into_iter().flat_map(|it| tgi.reply.parts(it)).collect();
        let shown = |it: &Value| json!([it["index"], it["token"]["text"], it["generated_text"]]);
        assert_eq!(
            Value::from_iter(events.iter().map(shown)),
            json!([[1, "b", null], [2, "!", "ab!"]])
        );
        assert_eq!(events[1]["details"]["finish_reason"], "stop_sequence");
    }
}
