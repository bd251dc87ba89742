//! The `docker` shim that `cluster env --docker` puts on the PATH. There are no local images: every
//! name refers to the cluster's registry.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use api::spec::image::AWS_ACCOUNT_ID;
use clap::{Args, Parser};

use super::registry::ImageRegistry;
use super::{BuildArgs, build_image};
use crate::args::GlobalArgs;
use crate::certificates::{create_private_folder, write_private};
use crate::commands::get::{GetArgs, get};
use crate::context::{
    CLIENT_FILE, ClusterAccess, KEY_VARIABLE, LOGIN_FILE, cluster_dir, login_folder,
};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The environment variable that holds the user's API key for the shim. It differs from the usual
/// key variable, so that it does not change which user other `cluster` commands in the same shell
/// run as.
const SHIM_KEY_VARIABLE: &str = "COHORT_DOCKER_KEY";

/// The arguments that the `docker` shim was called with.
#[derive(Debug, Args)]
pub struct DockerShimArgs {
    #[arg(last = true)]
    words: Vec<String>,
}

/// Builds and names images in a Cohort cluster, without a Docker daemon.
#[derive(Parser)]
#[command(name = "docker", version = concat!(env!("COHORT_VERSION"), " (Cohort)"))]
enum DockerCommand {
    /// Build an image on a worker, and keep it in the cluster.
    Build {
        #[command(flatten)]
        build: Box<BuildArgs>,
        /// A KEY=VALUE label for the image.
        #[arg(long)]
        label: Vec<String>,
        /// The target platform, such as linux/amd64.
        #[arg(long)]
        platform: Option<String>,
        #[arg(long, hide = true)]
        network: Option<String>,
        /// Print only the digest as the result.
        #[arg(short, long)]
        quiet: bool,
        #[arg(long = "rm", aliases = ["force-rm", "load", "push"], hide = true, action = clap::ArgAction::Count)]
        _always: u8,
        #[arg(long = "progress", hide = true)]
        _progress: Option<String>,
    },
    /// Give an image another name.
    Tag { source: String, target: String },
    /// Check that the cluster has an image. Building and tagging already store it there.
    Push { name: String },
    /// Check that the cluster has an image, if the name refers to the cluster's ECR.
    Pull { name: String },
    /// List the cluster's images.
    #[command(alias = "ls")]
    Images,
    #[command(external_subcommand)]
    Other(Vec<String>),
}

#[derive(Parser)]
struct ListImagesArgs {
    #[command(flatten)]
    get: GetArgs,
}

/// Writes the shim script to `bin_dir`, and returns the environment variables that a shell needs to
/// use it.
pub fn install_shim(
    global: &GlobalArgs,
    access: &ClusterAccess,
    bin_dir: &Path,
) -> Result<[(&'static str, String); 2]> {
    let dir = cluster_dir(global);
    let has_cluster_files = [CLIENT_FILE, LOGIN_FILE].iter().any(|file| dir.join(file).exists());
    let dir = login_folder().filter(|_| !has_cluster_files && global.dir.is_none()).unwrap_or(dir);

    let mut command_words =
        vec![std::env::current_exe().or_internal("cannot find the current executable")?];
    for (flag, path) in [("--dir", Some(&dir)), ("--config", global.config.as_ref())] {
        let path = path.map(std::path::absolute).transpose().or_usage(flag)?;
        command_words.extend(path.into_iter().flat_map(|path| [flag.into(), path]));
    }
    command_words.extend(global.project.iter().map(|name| format!("--project={name}").into()));
    let command_words = Vec::from_iter(command_words.iter().map(|word| word.to_string_lossy()));
    let command_line =
        shlex::try_join(command_words.iter().map(|word| &**word)).or_usage("--docker")?;

    let script = format!(
        "#!/bin/sh\n{KEY_VARIABLE}=${SHIM_KEY_VARIABLE} exec {command_line} docker -- \"$@\"\n"
    );
    let script_path = bin_dir.join("docker");
    create_private_folder(bin_dir)?;
    write_private(&script_path, script.as_bytes())?;
    std::fs::set_permissions(&script_path, PermissionsExt::from_mode(0o700))
        .or_usage("--docker")?;

    let current_path = std::env::var_os("PATH").unwrap_or_default();
    let other_dirs = std::env::split_paths(&current_path).filter(|path| path != bin_dir);
    let paths = std::env::join_paths([bin_dir.to_owned()].into_iter().chain(other_dirs))
        .or_usage("PATH")?;
    let key = access.key.as_ref().map(|key| key.reveal().to_owned()).unwrap_or_default();
    Ok([("PATH", paths.to_string_lossy().into_owned()), (SHIM_KEY_VARIABLE, key)])
}

/// Parses the shim's arguments as a `docker` command line, and runs it.
pub async fn run(global: &GlobalArgs, DockerShimArgs { words }: DockerShimArgs) -> Result<()> {
    // Drop a leading `image` or `buildx`, since `docker image push` means the same as
    // `docker push`.
    let prefix_len = usize::from(words.first().is_some_and(|it| it == "image" || it == "buildx"));
    let words = ["docker".to_owned()].into_iter().chain(words.into_iter().skip(prefix_len));

    match DockerCommand::parse_from(words) {
        DockerCommand::Build { build, label, platform, network, quiet, .. } => {
            let options = label.iter().map(|it| format!("--label={it}"));
            let options = options.chain(platform.map(|it| format!("--platform={it}")));
            let options = options.chain(network.map(|it| format!("--network={it}"))).collect();
            let (image, digest) =
                build_image(global, &build, build.read_dockerfile()?, options).await?;
            output::print_line(&if quiet {
                digest
            } else {
                format!("Successfully tagged {image}")
            });
        }
        DockerCommand::Images => {
            get(global, &ListImagesArgs::parse_from(["get", "image"]).get).await?
        }
        DockerCommand::Other(words) => handle_unsupported_command(&words)?,
        registry_command => run_registry_command(global, registry_command).await?,
    }
    Ok(())
}

fn handle_unsupported_command(words: &[String]) -> Result<()> {
    let verb = words.first().map_or("", String::as_str);
    if verb == "login" {
        if words.iter().any(|it| it == "--password-stdin") {
            // Drain standard input, or the program that writes the password could fail.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        }
        // The cluster emulates ECR under this account id. Any other login is for an external
        // registry.
        if !words.iter().any(|it| it.contains(AWS_ACCOUNT_ID)) {
            eprintln!("note: this password is not used: workers have their own logins");
        }
        output::print_line("Login Succeeded");
    } else if ["rmi", "logout"].contains(&verb) || words.iter().take(2).any(|it| it == "prune") {
        eprintln!("note: nothing to remove here; `cluster delete NAME --kind image` deletes one");
    } else {
        return Err(CliError::usage(format!(
            "`docker {verb}` needs a Docker daemon, and this is the `docker` shim from `cluster \
             env --docker`: `cluster run --image NAME` runs an image, and `cluster get image \
             NAME` describes it"
        )));
    }
    Ok(())
}

async fn run_registry_command(global: &GlobalArgs, command: DockerCommand) -> Result<()> {
    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    let registry = ImageRegistry::new(&access, &client).await?;

    match command {
        DockerCommand::Tag { source, target } => match registry.parse_cluster_reference(&source)? {
            // Never fall back to Docker Hub's image of this name, which would hide a failed build.
            Some(source) => registry.add_tag(&source, registry.parse_tag(&target)?).await?,
            // Use an external image as the base of an empty build, so that a worker fetches it.
            None => {
                let empty_context = tempfile::tempdir().or_internal("cannot create a folder")?;
                let folder = empty_context.path().to_owned();
                let build = BuildArgs { folder, tag: vec![target], ..BuildArgs::default() };
                build_image(global, &build, format!("FROM {source}\n"), Vec::new()).await?;
            }
        },
        DockerCommand::Push { name } => {
            let name = registry.parse_tag(&name)?;
            let (digest, _) = registry.find_image(&name).await?;
            output::print_line(&format!("{}: digest: {digest}", name.version()));
        }
        DockerCommand::Pull { name } => match registry
            .parse_cluster_reference(&name)?
            .filter(|_| name.starts_with(AWS_ACCOUNT_ID))
        {
            Some(reference) => {
                output::print_line(&format!("Digest: {}", registry.find_image(&reference).await?.0))
            }
            None => eprintln!("note: a worker pulls `{name}` when it is used"),
        },
        DockerCommand::Build { .. } | DockerCommand::Images | DockerCommand::Other(_) => {}
    }
    Ok(())
}
