//! Tunes the allocator for a coordinator or worker. The defaults suit tensors, but let a server's
//! memory creep up for hours.

#![allow(unsafe_code, reason = "madvise and the allocator's options have no safe form")]

use std::ffi::c_long;
use std::time::Duration;
use std::{fs, ptr};

use libmimalloc_sys::{
    mi_collect, mi_option_allow_thp, mi_option_arena_purge_mult, mi_option_purge_delay,
    mi_option_set,
};

/// With mimalloc's default of one second, small allocations land in a large freed block and keep
/// all of it resident.
const PURGE_DELAY_MS: c_long = 10;
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);

/// Makes the allocators return freed memory promptly. Child processes do not inherit this. Requires
/// a Tokio runtime.
pub fn keep_heap_small() {
    // SAFETY: each call only stores a number, which other threads may read as the old or the new one.
    unsafe {
        mi_option_set(mi_option_purge_delay, PURGE_DELAY_MS);
        // This factor multiplies the delay for large blocks.
        mi_option_set(mi_option_arena_purge_mult, 1);
        // With the default of 2, only whole huge pages are returned.
        mi_option_set(mi_option_allow_thp, 1);
    }
    avoid_huge_pages();
    #[cfg(target_env = "gnu")]
    limit_glibc_heap();

    tokio::spawn(async {
        loop {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            let _ = tokio::task::spawn_blocking(release_free_memory).await;
        }
    });
}

/// Returns free pages to the kernel. On its own, mimalloc does so only after many allocations, so a
/// quiet process would keep its peak memory for a long time.
fn release_free_memory() {
    // SAFETY: both calls only release free pages, and take the allocator's locks.
    unsafe {
        mi_collect(true);
        #[cfg(target_env = "gnu")]
        libc::malloc_trim(0);
    }
}

/// Limits glibc's heap, which SQLite and zstd use. By default it has many per-thread arenas, and
/// each stays at its peak size.
#[cfg(target_env = "gnu")]
fn limit_glibc_heap() {
    // Setting the thresholds also stops glibc from raising them after each large block.
    // SAFETY: glibc takes its lock for these calls.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 512 << 10);
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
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

#[cfg(test)]
mod tests {
    use libmimalloc_sys::{mi_free, mi_malloc};

    use super::*;

    fn resident_anonymous_bytes() -> usize {
        let status = fs::read_to_string("/proc/self/status").expect("the process status");
        let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kibibytes = field.and_then(|it| it.trim().strip_suffix(" kB")?.parse::<usize>().ok());
        kibibytes.expect("a size in kB") << 10
    }

    #[test]
    fn freed_memory_is_released_without_further_allocations() {
        // mimalloc would release 32 MiB or more at once, without being asked.
        const BLOCK_BYTES: usize = 16 << 20;

        // SAFETY: the block is written within its size, and is not used after it is freed.
        let peak_bytes = unsafe {
            let block = mi_malloc(BLOCK_BYTES);
            assert!(!block.is_null());
            block.write_bytes(1, BLOCK_BYTES);

            let peak_bytes = resident_anonymous_bytes();
            mi_free(block);
            peak_bytes
        };

        release_free_memory();

        let released_bytes = peak_bytes.saturating_sub(resident_anonymous_bytes());
        assert!(released_bytes > BLOCK_BYTES / 2, "only {released_bytes} bytes were released");
    }
}
