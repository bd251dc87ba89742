//! Determines the command line and working directory of a container.
//!
//! A *command* is a workload that runs the user's own program. Below, "the command's folder" is its
//! working directory, and "the image's folder" is the image's `WORKDIR`.
//!
//! Source: "How Amazon SageMaker AI Runs Your Training Image" and "… Your Processing Container Image" in SageMaker's
//! developer guide.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use api::spec::command::CommandSpec;
use serde::{Deserialize, Serialize};

use super::image::ImageConfig;

/// Where SageMaker's training toolkits (the launchers in its images) look for the user's script.
pub(super) const CODE_DIR: &str = "/opt/ml/code";
/// The toolkits' entry point.
const TRAIN_EXECUTABLE: &str = "train";
/// A toolkit's `train` script mentions one of these packages near its start.
const TOOLKIT_PACKAGES: [&str; 2] = ["sagemaker_training", "sagemaker_containers"];
const HEADER_BYTES: u64 = 4096;

/// How a command's arguments combine with an image's entrypoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StartMode {
    /// Appends the arguments to the entrypoint, in the command's folder. Without arguments, runs
    /// the image's `CMD` in the image's folder.
    Command,
    /// The user gave no arguments, so `train` or `serve` follows the entrypoint, in the image's
    /// folder.
    Implied,
    /// Appends the arguments to the entrypoint, in the image's folder, like
    /// `docker run IMAGE ARGS`.
    Arguments,
    /// Replaces the entrypoint and its arguments, in the image's folder, like
    /// `docker run --entrypoint`.
    Entrypoint,
    /// Runs a script from the command's folder, which is copied to [`CODE_DIR`].
    Script,
}

impl StartMode {
    pub(crate) fn from_spec(spec: &CommandSpec) -> Self {
        // `request` is the original SageMaker API request, if there was one.
        let Some(request) = &spec.request else {
            return if spec.sagemaker && spec.argv.is_empty() {
                Self::Implied
            } else {
                Self::Command
            };
        };

        let has_field = |field: &str| {
            let sections = ["AlgorithmSpecification", "AppSpecification"];
            sections.iter().any(|section| request[section][field][0].is_string())
        };
        if has_field("ContainerEntrypoint") {
            Self::Entrypoint
        } else if has_field("ContainerArguments") || spec.source.is_none() {
            Self::Arguments
        } else {
            Self::Script
        }
    }

    /// Returns the full command line and its working directory, where `None` means the command's
    /// folder.
    pub(super) fn command_line(
        self,
        argv: &[String],
        image: &ImageConfig,
        find_executable: &dyn Fn(&str) -> Option<PathBuf>,
    ) -> (Vec<String>, Option<PathBuf>) {
        let working_dir =
            image.working_dir.as_deref().filter(|folder| !folder.as_os_str().is_empty());
        let image_dir = Path::new("/").join(working_dir.unwrap_or(Path::new("")));

        // `ENTRYPOINT [""]` clears the base image's entrypoint.
        let entrypoint = image.entrypoint.as_deref().filter(|args| *args != [""]);
        let prepend_entrypoint = |args: &[String]| {
            let args =
                if args.is_empty() { image.cmd.as_deref().unwrap_or_default() } else { args };
            [entrypoint.unwrap_or_default(), args].concat()
        };

        match self {
            Self::Command => (
                prepend_entrypoint(argv),
                (argv.is_empty() && working_dir.is_some()).then_some(image_dir),
            ),
            Self::Implied | Self::Arguments => (prepend_entrypoint(argv), Some(image_dir)),
            Self::Entrypoint => (argv.to_vec(), Some(image_dir)),
            Self::Script
                if find_executable(TRAIN_EXECUTABLE)
                    .is_some_and(|train| is_toolkit_script(&train)) =>
            {
                (prepend_entrypoint(&[TRAIN_EXECUTABLE.to_owned()]), Some(image_dir))
            }
            Self::Script => {
                if entrypoint.is_some() {
                    eprintln!(
                        "cluster: the image has no sagemaker-training, so the script runs instead of its ENTRYPOINT"
                    );
                }

                let mut argv = argv.to_vec();
                if let Some(interpreter) =
                    argv.first_mut().filter(|interpreter| find_executable(interpreter).is_none())
                {
                    let fallbacks = [("python", "python3"), ("python3", "python"), ("bash", "sh")];
                    let fallback = fallbacks.iter().find(|(name, fallback)| {
                        name == interpreter && find_executable(fallback).is_some()
                    });
                    if let Some((_, fallback)) = fallback {
                        *interpreter = (*fallback).to_owned();
                    }
                }
                (argv, Some(CODE_DIR.into()))
            }
        }
    }
}

/// Finds a program in a list of folders, such as `PATH`.
pub(super) fn find_program(folders: &OsStr, name: &str) -> Option<PathBuf> {
    std::env::split_paths(folders).map(|folder| folder.join(name)).find(|path| path.is_file())
}

fn is_toolkit_script(program: &Path) -> bool {
    let mut header = Vec::new();
    // An unreadable file is treated as not being a toolkit.
    let _ = File::open(program).and_then(|file| file.take(HEADER_BYTES).read_to_end(&mut header));
    TOOLKIT_PACKAGES.iter().any(|name| String::from_utf8_lossy(&header).contains(name))
}

/// Copies a folder over the image's files. Other files in `to` are left in place, since one may be
/// the entrypoint.
pub(crate) fn copy_over(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let file_type = entry.file_type()?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        match to.symlink_metadata() {
            Ok(existing) if !existing.is_dir() => fs::remove_file(&to)?,
            Ok(_) if !file_type.is_dir() => fs::remove_dir_all(&to)?,
            _ => {}
        }

        if file_type.is_dir() {
            copy_over(&from, &to)?;
        } else if file_type.is_symlink() {
            symlink(fs::read_link(from)?, to)?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn arguments_follow_docker_semantics() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("python3"), "").expect("written");
        let find_executable = |name: &str| find_program(folder.path().as_os_str(), name);
        let describe_command = |mode: StartMode, args: &str, image: &Value| {
            let args: Vec<String> = args.split_whitespace().map(String::from).collect();
            let image = ImageConfig::deserialize(image).expect("a description");
            let (argv, folder) = mode.command_line(&args, &image, &find_executable);
            format!("{} in {}", argv.join(" "), folder.unwrap_or("here".into()).display())
        };

        let full_config = json!({ "Entrypoint": ["e", "-v"], "Cmd": ["c"], "WorkingDir": "/app" });
        let bare_config = json!({ "Entrypoint": [""], "Cmd": ["c"], "WorkingDir": "" });
        for (mode, args, image, expected) in [
            (StartMode::Command, "", &full_config, "e -v c in /app"),
            (StartMode::Command, "a", &full_config, "e -v a in here"),
            (StartMode::Command, "", &bare_config, "c in here"),
            (StartMode::Arguments, "", &full_config, "e -v c in /app"),
            (StartMode::Arguments, "train", &full_config, "e -v train in /app"),
            (StartMode::Implied, "serve", &bare_config, "serve in /"),
            (StartMode::Entrypoint, "x", &full_config, "x in /app"),
            (
                StartMode::Script,
                "python t.py -n 1",
                &full_config,
                "python3 t.py -n 1 in /opt/ml/code",
            ),
        ] {
            assert_eq!(describe_command(mode, args, image), expected, "{mode:?}");
        }

        let train = folder.path().join(TRAIN_EXECUTABLE);
        fs::write(&train, "#!/bin/sh\nits own program").expect("written");
        assert_eq!(
            describe_command(StartMode::Script, "python3 t.py", &full_config),
            "python3 t.py in /opt/ml/code"
        );
        fs::write(&train, "from sagemaker_training.cli.train import main").expect("written");
        assert_eq!(
            describe_command(StartMode::Script, "python3 t.py", &full_config),
            "e -v train in /app"
        );
    }
}
