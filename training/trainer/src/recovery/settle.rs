//! Before the first step of a generation, the ranks settle on a state: each gets its part of it from
//! its own memory, from other ranks, from the store, or from the job's seed.

use api::fingerprint::{self, Change};
use api::protocol::control::ControlError;
use api::{Rank, Step};
use checkpoint::{Manifest, ManifestInfo, Restore};
use collective::{CollectiveError, Communicator, this_host};
use ops::Flat;
use store::Store;

use crate::error::TrainError;
use crate::parallel::{Layout, Mesh};
use crate::recovery::held::{Held, Progress};
use crate::recovery::place::Place;
use crate::recovery::{Move, Offer, Origin, origin};
use crate::settings;
use crate::state::TrainState;
use crate::train::optimizer::Optimizer;
use crate::train::samples;

/// Where checkpoints are, and what those of this job say about it.
type Saved<'a> = (&'a Store, &'a ManifestInfo);

/// What a generation begins with.
pub struct Settled {
    /// Where the state comes from.
    pub origin: Origin,
    /// The manifest of the checkpoint that the state came from, if it did.
    pub base: Option<Manifest>,
}

/// Gives every member its part of the newest state that they have together, or else of the one in
/// the store.
pub fn settle(
    held: &mut Held,
    mesh: &mut Mesh,
    communicator: &mut dyn Communicator,
    place: &Place,
    saved: Saved<'_>,
) -> Result<Settled, TrainError> {
    let step = held.state.as_ref().map(|state| state.step);
    let former = held.former.iter().filter(|state| Some(state.step) == step);
    let states = [held.state.as_ref(), held.copy.as_ref()].into_iter().chain(former.map(Some));
    let offer = Offer {
        step,
        is_ready: held.update.is_ready,
        layouts: states.map(|state| state.map(|state| state.layout.clone())).collect(),
        host: this_host().unwrap_or_else(|| format!("rank {}", place.rank)),
        reads_together: true,
    };
    let mine = serde_json::to_vec(&(offer, &held.progress)).map_err(unreadable)?;
    let mut offers: Vec<Offer> = Vec::new();
    let mut newest = Progress::default();
    for bytes in communicator.gather_bytes(&mine)? {
        let (offer, progress): (Offer, Progress) =
            serde_json::from_slice(&bytes).map_err(unreadable)?;
        if offer.step.is_some() && offers.iter().all(|other| other.step < offer.step) {
            newest = progress;
        }
        offers.push(offer);
    }
    let recorded = place.restore.as_ref().map(|fact| fact.step);
    let hosts: Vec<String> = offers.iter().map(|offer| offer.host.clone()).collect();
    *mesh = mesh.clone().on_hosts(&hosts);
    let wanted: Vec<Vec<Layout>> =
        (0..place.world_size).map(|rank| mesh.holdings(&held.table, rank)).collect();
    let origin = origin(&offers, &wanted, recorded);
    let own = &wanted[place.rank.0 as usize];
    let mut base = None;
    if let Some(lost) = offers.iter().filter_map(|offer| offer.step).max()
        && !matches!(origin, Origin::Members { .. })
        && place.rank == Rank(0)
    {
        let from = recorded
            .map_or("its beginning, because there is no checkpoint".into(), |step| {
                format!("the checkpoint at step {}", step.0)
            });
        println!("a part of the state of step {} is lost: the job continues from {from}", lost.0);
    }
    match &origin {
        Origin::Members { step, moves } => {
            if held.state.as_ref().is_some_and(|state| state.step < *step)
                && offers[place.rank.0 as usize].reaches(*step)
            {
                held.apply(newest.scale);
                held.progress = newest.clone();
            }
            // The gradient is that of the former parts.
            held.update = Default::default();
            let parts = ([&mut held.state, &mut held.copy], &mut held.former);
            let what = (*step, moves.as_slice());
            exchange(parts, own.clone(), &held.optimizer, communicator, what)?;
            held.progress = newest;
            if !moves.is_empty() {
                // If one rank comes out of this, all have their parts.
                communicator.barrier()?;
            }
            held.former.clear();
        }
        Origin::Checkpoint(step) => {
            (held.state, held.copy) = (None, None);
            held.former.clear();
            let read = |rank: Rank| {
                let place = Place { rank, ..place.clone() };
                let parts = wanted[rank.0 as usize].iter();
                let parts = parts.map(|layout| restored(held, layout.clone(), &place, saved));
                parts.collect::<Result<Vec<_>, _>>()
            };
            let parts = match mesh.is_divided() && offers.iter().all(|it| it.reads_together) {
                true => read_together(communicator, read)?,
                false => read(place.rank)?,
            };
            let mut parts = parts.into_iter();
            let Some((state, manifest)) = parts.next() else {
                return Err(ControlError("a rank without a part of the state".into()).into());
            };
            let copy = parts.next();
            let drawn = step.0 * u64::from(held.spec.batch.global.get());
            let kept = manifest.as_ref().and_then(|manifest| manifest.samples);
            held.progress = Progress {
                samples: kept
                    .or_else(|| {
                        Some(samples::beginning_at(drawn, held.training.network()?.train.len()))
                    })
                    .unwrap_or_default(),
                ..Default::default()
            };
            (held.state, held.copy) = (Some(state), copy.map(|(copy, _)| copy));
            base = manifest;
        }
        Origin::Beginning => {
            held.progress = Progress::default();
            held.former.clear();
            let mut own = own.iter().cloned();
            let mut next = || own.next().map(|part| TrainState::initial(part, held)).transpose();
            let parts = (next()?, next()?);
            (held.state, held.copy) = parts;
        }
    }
    held.update = Default::default();
    for state in held.state.iter_mut().chain(&mut held.copy) {
        state.buffers_mut().into_iter().for_each(|buffer| buffer.move_to(&held.device));
    }
    // Shards are gathered in 32 bits, so their copy would not be read.
    if let Some(state) = held.state.as_mut().filter(|_| mesh.shards() == 1) {
        state.values.keep_rounded_copy();
    }
    Ok(Settled { origin, base })
}

/// This rank's parts of a checkpoint of which no rank reads everything. `read` reads the parts of any rank.
///
/// The leader takes a rank with a state as proof that the checkpoint is whole, and then blames the host of a rank that
/// could not read it. So a rank keeps its parts only if it can also read those that others have found damaged.
fn read_together<T>(
    communicator: &mut dyn Communicator,
    read: impl Fn(Rank) -> Result<T, TrainError>,
) -> Result<T, TrainError> {
    let own = read(communicator.rank());
    let is_damaged = own.as_ref().is_err_and(|error| error.damaged().is_some());
    let found = communicator.gather_bytes(&[u8::from(is_damaged)]);
    let (own, found) = (own?, found?);
    let doubted: Vec<Rank> =
        (0..).zip(found).filter(|(_, it)| *it == [1]).map(|(rank, _)| Rank(rank)).collect();
    if doubted.is_empty() {
        return Ok(own);
    }
    // The memory may hold the parts of only one rank.
    drop(own);
    doubted.into_iter().try_for_each(|rank| read(rank).map(drop))?;
    read(communicator.rank())
}

/// A part of the state of the checkpoint that the leader named; one of other data or settings is
/// refused. If it seems damaged, it is read a second time, because giving it up costs the job all
/// steps since the checkpoint before.
fn restored(
    held: &Held,
    layout: Layout,
    place: &Place,
    saved: Saved<'_>,
) -> Result<(TrainState, Option<Manifest>), TrainError> {
    let read = read_state(held, layout.clone(), place, saved);
    match &read {
        Err(error) if error.damaged().is_some() => {
            tracing::warn!(%error, "reading the checkpoint once more");
            read_state(held, layout, place, saved)
        }
        _ => read,
    }
}

fn read_state(
    held: &Held,
    layout: Layout,
    place: &Place,
    saved: Saved<'_>,
) -> Result<(TrainState, Option<Manifest>), TrainError> {
    let mut state = TrainState::blank(layout, &held.optimizer);
    let Some(fact) = &place.restore else { return Ok((state, None)) };
    let failed = |error| TrainError::restore(fact.step, error);
    let mut restore = Restore::with_store(saved.0.clone(), fact).map_err(failed)?;
    check(held, restore.manifest(), saved.1, fact.step)?;
    state.restore(&held.table, &mut restore, place.rank)?;
    Ok((state, Some(restore.manifest().clone())))
}

/// Gives this rank the parts that it wants. If the transfer breaks off, it still has its old ones. After it,
/// they are in `old`, because other ranks may still need them.
fn exchange(
    (held, old): ([&mut Option<TrainState>; 2], &mut Vec<TrainState>),
    wanted: Vec<Layout>,
    optimizer: &Optimizer,
    communicator: &mut dyn Communicator,
    (step, moves): (Step, &[Move]),
) -> Result<(), CollectiveError> {
    let current = |state: &&TrainState| state.step == step;
    let former = held.each_ref().map(|state| state.as_ref().filter(current));
    let blank = |(layout, former): (&Layout, &Option<&TrainState>)| match former {
        Some(former) if former.layout == *layout => None,
        _ => Some(TrainState::blank(layout.clone(), optimizer)),
    };
    let mut new: Vec<Option<TrainState>> = wanted.iter().zip(&former).map(blank).collect();
    let rank = communicator.rank();
    for Move { tensor, range, from, to, part } in moves {
        let all = former.iter().copied().flatten().chain(old.iter().filter(current));
        let mut held = all.filter(|state| *from == rank && state.layout.tensor == *tensor);
        let source = held.find_map(|state| Some((state.buffers(), state.layout.local(range)?)));
        let target = new.get_mut(*part).and_then(Option::as_mut).filter(|_| *to == rank);
        let at = target.as_ref().and_then(|state| state.layout.local(range));
        let Some((target, at)) = target.zip(at) else {
            let Some((buffers, at)) = source else { continue };
            for buffer in buffers.into_iter().filter(|buffer| !buffer.is_empty()) {
                communicator.send((&*buffer.view(at.clone()).read()).into(), *to)?;
            }
            continue;
        };
        for (index, buffer) in target.buffers_mut().map(Flat::on_host).into_iter().enumerate() {
            match &source {
                _ if buffer.is_empty() => {}
                Some((own, from)) => {
                    buffer[at.clone()].copy_from_slice(&own[index].view(from.clone()).read());
                }
                None => communicator.recv((&mut buffer[at.clone()]).into(), *from)?,
            }
        }
    }
    for (index, state) in held.into_iter().enumerate() {
        let complete = match new.get_mut(index).map(Option::take) {
            Some(None) => continue,
            complete => complete.flatten().map(|new| TrainState { step, ..new }),
        };
        old.extend(std::mem::replace(state, complete).filter(|state| state.step == step));
    }
    Ok(())
}

/// An error if a checkpoint was made with other data, settings or, in a strict job, numerics.
fn check(held: &Held, found: &Manifest, info: &ManifestInfo, step: Step) -> Result<(), TrainError> {
    // Only release ffd6ef9 had the threads in its fingerprints. Its digest includes the stop conditions, which may have
    // changed since. `resume` cannot change the other settings.
    let (spec, base) = (&held.spec, held.training.base());
    let is_former = found.fingerprint.contains(" threads=")
        || settings::former_digests(spec, base)?.contains(&found.spec_digest);
    for (what, found, expected) in [
        ("training data", &found.data_digest, &info.data_digest),
        (
            "settings",
            if is_former { &info.spec_digest } else { &found.spec_digest },
            &info.spec_digest,
        ),
    ] {
        if found != expected {
            return Err(TrainError::Job(format!(
                "the checkpoint at step {} was made with other {what} (digest {found}, now \
                 {expected}): restore them, or submit a new job",
                step.0
            )));
        }
    }
    let strict = spec.parallel.determinism == api::job::Determinism::Strict;
    let change = fingerprint::change(&found.fingerprint, &info.fingerprint);
    if change != Change::None {
        let message = format!(
            "the checkpoint at step {} was made under the numeric fingerprint `{}`, this rank has \
             `{}`: the result would differ in its last bits",
            step.0, found.fingerprint, info.fingerprint
        );
        if strict && change == Change::Other {
            return Err(TrainError::Job(format!(
                "{message}; run on the same kind of host, or set parallel.determinism = \"relaxed\""
            )));
        }
        eprintln!("warning: {message}");
    }
    Ok(())
}

fn unreadable(error: serde_json::Error) -> TrainError {
    ControlError(format!("a member's offer: {error}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run_ranks;
    use crate::train::schedule::{Schedule, Shape};

    const OPTIMIZER: Optimizer = Optimizer {
        rule: planner::Rule::AdamW { beta1: 0.9, beta2: 0.99, epsilon: 1e-8 },
        weight_decay: 0.0,
        clip_norm: 0.0,
        schedule: Schedule {
            shape: Shape::Constant,
            peak: 0.1,
            min_ratio: 0.0,
            warmup: 0,
            total: 1,
        },
    };

    fn state(step: u64, value: f32) -> TrainState {
        let mut state = TrainState::blank(Layout::of(0..1000), &OPTIMIZER);
        state.step = Step(step);
        state.buffers_mut().into_iter().for_each(|buffer| buffer.on_host().fill(value));
        state
    }

    /// Rank 0 holds step 5 and leaves after it has sent `sent` of its three buffers. The state that
    /// rank 1 holds then; it held step 4 before if `has_state`.
    fn received(has_state: bool, sent: usize) -> Option<TrainState> {
        let mut states = run_ranks(2, |rank, mut group| {
            if rank == Rank(0) {
                let mut state = state(5, 1.5);
                for buffer in state.buffers_mut().into_iter().take(sent) {
                    group.send((&*buffer.read()).into(), Rank(1)).expect("sent");
                }
                return None;
            }
            let (mut held, mut copy) = (has_state.then(|| state(4, 0.5)), None);
            let moves = [Move { tensor: 0, range: 0..1000, from: Rank(0), to: Rank(1), part: 0 }];
            let mut old = Vec::new();
            let parts = ([&mut held, &mut copy], &mut old);
            let wanted = vec![Layout::of(0..1000)];
            let outcome = exchange(parts, wanted, &OPTIMIZER, &mut group, (Step(5), &moves));
            assert_eq!(outcome.is_ok(), sent == 3, "{outcome:?}");
            held
        });
        states.pop().flatten()
    }

    /// For each rank, the part that it keeps, or else whether it reports damage. `fails`: whether a rank cannot read a part.
    fn read_by(ranks: u32, fails: impl Fn(Rank, Rank) -> bool + Sync) -> Vec<Result<Rank, bool>> {
        run_ranks(ranks, |rank, mut group| {
            let read = |part| {
                let (key, problem) = (String::new(), String::new());
                let error = checkpoint::RestoreError::NotRecorded { key, problem };
                if fails(rank, part) { Err(TrainError::restore(Step(5), error)) } else { Ok(part) }
            };
            read_together(&mut group, read).map_err(|error| error.damaged().is_some())
        })
    }

    #[test]
    fn a_rank_of_an_earlier_release_is_not_expected_to_read_together() {
        let former = r#"{"step":null,"is_ready":false,"layouts":[null,null],"host":"a"}"#;
        assert!(!serde_json::from_str::<Offer>(former).expect("an offer").reads_together);
    }

    #[test]
    fn a_damaged_part_fails_all_ranks_and_a_bad_host_only_its_own() {
        for ranks in 2..=5 {
            let kept = |bad: Option<Rank>| -> Vec<Result<Rank, bool>> {
                let one = |rank| if Some(rank) == bad { Err(true) } else { Ok(rank) };
                (0..ranks).map(Rank).map(one).collect()
            };
            assert_eq!(read_by(ranks, |_, _| false), kept(None));
            for bad in (0..ranks).map(Rank) {
                let all = vec![Err(true); ranks as usize];
                assert_eq!(read_by(ranks, |_, part| part == bad), all, "the part of {bad}");
                assert_eq!(read_by(ranks, |rank, _| rank == bad), kept(Some(bad)));
                assert_eq!(read_by(ranks, |rank, part| rank == Rank(0) || part == bad), all);
            }
        }
    }

    #[test]
    fn a_transfer_that_breaks_off_leaves_what_was_held_before() {
        for sent in 0..3 {
            assert!(received(false, sent).is_none(), "half a state was kept");
            let kept = received(true, sent).expect("its own");
            assert_eq!((kept.step, kept.values.read()[0]), (Step(4), 0.5));
        }
        let whole = received(true, 3).expect("the sender's");
        assert_eq!((whole.step, whole.values.read()[999]), (Step(5), 1.5));
        assert_eq!(whole.optimizer.v.read()[0], 1.5);
    }
}
