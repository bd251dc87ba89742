//! Computes a process's share of its host, and the log notes for when it requested more.

use std::num::NonZeroU32;

use api::protocol::session::TrainAssignment;
use api::resources::{HostResources, InstanceType};
use api::spec::command::CommandSpec;
use api::units::ByteSize;

/// The part of a host that one process has.
pub(super) struct HostShare<'a> {
    pub(super) host: &'a HostResources,
    /// Number of processes of its workload on the host, including this one.
    pub(super) processes: u32,
    /// The number of GPUs granted to the process.
    pub(super) gpus: u32,
    pub(super) has_driver: bool,
    /// Whether the host has accelerators that the worker does not manage.
    pub(super) has_other_accelerators: bool,
}

/// Caps the threads of a rank that emulates a SageMaker instance at its share of the host. Returns
/// a note for its log.
pub(super) fn limit_threads(rank: &mut TrainAssignment, host: &HostResources) -> Option<String> {
    let requested = rank.spec.requested.as_ref()?;
    let processes = rank.local_world_size;
    let machine =
        HostShare { host, processes, gpus: 0, has_driver: false, has_other_accelerators: false };
    let threads = &mut rank.spec.resources.threads_per_rank;
    *threads = NonZeroU32::new(machine.cpu_share()).map_or(*threads, |share| share.min(*threads));

    let shortfall =
        requested.instance.as_ref().and_then(|instance| machine.describe_shortfall(instance));
    shortfall
        .into_iter()
        .chain(requested.note.clone())
        .reduce(|joined, note| format!("{joined}; {note}"))
}

impl HostShare<'_> {
    fn cpu_share(&self) -> u32 {
        (self.host.cpus / self.processes.max(1)).max(1)
    }

    /// Returns the CPU count to report to a SageMaker program.
    pub(super) fn cpus(&self, spec: &CommandSpec) -> u32 {
        match (spec.resources.cpus, &spec.instance) {
            (Some(cpus), _) => cpus.ceil() as u32,
            (None, Some(instance)) => instance.size.cpus.get().min(self.cpu_share()),
            (None, None) => self.host.cpus.max(1),
        }
    }

    /// Returns the CPU count of a process that splits the host with the workload's others.
    pub(super) fn exclusive_cpus(&self, spec: &CommandSpec) -> u32 {
        match spec.resources.cpus {
            Some(_) => self.cpus(spec),
            None => self.cpus(spec).min(self.cpu_share()),
        }
    }

    /// Returns the process's memory limit, or else its share of the host or of its instance type.
    pub(super) fn memory(&self, spec: &CommandSpec) -> ByteSize {
        let host_share = ByteSize(self.host.memory.0 / u64::from(self.processes.max(1)));
        let instance_memory = spec.instance.as_ref().map(|instance| instance.size.memory);
        let instance_memory = instance_memory.filter(|memory| memory.0 > 0);
        spec.resources.memory.unwrap_or(instance_memory.map_or(host_share, |it| it.min(host_share)))
    }

    /// Returns the number of compute threads. Instances and replicas split the host's CPUs. Other
    /// processes get one thread each if there are several, as with torchrun.
    pub(super) fn threads(&self, spec: &CommandSpec) -> u32 {
        let has_own_cpus = spec.resources.cpus.is_some() || spec.sagemaker || self.processes <= 1;
        if has_own_cpus { self.exclusive_cpus(spec) } else { 1 }
    }

    /// Describes the resources that the process requested but does not get.
    pub(super) fn shortfall_notes(&self, spec: &CommandSpec) -> Vec<String> {
        let mut notes = Vec::new();
        // An instance without memory is not a real machine type. It only spreads the processes
        // across workers.
        let instance_type = spec.instance.as_ref().filter(|instance| instance.size.memory.0 > 0);
        notes.extend(instance_type.and_then(|instance| self.describe_shortfall(instance)));

        let requested_gpus = spec.requested_gpus();
        let host_gpus = self.host.gpus.len();
        if self.gpus < requested_gpus && host_gpus > self.gpus as usize {
            notes.push(
                "other GPUs of this host are in use, or there are too few for all instances".into(),
            );
        }
        if requested_gpus > 0 && self.gpus == 0 {
            notes.push("without a GPU, it runs on the CPU".into());
        } else if self.gpus > 0 && !self.has_driver && !self.has_other_accelerators {
            notes.push("this host has no NVIDIA driver, so the program cannot use its GPUs and runs on the CPU".into());
        }

        if let Some(InstanceType { name, size }) = &spec.instance
            && let Some(accelerator) = &size.accelerator
        {
            notes.push(format!("the {accelerator} chips of {name} are not provided"));
        }
        notes
    }

    fn describe_shortfall(&self, InstanceType { name, size }: &InstanceType) -> Option<String> {
        let memory = ByteSize(self.host.memory.0 / u64::from(self.processes.max(1)));
        let is_enough = self.cpu_share() >= size.cpus.get()
            && (memory.0 == 0 || memory >= size.memory_needed())
            && self.gpus >= size.gpus;

        let describe = |cpus: u32, memory: ByteSize, gpus: u32| {
            let count = |number: u32, noun: &str| match number {
                0 => format!("no {noun}"),
                1 => format!("1 {noun}"),
                _ => format!("{number} {noun}s"),
            };
            let cpus = count(cpus, "CPU");
            let gib = memory.0 as f64 / f64::from(1 << 30);
            match size.gpus {
                0 => format!("{cpus} and {gib:.1} GiB of memory"),
                _ => format!("{cpus}, {gib:.1} GiB of memory and {}", count(gpus, "GPU")),
            }
        };

        (!is_enough).then(|| {
            let requested = describe(size.cpus.get(), size.memory, size.gpus);
            let actual =
                describe(self.cpu_share().min(size.cpus.get()), memory.min(size.memory), self.gpus);
            format!("{name} has {requested}, but this instance runs with {actual}")
        })
    }
}

#[cfg(test)]
mod tests {
    use api::resources::GpuList;
    use serde_json::{Value, json};

    use super::*;

    /// Returns a process's threads and notes on a host with 8 CPUs, 31 GiB and 2 GPUs.
    fn threads_and_notes(mut spec: Value, processes: u32, gpus: u32) -> (u32, String) {
        (spec["name"], spec["argv"], spec["ranks"]) = ("a".into(), json!([]), 1.into());
        let spec: CommandSpec = serde_json::from_value(spec).expect("a command");
        let memory = ByteSize(31 << 30);
        let host_gpus = GpuList::Count(2).gpus();
        let host = HostResources { cpus: 8, memory, gpus: host_gpus, ..HostResources::default() };
        let machine = HostShare {
            host: &host,
            processes,
            gpus,
            has_driver: true,
            has_other_accelerators: false,
        };
        (machine.threads(&spec), machine.shortfall_notes(&spec).join("; "))
    }

    fn instance(cpus: u32, memory: &str, gpus: u32) -> Value {
        let size = json!({ "cpus": cpus, "memory": memory, "gpus": gpus });
        json!({ "sagemaker": true, "instance": { "name": "ml.x", "size": size } })
    }

    #[test]
    fn a_process_gets_its_share_of_the_threads() {
        // Each case is (spec, processes on the host, expected threads).
        let cases = [
            (json!({}), 1, 8),
            (json!({}), 2, 1),
            (json!({ "resources": { "cpus": 2.5 } }), 2, 3),
            (json!({ "sagemaker": true }), 2, 4),
            (instance(2, "8GiB", 0), 1, 2),
            (instance(8, "32GiB", 0), 1, 8),
        ];
        for (spec, processes, threads) in cases {
            assert_eq!(
                threads_and_notes(spec.clone(), processes, 0),
                (threads, String::new()),
                "{spec}"
            );
        }
    }

    #[test]
    fn undersized_instance_reports_its_resources() {
        let expected = "ml.x has 48 CPUs, 192.0 GiB of memory and 4 GPUs, but this instance \
                        runs with 4 CPUs, 15.5 GiB of memory and no GPU; other GPUs of this \
                        host are in use, or there are too few for all instances; without a GPU, \
                        it runs on the CPU";
        assert_eq!(threads_and_notes(instance(48, "192GiB", 4), 2, 0), (4, expected.to_owned()));
        assert!(
            threads_and_notes(instance(8, "16GiB", 4), 1, 2)
                .1
                .ends_with("16.0 GiB of memory and 2 GPUs")
        );
    }
}
