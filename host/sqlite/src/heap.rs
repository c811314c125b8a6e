//! The allocator of SQLite and of this crate: one free list per size class, above which the heap only grows.
//!
//! The host resets the heap before each request, but memory can't shrink. So unlike the standard library's allocator, this one
//! keeps the end of the heap in memory, and reuses what lies beyond it.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::ptr;

use libsqlite3_sys::sqlite3_mem_methods;

/// Precedes each block, and has its size. Blocks are aligned to it.
const HEADER_BYTES: usize = 8;
const BLOCK_BYTES_MAX: usize = 1 << 30;
/// Eight classes for each power of two.
const CLASSES: usize = 8 * 32;

thread_local! {
    static END: Cell<usize> = const { Cell::new(0) };
    /// A free block starts with the address of the next one.
    static FREE: [Cell<*mut u8>; CLASSES] = const { [const { Cell::new(ptr::null_mut()) }; CLASSES] };
}

pub fn end() -> usize {
    unsafe extern "C" {
        /// Defined by the linker.
        static __heap_base: u8;
    }
    END.get().max((&raw const __heap_base).expose_provenance())
}

/// The class of a size, and the size of that class's blocks.
fn class_of(bytes: usize) -> (usize, usize) {
    let last = bytes.max(1) - 1;
    let shift = (last | 64).ilog2() as usize - 3;
    ((shift - 3) * 8 + (last >> shift), ((last >> shift) + 1) << shift)
}

fn allocate(bytes: usize) -> *mut u8 {
    if bytes > BLOCK_BYTES_MAX {
        return ptr::null_mut();
    }
    let (class, bytes) = class_of(bytes);
    FREE.with(|lists| {
        let block = lists[class].get();
        if block.is_null() {
            return extend(bytes);
        }
        // SAFETY: `release` has written the address.
        lists[class].set(unsafe { block.cast::<*mut u8>().read() });
        block
    })
}

fn extend(bytes: usize) -> *mut u8 {
    let start = end();
    END.set(start + HEADER_BYTES + bytes);
    #[cfg(target_arch = "wasm32")]
    {
        use std::arch::wasm32::{memory_grow, memory_size};
        // A node fails the request instead of refusing the memory.
        let missing = END.get().div_ceil(64 << 10).saturating_sub(memory_size(0));
        assert!(missing == 0 || memory_grow(0, missing) != usize::MAX);
    }
    // SAFETY: the range exists, and nothing uses it.
    unsafe { ptr::with_exposed_provenance_mut::<usize>(start).write(bytes) };
    ptr::with_exposed_provenance_mut(start + HEADER_BYTES)
}

/// # Safety
/// This and the next two functions take a block from [`allocate`] that hasn't been released.
unsafe fn size(block: *mut u8) -> usize {
    // SAFETY: `extend` has written the header.
    unsafe { block.sub(HEADER_BYTES).cast::<usize>().read() }
}

unsafe fn release(block: *mut u8) {
    // SAFETY: each block has room for an address.
    FREE.with(|lists| unsafe { block.cast::<*mut u8>().write(lists[class_of(size(block)).0].replace(block)) });
}

unsafe fn resize(block: *mut u8, bytes: usize) -> *mut u8 {
    // SAFETY: the new block is larger than the old one.
    unsafe {
        if bytes <= size(block) {
            return block;
        }
        let new = allocate(bytes);
        if !new.is_null() {
            new.copy_from_nonoverlapping(block, size(block));
            release(block);
        }
        new
    }
}

#[cfg_attr(not(target_arch = "wasm32"), expect(dead_code, reason = "only the module allocates with it"))]
struct Heap;

#[cfg(target_arch = "wasm32")]
#[global_allocator]
static HEAP: Heap = Heap;

// SAFETY: blocks don't overlap, and a larger alignment than theirs is refused.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() > HEADER_BYTES { ptr::null_mut() } else { allocate(layout.size()) }
    }

    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller passes a block of this allocator.
        unsafe { release(block) }
    }

    unsafe fn realloc(&self, block: *mut u8, _: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe { resize(block, bytes) }
    }
}

/// For `SQLITE_CONFIG_MALLOC`.
pub fn methods() -> sqlite3_mem_methods {
    extern "C" fn malloc(bytes: c_int) -> *mut c_void {
        allocate(bytes as usize).cast()
    }
    unsafe extern "C" fn free(block: *mut c_void) {
        // SAFETY: SQLite passes only its own blocks to these three, and never null.
        unsafe { release(block.cast()) }
    }
    unsafe extern "C" fn realloc(block: *mut c_void, bytes: c_int) -> *mut c_void {
        // SAFETY: as above.
        unsafe { resize(block.cast(), bytes as usize).cast() }
    }
    unsafe extern "C" fn size_of_block(block: *mut c_void) -> c_int {
        // SAFETY: as above.
        unsafe { size(block.cast()) as c_int }
    }
    extern "C" fn round_up(bytes: c_int) -> c_int {
        bytes
    }
    extern "C" fn initialize(_: *mut c_void) -> c_int {
        0
    }
    sqlite3_mem_methods {
        xMalloc: Some(malloc),
        xFree: Some(free),
        xRealloc: Some(realloc),
        xSize: Some(size_of_block),
        xRoundup: Some(round_up),
        xInit: Some(initialize),
        xShutdown: None,
        pAppData: ptr::null_mut(),
    }
}
