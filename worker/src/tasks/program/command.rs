//! A user's program: it knows nothing of this cluster but its environment.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use api::config::StoreSection;
use api::protocol::environment::{TaskPlace, rendezvous_environment, task_environment};
use api::protocol::events::ModelFact;
use api::resources::TaskResources;
use api::spec::command::{CommandAssignment, CommandSpec, ImageSpec, PythonSpec};
use api::{Rank, TaskId};
use serde_json::Value;
use store::{derive_secret, open_secret};

use super::{Control, Program, Serving};
use crate::exec::{
    Container, ExecPlan, Image, Mpi, OptMl, Processing, PythonEnvironment, StoredModel, is_mpi,
};
use crate::output::metrics::Metrics;
use crate::tasks::run_folder::{ENVIRONMENT, MODEL_FOLDER};
use crate::tasks::task::Surroundings;

const RANK_VARIABLES: [&str; 4] = ["RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"];

/// `model`: what the program serves, if it is a replica.
pub(super) fn program(
    task: &TaskId,
    assignment: CommandAssignment,
    model: Option<&ModelFact>,
    shared: &Surroundings,
) -> Program {
    let folders = &shared.folders;
    let CommandAssignment { spec, generation, rank, local_rank, local_world_size, .. } = assignment;
    let (peers, gpus) = (assignment.peers, assignment.local_gpus);
    let place = TaskPlace {
        task,
        world_size: peers.len() as u32,
        local_rank,
        local_world_size,
        threads: spec.resources.cpus.map_or(1, |cpus| cpus.ceil() as u32),
    };
    let own = task_environment(&place).into_iter().chain(rendezvous_environment(&peers, rank));
    let mut environment: BTreeMap<String, String> =
        own.map(|(key, value)| (key.into(), value)).chain(folders.environment(task)).collect();
    let own_model = match spec.request {
        Some(_) => folders.saved_model(&task.workload),
        None => folders.model(&task.workload),
    };
    environment.insert(MODEL_FOLDER.into(), own_model.to_string_lossy().into_owned());
    let mpi = (is_mpi(&spec.argv) && peers.len() > 1).then(|| {
        // These describe the processes that `mpirun` starts, which it numbers itself.
        environment.retain(|name, _| !RANK_VARIABLES.contains(&&**name));
        let purpose = format!("mpi {} {generation}", task.workload);
        let secret = derive_secret(&shared.token, &purpose).reveal().to_owned();
        let folder = folders.folder(&task.workload).join("mpi");
        Mpi { rank: rank.0, peers: peers.clone(), secret, folder }
    });
    // SageMaker's image classification trains with it.
    environment.insert("COHORT_PROGRAM".into(), shared.program.to_string_lossy().into_owned());
    // Python holds lines back if its output is no terminal.
    environment.insert("PYTHONUNBUFFERED".into(), "1".into());
    environment.extend(spec.environment.clone());
    let folder = match spec.source {
        Some(_) => Some(folders.source(&task.workload)),
        None => spec.folder.clone().filter(|folder| folder.is_dir()),
    };
    let serving = serving(&spec, folder.as_deref());
    let missing = spec.folder.filter(|_| folder.is_none());
    let note = spec.note.map(|note| format!("cluster: {note}"));
    let note = note.or_else(|| missing.map(|folder| {
        format!("cluster: the folder {} does not exist on this host; the command runs in the worker's folder", folder.display())
    }));
    let python = spec.python.map(|PythonSpec { requirements, is_fresh }| PythonEnvironment {
        cache: folders.cache("environments"),
        requirements,
        command: task.workload.to_string(),
        is_fresh,
    });
    let kinds = content_types(spec.request.as_ref());
    let opt_ml = spec.sagemaker.then(|| OptMl {
        job: task.workload.to_string(),
        hyperparameters: spec.hyperparameters,
        processing: spec.processing.map(|paths| Processing {
            paths,
            output: folders.output(&task.workload),
            request: spec.request.unwrap_or_default(),
        }),
        folder: folders.opt_ml(task),
        links: match model {
            Some(_) => BTreeMap::new(),
            None => folders.links(&task.workload, folder.as_deref(), own_model),
        },
        pipes: spec.pipes,
        sharded: spec.sharded,
        content_types: kinds,
        source: spec.source.as_ref().and(folder.clone()),
        changes: folders.image_changes(task),
        rank: rank.0,
        addresses: peers.iter().map(SocketAddr::ip).collect(),
        gpus: spec.resources.gpus,
        cpus: spec.resources.cpus.map_or(shared.resources.cpus, |cpus| cpus.ceil() as u32),
    });
    let failure = opt_ml.as_ref().map(|opt_ml| opt_ml.folder.join("output/failure"));
    let model = model.map(|model| StoredModel {
        cache: folders.cache("models"),
        key: model.key.clone(),
        sha256: model.sha256.clone(),
    });
    let store = match spec.channels.is_empty() && model.is_none() {
        true => StoreSection::default(),
        false => shared.store.clone(),
    };
    let open = |(name, sealed): (String, String)| {
        let value = open_secret(&shared.token, &name, &sealed).ok_or(name.clone())?;
        Ok((name, value.reveal().to_owned()))
    };
    let secrets = spec.secrets.into_iter().map(open).collect();
    let container = spec.image.map(|ImageSpec { name, is_fresh, is_read_only }| Container {
        is_read_only,
        image: Image { cache: folders.cache("images"), name, is_fresh },
        changes: folders.image_changes(task),
        folders: [folders.folder(&task.workload)]
            .into_iter()
            .chain(python.as_ref().map(PythonEnvironment::pip_cache))
            .collect(),
        environment: environment.clone(),
    });
    let (argv, channels) = (spec.argv, spec.channels);
    let plan = ExecPlan { secrets, argv, channels, store, python, opt_ml, model, container, mpi };
    Program {
        path: shared.program.clone(),
        arguments: vec!["exec".into()],
        // Cannot fail: all keys are texts.
        input: serde_json::to_vec(&plan).unwrap_or_default(),
        folder,
        source: spec.source,
        checkpoints: spec.checkpoints,
        metrics: (rank == Rank(0)).then(|| Metrics::new(&spec.metrics, folders.metrics(task))),
        note,
        failure,
        serving,
        environment,
        gpus: Some(gpus).filter(|gpus| !gpus.is_empty()),
        control: Control::Signals,
        generation,
        rank,
        is_spare: false,
    }
}

/// How the model of a command is served: with the same packages. `folder`: where the command runs.
fn serving(spec: &CommandSpec, folder: Option<&Path>) -> Option<Serving> {
    // SageMaker's API describes this itself, and the program of an image may be anything.
    if spec.request.is_some() || spec.image.is_some() {
        return None;
    }
    let requirements = spec.python.as_ref().map(|python| &python.requirements);
    let name = requirements.and_then(|path| path.file_name());
    let python = name.map(|name| PythonSpec {
        requirements: Path::new(ENVIRONMENT).join(name),
        is_fresh: false,
    });
    let program = CommandSpec {
        python,
        sagemaker: true,
        resources: TaskResources { gpus: spec.resources.gpus, ..TaskResources::default() },
        environment: spec.environment.clone(),
        ..CommandSpec::new(spec.name.clone(), Vec::new())
    };
    let requirements = requirements.map(|path| folder.unwrap_or(Path::new(".")).join(path));
    Some(Serving { program, requirements })
}

/// The content types of the channels in a request for a training job.
fn content_types(request: Option<&Value>) -> BTreeMap<String, String> {
    let channels = request.and_then(|request| request["InputDataConfig"].as_array());
    let text = |channel: &Value, name: &str| channel[name].as_str().map(str::to_owned);
    let of = |channel: &Value| Some((text(channel, "ChannelName")?, text(channel, "ContentType")?));
    channels.into_iter().flatten().filter_map(of).collect()
}
