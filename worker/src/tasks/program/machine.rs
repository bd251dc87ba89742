//! What a process gets of its host, and what its log says if it has asked for more.

use std::num::NonZeroU32;

use api::protocol::session::TrainAssignment;
use api::resources::{HostResources, Instance};
use api::spec::command::CommandSpec;
use api::units::ByteSize;

/// The part of a host that one process has.
pub(super) struct Machine<'a> {
    pub(super) host: &'a HostResources,
    /// Number of processes of its workload on the host, including this one.
    pub(super) processes: u32,
    /// Number of GPUs that it was granted.
    pub(super) gpus: u32,
    pub(super) has_driver: bool,
    /// Whether the host has accelerators that the worker does not manage.
    pub(super) has_others: bool,
}

/// Limits the threads of a rank that stands for an instance to its share of the host. Returns what its log should say.
pub(super) fn fit(rank: &mut TrainAssignment, host: &HostResources) -> Option<String> {
    let (requested, processes) = (rank.spec.requested.as_ref()?, rank.local_world_size);
    let machine = Machine { host, processes, gpus: 0, has_driver: false, has_others: false };
    let threads = &mut rank.spec.resources.threads_per_rank;
    *threads = NonZeroU32::new(machine.share()).map_or(*threads, |share| share.min(*threads));
    let smaller = requested.instance.as_ref().and_then(|instance| machine.smaller(instance));
    smaller.into_iter().chain(requested.note.clone()).reduce(|all, one| format!("{all}; {one}"))
}

impl Machine<'_> {
    fn share(&self) -> u32 {
        (self.host.cpus / self.processes.max(1)).max(1)
    }

    /// The number of processors that a program of SageMaker is told.
    pub(super) fn cpus(&self, spec: &CommandSpec) -> u32 {
        match (spec.resources.cpus, &spec.instance) {
            (Some(cpus), _) => cpus.ceil() as u32,
            (None, Some(instance)) => instance.size.cpus.get().min(self.share()),
            (None, None) => self.host.cpus.max(1),
        }
    }

    /// The number of threads with which it computes. Instances and replicas divide the host; other processes have one
    /// thread if there are several, as with torchrun.
    pub(super) fn threads(&self, spec: &CommandSpec) -> u32 {
        match spec.resources.cpus {
            Some(_) => self.cpus(spec),
            None if spec.sagemaker || self.processes <= 1 => self.cpus(spec).min(self.share()),
            None => 1,
        }
    }

    /// What it has asked for and does not get.
    pub(super) fn notes(&self, spec: &CommandSpec) -> Vec<String> {
        let mut notes = Vec::new();
        // One without memory is no type of machine: it only spreads the processes over the workers.
        let typed = spec.instance.as_ref().filter(|instance| instance.size.memory.0 > 0);
        notes.extend(typed.and_then(|instance| self.smaller(instance)));
        let (asked, on_host) = (spec.gpus_wanted(), self.host.gpus.len());
        if self.gpus < asked && on_host > self.gpus as usize {
            notes.push(
                "other GPUs of this host are in use, or there are too few for all instances".into(),
            );
        }
        if asked > 0 && self.gpus == 0 {
            notes.push("without a GPU, it computes on the processor".into());
        } else if self.gpus > 0 && !self.has_driver && !self.has_others {
            notes.push("this host has no NVIDIA driver, so the program cannot use its GPUs and computes on the processor".into());
        }
        if let Some(Instance { name, size }) = &spec.instance
            && let Some(accelerator) = &size.accelerator
        {
            notes.push(format!("the {accelerator} chips of {name} are not provided"));
        }
        notes
    }

    fn smaller(&self, Instance { name, size }: &Instance) -> Option<String> {
        let memory = ByteSize(self.host.memory.0 / u64::from(self.processes.max(1)));
        let is_enough = self.share() >= size.cpus.get()
            && (memory.0 == 0 || memory >= size.memory_needed())
            && self.gpus >= size.gpus;
        let describe = |cpus: u32, memory: ByteSize, gpus: u32| {
            let count = |number: u32, what: &str| match number {
                0 => format!("no {what}"),
                1 => format!("1 {what}"),
                _ => format!("{number} {what}s"),
            };
            let (cpus, gib) = (count(cpus, "processor"), memory.0 as f64 / f64::from(1 << 30));
            match size.gpus {
                0 => format!("{cpus} and {gib:.1} GiB of memory"),
                _ => format!("{cpus}, {gib:.1} GiB of memory and {}", count(gpus, "GPU")),
            }
        };
        (!is_enough).then(|| {
            let asked = describe(size.cpus.get(), size.memory, size.gpus);
            let given =
                describe(self.share().min(size.cpus.get()), memory.min(size.memory), self.gpus);
            format!("{name} has {asked}, but this instance runs with {given}")
        })
    }
}

#[cfg(test)]
mod tests {
    use api::resources::GpuList;
    use serde_json::{Value, json};

    use super::*;

    /// The threads and the notes of a process on a host with 8 processors, 31 GiB and 2 GPUs.
    fn given(mut spec: Value, processes: u32, gpus: u32) -> (u32, String) {
        (spec["name"], spec["argv"], spec["ranks"]) = ("a".into(), json!([]), 1.into());
        let spec: CommandSpec = serde_json::from_value(spec).expect("a command");
        let (memory, all) = (ByteSize(31 << 30), GpuList::Count(2).gpus());
        let host = HostResources { cpus: 8, memory, gpus: all, ..HostResources::default() };
        let machine = Machine { host: &host, processes, gpus, has_driver: true, has_others: false };
        (machine.threads(&spec), machine.notes(&spec).join("; "))
    }

    fn instance(cpus: u32, memory: &str, gpus: u32) -> Value {
        let size = json!({ "cpus": cpus, "memory": memory, "gpus": gpus });
        json!({ "sagemaker": true, "instance": { "name": "ml.x", "size": size } })
    }

    #[test]
    fn a_process_gets_its_share_of_the_threads() {
        let cases = [
            (json!({}), 1, 8),
            (json!({}), 2, 1),
            (json!({ "resources": { "cpus": 2.5 } }), 2, 3),
            (json!({ "sagemaker": true }), 2, 4),
            (instance(2, "8GiB", 0), 1, 2),
            (instance(8, "32GiB", 0), 1, 8),
        ];
        for (spec, processes, threads) in cases {
            assert_eq!(given(spec.clone(), processes, 0), (threads, String::new()), "{spec}");
        }
    }

    #[test]
    fn a_smaller_instance_says_what_it_has() {
        let expected = "ml.x has 48 processors, 192.0 GiB of memory and 4 GPUs, but this instance runs with 4 processors, \
                        15.5 GiB of memory and no GPU; other GPUs of this host are in use, or there are too few for all \
                        instances; without a GPU, it computes on the processor";
        assert_eq!(given(instance(48, "192GiB", 4), 2, 0), (4, expected.to_owned()));
        assert!(given(instance(8, "16GiB", 4), 1, 2).1.ends_with("16.0 GiB of memory and 2 GPUs"));
    }
}
