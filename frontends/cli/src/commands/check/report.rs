//! The report of `cluster check gpu`. Text is printed as results arrive; JSON is printed at the
//! end.

use serde::Serialize;
use serde_json::{Value, json};
use trainer::check::{AllReduceResult, HostInfo, MatmulSpeed};
use worker::LockedMemory;

use crate::args::CollectiveOperation;
use crate::commands::bench::bus_factor;
use crate::error::{CliError, Result};
use crate::output;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckState {
    Passed,
    Failed,
    /// The check did not run.
    Skipped,
}

#[derive(Serialize)]
struct CheckResult {
    name: String,
    gpu: Option<u32>,
    state: CheckState,
    detail: String,
}

#[derive(Default, Serialize)]
struct HostDescription {
    #[serde(skip_serializing_if = "Option::is_none")]
    worker: Option<String>,
    libraries: Vec<Value>,
    gpus: Vec<Value>,
    locked_memory: Option<LockedMemory>,
    warning: Option<String>,
}

#[derive(Default, Serialize)]
pub struct GpuReport {
    #[serde(skip)]
    is_json: bool,
    version: &'static str,
    system: String,
    passed: bool,
    /// This host; empty with `--cluster`.
    #[serde(flatten)]
    local_host: HostDescription,
    /// The workers' hosts, with `--cluster`.
    hosts: Vec<HostDescription>,
    checks: Vec<CheckResult>,
    speed: Vec<Value>,
    all_reduce: Vec<Value>,
}

impl GpuReport {
    pub fn start(is_json: bool) -> Self {
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let system = format!("Linux {} {}", kernel.trim(), std::env::consts::ARCH);
        let report = Self { is_json, version: env!("COHORT_VERSION"), system, ..Self::default() };
        report.print_line(&format!("Cohort {} on {}", report.version, report.system));
        report
    }

    fn print_line(&self, text: &str) {
        if !self.is_json {
            output::print_line(&output::sanitize(text));
        }
    }

    /// Adds the description of a worker's host, or of this host if `worker` is `None`.
    pub fn add_host(&mut self, worker: Option<&str>, probe: HostInfo, locked_memory: LockedMemory) {
        let mut description =
            HostDescription { worker: worker.map(Into::into), ..HostDescription::default() };
        worker.inspect(|name| self.print_line(&format!("{:<8} {name}", "worker")));

        for mut library in probe.libraries {
            library.file = redact_user(&library.file);
            let prefix = if library.name == "driver" { "for CUDA " } else { "" };
            self.print_line(&format!(
                "{:<8} {prefix}{}, {}",
                library.name, library.version, library.file
            ));
            description.libraries.push(json!(library));
        }
        probe.nccl_error.inspect(|reason| {
            self.print_line(&format!("{:<8} none: {}", "NCCL", redact_user(reason)))
        });

        for (number, gpu) in probe.gpus.iter().enumerate() {
            let name = &gpu.name;
            let architecture = &gpu.architecture;
            let multiprocessors = gpu.multiprocessors;
            let memory = gpu.memory_bytes >> 20;
            self.print_line(&format!(
                "GPU {number:<4} {name}, {architecture}, {multiprocessors} multiprocessors, {memory} MiB"
            ));
            description.gpus.push(json!({
                "gpu": number, "name": name, "architecture": architecture,
                "multiprocessors": multiprocessors, "memory_bytes": gpu.memory_bytes,
            }));
        }

        self.print_line(&format!("{:<8} {locked_memory}", "network"));
        (description.warning, description.locked_memory) =
            (locked_memory.warning(), Some(locked_memory));
        description
            .warning
            .as_ref()
            .inspect(|text| self.print_line(&format!("{:<8} {text}", "warning")));
        self.print_line("");

        if worker.is_some() {
            // On a worker, the ranks themselves report an unsupported GPU.
            return self.hosts.push(description);
        }
        self.local_host = description;
        for (number, gpu) in (0..).zip(probe.gpus) {
            gpu.unsupported_reason.inspect(|reason| {
                self.add_check(CheckState::Failed, "support", Some(number), reason)
            });
        }
    }

    pub fn add_check(&mut self, state: CheckState, name: &str, gpu: Option<u32>, detail: &str) {
        let label = match state {
            CheckState::Passed => "passed",
            CheckState::Failed => "FAILED",
            CheckState::Skipped => "skipped",
        };

        let prefix = gpu.map(|gpu| format!("GPU {gpu}, ")).unwrap_or_default();
        let detail = redact_user(detail);
        self.print_line(&format!("{label:<8} {prefix}{name}: {detail}"));
        self.checks.push(CheckResult { name: name.into(), gpu, state, detail });
    }

    pub fn add_speed(&mut self, gpu: u32, MatmulSpeed { precision, side, tflops }: MatmulSpeed) {
        self.speed
            .push(json!({ "gpu": gpu, "precision": precision, "side": side, "tflops": tflops }));
    }

    /// Adds the all-reduce timings, using the columns and formulas of nccl-tests.
    pub fn add_all_reduce_timings(&mut self, measurements: &[AllReduceResult], ranks: u32) {
        let format_row = |[size, count, kind, op, root, time, algbw, busbw, wrong]: [&str; 9]| {
            format!(
                "{size:>12} {count:>12} {kind:>6} {op:>6} {root:>5} {time:>10} {algbw:>8} {busbw:>8} {wrong:>7}"
            )
        };
        if !measurements.is_empty() {
            self.print_line(&format_row([
                "size", "count", "type", "redop", "root", "time", "algbw", "busbw", "#wrong",
            ]));
            self.print_line(
                format_row(["(B)", "(elements)", "", "", "", "(us)", "(GB/s)", "(GB/s)", ""])
                    .trim_end(),
            );
        }

        for &AllReduceResult { bytes, seconds, wrong_elements } in measurements {
            // The elements are 4-byte floats.
            let elements = bytes / 4;
            let algorithm_bandwidth = bytes as f64 / seconds;
            let bus_bandwidth =
                algorithm_bandwidth * bus_factor(CollectiveOperation::AllReduce, ranks);
            let [size, count, errors] =
                [bytes, elements, wrong_elements].map(|number| number.to_string());
            let [time, algbw, busbw] =
                [seconds * 1e6, algorithm_bandwidth / 1e9, bus_bandwidth / 1e9]
                    .map(|it| format!("{it:.2}"));
            // An all-reduce has no root rank, which nccl-tests shows as -1.
            self.print_line(&format_row([
                &size, &count, "float", "sum", "-1", &time, &algbw, &busbw, &errors,
            ]));
            self.all_reduce.push(json!({
                "bytes": bytes, "count": elements, "ranks": ranks, "seconds": seconds,
                "algorithm_bandwidth": algorithm_bandwidth, "bus_bandwidth": bus_bandwidth, "wrong": wrong_elements,
            }));
        }
    }

    /// Prints the summary. Fails if any check failed, or if none passed.
    pub fn finish(mut self) -> Result<()> {
        let count = |state| self.checks.iter().filter(|check| check.state == state).count();
        let [passed, failed, skipped] =
            [CheckState::Passed, CheckState::Failed, CheckState::Skipped].map(count);
        self.passed = failed == 0 && passed > 0;

        self.print_line("");
        self.print_line(&format!("{passed} passed, {failed} failed, {skipped} skipped"));
        if self.is_json {
            output::print_json(&self);
        }

        let error = match self.checks.iter().find(|check| check.state == CheckState::Failed) {
            Some(CheckResult { name, detail, .. }) => {
                format!("the check has failed in {name}: {detail}")
            }
            None if passed == 0 => {
                "nothing was checked: the report says why each part was skipped".into()
            }
            None => return Ok(()),
        };
        Err(CliError::internal(error).mark_reported_in_result())
    }
}

/// Removes the user's name from all paths in `text`.
pub fn redact_user(text: &str) -> String {
    let variable = |name| std::env::var(name).unwrap_or_default();
    redact_paths(text, &variable("HOME"), &[variable("USER"), variable("LOGNAME")])
}

fn redact_paths(text: &str, home: &str, names: &[String]) -> String {
    let home = home.trim_end_matches('/');
    // The home folder may also be mounted under another path, so redact its last component too.
    let home_name = home.rsplit('/').take(1);
    let text = if home.is_empty() { text.into() } else { text.replace(&format!("{home}/"), "~/") };
    let names = names.iter().map(String::as_str).chain(home_name).filter(|name| !name.is_empty());
    names.fold(text, |text, name| text.replace(&format!("/{name}/"), "/USER/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_name_is_redacted_from_paths() {
        let text = "/home/ada/v/libcublas.so /scratch/al/x /nfs/ada/y /opt/canada/z";
        let expected = "~/v/libcublas.so /scratch/USER/x /nfs/USER/y /opt/canada/z";
        assert_eq!(redact_paths(text, "/home/ada/", &["al".into(), String::new()]), expected);
        assert_eq!(redact_paths(text, "/", &[]), text);
    }
}
