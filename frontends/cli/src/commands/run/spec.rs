//! Converts the options of `cluster run` into a command spec.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::job::{CheckpointPolicy, RecoveryPolicy};
use api::resources::TaskResources;
use api::rules::{Rule, Rules};
use api::spec::command::{
    ACTIVE_ENVIRONMENT_VARIABLES, COLD_VARIABLE, CommandSpec, GROUP_SIZE_VARIABLE,
    HANG_MIN_VARIABLE, ImageSpec, PythonSpec, RECOVER_VARIABLE, SEARCH_PATH_VARIABLES,
};
use api::spec::limit::TimeLimit;
use api::{JobSpec, Name, Secret};
use regex::Regex;

use crate::args::RunArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};

/// Additional environment variables that select tool versions.
const VERSION_VARIABLES: [&str; 5] =
    ["CONDA_DEFAULT_ENV", "PYENV_VERSION", "PYTHONHOME", "CUDA_HOME", "JAVA_HOME"];

/// Builds the command spec that the options describe.
pub fn build_spec(args: &RunArgs) -> Result<CommandSpec> {
    // Name the run after its script, if there is one, rather than the interpreter.
    let is_script = |text: &&String| text.ends_with(".py") || text.ends_with(".sh");
    let program =
        args.command.iter().find(is_script).or(args.command.first()).or(args.image.as_ref());
    let program = program.map(Path::new).and_then(Path::file_stem).unwrap_or_default();
    let program = program.to_string_lossy();
    let to_name_char =
        |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let program: String = program.chars().take(40).map(to_name_char).collect();

    let name: Name = match &args.name {
        Some(name) => name.parse()?,
        // Add a random suffix, so that the same program can run several times at once.
        None => {
            let suffix = api::random::random_hex::<4>()
                .map_err(|error| CliError::internal(error.to_string()))?;
            format!("{program}-{suffix}").trim_matches('-').parse()?
        }
    };

    let resources = TaskResources { cpus: args.cpus, memory: args.memory, gpus: args.gpus };
    resources.validate().map_err(|error| CliError::usage(error.to_string()))?;
    if worker::is_mpi(&args.command)
        && args.ranks.max() > 1
        && (args.gpus > 1 || args.cpus.is_some() || args.memory.is_some())
    {
        let message = "`mpirun` cannot share limits among processes: omit --cpus and --memory, and use --gpus 1";
        return Err(CliError::usage(message)
            .with_hint("with one rank, `mpirun -np N` starts N processes that share its limits"));
    }

    let folder = std::env::current_dir().ok();
    let environment = args
        .env
        .iter()
        .map(|text| parse_variable(text))
        .chain(flag_variables(args).into_iter().map(Ok))
        .collect::<Result<_>>()?;

    let ranks = args.ranks;
    let retries = args.retries;
    let metrics = args.metric.iter().map(|text| parse_metric(text)).collect::<Result<_>>()?;
    let python =
        args.requirements.as_ref().map(|file| python_spec(file, args.fresh)).transpose()?;
    let image = args.image.as_ref().map(|name| image_spec(name, args)).transpose()?;
    let channels =
        args.data.iter().map(|text| parse_channel(text)).collect::<Result<BTreeMap<_, _>>>()?;
    for (option, names) in [("--pipe", &args.pipe), ("--stream", &args.stream)] {
        if let Some(name) = names.iter().find(|name| !channels.contains_key(*name)) {
            return Err(CliError::usage(format!("{option} {name}: there is no --data {name}=URI")));
        }
    }

    let limits = [(TimeLimit::Running, args.max_time), (TimeLimit::Queued, args.max_wait)];
    Ok(CommandSpec {
        experiment: args.experiment.clone(),
        ranks,
        retries,
        recovery: recovery_policy(args),
        checkpoint_retention: checkpoint_policy(args),
        limits: limits.into_iter().filter_map(|(limit, span)| Some((limit, span?))).collect(),
        folder,
        channels,
        pipes: args.pipe.iter().cloned().collect(),
        streamed_channels: args.stream.iter().cloned().collect(),
        sagemaker: args.sagemaker,
        engine: args.engine,
        network_isolation: args.network_isolation,
        python,
        image,
        metrics,
        rules: collect_rules(&args.rule)?,
        resources,
        queue: args.queue.to_queue_settings().map_err(CliError::usage)?,
        environment,
        tags: args.tag.iter().map(|text| parse_tag(text)).collect::<Result<_>>()?,
        ..CommandSpec::new(name, args.command.clone())
    })
}

/// Returns the variables through which flags reach the program.
fn flag_variables(args: &RunArgs) -> Vec<(String, String)> {
    let hang_min = args.hang_min.filter(|_| args.recover);
    let variables = [
        (COLD_VARIABLE, args.cold.then(|| "1".to_owned())),
        (RECOVER_VARIABLE, args.recover.then(|| "1".to_owned())),
        (HANG_MIN_VARIABLE, hang_min.map(|span| span.0.as_secs_f64().to_string())),
        (GROUP_SIZE_VARIABLE, args.group_size.map(|size| size.to_string())),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

fn recovery_policy(args: &RunArgs) -> Option<Box<RecoveryPolicy>> {
    let defaults = CommandSpec::DEFAULT_RECOVERY;
    let hang_min = args.hang_min.unwrap_or(defaults.hang_min);
    let policy = RecoveryPolicy { spares: args.spares, hang_min, ..defaults.clone() };
    (policy != defaults).then(|| Box::new(policy))
}

fn checkpoint_policy(args: &RunArgs) -> Option<Box<CheckpointPolicy>> {
    let defaults = CheckpointPolicy::default();
    let policy = CheckpointPolicy {
        keep: args.keep.unwrap_or(defaults.keep),
        keep_every_steps: args.keep_every_steps.unwrap_or(defaults.keep_every_steps),
        keep_best: args.keep_best.clone(),
        ..defaults.clone()
    };
    (policy != defaults).then(|| Box::new(policy))
}

/// Returns [`active_shell_variables`], or nothing if the command has its own image or requirements.
pub fn shell_variables(args: &RunArgs) -> BTreeMap<String, String> {
    if args.image.is_some() || args.requirements.is_some() {
        return BTreeMap::new();
    }
    active_shell_variables()
}

/// Returns the variables that let a program on this machine find the same tools and packages as
/// this shell. The cluster stores these variables, so all others are omitted, as they could be
/// secrets.
pub fn active_shell_variables() -> BTreeMap<String, String> {
    let environment_dirs: Vec<String> =
        ACTIVE_ENVIRONMENT_VARIABLES.iter().flat_map(std::env::var).collect();
    let should_forward = |(name, value): &(String, String)| {
        // Conda packages set variables that point into the environment when it is activated.
        // The length check excludes `/` and the empty string, which would match every path.
        let points_into_environment = environment_dirs
            .iter()
            .any(|folder| folder.len() > 1 && Path::new(value).starts_with(folder))
            && Path::new(value).exists()
            && !["_", "PWD", "OLDPWD", "HOME"].contains(&name.as_str());
        let mut known_names = ACTIVE_ENVIRONMENT_VARIABLES
            .iter()
            .chain(&SEARCH_PATH_VARIABLES)
            .chain(&VERSION_VARIABLES);
        !value.is_empty()
            && (points_into_environment || known_names.any(|known_name| known_name == name))
    };

    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    variables.filter(should_forward).collect()
}

fn collect_rules(named_rules: &[(String, Rule)]) -> Result<Rules> {
    let mut rules = Rules::new();
    for (name, rule) in named_rules {
        if rules.insert(name.clone(), rule.clone()).is_some() {
            return Err(CliError::usage(format!("--rule {name} is given twice"))
                .with_hint("give one a custom name, as in `--rule hung:check=stall,time=1h`"));
        }
    }
    Ok(rules)
}

/// Parses a tag from `KEY=VALUE`.
pub fn parse_tag(text: &str) -> Result<(String, String)> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let pair = pair.map(|(key, value)| (key.to_owned(), value.to_owned()));
    pair.ok_or_else(|| CliError::usage(format!("--tag {text}: expected KEY=VALUE")))
}

/// Describes the Python environment for a requirements file in the current folder.
fn python_spec(file: &Path, force_reinstall: bool) -> Result<PythonSpec> {
    Ok(PythonSpec {
        requirements: relative_to_current_dir("--requirements", file)?,
        force_reinstall,
    })
}

/// Describes a container image, given by name or as a file in the current folder.
fn image_spec(name: &str, args: &RunArgs) -> Result<ImageSpec> {
    if name.is_empty() || name.starts_with('-') {
        return Err(CliError::usage(format!("--image `{name}`: expected a name or a file")));
    }

    let path = Path::new(name);
    let is_path = name.starts_with(['.', '/']) || path.is_file();
    let name = match is_path {
        true => Path::new(".")
            .join(relative_to_current_dir("--image", path)?)
            .to_string_lossy()
            .into_owned(),
        false => name.to_owned(),
    };
    Ok(ImageSpec { name, always_pull: args.fresh, is_read_only: args.read_only, digest: None })
}

/// Returns `file` relative to the current folder. The file must be inside that folder, which is
/// sent to the workers.
fn relative_to_current_dir(option: &str, file: &Path) -> Result<PathBuf> {
    let name = file.display();
    let absolute_path = file.canonicalize().or_usage(format!("{option} {name}"))?;
    let current_dir = Path::new(".").canonicalize().or_usage("cannot find the current folder")?;
    let relative_path = absolute_path.strip_prefix(&current_dir).map(Path::to_owned);
    relative_path.map_err(|_| {
        CliError::usage(format!("{option} `{name}`: the file must be in the current folder"))
    })
}

/// Parses a data channel's name and URI from `NAME=URI`.
fn parse_channel(text: &str) -> Result<(String, String)> {
    let syntax_error = || CliError::usage(format!("--data {text}: expected NAME=URI"));
    let (name, uri) = text.split_once('=').ok_or_else(syntax_error)?;
    let uris = JobSpec::from_channel(name, uri)?.channel_uris();
    uris.into_iter().next().ok_or_else(syntax_error)
}

/// Reads a secret given as `NAME` (from this shell's environment) or as `NAME=FILE`.
pub fn read_secret(text: &str) -> Result<(String, Secret)> {
    let Some((name, file)) = text.split_once('=') else {
        let value = std::env::var(text);
        let value = value.or_usage(format!("--secret {text}: this shell has no such variable"))?;
        return Ok((text.to_owned(), Secret::new(value)));
    };
    let value = std::fs::read_to_string(file).or_usage(format!("--secret {name}: `{file}`"))?;
    Ok((name.to_owned(), Secret::new(value.trim_end_matches('\n'))))
}

/// Encrypts secrets for the workers of the cluster.
pub async fn encrypt_secrets(
    access: &ClusterAccess,
    secrets: &[(String, Secret)],
) -> Result<BTreeMap<String, String>> {
    let mut encrypted = BTreeMap::new();
    for (name, value) in secrets {
        encrypted.insert(name.clone(), access.encrypt_secret(name, value).await?);
    }
    Ok(encrypted)
}

/// Parses a metric's name and regular expression from `NAME=REGEX`.
fn parse_metric(text: &str) -> Result<(String, String)> {
    let syntax_error = || CliError::usage(format!("--metric '{text}': expected NAME=REGEX"));
    let (name, pattern) = text.split_once('=').ok_or_else(syntax_error)?;
    Regex::new(pattern).or_usage(format!("--metric {name}: the regular expression is invalid"))?;
    Ok((name.to_owned(), pattern.to_owned()))
}

/// Parses an environment variable from `KEY=VALUE`, or from `KEY` with this shell's value.
pub fn parse_variable(text: &str) -> Result<(String, String)> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, value.to_owned()),
        None => {
            let value = std::env::var(text);
            (text, value.or_usage(format!("--env {text}: this shell has no such variable"))?)
        }
    };

    if key.is_empty() {
        return Err(CliError::usage(format!("--env {text}: expected KEY=VALUE")));
    }
    Ok((key.to_owned(), value))
}
