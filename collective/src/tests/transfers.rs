//! Tests all-to-all, subgroups, and the flight recorder, which logs the progress of a rank's calls.

use std::time::Instant;

use api_job::flight::FlightState;
use api_job::{Generation, Rank};

use super::results::{assert_bitwise_eq, rank_data};
use super::{HANG_TIMEOUT, run_group};
use crate::sums::element::{Element, with_element};
use crate::{Buffer, BufferMut, Communicator, ElementType, FlightRecorder, ReduceOp, SubgroupSpec};

/// Generates the elements that rank `from` sends to rank `to`.
fn data_between<T: Element>(from: u32, to: u32, len: usize) -> Vec<T> {
    rank_data(from * 100 + to, len)
}

pub(super) fn check_all_to_all<T: Element + Send>(rank: u32, communicator: &mut dyn Communicator)
where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
    for<'a> BufferMut<'a>: From<&'a mut Vec<T>>,
{
    let world_size = communicator.world_size();
    for len in [0, 1, 5003] {
        let case = format!("{} × {len} on {rank} of {world_size}", T::TYPE);
        let concat =
            |part: &dyn Fn(u32) -> Vec<T>| (0..world_size).flat_map(part).collect::<Vec<T>>();
        let input = concat(&|to| data_between(rank, to, len));
        let expected = concat(&|from| data_between(from, rank, len));

        let mut output = vec![T::zeroed(); len * world_size as usize];
        communicator.all_to_all((&input).into(), (&mut output).into()).unwrap();
        assert_bitwise_eq(&output, &expected, &format!("all_to_all of {case}"));
    }
}

#[test]
fn all_to_all_delivers_each_part_to_its_rank() {
    for world_size in 1..=8 {
        run_group(world_size, |rank, communicator| {
            for element in ElementType::ALL {
                with_element!(element, T => check_all_to_all::<T>(rank, communicator));
            }
        });
    }
}

#[test]
pub(super) fn nested_subgroups_work_alongside_their_parents() {
    run_group(8, |rank, communicator| {
        let strided_group = |rank: u32, stride: u32, parent_size: u32| SubgroupSpec {
            name: format!("every-{stride}-{}", rank % stride),
            ranks: (0..parent_size).filter(|other| other % stride == rank % stride).collect(),
        };
        let recorder = FlightRecorder::new(Generation(3), Rank(rank), 8);
        communicator.set_recorder(recorder.clone());

        let mut half_group = communicator.subgroup(&strided_group(rank, 2, 8)).unwrap();
        assert_eq!((half_group.rank(), half_group.world_size()), (Rank(rank / 2), 4));
        let mut quarter_group = half_group.subgroup(&strided_group(rank / 2, 2, 4)).unwrap();
        assert_eq!((quarter_group.rank(), quarter_group.world_size()), (Rank(rank / 4), 2));

        for len in [3, 50_000] {
            let sum = |group: &mut dyn Communicator| {
                let mut buffer = vec![i64::from(rank); len];
                group.all_reduce((&mut buffer).into(), ReduceOp::Sum).unwrap();
                assert!(buffer.iter().all(|value| *value == buffer[0]));
                buffer[0]
            };
            // Each expected value is the sum of the global ranks in that group.
            assert_eq!(sum(quarter_group.as_mut()), 2 * i64::from(rank % 4) + 4);
            assert_eq!(sum(half_group.as_mut()), 4 * i64::from(rank % 2) + 12);
            assert_eq!(sum(communicator), 28);
        }

        // Flight logs use global ranks, even for a nested subgroup.
        let log = recorder.snapshot();
        let logged_group =
            log.groups.iter().find(|group| group.name == quarter_group.name()).unwrap();
        assert_eq!(logged_group.members, [Rank(rank % 4), Rank(rank % 4 + 4)]);

        check_all_to_all::<f32>(rank / 4, quarter_group.as_mut());
        check_all_to_all::<f32>(rank / 2, half_group.as_mut());
    });
}

#[test]
fn flight_log_shows_progress_of_a_blocked_call() {
    const LEN: usize = 3 * crate::CHUNK_ALIGNMENT;
    let recorder = FlightRecorder::new(Generation(3), Rank(0), 3);
    run_group(3, move |rank, communicator| {
        let started_at = Instant::now();
        match rank {
            0 => communicator.set_recorder(recorder.clone()),
            // Rank 2 holds back until the log shows that rank 0 has received rank 1's whole chunk.
            2 => {
                loop {
                    let log = recorder.snapshot();
                    let expected_state = FlightState::Moving;
                    // One of three chunks, at 4 bytes per element.
                    let chunk_bytes = 4 * LEN as u64 / 3;
                    if log.entries.iter().any(|entry| {
                        entry.state == expected_state && entry.moved_bytes == chunk_bytes
                    }) {
                        break;
                    }
                    assert!(started_at.elapsed() < HANG_TIMEOUT, "{:?}", log.entries);
                    std::thread::yield_now();
                }
            }
            _ => {}
        }

        let local_chunk = vec![1.0f32; LEN / 3];
        let mut gathered_output = vec![0.0f32; LEN];
        communicator.all_gather((&local_chunk).into(), (&mut gathered_output).into()).unwrap();
    });
}

#[test]
fn flight_log_shows_progress_over_shared_memory() {
    super::TRANSPORT.set(crate::Transport::Shared);
    flight_log_shows_progress_of_a_blocked_call();
}

super::also_over_memory_and_hosts!(
    all_to_all_delivers_each_part_to_its_rank,
    nested_subgroups_work_alongside_their_parents,
);
