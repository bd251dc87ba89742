//! The report of `cluster check gpu`. Text is printed as results arrive; JSON is printed at the
//! end.

use serde::Serialize;
use serde_json::{Value, json};
use trainer::check::{Host, Reduced, Speed};
use worker::LockedMemory;

use crate::args::Operation;
use crate::commands::bench::bus_factor;
use crate::error::{CliError, Result};
use crate::output;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Passed,
    Failed,
    /// The check did not run.
    Skipped,
}

#[derive(Serialize)]
struct Check {
    name: String,
    gpu: Option<u32>,
    state: State,
    detail: String,
}

#[derive(Default, Serialize)]
struct HostFacts {
    #[serde(skip_serializing_if = "Option::is_none")]
    worker: Option<String>,
    libraries: Vec<Value>,
    gpus: Vec<Value>,
    locked_memory: Option<LockedMemory>,
    warning: Option<String>,
}

#[derive(Default, Serialize)]
pub struct Report {
    #[serde(skip)]
    is_json: bool,
    version: &'static str,
    system: String,
    passed: bool,
    /// This host; empty with `--cluster`.
    #[serde(flatten)]
    own: HostFacts,
    /// The workers' hosts, with `--cluster`.
    hosts: Vec<HostFacts>,
    checks: Vec<Check>,
    speed: Vec<Value>,
    all_reduce: Vec<Value>,
}

impl Report {
    pub fn begin(is_json: bool) -> Self {
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let system = format!("Linux {} {}", kernel.trim(), std::env::consts::ARCH);
        let report = Self { is_json, version: env!("COHORT_VERSION"), system, ..Self::default() };
        report.line(&format!("Cohort {} on {}", report.version, report.system));
        report
    }

    fn line(&self, text: &str) {
        if !self.is_json {
            output::line(&output::cell(text));
        }
    }

    /// Adds the description of a worker's host, or of this host if `worker` is `None`.
    pub fn host(&mut self, worker: Option<&str>, host: Host, locked: LockedMemory) {
        let mut facts = HostFacts { worker: worker.map(Into::into), ..HostFacts::default() };
        worker.inspect(|name| self.line(&format!("{:<8} {name}", "worker")));

        for mut library in host.libraries {
            library.file = anonymous(&library.file);
            let of = if library.name == "driver" { "for CUDA " } else { "" };
            self.line(&format!("{:<8} {of}{}, {}", library.name, library.version, library.file));
            facts.libraries.push(json!(library));
        }
        host.without_nccl
            .inspect(|why| self.line(&format!("{:<8} none: {}", "NCCL", anonymous(why))));

        for (number, gpu) in host.gpus.iter().enumerate() {
            let (name, architecture, multiprocessors) =
                (&gpu.name, &gpu.architecture, gpu.multiprocessors);
            let memory = gpu.memory_bytes >> 20;
            self.line(&format!(
                "GPU {number:<4} {name}, {architecture}, {multiprocessors} multiprocessors, {memory} MiB"
            ));
            facts.gpus.push(json!({
                "gpu": number, "name": name, "architecture": architecture,
                "multiprocessors": multiprocessors, "memory_bytes": gpu.memory_bytes,
            }));
        }

        self.line(&format!("{:<8} {locked}", "network"));
        (facts.warning, facts.locked_memory) = (locked.warning(), Some(locked));
        facts.warning.as_ref().inspect(|text| self.line(&format!("{:<8} {text}", "warning")));
        self.line("");

        if worker.is_some() {
            // On a worker, the ranks themselves report an unsupported GPU.
            return self.hosts.push(facts);
        }
        self.own = facts;
        for (number, gpu) in (0..).zip(host.gpus) {
            gpu.refusal.inspect(|why| self.add(State::Failed, "support", Some(number), why));
        }
    }

    pub fn add(&mut self, state: State, name: &str, gpu: Option<u32>, detail: &str) {
        let word = match state {
            State::Passed => "passed",
            State::Failed => "FAILED",
            State::Skipped => "skipped",
        };

        let (of, detail) =
            (gpu.map(|gpu| format!("GPU {gpu}, ")).unwrap_or_default(), anonymous(detail));
        self.line(&format!("{word:<8} {of}{name}: {detail}"));
        self.checks.push(Check { name: name.into(), gpu, state, detail });
    }

    pub fn speed(&mut self, gpu: u32, Speed { precision, side, tflops }: Speed) {
        self.speed
            .push(json!({ "gpu": gpu, "precision": precision, "side": side, "tflops": tflops }));
    }

    /// Adds the all-reduce timings, using the columns and formulas of nccl-tests.
    pub fn sums(&mut self, sums: &[Reduced], ranks: u32) {
        let row = |[size, count, kind, op, root, time, algbw, busbw, wrong]: [&str; 9]| {
            format!(
                "{size:>12} {count:>12} {kind:>6} {op:>6} {root:>5} {time:>10} {algbw:>8} {busbw:>8} {wrong:>7}"
            )
        };
        if !sums.is_empty() {
            self.line(&row([
                "size", "count", "type", "redop", "root", "time", "algbw", "busbw", "#wrong",
            ]));
            self.line(
                row(["(B)", "(elements)", "", "", "", "(us)", "(GB/s)", "(GB/s)", ""]).trim_end(),
            );
        }

        for &Reduced { bytes, seconds, wrong } in sums {
            let (elements, algorithm) = (bytes / 4, bytes as f64 / seconds);
            let bus = algorithm * bus_factor(Operation::AllReduce, ranks);
            let [size, count, errors] = [bytes, elements, wrong].map(|number| number.to_string());
            let [time, algbw, busbw] =
                [seconds * 1e6, algorithm / 1e9, bus / 1e9].map(|it| format!("{it:.2}"));
            self.line(&row([&size, &count, "float", "sum", "-1", &time, &algbw, &busbw, &errors]));
            self.all_reduce.push(json!({
                "bytes": bytes, "count": elements, "ranks": ranks, "seconds": seconds,
                "algorithm_bandwidth": algorithm, "bus_bandwidth": bus, "wrong": wrong,
            }));
        }
    }

    /// Prints the summary. Fails if any check failed, or if none passed.
    pub fn end(mut self) -> Result<()> {
        let count = |state| self.checks.iter().filter(|check| check.state == state).count();
        let [passed, failed, skipped] = [State::Passed, State::Failed, State::Skipped].map(count);
        self.passed = failed == 0 && passed > 0;

        self.line("");
        self.line(&format!("{passed} passed, {failed} failed, {skipped} skipped"));
        if self.is_json {
            output::json(&self);
        }

        let error = match self.checks.iter().find(|check| check.state == State::Failed) {
            Some(Check { name, detail, .. }) => format!("the check has failed in {name}: {detail}"),
            None if passed == 0 => {
                "nothing was checked: the report says why each part was skipped".into()
            }
            None => return Ok(()),
        };
        Err(CliError::internal(error).told_by_result())
    }
}

/// Removes the user's name from all paths in `text`.
pub fn anonymous(text: &str) -> String {
    let variable = |name| std::env::var(name).unwrap_or_default();
    without_user(text, &variable("HOME"), &[variable("USER"), variable("LOGNAME")])
}

fn without_user(text: &str, home: &str, names: &[String]) -> String {
    let home = home.trim_end_matches('/');
    // The home folder may also be mounted under another path, so redact its last component too.
    let last = home.rsplit('/').take(1);
    let text = if home.is_empty() { text.into() } else { text.replace(&format!("{home}/"), "~/") };
    let names = names.iter().map(String::as_str).chain(last).filter(|name| !name.is_empty());
    names.fold(text, |text, name| text.replace(&format!("/{name}/"), "/USER/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_lose_the_name_of_the_user() {
        let text = "/home/ada/v/libcublas.so /scratch/al/x /nfs/ada/y /opt/canada/z";
        let expected = "~/v/libcublas.so /scratch/USER/x /nfs/USER/y /opt/canada/z";
        assert_eq!(without_user(text, "/home/ada/", &["al".into(), String::new()]), expected);
        assert_eq!(without_user(text, "/", &[]), text);
    }
}
