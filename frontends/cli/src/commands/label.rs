//! `cluster label` runs a labeling job, in which people label text, images or videos, optionally
//! helped by a model.

use api::protocol::command::Precondition;
use api::records::{KIND_WORKLOAD, Phase, Record, RecordRef};
use api::resources::TaskResources;
use api::units::{ByteSize, TimeSpan};
use api::{ExitClass, Name};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::labeling::{
    DEFAULT_ACCURACY, KIND_LABELING, Labeling, LabelingSpec, LabelingTask,
};
use serde_json::json;

use super::run::parse_tag;
use super::table::enum_parser;
use super::transform::absolute_uri;
use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::{follow, http, output};

type LabelingJob = RecordOf<Labeling>;

const TASK_NAMES: &[&str] =
    &["text-classes", "text-spans", "image-classes", "image-boxes", "video-classes"];

/// Arguments of `cluster label`.
#[derive(Debug, Args)]
pub struct Label {
    /// A folder, a manifest, or a .txt file with one item per line, as a path or as
    /// s3://bucket/key.
    #[arg(required_unless_present = "link", requires_all = ["task", "output"])]
    data: Option<String>,
    /// The kind of labeling task.
    #[arg(long, value_parser = enum_parser::<LabelingTask>(TASK_NAMES))]
    task: Option<LabelingTask>,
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
    valid: TimeSpan,
}

impl Label {
    fn to_spec(&self, name: &Name) -> Result<LabelingSpec> {
        let classes = self.classes.iter().chain(&self.class);
        let spec = LabelingSpec {
            task: self.task.unwrap_or_default(),
            data: absolute_uri("data", self.data.as_deref().unwrap_or_default())?,
            output: absolute_uri("output", self.output.as_deref().unwrap_or_default())?,
            classes: classes.map(|name| name.trim().to_owned()).collect(),
            attribute: self.attribute.clone().unwrap_or_else(|| name.to_string()),
            instructions: self.instructions.clone().unwrap_or_default(),
            labelers_per_item: self.people,
            accuracy: self.active.then(|| self.accuracy.unwrap_or(DEFAULT_ACCURACY)),
            human_max: self.max_items,
            resources: TaskResources { cpus: self.cpus, memory: self.memory, gpus: 0 },
            ..LabelingSpec::default()
        };
        spec.validate().map_err(CliError::usage)?;
        Ok(spec)
    }

    /// Returns the labeler's name, and their link to the editor of the job `name`.
    async fn editor_link(
        &self,
        name: &str,
        access: &ClusterAccess,
        client: &ClusterClient,
    ) -> Result<(String, String)> {
        let no_http_error = format!("{}: see http.listen in cluster.toml", http::NO_HTTP_MESSAGE);
        let url = http::base_url(access, client).await?.ok_or(CliError::usage(no_http_error))?;

        let person = self.person.clone().or_else(|| std::env::var("USER").ok());
        let person = person.filter(|it| !it.trim().is_empty());
        let person = person.ok_or(CliError::usage("specify the labeler with --person NAME"))?;

        let valid_ms = u64::try_from(self.valid.0.as_millis()).unwrap_or(u64::MAX);
        let until_ms = api::now_ms().saturating_add(valid_ms);
        let guest = api::caller::Caller { user: person.clone(), ..client.caller().clone() };
        let path = store::app_link(&access.token()?, name, &guest, until_ms);
        output::make_stdout_private()?;
        Ok((person, format!("{url}{path}")))
    }
}

/// Runs `cluster label`.
pub async fn label(global: &GlobalArgs, args: &Label) -> Result<()> {
    let name = args
        .name
        .clone()
        .map_or_else(|| super::record_lookup::generate_name("labels", "labels"), Ok)?;
    let spec = args.link.is_none().then(|| args.to_spec(&name)).transpose()?;
    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    let Some(spec) = spec else {
        let job = client.record::<Labeling>(args.link.as_deref().unwrap_or_default()).await?;
        let (person, link) = args.editor_link(&job.id, &access, &client).await?;
        output::print_result(
            global,
            &json!({ "name": job.id, "person": person, "link": link }),
            &link,
        );
        return Ok(());
    };

    let tags = args.tag.iter().map(|text| parse_tag(text)).collect::<Result<_>>()?;
    let job = client.apply::<Labeling>(name, &spec, tags, Precondition::Absent).await?;
    let name = &job.id;
    if args.detach {
        let message = format!(
            "started labeling job `{name}`; `cluster label --link {name}` prints a link to its editor"
        );
        output::print_result(global, &job, &message);
        return Ok(());
    }

    let print_link_when_ready = async {
        let is_editor_ready = |job: &LabelingJob| {
            job.status.is_editor_submitted && job.status.phase == Phase::Running
        };
        let ready_job = client.wait_until(KIND_LABELING, name, is_editor_ready).await;
        if matches!(ready_job, Ok(Some(_))) && !global.json {
            match args.editor_link(name, &access, &client).await {
                Ok((person, link)) => eprintln!(
                    "\nopen this link to label as `{person}`; `cluster label --link {name} \
                     --person NAME` creates one for another person:\n{link}"
                ),
                Err(error) => eprintln!("warning: there is no link to the editor: {error}"),
            }
        }
        std::future::pending::<Result<()>>().await
    };

    tokio::select! {
        result = watch(global, &client, name) => result,
        result = print_link_when_ready => result,
    }
}

/// Shows a job's progress and result. Ctrl-C stops watching, but the job keeps running.
pub async fn watch(global: &GlobalArgs, client: &ClusterClient, name: &str) -> Result<()> {
    let final_entry =
        follow::follow_or_detach(client, KIND_LABELING, name, global.json, "shows its progress")
            .await?;
    let job: LabelingJob =
        final_entry.record().map_err(|error| CliError::internal(error.to_string()))?;
    let hint = format!("`cluster resume {name}` continues with the answers so far");
    follow::record_outcome(&final_entry).map_err(|error| error.with_hint(hint))?;

    let reason = &job.status.reason;
    let manifest_uri = job.spec.manifest_uri(&job.name);
    let manifest_uri =
        output::sanitize(manifest_uri.strip_prefix("file://").unwrap_or(&manifest_uri));
    output::print_result(global, &job, &format!("labeling job `{name}` {reason}: {manifest_uri}"));
    Ok(())
}

/// Returns the labeling job with this name, unless a newer job or command has taken the name.
pub async fn find_job(client: &ClusterClient, name: &str) -> Result<Option<LabelingJob>> {
    let job = match client.record::<Labeling>(name).await {
        Err(ClientError::NotFound(_) | ClientError::Invalid(_)) => return Ok(None),
        result => result?,
    };

    let newest_workload =
        super::record_lookup::none_unless_unavailable(client.workload(KIND_WORKLOAD, name).await)?;
    let is_labeling_parent = |parent: RecordRef| parent.kind == KIND_LABELING;
    Ok(newest_workload.is_none_or(|it| it.parent.is_some_and(is_labeling_parent)).then_some(job))
}

/// Continues a job that has failed or was stopped.
pub async fn resume(
    global: &GlobalArgs,
    client: &ClusterClient,
    job: LabelingJob,
    should_follow: bool,
) -> Result<()> {
    let Record { id, name, spec, status, .. } = job;
    if !matches!(status.phase, Phase::Stopped | Phase::Failed) {
        let message = format!("labeling job `{id}` has nothing to resume ({})", status.phase);
        return Err(CliError::new(ExitClass::Conflict, message));
    }

    // A labeling job runs a sequence of commands. If it ended between two of them, applying its
    // spec again resumes it. Otherwise the interrupted command must be resumed too.
    let current =
        client.apply::<Labeling>(name, &spec, Default::default(), Precondition::Any).await?;
    if let Some(command) = current.status.command.filter(|_| current.status.ended_ms.is_some()) {
        client.resume(format!("@{command}"), None).await?;
        let has_resumed = move |current: &LabelingJob| current.status.ended_ms != status.ended_ms;
        client.wait_until(KIND_LABELING, &id, has_resumed).await?;
    }

    if should_follow {
        return watch(global, client, &id).await;
    }
    let message =
        format!("labeling job `{id}` continues; `cluster follow {id}` shows its progress");
    output::print_result(global, &json!({ "job": id, "state": "queued" }), &message);
    Ok(())
}
