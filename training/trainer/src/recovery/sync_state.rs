//! Synchronizes the training state after the ranks form a new process group (a *generation*). Each
//! rank publishes an *offer* that describes the state it holds. It then gets its part from its own
//! memory, from other ranks, from a checkpoint, or from the job's seed.

use api::fingerprint::{self, FingerprintChange};
use api::protocol::control::ControlError;
use api::{Rank, Step};
use checkpoint::{CheckpointReader, Manifest, ManifestInfo};
use collective::{CollectiveError, Communicator, local_host_id};
use ops::FlatBuffer;
use store::Store;

use crate::earlier_files::was_decoded_differently;
use crate::error::TrainError;
use crate::parallel::{Mesh, StateLayout};
use crate::recovery::membership::Membership;
use crate::recovery::rank_state::{RankState, TrainProgress};
use crate::recovery::{StateOffer, StateSource, StateTransfer, choose_state_source};
use crate::settings;
use crate::state::TrainState;
use crate::train::optimizer::Optimizer;
use crate::train::samples;

/// The checkpoint store, and the metadata that this job's checkpoints must match.
type CheckpointAccess<'a> = (&'a Store, &'a ManifestInfo);

/// Describes the state that a generation starts with.
pub struct SyncedState {
    /// Where the state comes from.
    pub state_source: StateSource,
    /// The manifest, if the state came from a checkpoint.
    pub base: Option<Manifest>,
}

/// Gives every member its part of the newest state that they hold between them, or else of the
/// stored checkpoint.
pub fn synchronize_state(
    rank_state: &mut RankState,
    mesh: &mut Mesh,
    communicator: &mut dyn Communicator,
    membership: &Membership,
    checkpoints: CheckpointAccess<'_>,
) -> Result<SyncedState, TrainError> {
    let step = rank_state.state.as_ref().map(|state| state.step);
    let previous_states =
        rank_state.previous_states.iter().filter(|state| Some(state.step) == step);
    let states = [rank_state.state.as_ref(), rank_state.backup.as_ref()]
        .into_iter()
        .chain(previous_states.map(Some));
    let offer = StateOffer {
        step,
        has_pending_update: rank_state.update.is_ready,
        layouts: states.map(|state| state.map(|state| state.layout.clone())).collect(),
        host: local_host_id().unwrap_or_else(|| format!("rank {}", membership.rank)),
        reports_read_result: true,
    };

    let own_offer = serde_json::to_vec(&(offer, &rank_state.progress)).map_err(offer_error)?;
    let mut offers: Vec<StateOffer> = Vec::new();
    let mut newest_progress = TrainProgress::default();
    for bytes in communicator.gather_bytes(&own_offer)? {
        let (offer, progress): (StateOffer, TrainProgress) =
            serde_json::from_slice(&bytes).map_err(offer_error)?;
        if offer.step.is_some() && offers.iter().all(|other| other.step < offer.step) {
            newest_progress = progress;
        }
        offers.push(offer);
    }

    let checkpoint_step = membership.restore.as_ref().map(|checkpoint_info| checkpoint_info.step);
    let hosts: Vec<String> = offers.iter().map(|offer| offer.host.clone()).collect();
    *mesh = mesh.clone().with_hosts(&hosts);
    let target_layouts: Vec<Vec<StateLayout>> =
        (0..membership.world_size).map(|rank| mesh.held_layouts(&rank_state.table, rank)).collect();
    let state_source = choose_state_source(&offers, &target_layouts, checkpoint_step);

    let own_layouts = &target_layouts[membership.rank.0 as usize];
    let mut base = None;
    if let Some(lost_step) = offers.iter().filter_map(|offer| offer.step).max()
        && !matches!(state_source, StateSource::Members { .. })
        && membership.rank == Rank(0)
    {
        let resume_point = checkpoint_step
            .map_or("its beginning, because there is no checkpoint".into(), |step| {
                format!("the checkpoint at step {}", step.0)
            });
        println!(
            "a part of the state of step {} is lost: the job continues from {resume_point}",
            lost_step.0
        );
    }

    match &state_source {
        StateSource::Members { step, transfers } => {
            if rank_state.state.as_ref().is_some_and(|state| state.step < *step)
                && offers[membership.rank.0 as usize].can_reach(*step)
            {
                rank_state.apply_update(newest_progress.gradient_scale);
                rank_state.progress = newest_progress.clone();
            }
            // The pending gradient belongs to the previous layout.
            rank_state.update = Default::default();
            let slots = [&mut rank_state.state, &mut rank_state.backup];
            transfer_state(
                slots,
                &mut rank_state.previous_states,
                own_layouts.clone(),
                &rank_state.optimizer,
                communicator,
                *step,
                transfers,
            )?;
            rank_state.progress = newest_progress;
            if !transfers.is_empty() {
                // Once any rank passes this barrier, all ranks have their parts.
                communicator.barrier()?;
            }
            rank_state.previous_states.clear();
        }
        StateSource::Checkpoint(step) => {
            rank_state.free_state();

            let read = |rank: Rank| {
                let membership = Membership { rank, ..membership.clone() };
                let parts = target_layouts[rank.0 as usize].iter();
                let parts = parts.map(|layout| {
                    restore_part(rank_state, layout.clone(), &membership, checkpoints)
                });
                parts.collect::<Result<Vec<_>, _>>()
            };
            let parts = match mesh.is_sharded() {
                true => read_with_cross_check(communicator, read)?,
                false => read(membership.rank)?,
            };

            let mut parts = parts.into_iter();
            let Some((state, manifest)) = parts.next() else {
                return Err(ControlError("a rank has no state shard".into()).into());
            };
            let backup = parts.next();

            let samples_consumed = step.0 * u64::from(rank_state.spec.batch.global.get());
            let saved_tally = manifest.as_ref().and_then(|manifest| manifest.samples);
            rank_state.progress = TrainProgress {
                samples: saved_tally
                    .or_else(|| {
                        Some(samples::tally_starting_at(
                            samples_consumed,
                            rank_state.training.network()?.train.len(),
                        ))
                    })
                    .unwrap_or_default(),
                ..Default::default()
            };
            rank_state.state = Some(state);
            rank_state.backup = backup.map(|(backup, _)| backup);
            base = manifest;
        }
        StateSource::Initial => {
            rank_state.progress = TrainProgress::default();
            rank_state.free_state();
            let mut remaining_layouts = own_layouts.iter().cloned();
            let mut next = || {
                remaining_layouts
                    .next()
                    .map(|part| TrainState::initial(part, rank_state))
                    .transpose()
            };
            let parts = (next()?, next()?);
            (rank_state.state, rank_state.backup) = parts;
        }
    }

    rank_state.update = Default::default();
    for state in rank_state.state.iter_mut().chain(&mut rank_state.backup) {
        state.buffers_mut().into_iter().for_each(|buffer| buffer.move_to(&rank_state.device));
    }
    // Keep a bf16 copy only of unsharded weights. Shards are rounded when they are gathered.
    let problem = rank_state.training.network();
    let sizes = problem.and_then(|problem| problem.transformer_sizes(&rank_state.spec));
    if let Some(state) = rank_state.state.as_mut().filter(|_| mesh.shards() == 1) {
        // Embeddings are looked up in f32, so they need a copy only if the head is tied to them.
        let untied_embeddings = sizes
            .filter(|sizes| !sizes.has_tied_embeddings)
            .and_then(|_| state.layout.local_range(&rank_state.table.block_range(0)));
        state.values.attach_bf16_copy(untied_embeddings.map_or(0, |range| range.end));
    }
    Ok(SyncedState { state_source, base })
}

/// Reads this rank's parts of a sharded checkpoint. `read` can read any rank's parts.
///
/// If any rank restores its state, the leader concludes that the checkpoint is intact, and blames
/// the host of any rank that failed. With sharding, that could be wrong, because each rank reads
/// different parts. A rank therefore succeeds only if it can also read the parts that other ranks
/// found damaged.
fn read_with_cross_check<T>(
    communicator: &mut dyn Communicator,
    read: impl Fn(Rank) -> Result<T, TrainError>,
) -> Result<T, TrainError> {
    let own_parts = read(communicator.rank());
    let is_damaged = own_parts.as_ref().is_err_and(|error| error.damaged_step().is_some());
    let damage_flags = communicator.gather_bytes(&[u8::from(is_damaged)]);
    let own_parts = own_parts?;
    let damage_flags = damage_flags?;

    let suspect_ranks: Vec<Rank> =
        (0..).zip(damage_flags).filter(|(_, it)| *it == [1]).map(|(rank, _)| Rank(rank)).collect();
    if suspect_ranks.is_empty() {
        return Ok(own_parts);
    }

    // Free these first, because only one rank's parts may fit in memory.
    drop(own_parts);
    suspect_ranks.into_iter().try_for_each(|rank| read(rank).map(drop))?;
    read(communicator.rank())
}

/// Restores one part of the state from the checkpoint chosen by the leader. Rejects a checkpoint
/// created with different data or settings. Retries once on apparent damage, because discarding the
/// checkpoint loses all steps since the previous one.
fn restore_part(
    rank_state: &RankState,
    layout: StateLayout,
    membership: &Membership,
    checkpoints: CheckpointAccess<'_>,
) -> Result<(TrainState, Option<Manifest>), TrainError> {
    let result = read_state(rank_state, layout.clone(), membership, checkpoints);
    match &result {
        Err(error) if error.damaged_step().is_some() => {
            tracing::warn!(%error, "retrying the checkpoint read");
            read_state(rank_state, layout, membership, checkpoints)
        }
        _ => result,
    }
}

fn read_state(
    rank_state: &RankState,
    layout: StateLayout,
    membership: &Membership,
    checkpoints: CheckpointAccess<'_>,
) -> Result<(TrainState, Option<Manifest>), TrainError> {
    let mut state = TrainState::zeroed_on(&rank_state.device, layout, &rank_state.optimizer);
    let Some(checkpoint_info) = &membership.restore else { return Ok((state, None)) };

    let restore_error = |error| TrainError::restore(checkpoint_info.step, error);
    let mut restore = CheckpointReader::with_store(checkpoints.0.clone(), checkpoint_info)
        .map_err(restore_error)?;
    check_compatibility(rank_state, restore.manifest(), checkpoints.1, checkpoint_info.step)?;
    state.restore(&rank_state.table, &mut restore, membership.rank)?;
    Ok((state, Some(restore.manifest().clone())))
}

/// Fills `slots` (own state and backup) with `target_layouts`. An interrupted transfer leaves them
/// unchanged. After a successful one, the replaced parts move to `previous`, because other ranks
/// may still need them.
fn transfer_state(
    slots: [&mut Option<TrainState>; 2],
    previous: &mut Vec<TrainState>,
    target_layouts: Vec<StateLayout>,
    optimizer: &Optimizer,
    communicator: &mut dyn Communicator,
    step: Step,
    transfers: &[StateTransfer],
) -> Result<(), CollectiveError> {
    let is_current = |state: &&TrainState| state.step == step;
    let existing = slots.each_ref().map(|state| state.as_ref().filter(is_current));
    let allocate = |(layout, existing): (&StateLayout, &Option<&TrainState>)| match existing {
        Some(existing) if existing.layout == *layout => None,
        _ => Some(TrainState::zeroed(layout.clone(), optimizer)),
    };
    let mut new_states: Vec<Option<TrainState>> =
        target_layouts.iter().zip(&existing).map(allocate).collect();

    let rank = communicator.rank();
    for StateTransfer { tensor_rank: tensor, range, from, to, part } in transfers {
        let candidates =
            existing.iter().copied().flatten().chain(previous.iter().filter(is_current));
        let mut sendable =
            candidates.filter(|state| *from == rank && state.layout.tensor_rank == *tensor);
        let source =
            sendable.find_map(|state| Some((state.buffers(), state.layout.local_range(range)?)));
        let target = new_states.get_mut(*part).and_then(Option::as_mut).filter(|_| *to == rank);
        let local_range = target.as_ref().and_then(|state| state.layout.local_range(range));
        let Some((target, local_range)) = target.zip(local_range) else {
            let Some((buffers, local_range)) = source else { continue };
            for buffer in buffers.into_iter().filter(|buffer| !buffer.is_empty()) {
                communicator.send((&*buffer.view(local_range.clone()).read()).into(), *to)?;
                api::progress::record_chunk();
            }
            continue;
        };

        for (index, buffer) in
            target.buffers_mut().map(FlatBuffer::host_slice_mut).into_iter().enumerate()
        {
            match &source {
                _ if buffer.is_empty() => {}
                Some((source_buffers, source_range)) => {
                    buffer[local_range.clone()]
                        .copy_from_slice(&source_buffers[index].view(source_range.clone()).read());
                }
                None => communicator.recv((&mut buffer[local_range.clone()]).into(), *from)?,
            }
        }
    }

    for (index, state) in slots.into_iter().enumerate() {
        let replacement = match new_states.get_mut(index).map(Option::take) {
            // The existing part already has the right step and layout.
            Some(None) => continue,
            replacement => replacement.flatten().map(|new_state| TrainState { step, ..new_state }),
        };
        previous.extend(std::mem::replace(state, replacement).filter(|state| state.step == step));
    }
    Ok(())
}

/// Fails if a checkpoint was created with different data, settings or (for a strictly deterministic
/// job) numerics.
fn check_compatibility(
    rank_state: &RankState,
    manifest: &Manifest,
    info: &ManifestInfo,
    step: Step,
) -> Result<(), TrainError> {
    // Skip the settings check for checkpoints from release ffd6ef9, the only one with `threads=` in
    // its fingerprints. Its settings digest includes the stop conditions, which the user may have
    // changed since. Skipping is safe because `resume` cannot change any other setting.
    let spec = &rank_state.spec;
    let base = rank_state.training.base();
    let has_legacy_digest = manifest.fingerprint.contains(" threads=")
        || settings::legacy_digests(spec, base)?.contains(&manifest.spec_digest);

    let has_other_pixels = manifest.data_digest != info.data_digest
        && was_decoded_differently(&rank_state.training, manifest);
    if has_other_pixels && !rank_state.accepts_other_pixels {
        return Err(TrainError::Job(format!(
            "the checkpoint at step {} is from a release that decoded JPEG and WebP images \
             differently, and no recorded digest shows that the files are unchanged: if they are, \
             use `cluster resume` with --allow-changed-data; otherwise submit a new job",
            step.0
        )));
    }

    for (input_name, actual, expected, hint) in [
        (
            "training data",
            if has_other_pixels { &info.data_digest } else { &manifest.data_digest },
            &info.data_digest,
            rank_state.changed_files_hint.as_str(),
        ),
        (
            "settings",
            if has_legacy_digest { &info.spec_digest } else { &manifest.spec_digest },
            &info.spec_digest,
            "",
        ),
    ] {
        if actual != expected {
            return Err(TrainError::Job(format!(
                "the checkpoint at step {} was made with different {input_name} (digest {actual}, \
                 now {expected}): restore them, or submit a new job{hint}",
                step.0
            )));
        }
    }

    let strict = spec.parallel.determinism == api::job::Determinism::Strict;
    let change = fingerprint::compare(&manifest.fingerprint, &info.fingerprint);
    if change != FingerprintChange::None {
        let message = format!(
            "the checkpoint at step {} was made under the numeric fingerprint `{}`, but this rank \
             has `{}`: the result would differ in its last bits",
            step.0, manifest.fingerprint, info.fingerprint
        );
        if strict && change == FingerprintChange::Other {
            return Err(TrainError::Job(format!(
                "{message}; run on the same kind of host, or set parallel.determinism = \"relaxed\""
            )));
        }
        eprintln!("warning: {message}");
    }
    Ok(())
}

fn offer_error(error: serde_json::Error) -> TrainError {
    ControlError(format!("a member's offer: {error}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run_ranks;
    use crate::train::schedule::{DecayShape, LearningRateSchedule};

    const OPTIMIZER: Optimizer = Optimizer {
        rule: planner::UpdateRule::AdamW { beta1: 0.9, beta2: 0.99, epsilon: 1e-8 },
        weight_decay: 0.0,
        clip_norm: 0.0,
        schedule: LearningRateSchedule {
            shape: DecayShape::Constant,
            peak: 0.1,
            min_ratio: 0.0,
            warmup_steps: 0,
            total_steps: 1,
        },
    };

    fn state(step: u64, value: f32) -> TrainState {
        let mut state = TrainState::zeroed(StateLayout::from_range(0..1000), &OPTIMIZER);
        state.step = Step(step);
        state.buffers_mut().into_iter().for_each(|buffer| buffer.host_slice_mut().fill(value));
        state
    }

    /// Rank 0 holds step 5 and disconnects after sending `buffers_sent` of its three buffers.
    /// Returns the resulting state of rank 1, which starts at step 4 if `has_state`.
    fn state_after_transfer(has_state: bool, buffers_sent: usize) -> Option<TrainState> {
        let mut states = run_ranks(2, |rank, mut group| {
            if rank == Rank(0) {
                let mut state = state(5, 1.5);
                for buffer in state.buffers_mut().into_iter().take(buffers_sent) {
                    group.send((&*buffer.read()).into(), Rank(1)).expect("sent");
                }
                return None;
            }

            let mut own_state = has_state.then(|| state(4, 0.5));
            let mut backup = None;
            let transfers = [StateTransfer {
                tensor_rank: 0,
                range: 0..1000,
                from: Rank(0),
                to: Rank(1),
                part: 0,
            }];
            let mut previous = Vec::new();
            let slots = [&mut own_state, &mut backup];
            let target_layouts = vec![StateLayout::from_range(0..1000)];
            let outcome = transfer_state(
                slots,
                &mut previous,
                target_layouts,
                &OPTIMIZER,
                &mut group,
                Step(5),
                &transfers,
            );
            assert_eq!(outcome.is_ok(), buffers_sent == 3, "{outcome:?}");
            own_state
        });
        states.pop().flatten()
    }

    /// Returns, for each rank, the part that it keeps or whether it reports damage.
    /// `fails(rank, part)` injects a read error.
    fn read_outcomes(
        ranks: u32,
        fails: impl Fn(Rank, Rank) -> bool + Sync,
    ) -> Vec<Result<Rank, bool>> {
        run_ranks(ranks, |rank, mut group| {
            let read = |part| {
                let key = String::new();
                let problem = String::new();
                let error = checkpoint::RestoreError::NotRecorded { key, problem };
                if fails(rank, part) { Err(TrainError::restore(Step(5), error)) } else { Ok(part) }
            };
            read_with_cross_check(&mut group, read).map_err(|error| error.damaged_step().is_some())
        })
    }

    #[test]
    fn a_damaged_part_fails_all_ranks_and_a_bad_host_only_its_own() {
        for ranks in 2..=5 {
            let expected = |bad_rank: Option<Rank>| -> Vec<Result<Rank, bool>> {
                let outcome_of = |rank| if Some(rank) == bad_rank { Err(true) } else { Ok(rank) };
                (0..ranks).map(Rank).map(outcome_of).collect()
            };
            assert_eq!(read_outcomes(ranks, |_, _| false), expected(None));
            for bad_rank in (0..ranks).map(Rank) {
                let all_failed = vec![Err(true); ranks as usize];
                assert_eq!(
                    read_outcomes(ranks, |_, part| part == bad_rank),
                    all_failed,
                    "the part of {bad_rank}"
                );
                assert_eq!(
                    read_outcomes(ranks, |rank, _| rank == bad_rank),
                    expected(Some(bad_rank))
                );
                assert_eq!(
                    read_outcomes(ranks, |rank, part| rank == Rank(0) || part == bad_rank),
                    all_failed
                );
            }
        }
    }

    #[test]
    fn interrupted_transfer_preserves_the_previous_state() {
        for buffers_sent in 0..3 {
            assert!(state_after_transfer(false, buffers_sent).is_none(), "half a state was kept");
            let retained = state_after_transfer(true, buffers_sent).expect("its own");
            assert_eq!((retained.step, retained.values.read()[0]), (Step(4), 0.5));
        }
        let transferred = state_after_transfer(true, 3).expect("the sender's");
        assert_eq!((transferred.step, transferred.values.read()[999]), (Step(5), 1.5));
        assert_eq!(transferred.optimizer.v.read()[0], 1.5);
    }
}
