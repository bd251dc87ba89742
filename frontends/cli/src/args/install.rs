//! Arguments of the commands that install examples, shell completions and manual pages.

use std::path::PathBuf;

use clap::Args;

/// Arguments of `cluster example`.
#[derive(Debug, Args)]
pub struct ExampleArgs {
    /// The example to write, such as `digits`. Without a name, the examples are listed.
    pub name: Option<String>,
    /// Folder to write to. Existing files are never overwritten [default: the example's name].
    #[arg(long, short, value_name = "FOLDER", requires = "name")]
    pub output: Option<PathBuf>,
    /// For `burn`: the URL of Cohort's git repository, from which Cargo gets `cohort-burn` [default:
    /// the checkout that this program was built from].
    #[arg(long, value_name = "URL", requires = "name")]
    pub git: Option<String>,
}

/// Arguments of `cluster completions`.
#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// The shell.
    pub shell: clap_complete::Shell,
}

/// Arguments of `cluster manual`.
#[derive(Debug, Args)]
pub struct ManualArgs {
    /// Folder to write to, such as ~/.local/share/man/man1. Older pages are replaced.
    #[arg(long, short, value_name = "FOLDER")]
    pub output: PathBuf,
}
