//! `cluster chat` holds a conversation with a language model, through the OpenAI-compatible chat
//! completions API.

use std::io::{BufRead, IsTerminal, Read};
use std::net::Ipv4Addr;

use api::Name;
use api::terminal::strip_escapes;
use clap::Args;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::model;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use serve::{ModelServer, ServerOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::streaming::{self, StreamPrinter};
use super::{
    MAX_INPUT_BYTES, endpoint_url, error_for_status, load_built_in_model, locate_model,
    post_request,
};
use crate::args::GlobalArgs;
use crate::context::{connect, load_config};
use crate::error::{ErrorContext, Result};
use crate::signals::EXIT_INTERRUPTED;
use crate::{http, output};

/// The input that clears the conversation history.
const NEW_CONVERSATION_COMMAND: &str = "/new";

/// Arguments of `cluster chat`.
#[derive(Debug, Args)]
pub struct ChatArgs {
    /// An endpoint or its URL. Or a model to run in this process: a registered one, a folder, or hf://ORG/NAME.
    pub model: String,
    /// The system prompt: instructions that the model gets before the first message.
    #[arg(long, value_name = "TEXT")]
    pub system: Option<String>,
    /// The LoRA adapter to use, or `base` for none [default: the model's default].
    #[arg(long, value_name = "NAME")]
    pub adapter: Option<String>,
    /// Maximum number of tokens in a response.
    #[arg(long)]
    pub max_tokens: Option<u32>,
    /// Sampling temperature. 0 always picks the most likely token [default: the model's own].
    #[arg(long)]
    pub temperature: Option<f32>,
    /// Random seed. The same seed gives the same responses [default: random].
    #[arg(long)]
    pub seed: Option<u64>,
}

/// Runs `cluster chat`, sending each line of standard input as a message.
pub async fn chat(global: &GlobalArgs, args: &ChatArgs) -> Result<()> {
    let chat_server = ChatServer::connect_or_start(global, &args.model).await?;
    let mut interrupts = signal(SignalKind::interrupt()).or_internal("cannot listen for Ctrl-C")?;
    let is_interactive = std::io::stdin().is_terminal();
    if is_interactive {
        eprintln!(
            "Ctrl-C stops a response, {NEW_CONVERSATION_COMMAND} starts a new conversation, and Ctrl-D ends the chat."
        );
    }

    let system_messages =
        args.system.iter().map(|text| json!({ "role": "system", "content": text }));
    let mut messages: Vec<_> = system_messages.clone().collect();
    let mut lines = spawn_line_reader();
    loop {
        if is_interactive {
            eprint!("\n> ");
        }
        let line = tokio::select! {
            line = lines.recv() => line.transpose()?,
            _ = interrupts.recv() => std::process::exit(EXIT_INTERRUPTED),
        };
        let Some(line) = line else { break };

        match line.trim_start_matches('\u{feff}').trim() {
            "" => continue,
            "/exit" | "/quit" | "/bye" => break,
            NEW_CONVERSATION_COMMAND => {
                messages = system_messages.clone().collect();
                continue;
            }
            text => messages.push(json!({ "role": "user", "content": text })),
        }

        let mut reply = PartialReply::default();
        // Ctrl-C drops the connection, which makes the server stop generating.
        let result = tokio::select! {
            result = chat_server.stream_reply(args, &messages, &mut reply) => result,
            _ = interrupts.recv() => Ok(None),
        };
        // Drop the printer, which ends the reply's output.
        reply.printer = StreamPrinter::default();

        match &result {
            Ok(finish_reason) if global.json => output::print_json(&json!({
                "text": reply.text,
                "finish_reason": finish_reason.as_deref().unwrap_or("interrupted"),
                "prompt_tokens": reply.usage["prompt_tokens"],
                "tokens": reply.usage["completion_tokens"],
            })),
            Ok(Some(finish_reason)) if finish_reason == "length" => {
                eprintln!(
                    "warning: the response was cut off by --max-tokens or by the model's context length"
                );
            }
            Err(error) if is_interactive => eprintln!("error: {error}"),
            _ => {}
        }

        // A result of `None` means that Ctrl-C interrupted the reply.
        if !is_interactive && result?.is_none() {
            std::process::exit(EXIT_INTERRUPTED);
        }

        // Chat templates require alternating roles, so drop a user message that got no reply.
        match reply.text.is_empty() {
            true => drop(messages.pop()),
            false => messages.push(json!({ "role": "assistant", "content": reply.text })),
        }
    }

    if is_interactive {
        eprintln!("");
    }
    Ok(())
}

/// Returns a channel with the lines of standard input. A separate thread reads them, because a read
/// cannot be cancelled.
fn spawn_line_reader() -> mpsc::Receiver<Result<String>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        for number in 1.. {
            let (mut line, error_context) =
                (String::new(), format!("cannot read line {number} of the input"));
            let line = match std::io::stdin().lock().take(MAX_INPUT_BYTES).read_line(&mut line) {
                Ok(0) => break,
                Ok(bytes) if bytes as u64 == MAX_INPUT_BYTES => {
                    Err(format!("it is longer than {}", output::format_bytes(MAX_INPUT_BYTES)))
                        .or_usage(error_context)
                }
                result => result.map(|_| line).or_usage(error_context),
            };
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    receiver
}

/// Returns the newest version of the model that shares the endpoint's name, unless the endpoint
/// already serves it.
async fn undeployed_newest_version(global: &GlobalArgs, name: &str) -> Option<String> {
    let name = name.parse::<Name>().ok()?;
    let client = connect(global).await.ok()?;
    let endpoint = client.record::<Endpoint>(name.as_str()).await.ok()?;
    let newest_version = model::id(client.models(Some(&name)).await.ok()?.last()?).to_string();
    let is_served =
        endpoint.status.variants.iter().any(|it| it.spec.model.to_string() == newest_version);
    (!is_served).then_some(newest_version)
}

/// The part of a reply that has been streamed so far.
#[derive(Default)]
struct PartialReply {
    text: String,
    usage: Value,
    printer: StreamPrinter,
}

/// The endpoint or local server that generates the replies.
struct ChatServer<'a> {
    global: &'a GlobalArgs,
    /// The model or endpoint as the user typed it.
    name: &'a str,
    /// The base URL, ending in `/v1`.
    url: String,
    is_local: bool,
}

impl<'a> ChatServer<'a> {
    async fn connect_or_start(global: &'a GlobalArgs, name: &'a str) -> Result<Self> {
        if let Some(url) = endpoint_url(global, name).await? {
            if let Some(newest_version) = undeployed_newest_version(global, name).await {
                eprintln!(
                    "note: the endpoint `{name}` is responding, but it does not serve the newest \
                     version: `cluster chat {newest_version}` uses that version"
                );
            }
            let url =
                format!("{}/v1", url.trim_end_matches("/invocations").trim_end_matches("/v1"));
            return Ok(Self { global, name, url, is_local: false });
        }

        let listen = (Ipv4Addr::LOCALHOST, 0).into();
        let options =
            ServerOptions { listen, config: load_config(global)?.serve, allows_other_users: false };
        let model = locate_model(global, name).await?;
        let never_cancelled = CancellationToken::new();
        let module = model.info.program.as_ref().and_then(|it| it.module());
        let address = if module == Some(python::hub::ENGINE_MODULE) {
            // The two flags correspond to `--gpu` and `--trust-code`.
            let (server, files) =
                super::local::start_program_server(&model, options, false, false).await?;
            let address = server.address();
            tokio::spawn(async move { (server.run(never_cancelled).await, files) });
            address
        } else {
            // `false` runs the model without a GPU.
            let server =
                ModelServer::bind(options, load_built_in_model(&model, false).await?).await?;
            let address = server.address();
            tokio::spawn(server.run(never_cancelled));
            address
        };

        let url = format!("http://{address}/v1");
        Ok(Self { global, name, url, is_local: true })
    }

    fn completion_request(&self) -> Result<RequestBuilder> {
        let url = format!("{}/chat/completions", self.url);
        match self.is_local {
            true => {
                let client = reqwest::Client::builder().no_proxy().build();
                Ok(client.or_internal("cannot create an HTTP client")?.post(url))
            }
            false => post_request(self.global, self.name, &url),
        }
    }

    /// Prints the reply as it arrives, and returns its finish reason.
    async fn stream_reply(
        &self,
        args: &ChatArgs,
        messages: &[Value],
        reply: &mut PartialReply,
    ) -> Result<Option<String>> {
        let mut body = json!({
            "model": args.adapter.as_deref().unwrap_or("default"), "messages": messages,
            "max_tokens": args.max_tokens, "temperature": args.temperature, "seed": args.seed,
            "stream": true, "stream_options": { "include_usage": true },
        });
        // Also set `adapter`, because a misspelt name in `model` would silently select the default.
        if let Some(adapter) = args.adapter.as_deref().filter(|name| *name != "default") {
            body["adapter"] = adapter.into();
        }

        let send_result = self.completion_request()?.json(&body).send().await;
        let response = send_result.map_err(|error| http::no_response_error(&self.url, &error))?;
        let response = error_for_status(&format!("`{}`", self.name), response).await?;

        let mut finish_reason = None;
        streaming::for_each_line(response, |line| {
            let (_, event) = streaming::parse_event(line)?;
            let choice = &event["choices"][0];
            let delta = |key: &str| choice["delta"][key].as_str().unwrap_or_default();
            reply.text += delta("content");
            if !self.global.json {
                // Stripping each chunk separately is safe. If an escape sequence spans two chunks,
                // its start is removed from the first, and the rest prints as harmless text.
                eprint!("{}", strip_escapes(delta("reasoning_content")));
                reply.printer.print(strip_escapes(delta("content")).as_bytes());
            }

            if event["usage"].is_object() {
                reply.usage = event["usage"].clone();
            }
            finish_reason =
                finish_reason.take().or(choice["finish_reason"].as_str().map(str::to_owned));
            Ok(())
        })
        .await?;
        finish_reason.map(Some).ok_or_else(streaming::interrupted_error)
    }
}
