//! A model with several containers: in series, or each called by its name.

mod handover;

use api::exec::{ExecPlan, ModelPlans};
use api::spec::model::{Chain, Member, TARGET_CONTAINER};
use api::spec::serving::TARGET_MODEL;
use axum::body::to_bytes;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::future::{BoxFuture, join_all, try_join_all};
use gateway::{CONTAINER_HEADER, Fault, HeldBody, Intake, PROBE_HEADER, refuse};
use learners::Remarks;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use self::handover::Handover;
use crate::container::{ATTRIBUTES, Around, Container, Payload, Preferences, length_of};
use crate::error::ServeError;
use crate::remarks::{self, remarks_of};

/// An answer of this size goes to the next container piece by piece, if its length is known.
const STREAMED_BYTES_MIN: u64 = 8 << 20;

/// The containers of a model, when all are ready.
pub(crate) struct Containers {
    all: Vec<Named>,
    is_direct: bool,
    /// Longest answer that is held for the next container.
    held_max: usize,
}

struct Named {
    name: String,
    container: Box<dyn Container>,
    has_models: bool,
    /// How it answers the next container of a series.
    handover: Handover,
}

impl Containers {
    /// Starts all at once. `exec`: for each, what `cluster exec` reads, or null for a built-in model.
    pub(crate) async fn start(
        chain: &Chain,
        exec: ModelPlans,
        around: &Around,
    ) -> Result<Self, ServeError> {
        let mut gpu = around.gpu;
        let started = chain.containers.iter().enumerate().map(|(index, member)| {
            let exec = exec.container(index).cloned().map(Box::new);
            // A GPU has one stream, so only one model can compute on it.
            let gpu = gpu.take_if(|_| exec.is_none());
            Named::start(member, exec, Around { gpu, ..around.clone() })
        });
        let mut all = try_join_all(started).await?;
        if !chain.is_direct && all.len() > 1 {
            let layouts = join_all(all.iter().map(|one| one.container.layout())).await;
            for (at, pair) in layouts.windows(2).enumerate() {
                let [Some(own), Some(next)] = pair else { continue };
                let both = format!("`{}` and `{}`", all[at].name, all[at + 1].name);
                all[at].handover = Handover::between(own, next).map_err(|why| {
                    ServeError::Handler(format!("its containers {both} do not fit together: {why}"))
                })?;
            }
        }
        let held_max = usize::try_from(around.section.queue_bytes.0).unwrap_or(usize::MAX);
        Ok(Self { all, is_direct: chain.is_direct, held_max })
    }

    async fn directly(&self, head: Parts, body: Payload) -> Response {
        let target = head.headers.get(TARGET_CONTAINER);
        let found = match (target, &self.all[..]) {
            (None, [only]) => Some(only),
            _ => self.all.iter().find(|one| target.is_some_and(|target| *target == one.name)),
        };
        if let Some(found) = found {
            // Otherwise another model than the chosen one would answer.
            if !found.has_models && head.headers.contains_key(TARGET_MODEL) {
                let text =
                    format!("container `{}` has one model: leave out TargetModel", found.name);
                return Fault::Invalid.refuse(StatusCode::BAD_REQUEST, &text);
            }
            return found.answer(head, body).await;
        }
        let names: Vec<&str> = self.all.iter().map(|one| one.name.as_str()).collect();
        let found = target.map_or("none".into(), |target| {
            format!("`{:.80}`", String::from_utf8_lossy(target.as_bytes()))
        });
        let text = format!(
            "the request must name a container (TargetContainerHostname, or --container): found {found}, expected one of {}",
            names.join(", ")
        );
        Fault::Invalid.refuse(StatusCode::BAD_REQUEST, &text)
    }

    /// Only the last container gets the caller's `Accept`. The others answer in their own format, as in SageMaker, but
    /// a flow names its columns for a model that knows names.
    async fn in_series(&self, mut head: Parts, mut body: Payload) -> Response {
        // A monitor asks for what the last container would get.
        let wants_features = head.headers.get(PROBE_HEADER).is_some_and(|it| it == "features");
        let asked = &self.all[..self.all.len() - usize::from(wants_features && self.all.len() > 1)];
        let Some((last, others)) = asked.split_last() else { return Response::default() };
        // The share of the request stands for the answers between the containers, too.
        let _share = match &mut body {
            Payload::Held(held) => held.share.split(held.share.num_permits()),
            Payload::Streamed(..) => None,
        };
        let mut remarked = Remarks::default();
        for one in others {
            let mut own = head.clone();
            own.headers.insert(header::ACCEPT, HeaderValue::from_static(one.handover.accept));
            own.headers.remove(header::ACCEPT_ENCODING);
            let answer = one.answer(own, body).await;
            if !answer.status().is_success() {
                return answer;
            }
            let (said, content) = answer.into_parts();
            remarked.add(remarks_of(&said.headers));
            let notes = one.handover.note.iter().cloned().collect();
            remarked.add(Remarks { notes, ..Remarks::default() });
            head.headers.remove(header::CONTENT_TYPE);
            for name in [header::CONTENT_TYPE, ATTRIBUTES] {
                if let Some(value) = said.headers.get(&name) {
                    head.headers.insert(name, value.clone());
                }
            }
            body = match length_of(&said.headers) {
                Some(bytes @ STREAMED_BYTES_MIN..) => Payload::Streamed(content, bytes),
                _ => match to_bytes(content, self.held_max).await {
                    Ok(bytes) => {
                        Payload::Held(HeldBody { bytes: bytes.into(), share: Intake::no_share() })
                    }
                    Err(error) => {
                        let text = format!(
                            "its answer is incomplete, or larger than serve.queue_bytes: {error}"
                        );
                        return one.signed(refuse(StatusCode::BAD_GATEWAY, &text));
                    }
                },
            };
        }
        let mut answer = last.answer(head, body).await;
        remarked.add(remarks_of(answer.headers()));
        remarks::write(&remarked, answer.headers_mut());
        answer
    }
}

impl Named {
    async fn start(
        member: &Member,
        exec: Option<Box<ExecPlan>>,
        around: Around,
    ) -> Result<Self, ServeError> {
        let name = member.name.clone();
        if let Some(note) = exec.as_ref().and_then(|exec| exec.note.as_deref()) {
            eprintln!("[{name}] cluster: {note}");
        }
        let blame =
            move |error| ServeError::Container { name: name.clone(), error: Box::new(error) };
        let (failed, mut ended) = mpsc::channel(1);
        let exec = exec.map(ModelPlans::Single);
        let own = Around { failed, ..around.clone() };
        let container = tokio::select! {
            biased;
            started = crate::start::start(&member.fact, exec, &own) => started.map_err(&blame)?,
            Some(error) = ended.recv() => return Err(blame(error)),
        };
        tokio::spawn(async move {
            if let Some(error) = ended.recv().await {
                let _ = around.failed.send(blame(error)).await;
            }
        });
        let (has_models, handover) = (member.fact.many.is_some(), Handover::default());
        Ok(Self { name: member.name.clone(), container, has_models, handover })
    }

    async fn answer(&self, head: Parts, body: Payload) -> Response {
        self.signed(self.container.answer(head, body).await)
    }

    /// Adds its name to an answer.
    fn signed(&self, mut answer: Response) -> Response {
        if let Ok(name) = HeaderValue::from_str(&self.name) {
            answer.headers_mut().insert(CONTAINER_HEADER, name);
        }
        answer
    }
}

impl Container for Containers {
    fn answer(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        match self.is_direct {
            true => Box::pin(self.directly(head, body)),
            false => Box::pin(self.in_series(head, body)),
        }
    }

    /// The lowest limit of each kind.
    fn preferences(&self) -> BoxFuture<'_, Preferences> {
        Box::pin(async {
            let all = join_all(self.all.iter().map(|one| one.container.preferences())).await;
            // A payload of 0 has no limit.
            let payloads = all.iter().filter_map(|one| one.payload);
            Preferences {
                concurrency: all.iter().filter_map(|one| one.concurrency).min(),
                records: all.iter().filter_map(|one| one.records).min(),
                records_max: all.iter().filter_map(|one| one.records_max).min(),
                payload: payloads.min_by_key(|bytes| (*bytes == 0, *bytes)),
                reads_header: all.first().is_some_and(|one| one.reads_header),
                reads_tables: all.last().is_some_and(|one| one.reads_tables),
            }
        })
    }

    /// The first container reads the request, and the last one answers.
    fn layout(&self) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async {
            let first = self.all.first().filter(|_| !self.is_direct || self.all.len() == 1)?;
            let mut layout = first.container.layout().await?;
            if let [_, .., last] = &self.all[..] {
                let answers = last.container.layout().await.map(|it| it["answers"].clone());
                let answers = answers.unwrap_or_else(|| json!({ "kind": "other" }));
                layout.as_object_mut()?.insert("answers".into(), answers);
                layout.as_object_mut()?.remove("outputs");
                layout.as_object_mut()?.insert("has_features".into(), true.into());
            }
            Some(layout)
        })
    }

    fn depth(&self) -> usize {
        self.all.iter().map(|one| one.container.depth()).sum()
    }
}
