//! Reads a process's thread states from `/proc`. They supplement the stacks that the process
//! reports, and are the only information available if it cannot respond.

use std::fs;
use std::io;
use std::path::Path;

use api::diagnosis::stacks::{MAX_THREADS, ThreadStack, UNINTERRUPTIBLE};

use crate::host::procfs::ProcessStat;

/// Length of a clock tick in milliseconds: USER_HZ is 100 on every architecture that Linux supports
/// today.
const TICK_MS: u64 = 10;

/// The system calls in which threads may wait, with their numbers on this architecture.
const BLOCKING_SYSCALLS: [(i64, &str); 27] = [
    (libc::SYS_read, "read"),
    (libc::SYS_pread64, "pread64"),
    (libc::SYS_readv, "readv"),
    (libc::SYS_write, "write"),
    (libc::SYS_pwrite64, "pwrite64"),
    (libc::SYS_writev, "writev"),
    (libc::SYS_fsync, "fsync"),
    (libc::SYS_fdatasync, "fdatasync"),
    (libc::SYS_openat, "openat"),
    (libc::SYS_futex, "futex"),
    (libc::SYS_ppoll, "ppoll"),
    (libc::SYS_pselect6, "pselect6"),
    (libc::SYS_epoll_pwait, "epoll_pwait"),
    (libc::SYS_nanosleep, "nanosleep"),
    (libc::SYS_clock_nanosleep, "clock_nanosleep"),
    (libc::SYS_recvfrom, "recvfrom"),
    (libc::SYS_recvmsg, "recvmsg"),
    (libc::SYS_sendto, "sendto"),
    (libc::SYS_sendmsg, "sendmsg"),
    (libc::SYS_connect, "connect"),
    (libc::SYS_accept4, "accept4"),
    (libc::SYS_wait4, "wait4"),
    (libc::SYS_waitid, "waitid"),
    (libc::SYS_flock, "flock"),
    (libc::SYS_ioctl, "ioctl"),
    (libc::SYS_madvise, "madvise"),
    (libc::SYS_sched_yield, "sched_yield"),
];
/// Older calls, which only some architectures have.
#[cfg(target_arch = "x86_64")]
const LEGACY_SYSCALLS: [(i64, &str); 3] =
    [(libc::SYS_poll, "poll"), (libc::SYS_select, "select"), (libc::SYS_epoll_wait, "epoll_wait")];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_SYSCALLS: [(i64, &str); 0] = [];

/// Returns a process's threads, main thread first.
///
/// # Errors
/// Fails if the process has exited.
pub(crate) fn read_threads(pid: u32) -> io::Result<Vec<ThreadStack>> {
    let folder = format!("/proc/{pid}/task");
    let mut ids: Vec<u32> = fs::read_dir(&folder)?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    ids.sort_unstable_by_key(|id| (*id != pid, *id));

    let folder = Path::new(&folder);
    let read_by_id = |id: u32| read_thread(id, &folder.join(id.to_string()));
    Ok(ids.into_iter().filter_map(read_by_id).take(MAX_THREADS).collect())
}

fn read_thread(id: u32, folder: &Path) -> Option<ThreadStack> {
    let read = |name: &str| fs::read_to_string(folder.join(name));
    let stat = ProcessStat::parse(&read("stat").ok()?)?;
    let waits_in = read("wchan").ok().filter(|function| !matches!(function.trim(), "" | "0"));

    Some(ThreadStack {
        id,
        name: stat.name,
        state: describe_state(stat.state).to_owned(),
        cpu_ms: stat.cpu_ticks.saturating_mul(TICK_MS),
        // This file is unreadable for other users' processes, and under some kernel settings.
        system_call: read("syscall").ok().and_then(|text| parse_system_call(&text)),
        waits_in: waits_in.map(|function| function.trim().to_owned()),
        frames: Vec::new(),
    })
}

fn describe_state(letter: char) -> &'static str {
    match letter {
        'R' => "running",
        'S' => "sleeping",
        'D' => UNINTERRUPTIBLE,
        'T' => "stopped by a signal",
        't' => "stopped by a debugger",
        'Z' | 'X' => "ended",
        _ => "in an unknown state",
    }
}

/// Returns the name of the system call in a line of `/proc/PID/task/TID/syscall`, which starts with
/// its number. `running` and -1 mean that the thread is not in a system call.
fn parse_system_call(line: &str) -> Option<String> {
    let number: i64 = line.split_ascii_whitespace().next()?.parse().ok()?;
    if number < 0 {
        return None;
    }

    let mut syscalls = BLOCKING_SYSCALLS.iter().chain(&LEGACY_SYSCALLS);
    let name =
        syscalls.find(|(candidate, _)| *candidate == number).map(|(_, name)| (*name).to_owned());
    Some(name.unwrap_or_else(|| format!("system call {number}")))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_thread_is_shown_with_its_name_and_system_call() {
        let (release_sender, release_receiver) = channel::<()>();
        let (started_sender, started_receiver) = channel();
        let handle = std::thread::Builder::new().name("a (b) thread".into()).spawn(move || {
            started_sender.send(()).expect("heard");
            release_receiver.recv().expect_err("released");
        });
        started_receiver.recv().expect("it runs");

        let pid = std::process::id();
        // Poll, because the thread may not have blocked yet.
        let blocked_thread = loop {
            let all_threads = read_threads(pid).expect("it lives");
            assert_eq!(all_threads[0].id, pid, "the main thread comes first");
            let blocked_thread =
                all_threads.into_iter().find(|thread| thread.name == "a (b) thread");
            let blocked_thread = blocked_thread.expect("it runs");
            if blocked_thread.state == "sleeping"
                && blocked_thread.system_call.as_deref() != Some("sched_yield")
            {
                break blocked_thread;
            }
            std::thread::yield_now();
        };

        // Some containers hide the system calls.
        assert!(blocked_thread.system_call.is_none_or(|call| call == "futex"));
        drop(release_sender);
        handle.expect("it started").join().expect("no panic");
    }

    #[test]
    fn calls_are_named_or_numbered() {
        for (line, expected) in [
            (format!("{} 0x7 0x1", libc::SYS_futex), Some("futex")),
            ("99999 0x0".into(), Some("system call 99999")),
            ("-1 0x7ffd 0x7f".into(), None),
            ("running".into(), None),
            (String::new(), None),
        ] {
            assert_eq!(parse_system_call(&line).as_deref(), expected, "{line}");
        }
    }
}
