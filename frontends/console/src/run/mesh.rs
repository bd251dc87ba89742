//! The "Ranks" tab: where each rank sits in the parallelism mesh and on the workers.
//!
//! A gang is the set of ranks that run together. Each time it is re-formed, a new generation
//! starts.

use std::collections::BTreeMap;

use api::job::ParallelConfig;
use api::records::{Incident, InitialRank, JobStatus, Placement};
use api::{Generation, WorkloadSpec, format_count};
use maud::{Html, html};

use super::timeline::{collect_incidents, describe_source, incident_log_url};
use crate::logs;
use crate::parts::{self, card};

/// With more ranks than this, only rank numbers are shown.
const MAX_DETAILED_RANKS: usize = 64;

/// Groups ranks by pipeline stage, then by tensor group. Returns `None` if the ranks do not divide
/// evenly. In that case the trainer picks its own stage count from the model's number of blocks,
/// and the job's record does not say which.
fn group_ranks_by_stage(parallel: &ParallelConfig, ranks: u32) -> Option<Vec<Vec<Vec<u32>>>> {
    let ranks_per_replica = parallel.model_parallel_size();
    let tensor = parallel.tensor.get();
    let data_parallel_size = Some(ranks / ranks_per_replica).filter(|data_parallel_size| {
        *data_parallel_size > 0 && ranks.is_multiple_of(ranks_per_replica)
    })?;

    let mut stages =
        vec![vec![Vec::new(); data_parallel_size as usize]; parallel.pipeline.get() as usize];
    for rank in 0..ranks {
        let (data_index, stage) = ParallelConfig::mesh_position(rank, data_parallel_size, tensor);
        stages[stage as usize][data_index as usize].push(rank);
    }
    Some(stages)
}

struct GangView<'a> {
    id: &'a str,
    generation: Generation,
    placements: &'a [Placement],
    /// The generation in which the gang's oldest process started.
    oldest_generation: Generation,
    incidents: Vec<Incident>,
}

impl GangView<'_> {
    fn render_rank(&self, placement: &Placement, detail: &str) -> Html {
        let generation = self.generation;
        let rank = placement.rank;
        let process = placement.started_as.unwrap_or(InitialRank { generation, rank });

        // Surviving ranks are renumbered after a failure, so a replacement may not have the failed
        // rank's number. Recognize it by being newer than the oldest process.
        let joined_later = self.oldest_generation < process.generation;
        let incident = self.incidents.iter().rev().find(|candidate| {
            let affects_rank = candidate
                .rank
                .map_or(candidate.worker == placement.worker, |failed_rank| failed_rank == rank);
            (candidate.generation == generation && affects_rank)
                || (candidate.generation.next() == process.generation
                    && (affects_rank || joined_later))
        });
        let has_failed = incident.is_some_and(|it| it.generation == generation);

        let mut title =
            format!("Rank {} on {} {}", rank.0, placement.worker, format_gpus(placement))
                .trim_end()
                .to_owned();
        title.extend(incident.map(|failure| match has_failed {
            true => format!(": {}", failure.text),
            false => format!(", started after a failure in generation {}", failure.generation.0),
        }));

        html! {
            a.rank.failed[has_failed].replaced[incident.is_some() && !has_failed] href=(logs::log_url(self.id, Some(process), None)) title=(title) {
                (rank.0)
                @if incident.is_some() { (if has_failed { " ✕" } else { " ↻" }) }
                @if self.placements.len() <= MAX_DETAILED_RANKS && !detail.is_empty() { small { (detail) } }
            }
        }
    }

    fn render_mesh(&self, parallel: &ParallelConfig) -> Html {
        let ranks = self.placements.len();
        let pipeline = parallel.pipeline;
        let tensor = parallel.tensor.get();
        let Some(stages) = group_ranks_by_stage(parallel, ranks as u32) else {
            return html! { p.muted {
                (format_count(ranks, "rank")) " cannot be split into " (pipeline) " stages, so the trainer chose a different number of stages."
            } };
        };

        let placements: BTreeMap<_, _> =
            self.placements.iter().map(|placement| (placement.rank.0, placement)).collect();
        html! {
            p.muted {
                (stages[0].len()) " data × " (pipeline) " pipeline × " (tensor) " tensor. The "
                (if tensor > 1 { "boxes" } else { "ranks" }) " in a row compute different samples."
                @if tensor > 1 { " The ranks in a box shard each matrix." }
            }
            .mesh {
                @for (stage, groups) in stages.iter().enumerate() {
                    span { "Stage " (stage) }
                    div { @for group in groups {
                        .group.boxed[tensor > 1] { @for placement in group.iter().filter_map(|rank| placements.get(rank)) { (self.render_rank(placement, placement.worker.as_str())) } }
                    } }
                }
            }
        }
    }

    fn render_workers(&self) -> Html {
        let mut workers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        self.placements
            .iter()
            .for_each(|placement| workers.entry(&placement.worker).or_default().push(placement));
        html! {
            .hosts { @for (worker, placements) in workers {
                div { h3 { (worker) } .group { @for placement in placements { (self.render_rank(placement, &format_gpus(placement))) } } }
            } }
        }
    }
}

fn format_gpus(placement: &Placement) -> String {
    let ids: Vec<_> = placement.gpus.iter().map(u32::to_string).collect();
    if ids.is_empty() { String::new() } else { format!("GPU {}", ids.join(",")) }
}

pub(super) fn render_tab(id: &str, spec: &WorkloadSpec, status: &JobStatus) -> Html {
    let (generation, placements) = match &status.timeline.last_gang {
        Some((generation, placements)) => (*generation, placements),
        None => (status.generation, &status.gang),
    };
    let survivor_generations =
        placements.iter().filter_map(|placement| Some(placement.started_as?.generation));
    let oldest_generation = survivor_generations.min().unwrap_or(generation);
    let gang = GangView {
        id,
        generation,
        placements,
        oldest_generation,
        incidents: collect_incidents(status),
    };

    let failures = html! {
        @for incident in gang.incidents.iter().rev() {
            p { a href=(incident_log_url(id, incident)) { (parts::render_message(&describe_source(incident))) } " in generation " (incident.generation.0) ": " (parts::render_message(&incident.text)) }
        }
    };
    html! {
        @if placements.is_empty() {
            section.card.empty {
                h2 { "No ranks" }
                p.muted { (if generation.0 == 0 { "No process has been started." } else { "The release that ran it did not record rank placements." }) }
            }
        } @else {
            p.muted {
                "Generation " (generation.0) (if status.phase.is_active() { " has " } else { " had " }) (format_count(placements.len(), "rank")) ". Each is a link to its log."
                @if !gang.incidents.is_empty() { " ✕ marks a failed rank, ↻ a replacement." }
            }
            .stack.columns[placements.len() <= MAX_DETAILED_RANKS / 4] {
                @if let WorkloadSpec::Job(job) = spec { (card("Mesh", gang.render_mesh(&job.parallel))) }
                (card("Workers", gang.render_workers()))
            }
        }
        @if !gang.incidents.is_empty() { (card("Failures", failures)) }
    }
}

#[cfg(test)]
mod tests {
    use api::Rank;

    use super::*;

    fn parallel(pipeline: u32, tensor: u32) -> ParallelConfig {
        let [pipeline, tensor] = [pipeline, tensor].map(|it| it.try_into().expect("not 0"));
        ParallelConfig { pipeline, tensor, ..ParallelConfig::default() }
    }

    #[test]
    fn ranks_are_numbered_by_tensor_group_then_stage() {
        assert_eq!(
            group_ranks_by_stage(&parallel(2, 2), 8).expect("a mesh"),
            [[[0, 1], [2, 3]], [[4, 5], [6, 7]]]
        );
        assert_eq!(
            [3, 1, 0].map(|ranks| group_ranks_by_stage(&parallel(2, 1), ranks)),
            [None, None, None]
        );
    }

    #[test]
    fn each_of_1024_ranks_links_to_its_process_and_failures_are_marked() {
        let worker = |rank: u32| format!("w{}", rank / 8).parse().expect("a name");
        let mut placements: Vec<_> =
            (0..1_024).map(|rank| Placement::new(Rank(rank), worker(rank), rank % 8)).collect();
        // Rank 3 was lost. The later ranks were renumbered, and the new process is the last rank.
        for placement in &mut placements[..1_023] {
            let rank = Rank(placement.rank.0 + u32::from(placement.rank.0 >= 3));
            placement.started_as = Some(InitialRank { generation: Generation(1), rank });
        }

        let incident = |generation, rank: Option<u32>| Incident {
            time_ms: 0,
            generation: Generation(generation),
            rank: rank.map(Rank),
            worker: worker(16),
            process: None,
            text: "lost".into(),
        };
        let incidents = vec![incident(1, Some(3)), incident(2, None)];
        let gang = GangView {
            id: "a",
            generation: Generation(2),
            placements: &placements,
            oldest_generation: Generation(1),
            incidents,
        };

        let page = gang.render_mesh(&parallel(8, 4)).into_string();
        let match_counts = ["<a ", "rank failed", ">1023 ↻", "?rank=3&amp;generation=1\""]
            .map(|it| page.matches(it).count());
        assert_eq!(match_counts, [1_024, 8, 1, 0]);
        assert_eq!(page.matches("rank replaced").count(), 1);
        assert!(
            page.contains("32 data × 8 pipeline × 4 tensor") && page.len() < 150_000,
            "{}",
            page.len()
        );
    }
}
