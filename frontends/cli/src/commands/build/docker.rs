//! The `docker` shim that `cluster env --docker` puts on the PATH. There are no local images: every
//! name refers to the cluster's registry.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use api::spec::image::ACCOUNT;
use clap::{Args, Parser};

use super::kept::Kept;
use super::{Build, make};
use crate::args::Global;
use crate::certificates::{make_private_folder, write_private};
use crate::commands::get::{Get, get};
use crate::context::{Access, CLIENT_FILE, KEY_VARIABLE, LOGIN_FILE, cluster_dir, login_folder};
use crate::error::{CliError, Context, Result};
use crate::output;

/// The variable that holds the access key that `cluster env` was called with. A separate variable
/// lets `cluster` commands in the same shell keep their own user.
const OWN_KEY: &str = "COHORT_DOCKER_KEY";

/// The arguments that the `docker` shim was called with.
#[derive(Debug, Args)]
pub struct Words {
    #[arg(last = true)]
    words: Vec<String>,
}

/// Builds and names images in a Cohort cluster, without a Docker daemon.
#[derive(Parser)]
#[command(name = "docker", version = concat!(env!("COHORT_VERSION"), " (Cohort)"))]
enum Docker {
    /// Build an image on a worker, and keep it in the cluster.
    Build {
        #[command(flatten)]
        build: Box<Build>,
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
struct List {
    #[command(flatten)]
    get: Get,
}

/// Writes the shim script to `bin_dir`, and returns the environment variables that a shell needs to
/// use it.
pub fn install(
    global: &Global,
    access: &Access,
    bin: &Path,
) -> Result<[(&'static str, String); 2]> {
    let dir = cluster_dir(global);
    let is_known = [CLIENT_FILE, LOGIN_FILE].iter().any(|file| dir.join(file).exists());
    let dir = login_folder().filter(|_| !is_known && global.dir.is_none()).unwrap_or(dir);

    let mut words = vec![std::env::current_exe().or_internal("cannot find this program")?];
    for (flag, path) in [("--dir", Some(&dir)), ("--config", global.config.as_ref())] {
        let path = path.map(std::path::absolute).transpose().or_usage(flag)?;
        words.extend(path.into_iter().flat_map(|path| [flag.into(), path]));
    }
    words.extend(global.project.iter().map(|name| format!("--project={name}").into()));
    let words = Vec::from_iter(words.iter().map(|word| word.to_string_lossy()));
    let start = shlex::try_join(words.iter().map(|word| &**word)).or_usage("--docker")?;

    let script = format!("#!/bin/sh\n{KEY_VARIABLE}=${OWN_KEY} exec {start} docker -- \"$@\"\n");
    let file = bin.join("docker");
    make_private_folder(bin)?;
    write_private(&file, script.as_bytes())?;
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o700)).or_usage("--docker")?;

    let former = std::env::var_os("PATH").unwrap_or_default();
    let others = std::env::split_paths(&former).filter(|path| path != bin);
    let paths =
        std::env::join_paths([bin.to_owned()].into_iter().chain(others)).or_usage("PATH")?;
    let key = access.key.as_ref().map(|key| key.reveal().to_owned()).unwrap_or_default();
    Ok([("PATH", paths.to_string_lossy().into_owned()), (OWN_KEY, key)])
}

pub async fn run(global: &Global, Words { words }: Words) -> Result<()> {
    // `docker image push` is `docker push`.
    let skipped = usize::from(words.first().is_some_and(|it| it == "image" || it == "buildx"));
    let words = ["docker".to_owned()].into_iter().chain(words.into_iter().skip(skipped));

    match Docker::parse_from(words) {
        Docker::Build { build, label, platform, network, quiet, .. } => {
            let options = label.iter().map(|it| format!("--label={it}"));
            let options = options.chain(platform.map(|it| format!("--platform={it}")));
            let options = options.chain(network.map(|it| format!("--network={it}"))).collect();
            let (image, digest) = make(global, &build, build.dockerfile()?, options).await?;
            output::line(&if quiet { digest } else { format!("Successfully tagged {image}") });
        }
        Docker::Images => get(global, &List::parse_from(["get", "image"]).get).await?,
        Docker::Other(words) => other(&words)?,
        named => with_registry(global, named).await?,
    }
    Ok(())
}

fn other(words: &[String]) -> Result<()> {
    let verb = words.first().map_or("", String::as_str);
    if verb == "login" {
        if words.iter().any(|it| it == "--password-stdin") {
            // Drain standard input, or the program that writes the password could fail.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        }
        if !words.iter().any(|it| it.contains(ACCOUNT)) {
            eprintln!("note: this password is not used: workers have their own logins");
        }
        output::line("Login Succeeded");
    } else if ["rmi", "logout"].contains(&verb) || words.iter().take(2).any(|it| it == "prune") {
        eprintln!("note: nothing to remove here; `cluster delete NAME --kind image` deletes one");
    } else {
        return Err(CliError::usage(format!(
            "`docker {verb}` needs a Docker daemon, and this is the `docker` of `cluster env --docker`: \
             `cluster run --image NAME` runs an image, and `cluster get image NAME` describes it"
        )));
    }
    Ok(())
}

async fn with_registry(global: &Global, command: Docker) -> Result<()> {
    let (access, _, client) = Access::connected(global).await?;
    let kept = Kept::new(&access, &client).await?;

    match command {
        Docker::Tag { source, target } => match kept.own(&source)? {
            // Never fall back to Docker Hub's image of this name, which would hide a failed build.
            Some(source) => kept.copy(&source, kept.tag(&target)?).await?,
            // Use an external image as the base of an empty build, so that a worker fetches it.
            None => {
                let empty = tempfile::tempdir().or_internal("cannot make a folder")?;
                let folder = empty.path().to_owned();
                let build = Build { folder, tag: vec![target], ..Build::default() };
                make(global, &build, format!("FROM {source}\n"), Vec::new()).await?;
            }
        },
        Docker::Push { name } => {
            let name = kept.tag(&name)?;
            let (digest, _) = kept.find(&name).await?;
            output::line(&format!("{}: digest: {digest}", name.version()));
        }
        Docker::Pull { name } => match kept.own(&name)?.filter(|_| name.starts_with(ACCOUNT)) {
            Some(own) => output::line(&format!("Digest: {}", kept.find(&own).await?.0)),
            None => eprintln!("note: a worker fetches `{name}` when it is used"),
        },
        Docker::Build { .. } | Docker::Images | Docker::Other(_) => {}
    }
    Ok(())
}
