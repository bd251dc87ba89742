//! Passes a user's process its rank and peers, through torchrun's environment variables, or through
//! arguments for launchers that read no variables.

use std::collections::BTreeMap;

use api::TaskId;
use api::protocol::environment::{TaskPlacement, rendezvous_environment, task_environment};
use api::spec::command::{CommandAssignment, CommandSpec, RECOVER_VARIABLE};

use super::machine::HostShare;
use crate::exec::{StartMode, is_mpi};

const RUN_ID_VARIABLE: &str = "TORCHELASTIC_RUN_ID";
const NCCL_ERRORS_VARIABLE: &str = "TORCH_NCCL_ASYNC_ERROR_HANDLING";
/// After an error, NCCL's watchdog sleeps for four times this many milliseconds, and then aborts.
const NCCL_DUMP_WAIT_VARIABLE: &str = "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC";
/// Tells `local_rank.py` to hide `LOCAL_RANK` from frameworks while `WORLD_SIZE` has this value.
pub(super) const HIDE_LOCAL_RANK_VARIABLE: &str = "COHORT_UNLAUNCHED";
/// The number of Python processes of a replica.
pub(super) const SERVER_PROCESSES_VARIABLE: &str = "SAGEMAKER_MODEL_SERVER_WORKERS";
/// The hyperparameters with which SageMaker starts a script once for each GPU.
const TORCHRUN_HYPERPARAMETERS: [&str; 2] =
    ["sagemaker_torch_distributed_enabled", "sagemaker_pytorch_ddp_enabled"];

/// A tool that spawns the actual training processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Launcher {
    Mpi,
    Torchrun,
    /// `accelerate launch`, whose options begin at this argument.
    Accelerate(usize),
}

impl Launcher {
    pub(super) fn detect(argv: &[String]) -> Option<Self> {
        let names: Vec<&str> = argv.iter().map(|word| file_name(word)).collect();
        let accelerate = (1..=names.len()).find(|end| {
            matches!(
                names[..*end],
                [.., "accelerate", "launch"]
                    | [.., "accelerate-launch" | "accelerate.commands.launch"]
            )
        });

        // Split the arguments, to also find torchrun inside an `sh -c` script.
        let mut words = argv.iter().flat_map(|text| text.split_whitespace()).map(file_name);
        let torchrun = ["torchrun", "torch.distributed.run", "torch.distributed.launch"];
        match accelerate {
            _ if is_mpi(argv) => Some(Self::Mpi),
            Some(options_index) => Some(Self::Accelerate(options_index)),
            None => words.any(|word| torchrun.contains(&word)).then_some(Self::Torchrun),
        }
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Returns whether this is a SageMaker script that expects torchrun.
fn expects_torchrun(spec: &CommandSpec) -> bool {
    let mut values = TORCHRUN_HYPERPARAMETERS
        .iter()
        .filter_map(|name| spec.hyperparameters.as_ref()?.get(*name));
    StartMode::from_spec(spec) == StartMode::Script
        && values.any(|value| value.eq_ignore_ascii_case("true"))
}

/// Returns the processes per instance for a SageMaker script with the `mpi` distribution.
pub(super) fn mpi_processes(spec: &CommandSpec, machine: &HostShare<'_>) -> Option<u32> {
    let configured = || {
        let value =
            spec.hyperparameters.as_ref()?.get("sagemaker_mpi_num_of_processes_per_host")?;
        value.trim_matches('"').parse::<u32>().ok()
    };
    (StartMode::from_spec(spec) == StartMode::Script && is_mpi(&spec.argv))
        .then(|| configured().unwrap_or(machine.gpus).max(1))
}

/// Returns the variables that give a process its rank, peer addresses and thread count.
pub(super) fn rank_variables(
    task: &TaskId,
    assignment: &CommandAssignment,
    machine: &HostShare<'_>,
) -> BTreeMap<String, String> {
    let CommandAssignment { spec, generation, rank, peers, .. } = assignment;
    let launcher = Launcher::detect(&spec.argv);
    let world_size = (peers.len() as u32).max(1);
    let is_sagemaker_instance = spec.request.is_some();
    let has_gpus = machine.gpus > 0;

    // A SageMaker instance or an accelerate launcher sees only its own GPUs. A nonzero local rank
    // would select the wrong GPU index, so each counts as a separate node.
    let is_separate_node =
        is_sagemaker_instance || has_gpus && matches!(launcher, Some(Launcher::Accelerate(_)));
    let (local_rank, local_world_size) = if is_separate_node {
        (0, 1)
    } else {
        (assignment.local_rank, assignment.local_world_size)
    };
    let (node_rank, node_count) = match is_separate_node || launcher.is_some() {
        true => (rank.0, world_size),
        false => (assignment.group_rank, assignment.group_world_size.max(1)),
    };

    let threads = threads_per_process(assignment, launcher, machine);
    let placement = TaskPlacement { task, world_size, local_rank, local_world_size, threads };
    let mut env = task_environment(&placement);
    env.extend(rendezvous_environment(peers, *rank));
    env.extend(super::tensorflow::mirrored_strategy_variable(assignment));
    env.extend([
        ("GROUP_RANK", node_rank.to_string()),
        ("GROUP_WORLD_SIZE", node_count.to_string()),
        ("NODE_RANK", node_rank.to_string()),
        ("ROLE_NAME", "default".to_owned()),
        ("ROLE_RANK", rank.0.to_string()),
        ("ROLE_WORLD_SIZE", world_size.to_string()),
        (RUN_ID_VARIABLE, task.workload.to_string()),
        ("TORCHELASTIC_RESTART_COUNT", generation.0.saturating_sub(1).to_string()),
        ("TORCHELASTIC_MAX_RESTARTS", spec.retries.to_string()),
        // There is no torchelastic agent, so process 0 hosts PyTorch's rendezvous store.
        ("TORCHELASTIC_USE_AGENT_STORE", "False".to_owned()),
        (
            NCCL_ERRORS_VARIABLE,
            std::env::var(NCCL_ERRORS_VARIABLE).unwrap_or_else(|_| "1".to_owned()),
        ),
    ]);

    let recovers =
        spec.environment.get(RECOVER_VARIABLE).is_some_and(|it| !matches!(it.as_str(), "" | "0"));
    if recovers && !spec.shell.contains_key(NCCL_DUMP_WAIT_VARIABLE) {
        // A survivor gets ten minutes to save, instead of one.
        let wait = std::env::var(NCCL_DUMP_WAIT_VARIABLE).unwrap_or_else(|_| "150000".to_owned());
        env.insert(NCCL_DUMP_WAIT_VARIABLE, wait);
    }

    if world_size > 1 && !has_gpus && !machine.has_other_accelerators {
        // Otherwise each process of accelerate and Hugging Face's Trainer would train alone.
        env.insert("ACCELERATE_USE_CPU", "true".to_owned());
    }

    if (spec.ranks.max() == 1 || is_sagemaker_instance && machine.gpus > 1)
        && !expects_torchrun(spec)
    {
        // Let Lightning spawn its own processes, which it skips if it sees the run ID or
        // `LOCAL_RANK`. Scripts need `LOCAL_RANK`, so it is only hidden from frameworks.
        env.remove(RUN_ID_VARIABLE);
        if !spec.environment.contains_key("LOCAL_RANK") {
            env.insert(HIDE_LOCAL_RANK_VARIABLE, world_size.to_string());
        }
    }

    if launcher == Some(Launcher::Mpi) && world_size > 1 || mpi_processes(spec, machine).is_some() {
        // Remove the rank variables, since `mpirun` numbers its own processes.
        let is_rank_variable = |name: &str| name.ends_with("RANK") || name.ends_with("WORLD_SIZE");
        env.retain(|name, _| {
            name.starts_with("PET_") || *name != RUN_ID_VARIABLE && !is_rank_variable(name)
        });
    }

    if launcher == Some(Launcher::Torchrun)
        && spec.resources.cpus.is_none()
        && machine.processes <= 1
    {
        // torchrun chooses the thread count from its number of processes.
        env.retain(|name, _| !name.ends_with("_NUM_THREADS"));
    }

    env.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the thread count of each training process.
fn threads_per_process(
    assignment: &CommandAssignment,
    launcher: Option<Launcher>,
    machine: &HostShare<'_>,
) -> u32 {
    let spec = &assignment.spec;
    let is_replica = assignment.peers.is_empty();
    if let Some(processes) = mpi_processes(spec, machine) {
        return (machine.threads(spec) / processes).max(1);
    }

    let processes = match launcher {
        _ if spec.resources.cpus.is_some() => 1,
        Some(Launcher::Mpi) => return 1,
        Some(Launcher::Accelerate(_)) => machine.gpus,
        _ if expects_torchrun(spec) => machine.gpus,
        _ if is_replica => spec
            .environment
            .get(SERVER_PROCESSES_VARIABLE)
            .and_then(|count| count.parse().ok())
            .unwrap_or(1),
        _ => 1,
    };
    (machine.threads(spec) / processes.max(1)).max(1)
}

/// Returns the command line. Adds multi-node options to `accelerate launch`, unless the user has
/// set them.
pub(super) fn build_argv(assignment: &CommandAssignment, machine: &HostShare<'_>) -> Vec<String> {
    let CommandAssignment { spec, rank, peers, .. } = assignment;
    let mut argv = spec.argv.clone();
    if expects_torchrun(spec)
        && machine.gpus > 1
        && argv.first().is_some_and(|program| program.starts_with("python"))
    {
        // torchrun reads its other options from `PET_*`.
        let nproc_option = format!("--nproc_per_node={}", machine.gpus);
        argv.splice(1..1, ["-m".to_owned(), "torch.distributed.run".to_owned(), nproc_option]);
    }

    let has_machine_rank =
        argv.iter().any(|word| word.replace('-', "_").starts_with("__machine_rank"));
    if let (Some(Launcher::Accelerate(options_index)), [main_peer, _, ..], false) =
        (Launcher::detect(&argv), peers.as_slice(), has_machine_rank)
    {
        let options = [
            format!("--num_machines={}", peers.len()),
            format!("--num_processes={}", peers.len() * machine.gpus.max(1) as usize),
            format!("--machine_rank={}", rank.0),
            format!("--main_process_ip={}", main_peer.ip()),
            format!("--main_process_port={}", main_peer.port()),
            "--same_network".to_owned(),
        ];
        let cpu =
            (machine.gpus == 0 && !machine.has_other_accelerators).then(|| "--cpu".to_owned());
        // The user's options follow, and replace these.
        argv.splice(options_index..options_index, options.into_iter().chain(cpu));
    }
    argv
}

#[cfg(test)]
mod tests {
    use api::resources::HostResources;
    use serde_json::{Value, json};

    use super::*;

    /// Returns the arguments and selected variables of the last rank, with at most two processes
    /// per host.
    fn argv_and_variables(
        command: &str,
        ranks: u32,
        gpus: u32,
        request: Value,
    ) -> (String, String) {
        let processes = ranks.min(2);
        let words: Vec<&str> = command.split(' ').collect();
        let assignment: CommandAssignment = serde_json::from_value(json!({
            "spec": {
                "name": "a", "argv": words, "ranks": ranks, "request": request,
                "hyperparameters": request["HyperParameters"], "source": { "week": 1, "digest": "" },
            },
            "generation": 1, "rank": ranks - 1, "local_rank": processes - 1, "local_world_size": processes,
            "group_rank": (ranks - 1) / 2, "group_world_size": ranks.div_ceil(2),
            "peers": vec!["10.0.0.1:20000"; ranks as usize],
        }))
        .expect("an assignment");

        let host = HostResources { cpus: 8, ..HostResources::default() };
        let machine = HostShare {
            host: &host,
            processes,
            gpus,
            has_driver: true,
            has_other_accelerators: false,
        };
        let workload = assignment.spec.name.clone();
        let task = TaskId { workload, generation: assignment.generation, rank: assignment.rank };

        let env = rank_variables(&task, &assignment, &machine);
        let names = [
            "LOCAL_RANK",
            "GROUP_RANK",
            RUN_ID_VARIABLE,
            "OMP_NUM_THREADS",
            "ACCELERATE_USE_CPU",
            HIDE_LOCAL_RANK_VARIABLE,
        ];
        let values = names.map(|name| env.get(name).map_or("-", String::as_str));
        (build_argv(&assignment, &machine).join(" "), values.join(" "))
    }

    #[test]
    fn each_kind_of_program_finds_its_variables() {
        // `expected` lists the variables in the order of `names` above, with `-` for unset ones.
        for (command, ranks, gpus, request, expected) in [
            ("python a.py", 1, 0, Value::Null, "0 0 - 8 - 1"),
            ("python a.py", 4, 0, Value::Null, "1 1 a 1 true -"),
            ("python a.py", 4, 1, Value::Null, "1 1 a 1 - -"),
            ("python a.py", 4, 1, json!({}), "0 3 a 1 - -"),
            ("python a.py", 4, 2, json!({}), "0 3 - 1 - 4"),
            ("/x/torchrun a.py", 1, 0, Value::Null, "0 0 - - - 1"),
            ("mpirun a", 1, 0, Value::Null, "0 0 - 1 - 1"),
            ("mpirun a", 4, 1, Value::Null, "- - - 1 - -"),
            ("accelerate launch a.py", 1, 4, Value::Null, "0 0 - 2 - 1"),
            ("accelerate launch a.py", 4, 1, Value::Null, "0 3 a 1 - -"),
        ] {
            assert_eq!(
                argv_and_variables(command, ranks, gpus, request).1,
                expected,
                "{ranks} × {command}"
            );
        }
    }

    #[test]
    fn pytorch_distribution_starts_one_process_per_gpu() {
        for name in TORCHRUN_HYPERPARAMETERS {
            let start = |gpus| {
                let (argv, variables) = argv_and_variables(
                    "python a.py",
                    1,
                    gpus,
                    json!({ "HyperParameters": { name: "true" } }),
                );
                format!("{argv}: {variables}")
            };
            assert_eq!(start(0), "python a.py: 0 0 a 8 - -");
            let expected = "python -m torch.distributed.run --nproc_per_node=4 a.py: 0 0 a 2 - -";
            assert_eq!(start(4), expected);
        }
    }

    #[test]
    fn accelerate_launchers_get_multi_node_options() {
        let expected = "uv run accelerate launch --num_machines=2 --num_processes=8 --machine_rank=1 \
                        --main_process_ip=10.0.0.1 --main_process_port=20000 --same_network a.py";
        assert_eq!(
            argv_and_variables("uv run accelerate launch a.py", 2, 4, Value::Null).0,
            expected
        );
        for (command, ranks) in
            [("accelerate launch a.py", 1), ("accelerate launch --machine-rank 0 a.py", 2)]
        {
            assert_eq!(argv_and_variables(command, ranks, 0, Value::Null).0, command);
        }
    }
}
