//! Which program of an image runs, and in which folder.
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

/// Where SageMaker's toolkits look for the user's script.
pub(super) const CODE: &str = "/opt/ml/code";
/// The program of these toolkits.
const TRAIN: &str = "train";
/// It names one of these packages near its beginning.
const TOOLKITS: [&str; 2] = ["sagemaker_training", "sagemaker_containers"];
const BEGINNING_BYTES: u64 = 4096;

/// What the words of a command mean in an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Start {
    /// They follow the entrypoint, in the folder of the command. Without any, the image's own command runs in its own folder.
    Command,
    /// There are none, so `train` or `serve` follows the entrypoint, in the image's folder.
    Implied,
    /// They follow the entrypoint, in the image's folder: `docker run IMAGE WORDS`.
    Arguments,
    /// They replace the entrypoint and its arguments, in the image's folder: `docker run --entrypoint`.
    Entrypoint,
    /// They call a script in the folder of the command, which is copied to [`CODE`].
    Script,
}

impl Start {
    pub(crate) fn of(spec: &CommandSpec) -> Self {
        let Some(request) = &spec.request else {
            return if spec.sagemaker && spec.argv.is_empty() {
                Self::Implied
            } else {
                Self::Command
            };
        };
        let has = |member: &str| {
            let parts = ["AlgorithmSpecification", "AppSpecification"];
            parts.iter().any(|part| request[part][member][0].is_string())
        };
        if has("ContainerEntrypoint") {
            Self::Entrypoint
        } else if has("ContainerArguments") || spec.source.is_none() {
            Self::Arguments
        } else {
            Self::Script
        }
    }

    /// The whole command line, and its folder unless that is the folder of the command. `find`: the path of a program.
    pub(super) fn line(
        self,
        argv: &[String],
        image: &ImageConfig,
        find: &dyn Fn(&str) -> Option<PathBuf>,
    ) -> (Vec<String>, Option<PathBuf>) {
        let own = image.working_dir.as_deref().filter(|folder| !folder.as_os_str().is_empty());
        let in_root = Path::new("/").join(own.unwrap_or(Path::new("")));
        // `ENTRYPOINT [""]` removes that of the base image.
        let entrypoint = image.entrypoint.as_deref().filter(|words| *words != [""]);
        let after_entrypoint = |words: &[String]| {
            let words =
                if words.is_empty() { image.cmd.as_deref().unwrap_or_default() } else { words };
            [entrypoint.unwrap_or_default(), words].concat()
        };
        match self {
            Self::Command => {
                (after_entrypoint(argv), (argv.is_empty() && own.is_some()).then_some(in_root))
            }
            Self::Implied | Self::Arguments => (after_entrypoint(argv), Some(in_root)),
            Self::Entrypoint => (argv.to_vec(), Some(in_root)),
            Self::Script if find(TRAIN).is_some_and(|train| is_toolkit(&train)) => {
                (after_entrypoint(&[TRAIN.to_owned()]), Some(in_root))
            }
            Self::Script => {
                if entrypoint.is_some() {
                    eprintln!(
                        "cluster: the image has no sagemaker-training, so the script runs instead of its ENTRYPOINT"
                    );
                }
                let mut argv = argv.to_vec();
                if let Some(runner) = argv.first_mut().filter(|runner| find(runner).is_none()) {
                    let others = [("python", "python3"), ("python3", "python"), ("bash", "sh")];
                    let other =
                        others.iter().find(|(name, other)| name == runner && find(other).is_some());
                    if let Some((_, other)) = other {
                        *runner = (*other).to_owned();
                    }
                }
                (argv, Some(CODE.into()))
            }
        }
    }
}

/// Finds a program in a list of folders, such as `PATH`.
pub(super) fn find_program(folders: &OsStr, name: &str) -> Option<PathBuf> {
    std::env::split_paths(folders).map(|folder| folder.join(name)).find(|path| path.is_file())
}

fn is_toolkit(program: &Path) -> bool {
    let mut beginning = Vec::new();
    // What cannot be read is no toolkit.
    let _ =
        File::open(program).and_then(|file| file.take(BEGINNING_BYTES).read_to_end(&mut beginning));
    TOOLKITS.iter().any(|name| String::from_utf8_lossy(&beginning).contains(name))
}

/// Copies a folder over what the image has there. The image's other files stay, because its entrypoint may be among them.
pub(crate) fn copy_over(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (kind, from, to) = (entry.file_type()?, entry.path(), to.join(entry.file_name()));
        match to.symlink_metadata() {
            Ok(found) if !found.is_dir() => fs::remove_file(&to)?,
            Ok(_) if !kind.is_dir() => fs::remove_dir_all(&to)?,
            _ => {}
        }
        if kind.is_dir() {
            copy_over(&from, &to)?;
        } else if kind.is_symlink() {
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
    fn words_mean_what_they_mean_to_docker() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("python3"), "").expect("written");
        let find = |name: &str| find_program(folder.path().as_os_str(), name);
        let line = |start: Start, words: &str, image: &Value| {
            let words: Vec<String> = words.split_whitespace().map(String::from).collect();
            let image = ImageConfig::deserialize(image).expect("a description");
            let (argv, folder) = start.line(&words, &image, &find);
            format!("{} in {}", argv.join(" "), folder.unwrap_or("here".into()).display())
        };
        let full = json!({ "Entrypoint": ["e", "-v"], "Cmd": ["c"], "WorkingDir": "/app" });
        let bare = json!({ "Entrypoint": [""], "Cmd": ["c"], "WorkingDir": "" });
        for (start, words, image, expected) in [
            (Start::Command, "", &full, "e -v c in /app"),
            (Start::Command, "a", &full, "e -v a in here"),
            (Start::Command, "", &bare, "c in here"),
            (Start::Arguments, "", &full, "e -v c in /app"),
            (Start::Arguments, "train", &full, "e -v train in /app"),
            (Start::Implied, "serve", &bare, "serve in /"),
            (Start::Entrypoint, "x", &full, "x in /app"),
            (Start::Script, "python t.py -n 1", &full, "python3 t.py -n 1 in /opt/ml/code"),
        ] {
            assert_eq!(line(start, words, image), expected, "{start:?}");
        }
        let train = folder.path().join(TRAIN);
        fs::write(&train, "#!/bin/sh\nits own program").expect("written");
        assert_eq!(line(Start::Script, "python3 t.py", &full), "python3 t.py in /opt/ml/code");
        fs::write(&train, "from sagemaker_training.cli.train import main").expect("written");
        assert_eq!(line(Start::Script, "python3 t.py", &full), "e -v train in /app");
    }
}
