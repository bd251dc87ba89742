//! The distribution `mpi`: the script becomes a command that starts with `mpirun`, whose hosts the worker provides.
//! Source: `mpi.py` and `runner.py` of the toolkit `sagemaker-training`.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use serde_json::Value;

use super::script::own;
use crate::error::{ApiError, Result};

/// The images of AWS have it.
pub(super) const PACKAGE: &str = "mpi4py";
/// The toolkit's options that the user's may replace. Open MPI 5 misreads them with one dash.
const PLACEMENT: [(&str, &str); 2] = [("--bind-to", "none"), ("--map-by", "slot")];
/// Its other settings. As variables, because `mpirun` refuses a setting that is twice in its command line.
const VARIABLES: [(&str, &str); 6] = [
    ("NCCL_DEBUG", "INFO"),
    ("NCCL_MIN_NRINGS", "4"),
    ("OMPI_MCA_btl", "^openib"),
    ("OMPI_MCA_btl_vader_single_copy_mechanism", "none"),
    ("OMPI_MCA_pml", "ob1"),
    // Processes write to a terminal, so whole lines arrive. Otherwise the tags of `mpirun` would split them.
    ("PYTHONUNBUFFERED", ""),
];

pub(super) fn is_enabled(request: &Value) -> bool {
    own(request, "mpi_enabled").is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Puts `mpirun` in front of the script, and adds the variables that the user has not set.
pub(super) fn launch(
    request: &Value,
    argv: &mut Vec<String>,
    environment: &mut BTreeMap<String, String>,
) -> Result<()> {
    // The worker reads it, because it knows the default: the number of GPUs.
    count(request, "mpi_num_of_processes_per_host")?;
    let mut words = vec!["mpirun".to_owned(), "--tag-output".to_owned()];
    if let Some(total) = count(request, "mpi_num_processes")? {
        words.extend(["-np".to_owned(), total.to_string()]);
    }
    let custom = own(request, "mpi_custom_mpi_options").unwrap_or_default();
    let mut custom = custom.split_whitespace();
    while let Some(word) = custom.next() {
        match word.split_once('=').unwrap_or((word, "")) {
            // An option of the toolkit, not of `mpirun`.
            ("--NCCL_DEBUG", level) => {
                let level = Some(level).filter(|it| !it.is_empty()).or_else(|| custom.next());
                let text =
                    "custom_mpi_options: --NCCL_DEBUG has no value; expected one such as WARN";
                let level = level.ok_or_else(|| ApiError::validation(text.to_owned()))?;
                environment.insert("NCCL_DEBUG".to_owned(), level.to_owned());
            }
            ("-bind-to" | "-map-by" | "-rank-by", _) => words.push(format!("-{word}")),
            _ => words.push(word.to_owned()),
        }
    }
    for (option, value) in PLACEMENT {
        if !words.iter().any(|word| word.starts_with(option)) {
            words.splice(1..1, [option.to_owned(), value.to_owned()]);
        }
    }
    for (name, value) in VARIABLES {
        environment.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    }
    if argv.first().is_some_and(|program| program == "python") {
        // An exception then ends all processes. Otherwise the others would wait forever.
        argv.splice(1..1, ["-m".to_owned(), PACKAGE.to_owned()]);
    }
    argv.splice(..0, words);
    Ok(())
}

fn count(request: &Value, name: &str) -> Result<Option<NonZeroU16>> {
    let read = |found: String| {
        found.parse::<NonZeroU16>().map_err(|_| {
            ApiError::validation(format!(
                "the hyperparameter sagemaker_{name} is `{found}`; expected a number of processes from 1 to 65535"
            ))
        })
    };
    own(request, name).map(read).transpose()
}
