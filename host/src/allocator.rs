//! The global allocator. The system's grows and shrinks per-thread heaps with system calls, which is slow because a write crosses
//! many threads. The crate `mimalloc` would always call the aligned functions, which take twice as long and can round a size up.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc_aligned};

/// Every block of mimalloc has this alignment.
const ALIGN: usize = align_of::<usize>();

#[global_allocator]
static ALLOCATOR: Mimalloc = Mimalloc;

struct Mimalloc;

/// Lets the node return freed memory to the kernel.
pub fn register() {
    unsafe extern "C" {
        safe fn mi_collect(force: bool);
    }
    raftlet_budget::memory::set_release(|is_urgent| mi_collect(is_urgent));
}

// SAFETY: mimalloc's functions have the same contracts as these.
unsafe impl GlobalAlloc for Mimalloc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let (size, align) = (layout.size(), layout.align());
        // SAFETY: a layout's alignment is a power of two.
        unsafe { if align <= ALIGN { mi_malloc(size) } else { mi_malloc_aligned(size, align) } }.cast()
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { mi_zalloc_aligned(layout.size(), layout.align()) }.cast()
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let (block, align) = (block.cast(), layout.align());
        // SAFETY: the caller got the block from this allocator.
        unsafe { if align <= ALIGN { mi_realloc(block, size) } else { mi_realloc_aligned(block, size, align) } }.cast()
    }

    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: as above.
        unsafe { mi_free(block.cast()) }
    }
}
