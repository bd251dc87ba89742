//! `cluster chat`: a conversation with a language model, as a client of OpenAI's route.

use std::io::{BufRead, IsTerminal, Read};
use std::net::Ipv4Addr;

use api::Name;
use api::terminal::plain;
use clap::Args;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::model;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use serve::{Server, ServerOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::parts::{self, Screen};
use super::{INPUT_BYTES_MAX, endpoint_url, load, locate, post, successful};
use crate::args::Global;
use crate::context::{connect, load_config};
use crate::error::{Context, Result};
use crate::signals::EXIT_INTERRUPTED;
use crate::{http, output};

/// What a user types to forget the conversation.
const NEW: &str = "/new";

/// `cluster chat`.
#[derive(Debug, Args)]
pub struct Chat {
    /// An endpoint or its URL. Or a model to run in this process: a registered one, a folder, or hf://ORG/NAME.
    pub model: String,
    /// Instructions for the model, before the first message.
    #[arg(long, value_name = "TEXT")]
    pub system: Option<String>,
    /// The LoRA adapter that answers, or `base` for none [default: the model's default].
    #[arg(long, value_name = "NAME")]
    pub adapter: Option<String>,
    /// Largest number of tokens in an answer.
    #[arg(long)]
    pub max_tokens: Option<u32>,
    /// Sampling temperature. 0 always picks the most likely token [default: the model's own].
    #[arg(long)]
    pub temperature: Option<f32>,
    /// Random seed. The same seed gives the same answers [default: another one each time].
    #[arg(long)]
    pub seed: Option<u64>,
}

/// Each line of standard input is a message.
pub async fn chat(global: &Global, args: &Chat) -> Result<()> {
    let peer = Peer::find(global, &args.model).await?;
    let mut interrupts = signal(SignalKind::interrupt()).or_internal("cannot listen for Ctrl-C")?;
    let is_typed = std::io::stdin().is_terminal();
    if is_typed {
        eprintln!(
            "Ctrl-C stops an answer, {NEW} starts a new conversation, and Ctrl-D ends the chat."
        );
    }
    let system = args.system.iter().map(|text| json!({ "role": "system", "content": text }));
    let (mut messages, mut lines): (Vec<_>, _) = (system.clone().collect(), lines());
    loop {
        if is_typed {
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
            NEW => {
                messages = system.clone().collect();
                continue;
            }
            text => messages.push(json!({ "role": "user", "content": text })),
        }
        let mut answer = Answer::default();
        // Without its connection, the server stops computing.
        let ended = tokio::select! {
            ended = peer.ask(args, &messages, &mut answer) => ended,
            _ = interrupts.recv() => Ok(None),
        };
        answer.screen = Screen::default();
        match &ended {
            Ok(reason) if global.json => output::json(&json!({
                "text": answer.text,
                "finish_reason": reason.as_deref().unwrap_or("interrupted"),
                "prompt_tokens": answer.usage["prompt_tokens"],
                "tokens": answer.usage["completion_tokens"],
            })),
            Ok(Some(reason)) if reason == "length" => {
                eprintln!(
                    "warning: the answer was cut off by --max-tokens or by the model's context"
                );
            }
            Err(error) if is_typed => eprintln!("error: {error}"),
            _ => {}
        }
        if !is_typed && ended?.is_none() {
            std::process::exit(EXIT_INTERRUPTED);
        }
        // Templates expect that the roles alternate.
        match answer.text.is_empty() {
            true => drop(messages.pop()),
            false => messages.push(json!({ "role": "assistant", "content": answer.text })),
        }
    }
    if is_typed {
        eprintln!("");
    }
    Ok(())
}

/// The lines of standard input. A thread of its own reads them, because a read cannot be cancelled.
fn lines() -> mpsc::Receiver<Result<String>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        for number in 1.. {
            let (mut line, tried) =
                (String::new(), format!("cannot read line {number} of the input"));
            let line = match std::io::stdin().lock().take(INPUT_BYTES_MAX).read_line(&mut line) {
                Ok(0) => break,
                Ok(bytes) if bytes as u64 == INPUT_BYTES_MAX => {
                    Err(format!("it is longer than {}", output::bytes(INPUT_BYTES_MAX)))
                        .or_usage(tried)
                }
                read => read.map(|_| line).or_usage(tried),
            };
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    receiver
}

/// The newest version of the model that has an endpoint's name, unless the endpoint serves it.
async fn not_deployed(global: &Global, name: &str) -> Option<String> {
    let name = name.parse::<Name>().ok()?;
    let client = connect(global).await.ok()?;
    let endpoint = client.record::<Endpoint>(name.as_str()).await.ok()?;
    let newest = model::id(client.models(Some(&name)).await.ok()?.last()?).to_string();
    let is_served = endpoint.status.variants.iter().any(|it| it.spec.model.to_string() == newest);
    (!is_served).then_some(newest)
}

/// What has arrived of an answer.
#[derive(Default)]
struct Answer {
    text: String,
    usage: Value,
    screen: Screen,
}

/// The server that answers.
struct Peer<'a> {
    global: &'a Global,
    /// As the user has named it.
    name: &'a str,
    /// Ends with `/v1`.
    url: String,
    is_in_this_process: bool,
}

impl<'a> Peer<'a> {
    async fn find(global: &'a Global, name: &'a str) -> Result<Self> {
        if let Some(url) = endpoint_url(global, name).await? {
            if let Some(newest) = not_deployed(global, name).await {
                eprintln!(
                    "note: the endpoint `{name}` answers, and it does not serve the newest version: \
                     `cluster chat {newest}` talks to that"
                );
            }
            let url =
                format!("{}/v1", url.trim_end_matches("/invocations").trim_end_matches("/v1"));
            return Ok(Self { global, name, url, is_in_this_process: false });
        }
        let listen = (Ipv4Addr::LOCALHOST, 0).into();
        let options = ServerOptions { listen, section: load_config(global)?.serve };
        let (model, never) = (locate(global, name).await?, CancellationToken::new());
        let module = model.fact.program.as_ref().and_then(|it| it.module());
        let address = if module == Some(python::hub::ENGINE) {
            let (server, files) = super::local::start(&model, options, false, false).await?;
            let address = server.address();
            tokio::spawn(async move { (server.run(never).await, files) });
            address
        } else {
            let server = Server::bind(options, load(&model, false).await?).await?;
            let address = server.address();
            tokio::spawn(server.run(never));
            address
        };
        let url = format!("http://{address}/v1");
        Ok(Self { global, name, url, is_in_this_process: true })
    }

    fn post(&self) -> Result<RequestBuilder> {
        let url = format!("{}/chat/completions", self.url);
        match self.is_in_this_process {
            true => {
                let client = reqwest::Client::builder().no_proxy().build();
                Ok(client.or_internal("cannot make requests")?.post(url))
            }
            false => post(self.global, self.name, &url),
        }
    }

    /// Prints the answer as it arrives, and returns why it has ended.
    async fn ask(
        &self,
        args: &Chat,
        messages: &[Value],
        answer: &mut Answer,
    ) -> Result<Option<String>> {
        let mut body = json!({
            "model": args.adapter.as_deref().unwrap_or("default"), "messages": messages,
            "max_tokens": args.max_tokens, "temperature": args.temperature, "seed": args.seed,
            "stream": true, "stream_options": { "include_usage": true },
        });
        // As `model`, a misspelt name would mean the default.
        if let Some(adapter) = args.adapter.as_deref().filter(|name| *name != "default") {
            body["adapter"] = adapter.into();
        }
        let sent = self.post()?.json(&body).send().await;
        let response = sent.map_err(|error| http::no_answer(&self.url, &error))?;
        let response = successful(&format!("`{}`", self.name), response).await?;
        let mut reason = None;
        parts::each_line(response, |line| {
            let (_, event) = parts::event(line)?;
            let choice = &event["choices"][0];
            let part = |key: &str| choice["delta"][key].as_str().unwrap_or_default();
            answer.text += part("content");
            if !self.global.json {
                // A part that ends within an escape sequence loses its start, so the rest is harmless text.
                eprint!("{}", plain(part("reasoning_content")));
                answer.screen.show(plain(part("content")).as_bytes());
            }
            if event["usage"].is_object() {
                answer.usage = event["usage"].clone();
            }
            reason = reason.take().or(choice["finish_reason"].as_str().map(str::to_owned));
            Ok(())
        })
        .await?;
        reason.map(Some).ok_or_else(parts::broken)
    }
}
