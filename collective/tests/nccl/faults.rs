//! No failure leaves a rank waiting, or with wrong numbers that it does not know of.

use std::sync::Barrier;
use std::time::Duration;

use api_job::Rank;
use api_job::flight::FlightState;
use collective::nccl::NcclGroup;
use collective::{CollectiveError, Communicator};
use cuda::Gpu;

use crate::ranks::{HANG, LIBRARIES, Member, ranks};

/// Adds up a 1 of each rank, and waits.
fn count(group: &NcclGroup, gpu: Gpu) -> Result<Vec<f32>, CollectiveError> {
    Ok(group.all_reduce(gpu.upload(&[1.0]))?.take()[0].read())
}

#[test]
fn an_abort_ends_all_groups_and_new_ones_can_be_formed() {
    ranks(2, |mut member| {
        let (exchanges, gpu) = (member.exchanges(HANG), member.gpu);
        let mut cpus = ["a", "b", "c"].map(|name| member.another(name));
        let groups = cpus.each_mut().map(|cpu| exchanges.connect(&mut **cpu).unwrap());
        groups.iter().for_each(|group| assert_eq!(count(group, gpu).unwrap(), [2.0]));
        member.cpu.barrier().unwrap();
        if member.rank == 0 {
            // The peer never comes. The abort of each group waits for the kernels of the others.
            let stuck = [2, 0, 1].map(|group| groups[group].all_reduce(gpu.zeros(9)).unwrap());
            cpus[1].abort_handle().abort("r1 is lost");
            drop(stuck);
            gpu.wait();
            assert_eq!(exchanges.check().unwrap_err().to_string(), "aborted: r1 is lost");
            assert!(matches!(count(&groups[0], gpu), Err(CollectiveError::Aborted { .. })));
        }
        assert!(exchanges.confirm(&mut *cpus[2]).unwrap_err().to_string().contains("r1 is lost"));
        drop((groups, exchanges));

        let exchanges = member.exchanges(HANG);
        assert_eq!(count(&exchanges.connect(&mut member.cpu).unwrap(), gpu).unwrap(), [2.0]);
        exchanges.confirm(&mut member.cpu).unwrap();
        drop(exchanges);
        member.cpu.barrier().unwrap();
    });
}

#[test]
fn the_wrong_numbers_from_a_peer_that_has_left_are_not_confirmed() {
    static HAS_LEFT: Barrier = Barrier::new(2);
    ranks(2, |mut member| {
        let (exchanges, gpu) = (member.exchanges(HANG), member.gpu);
        let group = exchanges.connect(&mut member.cpu).unwrap();
        count(&group, gpu).unwrap();
        if member.rank == 0 {
            let _unfinished = group.all_reduce(gpu.upload(&[1.0])).unwrap();
            drop((group, exchanges));
            HAS_LEFT.wait();
            assert!(member.cpu.barrier().is_err());
        } else {
            HAS_LEFT.wait();
            assert_ne!(count(&group, gpu).unwrap(), [2.0]);
            exchanges.check().unwrap();
            let error = exchanges.confirm(&mut member.cpu).unwrap_err();
            assert_eq!(error.peer(), Some(Rank(0)), "{error}");
        }
    });
}

#[test]
fn the_deadline_frees_a_rank_that_waits_for_the_gpu_or_for_a_connection() {
    ranks(3, |mut member| {
        let (gpu, rank) = (member.gpu, member.rank);
        let exchanges = member.exchanges(if rank < 2 { Duration::from_secs(3) } else { HANG });
        let group = exchanges.connect(&mut *member.another("data")).unwrap();
        // Only r0 is connected with r2, which then makes no more calls.
        let receive = || group.send_receive::<f32>(Vec::new(), &[(Rank(2), 1)]).map(drop);
        match rank {
            0 => receive().and_then(|()| receive()).unwrap(),
            1 => assert!(receive().is_err()),
            _ => drop(group.send_receive(vec![(Rank(0), gpu.zeros::<f32>(1))], &[]).unwrap()),
        }
        gpu.wait();
        assert_eq!(matches!(exchanges.check(), Err(CollectiveError::Stalled { .. })), rank < 2);
        member.cpu.barrier().unwrap();
    });
}

#[test]
fn the_flight_log_shows_where_the_gpu_is_and_not_where_the_host_is() {
    ranks(2, |mut member| {
        let (exchanges, gpu) = (member.exchanges(HANG), member.gpu);
        let group = exchanges.connect(&mut member.cpu).unwrap();
        count(&group, gpu).unwrap();
        let recorder = member.cpu.flight().0.clone();
        let wait_for = |expected: &[FlightState]| loop {
            let entries = recorder.snapshot().entries;
            let on_gpus = entries.iter().filter(|entry| entry.group == "world on GPUs");
            if on_gpus.map(|entry| &entry.state).eq(expected) {
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        let launch_two = || (0..2).for_each(|_| drop(group.all_reduce(gpu.zeros(1)).unwrap()));
        if member.rank == 0 {
            launch_two();
            wait_for(&[FlightState::Completed, FlightState::Started]);
        }
        member.cpu.barrier().unwrap();
        if member.rank == 1 {
            launch_two();
        }
        wait_for(&[FlightState::Completed; 3]);
        exchanges.confirm(&mut member.cpu).unwrap();
    });
}

/// What the ranks say after they have made `calls` on two groups.
fn errors(
    world: u32,
    calls: fn(&Member, &[NcclGroup; 2]) -> Result<(), CollectiveError>,
) -> String {
    let errors = ranks(world, move |mut member| {
        let exchanges = member.exchanges(HANG);
        let mut other = member.another("other");
        let groups = [&mut member.cpu, &mut *other].map(|cpu| exchanges.connect(cpu).unwrap());
        groups.iter().for_each(|group| drop(count(group, member.gpu).unwrap()));
        let made = calls(&member, &groups);
        member.gpu.wait();
        made.and_then(|()| exchanges.confirm(&mut member.cpu)).unwrap_err().to_string()
    });
    errors.join("\n")
}

#[test]
fn calls_that_differ_are_named() {
    let found = errors(2, |member, groups| {
        groups[0].all_reduce(member.gpu.zeros(5 + member.rank as usize)).map(drop)
    });
    assert!(
        found.contains("ncclAllReduce of 5 floats") && found.contains("of 6 floats"),
        "{found}"
    );

    let found = errors(2, |member, groups| {
        let mut order = [0, 1];
        order.rotate_left(member.rank as usize);
        order
            .into_iter()
            .try_for_each(|at| groups[at].all_reduce(member.gpu.zeros(5 + at)).map(drop))
    });
    assert!(
        found.contains("different orders") && found.contains("another communicator"),
        "{found}"
    );
    assert!(found.contains("of 5 floats") && found.contains("of 6 floats"), "{found}");

    // Each sends before it receives.
    let found = errors(3, |member, groups| {
        let sends = vec![(Rank((member.rank + 1) % 3), member.gpu.zeros::<f32>(1))];
        groups[0].send_receive(sends, &[]).map(drop)
    });
    assert!(found.contains("different orders") && found.contains("ncclSend of 4 bytes"), "{found}");
}

#[test]
fn two_ranks_on_one_gpu_are_refused() {
    let errors = ranks(2, |mut member| {
        member.gpu = Gpu::open(&LIBRARIES, 0).unwrap();
        member.exchanges(HANG).connect(&mut member.cpu).err().unwrap().to_string()
    });
    assert!(errors.iter().all(|error| error.contains("one GPU for both r0 and r1")), "{errors:?}");
}
