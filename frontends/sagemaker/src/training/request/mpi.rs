//! Implements the `mpi` distribution by running the script under `mpirun`. The worker supplies the
//! host list.
//!
//! Sources: `mpi.py` and `runner.py` in the `sagemaker-training` toolkit.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use serde_json::Value;

use super::script::reserved_hyperparameter;
use crate::error::{ApiError, Result};

/// The AWS images include this package.
pub(super) const MPI_PACKAGE: &str = "mpi4py";
/// The toolkit's default options, which the user may override. Open MPI 5 misparses their
/// single-dash forms.
const DEFAULT_PLACEMENT: [(&str, &str); 2] = [("--bind-to", "none"), ("--map-by", "slot")];
/// The toolkit's other defaults. They are set as environment variables because `mpirun` rejects a
/// setting that appears twice on its command line.
const DEFAULT_VARIABLES: [(&str, &str); 6] = [
    ("NCCL_DEBUG", "INFO"),
    ("NCCL_MIN_NRINGS", "4"),
    ("OMPI_MCA_btl", "^openib"),
    ("OMPI_MCA_btl_vader_single_copy_mechanism", "none"),
    ("OMPI_MCA_pml", "ob1"),
    // Turn unbuffered output off, because `mpirun` would insert its output tags in the middle of
    // lines. Lines still appear promptly: the processes write to a terminal, which is
    // line-buffered.
    ("PYTHONUNBUFFERED", ""),
];

pub(super) fn is_enabled(request: &Value) -> bool {
    reserved_hyperparameter(request, "mpi_enabled")
        .is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Puts `mpirun` in front of the script, and adds the variables that the user has not set.
pub(super) fn wrap_with_mpirun(
    request: &Value,
    argv: &mut Vec<String>,
    environment: &mut BTreeMap<String, String>,
) -> Result<()> {
    // This count is only validated here. The worker applies it, because only the worker knows the
    // default, which is its GPU count.
    parse_process_count(request, "mpi_num_of_processes_per_host")?;

    let mut mpirun_args = vec!["mpirun".to_owned(), "--tag-output".to_owned()];
    if let Some(total) = parse_process_count(request, "mpi_num_processes")? {
        mpirun_args.extend(["-np".to_owned(), total.to_string()]);
    }

    let custom_options =
        reserved_hyperparameter(request, "mpi_custom_mpi_options").unwrap_or_default();
    let mut custom_options = custom_options.split_whitespace();
    while let Some(arg) = custom_options.next() {
        match arg.split_once('=').unwrap_or((arg, "")) {
            // This is a toolkit option, not an `mpirun` option.
            ("--NCCL_DEBUG", level) => {
                let level =
                    Some(level).filter(|it| !it.is_empty()).or_else(|| custom_options.next());
                let message =
                    "custom_mpi_options: --NCCL_DEBUG has no value; expected one such as WARN";
                let level = level.ok_or_else(|| ApiError::validation(message.to_owned()))?;
                environment.insert("NCCL_DEBUG".to_owned(), level.to_owned());
            }
            ("-bind-to" | "-map-by" | "-rank-by", _) => mpirun_args.push(format!("-{arg}")),
            _ => mpirun_args.push(arg.to_owned()),
        }
    }

    for (option, value) in DEFAULT_PLACEMENT {
        if !mpirun_args.iter().any(|arg| arg.starts_with(option)) {
            mpirun_args.splice(1..1, [option.to_owned(), value.to_owned()]);
        }
    }
    for (name, value) in DEFAULT_VARIABLES {
        environment.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    }

    if argv.first().is_some_and(|program| program == "python") {
        // With `-m mpi4py`, an exception aborts all processes instead of leaving the others waiting
        // forever.
        argv.splice(1..1, ["-m".to_owned(), MPI_PACKAGE.to_owned()]);
    }
    argv.splice(..0, mpirun_args);
    Ok(())
}

fn parse_process_count(request: &Value, name: &str) -> Result<Option<NonZeroU16>> {
    let parse_count = |value: String| {
        value.parse::<NonZeroU16>().map_err(|_| {
            ApiError::validation(format!(
                "the hyperparameter sagemaker_{name} is `{value}`; expected a number of processes from 1 to 65535"
            ))
        })
    };
    reserved_hyperparameter(request, name).map(parse_count).transpose()
}
