//! The ranks of a workload: their places in the mesh, and on the workers.

use std::collections::BTreeMap;

use api::job::Parallel;
use api::records::{Incident, JobStatus, Placement, StartedAs};
use api::{Generation, Spec, count};
use maud::{Markup, html};

use super::timeline::{incidents, log_of, who};
use crate::logs;
use crate::parts::{self, card};

/// More ranks are shown by their numbers alone.
const DETAILED_MAX: usize = 64;

/// The ranks of each stage, in their tensor groups. Nothing if the ranks are no multiple of the stages: the trainer
/// then chooses the stages by the model's blocks, which the record does not have.
fn stages(parallel: &Parallel, ranks: u32) -> Option<Vec<Vec<Vec<u32>>>> {
    let (same, tensor) = (parallel.ranks_with_same_samples(), parallel.tensor.get());
    let data = Some(ranks / same).filter(|data| *data > 0 && ranks.is_multiple_of(same))?;
    let mut stages = vec![vec![Vec::new(); data as usize]; parallel.pipeline.get() as usize];
    for rank in 0..ranks {
        let (place, stage) = Parallel::place(rank, data, tensor);
        stages[stage as usize][place as usize].push(rank);
    }
    Some(stages)
}

struct Gang<'a> {
    id: &'a str,
    generation: Generation,
    places: &'a [Placement],
    /// The generation in which its oldest process was started.
    oldest: Generation,
    incidents: Vec<Incident>,
}

impl Gang<'_> {
    fn cell(&self, place: &Placement, detail: &str) -> Markup {
        let (generation, rank) = (self.generation, place.rank);
        let process = place.started_as.unwrap_or(StartedAs { generation, rank });
        // Survivors are numbered anew, so beside them any new process is the replacement.
        let has_joined = self.oldest < process.generation;
        let incident = self.incidents.iter().rev().find(|it| {
            let is_same = it.rank.map_or(it.worker == place.worker, |failed| failed == rank);
            (it.generation == generation && is_same)
                || (it.generation.next() == process.generation && (is_same || has_joined))
        });
        let has_failed = incident.is_some_and(|it| it.generation == generation);
        let mut title =
            format!("Rank {} on {} {}", rank.0, place.worker, gpus(place)).trim_end().to_owned();
        title.extend(incident.map(|it| match has_failed {
            true => format!(": {}", it.text),
            false => format!(", started after a failure in generation {}", it.generation.0),
        }));
        html! {
            a.rank.failed[has_failed].replaced[incident.is_some() && !has_failed] href=(logs::link(self.id, Some(process), None)) title=(title) {
                (rank.0)
                @if incident.is_some() { (if has_failed { " ✕" } else { " ↻" }) }
                @if self.places.len() <= DETAILED_MAX && !detail.is_empty() { small { (detail) } }
            }
        }
    }

    fn mesh(&self, parallel: &Parallel) -> Markup {
        let (ranks, pipeline, tensor) =
            (self.places.len(), parallel.pipeline, parallel.tensor.get());
        let Some(stages) = stages(parallel, ranks as u32) else {
            return html! { p.muted {
                (count(ranks, "rank")) " cannot be divided into " (pipeline) " stages, so the trainer has chosen another number of stages."
            } };
        };
        let places: BTreeMap<_, _> =
            self.places.iter().map(|place| (place.rank.0, place)).collect();
        html! {
            p.muted {
                (stages[0].len()) " data × " (pipeline) " pipeline × " (tensor) " tensor. The "
                (if tensor > 1 { "boxes" } else { "ranks" }) " of a row compute different samples."
                @if tensor > 1 { " The ranks in a box divide each matrix." }
            }
            .mesh {
                @for (stage, groups) in stages.iter().enumerate() {
                    span { "Stage " (stage) }
                    div { @for group in groups {
                        .group.boxed[tensor > 1] { @for place in group.iter().filter_map(|rank| places.get(rank)) { (self.cell(place, place.worker.as_str())) } }
                    } }
                }
            }
        }
    }

    fn workers(&self) -> Markup {
        let mut workers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        self.places.iter().for_each(|place| workers.entry(&place.worker).or_default().push(place));
        html! {
            .hosts { @for (worker, places) in workers {
                div { h3 { (worker) } .group { @for place in places { (self.cell(place, &gpus(place))) } } }
            } }
        }
    }
}

fn gpus(place: &Placement) -> String {
    let ids: Vec<_> = place.gpus.iter().map(u32::to_string).collect();
    if ids.is_empty() { String::new() } else { format!("GPU {}", ids.join(",")) }
}

pub(super) fn tab(id: &str, spec: &Spec, status: &JobStatus) -> Markup {
    let (generation, places) = match &status.timeline.last_gang {
        Some((generation, places)) => (*generation, places),
        None => (status.generation, &status.gang),
    };
    let survivors = places.iter().filter_map(|place| Some(place.started_as?.generation));
    let oldest = survivors.min().unwrap_or(generation);
    let gang = Gang { id, generation, places, oldest, incidents: incidents(status) };
    let failures = html! {
        @for it in gang.incidents.iter().rev() {
            p { a href=(log_of(id, it)) { (parts::sentence(&who(it))) } " in generation " (it.generation.0) ": " (parts::sentence(&it.text)) }
        }
    };
    html! {
        @if places.is_empty() {
            section.card.empty {
                h2 { "No ranks" }
                p.muted { (if generation.0 == 0 { "No process has been started." } else { "The release that ran it did not keep the places of its ranks." }) }
            }
        } @else {
            p.muted {
                "Generation " (generation.0) (if status.phase.is_active() { " has " } else { " had " }) (count(places.len(), "rank")) ". Each is a link to its log."
                @if !gang.incidents.is_empty() { " ✕ has failed, ↻ has replaced one that failed." }
            }
            .stack.columns[places.len() <= DETAILED_MAX / 4] {
                @if let Spec::Job(job) = spec { (card("Mesh", gang.mesh(&job.parallel))) }
                (card("Workers", gang.workers()))
            }
        }
        @if !gang.incidents.is_empty() { (card("Failures", failures)) }
    }
}

#[cfg(test)]
mod tests {
    use api::Rank;

    use super::*;

    fn parallel(pipeline: u32, tensor: u32) -> Parallel {
        let [pipeline, tensor] = [pipeline, tensor].map(|it| it.try_into().expect("not 0"));
        Parallel { pipeline, tensor, ..Parallel::default() }
    }

    #[test]
    fn tensor_groups_come_first_and_stages_last() {
        assert_eq!(
            stages(&parallel(2, 2), 8).expect("a mesh"),
            [[[0, 1], [2, 3]], [[4, 5], [6, 7]]]
        );
        assert_eq!([3, 1, 0].map(|ranks| stages(&parallel(2, 1), ranks)), [None, None, None]);
    }

    #[test]
    fn each_of_1024_ranks_links_to_its_process_and_failures_are_marked() {
        let worker = |rank: u32| format!("w{}", rank / 8).parse().expect("a name");
        let mut places: Vec<_> =
            (0..1_024).map(|rank| Placement::new(Rank(rank), worker(rank), rank % 8)).collect();
        // Rank 3 was lost. The later ones have moved up, and the new process is the last.
        for place in &mut places[..1_023] {
            let rank = Rank(place.rank.0 + u32::from(place.rank.0 >= 3));
            place.started_as = Some(StartedAs { generation: Generation(1), rank });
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
        let gang = Gang {
            id: "a",
            generation: Generation(2),
            places: &places,
            oldest: Generation(1),
            incidents,
        };
        let page = gang.mesh(&parallel(8, 4)).into_string();
        let found = ["<a ", "rank failed", ">1023 ↻", "?rank=3&amp;generation=1\""]
            .map(|it| page.matches(it).count());
        assert_eq!(found, [1_024, 8, 1, 0]);
        assert_eq!(page.matches("rank replaced").count(), 1);
        assert!(
            page.contains("32 data × 8 pipeline × 4 tensor") && page.len() < 150_000,
            "{}",
            page.len()
        );
    }
}
