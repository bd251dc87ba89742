//! Serves a multi-container model: either a serial pipeline, or containers invoked directly by
//! name.

mod handover;

use api::exec::{ExecPlan, ModelPlans};
use api::spec::model::{ChainContainer, ContainerChain, TARGET_CONTAINER_HEADER};
use api::spec::serving::TARGET_MODEL_HEADER;
use axum::body::to_bytes;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::future::{BoxFuture, join_all, try_join_all};
use gateway::{BodyReader, BufferedBody, CONTAINER_HEADER, PROBE_HEADER, RejectionKind, reject};
use learners::ParseNotes;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use self::handover::HandoverFormat;
use crate::container::{
    BatchPreferences, CUSTOM_ATTRIBUTES_HEADER, Container, Payload, ReplicaContext, content_length,
};
use crate::error::ServeError;
use crate::remarks::{self, parse_remarks};

/// Responses of at least this size are streamed to the next container, if their length is known.
const MIN_STREAMED_BYTES: u64 = 8 << 20;

/// A model's containers, all ready for requests.
pub(crate) struct RunningContainerChain {
    members: Vec<ChainMember>,
    is_direct: bool,
    /// The largest response that is buffered for the next container.
    max_buffered_bytes: usize,
}

struct ChainMember {
    name: String,
    container: Box<dyn Container>,
    is_multi_model: bool,
    /// The format in which this container's output goes to the next one.
    handover: HandoverFormat,
}

impl RunningContainerChain {
    /// Starts all containers concurrently. `exec` holds the plan for launching each container's
    /// process. Built-in models run in this process and have no plan.
    pub(crate) async fn start(
        chain: &ContainerChain,
        exec: ModelPlans,
        context: &ReplicaContext,
    ) -> Result<Self, ServeError> {
        let mut gpu = context.gpu;
        let startups = chain.containers.iter().enumerate().map(|(index, member)| {
            let exec = exec.container(index).cloned().map(Box::new);
            // Give the GPU to the first built-in model only. It has a single CUDA stream, which
            // models cannot share.
            let gpu = gpu.take_if(|_| exec.is_none());
            ChainMember::start(member, exec, ReplicaContext { gpu, ..context.clone() })
        });
        let mut members = try_join_all(startups).await?;

        if !chain.is_direct && members.len() > 1 {
            let layouts = join_all(members.iter().map(|member| member.container.layout())).await;
            for (index, pair) in layouts.windows(2).enumerate() {
                let [Some(current), Some(next)] = pair else { continue };
                let pair_names =
                    format!("`{}` and `{}`", members[index].name, members[index + 1].name);
                members[index].handover =
                    HandoverFormat::negotiate(current, next).map_err(|reason| {
                        ServeError::Handler(format!(
                            "its containers {pair_names} are incompatible: {reason}"
                        ))
                    })?;
            }
        }

        let max_buffered_bytes =
            usize::try_from(context.config.queue_bytes.0).unwrap_or(usize::MAX);
        Ok(Self { members, is_direct: chain.is_direct, max_buffered_bytes })
    }

    async fn invoke_direct(&self, head: Parts, body: Payload) -> Response {
        let target = head.headers.get(TARGET_CONTAINER_HEADER);
        let selected = match (target, &self.members[..]) {
            (None, [only]) => Some(only),
            _ => self
                .members
                .iter()
                .find(|member| target.is_some_and(|target| *target == member.name)),
        };

        if let Some(selected) = selected {
            // Otherwise a model other than the requested one would respond.
            if !selected.is_multi_model && head.headers.contains_key(TARGET_MODEL_HEADER) {
                let message = format!(
                    "container `{}` serves a single model: remove TargetModel",
                    selected.name
                );
                return RejectionKind::Invalid.reject(StatusCode::BAD_REQUEST, &message);
            }
            return selected.invoke(head, body).await;
        }

        let names: Vec<&str> = self.members.iter().map(|member| member.name.as_str()).collect();
        let requested_name = target.map_or("none".into(), |target| {
            format!("`{:.80}`", String::from_utf8_lossy(target.as_bytes()))
        });
        let message = format!(
            "the request must specify a container (TargetContainerHostname, or --container): found {requested_name}, expected one of {}",
            names.join(", ")
        );
        RejectionKind::Invalid.reject(StatusCode::BAD_REQUEST, &message)
    }

    /// Runs the containers in order. Only the last container gets the client's `Accept` header. The
    /// others respond in their own format, as in SageMaker. The exception is a data preparation
    /// container, which adds column names if the next model can use them.
    async fn invoke_serial(&self, mut head: Parts, mut body: Payload) -> Response {
        // A monitor can request the input of the last container, which is then skipped.
        let wants_last_input = head.headers.get(PROBE_HEADER).is_some_and(|it| it == "features");
        let stages = &self.members
            [..self.members.len() - usize::from(wants_last_input && self.members.len() > 1)];
        let Some((last, earlier_stages)) = stages.split_last() else { return Response::default() };

        // The request's memory reservation also covers the intermediate responses.
        let _memory_permit = match &mut body {
            Payload::Buffered(buffered) => buffered.permit.split(buffered.permit.num_permits()),
            Payload::Streamed(..) => None,
        };

        let mut parse_notes = ParseNotes::default();
        for member in earlier_stages {
            let mut member_head = head.clone();
            member_head
                .headers
                .insert(header::ACCEPT, HeaderValue::from_static(member.handover.accept));
            member_head.headers.remove(header::ACCEPT_ENCODING);
            let response = member.invoke(member_head, body).await;
            if !response.status().is_success() {
                return response;
            }

            let (response_head, content) = response.into_parts();
            parse_notes.merge(parse_remarks(&response_head.headers));
            let notes = member.handover.note.iter().cloned().collect();
            parse_notes.merge(ParseNotes { notes, ..ParseNotes::default() });

            head.headers.remove(header::CONTENT_TYPE);
            for name in [header::CONTENT_TYPE, CUSTOM_ATTRIBUTES_HEADER] {
                if let Some(value) = response_head.headers.get(&name) {
                    head.headers.insert(name, value.clone());
                }
            }

            body = match content_length(&response_head.headers) {
                Some(bytes @ MIN_STREAMED_BYTES..) => Payload::Streamed(content, bytes),
                _ => match to_bytes(content, self.max_buffered_bytes).await {
                    Ok(bytes) => Payload::Buffered(BufferedBody {
                        bytes: bytes.into(),
                        permit: BodyReader::empty_permit(),
                    }),
                    Err(error) => {
                        let message = format!(
                            "its response is incomplete, or larger than serve.queue_bytes: {error}"
                        );
                        return member
                            .with_container_header(reject(StatusCode::BAD_GATEWAY, &message));
                    }
                },
            };
        }

        let mut response = last.invoke(head, body).await;
        parse_notes.merge(parse_remarks(response.headers()));
        remarks::write_headers(&parse_notes, response.headers_mut());
        response
    }
}

impl ChainMember {
    async fn start(
        member: &ChainContainer,
        exec: Option<Box<ExecPlan>>,
        context: ReplicaContext,
    ) -> Result<Self, ServeError> {
        let name = member.name.clone();
        if let Some(note) = exec.as_ref().and_then(|exec| exec.note.as_deref()) {
            eprintln!("[{name}] cluster: {note}");
        }

        let wrap_error =
            move |error| ServeError::Container { name: name.clone(), error: Box::new(error) };
        let (failure_sender, mut failure_receiver) = mpsc::channel(1);
        let exec = exec.map(ModelPlans::Single);
        let member_context = ReplicaContext { failure_sender, ..context.clone() };

        let container = tokio::select! {
            biased;
            result = crate::start::start_container(&member.artifact, exec, &member_context) => result.map_err(&wrap_error)?,
            Some(error) = failure_receiver.recv() => return Err(wrap_error(error)),
        };

        tokio::spawn(async move {
            if let Some(error) = failure_receiver.recv().await {
                let _ = context.failure_sender.send(wrap_error(error)).await;
            }
        });

        let is_multi_model = member.artifact.multi_model_uri.is_some();
        let handover = HandoverFormat::default();
        Ok(Self { name: member.name.clone(), container, is_multi_model, handover })
    }

    async fn invoke(&self, head: Parts, body: Payload) -> Response {
        self.with_container_header(self.container.invoke(head, body).await)
    }

    /// Adds the container's name to a response.
    fn with_container_header(&self, mut response: Response) -> Response {
        if let Ok(name) = HeaderValue::from_str(&self.name) {
            response.headers_mut().insert(CONTAINER_HEADER, name);
        }
        response
    }
}

impl Container for RunningContainerChain {
    fn invoke(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        match self.is_direct {
            true => Box::pin(self.invoke_direct(head, body)),
            false => Box::pin(self.invoke_serial(head, body)),
        }
    }

    /// Returns the lowest limit of each kind.
    fn batch_preferences(&self) -> BoxFuture<'_, BatchPreferences> {
        Box::pin(async {
            let member_preferences =
                join_all(self.members.iter().map(|member| member.container.batch_preferences()))
                    .await;
            // A payload limit of 0 means unlimited.
            let payload_limits =
                member_preferences.iter().filter_map(|member| member.max_payload_bytes);
            BatchPreferences {
                concurrency: member_preferences
                    .iter()
                    .filter_map(|member| member.concurrency)
                    .min(),
                default_records: member_preferences
                    .iter()
                    .filter_map(|member| member.default_records)
                    .min(),
                max_records: member_preferences
                    .iter()
                    .filter_map(|member| member.max_records)
                    .min(),
                max_payload_bytes: payload_limits.min_by_key(|bytes| (*bytes == 0, *bytes)),
                reads_header: member_preferences.first().is_some_and(|member| member.reads_header),
                reads_tables: member_preferences.last().is_some_and(|member| member.reads_tables),
            }
        })
    }

    /// Combines the first container's input layout with the last one's output description.
    fn layout(&self) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async {
            let first =
                self.members.first().filter(|_| !self.is_direct || self.members.len() == 1)?;
            let mut layout = first.container.layout().await?;

            if let [_, .., last] = &self.members[..] {
                let output_description =
                    last.container.layout().await.map(|it| it["answers"].clone());
                let output_description =
                    output_description.unwrap_or_else(|| json!({ "kind": "other" }));
                layout.as_object_mut()?.insert("answers".into(), output_description);
                layout.as_object_mut()?.remove("outputs");
                layout.as_object_mut()?.insert("has_features".into(), true.into());
            }
            Some(layout)
        })
    }

    fn queue_depth(&self) -> usize {
        self.members.iter().map(|member| member.container.queue_depth()).sum()
    }
}
