//! The processes and threads of this host, read from /proc.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;

use nix::fcntl::OFlag;

/// What /proc/PID/stat says of a process, or the same file of a thread.
#[derive(Clone, Debug)]
pub struct Stat {
    /// The name of the program or thread.
    pub name: String,
    /// One letter: `R` runs, `S` sleeps, `T` is stopped by a signal, `t` by a debugger.
    pub state: char,
    /// The parent's process id.
    pub parent: i32,
    /// The process group.
    pub group: i32,
    /// Processor time that it has used, in clock ticks.
    pub ticks: u64,
    /// That of the children for whose end it has waited.
    pub children_ticks: u64,
    /// When it was started, in clock ticks after boot. Together with the id this identifies a
    /// process.
    pub start_ticks: u64,
}

impl Stat {
    /// Of a process, if it exists.
    pub fn of(pid: i32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        // The name is in parentheses and may contain anything, so the other fields start after the
        // last one.
        let (before, after) = text.rsplit_once(')')?;
        let fields: Vec<&str> = after.split_ascii_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Self {
            name: before.split_once('(')?.1.to_owned(),
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            ticks: number(11)? + number(12)?,
            children_ticks: number(13).unwrap_or(0) + number(14).unwrap_or(0),
            start_ticks: number(19)?,
        })
    }

    /// Whether it has not ended: a zombie has, and only waits for its parent.
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, 'Z' | 'X')
    }
}

/// All processes that have not ended, by their ids.
pub fn processes() -> impl Iterator<Item = (i32, Stat)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter_map(|pid| Some((pid, Stat::of(pid).filter(Stat::is_alive)?)))
}

/// A time before now, in clock ticks after boot. Any process that starts from now on has more [`Stat::start_ticks`].
pub(crate) fn ticks_before_now() -> u64 {
    let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds = uptime.split_once('.').and_then(|(whole, _)| whole.parse::<u64>().ok());
    // Containers may show their own uptime, which is shorter. Linux has at least 100 ticks a second here.
    seconds.unwrap_or(0).saturating_sub(1) * 100
}

/// A process and all below it.
pub(crate) fn descendants(pid: i32) -> Vec<(i32, Stat)> {
    // Without the lists of children, which not every kernel has, all processes are read.
    let has_lists = fs::exists("/proc/thread-self/children").unwrap_or(false);
    let all: Vec<_> = if has_lists { Vec::new() } else { processes().collect() };
    let (mut found, mut left) = (Vec::new(), vec![pid]);
    while let Some(pid) = left.pop() {
        found.extend(Stat::of(pid).map(|stat| (pid, stat)));
        left.extend(all.iter().filter(|(_, stat)| stat.parent == pid).map(|(child, _)| *child));
        for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            left.extend(children.split_whitespace().filter_map(|child| child.parse::<i32>().ok()));
        }
    }
    found
}

/// The value of a variable in the environment that a process was started with.
pub fn variable(pid: i32, name: &str) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut pairs = environment.split(|byte| *byte == 0);
    let value = pairs.find_map(|pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    Some(String::from_utf8_lossy(value).into_owned())
}

/// Of the flags of an open file: writes go to its end.
const O_APPEND: u32 = OFlag::O_APPEND.bits().cast_unsigned();

/// Files that processes have open for writing, by their device and inode.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// Of these, only the end changes.
    pub(crate) appended: BTreeSet<(u64, u64)>,
    /// All others.
    pub(crate) rewritten: BTreeSet<(u64, u64)>,
}

impl OpenFiles {
    /// The files of selected processes. Those that this one may not look into are left out.
    pub(crate) fn of(is_selected: impl Fn(i32, &Stat) -> bool) -> Self {
        let mut found = Self::default();
        for (pid, _) in processes().filter(|(pid, stat)| is_selected(*pid, stat)) {
            let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fdinfo")) else { continue };
            for descriptor in descriptors.flatten() {
                let flags = fs::read_to_string(descriptor.path()).unwrap_or_default();
                let flags = flags.lines().find_map(|line| line.strip_prefix("flags:"));
                let flags = flags.and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok());
                // The last two bits are 0 for files that are only read.
                let Some(flags) = flags.filter(|flags| flags & 0b11 != 0) else { continue };
                let number = descriptor.file_name();
                let file = fs::metadata(format!("/proc/{pid}/fd/{}", number.to_string_lossy()));
                let file = file.ok().filter(fs::Metadata::is_file);
                match flags & O_APPEND == 0 {
                    true => &mut found.rewritten,
                    false => &mut found.appended,
                }
                .extend(file.map(|file| (file.dev(), file.ino())));
            }
        }
        found
    }
}
