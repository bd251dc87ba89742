//! `cluster build`: sends a folder to a worker, where `python/cohort/build` builds its Dockerfile.

pub(super) mod docker;
mod ignored;
mod kept;

use std::path::{Path, PathBuf};

use api::ExitClass;
use api::protocol::session::ExitCause;
use api::records::Phase;
use api::spec::command::{BUILD_MODULE, CommandSpec};
use clap::Args;
use ignore::WalkBuilder;
use serde_json::json;

use self::ignored::Ignored;
use self::kept::Kept;
use super::run::{Started, conclude, follow};
use super::source;
use crate::args::{Global, QueueFlags};
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::signals::Signals;

/// The Dockerfile is passed in an environment variable, which Linux limits to 128 KiB.
const DOCKERFILE_BYTES_MAX: usize = 120_000;

/// Arguments of `cluster build`.
#[derive(Debug, Default, Args)]
pub struct Build {
    /// The folder with the files that the Dockerfile copies.
    folder: PathBuf,
    /// The name of the image. Repeat it for several names.
    #[arg(short, long, required = true, value_name = "NAME[:TAG]")]
    tag: Vec<String>,
    /// The Dockerfile; `-` is standard input [default: FOLDER/Dockerfile, or FOLDER/Containerfile].
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Set an ARG. KEY alone takes its value from this shell. Do not use this for secrets.
    #[arg(long, value_name = "KEY[=VALUE]")]
    build_arg: Vec<String>,
    /// Build this stage [default: the last one].
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Run every step again.
    #[arg(long)]
    no_cache: bool,
    /// Download the base images of other registries again.
    #[arg(long)]
    pull: bool,
    #[command(flatten)]
    queue: QueueFlags,
}

pub async fn build(global: &Global, args: &Build) -> Result<()> {
    let (image, digest) = make(global, args, args.dockerfile()?, Vec::new()).await?;
    let result = json!({ "image": image, "digest": digest });
    output::result(global, &result, &format!("built {image} ({digest})"));
    Ok(())
}

impl Build {
    fn path(&self) -> PathBuf {
        let usual = ["Dockerfile", "Containerfile"].map(|name| self.folder.join(name));
        let found = usual.iter().find(|path| path.exists()).unwrap_or(&usual[0]);
        self.file.as_ref().unwrap_or(found).clone()
    }

    fn dockerfile(&self) -> Result<String> {
        let path = self.path();
        let text = match path == Path::new("-") {
            true => std::io::read_to_string(std::io::stdin()),
            false => std::fs::read_to_string(&path),
        };
        let text = text.or_usage(format!("cannot read `{}`", path.display()))?;

        if text.len() > DOCKERFILE_BYTES_MAX || text.contains('\0') {
            let (path, most) = (path.display(), DOCKERFILE_BYTES_MAX);
            let text = format!("`{path}`: expected a text of at most {most} bytes");
            return Err(CliError::usage(text));
        }
        Ok(text)
    }

    /// Returns the options for the Python build module, except for the image tags.
    fn options(&self) -> Vec<String> {
        let with_value = |given: &String| match given.contains('=') {
            true => Some(given.clone()),
            false => Some(format!("{given}={}", std::env::var(given).ok()?)),
        };

        let arguments = self.build_arg.iter().filter_map(with_value);
        let arguments = arguments.map(|pair| format!("--build-arg={pair}"));
        arguments
            .chain(self.target.iter().map(|stage| format!("--target={stage}")))
            .chain(self.no_cache.then(|| "--no-cache".to_owned()))
            .chain(self.pull.then(|| "--pull".to_owned()))
            .collect()
    }
}

/// Builds an image and shows the progress. Returns the image's first name and its digest. Exits the
/// process if a build step fails.
async fn make(
    global: &Global,
    args: &Build,
    dockerfile: String,
    mut options: Vec<String>,
) -> Result<(String, String)> {
    let folder = args.folder.canonicalize().ok().filter(|folder| folder.is_dir());
    let no_folder = || CliError::usage(format!("`{}` is no folder", args.folder.display()));
    let folder = folder.ok_or_else(no_folder)?;
    let ignored = Ignored::of(&folder, &args.path())?;

    let (access, store, client) = Access::connected(global).await?;
    let kept = Kept::new(&access, &client).await?;
    let names = args.tag.iter().map(|name| kept.tag(name)).collect::<Result<Vec<_>>>()?;
    let first = names.first().ok_or_else(|| CliError::usage("name the image with -t NAME"))?;

    options.extend(names.iter().map(|it| format!("--tag={}:{}", it.repository, it.version())));
    options.extend(args.options());
    options.push(format!("--address={}", kept.address));
    let queue = args.queue.chosen().map_err(CliError::usage)?;

    let (root, skipped) = (folder.clone(), ignored.clone());
    let is_entered = move |entry: &ignore::DirEntry| {
        entry.depth() == 0 || source::is_wanted(entry) && !skipped.has_all(&root, entry.path())
    };
    let walk = WalkBuilder::new(&folder).standard_filters(false).filter_entry(is_entered).build();
    let mut tree = source::list_walk(&folder, walk, &source::secrets(&access))?;
    ignored.remove_from(&mut tree);
    let sent = source::send_tree(global, &folder, tree, &access, &store).await?;

    let number = api::random::random_hex::<4>().or_internal("cannot name the build")?;
    let plain = first.repository.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let name = format!("build-{plain:.40}-{number}").replace("--", "-").parse()?;
    let spec = CommandSpec {
        source: Some(sent),
        environment: [("COHORT_DOCKERFILE".to_owned(), dockerfile)].into(),
        queue,
        ..CommandSpec::of_module(name, BUILD_MODULE, options)
    };

    let mut signals = Signals::new()?;
    let started = Started::submit(&client, &spec).await?;
    let status = follow(global, &client, &started, &mut signals, false).await?;
    if let Some(status) = status.as_ref().ok().filter(|it| it.phase == Phase::Failed) {
        if global.json {
            return Err(CliError::new(ExitClass::JobFailed, status.reason.clone()));
        }
        let cause = status.first_cause.as_ref().map(|failure| &failure.cause);
        if matches!(cause, Some(ExitCause::Code { code: 1, .. })) {
            // The build's last output line has already explained the failure.
            std::process::exit(ExitClass::JobFailed.code().into());
        }
    }

    conclude(global, &spec.name, None, status)?;
    let (digest, _) = kept.find(first).await?;
    Ok((format!("{}:{}", first.repository, first.version()), digest))
}
