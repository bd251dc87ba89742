//! `cluster build`: sends a folder to a worker, where `python/cohort/build` builds its Dockerfile.

pub(super) mod docker;
mod dockerignore;
mod registry;

use std::path::{Path, PathBuf};

use api::ExitClass;
use api::protocol::session::ExitCause;
use api::records::Phase;
use api::spec::command::{BUILD_MODULE, CommandSpec};
use clap::Args;
use ignore::WalkBuilder;
use serde_json::json;

use self::dockerignore::IgnoreRules;
use self::registry::ImageRegistry;
use super::run::{SubmittedCommand, follow_output, report_outcome};
use super::source;
use crate::args::{GlobalArgs, QueueFlags};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::signals::Signals;

/// The Dockerfile is passed in an environment variable, which Linux limits to 128 KiB.
const MAX_DOCKERFILE_BYTES: usize = 120_000;

/// Arguments of `cluster build`.
#[derive(Debug, Default, Args)]
pub struct BuildArgs {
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

/// Runs `cluster build`.
pub async fn build(global: &GlobalArgs, args: &BuildArgs) -> Result<()> {
    let (image, digest) = build_image(global, args, args.read_dockerfile()?, Vec::new()).await?;
    let result = json!({ "image": image, "digest": digest });
    output::print_result(global, &result, &format!("built {image} ({digest})"));
    Ok(())
}

impl BuildArgs {
    fn dockerfile_path(&self) -> PathBuf {
        let candidates = ["Dockerfile", "Containerfile"].map(|name| self.folder.join(name));
        let default_path = candidates.iter().find(|path| path.exists()).unwrap_or(&candidates[0]);
        self.file.as_ref().unwrap_or(default_path).clone()
    }

    fn read_dockerfile(&self) -> Result<String> {
        let path = self.dockerfile_path();
        let text = match path == Path::new("-") {
            true => std::io::read_to_string(std::io::stdin()),
            false => std::fs::read_to_string(&path),
        };
        let text = text.or_usage(format!("cannot read `{}`", path.display()))?;

        if text.len() > MAX_DOCKERFILE_BYTES || text.contains('\0') {
            let path = path.display();
            let max_bytes = MAX_DOCKERFILE_BYTES;
            let message = format!("`{path}`: expected a text file of at most {max_bytes} bytes");
            return Err(CliError::usage(message));
        }
        Ok(text)
    }

    /// Returns the options for the Python build module, except for the image tags.
    fn module_options(&self) -> Vec<String> {
        let with_value = |build_arg: &String| match build_arg.contains('=') {
            true => Some(build_arg.clone()),
            false => Some(format!("{build_arg}={}", std::env::var(build_arg).ok()?)),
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
async fn build_image(
    global: &GlobalArgs,
    args: &BuildArgs,
    dockerfile: String,
    mut options: Vec<String>,
) -> Result<(String, String)> {
    let folder = args.folder.canonicalize().ok().filter(|folder| folder.is_dir());
    let not_a_folder = || CliError::usage(format!("`{}` is not a folder", args.folder.display()));
    let folder = folder.ok_or_else(not_a_folder)?;
    let ignore_rules = IgnoreRules::load(&folder, &args.dockerfile_path())?;

    let (access, store, client) = ClusterAccess::find_and_connect(global).await?;
    let registry = ImageRegistry::new(&access, &client).await?;
    let names = args.tag.iter().map(|name| registry.parse_tag(name)).collect::<Result<Vec<_>>>()?;
    let primary_name =
        names.first().ok_or_else(|| CliError::usage("name the image with -t NAME"))?;

    options.extend(names.iter().map(|it| format!("--tag={}:{}", it.repository, it.version())));
    options.extend(args.module_options());
    options.push(format!("--address={}", registry.address));
    let queue = args.queue.to_queue_settings().map_err(CliError::usage)?;

    let root = folder.clone();
    let rules_for_walk = ignore_rules.clone();
    let should_visit = move |entry: &ignore::DirEntry| {
        entry.depth() == 0
            || source::should_upload(entry) && !rules_for_walk.ignores_subtree(&root, entry.path())
    };
    let walk = WalkBuilder::new(&folder).standard_filters(false).filter_entry(should_visit).build();
    let key_folders = source::cluster_key_folders(&access);
    let (mut tree, mut secrets) = source::list_walked_files(&folder, walk, &key_folders)?;
    // Without such a file, `COPY .` would succeed and give another image than Docker's.
    secrets.retain(|name| !ignore_rules.is_ignored(name));
    if !secrets.is_empty() {
        return Err(CliError::usage(format!(
            "the build context has files that may hold secrets, which others could read in the \
             store: {}; list them in .dockerignore, or send one with a line `!NAME` in {}",
            source::format_names(secrets),
            worker::IGNORE_FILE
        )));
    }
    ignore_rules.remove_from(&mut tree);
    let uploaded_source = source::upload_tree(global, &folder, tree, &access, &store).await?;

    let suffix = api::random::random_hex::<4>().or_internal("cannot generate a build name")?;
    let sanitized_name =
        primary_name.repository.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let name = format!("build-{sanitized_name:.40}-{suffix}").replace("--", "-").parse()?;
    let spec = CommandSpec {
        source: Some(uploaded_source),
        environment: [("COHORT_DOCKERFILE".to_owned(), dockerfile)].into(),
        queue,
        ..CommandSpec::from_module(name, BUILD_MODULE, options)
    };

    let mut signals = Signals::new()?;
    let submission = SubmittedCommand::submit(&client, &spec).await?;
    // `false`: Ctrl-C stops the build without asking for confirmation.
    let status = follow_output(global, &client, &submission, &mut signals, false).await?;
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

    report_outcome(global, &spec.name, None, status)?;
    let (digest, _) = registry.find_image(primary_name).await?;
    Ok((format!("{}:{}", primary_name.repository, primary_name.version()), digest))
}
