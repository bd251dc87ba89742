//! Sets the allocator up for a coordinator or worker. Its defaults suit tensors, and let a server's memory creep up for hours.

#![allow(unsafe_code, reason = "madvise and the allocator's options have no safe form")]

use std::ffi::{c_int, c_long};
use std::{fs, ptr};

use libmimalloc_sys as _;

unsafe extern "C" {
    fn mi_option_set(option: c_int, value: c_long);
}

/// `mi_option_purge_delay` of `mimalloc.h`, in milliseconds.
const PURGE_DELAY: c_int = 15;

/// Ranks and users' programs do not inherit these settings. It needs a runtime.
pub fn keep_heap_small() {
    // By default it waits for a second. By then small blocks have settled in a large freed one, and keep all of it resident.
    // SAFETY: this only stores a number, which other threads may read as the old or the new one.
    unsafe { mi_option_set(PURGE_DELAY, 10) };
    avoid_huge_pages();
    #[cfg(target_env = "gnu")]
    trim_the_heap_of_c();
}

/// SQLite and zstd use glibc's allocator. It has a heap for each of many threads, and each keeps its largest size.
#[cfg(target_env = "gnu")]
fn trim_the_heap_of_c() {
    // SAFETY: glibc takes its lock for this. A fixed threshold also keeps it from raising both with each large block.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 512 << 10);
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
    tokio::spawn(async {
        loop {
            tokio::time::sleep(std::time::Duration::from_secs(10)).await;
            // SAFETY: it only returns free pages, under the locks of the heaps.
            let _ = tokio::task::spawn_blocking(|| unsafe { libc::malloc_trim(0) }).await;
        }
    });
}

/// A server's heap is sparse, and the kernel fills each 2 MiB of it that has one page in use. That triples its memory.
fn avoid_huge_pages() {
    let probe = std::hint::black_box(Box::new(0_u8));
    let address = ptr::from_ref(&*probe).addr();
    let range = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    if let Some(heap) = maps.lines().filter_map(range).find(|it| it.contains(&address)) {
        let start = ptr::without_provenance_mut(heap.start);
        // SAFETY: this advice changes no content. It fails on a kernel without such pages, which is as good.
        unsafe { libc::madvise(start, heap.len(), libc::MADV_NOHUGEPAGE) };
    }
}
