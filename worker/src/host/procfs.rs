//! The processes and threads of this host, read from /proc.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;

use api::lock;
use nix::fcntl::OFlag;

/// The parent's and the child's PID of each [`AdoptedChild`].
static ADOPTIONS: Mutex<BTreeSet<(i32, i32)>> = Mutex::new(BTreeSet::new());

/// The fields of `/proc/PID/stat` for a process or thread.
#[derive(Clone, Debug)]
pub struct ProcessStat {
    /// The name of the program or thread.
    pub name: String,
    /// The state letter: `R` running, `S` sleeping, `T` stopped by a signal, `t` stopped by a
    /// debugger.
    pub state: char,
    /// The parent's process id.
    pub parent: i32,
    /// The process group.
    pub group: i32,
    /// CPU time used, in clock ticks.
    pub cpu_ticks: u64,
    /// CPU time used by reaped children, in clock ticks.
    pub children_cpu_ticks: u64,
    /// The start time, in clock ticks since boot. Together with the PID, this identifies a process.
    pub start_ticks: u64,
}

impl ProcessStat {
    /// Reads a process's status. Returns `None` if the process does not exist.
    pub fn read(pid: i32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        // The name is in parentheses and may contain anything, so split at the last `)`.
        let (before, after) = text.rsplit_once(')')?;
        let fields: Vec<&str> = after.split_ascii_whitespace().collect();
        // Index 0 is field 3 of proc_pid_stat(5). Indexes 11 to 14 are `utime`, `stime`, `cutime`
        // and `cstime`.
        let numeric_field = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Self {
            name: before.split_once('(')?.1.to_owned(),
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            cpu_ticks: numeric_field(11)? + numeric_field(12)?,
            children_cpu_ticks: numeric_field(13).unwrap_or(0) + numeric_field(14).unwrap_or(0),
            start_ticks: numeric_field(19)?,
        })
    }

    /// Returns false for a zombie or dead process.
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, 'Z' | 'X')
    }
}

/// Returns all live processes with their PIDs.
pub fn processes() -> impl Iterator<Item = (i32, ProcessStat)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter_map(|pid| Some((pid, ProcessStat::read(pid).filter(ProcessStat::is_alive)?)))
}

/// Returns a time, in clock ticks since boot, that is less than the [`ProcessStat::start_ticks`] of
/// any process started from now on.
pub(crate) fn ticks_before_now() -> u64 {
    let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds = uptime.split_once('.').and_then(|(whole, _)| whole.parse::<u64>().ok());
    // This is a lower bound: containers may report a shorter uptime, and Linux has at least 100
    // ticks per second.
    seconds.unwrap_or(0).saturating_sub(1) * 100
}

/// Makes a process count as another's child until this value is dropped. A warm process works for
/// its proxy in the task, but the kernel lists it under the fork server.
pub(crate) struct AdoptedChild {
    parent: i32,
    child: i32,
}

impl AdoptedChild {
    pub(crate) fn new(parent: i32, child: i32) -> Self {
        lock(&ADOPTIONS).insert((parent, child));
        Self { parent, child }
    }
}

impl Drop for AdoptedChild {
    fn drop(&mut self) {
        lock(&ADOPTIONS).remove(&(self.parent, self.child));
    }
}

/// Returns the PID of each [`AdoptedChild`] of a process.
pub(crate) fn adopted_children(pid: i32) -> Vec<i32> {
    lock(&ADOPTIONS).iter().filter(|(parent, _)| *parent == pid).map(|(_, child)| *child).collect()
}

/// Returns a process and all its descendants.
pub(crate) fn descendants(pid: i32) -> Vec<(i32, ProcessStat)> {
    // Not every kernel has the `children` files. Without them, scan all processes.
    let has_children_lists = fs::exists("/proc/thread-self/children").unwrap_or(false);
    let all_processes: Vec<_> = if has_children_lists { Vec::new() } else { processes().collect() };

    let mut tree = Vec::new();
    let mut pending = vec![pid];
    let mut visited = BTreeSet::new();
    while let Some(pid) = pending.pop() {
        if !visited.insert(pid) {
            continue;
        }
        pending.extend(adopted_children(pid));
        tree.extend(ProcessStat::read(pid).map(|stat| (pid, stat)));
        pending.extend(
            all_processes.iter().filter(|(_, stat)| stat.parent == pid).map(|(child, _)| *child),
        );
        for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            pending
                .extend(children.split_whitespace().filter_map(|child| child.parse::<i32>().ok()));
        }
    }
    tree
}

/// Reads a variable from a process's initial environment.
pub fn read_env_var(pid: i32, name: &str) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut pairs = environment.split(|byte| *byte == 0);
    let value = pairs.find_map(|pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    Some(String::from_utf8_lossy(value).into_owned())
}

/// The open flag for append mode.
const O_APPEND: u32 = OFlag::O_APPEND.bits().cast_unsigned();

/// Files that processes have open for writing, by their device and inode.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// Files open in append mode.
    pub(crate) appended: BTreeSet<(u64, u64)>,
    /// Files open for writing at any position.
    pub(crate) rewritten: BTreeSet<(u64, u64)>,
}

impl OpenFiles {
    /// Collects the files of the selected processes, skipping those that this process may not
    /// inspect.
    pub(crate) fn collect(is_selected: impl Fn(i32, &ProcessStat) -> bool) -> Self {
        let mut open_files = Self::default();
        for (pid, _) in processes().filter(|(pid, stat)| is_selected(*pid, stat)) {
            let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fdinfo")) else { continue };
            for descriptor in descriptors.flatten() {
                let flags = fs::read_to_string(descriptor.path()).unwrap_or_default();
                let flags = flags.lines().find_map(|line| line.strip_prefix("flags:"));
                let flags = flags.and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok());
                // The access mode bits are 0 for read-only files.
                let Some(flags) = flags.filter(|flags| flags & 0b11 != 0) else { continue };

                let fd_name = descriptor.file_name();
                let file = fs::metadata(format!("/proc/{pid}/fd/{}", fd_name.to_string_lossy()));
                let file = file.ok().filter(fs::Metadata::is_file);
                match flags & O_APPEND == 0 {
                    true => &mut open_files.rewritten,
                    false => &mut open_files.appended,
                }
                .extend(file.map(|file| (file.dev(), file.ino())));
            }
        }
        open_files
    }
}
