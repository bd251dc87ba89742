//! Tunes the allocator for a coordinator or worker. The defaults suit tensors, but let a server's
//! memory creep up for hours.

#![allow(unsafe_code, reason = "madvise and the allocator's options have no safe form")]

use std::ffi::{c_int, c_long};
use std::{fs, ptr};

use libmimalloc_sys as _;

unsafe extern "C" {
    fn mi_option_set(option: c_int, value: c_long);
}

/// The index of `mi_option_purge_delay` in `mimalloc.h`. The option's value is in milliseconds.
const PURGE_DELAY_OPTION: c_int = 15;
/// The index of `mi_option_arena_purge_mult`, which multiplies the delay for large blocks.
const ARENA_PURGE_FACTOR_OPTION: c_int = 24;
/// The index of `mi_option_allow_thp`. With its default of 2, only whole huge pages are returned.
const ALLOW_HUGE_PAGES_OPTION: c_int = 43;

/// Makes the allocators return freed memory promptly. Child processes do not inherit this. Requires
/// a Tokio runtime.
pub fn keep_heap_small() {
    // With the default delay of one second, small allocations land in a large freed block and keep
    // all of it resident.
    // SAFETY: each call only stores a number, which other threads may read as the old or the new one.
    unsafe {
        mi_option_set(PURGE_DELAY_OPTION, 10);
        mi_option_set(ARENA_PURGE_FACTOR_OPTION, 1);
        mi_option_set(ALLOW_HUGE_PAGES_OPTION, 1);
    }
    avoid_huge_pages();
    #[cfg(target_env = "gnu")]
    trim_glibc_heap();
}

/// Limits and periodically trims glibc's heap, which SQLite and zstd use. By default it has many
/// per-thread arenas, and each stays at its peak size.
#[cfg(target_env = "gnu")]
fn trim_glibc_heap() {
    // Setting the thresholds also stops glibc from raising them after each large block.
    // SAFETY: glibc takes its lock for these calls.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 512 << 10);
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }

    tokio::spawn(async {
        loop {
            tokio::time::sleep(std::time::Duration::from_secs(10)).await;
            // SAFETY: `malloc_trim` only releases free pages, under the arena locks.
            let _ = tokio::task::spawn_blocking(|| unsafe { libc::malloc_trim(0) }).await;
        }
    });
}

/// Disables transparent huge pages for the heap. A server's heap is sparse, and one used page makes
/// 2 MiB resident, which triples memory use.
fn avoid_huge_pages() {
    let parse_range = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };

    // The allocator has requested huge pages for its mappings, which therefore have the flag `hg`.
    let mut mapping = 0..0;
    for line in fs::read_to_string("/proc/self/smaps").unwrap_or_default().lines() {
        if let Some(range) = parse_range(line) {
            mapping = range;
        } else if line.starts_with("VmFlags:") && line.contains(" hg") {
            let start = ptr::without_provenance_mut(mapping.start);
            // SAFETY: this advice does not change memory contents.
            unsafe { libc::madvise(start, mapping.len(), libc::MADV_NOHUGEPAGE) };
        }
    }
}
