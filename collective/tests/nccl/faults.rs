//! Checks that no NCCL failure leaves a rank hanging, or with a silently wrong result.
//!
//! `nccl.check` reports only the errors known to this rank. `nccl.confirm` also consults the other
//! ranks, over a CPU process group.

use std::sync::Barrier;
use std::time::Duration;

use api_job::Rank;
use api_job::flight::FlightState;
use collective::nccl::NcclGroup;
use collective::{CollectiveError, Communicator};
use cuda::Gpu;

use crate::ranks::{HANG_TIMEOUT, LIBRARIES, TestRank, run_ranks};

/// All-reduces a 1 from each rank, and waits for the result.
fn count_ranks(group: &NcclGroup, gpu: Gpu) -> Result<Vec<f32>, CollectiveError> {
    Ok(group.all_reduce(gpu.upload(&[1.0]))?.take()[0].read())
}

#[test]
fn abort_fails_all_groups_and_new_groups_can_form() {
    run_ranks(2, |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let gpu = member.gpu;
        let mut cpu_groups = ["a", "b", "c"].map(|name| member.new_cpu_group(name));
        let groups = cpu_groups.each_mut().map(|cpu_group| nccl.connect(&mut **cpu_group).unwrap());
        groups.iter().for_each(|group| assert_eq!(count_ranks(group, gpu).unwrap(), [2.0]));
        member.cpu_group.barrier().unwrap();

        if member.rank == 0 {
            // The peer never joins these calls. Aborting one group waits for the other groups'
            // kernels.
            let blocked_calls =
                [2, 0, 1].map(|group| groups[group].all_reduce(gpu.zeros(9)).unwrap());
            cpu_groups[1].abort_handle().abort("r1 is lost");
            drop(blocked_calls);
            gpu.wait();
            assert_eq!(nccl.check().unwrap_err().to_string(), "aborted: r1 is lost");
            assert!(matches!(count_ranks(&groups[0], gpu), Err(CollectiveError::Aborted { .. })));
        }

        assert!(nccl.confirm(&mut *cpu_groups[2]).unwrap_err().to_string().contains("r1 is lost"));
        drop((groups, nccl));

        let nccl = member.open_nccl(HANG_TIMEOUT);
        assert_eq!(count_ranks(&nccl.connect(&mut member.cpu_group).unwrap(), gpu).unwrap(), [2.0]);
        nccl.confirm(&mut member.cpu_group).unwrap();
        drop(nccl);
        member.cpu_group.barrier().unwrap();
    });
}

#[test]
fn corrupt_result_from_a_departed_peer_is_not_confirmed() {
    static HAS_LEFT: Barrier = Barrier::new(2);
    run_ranks(2, |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let gpu = member.gpu;
        let group = nccl.connect(&mut member.cpu_group).unwrap();
        count_ranks(&group, gpu).unwrap();

        if member.rank == 0 {
            let _unfinished = group.all_reduce(gpu.upload(&[1.0])).unwrap();
            drop((group, nccl));
            HAS_LEFT.wait();
            assert!(member.cpu_group.barrier().is_err());
        } else {
            HAS_LEFT.wait();
            assert_ne!(count_ranks(&group, gpu).unwrap(), [2.0]);
            nccl.check().unwrap();
            let error = nccl.confirm(&mut member.cpu_group).unwrap_err();
            assert_eq!(error.peer(), Some(Rank(0)), "{error}");
        }
    });
}

#[test]
fn timeout_unblocks_ranks_waiting_for_the_gpu_or_a_connection() {
    run_ranks(3, |mut member| {
        let gpu = member.gpu;
        let rank = member.rank;
        let nccl = member.open_nccl(if rank < 2 { Duration::from_secs(3) } else { HANG_TIMEOUT });
        let group = nccl.connect(&mut *member.new_cpu_group("data")).unwrap();

        // Rank 2 sends one message to rank 0 and then makes no more calls. Rank 0's second receive
        // therefore stalls on the GPU, and rank 1 stalls while connecting to rank 2.
        let receive = || group.send_receive::<f32>(Vec::new(), &[(Rank(2), 1)]).map(drop);
        match rank {
            0 => receive().and_then(|()| receive()).unwrap(),
            1 => assert!(receive().is_err()),
            _ => drop(group.send_receive(vec![(Rank(0), gpu.zeros::<f32>(1))], &[]).unwrap()),
        }

        gpu.wait();
        assert_eq!(matches!(nccl.check(), Err(CollectiveError::Stalled { .. })), rank < 2);
        member.cpu_group.barrier().unwrap();
    });
}

#[test]
fn flight_log_tracks_gpu_progress_rather_than_host_progress() {
    run_ranks(2, |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let gpu = member.gpu;
        let group = nccl.connect(&mut member.cpu_group).unwrap();
        count_ranks(&group, gpu).unwrap();

        // The flight recorder logs the state of each call.
        let recorder = member.cpu_group.flight_recorder().0.clone();
        let wait_for = |expected: &[FlightState]| loop {
            let entries = recorder.snapshot().entries;
            let gpu_entries = entries.iter().filter(|entry| entry.group == "world on GPUs");
            if gpu_entries.map(|entry| &entry.state).eq(expected) {
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        let launch_two = || (0..2).for_each(|_| drop(group.all_reduce(gpu.zeros(1)).unwrap()));

        if member.rank == 0 {
            launch_two();
            wait_for(&[FlightState::Completed, FlightState::Started]);
        }
        member.cpu_group.barrier().unwrap();

        if member.rank == 1 {
            launch_two();
        }
        wait_for(&[FlightState::Completed; 3]);
        nccl.confirm(&mut member.cpu_group).unwrap();
    });
}

/// Runs `calls` on two groups, and returns all ranks' errors, one per line.
fn collect_errors(
    world_size: u32,
    calls: fn(&TestRank, &[NcclGroup; 2]) -> Result<(), CollectiveError>,
) -> String {
    let errors = run_ranks(world_size, move |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let mut other_group = member.new_cpu_group("other");
        let groups = [&mut member.cpu_group, &mut *other_group]
            .map(|cpu_group| nccl.connect(cpu_group).unwrap());
        groups.iter().for_each(|group| drop(count_ranks(group, member.gpu).unwrap()));

        let result = calls(&member, &groups);
        member.gpu.wait();
        result.and_then(|()| nccl.confirm(&mut member.cpu_group)).unwrap_err().to_string()
    });
    errors.join("\n")
}

#[test]
fn errors_name_the_mismatched_calls() {
    let message = collect_errors(2, |member, groups| {
        groups[0].all_reduce(member.gpu.zeros(5 + member.rank as usize)).map(drop)
    });
    assert!(
        message.contains("ncclAllReduce of 5 floats") && message.contains("of 6 floats"),
        "{message}"
    );

    let message = collect_errors(2, |member, groups| {
        let mut order = [0, 1];
        order.rotate_left(member.rank as usize);
        order
            .into_iter()
            .try_for_each(|index| groups[index].all_reduce(member.gpu.zeros(5 + index)).map(drop))
    });
    assert!(
        message.contains("different orders") && message.contains("another communicator"),
        "{message}"
    );
    assert!(message.contains("of 5 floats") && message.contains("of 6 floats"), "{message}");

    // Every rank sends before it receives.
    let message = collect_errors(3, |member, groups| {
        let sends = vec![(Rank((member.rank + 1) % 3), member.gpu.zeros::<f32>(1))];
        groups[0].send_receive(sends, &[]).map(drop)
    });
    assert!(
        message.contains("different orders") && message.contains("ncclSend of 4 bytes"),
        "{message}"
    );
}

#[test]
fn rejects_two_ranks_on_one_gpu() {
    let errors = run_ranks(2, |mut member| {
        member.gpu = Gpu::open(&LIBRARIES, 0).unwrap();
        member.open_nccl(HANG_TIMEOUT).connect(&mut member.cpu_group).err().unwrap().to_string()
    });
    assert!(errors.iter().all(|error| error.contains("one GPU for both r0 and r1")), "{errors:?}");
}
