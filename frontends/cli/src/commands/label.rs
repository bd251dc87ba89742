//! `cluster label` runs a labeling job, in which people label text, images or videos, optionally
//! helped by a model.

use api::protocol::command::Expected;
use api::records::{KIND_WORKLOAD, Phase, Record, Reference};
use api::resources::TaskResources;
use api::units::{ByteSize, Span};
use api::{ExitClass, Name};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::labeling::{
    ACCURACY, KIND_LABELING, Labeling, LabelingSpec, TaskType,
};
use serde_json::json;

use super::run::tag;
use super::table::one_of;
use super::transform::address;
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::{follow, http, output};

type Job = RecordOf<Labeling>;

const TASKS: &[&str] =
    &["text-classes", "text-spans", "image-classes", "image-boxes", "video-classes"];

/// Arguments of `cluster label`.
#[derive(Debug, Args)]
pub struct Label {
    /// A folder, a manifest, or a .txt file with one item per line, as a path or as
    /// s3://bucket/key.
    #[arg(required_unless_present = "link", requires_all = ["task", "output"])]
    data: Option<String>,
    /// The kind of labeling task.
    #[arg(long, value_parser = one_of::<TaskType>(TASKS))]
    task: Option<TaskType>,
    /// The class names, separated by commas.
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    classes: Vec<String>,
    /// The name of one class, which may contain commas. Repeat it instead of using --classes.
    #[arg(long, value_name = "NAME", conflicts_with = "classes")]
    class: Vec<String>,
    /// The folder to write NAME/manifests/output/output.manifest to.
    #[arg(long, value_name = "URI")]
    output: Option<String>,
    /// The name of the job [default: `labels` and a random number].
    #[arg(long)]
    name: Option<Name>,
    /// The key of the label in the output. Items that have it already are not labelled again [default: the name of the job].
    #[arg(long, value_name = "KEY")]
    attribute: Option<String>,
    /// Plain text that people see above each item.
    #[arg(long, value_name = "TEXT")]
    instructions: Option<String>,
    /// Number of people who label each item.
    #[arg(long, value_name = "N", default_value_t = 1)]
    people: u32,
    /// Train a model on the labels so far, and let it label the items that it is confident about.
    #[arg(long)]
    active: bool,
    /// The share of the model's labels that must be right [default: 0.95].
    #[arg(long, value_name = "SHARE", requires = "active")]
    accuracy: Option<f64>,
    /// Stop once people have labelled this many items.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_items: Option<u64>,
    /// CPUs for the editor and the model.
    #[arg(long)]
    cpus: Option<f64>,
    /// Memory for the editor and the model, such as 2GiB.
    #[arg(long)]
    memory: Option<ByteSize>,
    /// Give the job a tag.
    #[arg(long, value_name = "KEY=VALUE")]
    tag: Vec<String>,
    /// Print the job's name and return at once.
    #[arg(long, short)]
    detach: bool,
    /// Instead of starting a job, print a link that gives access to this job's editor and nothing
    /// else.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["data", "task", "output"])]
    link: Option<String>,
    /// The person who labels with the link [default: $USER].
    #[arg(long, value_name = "NAME")]
    person: Option<String>,
    /// How long the link works.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    valid: Span,
}

impl Label {
    fn spec(&self, name: &Name) -> Result<LabelingSpec> {
        let classes = self.classes.iter().chain(&self.class);
        let spec = LabelingSpec {
            task: self.task.unwrap_or_default(),
            data: address("data", self.data.as_deref().unwrap_or_default())?,
            output: address("output", self.output.as_deref().unwrap_or_default())?,
            classes: classes.map(|name| name.trim().to_owned()).collect(),
            attribute: self.attribute.clone().unwrap_or_else(|| name.to_string()),
            instructions: self.instructions.clone().unwrap_or_default(),
            people: self.people,
            accuracy: self.active.then(|| self.accuracy.unwrap_or(ACCURACY)),
            human_max: self.max_items,
            resources: TaskResources { cpus: self.cpus, memory: self.memory, gpus: 0 },
            ..LabelingSpec::default()
        };
        spec.check().map_err(CliError::usage)?;
        Ok(spec)
    }

    /// Returns the labeler's name, and their link to the editor of the job `name`.
    async fn link_to(
        &self,
        name: &str,
        access: &Access,
        client: &ClusterClient,
    ) -> Result<(String, String)> {
        let missing = format!("{}: see http.listen in cluster.toml", http::NO_HTTP);
        let url = http::url(access, client).await?.ok_or(CliError::usage(missing))?;

        let person = self.person.clone().or_else(|| std::env::var("USER").ok());
        let person = person.filter(|it| !it.trim().is_empty());
        let person = person.ok_or(CliError::usage("say who labels, with --person NAME"))?;

        let valid_ms = u64::try_from(self.valid.0.as_millis()).unwrap_or(u64::MAX);
        let until_ms = api::now_ms().saturating_add(valid_ms);
        let guest = api::caller::Caller { user: person.clone(), ..client.caller().clone() };
        let path = store::app_link(&access.token()?, name, &guest, until_ms);
        output::keep_private();
        Ok((person, format!("{url}{path}")))
    }
}

/// Runs `cluster label`.
pub async fn label(global: &Global, args: &Label) -> Result<()> {
    let name = args.name.clone().map_or_else(|| super::named::after("labels", "labels"), Ok)?;
    let spec = args.link.is_none().then(|| args.spec(&name)).transpose()?;
    let (access, _, client) = Access::connected(global).await?;
    let Some(spec) = spec else {
        let job = client.record::<Labeling>(args.link.as_deref().unwrap_or_default()).await?;
        let (person, link) = args.link_to(&job.id, &access, &client).await?;
        output::result(global, &json!({ "name": job.id, "person": person, "link": link }), &link);
        return Ok(());
    };

    let tags = args.tag.iter().map(|text| tag(text)).collect::<Result<_>>()?;
    let job = client.apply::<Labeling>(name, &spec, tags, Expected::Absent).await?;
    let name = &job.id;
    if args.detach {
        let text = format!(
            "started labeling job `{name}`; `cluster label --link {name}` prints a link to its editor"
        );
        output::result(global, &job, &text);
        return Ok(());
    }

    let invite = async {
        let is_open = |job: &Job| job.status.has_editor && job.status.phase == Phase::Running;
        let opened = client.wait_until(KIND_LABELING, name, is_open).await;
        if matches!(opened, Ok(Some(_))) && !global.json {
            match args.link_to(name, &access, &client).await {
                Ok((person, link)) => eprintln!(
                    "\nopen this link to label as `{person}`; `cluster label --link {name} --person NAME` makes one \
                     for another person:\n{link}"
                ),
                Err(error) => eprintln!("warning: there is no link to the editor: {error}"),
            }
        }
        std::future::pending::<Result<()>>().await
    };

    tokio::select! {
        result = watch(global, &client, name) => result,
        result = invite => result,
    }
}

/// Shows a job's progress and result. Ctrl-C stops watching, but the job keeps running.
pub async fn watch(global: &Global, client: &ClusterClient, name: &str) -> Result<()> {
    let ended =
        follow::or_leave(client, KIND_LABELING, name, global.json, "shows its progress").await?;
    let job: Job = ended.record().map_err(|error| CliError::internal(error.to_string()))?;
    let hint = format!("`cluster resume {name}` continues with the answers so far");
    follow::outcome_of(&ended).map_err(|error| error.with_hint(hint))?;

    let (reason, to) = (&job.status.reason, job.spec.manifest(&job.name));
    let to = output::cell(to.strip_prefix("file://").unwrap_or(&to));
    output::result(global, &job, &format!("labeling job `{name}` {reason}: {to}"));
    Ok(())
}

/// Returns the labeling job with this name, unless a newer job or command has taken the name.
pub async fn find(client: &ClusterClient, name: &str) -> Result<Option<Job>> {
    let job = match client.record::<Labeling>(name).await {
        Err(ClientError::NotFound(_) | ClientError::Invalid(_)) => return Ok(None),
        found => found?,
    };

    let newest = super::named::if_any(client.workload(KIND_WORKLOAD, name).await)?;
    let is_own = |parent: Reference| parent.kind == KIND_LABELING;
    Ok(newest.is_none_or(|it| it.parent.is_some_and(is_own)).then_some(job))
}

/// Continues a job that has failed or was stopped.
pub async fn resume(
    global: &Global,
    client: &ClusterClient,
    job: Job,
    follows: bool,
) -> Result<()> {
    let Record { id, name, spec, status, .. } = job;
    if !matches!(status.phase, Phase::Stopped | Phase::Failed) {
        let text = format!("labeling job `{id}` has nothing to continue ({})", status.phase);
        return Err(CliError::new(ExitClass::Conflict, text));
    }

    // If the job ended between two of its commands, applying its spec again is enough to resume it.
    let now = client.apply::<Labeling>(name, &spec, Default::default(), Expected::Any).await?;
    if let Some(command) = now.status.command.filter(|_| now.status.ended_ms.is_some()) {
        client.resume(format!("@{command}"), None).await?;
        let is_open = move |now: &Job| now.status.ended_ms != status.ended_ms;
        client.wait_until(KIND_LABELING, &id, is_open).await?;
    }

    if follows {
        return watch(global, client, &id).await;
    }
    let text = format!("labeling job `{id}` continues; `cluster follow {id}` shows its progress");
    output::result(global, &json!({ "job": id, "state": "queued" }), &text);
    Ok(())
}
