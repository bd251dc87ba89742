//! Checks that a stack dump shows the function that each thread of this process is in.

use std::sync::mpsc::{Receiver, Sender, channel};

/// The number of dumps after which the waiting thread must have blocked.
const MAX_ATTEMPTS: u32 = 1_000;

#[inline(never)]
fn block_on_channel(inbox: &Receiver<()>) {
    inbox.recv().expect_err("the sender goes");
    std::hint::black_box(inbox);
}

#[inline(never)]
fn spin_until_stopped(stop: &Receiver<()>, id_sender: &Sender<u32>) {
    id_sender.send(nix::unistd::gettid().as_raw() as u32).expect("heard");
    let mut sum = 0u64;
    while stop.try_recv().is_err() {
        sum = std::hint::black_box(sum.wrapping_add(1));
    }
}

#[test]
fn dump_captures_blocked_and_running_threads() {
    stacks::install_signal_handler().expect("a handler");
    let (release, inbox) = channel();
    let (stop, stop_receiver) = channel();
    let (id_sender, id_receiver) = channel();
    let waiting_id_sender = id_sender.clone();

    let waiting_thread = std::thread::spawn(move || {
        waiting_id_sender.send(nix::unistd::gettid().as_raw() as u32).expect("heard");
        block_on_channel(&inbox);
    });
    let waiting_id = id_receiver.recv().expect("it runs");
    let computing_thread =
        std::thread::spawn(move || spin_until_stopped(&stop_receiver, &id_sender));
    let computing_id = id_receiver.recv().expect("it runs");

    // Repeat to exercise slot reuse. The inner loop retries because the waiting thread may not have
    // blocked yet.
    for _ in 0..3 {
        for attempt in 1.. {
            let (threads, warning) = stacks::dump();
            let has_frame = |id: u32, function: &str| {
                let (_, frames) =
                    threads.iter().find(|(thread_id, _)| *thread_id == id).expect("told");
                frames.iter().any(|frame| frame.function.contains(function))
            };
            assert_eq!(warning, "");
            assert!(has_frame(computing_id, "spin_until_stopped"), "{threads:#?}");
            let all_frames = threads.iter().flat_map(|(_, frames)| frames);
            assert!(!all_frames.clone().any(|frame| frame.function.contains("capture::note")));
            if has_frame(waiting_id, "block_on_channel") {
                break;
            }
            assert!(attempt < MAX_ATTEMPTS, "{threads:#?}");
        }
    }

    stop.send(()).expect("it listens");
    drop(release);
    waiting_thread.join().expect("no panic");
    computing_thread.join().expect("no panic");
}
