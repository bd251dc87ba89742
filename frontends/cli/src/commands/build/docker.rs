//! The program `docker` of `cluster env --docker`. There are no local images: every name is one in the cluster's registry.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use clap::{Args, Parser};
use serde_json::{Value, json};

use super::kept::{Kept, Manifest, missing};
use super::{Build, make};
use crate::args::Global;
use crate::certificates::{make_private_folder, write_private};
use crate::commands::get::{Get, get};
use crate::context::{Access, CLIENT_FILE, KEY_VARIABLE, LOGIN_FILE, cluster_dir, login_folder};
use crate::error::{CliError, Context, Result};
use crate::output;

/// The key with which `cluster env` was called. The shell's own `cluster` keeps its user.
const OWN_KEY: &str = "COHORT_DOCKER_KEY";

/// What `docker` was called with.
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
        /// KEY=VALUE for the image.
        #[arg(long)]
        label: Vec<String>,
        /// Such as linux/amd64.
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
    /// Check that the cluster has an image: building and tagging have put it there.
    Push { name: String },
    /// Check that the cluster has an image, unless it is one of another registry.
    Pull { name: String },
    /// Accept a login to ECR, which is not needed.
    Login {
        server: String,
        #[arg(short = 'u', long = "username", hide = true)]
        _user: Option<String>,
        #[arg(short = 'p', long = "password", hide = true, allow_hyphen_values = true)]
        _password: Option<String>,
        #[arg(short = 'e', hide = true)]
        _email: Option<String>,
        #[arg(long, hide = true)]
        password_stdin: bool,
    },
    /// List the cluster's images.
    #[command(alias = "ls")]
    Images,
    /// Describe an image.
    Inspect { name: String },
    #[command(external_subcommand)]
    Other(Vec<String>),
}

#[derive(Parser)]
struct List {
    #[command(flatten)]
    get: Get,
}

/// Writes the program to a folder, and returns the variables with which a shell finds it.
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
    let paths: OsString =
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
        Docker::Images => get(global, &List::parse_from(["get", "images"]).get).await?,
        Docker::Other(words) => other(&words)?,
        named => with_registry(global, named).await?,
    }
    Ok(())
}

fn other(words: &[String]) -> Result<()> {
    let verb = words.first().map_or("", String::as_str);
    if ["rmi", "rm", "logout"].contains(&verb) || words.iter().take(2).any(|it| it == "prune") {
        eprintln!(
            "note: this host has nothing to remove; `cluster delete NAME --kind image` deletes an image of the cluster"
        );
        return Ok(());
    }
    Err(CliError::usage(format!(
        "`docker {verb}` needs a Docker daemon, and this is the `docker` of `cluster env --docker`: \
         `cluster run --image NAME` runs an image"
    )))
}

async fn with_registry(global: &Global, command: Docker) -> Result<()> {
    let (access, _, client) = Access::connected(global).await?;
    let kept = Kept::new(&access, &client).await?;
    let find = async |name: &str| match kept.own(name)? {
        Some(own) => kept.find(&own).await,
        None => Ok(None),
    };
    match command {
        Docker::Login { server, password_stdin, .. } => {
            if password_stdin {
                // Otherwise the program that writes it could fail.
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            }
            let host = server.rsplit("://").next().and_then(|it| it.split('/').next());
            let host = host.unwrap_or_default();
            if kept.own(&format!("{host}/any"))?.is_none() {
                eprintln!(
                    "note: this password is not used: workers reach {host} with their own logins"
                );
            }
            output::line("Login Succeeded");
        }
        Docker::Tag { source, target } => match (kept.tag(&target)?, find(&source).await?) {
            (name, Some(manifest)) => kept.put(&name, manifest).await?,
            // As the base of a build, a worker fetches it from its own registry.
            (_, None) if kept.own(&source)?.is_none() => {
                let empty = tempfile::tempdir().or_internal("cannot make a folder")?;
                let folder = empty.path().to_owned();
                let build = Build { folder, tag: vec![target], ..Build::default() };
                make(global, &build, format!("FROM {source}\n"), Vec::new()).await?;
            }
            // Not Docker Hub's image of this name: its build may have failed.
            (_, None) => return Err(missing(&kept.tag(&source)?)),
        },
        Docker::Push { name } => {
            let name = kept.tag(&name)?;
            let Manifest { digest, bytes, .. } = kept.existing(&name).await?;
            output::line(&format!("{}: digest: {digest} size: {}", name.version(), bytes.len()));
        }
        Docker::Pull { name } => match (kept.own(&name)?, find(&name).await?) {
            (_, Some(found)) => output::line(&format!("Digest: {}", found.digest)),
            (Some(own), None) if own.host.is_some() => return Err(missing(&own)),
            _ => eprintln!(
                "note: `{name}` is not in the cluster: a worker fetches it when it is used"
            ),
        },
        Docker::Inspect { name: given } => {
            let name = kept.own(&given)?.map_or_else(|| kept.tag(&given), Ok)?;
            let Manifest { digest, bytes, .. } = kept.existing(&name).await?;
            let manifest: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            let id = manifest["config"]["digest"].as_str();
            let config = match id {
                Some(id) => kept.config(&name, id).await?,
                None => Value::Null,
            };
            let described = json!([{
                "Id": id, "RepoTags": [given], "RepoDigests": [format!("{}@{digest}", name.repository)],
                "Created": config["created"], "Architecture": config["architecture"], "Os": config["os"],
                "Config": config["config"],
            }]);
            output::line(&format!("{described:#}"));
        }
        Docker::Build { .. } | Docker::Images | Docker::Other(_) => {}
    }
    Ok(())
}
